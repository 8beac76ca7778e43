//! API keys: the tenant, permissions and digest of each. The keys themselves are stored nowhere.

pub mod text;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::access::{Narrowing, Scope, Scopes};
use tallymesh_protocol::tenant::Tenant;

use super::MetaState;
use super::tenants::is_within_share;
use text::KeyDigest;

/// Maximum number of keys. Every node has all of them in memory, and every metadata snapshot
/// contains them.
pub const KEYS_MAX: usize = 10_000;

/// The document kind that a key can give access to. Also the prefix of such an entry in the key's
/// `queries`.
pub const DASHBOARDS: &str = tallymesh_protocol::dashboard::DASHBOARDS;
pub const DASHBOARD_PREFIX: &str = "dashboard:";

/// API keys by id. Shared between copies of the metadata, because most changes do not touch them.
pub type Keys = Arc<BTreeMap<String, KeyRecord>>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRecord {
    /// A human-readable label.
    #[serde(default)]
    pub name: String,
    pub tenant: Tenant,
    pub scopes: Scopes,
    #[serde(default)]
    pub narrowing: Narrowing,
    pub digest: KeyDigest,
    /// When the key was created, in UTC milliseconds like `expires_ms`.
    pub created_ms: i64,
    /// The key is invalid from this time on.
    #[serde(default)]
    pub expires_ms: Option<i64>,
    /// Set when its life was cut short: by a key that replaced it, or by a restore or a recovery
    /// that found it revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<Replaced>,
    /// An Ed25519 public key as base64url. Tokens signed with its private key have at most the
    /// permissions of this key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    /// [`KeyRecord::expires_ms`] before the replacement.
    pub expires_ms: Option<i64>,
}

impl KeyRecord {
    /// Returns the expiry that the key was created with.
    pub fn original_expiry_ms(&self) -> Option<i64> {
        self.replaced.map_or(self.expires_ms, |before| before.expires_ms)
    }

    /// Has the key expire at a time, unless it does so earlier.
    pub fn cut_short(&mut self, ends_ms: i64) {
        self.replaced = Some(Replaced { expires_ms: self.original_expiry_ms() });
        self.expires_ms = Some(self.expires_ms.map_or(ends_ms, |before| before.min(ends_ms)));
    }

    pub fn is_good(&self, now_ms: i64) -> bool {
        self.expires_ms.is_none_or(|expires_ms| now_ms < expires_ms)
    }

    /// Whether this key can create other keys and never expires.
    fn is_permanent_admin(&self) -> bool {
        self.tenant == Tenant::default()
            && self.scopes.has(Scope::Admin)
            && self.expires_ms.is_none()
    }
}

impl MetaState {
    /// Adds a key. `at_ms` is the proposer's clock. `ends` names the key that this one replaces and
    /// the time at which the old key expires, unless it already expires earlier.
    ///
    /// # Errors
    /// Returns why the key was refused.
    pub(super) fn add_key(
        &mut self,
        id: String,
        record: KeyRecord,
        at_ms: i64,
        ends: Option<(String, i64)>,
    ) -> Result<(), String> {
        if !self.tenants.contains_key(&record.tenant) {
            return Err(format!("there is no tenant `{}`: create it first", record.tenant));
        }
        match self.keys.get(&id) {
            None => {}
            // This is a retry of a proposal whose outcome was unknown.
            Some(there) if *there == record => return Ok(()),
            Some(_) => return Err(format!("a key {id} exists already: try again")),
        }
        if let Some((old, _)) = &ends
            && !self.keys.contains_key(old)
        {
            return Err(format!("there is no key {old}"));
        }
        let keys = Arc::make_mut(&mut self.keys);
        if keys.len() >= KEYS_MAX {
            keys.retain(|_, key| key.is_good(at_ms));
        }
        if keys.len() >= KEYS_MAX {
            return Err(format!(
                "the cluster has {KEYS_MAX} keys, which is the limit: revoke some"
            ));
        }
        if let Some((old, ends_ms)) = ends
            && let Some(old) = keys.get_mut(&old)
        {
            old.cut_short(ends_ms);
        }
        keys.insert(id, record);
        Ok(())
    }

    /// Whether a tenant stays within its share if it gets another key. Operators may use all.
    pub(super) fn has_room_for_key(&self, tenant: &Tenant, now_ms: i64) -> bool {
        let good = || self.keys.values().filter(|key| key.is_good(now_ms));
        let held = good().filter(|key| key.tenant == *tenant).count();
        *tenant == Tenant::default()
            || is_within_share(held, KEYS_MAX.saturating_sub(good().count()))
    }

    /// Has keys expire at these times, in UTC milliseconds, unless they do so earlier.
    pub(super) fn end_keys(&mut self, ends: &BTreeMap<String, i64>) {
        for (id, ends_ms) in ends {
            if let Some(key) = Arc::make_mut(&mut self.keys).get_mut(id) {
                key.cut_short(*ends_ms);
            }
        }
    }

    /// Removes a key. An unknown key is not an error: it may have been removed already.
    pub(super) fn remove_key(&mut self, id: &str) {
        Arc::make_mut(&mut self.keys).remove(id);
    }

