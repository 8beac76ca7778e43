//! Tenants: their secrets, limits, definitions and schemas.

use std::fmt;
use std::sync::Arc;

use rand::Rng;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tallymesh_protocol::definition::{DefinitionSet, MetricDefinition};
use tallymesh_protocol::hash::{DEFAULT_TENANT, IdentityKeys, SECRET_BYTES};
use tallymesh_protocol::limits::SCHEMAS_BYTES_MAX;
use tallymesh_protocol::schema::{Schema, Version};
use tallymesh_protocol::tenant::Tenant;

use super::MetaState;

/// Maximum number of tenants in a cluster.
pub const TENANTS_MAX: usize = 1_000;

/// Whether a tenant that has `held` of something that all share may take more of what is `free`.
/// It gets three quarters of what the others leave, so that none can lock the others out.
pub fn is_within_share(held: usize, free: usize) -> bool {
    held < free.saturating_mul(3)
}

/// The data that the cluster stores for a [`Tenant`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantRecord {
    pub identity_secret: IdentitySecret,
    #[serde(default)]
    pub limits: TenantLimits,
    /// The tenant's metrics. Those of the default tenant are in the shard settings, where older
    /// builds look for them.
    #[serde(default)]
    pub definitions: Vec<MetricDefinition>,
    /// Schemas of the tenant's events. Shared between copies of the metadata, because most changes
    /// do not touch them.
    #[serde(default)]
    pub schemas: Arc<Vec<Schema>>,
}

/// A tenant's limits on the use of the cluster; `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TenantLimits {
    pub events_per_s: Option<u64>,
    /// Maximum number of concurrent queries on each node.
    pub queries_max: Option<u32>,
}

impl TenantRecord {
    pub fn new(random: &mut impl Rng) -> Self {
        let mut secret = [0; SECRET_BYTES];
        random.fill_bytes(&mut secret);
        Self {
            identity_secret: IdentitySecret(secret),
            limits: TenantLimits::default(),
            definitions: Vec::new(),
            schemas: Arc::default(),
        }
    }

    /// The keys for hashing the tenant's users and sessions.
    pub fn identities(&self) -> IdentityKeys {
        IdentityKeys::new(self.identity_secret.0)
    }
}

impl MetaState {
    /// The metrics that a tenant has defined.
    pub fn definitions_of(&self, tenant: &str) -> &[MetricDefinition] {
        match tenant {
            DEFAULT_TENANT => self
                .settings
                .as_ref()
                .map(|settings| settings.definitions.as_slice())
                .unwrap_or_default(),
            other => self
                .tenants
                .get(other)
                .map(|record| record.definitions.as_slice())
                .unwrap_or_default(),
        }
    }

    /// Adds a tenant. An existing one keeps its record.
    ///
    /// # Errors
    /// Returns why the change was refused, as do all methods below.
    pub(super) fn add_tenant(
        &mut self,
        tenant: Tenant,
        record: TenantRecord,
    ) -> Result<(), String> {
        if !self.is_bootstrapped() {
            return Err("there is no cluster yet".to_owned());
        }
        if self.tenants.len() >= TENANTS_MAX && !self.tenants.contains_key(&tenant) {
            return Err(format!("the cluster has {TENANTS_MAX} tenants, which is the limit"));
        }
        self.tenants.entry(tenant).or_insert(record);
        Ok(())
    }

    pub(super) fn limit_tenant(
        &mut self,
        tenant: &Tenant,
        limits: TenantLimits,
    ) -> Result<(), String> {
        self.known_tenant(tenant)?.limits = limits;
        Ok(())
    }

    /// Changes the definitions of a tenant. All tenants share one definitions version, and a new
    /// version invalidates everything compiled from older ones.
    pub(super) fn define_for(
        &mut self,
        tenant: &Tenant,
        from_version: u64,
        definitions: Vec<MetricDefinition>,
    ) -> Result<(), String> {
        if tenant.as_str() == DEFAULT_TENANT {
            return self.define(from_version, definitions);
        }
        DefinitionSet::compile(from_version + 1, definitions.clone()).map_err(|e| e.to_string())?;
        self.known_tenant(tenant)?;
        let of_default = self.definitions_of(DEFAULT_TENANT).to_vec();
        self.define(from_version, of_default)?;
        let before =
            std::mem::replace(&mut self.known_tenant(tenant)?.definitions, definitions.clone());
        self.counted.note(tenant.clone(), &before, &definitions);
        self.note_uncounted(tenant, before);
        Ok(())
    }

    /// Replaces the schemas of an event. The proposer has checked that they are compatible with the
    /// earlier ones.
    pub(super) fn set_schemas(
        &mut self,
        tenant: &Tenant,
        event: &str,
        from: Option<Version>,
        schemas: Vec<Schema>,
    ) -> Result<(), String> {
        let record = self.known_tenant(tenant)?;
        let newest = record
            .schemas
            .iter()
            .filter(|schema| schema.event == event)
            .map(|schema| schema.version)
            .max();
        if newest != from {
            return Err(format!("the schema of `{event}` has changed meanwhile: read it again"));
        }
        let mut all: Vec<Schema> = record
            .schemas
            .iter()
            .filter(|schema| schema.event != event)
            .cloned()
            .chain(schemas)
            .collect();
        all.sort_by(|a, b| (&a.event, b.version).cmp(&(&b.event, a.version)));
        let bytes = serde_json::to_vec(&all).map_or(usize::MAX, |json| json.len());
        if bytes > SCHEMAS_BYTES_MAX {
            return Err(format!(
                "the schemas of a tenant may have at most {SCHEMAS_BYTES_MAX} bytes, and these \
                 would have {bytes}"
            ));
        }
        record.schemas = Arc::new(all);
        Ok(())
    }

    fn known_tenant(&mut self, tenant: &Tenant) -> Result<&mut TenantRecord, String> {
        self.tenants.get_mut(tenant).ok_or_else(|| format!("there is no tenant `{tenant}`"))
    }
}

/// The key for hashing users and sessions of a tenant. It is created with the tenant and never
/// changes, because data hashed with another key cannot be joined. It belongs in backups of the
/// metadata, is never printed, and otherwise never leaves the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct IdentitySecret([u8; SECRET_BYTES]);

impl fmt::Debug for IdentitySecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Serializes the secret as 32 hexadecimal digits.
impl Serialize for IdentitySecret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format!("{:032x}", u128::from_be_bytes(self.0)))
    }
}

impl<'de> Deserialize<'de> for IdentitySecret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let number = u128::from_str_radix(&text, 16)
            .ok()
            .filter(|_| text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit()));
        // The error omits the text itself, because errors are logged.
        number
            .map(|number| Self(number.to_be_bytes()))
            .ok_or_else(|| serde::de::Error::custom("a secret has 32 hexadecimal digits"))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn secret_is_saved_exactly_and_never_printed() {
        let tenant = TenantRecord::new(&mut StdRng::seed_from_u64(7));
        assert_ne!(tenant, TenantRecord::new(&mut StdRng::seed_from_u64(8)));
        let json = serde_json::to_string(&tenant).expect("json");
        assert_eq!(serde_json::from_str::<TenantRecord>(&json).expect("reads"), tenant);
        let digits = json.split('"').nth(3).expect("the secret");
        assert!(digits.len() == 32 && !format!("{tenant:?}").contains(digits));
        assert!(
            serde_json::from_str::<IdentitySecret>("\"+123456789abcdef0123456789abcdef\"").is_err()
        );
        assert!(serde_json::from_str::<IdentitySecret>("\"7\"").is_err());
    }
}
