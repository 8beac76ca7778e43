//! The audit log: who changed what. Each entry is committed together with the change that somebody
//! asked for. Entries form a hash chain, so that removing or altering one invalidates all later
//! ones.

mod spared;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tallymesh_protocol::definition::MetricDefinition;
use tallymesh_protocol::log_format::{
    FORMAT_DOCUMENTS, FORMAT_HOT, FORMAT_INTAKE, FORMAT_KEYS, FORMAT_PROFILES, FORMAT_RECOVERY,
    FORMAT_SHARES,
};
use tallymesh_protocol::time::rfc3339;

use super::documents::{DocumentChange, LOSSES};
use super::keys::KeyRecord;
use super::keys::text::{hex, unhex};
use super::{MemberState, MetaCommand, MetaState};
pub use spared::{SparedEntries, SparedEntry};

/// Maximum number of entries kept, and maximum total size of their texts in bytes: every copy of
/// the metadata contains them. To keep a longer history, export the entries before they are
/// dropped.
const ENTRIES_MAX: usize = 2_000;
const BYTES_MAX: usize = 1 << 20;
/// Maximum size of the old or new value in an entry, in bytes of JSON.
const VALUE_BYTES_MAX: usize = 8 << 10;
/// The action of entries about the definitions of metrics.
pub(super) const DEFINITIONS_CHANGE: &str = "definitions.change";
const KEY_REVOKE: &str = "key.revoke";
/// The field of an entry that lists the keys which have ended with a dashboard.
const LINKS_ENDED: &str = "links_ended";

/// Who asked for a change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Author {
    /// The id of the author's API key; `None` if no key was needed.
    pub key: Option<String>,
    pub address: Option<IpAddr>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct EntryHash([u8; 32]);

impl std::fmt::Display for EntryHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

impl std::fmt::Debug for EntryHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

impl Serialize for EntryHash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for EntryHash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        unhex(&text)
            .map(Self)
            .ok_or_else(|| serde::de::Error::custom("a hash has 64 hexadecimal digits"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// One JSON object, exactly as it was hashed.
    pub text: Arc<str>,
    /// SHA-256 of the previous hash as 64 hexadecimal digits, followed by `text`.
    pub hash: EntryHash,
}

/// The newest audit entries, and the total number ever written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditLog {
    /// The retained entries, oldest first.
    pub entries: VecDeque<AuditEntry>,
    pub total: u64,
    /// The hash of the entry before the first of `entries`.
    pub before: EntryHash,
    #[serde(default, skip_serializing_if = "SparedEntries::is_empty")]
    pub spared: SparedEntries,
}

impl MetaState {
    /// Appends an entry to the audit log.
    pub(super) fn record(&mut self, text: &str) {
        let left = self.audit.push(text);
        if self.all_read(FORMAT_SHARES) {
            self.audit.spared.extend(left);
        }
    }
}

impl AuditLog {
    /// Appends an entry, and returns those that have to make room for it.
    fn push(&mut self, text: &str) -> Vec<SparedEntry> {
        let mut left = Vec::new();
        if self.entries.back().is_some_and(|last| *last.text == *text) {
            // This is a retry of a proposal whose outcome was unknown.
            return left;
        }
        let previous = self.entries.back().map_or(self.before, |last| last.hash);
        self.entries.push_back(AuditEntry { hash: next(previous, text), text: text.into() });
        self.total += 1;
        let mut bytes: usize = self.entries.iter().map(|entry| entry.text.len()).sum();
        while self.entries.len() > ENTRIES_MAX || bytes > BYTES_MAX {
            let Some(oldest) = self.entries.pop_front() else { break };
            bytes -= oldest.text.len();
            let before = std::mem::replace(&mut self.before, oldest.hash);
            left.push(SparedEntry::new(self.total - self.entries.len() as u64, before, oldest));
        }
        left
    }

    /// Whether the change with this entry was committed, judging by the retained entries.
    pub fn has(&self, text: &str) -> bool {
        self.entries.iter().rev().any(|entry| *entry.text == *text)
    }

    /// The ids of the keys that the retained entries revoke, with the times in UTC milliseconds.
    pub fn revoked_keys(&self) -> impl Iterator<Item = (String, i64)> {
        // Searching is much cheaper than parsing.
        let may_revoke = |text: &&str| text.contains(KEY_REVOKE) || text.contains(LINKS_ENDED);
        let revoked = |text: &str| {
            let entry = serde_json::from_str::<Value>(text).ok()?;
            let at_ms = entry["time"].as_str()?.parse::<Timestamp>().ok()?.as_millisecond();
            let key = (entry["action"] == KEY_REVOKE).then(|| &entry["object"]);
            let ids = key.into_iter().chain(entry[LINKS_ENDED].as_array().into_iter().flatten());
            Some(Vec::from_iter(ids.filter_map(|id| Some((id.as_str()?.to_owned(), at_ms)))))
        };
        (self.spared.iter().map(|spared| &spared.entry).chain(&self.entries))
            .map(|entry| &*entry.text)
            .filter(may_revoke)
            .filter_map(revoked)
            .flatten()
    }

