//! TLS for clients. Changed certificate files apply to new connections; if they are invalid, the
//! previous certificate stays in use.

use std::io::{self, IoSlice};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_peer::{FileFingerprint, TlsError, certificates, private_key};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore, ServerConfig};
use tokio_rustls::server::TlsStream;

use super::refusal::answer;
use crate::config;
use crate::ids::IdGenerator;

/// The first byte of a TLS connection (RFC 8446, 5.1).
const HANDSHAKE: u8 = 22;

/// The certificate that clients see. Reloaded when its files change.
pub struct ClientTls {
    cert: PathBuf,
    key: PathBuf,
    state: Mutex<State>,
}

struct State {
    acceptor: TlsAcceptor,
    /// Fingerprints of the files in use.
    fingerprints: [Option<FileFingerprint>; 2],
    /// Fingerprints of changed files that were invalid, so that the error is logged once.
    refused: Option<[Option<FileFingerprint>; 2]>,
}

impl ClientTls {
    /// Loads the certificate and its key. Returns `None` if no certificate is configured.
    ///
    /// # Errors
    /// The files are missing or invalid.
    pub fn load(http: &config::Http) -> Result<Option<Arc<Self>>, TlsError> {
        if http.tls_cert.is_empty() {
            return Ok(None);
        }
        let (cert, key) = (PathBuf::from(&http.tls_cert), PathBuf::from(&http.tls_key));
        // Taken before reading, so a change during the read is noticed next time.
        let fingerprints = [FileFingerprint::of(&cert), FileFingerprint::of(&key)];
        let state = State { acceptor: acceptor(&cert, &key)?, fingerprints, refused: None };
        Ok(Some(Arc::new(Self { cert, key, state: Mutex::new(state) })))
    }

    /// Reloads the certificate if its files have changed.
    pub fn reload_if_changed(&self) {
        let fingerprints = [FileFingerprint::of(&self.cert), FileFingerprint::of(&self.key)];
        let mut state = self.state.lock();
        if fingerprints == state.fingerprints || state.refused.as_ref() == Some(&fingerprints) {
            return;
        }
        match refuse_expired(&self.cert, &self.key).and_then(|()| acceptor(&self.cert, &self.key)) {
            Ok(acceptor) => {
                tracing::info!(
                    certificate = %self.cert.display(),
                    "reloaded the certificate for clients; new connections use it"
                );
                *state = State { acceptor, fingerprints, refused: None };
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "the changed certificate for clients is invalid; the previous one stays in use"
                );
                state.refused = Some(fingerprints);
            }
        }
    }

    fn acceptor(&self) -> TlsAcceptor {
        self.state.lock().acceptor.clone()
    }
}

/// Checks that a certificate has not expired. Who has signed it is for clients to judge.
fn refuse_expired(cert: &std::path::Path, key: &std::path::Path) -> Result<(), TlsError> {
    let chain = certificates(cert)?;
    let Some(Ok(own)) = chain.first().map(ParsedCertificate::try_from) else { return Ok(()) };
    // The dates are checked before an issuer is looked for.
    let (nobody, now) = (RootCertStore::empty(), UnixTime::now());
    match verify_server_cert_signed_by_trust_anchor(&own, &nobody, &[], now, &[]) {
        Err(Error::InvalidCertificate(why @ CertificateError::ExpiredContext { .. })) => {
            let (cert, key) = (cert.to_owned(), key.to_owned());
            Err(TlsError::Library { cert, key, detail: why.to_string() })
        }
        _ => Ok(()),
    }
}

fn acceptor(cert: &std::path::Path, key: &std::path::Path) -> Result<TlsAcceptor, TlsError> {
    let (chain, its_key) = (certificates(cert)?, private_key(key)?);
    let unusable = |error: Error| TlsError::Library {
        cert: cert.to_owned(),
        key: key.to_owned(),
        detail: error.to_string(),
    };
    let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(unusable)?;
    let mut config =
        builder.with_no_client_auth().with_single_cert(chain, its_key).map_err(unusable)?;
    // PostgreSQL clients send their protocol by ALPN and would be refused if it were missing here.
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"postgresql".to_vec()];
    Ok(Arc::new(config).into())
}

