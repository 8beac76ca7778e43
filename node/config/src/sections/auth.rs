//! `[auth]`: the admin key, and whether anybody may connect without a key.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::peer::Secret;
use crate::ConfigError;
use crate::faults::invalid;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Auth {
    /// Whether clients without a key have all permissions.
    pub open: bool,
    /// A key with all permissions on every node that is configured with it.
    pub admin_key: Secret,
    /// A file that contains the admin key.
    pub admin_key_file: String,
    /// The key for requests that this process sends to its own node, as `tallymesh demo` does. It
    /// is accepted as soon as the cluster has keys, but does not cause other clients to need a key.
    /// It cannot be configured.
    #[serde(skip)]
    pub own_key: Secret,
}

const KEY_BYTES_MIN: usize = 20;
const KEY_BYTES_MAX: usize = 255;

impl Auth {
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        self.key().map(drop)
    }

    /// The admin key, from the setting or the file; empty if there is none.
    ///
    /// # Errors
    /// The key cannot be read, or could be guessed.
    pub fn key(&self) -> Result<String, ConfigError> {
        let key = match (self.admin_key.0.is_empty(), self.admin_key_file.is_empty()) {
            (false, false) => {
                return invalid(
                    "auth.admin_key",
                    "and auth.admin_key_file are both set; choose one",
                );
            }
            (true, true) => return Ok(String::new()),
            (false, true) => self.admin_key.0.trim().to_owned(),
            (true, false) => {
                let path = Path::new(&self.admin_key_file);
                let read = fs::read_to_string(path);
                let read = read.map_err(|e| ConfigError::Invalid {
                    key: "auth.admin_key_file",
                    problem: format!("cannot be read: {}: {e}", path.display()),
                })?;
                read.trim().to_owned()
            }
        };
        let is_good = (KEY_BYTES_MIN..=KEY_BYTES_MAX).contains(&key.len())
            && key.bytes().all(|b| b.is_ascii_graphic());
        let how = format!(
            "must be {KEY_BYTES_MIN} to {KEY_BYTES_MAX} characters without spaces, for example \
             from `openssl rand -hex 32`"
        );
        if is_good { Ok(key) } else { invalid("auth.admin_key", how) }
    }

    /// Returns why the node must not listen on `address`: others can reach that address, and
    /// nothing protects the node. `None` if listening there is allowed. `has_keys` says whether the
    /// cluster has any API keys.
    pub fn objection(&self, address: SocketAddr, has_keys: bool) -> Option<String> {
        let is_here = address.ip().to_canonical().is_loopback();
        let is_guarded = self.open
            || has_keys
            || !(self.admin_key.0.is_empty() && self.admin_key_file.is_empty());
        (!is_here && !is_guarded).then(|| {
            format!(
                "other machines can reach {address}, and there are no keys yet: anybody who finds \
                 it could read and change everything. Do one of these:\n  - set an admin key \
                 (`openssl rand -hex 32` makes one): in a file, auth.admin_key_file, or as \
                 TALLYMESH_AUTH__ADMIN_KEY\n  - create keys first, while the node listens only on \
                 this machine (127.0.0.1:{}): tallymesh keys create --admin\n  - let everybody \
                 in, if you trust the whole network: --open",
                address.port()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_others_reach_needs_keys_or_a_word() {
        let (none, open) = (Auth::default(), Auth { open: true, ..Auth::default() });
        let keyed = Auth { admin_key: Secret("x".repeat(32)), ..Auth::default() };
        let objects = |auth: &Auth, address: &str, has_keys| {
            auth.objection(address.parse().expect("an address"), has_keys).is_some()
        };
        for here in ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(!objects(&none, here, false), "{here}");
        }
        for address in ["0.0.0.0:1", "[::]:1", "10.0.0.1:1", "[::ffff:10.0.0.1]:1"] {
            assert!(objects(&none, address, false) && !objects(&none, address, true), "{address}");
            assert!(
                !objects(&open, address, false) && !objects(&keyed, address, false),
                "{address}"
            );
        }
    }

    #[test]
    fn a_key_that_can_be_guessed_is_refused_and_not_repeated() {
        for text in ["hunter2", "with a space in between it", "x".repeat(300).as_str()] {
            let refused = Auth { admin_key: Secret(text.to_owned()), ..Auth::default() }
                .key()
                .expect_err(text)
                .to_string();
            assert!(refused.contains("openssl") && !refused.contains(text), "{refused}");
        }
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("key");
        std::fs::write(&path, format!("{}\n", "k".repeat(40))).expect("written");
        let auth = Auth { admin_key_file: path.display().to_string(), ..Auth::default() };
        assert_eq!(auth.key().expect("read"), "k".repeat(40));
    }
}