    /// Whether the hash chain is unbroken, and every spared entry matches its hash.
    pub fn is_whole(&self) -> bool {
        let mut previous = self.before;
        let is_chained = self.entries.iter().all(|entry| {
            previous = next(previous, &entry.text);
            previous == entry.hash
        });
        is_chained && self.spared.iter().all(|of| next(of.before, &of.entry.text) == of.entry.hash)
    }
}

fn next(previous: EntryHash, text: &str) -> EntryHash {
    EntryHash(Sha256::new().chain_update(hex(&previous.0)).chain_update(text).finalize().into())
}

/// Wraps a command with its audit entry, which shows the old and new values. Commands that nodes
/// issue by themselves are not wrapped, and no command is wrapped while some member's build does
/// not support audit entries.
///
/// # Errors
/// Why the command would be refused.
pub fn with_audit_entry(
    state: &MetaState,
    command: MetaCommand,
    by: &Author,
    at_ms: i64,
) -> Result<MetaCommand, String> {
    let Some(subject) = Subject::of(&command, state) else { return Ok(command) };
    let needed = match &command {
        MetaCommand::Set(change)
            if change
                .intake
                .as_ref()
                .is_some_and(|intake| !intake.hot_events.shards.is_empty()) =>
        {
            Some(("hot events", FORMAT_HOT))
        }
        MetaCommand::Set(change)
            if change.intake.as_ref().is_some_and(|intake| !intake.sampling.is_empty()) =>
        {
            Some(("sampling", FORMAT_INTAKE))
        }
        MetaCommand::SetSchemas { .. } => Some(("schemas", FORMAT_INTAKE)),
        MetaCommand::Document(DocumentChange { kind, from: 1.., body: Some(_), .. })
            if kind == LOSSES =>
        {
            Some(("setting the dates of a loss", FORMAT_RECOVERY))
        }
        MetaCommand::Document(_) => Some(("dashboards and alerts", FORMAT_DOCUMENTS)),
        MetaCommand::Define { definitions, .. } | MetaCommand::DefineFor { definitions, .. }
            if definitions.iter().any(MetricDefinition::uses_profiles) =>
        {
            Some(("metrics by user profile", FORMAT_PROFILES))
        }
        _ => None,
    };
    if let Some((what, format)) = needed
        && let Some((_, older)) = state.present().find(|(_, member)| member.reads < format)
    {
        return Err(format!(
            "node {} runs a version without support for {what}: upgrade it first",
            older.name
        ));
    }
    if let Some((_, older)) = state.present().find(|(_, member)| member.reads < FORMAT_KEYS) {
        let is_new = matches!(
            command,
            MetaCommand::AddKey { .. }
                | MetaCommand::RemoveKey { .. }
                | MetaCommand::LimitTenant { .. }
                | MetaCommand::DefineFor { .. }
        );
        let why = || {
            format!(
                "node {} runs a version without support for API keys and tenant limits: upgrade \
                 it first",
                older.name
            )
        };
        return if is_new { Err(why()) } else { Ok(command) };
    }
    if let MetaCommand::AddKey { record: KeyRecord { tenant, .. }, .. } = &command
        && !state.has_room_for_key(tenant, at_ms)
    {
        return Err(format!(
            "the tenant `{tenant}` has its share of the cluster's keys: revoke some"
        ));
    }
    let mut then = state.clone();
    then.apply(command.clone())?;
    if let MetaCommand::Document(change) = &command
        && change.body.is_some()
        && !then.documents.can_be_sent(&change.kind)
    {
        return Err("the documents of this cluster are too large to send to a new node: remove \
                    some"
            .to_owned());
    }
    let (mut before, mut after) = (subject.value(state), subject.value(&then));
    if let (Of::Definitions(_), Value::Array(before), Value::Array(after)) =
        (&subject.of, &mut before, &mut after)
    {
        // Show only the definitions that change.
        let same: Vec<Value> = before.iter().filter(|one| after.contains(one)).cloned().collect();
        before.retain(|one| !same.contains(one));
        after.retain(|one| !same.contains(one));
    }
    let mut entry = json!({
        "time": rfc3339(at_ms),
        "key": by.key,
        "tenant": by.key.as_ref().and_then(|id| state.keys.get(id)).map(|key| &key.tenant),
        "address": by.address,
        "action": subject.action,
        "object": subject.object,
        "before": short(before),
        "after": short(after),
    });
    if matches!(command, MetaCommand::Document(_)) && then.keys.len() < state.keys.len() {
        let ended = state.keys.keys().filter(|id| !then.keys.contains_key(*id));
        entry[LINKS_ENDED] = json!(Vec::from_iter(ended));
    }
    Ok(MetaCommand::Audited { entry: entry.to_string(), command: Box::new(command) })
}

