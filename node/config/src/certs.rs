//! Certificates for a cluster without a certificate authority of its own: a private CA, one
//! certificate per node, and the cluster's secrets, as files in one directory.
//!
//! The CA's certificate is derived from its key, so a later call can add nodes with the key alone.
//! Keys are written before certificates: a node that reloads its files in between finds a pair that
//! does not match, and keeps the one it has.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use rand::Rng;
use rand::rngs::StdRng;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use tallymesh_storage::clock::Clock;

/// How long a new CA is valid.
pub const CA_DAYS: u32 = 3_650;
/// Certificates are backdated by this much, to allow for clock skew.
const BEGINS_BEFORE: Duration = Duration::from_secs(24 * 3_600);
const DAY: Duration = Duration::from_secs(24 * 3_600);
const SECRET_BYTES: usize = 32;
const NAME_BYTES_MAX: usize = 63;
const OWNER_ONLY: u32 = 0o600;
const EVERYBODY: u32 = 0o644;

pub const CA: &str = "ca.pem";
pub const CA_KEY: &str = "ca-key.pem";
pub const COOKIE: &str = "cookie";
pub const ADMIN_KEY: &str = "admin-key";

#[derive(Debug, thiserror::Error)]
pub enum CertsError {
    #[error(
        "`{0}` cannot be a node's name: use 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` and \
         `.`, beginning with a letter or digit, and not `ca`"
    )]
    Name(String),
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: io::Error },
    #[error("{path} is not the key of a CA that `tallymesh cluster certs` made: {error}")]
    CaKey { path: PathBuf, error: rcgen::Error },
    #[error("{0} exists, but the CA's key does not: adding certificates needs both")]
    CaWithoutKey(PathBuf),
    #[error("cannot create a certificate: {0}")]
    Library(#[from] rcgen::Error),
}

/// What happened to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileStatus {
    New,
    Renewed,
    Kept,
}

/// The files of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFiles {
    pub node: String,
    pub cert: PathBuf,
    pub key: PathBuf,
    pub status: FileStatus,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterFiles {
    pub ca: PathBuf,
    pub ca_status: FileStatus,
    pub cookie: PathBuf,
    pub cookie_status: FileStatus,
    pub nodes: Vec<NodeFiles>,
}

/// The directory with the certificates of a cluster.
#[derive(Clone, Debug)]
pub struct CertsDir {
    pub dir: PathBuf,
    /// How long a node's certificate is valid.
    pub days: u32,
    /// Whether to replace node certificates that exist. The CA and the cookie always stay.
    pub renew: bool,
}

impl CertsDir {
    /// Creates any missing certificates, keys and secrets for these nodes.
    ///
    /// # Errors
    /// A name is not allowed, or a file cannot be read or written.
    pub fn create_missing(
        &self,
        nodes: &[String],
        clock: &dyn Clock,
    ) -> Result<ClusterFiles, CertsError> {
        if let Some(name) = nodes.iter().find(|name| !is_name(name)) {
            return Err(CertsError::Name(name.clone()));
        }
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        created.map_err(|error| CertsError::Io { path: self.dir.clone(), error })?;
        let (issuer, ca_status) = self.authority(clock)?;
        let (cookie, cookie_status) = cookie(&self.dir)?;
        let mut files = Vec::new();
        for node in nodes {
            files.push(self.node(node, &issuer, clock)?);
        }
        Ok(ClusterFiles { ca: self.dir.join(CA), ca_status, cookie, cookie_status, nodes: files })
    }

    /// The directory's CA, created if there is none.
    fn authority(
        &self,
        clock: &dyn Clock,
    ) -> Result<(Issuer<'static, KeyPair>, FileStatus), CertsError> {
        let (cert_path, key_path) = (self.dir.join(CA), self.dir.join(CA_KEY));
        if may_exist(&key_path) {
            let text = fs::read_to_string(&key_path)
                .map_err(|error| CertsError::Io { path: key_path.clone(), error })?;
            let key = KeyPair::from_pem(&text)
                .map_err(|error| CertsError::CaKey { path: key_path, error })?;
            let params = ca_params(&key)?;
            if !may_exist(&cert_path) {
                // An earlier call was interrupted after writing the key but before writing the
                // certificate.
                write(&cert_path, &self_signed(params.clone(), &key, clock)?.pem(), EVERYBODY)?;
            }
            return Ok((Issuer::new(params, key), FileStatus::Kept));
        }
        if may_exist(&cert_path) {
            return Err(CertsError::CaWithoutKey(cert_path));
        }
        let key = KeyPair::generate()?;
        let params = ca_params(&key)?;
        write(&key_path, &key.serialize_pem(), OWNER_ONLY)?;
        write(&cert_path, &self_signed(params.clone(), &key, clock)?.pem(), EVERYBODY)?;
        Ok((Issuer::new(params, key), FileStatus::New))
    }

