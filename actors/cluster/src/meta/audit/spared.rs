//! Audit entries that are no longer among the newest. Whoever may save a dashboard can write any
//! number of entries, so room is taken from those who wrote the most, not from the oldest.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tallymesh_protocol::hash::DEFAULT_TENANT;

use super::{AuditEntry, EntryHash};

/// Maximum total size of the spared entries, in bytes.
const BYTES_MAX: usize = 512 << 10;
/// What an entry takes besides its text, in bytes of JSON.
const OVERHEAD_BYTES: usize = 256;

/// An entry whose neighbours may be gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SparedEntry {
    /// Its position among all entries ever written, from 1.
    pub number: u64,
    /// The hash of the entry before it.
    pub before: EntryHash,
    pub entry: AuditEntry,
    /// The tenant of its author, and whether it is about a document. Documents change much more
    /// often than keys and settings, and need fewer rights.
    share: (Arc<str>, bool),
}

impl SparedEntry {
    pub(super) fn new(number: u64, before: EntryHash, entry: AuditEntry) -> Self {
        let fields: Value = serde_json::from_str(&entry.text).unwrap_or_default();
        let tenant = fields["tenant"].as_str().unwrap_or(DEFAULT_TENANT);
        let is_document = fields["action"].as_str().is_some_and(|it| it.starts_with("document."));
        Self { number, before, entry, share: (tenant.into(), is_document) }
    }

    fn bytes(&self) -> usize {
        self.entry.text.len() + OVERHEAD_BYTES
    }
}

/// The spared entries, oldest first. Shared between copies of the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SparedEntries(Arc<Vec<SparedEntry>>);

impl SparedEntries {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &SparedEntry> {
        self.0.iter()
    }

    /// Adds newer entries. Beyond [`BYTES_MAX`], the largest share loses its oldest.
    pub(super) fn extend(&mut self, newer: Vec<SparedEntry>) {
        if newer.is_empty() {
            return;
        }
        let entries = Arc::make_mut(&mut self.0);
        entries.extend(newer);
        while entries.iter().map(SparedEntry::bytes).sum::<usize>() > BYTES_MAX {
            let mut shares = BTreeMap::new();
            for (at, entry) in entries.iter().enumerate() {
                let (bytes, _oldest) = shares.entry(&entry.share).or_insert((0, at));
                *bytes += entry.bytes();
            }
            let Some((_, oldest)) = shares.into_values().max() else { break };
            entries.remove(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tallymesh_peer::NodeId;
    use tallymesh_protocol::log_format::FORMAT_SHARES;

    use super::*;
    use crate::meta::audit::AuditLog;
    use crate::meta::{Member, MemberState, MetaState};

    /// Writes several times as much as the log keeps.
    fn flood(state: &mut MetaState, tenant: &str, action: &str) {
        for at in 0..400 {
            let entry = json!({"tenant": tenant, "action": action, "object": format!("{at:8000}")});
            state.record(&entry.to_string());
        }
    }

    #[test]
    fn a_flood_of_changes_pushes_out_only_its_own_kind() {
        let mut state = MetaState::default();
        let rare = [
            json!({"tenant": null, "action": "key.create"}),
            json!({"tenant": "quiet", "action": "document.remove"}),
        ];
        rare.iter().for_each(|entry| state.record(&entry.to_string()));
        let written = state.audit.entries.clone();
        flood(&mut state, "loud", "key.create");
        flood(&mut state, "loud", "document.change");
        flood(&mut state, DEFAULT_TENANT, "document.change");

        let log = &state.audit;
        let first = Vec::from_iter(log.spared.iter().take(2).map(|of| (of.number, &of.entry)));
        assert_eq!(first, [(1, &written[0]), (2, &written[1])]);
        let last = log.spared.iter().last().expect("some are spared");
        assert_eq!(last.number + log.entries.len() as u64, log.total);
        assert!(log.spared.iter().map(SparedEntry::bytes).sum::<usize>() <= BYTES_MAX);
        let json = serde_json::to_string(log).expect("JSON");
        let is_whole = |json: &str| serde_json::from_str::<AuditLog>(json).unwrap().is_whole();
        assert!(is_whole(&json) && !is_whole(&json.replace("document.remove", "document.change")));
    }

    #[test]
    fn nothing_is_spared_while_a_member_would_not_do_the_same() {
        let mut state = MetaState::default();
        let older = Member {
            node: NodeId::from_member(1, 0),
            name: "n1".to_owned(),
            address: String::new(),
            state: MemberState::Active,
            reads: FORMAT_SHARES - 1,
        };
        state.members.insert(1, older);
        flood(&mut state, "loud", "key.create");
        assert!(state.audit.spared.is_empty());
    }
}