fn short(value: Value) -> Value {
    let bytes = value.to_string().len();
    if bytes <= VALUE_BYTES_MAX { value } else { json!(format!("{bytes} bytes")) }
}

/// What a command changes.
struct Subject {
    action: &'static str,
    object: String,
    of: Of,
}

enum Of {
    Key(String),
    Rotated(String, String),
    Tenant(String),
    Definitions(String),
    Schemas(String, String),
    Document(Box<DocumentChange>),
    Settings,
    Node(u64),
    Shard(u16),
    Cluster,
}

impl Subject {
    fn of(command: &MetaCommand, state: &MetaState) -> Option<Self> {
        let new = |action, object: String, of| Some(Self { action, object, of });
        match command {
            MetaCommand::AddKey { id, ends: None, .. } => {
                new("key.create", id.clone(), Of::Key(id.clone()))
            }
            // The entry shows the replaced key as the old value and the added key as the new value.
            MetaCommand::AddKey { id, ends: Some((old, _)), .. } => {
                new("key.rotate", format!("{old}, now {id}"), Of::Rotated(old.clone(), id.clone()))
            }
            MetaCommand::RemoveKey { id, .. } => new(KEY_REVOKE, id.clone(), Of::Key(id.clone())),
            MetaCommand::AddTenant { tenant, .. } => {
                new("tenant.create", tenant.to_string(), Of::Tenant(tenant.to_string()))
            }
            MetaCommand::LimitTenant { tenant, .. } => {
                new("tenant.limits", tenant.to_string(), Of::Tenant(tenant.to_string()))
            }
            MetaCommand::Define { .. } => {
                let tenant = tallymesh_protocol::hash::DEFAULT_TENANT.to_owned();
                new(DEFINITIONS_CHANGE, tenant.clone(), Of::Definitions(tenant))
            }
            MetaCommand::DefineFor { tenant, .. } => {
                new(DEFINITIONS_CHANGE, tenant.to_string(), Of::Definitions(tenant.to_string()))
            }
            MetaCommand::SetSchemas { tenant, event, .. } => {
                new("schema.change", event.clone(), Of::Schemas(tenant.to_string(), event.clone()))
            }
            MetaCommand::Document(change) => {
                let action =
                    if change.body.is_some() { "document.change" } else { "document.remove" };
                new(
                    action,
                    format!("{}/{}", change.kind, change.name),
                    Of::Document(Box::new(change.clone())),
                )
            }
            MetaCommand::Set(_) => new("settings.change", "settings".to_owned(), Of::Settings),
            MetaCommand::SetMemberState { member, state: wanted } => {
                let action = match wanted {
                    MemberState::Active => "node.take_part",
                    MemberState::Draining => "node.drain",
                    MemberState::Removed => "node.remove",
                };
                new(action, state.name_of(*member), Of::Node(*member))
            }
            MetaCommand::Place { shard, .. } => {
                new("shard.move", shard.to_string(), Of::Shard(*shard))
            }
            MetaCommand::Recover { survivor, ended_keys, .. } => {
                let keys = match ended_keys.len() {
                    0 => String::new(),
                    count => format!(", keys ended: {count}"),
                };
                new("cluster.recover", state.name_of(*survivor) + &keys, Of::Cluster)
            }
            // Nodes issue these commands on their own, not at a client's request.
            MetaCommand::Bootstrap { .. }
            | MetaCommand::Admit { .. }
            | MetaCommand::UpdateMember { .. }
            | MetaCommand::ReplaceDefinitions { .. }
            | MetaCommand::Spread { .. }
            | MetaCommand::EvictWindows { .. }
            | MetaCommand::EvictRawEvents { .. }
            | MetaCommand::Widen { .. }
            | MetaCommand::Widened { .. }
            | MetaCommand::Alerts(_)
            | MetaCommand::NarrowUncounted(_)
            | MetaCommand::ConfirmGaps { .. }
            | MetaCommand::Audited { .. } => None,
        }
    }