    /// Removes a deleted dashboard from the keys that give access to it, so that they do not apply
    /// to a later dashboard of the same name. Keys that gave access to nothing else are deleted.
    pub(super) fn end_links(&mut self, tenant: &Tenant, dashboard: &str) {
        let is_link = |query: &String| query.strip_prefix(DASHBOARD_PREFIX) == Some(dashboard);
        let shows =
            |key: &KeyRecord| key.tenant == *tenant && key.narrowing.queries.iter().any(is_link);
        if !self.keys.values().any(shows) {
            return;
        }
        Arc::make_mut(&mut self.keys).retain(|_, key| {
            if !shows(key) {
                return true;
            }
            key.narrowing.queries.retain(|query| !is_link(query));
            // An empty list would mean access to everything.
            !key.narrowing.queries.is_empty()
        });
    }

    /// Renames a deleted named query to `deleted:NAME` in the keys that may run it, so that they do
    /// not apply to a later query of the same name. The keys stay, as they may have other uses.
    pub(super) fn end_query(&mut self, tenant: &Tenant, name: &str) {
        let keys = Arc::make_mut(&mut self.keys).values_mut().filter(|key| key.tenant == *tenant);
        for query in keys.flat_map(|key| &mut key.narrowing.queries).filter(|query| *query == name)
        {
            *query = format!("deleted:{name}");
        }
    }

    /// Whether there is a permanent admin key other than `but`. Once the first key exists, access
    /// requires a key.
    pub fn has_admin_key(&self, but: Option<&str>) -> bool {
        self.keys.iter().any(|(id, key)| Some(id.as_str()) != but && key.is_permanent_admin())
    }

    /// Checks that the other keys can still be managed without this one.
    ///
    /// # Errors
    /// It is the last admin key, and not the last key. The text is for operators.
    pub fn may_lose_key(&self, id: &str) -> Result<(), String> {
        if self.keys.len() > 1 && self.has_admin_key(None) && !self.has_admin_key(Some(id)) {
            let why = "this is the last admin key, which is needed to manage the other keys: \
                       create another admin key first, or revoke the others before it";
            return Err(why.to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::super::MetaCommand;
    use super::super::audit::{Author, with_audit_entry};
    use super::super::tenants::TenantRecord;
    use super::text::NewKey;
    use super::*;

    fn record(scope: Scope, expires_ms: Option<i64>) -> KeyRecord {
        let scopes = Scopes::of(&[scope]);
        KeyRecord {
            name: String::new(),
            tenant: Tenant::default(),
            scopes,
            narrowing: Narrowing::default(),
            digest: NewKey::make(scopes, &mut StdRng::seed_from_u64(1)).digest,
            created_ms: 0,
            expires_ms,
            replaced: None,
            public_key: None,
        }
    }

    #[test]
    fn one_tenant_leaves_room_for_the_keys_of_others() {
        let greedy = KeyRecord { tenant: Tenant::new("greedy"), ..record(Scope::Query, Some(9)) };
        let keys = (0..KEYS_MAX / 4 * 3).map(|id| (id.to_string(), greedy.clone()));
        let state = MetaState { keys: Arc::new(keys.collect()), ..MetaState::default() };
        assert!(!state.has_room_for_key(&greedy.tenant, 8));
        let (id, record) = ("more".to_owned(), greedy.clone());
        let add = MetaCommand::AddKey { id, record, at_ms: 8, ends: None };
        let proposed = with_audit_entry(&state, add, &Author::default(), 8);
        assert!(proposed.is_err_and(|why| why.contains("its share")));
        assert!(state.has_room_for_key(&greedy.tenant, 9), "they have expired");
        assert!(state.has_room_for_key(&Tenant::new("modest"), 8));
    }

    #[test]
    fn keys_are_added_replaced_and_removed() {
        let mut state = MetaState {
            tenants: [(Tenant::default(), TenantRecord::new(&mut StdRng::seed_from_u64(2)))].into(),
            ..MetaState::default()
        };
        let add = |id: &str, record| MetaCommand::AddKey {
            id: id.to_owned(),
            record,
            at_ms: 0,
            ends: None,
        };
        state.apply(add("a", record(Scope::Admin, None))).expect("added");
        assert!(state.apply(add("a", record(Scope::Query, None))).is_err(), "the name is taken");
        let stranger = KeyRecord { tenant: Tenant::new("other"), ..record(Scope::Query, None) };
        assert!(state.apply(add("b", stranger)).expect_err("nobody's").contains("`other`"));
        assert!(state.has_admin_key(None) && !state.has_admin_key(Some("a")));
        let replace = |old: &str, id: &str, ends_ms| MetaCommand::AddKey {
            id: id.to_owned(),
            record: record(Scope::Query, None),
            at_ms: 0,
            ends: Some((old.to_owned(), ends_ms)),
        };
        assert!(state.apply(replace("nobody's", "b", 9)).is_err() && state.keys.len() == 1);
        state.apply(replace("a", "b", 9)).expect("replaced");
        state.apply(replace("a", "c", 70)).expect("it ends no later than before");
        assert!(
            state.keys["a"].is_good(8) && !state.keys["a"].is_good(9) && !state.has_admin_key(None)
        );
        assert_eq!(
            state.keys["a"].original_expiry_ms(),
            None,
            "what takes its place is not about to end"
        );
        let json = serde_json::to_string(&state.keys).expect("JSON");
        assert_eq!(serde_json::from_str::<Keys>(&json).expect("reads"), state.keys);
        let remove = MetaCommand::RemoveKey { id: "a".to_owned(), spares_last_admin: true };
        state.apply(remove).expect("removed");
        assert_eq!(state.keys.keys().collect::<Vec<_>>(), ["b", "c"]);
    }
}
