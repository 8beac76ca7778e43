//! Loads the certificate files. They are checked as a peer would check them, so that a mistake
//! shows when the node starts.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tallymesh_storage::clock::Clock;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms, aws_lc_rs};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{
    NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier,
};
use tokio_rustls::rustls::time_provider::TimeProvider;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};

use super::reason::objection;
use super::{PROTOCOL, TlsEndpoints};

/// Paths of the PEM files that TLS is configured with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// Certificates of the trusted CAs. There are several during a CA rotation.
    pub ca: PathBuf,
    /// This node's certificate, followed by intermediate ones.
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// Why the files cannot be used. Names the file, for operators.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {path}: {error}")]
    Read { path: PathBuf, error: io::Error },
    #[error("{path} is not PEM: {detail}")]
    NotPem { path: PathBuf, detail: String },
    #[error("{path} has no certificate in it: it should have a line `-----BEGIN CERTIFICATE-----`")]
    NoCertificate { path: PathBuf },
    #[error("{path} has no private key in it: it should have a line `-----BEGIN PRIVATE KEY-----`")]
    NoKey { path: PathBuf },
    #[error("{path} has a certificate that cannot be used as a CA: {detail}")]
    NotACa { path: PathBuf, detail: String },
    #[error("the key in {key} does not belong to the certificate in {cert}")]
    KeyDoesNotFit { cert: PathBuf, key: PathBuf },
    #[error("a node that trusts {ca} would not accept the certificate in {cert}: {reason}")]
    NotAccepted { ca: PathBuf, cert: PathBuf, reason: String },
    #[error("the certificate in {cert} with the key in {key}: {detail}")]
    Library { cert: PathBuf, key: PathBuf, detail: String },
}

/// File metadata that changes when the file is written, replaced, or made readable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileFingerprint {
    modified: Option<SystemTime>,
    bytes: u64,
    inode: u64,
    /// Owner, group and permissions.
    access: [u32; 3],
}

