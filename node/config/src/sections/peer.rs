//! `[peer]`: the port for other nodes. Secrets and certificates are read and checked when the node
//! starts, so that the operator sees a problem at once rather than when other nodes refuse to
//! connect.

use std::fmt;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_peer::{Tls, TlsFiles, cookies};
use tallymesh_storage::clock::SystemClock;

use crate::ConfigError;
use crate::faults::{Warning, invalid};
use crate::units::ByteSize;

/// The port for other nodes of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Peer {
    /// Address to listen on; empty means no peer port.
    pub addr: String,
    /// Address that other nodes connect to; empty means `addr`.
    pub advertise: String,
    /// A secret that all nodes of the cluster share. It may have two lines, each a valid cookie, so
    /// that the cookie can be rotated while the nodes run.
    pub cookie: Secret,
    /// A file that contains the cookie.
    pub cookie_file: String,
    /// Maximum rate, in bytes per second, at which all other nodes together may fetch snapshots.
    pub bulk_rate: ByteSize,
    /// The CA that signed the other nodes' certificates; PEM, like the two below.
    pub tls_ca: String,
    /// This node's certificate, followed by any intermediate ones.
    pub tls_cert: String,
    pub tls_key: String,
}

impl Default for Peer {
    fn default() -> Self {
        let empty = String::new;
        Self {
            addr: empty(),
            advertise: empty(),
            cookie: Secret::default(),
            cookie_file: empty(),
            bulk_rate: ByteSize::mib(256),
            tls_ca: empty(),
            tls_cert: empty(),
            tls_key: empty(),
        }
    }
}

/// A text that `Debug` does not print.
#[derive(Clone, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // The usual error would quote the value.
        let refused = |_| serde::de::Error::custom("expected a string: put the secret in quotes");
        String::deserialize(deserializer).map(Self).map_err(refused)
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "\"\"" } else { "\"***\"" })
    }
}

/// The secrets that a node needs to open its peer port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCredentials {
    pub cookie: Secret,
    pub tls: Option<TlsFiles>,
}

/// At most two cookies are valid at once: the old one and the new one.
const COOKIES_MAX: usize = 2;
/// A larger file is not a cookie file, and must have been named by mistake.
const COOKIE_BYTES_MAX: usize = 4 << 10;
/// A shorter cookie could be brute-forced by anybody who can reach the peer port.
const COOKIE_BYTES_MIN: usize = 16;
const READABLE_BY_OTHERS: u32 = 0o004;
const HOW_TO_MAKE_ONE: &str = "give all nodes the same one, for example from `tallymesh cluster \
                               certs` or `openssl rand -hex 32`";

