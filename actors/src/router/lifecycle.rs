//! The lifecycle of a node: [`start`] opens its data, [`restarts`] reopens shards that stopped,
//! [`readiness`] reports whether it can accept writes, and [`shutdown`] hands over to the other
//! nodes.

mod readiness;
mod restarts;
mod shutdown;
pub(super) mod start;