    fn node(
        &self,
        node: &str,
        issuer: &Issuer<'static, KeyPair>,
        clock: &dyn Clock,
    ) -> Result<NodeFiles, CertsError> {
        let (cert, key) =
            (self.dir.join(format!("{node}.pem")), self.dir.join(format!("{node}-key.pem")));
        let status = match (may_exist(&cert) && may_exist(&key), self.renew) {
            (true, false) => FileStatus::Kept,
            (true, true) => FileStatus::Renewed,
            (false, _) => FileStatus::New,
        };
        if status != FileStatus::Kept {
            let mut params = CertificateParams::new(vec![node.to_owned()])?;
            params.distinguished_name.push(DnType::CommonName, node);
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            // Nodes both accept and open connections.
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            params.use_authority_key_identifier_extension = true;
            let params = valid_for(params, self.days, clock);
            let its_key = KeyPair::generate()?;
            let its_cert = params.signed_by(&its_key, issuer)?;
            write(&key, &its_key.serialize_pem(), OWNER_ONLY)?;
            write(&cert, &its_cert.pem(), EVERYBODY)?;
        }
        Ok(NodeFiles { node: node.to_owned(), cert, key, status })
    }
}

/// The directory's cookie, created if there is none.
///
/// # Errors
/// The file cannot be written.
pub fn cookie(dir: &Path) -> Result<(PathBuf, FileStatus), CertsError> {
    secret(dir, COOKIE)
}

/// The directory's admin key, with which clients have all permissions; created if there is none.
///
/// # Errors
/// The file cannot be written.
pub fn admin_key(dir: &Path) -> Result<(PathBuf, FileStatus), CertsError> {
    secret(dir, ADMIN_KEY)
}

fn secret(dir: &Path, name: &str) -> Result<(PathBuf, FileStatus), CertsError> {
    let path = dir.join(name);
    if may_exist(&path) {
        return Ok((path, FileStatus::Kept));
    }
    let mut random = [0; SECRET_BYTES];
    rand::make_rng::<StdRng>().fill_bytes(&mut random);
    let text = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(random);
    write(&path, &format!("{text}\n"), OWNER_ONLY)?;
    Ok((path, FileStatus::New))
}

/// Unlike [`Path::exists`], true if the file system fails or a link leads nowhere for now: a secret
/// that is replaced cannot be made again.
fn may_exist(path: &Path) -> bool {
    !path.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
}

/// Allows only characters that need no quoting in file names, shells and certificates.
fn is_name(name: &str) -> bool {
    let plain = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    plain
        && name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name != "ca"
        && !name.ends_with("-key")
}

/// The CA's name contains an id of its key, so that the CAs of two clusters can be told apart.
fn ca_params(key: &KeyPair) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(Vec::new())?;
    let id: String =
        params.key_identifier(key).iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    params.distinguished_name.push(DnType::CommonName, format!("Tallymesh fleet {id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn self_signed(
    params: CertificateParams,
    key: &KeyPair,
    clock: &dyn Clock,
) -> Result<Certificate, rcgen::Error> {
    valid_for(params, CA_DAYS, clock).self_signed(key)
}

fn valid_for(mut params: CertificateParams, days: u32, clock: &dyn Clock) -> CertificateParams {
    let now = date_time_ymd(1970, 1, 1)
        + Duration::from_secs(u64::try_from(clock.wall_ms() / 1_000).unwrap_or(0));
    params.not_before = now - BEGINS_BEFORE;
    params.not_after = now + DAY * days;
    params
}

/// Replaces a file atomically. A new file never has wider permissions than `mode`, not even
/// briefly. One that exists keeps its owner and permissions, so that its node can still read it.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), CertsError> {
    let beside = path.with_extension("new");
    let written = (|| {
        let _ = fs::remove_file(&beside);
        let mut file =
            fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&beside)?;
        // Only root may give a file away. The group's permissions are not meant for another group.
        if let Ok(old) = fs::metadata(path)
            && fchown(&file, Some(old.uid()), Some(old.gid())).is_ok()
        {
            file.set_permissions(old.permissions())?;
        }
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&beside, path)
    })();
    written.map_err(|error| CertsError::Io { path: path.to_owned(), error })
}

#[cfg(test)]
mod tests;