impl FileFingerprint {
    /// Returns the fingerprint of a file, or `None` if the file does not exist.
    pub fn of(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok()?;
        Some(Self {
            modified: metadata.modified().ok(),
            bytes: metadata.len(),
            inode: metadata.ino(),
            access: [metadata.uid(), metadata.gid(), metadata.mode()],
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileFingerprints([Option<FileFingerprint>; 3]);

/// The configuration built from the files.
pub struct Loaded {
    pub fingerprints: FileFingerprints,
    pub endpoints: TlsEndpoints,
    /// Earliest expiry in the chain, in Unix seconds.
    pub ends: Option<u64>,
    chain: Vec<CertificateDer<'static>>,
    verifier: Arc<ClusterCaVerifier>,
}

impl Loaded {
    /// Returns how long the certificate remains valid, if that is less than `ahead`.
    pub fn ends_within(&self, ahead: Duration, clock: &Arc<dyn Clock>) -> Option<Duration> {
        let now = now(clock).as_secs();
        let left = |ends: u64| Duration::from_secs(ends.saturating_sub(now));
        ends_before(&self.verifier, &self.chain, now.saturating_add(ahead.as_secs())).map(left)
    }
}

/// Finds the earliest expiry in a chain that is invalid at `then`, all in Unix seconds. The library
/// reports the first expired certificate it meets, so the check is repeated for earlier dates.
fn ends_before(
    verifier: &ClusterCaVerifier,
    chain: &[CertificateDer<'_>],
    then: u64,
) -> Option<u64> {
    let (mut then, mut ends) = (then, None);
    while let Err(Error::InvalidCertificate(CertificateError::ExpiredContext {
        not_after, ..
    })) = verifier.verify(chain, UnixTime::since_unix_epoch(Duration::from_secs(then)))
    {
        ends = Some(not_after.as_secs());
        then = not_after.as_secs().min(then.saturating_sub(1));
    }
    ends
}

/// The year 9999, in Unix seconds. A later expiry does not matter.
const FOR_EVER_S: u64 = 253_402_300_799;

impl TlsFiles {
    pub fn fingerprints(&self) -> FileFingerprints {
        FileFingerprints([
            FileFingerprint::of(&self.ca),
            FileFingerprint::of(&self.cert),
            FileFingerprint::of(&self.key),
        ])
    }

    /// Reads and checks the files.
    ///
    /// # Errors
    /// Fails with the first problem found.
    pub fn load(&self, clock: &Arc<dyn Clock>) -> Result<Loaded, TlsError> {
        // Take the fingerprints before reading, so that the next check notices a concurrent change.
        let fingerprints = self.fingerprints();
        let provider = Arc::new(aws_lc_rs::default_provider());
        let roots = Arc::new(self.roots()?);
        let chain = certificates(&self.cert)?;
        let key = private_key(&self.key)?;
        let cannot = |error: Error| match error {
            Error::InconsistentKeys(_) => {
                TlsError::KeyDoesNotFit { cert: self.cert.clone(), key: self.key.clone() }
            }
            error => TlsError::Library {
                cert: self.cert.clone(),
                key: self.key.clone(),
                detail: error.to_string(),
            },
        };
        let time: Arc<dyn TimeProvider> = Arc::new(WallTime(clock.clone()));

        let clients =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let clients = clients
            .map_err(|e| TlsError::NotACa { path: self.ca.clone(), detail: e.to_string() })?;
        let server = ServerConfig::builder_with_details(provider.clone(), time.clone())
            .with_protocol_versions(&[&TLS13]);
        let server = server
            .map_err(cannot)?
            .with_client_cert_verifier(clients.clone())
            .with_single_cert(chain.clone(), key.clone_key());
        let mut server = server.map_err(cannot)?;
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.alpn_protocols = vec![PROTOCOL.to_vec()];

        let verifier = Arc::new(ClusterCaVerifier {
            roots,
            algorithms: provider.signature_verification_algorithms,
        });
        let client = ClientConfig::builder_with_details(provider, time)
            .with_protocol_versions(&[&TLS13])
            .map_err(cannot)?;
        let client = client
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_auth_cert(chain.clone(), key);
        let mut client = client.map_err(cannot)?;
        client.resumption = Resumption::disabled();
        client.enable_sni = false;
        client.alpn_protocols = vec![PROTOCOL.to_vec()];

        let now = now(clock);
        let as_server = verifier.verify(&chain, now);
        let accepted = as_server.and_then(|()| match chain.split_first() {
            Some((own, between)) => clients.verify_client_cert(own, between, now).map(drop),
            None => Ok(()),
        });
        let not_accepted = |error: Error| {
            let reason = objection(&error).unwrap_or_else(|| error.to_string());
            TlsError::NotAccepted { ca: self.ca.clone(), cert: self.cert.clone(), reason }
        };
        accepted.map_err(not_accepted)?;
        let endpoints =
            TlsEndpoints { acceptor: Arc::new(server).into(), connector: Arc::new(client).into() };
        let ends = ends_before(&verifier, &chain, FOR_EVER_S);
        Ok(Loaded { fingerprints, endpoints, ends, chain, verifier })
    }

    fn roots(&self) -> Result<RootCertStore, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(&self.ca)? {
            roots
                .add(certificate)
                .map_err(|e| TlsError::NotACa { path: self.ca.clone(), detail: e.to_string() })?;
        }
        Ok(roots)
    }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    fs::read(path).map_err(|error| TlsError::Read { path: path.to_owned(), error })
}

/// Reads a private key from a PEM file.
///
/// # Errors
/// Fails if the file cannot be read or has no private key.
pub fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(&read(path)?).map_err(|error| match error {
        pem::Error::NoItemsFound => TlsError::NoKey { path: path.to_owned() },
        error => TlsError::NotPem { path: path.to_owned(), detail: error.to_string() },
    })
}

/// Reads the certificates in a PEM file.
///
/// # Errors
/// Fails if the file cannot be read or has no certificate.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read(path)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let certificates = certificates
        .map_err(|e| TlsError::NotPem { path: path.to_owned(), detail: e.to_string() })?;
    if certificates.is_empty() {
        return Err(TlsError::NoCertificate { path: path.to_owned() });
    }
    Ok(certificates)
}

/// Verifies the server's certificate by CA and validity, ignoring names.
#[derive(Debug)]
struct ClusterCaVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClusterCaVerifier {
    fn verify(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let Some((own, between)) = chain.split_first() else {
            return Err(Error::NoCertificatesPresented);
        };
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(own)?,
            &self.roots,
            between,
            now,
            self.algorithms.all,
        )
    }
}

impl ServerCertVerifier for ClusterCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let own = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(
            &own,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Makes certificate validation use the node's own clock, which tests can set.
struct WallTime(Arc<dyn Clock>);

impl std::fmt::Debug for WallTime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WallTime")
    }
}

impl TimeProvider for WallTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(now(&self.0))
    }
}

fn now(clock: &Arc<dyn Clock>) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(u64::try_from(clock.wall_ms()).unwrap_or(0)))
}