    /// Returns the subject's value in `state`, without secrets or their digests.
    fn value(&self, state: &MetaState) -> Value {
        match &self.of {
            Of::Key(id) => state.keys.get(id).map_or(Value::Null, of_key),
            Of::Rotated(old, new) => {
                state.keys.get(new).or_else(|| state.keys.get(old)).map_or(Value::Null, of_key)
            }
            Of::Tenant(tenant) => state
                .tenants
                .get(tenant.as_str())
                .map_or(Value::Null, |record| json!(record.limits)),
            Of::Definitions(tenant) => json!(state.definitions_of(tenant)),
            Of::Schemas(tenant, event) => {
                let schemas = state
                    .tenants
                    .get(tenant.as_str())
                    .into_iter()
                    .flat_map(|record| record.schemas.iter());
                json!(schemas.filter(|schema| schema.event == *event).collect::<Vec<_>>())
            }
            // The text may be long, so the entry identifies it by its version.
            Of::Document(change) => {
                let document =
                    state.documents.get(change.tenant.as_str(), &change.kind, &change.name);
                document
                    .map_or(Value::Null, |document| json!({ "version": document.newest.version }))
            }
            Of::Settings => {
                let shards = state.settings.as_ref().map(|settings| {
                    let mut shards = json!(settings);
                    // Changes to definitions get audit entries of their own.
                    if let Some(fields) = shards.as_object_mut() {
                        fields.retain(|name, _| !name.starts_with("definitions"));
                    }
                    shards
                });
                json!({
                    "replication": state.asked_copies, "shards": shards, "intake": state.intake
                })
            }
            Of::Node(member) => {
                state.members.get(member).map_or(Value::Null, |member| json!(member.state))
            }
            Of::Shard(shard) => {
                state.placement.get(usize::from(*shard)).map_or(Value::Null, |placed| {
                    json!(
                        placed
                            .replicas
                            .iter()
                            .map(|member| state.name_of(*member))
                            .collect::<Vec<_>>()
                    )
                })
            }
            Of::Cluster => {
                json!(state.present().map(|(_, member)| member.name.as_str()).collect::<Vec<_>>())
            }
        }
    }
}

fn of_key(key: &KeyRecord) -> Value {
    json!({
        "name": key.name,
        "tenant": key.tenant,
        "scopes": key.scopes,
        "narrowing": key.narrowing,
        "expires": key.expires_ms.map(rfc3339),
        "public_key": key.public_key,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(state: &mut MetaState, command: MetaCommand, at_ms: i64) -> Result<(), String> {
        let by = Author { key: Some("k".to_owned()), address: None };
        state.apply(with_audit_entry(state, command, &by, at_ms)?)
    }

    #[test]
    fn entry_shows_the_old_value_and_tampering_is_detected() {
        let mut state = MetaState {
            settings: Some(tallymesh_storage::shard::initial_settings()),
            ..MetaState::default()
        };
        let version = state.definitions_version();
        let define = |from_version| MetaCommand::Define { from_version, definitions: Vec::new() };
        assert!(asked(&mut state, define(version + 7), 0).is_err());
        assert_eq!(state.audit.total, 0, "what was refused changed nothing");
        for at in 0..3 {
            asked(&mut state, define(version + at), at as i64).expect("defined");
        }
        assert_eq!((state.audit.total, state.audit.is_whole()), (3, true));
        let entry: Value = serde_json::from_str(&state.audit.entries[0].text).expect("JSON");
        assert_eq!(
            (&entry["action"], &entry["key"], &entry["before"]),
            (&json!("definitions.change"), &json!("k"), &json!([]))
        );
        let json = serde_json::to_string(&state.audit).expect("JSON");
        assert_eq!(serde_json::from_str::<AuditLog>(&json).expect("reads"), state.audit);
        for altered in ["definitions.change", "\"k\""] {
            let other: AuditLog =
                serde_json::from_str(&json.replacen(&altered.replace('"', "\\\""), "x", 1))
                    .expect("reads");
            assert!(!other.is_whole(), "{altered}");
        }
        state.audit.entries.remove(1);
        assert!(!state.audit.is_whole());
    }

    #[test]
    fn bounded_log_keeps_a_valid_hash_chain() {
        let mut log = AuditLog::default();
        for at in 0..ENTRIES_MAX + 5 {
            log.push(&at.to_string());
        }
        assert_eq!(
            (log.entries.len(), log.total, log.is_whole()),
            (ENTRIES_MAX, ENTRIES_MAX as u64 + 5, true)
        );
        log.push(&"x".repeat(BYTES_MAX));
        assert_eq!((log.entries.len(), log.is_whole()), (1, true));
    }
}