impl Peer {
    /// Reads the secrets; `None` without a peer port.
    ///
    /// # Errors
    /// A setting is missing or invalid; the error names it.
    pub fn credentials(&self) -> Result<Option<PeerCredentials>, ConfigError> {
        let tls = self.tls()?;
        if self.addr.is_empty() {
            return Ok(None);
        }
        let cookie = self.cookie()?;
        let number = cookies(&cookie.0).count();
        if number > COOKIES_MAX {
            return invalid(
                "peer.cookie",
                format!(
                    "has {number} lines; at most {COOKIES_MAX} cookies can be valid at the same \
                     time, one per line"
                ),
            );
        }
        if let Some(files) = &tls {
            Tls::load(files.clone(), Arc::new(SystemClock::new())).map_err(|e| {
                ConfigError::Invalid {
                    key: "peer.tls_cert",
                    problem: format!("cannot be used: {e}"),
                }
            })?;
        }
        Ok(Some(PeerCredentials { cookie, tls }))
    }

    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        // Only the form is checked: the host name may be registered later, or resolve only on other
        // machines.
        let has_port = |text: &str| {
            text.rsplit_once(':')
                .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        if !self.addr.is_empty() && !has_port(&self.addr) {
            return invalid(
                "peer.addr",
                format!("`{}` is not an address; write for example \"10.0.0.1:7071\"", self.addr),
            );
        }
        if !self.advertise.is_empty() && !has_port(&self.advertise) {
            return invalid(
                "peer.advertise",
                format!(
                    "`{}` is not an address; write for example \"node-1.example.net:7071\"",
                    self.advertise
                ),
            );
        }
        if self.addr.is_empty() && !self.advertise.is_empty() {
            return invalid(
                "peer.advertise",
                "is set, but peer.addr is empty: there is no port to connect to",
            );
        }
        let is_open = self.addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_unspecified());
        if is_open && self.advertise.is_empty() {
            return invalid(
                "peer.advertise",
                format!(
                    "is empty, and other nodes cannot connect to {}; set the address at which \
                     they reach this node",
                    self.addr
                ),
            );
        }
        if self.bulk_rate < ByteSize::mib(1) {
            return invalid(
                "peer.bulk_rate",
                format!("is {}; choose at least 1MiB", self.bulk_rate),
            );
        }
        self.credentials().map(drop)
    }

    /// The address that other nodes connect to.
    pub fn advertised(&self) -> &str {
        if self.advertise.is_empty() { &self.addr } else { &self.advertise }
    }

    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let mut warnings = Vec::new();
        if self.addr.is_empty() {
            return warnings;
        }
        if self
            .cookie()
            .is_ok_and(|text| cookies(&text.0).any(|cookie| cookie.len() < COOKIE_BYTES_MIN))
        {
            warnings.push(Warning(format!(
                "the cookie between nodes is shorter than {COOKIE_BYTES_MIN} bytes and can be \
                 guessed: {HOW_TO_MAKE_ONE}"
            )));
        }
        for (key, path) in
            [("peer.cookie_file", &self.cookie_file), ("peer.tls_key", &self.tls_key)]
        {
            let mode = fs::metadata(path).map(|metadata| metadata.permissions().mode());
            if !path.is_empty() && mode.is_ok_and(|mode| mode & READABLE_BY_OTHERS != 0) {
                warnings.push(Warning(format!(
                    "{key}: every user of this machine can read {path}; run chmod o-r on it"
                )));
            }
        }
        warnings
    }

    fn cookie(&self) -> Result<Secret, ConfigError> {
        match (self.cookie.0.is_empty(), self.cookie_file.is_empty()) {
            (false, false) => {
                invalid("peer.cookie", "and peer.cookie_file are both set; choose one")
            }
            (true, true) => invalid(
                "peer.cookie_file",
                format!(
                    "is empty, and so is peer.cookie, by which nodes recognise each other: \
                     {HOW_TO_MAKE_ONE}"
                ),
            ),
            (false, true) => Ok(self.cookie.clone()),
            (true, false) => read_cookie(Path::new(&self.cookie_file)),
        }
    }

    /// The TLS files: all three, or `None`.
    fn tls(&self) -> Result<Option<TlsFiles>, ConfigError> {
        let files = [
            ("peer.tls_ca", &self.tls_ca),
            ("peer.tls_cert", &self.tls_cert),
            ("peer.tls_key", &self.tls_key),
        ];
        let missing = files.into_iter().find(|(_, path)| path.is_empty());
        match (missing, files.into_iter().find(|(_, path)| !path.is_empty())) {
            (_, None) => Ok(None),
            (Some((key, _)), Some((other, _))) => invalid(
                key,
                format!("is empty, but {other} is set: TLS needs tls_ca, tls_cert and tls_key"),
            ),
            (None, Some(_)) => {
                let path = |text: &String| PathBuf::from(text);
                Ok(Some(TlsFiles {
                    ca: path(&self.tls_ca),
                    cert: path(&self.tls_cert),
                    key: path(&self.tls_key),
                }))
            }
        }
    }
}

fn read_cookie(path: &Path) -> Result<Secret, ConfigError> {
    let problem = match fs::read_to_string(path) {
        Err(error) => format!("cannot be read: {}: {error}", path.display()),
        Ok(text) if text.trim().is_empty() => {
            format!("is an empty file: {}; {HOW_TO_MAKE_ONE}", path.display())
        }
        Ok(text) if text.len() > COOKIE_BYTES_MAX => {
            format!(
                "is not a cookie: {} has {} bytes, more than {COOKIE_BYTES_MAX}",
                path.display(),
                text.len()
            )
        }
        Ok(text) => return Ok(Secret(text.trim().to_owned())),
    };
    invalid("peer.cookie_file", problem)
}