/// A client connection, with or without TLS.
pub enum Wire {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Wire {
    /// Performs the TLS handshake if a certificate is configured. Returns `None` if it fails or
    /// takes longer than `timeout`. Plain HTTP clients get an explanation.
    pub async fn open(
        mut stream: TcpStream,
        tls: Option<&ClientTls>,
        timeout: Duration,
        numbers: &IdGenerator,
    ) -> Option<Self> {
        let Some(tls) = tls else { return Some(Self::Plain(stream)) };
        let handshake = async {
            let mut first = [0];
            if stream.peek(&mut first).await.ok()? == 0 {
                return None;
            }
            if first[0] != HANDSHAKE {
                let problem = Problem::new(
                    ErrorCode::BadRequest,
                    "this port only accepts HTTPS: use an https:// URL",
                );
                // Errors are ignored, because the client may be gone. Its input is read to the end:
                // otherwise the connection would break before the client reads the response.
                let _ = stream.write_all(&answer(problem, numbers)).await;
                let _ = stream.shutdown().await;
                let mut rest = [0; 1 << 10];
                while matches!(stream.read(&mut rest).await, Ok(bytes) if bytes > 0) {}
                return None;
            }
            match tls.acceptor().accept(stream).await {
                Ok(stream) => Some(Self::Tls(Box::new(stream))),
                Err(error) => {
                    tracing::debug!(%error, "a TLS handshake failed");
                    None
                }
            }
        };
        tokio::time::timeout(timeout, handshake).await.ok().flatten()
    }

    /// The host name that the client requested by SNI, if any.
    pub fn server_name(&self) -> Option<&str> {
        match self {
            Self::Plain(_) => None,
            Self::Tls(stream) => stream.get_ref().1.server_name(),
        }
    }
}

macro_rules! on_either {
    ($wire:expr, $stream:ident => $act:expr) => {
        match $wire.get_mut() {
            Wire::Plain($stream) => $act,
            Wire::Tls($stream) => $act,
        }
    };
}

impl AsyncRead for Wire {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        on_either!(self, stream => Pin::new(stream).poll_read(cx, buf))
    }
}

impl AsyncWrite for Wire {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        on_either!(self, stream => Pin::new(stream).poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        on_either!(self, stream => Pin::new(stream).poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(stream) => stream.is_write_vectored(),
            Self::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        on_either!(self, stream => Pin::new(stream).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        on_either!(self, stream => Pin::new(stream).poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use tallymesh_storage::clock::{Clock, SystemClock};

    use super::*;
    use crate::config::certs::CertsDir;

    struct LongAgo;

    impl Clock for LongAgo {
        fn wall_ms(&self) -> i64 {
            1_000_000_000_000
        }

        fn monotonic(&self) -> Duration {
            Duration::ZERO
        }
    }

    #[test]
    fn an_expired_certificate_is_refused_and_changed_permissions_are_noticed() {
        let dir = tempfile::tempdir().expect("a directory");
        let issue = |name: &str, clock: &dyn Clock| {
            let certs = CertsDir { dir: dir.path().join(name), days: 7, renew: false };
            certs.create_missing(&["a".to_owned()], clock).expect("made").nodes.remove(0)
        };
        let (own, old) = (issue("own", &SystemClock::new()), issue("old", &LongAgo));
        let [tls_cert, tls_key] = [&own.cert, &own.key].map(|path| path.display().to_string());
        let tls = ClientTls::load(&config::Http { tls_cert, tls_key, ..config::Http::default() });
        let tls = tls.expect("loads").expect("is configured");

        let before = tls.state.lock().fingerprints.clone();
        std::fs::set_permissions(&own.key, PermissionsExt::from_mode(0o640)).expect("changed");
        tls.reload_if_changed();
        assert_ne!(tls.state.lock().fingerprints, before);

        std::fs::rename(old.key, own.key).expect("moved");
        std::fs::rename(old.cert, own.cert).expect("moved");
        tls.reload_if_changed();
        assert!(tls.state.lock().refused.is_some());
    }
}
