//! Mutual TLS for all connections of the peer port.
//!
//! ops/adr/2026-11-28-tls-between-nodes.md explains what is verified and why. In short: only TLS
//! 1.3 is spoken. Both sides present a certificate of the cluster's CA that is valid now and for
//! its role. Names in certificates are not checked, because the name and addresses of a node may
//! change. A node's identity is established by the [`handshake`](super::handshake) inside, whose
//! proofs are bound to this TLS channel ([`Channel::binding`]): a certificate alone is not enough
//! to relay the handshake of another node. Sessions are never resumed, so every connection is
//! verified anew.
//!
//! Certificate files that change are reloaded with the next connection ([`files`]).

mod files;
mod reason;
#[cfg(test)]
pub mod testing;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_storage::clock::Clock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::handshake::HandshakeError;
use crate::limits::{EXPIRY_WARNING_INTERVAL, EXPIRY_WARNING_TIME};
use crate::stream::{Stream, linger};
pub use files::{FileFingerprint, TlsError, TlsFiles, certificates, private_key};
use files::{FileFingerprints, Loaded};
pub(super) use reason::explained;

/// The ALPN protocol name. It keeps out other services whose certificates come from the same CA.
const PROTOCOL: &[u8] = b"tallymesh-peer/1";
/// The library requires a server name. It is neither sent nor checked.
const NAME: &str = "tallymesh-peer";
const BINDING_LABEL: &[u8] = b"EXPORTER-tallymesh-peer";

/// An established TLS connection.
pub struct Channel {
    pub stream: Box<dyn Stream>,
    /// Channel binding, known only to the two ends of the connection.
    pub binding: [u8; 32],
}

/// This node's certificate and the CAs that it trusts. Reloads changed files.
pub struct Tls {
    files: TlsFiles,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

struct State {
    loaded: Loaded,
    /// Fingerprints of files that could not be used, so that the error is logged once.
    refused: Option<FileFingerprints>,
    /// When the last warning about expiry was logged, on the monotonic clock.
    said_expiry: Option<Duration>,
}

/// Server and client configuration.
#[derive(Clone)]
pub struct TlsEndpoints {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl Tls {
    /// Loads and checks the certificate files.
    ///
    /// # Errors
    /// Fails if a file is unreadable, the key does not match, or peers with this CA would refuse
    /// the certificate.
    pub fn load(files: TlsFiles, clock: Arc<dyn Clock>) -> Result<Self, TlsError> {
        let loaded = files.load(&clock)?;
        let tls = Self {
            files,
            clock,
            state: Mutex::new(State { loaded, refused: None, said_expiry: None }),
        };
        tls.look();
        Ok(tls)
    }

    /// Reloads changed files and returns the current configuration. The previous configuration
    /// stays in use as long as the new files are invalid. Also warns if the certificate expires
    /// soon. Blocks on file I/O.
    pub fn look(&self) -> TlsEndpoints {
        let mut state = self.state.lock();
        let fingerprints = self.files.fingerprints();
        if fingerprints != state.loaded.fingerprints
            && state.refused.as_ref() != Some(&fingerprints)
        {
            match self.files.load(&self.clock) {
                Ok(loaded) => {
                    tracing::info!(
                        certificate = %self.files.cert.display(),
                        "the certificate files changed: new connections use them"
                    );
                    *state = State { loaded, refused: None, said_expiry: None };
                }
                Err(error) => {
                    tracing::error!(
                        %error,
                        "the certificate files changed and cannot be used: the ones before stay in \
                         use"
                    );
                    state.refused = Some(fingerprints);
                }
            }
        }
        let now = self.clock.monotonic();
        let is_due = state.said_expiry.is_none_or(|said| now >= said + EXPIRY_WARNING_INTERVAL);
        if is_due && let Some(ends) = state.loaded.ends_within(EXPIRY_WARNING_TIME, &self.clock) {
            state.said_expiry = Some(now);
            let hours = ends.as_secs() / 3_600;
            tracing::warn!(
                hours,
                certificate = %self.files.cert.display(),
                "the certificate, or one that it is signed by, expires soon: renew it; a restart \
                 is not needed"
            );
        }
        state.loaded.endpoints.clone()
    }

    /// Earliest expiry in the certificate's chain, in Unix seconds.
    pub fn ends(&self) -> Option<u64> {
        self.state.lock().loaded.ends
    }

    async fn endpoints(self: &Arc<Self>) -> io::Result<TlsEndpoints> {
        let tls = self.clone();
        tokio::task::spawn_blocking(move || tls.look()).await.map_err(io::Error::other)
    }

    /// Runs the server's side of the TLS handshake.
    ///
    /// # Errors
    /// Why it failed. The other side has been informed.
    pub async fn accept<S>(self: &Arc<Self>, stream: S) -> Result<Channel, HandshakeError>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        match self.endpoints().await?.acceptor.accept(stream).into_fallible().await {
            Ok(stream) => {
                let binding = stream
                    .get_ref()
                    .1
                    .export_keying_material([0; 32], BINDING_LABEL, None)
                    .map_err(io::Error::other)?;
                Ok(Channel { stream: Box::new(stream), binding })
            }
            Err((error, stream)) => {
                linger(stream).await;
                Err(explained(error))
            }
        }
    }

    /// Runs the client's side of the TLS handshake. It completes before the server has checked the
    /// client's certificate, so a refusal only appears at the first read; see `explained`.
    ///
    /// # Errors
    /// See [`Self::accept`].
    pub async fn connect<S>(self: &Arc<Self>, stream: S) -> Result<Channel, HandshakeError>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
        match self.endpoints().await?.connector.connect(name, stream).into_fallible().await {
            Ok(stream) => {
                let binding = stream
                    .get_ref()
                    .1
                    .export_keying_material([0; 32], BINDING_LABEL, None)
                    .map_err(io::Error::other)?;
                Ok(Channel { stream: Box::new(stream), binding })
            }
            Err((error, stream)) => {
                linger(stream).await;
                Err(explained(error))
            }
        }
    }
}
