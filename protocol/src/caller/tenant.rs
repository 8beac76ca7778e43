//! Tenants. All data that is stored or passed on for somebody has the tenant in its key.

use std::borrow::Borrow;
use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};

use crate::hash::DEFAULT_TENANT;

/// The name of a tenant. It is cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Tenant(Arc<str>);

impl Tenant {
    /// Maximum length of a name, in bytes.
    pub const NAME_BYTES_MAX: usize = 64;

    /// Whether a tenant can be created with this name. It is also the name of its folder.
    pub fn is_valid_name(name: &str) -> bool {
        let is_good = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"-_".contains(&b);
        (1..=Self::NAME_BYTES_MAX).contains(&name.len())
            && name.bytes().all(is_good)
            && !name.starts_with(['-', '_'])
    }

    pub fn new(name: &str) -> Self {
        Self(name.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The default tenant, which is the only one until API keys exist.
impl Default for Tenant {
    fn default() -> Self {
        static DEFAULT: LazyLock<Tenant> = LazyLock::new(|| Tenant::new(DEFAULT_TENANT));
        DEFAULT.clone()
    }
}

impl Borrow<str> for Tenant {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Display for Tenant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}
