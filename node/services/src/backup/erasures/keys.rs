//! API keys that were revoked or rotated after a backup.
//!
//! Keys that were created since are not recorded. Otherwise one that an intruder has made would
//! outlast the restore, and whoever can write to the place could add one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use tallymesh_cluster::meta::MetaState;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::rfc3339;

use super::{ErasureLog, FOLDER, Name};

pub(super) const REVOKED: &str = "revoked";
pub(super) const REPLACED: &str = "replaced";
/// Maximum number of keys that are named in a line.
const LISTED_MAX: usize = 10;

/// What becomes of the API keys of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoredKeys {
    /// The ids of those that have ended since, or will end sooner, with that time in UTC
    /// milliseconds.
    pub ended: BTreeMap<String, i64>,
    /// Whether there are any keys, so that every request needs one.
    pub has_any: bool,
    /// Whether one of them never expires, and can create others.
    pub has_admin: bool,
}

/// Stands for a key in names. The audit log has only its id.
fn tag(state: &MetaState, id: &str) -> Option<u64> {
    Some(state.tenants.get(&Tenant::default())?.identities().session(&format!("{FOLDER}/{id}")))
}

/// The objects for all ends of keys that the cluster knows.
pub(super) fn ends(state: &MetaState) -> BTreeSet<Name> {
    let revoked = state.audit.revoked_keys().map(|(id, at_ms)| (id, at_ms, REVOKED));
    let replaced = state.keys.iter().filter(|(_, key)| key.replaced.is_some());
    let replaced = replaced.filter_map(|(id, key)| Some((id.clone(), key.expires_ms?, REPLACED)));
    let name = |(id, at_ms, how): (String, i64, &str)| {
        Some(Name { tag: tag(state, &id)?, at_ms, digest: how.to_owned() })
    };
    revoked.chain(replaced).filter_map(name).collect()
}

impl RestoredKeys {
    pub fn unchanged(state: &MetaState) -> Self {
        let (has_any, has_admin) = (!state.keys.is_empty(), state.has_admin_key(None));
        Self { ended: BTreeMap::new(), has_any, has_admin }
    }

    /// Names the first keys that end, each with its time.
    pub fn listed(&self) -> String {
        let shown = self.ended.iter().take(LISTED_MAX);
        let mut all = Vec::from_iter(shown.map(|(id, ms)| format!("{id} at {}", rfc3339(*ms))));
        if self.ended.len() > LISTED_MAX {
            all.push(format!("and {} more", self.ended.len() - LISTED_MAX));
        }
        all.join(", ")
    }
}

impl ErasureLog<'_> {
    /// Has the keys in the metadata of a backup expire when they ended in the cluster. They are not
    /// removed, because a cluster without any would let everybody in.
    ///
    /// # Errors
    /// Errors of the place.
    pub async fn end_keys(
        &self,
        state: &mut MetaState,
        now_ms: i64,
    ) -> Result<RestoredKeys, String> {
        if state.keys.is_empty() {
            return Ok(RestoredKeys::default());
        }
        let ids = state.keys.keys().filter_map(|id| Some((tag(state, id)?, id.clone())));
        let (ids, mut ended) = (HashMap::<_, _>::from_iter(ids), BTreeMap::new());
        let keys = Arc::make_mut(&mut state.keys);
        for Name { tag, at_ms, digest } in self.names().await? {
            let Some((id, key)) = ids.get(&tag).and_then(|id| Some((id, keys.get_mut(id)?))) else {
                continue;
            };
            // The clock of the node that revoked a key may have been ahead.
            let ends_ms = if digest == REVOKED { at_ms.min(now_ms) } else { at_ms };
            if key.is_good(ends_ms.max(now_ms)) {
                key.cut_short(ends_ms);
                ended.insert(id.clone(), ends_ms);
            }
        }
        Ok(RestoredKeys { ended, ..RestoredKeys::unchanged(state) })
    }
}

#[cfg(all(test, feature = "lake"))]
mod tests {
    use serde_json::json;
    use tallymesh_cluster::meta::MetaCommand;
    use tallymesh_cluster::meta::audit::{Author, with_audit_entry};
    use tallymesh_cluster::meta::keys::text::KeyDigest;

    use super::*;
    use crate::backup::place::Place;
    use crate::replay::order::erasures::tests::state;

    fn change(state: &mut MetaState, at_ms: i64, command: MetaCommand) {
        let command = with_audit_entry(state, command, &Author::default(), at_ms).expect("valid");
        state.apply(command).expect("applies");
    }

    fn add(state: &mut MetaState, id: &str, expires_ms: Option<i64>, ends: Option<(&str, i64)>) {
        let record = json!({
            // Such a name must not be taken for the action of an entry.
            "name": "key.revoke",
            "tenant": "default",
            "scopes": ["admin"],
            "digest": KeyDigest::of(id),
            "created_ms": 0,
            "expires_ms": expires_ms,
        });
        let record = serde_json::from_value(record).expect("a key");
        let ends = ends.map(|(old, ends_ms)| (old.to_owned(), ends_ms));
        change(state, 0, MetaCommand::AddKey { id: id.to_owned(), record, at_ms: 0, ends });
    }

    #[tokio::test]
    async fn keys_of_a_backup_end_as_they_did_in_the_cluster_and_none_is_added() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::open(&dir.path().display().to_string()).unwrap();
        let (log, mut state) = (ErasureLog::new(&place, "c"), state());
        for id in ["ahead", "both", "kept", "revoked", "rotated"] {
            add(&mut state, id, None, None);
        }
        add(&mut state, "expired", Some(50), None);
        let backup = state.clone();
        add(&mut state, "new", None, Some(("rotated", 500)));
        add(&mut state, "newer", None, Some(("both", 500)));
        log.write(&state, 0, &mut BTreeSet::new()).await.unwrap();
        for (id, at_ms) in [("ahead", 900), ("both", 700), ("expired", 20), ("revoked", 30)] {
            change(
                &mut state,
                at_ms,
                MetaCommand::RemoveKey { id: id.to_owned(), spares_last_admin: false },
            );
        }
        log.write(&state, 0, &mut BTreeSet::new()).await.unwrap();

        let mut restored = backup.clone();
        let ended = log.end_keys(&mut restored, 100).await.unwrap().ended;
        let expected = [("ahead", 100), ("both", 100), ("revoked", 30), ("rotated", 500)];
        assert_eq!(ended, expected.map(|(id, ends_ms)| (id.to_owned(), ends_ms)).into());
        for (now_ms, expected) in [(100, &["kept", "rotated"][..]), (500, &["kept"])] {
            let valid = restored.keys.iter().filter(|(_, key)| key.is_good(now_ms));
            assert_eq!(Vec::from_iter(valid.map(|(id, _)| id.as_str())), expected);
        }
        assert!(log.end_keys(&mut state, 100).await.unwrap().ended.is_empty());
        assert_eq!(log.since(&backup, 0).await, Ok(Default::default()), "no key is a person");
    }
}
