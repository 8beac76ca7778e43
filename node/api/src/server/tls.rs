//! TLS for clients. Changed certificate files apply to new connections; if they are invalid, the
//! previous certificate stays in use.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_peer::limits::{EXPIRY_WARNING_INTERVAL, EXPIRY_WARNING_TIME};
use tallymesh_peer::{FileFingerprint, TlsError, certificates, private_key};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore, ServerConfig};
use tokio_rustls::server::TlsStream;

use super::refusal::answer;
use crate::config;
use crate::ids::IdGenerator;

/// The first byte of a TLS connection (RFC 8446, 5.1).
const HANDSHAKE: u8 = 22;
/// The end of the year 9999 since the epoch. A certificate that lasts until then never expires.
const YEAR_9999: Duration = Duration::from_secs(253_402_300_799);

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
    /// When the certificate in use expires, in Unix seconds.
    ends_s: Option<u64>,
    /// When the last warning about that was logged, in Unix seconds.
    warned_s: Option<u64>,
}

impl State {
    fn load(cert: &Path, key: &Path) -> Result<Self, TlsError> {
        // Taken before reading, so a change during the read is noticed next time.
        let fingerprints = [FileFingerprint::of(cert), FileFingerprint::of(key)];
        let (chain, its_key) = (certificates(cert)?, private_key(key)?);
        let ends_s = chain.first().and_then(expiry_s);
        let acceptor = acceptor(chain, its_key).map_err(|error| TlsError::Library {
            cert: cert.to_owned(),
            key: key.to_owned(),
            detail: error.to_string(),
        })?;
        Ok(Self { acceptor, fingerprints, refused: None, ends_s, warned_s: None })
    }

    /// Returns the seconds until the certificate expires, if a warning about that is due.
    fn due_warning(&mut self, now_s: u64) -> Option<u64> {
        let left_s = self.ends_s?.saturating_sub(now_s);
        let is_due = left_s < EXPIRY_WARNING_TIME.as_secs()
            && self.warned_s.is_none_or(|s| now_s.abs_diff(s) >= EXPIRY_WARNING_INTERVAL.as_secs());
        is_due.then(|| {
            self.warned_s = Some(now_s);
            left_s
        })
    }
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
        let state = Mutex::new(State::load(&cert, &key)?);
        Ok(Some(Arc::new(Self { cert, key, state })))
    }

    /// When the certificate in use expires, in Unix seconds.
    pub fn ends_s(&self) -> Option<u64> {
        self.state.lock().ends_s
    }

    /// Reloads the certificate if its files have changed, and warns if it expires soon.
    pub fn maintain(&self, now_ms: i64) {
        let now_s = u64::try_from(now_ms / 1_000).unwrap_or(0);
        let mut state = self.state.lock();
        self.reload_if_changed(&mut state, now_s);
        let certificate = self.cert.display();
        match state.due_warning(now_s) {
            None => {}
            Some(0) => tracing::error!(
                %certificate,
                "the certificate for clients has expired: renew it; a restart is not needed"
            ),
            Some(left_s) => tracing::warn!(
                hours = left_s / 3_600,
                %certificate,
                "the certificate for clients expires soon: renew it; a restart is not needed"
            ),
        }
    }

    fn reload_if_changed(&self, state: &mut State, now_s: u64) {
        let fingerprints = [FileFingerprint::of(&self.cert), FileFingerprint::of(&self.key)];
        if fingerprints == state.fingerprints || state.refused.as_ref() == Some(&fingerprints) {
            return;
        }
        let error = match State::load(&self.cert, &self.key) {
            Ok(new) if new.ends_s.is_some_and(|ends_s| ends_s < now_s) => {
                format!("{} has expired", self.cert.display())
            }
            Ok(new) => {
                tracing::info!(
                    certificate = %self.cert.display(),
                    "reloaded the certificate for clients; new connections use it"
                );
                *state = new;
                return;
            }
            Err(error) => error.to_string(),
        };
        tracing::error!(
            %error,
            "the changed certificate for clients is invalid; the previous one stays in use"
        );
        state.refused = Some(fingerprints);
    }

    fn acceptor(&self) -> TlsAcceptor {
        self.state.lock().acceptor.clone()
    }
}

/// Returns when a certificate expires, in Unix seconds. The library tells that only in an error, so
/// the certificate is checked for the last possible day. Dates are checked before the issuer.
fn expiry_s(certificate: &CertificateDer<'_>) -> Option<u64> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    let (nobody, then) = (RootCertStore::empty(), UnixTime::since_unix_epoch(YEAR_9999));
    match verify_server_cert_signed_by_trust_anchor(&parsed, &nobody, &[], then, &[]) {
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            Some(not_after.as_secs())
        }
        _ => None,
    }
}

fn acceptor(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<TlsAcceptor, Error> {
    let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions()?;
    let mut config = builder.with_no_client_auth().with_single_cert(chain, key)?;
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
    use crate::config::certs::{CertsDir, NodeFiles};

    struct LongAgo;

    impl Clock for LongAgo {
        fn wall_ms(&self) -> i64 {
            1_000_000_000_000
        }

        fn monotonic(&self) -> Duration {
            Duration::ZERO
        }
    }

    fn issue(dir: &Path, days: u32, clock: &dyn Clock) -> NodeFiles {
        let certs = CertsDir { dir: dir.join(days.to_string()), days, renew: false };
        certs.create_missing(&["a".to_owned()], clock).expect("made").nodes.remove(0)
    }

    fn load(files: &NodeFiles) -> Arc<ClientTls> {
        let [tls_cert, tls_key] = [&files.cert, &files.key].map(|path| path.display().to_string());
        let tls = ClientTls::load(&config::Http { tls_cert, tls_key, ..config::Http::default() });
        tls.expect("loads").expect("is configured")
    }

    #[test]
    fn a_warning_is_due_once_a_day_from_two_weeks_before_the_expiry() {
        const DAY_S: u64 = 86_400;
        let dir = tempfile::tempdir().expect("a directory");
        let (tls, issued_s) = (load(&issue(dir.path(), 20, &LongAgo)), 1_000_000_000);
        assert_eq!(tls.ends_s(), Some(issued_s + 20 * DAY_S));
        let days_left = [5, 7, 7, 8, 21].map(|day| {
            tls.state.lock().due_warning(issued_s + day * DAY_S).map(|left_s| left_s / DAY_S)
        });
        assert_eq!(days_left, [None, Some(13), None, Some(12), Some(0)]);
    }

    #[test]
    fn an_expired_certificate_is_refused_and_changed_permissions_are_noticed() {
        let (dir, clock) = (tempfile::tempdir().expect("a directory"), SystemClock::new());
        let (own, old) = (issue(dir.path(), 7, &clock), issue(dir.path(), 8, &LongAgo));
        let tls = load(&own);

        let before = tls.state.lock().fingerprints.clone();
        std::fs::set_permissions(&own.key, PermissionsExt::from_mode(0o640)).expect("changed");
        tls.maintain(clock.wall_ms());
        assert_ne!(tls.state.lock().fingerprints, before);

        std::fs::rename(old.key, own.key).expect("moved");
        std::fs::rename(old.cert, own.cert).expect("moved");
        tls.maintain(clock.wall_ms());
        assert!(tls.state.lock().refused.is_some());

        // The same files are accepted while they are valid.
        tls.state.lock().refused = None;
        tls.maintain(LongAgo.wall_ms());
        assert_eq!(tls.ends_s(), Some(1_000_000_000 + 8 * 86_400));
    }
}
