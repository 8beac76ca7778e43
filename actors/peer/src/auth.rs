//! Authentication at the peer port: TLS, and inside it a handshake that proves knowledge of the
//! cookie and identifies the node. Nothing else is read from a connection until that is complete.

pub(super) mod credentials;
pub(super) mod handshake;
pub(super) mod identity;
pub(super) mod tls;
