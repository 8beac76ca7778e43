//! Documents that users write and can read on every node: dashboards, alert rules, annotations and
//! saved queries. The cluster stores their text and author; only the code for each kind of document
//! interprets the text.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tallymesh_peer::limits::MESSAGE_BYTES_MAX;
use tallymesh_protocol::log_format::{
    FORMAT_EARLIEST, FORMAT_LOST, FORMAT_PROGRESS, FORMAT_SHARES,
};
use tallymesh_protocol::tenant::Tenant;

use super::MetaState;
use super::keys::DASHBOARDS;
use super::tenants::is_within_share;

/// Maximum size of a document, in bytes.
pub const DOCUMENT_BYTES_MAX: usize = 256 << 10;
/// Maximum number of documents of one kind per tenant. Annotations have a higher limit, because
/// they are short and scripts write them.
pub const DOCUMENTS_MAX: usize = 1_000;
pub const ANNOTATIONS_MAX: usize = 5_000;
/// The document kind for notes on charts.
pub const ANNOTATIONS: &str = "annotations";
/// The document kind for saved named queries.
pub const QUERIES: &str = "queries";
/// The document kind for the column lists of data lake files. Nodes write these and only ever
/// append, so earlier versions are not kept.
pub const COLUMNS: &str = "columns";
/// The document kind for the orders of replays and deletions. Each report of progress makes a new
/// version, so earlier versions are not kept.
pub const REPLAYS: &str = "replays";
/// The kind of the documents that say what recoveries may have lost.
pub(super) const LOSSES: &str = "losses";
/// Text included in every error for a change that was based on an outdated version.
pub const CONFLICT: &str = "was changed meanwhile";
/// Maximum total size of a cluster's documents in bytes, including earlier versions. Every node has
/// them in memory, and every metadata snapshot contains them.
pub const DOCUMENTS_BYTES_MAX: usize = 32 << 20;
/// Maximum total size of the documents as JSON, where escaping makes texts longer. A new node
/// receives the metadata in a single message, and could not join if it did not fit.
const SENT_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 8 * 7;
/// The part of that which is reserved for orders, in bytes.
const ORDERS_BYTES: usize = 10 << 20;
/// While the other documents take more bytes than this, their oldest versions are dropped.
const TRIMMED_BYTES_MAX: usize = 12 << 20;
/// Bytes of earlier versions that stay nonetheless, so that one tenant's many documents do not cost
/// the others all of theirs.
const SPARED_BYTES: usize = 1 << 20;
/// Maximum number of earlier versions kept per document, and maximum size of their texts in bytes.
pub const EARLIER_MAX: usize = 50;
const EARLIER_BYTES_MAX: usize = 512 << 10;

/// All documents, keyed by tenant, kind (such as `dashboards`) and name. Shared between copies of
/// the metadata, because most changes do not touch them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Documents(Arc<BTreeMap<Tenant, Kinds>>);

type Kinds = BTreeMap<String, Arc<BTreeMap<String, Arc<Document>>>>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    #[serde(flatten)]
    pub newest: Written,
    /// Earlier versions, newest first.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub earlier: VecDeque<Written>,
    #[serde(skip)]
    parsed: Parsed,
}

/// The result of [`Document::parsed`]. It is not part of the state, so all are equal.
#[derive(Clone, Debug, Default)]
struct Parsed(OnceLock<Arc<dyn Any + Send + Sync>>);

impl PartialEq for Parsed {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Parsed {}

/// One version of a document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// Starts at 1 and grows by one with every change.
    pub version: u64,
    /// The document as JSON, in the format of its kind.
    pub body: Arc<str>,
    /// The id of the author's API key; `None` if no key was needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// UTC milliseconds.
    pub at_ms: i64,
}

impl Document {
    /// The newest version as a `T`, or `None` if it is not one. The result for the first type asked
    /// for is kept with the text, and is dropped with it.
    pub fn parsed<T: DeserializeOwned + Send + Sync + 'static>(&self) -> Option<Arc<T>> {
        let parse = || serde_json::from_str::<T>(&self.newest.body).ok().map(Arc::new);
        let kept = self.parsed.0.get_or_init(|| Arc::new(parse()));
        kept.downcast_ref::<Option<Arc<T>>>().cloned().unwrap_or_else(parse)
    }

    fn bytes(&self) -> usize {
        self.newest.body.len()
            + self.earlier.iter().map(|written| written.body.len()).sum::<usize>()
    }

    fn followed_by(&self, newest: Written) -> Self {
        let mut earlier = self.earlier.clone();
        earlier.push_front(self.newest.clone());
        let mut bytes = 0;
        let kept = earlier.iter().take(EARLIER_MAX).take_while(|written| {
            bytes += written.body.len();
            bytes <= EARLIER_BYTES_MAX
        });
        let kept = kept.count();
        earlier.truncate(kept);
        Self { newest, earlier, parsed: Parsed::default() }
    }
}

impl Documents {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, tenant: &str, kind: &str, name: &str) -> Option<&Arc<Document>> {
        self.0.get(tenant)?.get(kind)?.get(name)
    }

    /// A tenant's documents of a kind, by name.
    pub fn of(&self, tenant: &str, kind: &str) -> impl Iterator<Item = (&str, &Arc<Document>)> {
        let named = self.0.get(tenant).and_then(|kinds| kinds.get(kind));
        named
            .into_iter()
            .flat_map(|named| named.iter())
            .map(|(name, document)| (name.as_str(), document))
    }

    /// All tenants' documents of a kind.
    pub fn everywhere(&self, kind: &str) -> impl Iterator<Item = (&Tenant, &str, &Arc<Document>)> {
        self.0.keys().flat_map(move |tenant| {
            self.of(tenant.as_str(), kind).map(move |(name, document)| (tenant, name, document))
        })
    }

    fn bytes(&self) -> usize {
        self.0
            .values()
            .flat_map(BTreeMap::values)
            .flat_map(|named| named.values())
            .map(|document| document.bytes())
            .sum()
    }

    /// Whether the documents fit into the message that a new node receives, after a change of this
    /// kind. Other kinds leave room for orders, so that people can still be forgotten.
    pub(super) fn can_be_sent(&self, kind: &str) -> bool {
        self.fit_into(SENT_BYTES_MAX)
            && (kind == REPLAYS || self.without_orders().fit_into(SENT_BYTES_MAX - ORDERS_BYTES))
    }

    /// Whether a tenant stays within its share if it saves one more text. Operators may use all.
    pub fn has_room_for(&self, tenant: &Tenant, body: &str) -> bool {
        const ROOM_BYTES: usize = SENT_BYTES_MAX - ORDERS_BYTES;
        // Escaping at most doubles a text, so mostly nothing has to be measured.
        if *tenant == Tenant::default() || 4 * (self.bytes() + body.len()) <= ROOM_BYTES {
            return true;
        }
        let sent_bytes = |kinds: &Kinds| serde_json::to_vec(kinds).map_or(0, |json| json.len());
        let (mut held, mut all) = (body.len(), body.len());
        for (owner, kinds) in self.without_orders().0.iter() {
            let bytes = sent_bytes(kinds);
            held += if owner == tenant { bytes } else { 0 };
            all += bytes;
        }
        is_within_share(held, ROOM_BYTES.saturating_sub(all))
    }

    fn fit_into(&self, bytes_max: usize) -> bool {
        // Escaping JSON text as a JSON string at most doubles its size.
        2 * self.bytes() <= bytes_max
            || serde_json::to_vec(self).is_ok_and(|json| json.len() <= bytes_max)
    }

    fn without_orders(&self) -> Self {
        let mut rest = self.clone();
        Arc::make_mut(&mut rest.0).values_mut().for_each(|kinds| drop(kinds.remove(REPLAYS)));
        rest
    }

    /// Drops the oldest earlier versions, down to [`TRIMMED_BYTES_MAX`]. With `by_tenant`, they are
    /// those of the tenant that has the most, and [`SPARED_BYTES`] stay.
    fn trim(&mut self, by_tenant: bool) {
        let before = self.without_orders();
        let Some(mut excess) = before.bytes().checked_sub(TRIMMED_BYTES_MAX) else { return };
        let mut shares = BTreeMap::<_, (usize, Vec<_>)>::new();
        for (tenant, kinds) in before.0.iter() {
            let (bytes, versions) = shares.entry(by_tenant.then_some(tenant)).or_default();
            for (kind, named) in kinds {
                for (name, document) in named.iter() {
                    *bytes += document.bytes() - document.newest.body.len();
                    versions
                        .extend(document.earlier.iter().map(|of| (of.at_ms, tenant, kind, name)));
                }
            }
        }
        if by_tenant {
            let earlier: usize = shares.values().map(|(bytes, _)| bytes).sum();
            excess = excess.min(earlier.saturating_sub(SPARED_BYTES));
        }
        shares.values_mut().for_each(|(_, versions)| versions.sort_unstable_by(|a, b| b.cmp(a)));
        while excess > 0
            && let Some((bytes, versions)) = shares.values_mut().max_by_key(|(bytes, _)| *bytes)
            && let Some((_, tenant, kind, name)) = versions.pop()
        {
            let document = self.named(tenant, kind).get_mut(name);
            let dropped = document.and_then(|document| Arc::make_mut(document).earlier.pop_back());
            let freed = dropped.map_or(0, |written| written.body.len());
            (*bytes, excess) = (*bytes - freed, excess.saturating_sub(freed));
        }
    }

    fn drop_earlier(&mut self, kind: &str) {
        let with_earlier = self.everywhere(kind).filter(|(.., of)| !of.earlier.is_empty());
        let tenants: BTreeSet<Tenant> = with_earlier.map(|(tenant, ..)| tenant.clone()).collect();
        for tenant in tenants {
            for document in self.named(&tenant, kind).values_mut() {
                Arc::make_mut(document).earlier = VecDeque::new();
            }
        }
    }

    fn named(&mut self, tenant: &Tenant, kind: &str) -> &mut BTreeMap<String, Arc<Document>> {
        let kinds = Arc::make_mut(&mut self.0).entry(tenant.clone()).or_default();
        Arc::make_mut(kinds.entry(kind.to_owned()).or_default())
    }
}

/// A proposed change of one document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentChange {
    pub tenant: Tenant,
    pub kind: String,
    pub name: String,
    /// The version that it replaces; 0 for a new document.
    pub from: u64,
    /// The new content. `None` removes the document and its earlier versions.
    #[serde(default)]
    pub body: Option<Arc<str>>,
    #[serde(default)]
    pub by: Option<String>,
    /// The proposer's clock, UTC milliseconds.
    pub at_ms: i64,
}

impl MetaState {
    /// # Errors
    /// Returns why the change was refused.
    pub(super) fn change_document(&mut self, change: DocumentChange) -> Result<(), String> {
        let DocumentChange { tenant, kind, name, from, body, by, at_ms } = change;
        if !self.tenants.contains_key(&tenant) {
            return Err(format!("there is no tenant `{tenant}`"));
        }
        let there = self.documents.get(tenant.as_str(), &kind, &name).cloned();
        let version = there.as_ref().map_or(0, |document| document.newest.version);
        let Some(body) = body else {
            if there.is_some() && version != from {
                return Err(conflict(&name, version, from));
            }
            if there.is_some() {
                self.documents.named(&tenant, &kind).remove(&name);
                self.end_links_of(&tenant, &kind, &name);
                if kind == QUERIES && self.all_read(FORMAT_EARLIEST) {
                    self.end_query(&tenant, &name);
                }
            }
            return Ok(());
        };
        // This may be a retry of a proposal whose outcome was unknown.
        if there
            .as_ref()
            .is_some_and(|document| version == from + 1 && document.newest.body == body)
        {
            return Ok(());
        }
        if version != from {
            return Err(conflict(&name, version, from));
        }
        if body.len() > DOCUMENT_BYTES_MAX {
            return Err(format!("`{name}` has {} bytes: at most {DOCUMENT_BYTES_MAX}", body.len()));
        }
        let most = if kind == ANNOTATIONS { ANNOTATIONS_MAX } else { DOCUMENTS_MAX };
        if there.is_none() && self.documents.of(tenant.as_str(), &kind).count() >= most {
            return Err(format!(
                "there are {most} {kind} already, which is the limit: remove some"
            ));
        }
        let (mut documents, may_drop) = (self.documents.clone(), self.all_read(FORMAT_PROGRESS));
        if may_drop {
            // The versions that older builds have kept may take all the room.
            documents.drop_earlier(REPLAYS);
            documents.trim(self.all_read(FORMAT_SHARES));
        }
        if documents.bytes() + body.len() > DOCUMENTS_BYTES_MAX {
            return Err(format!(
                "the documents of this cluster reach the limit of {} MiB: remove some",
                DOCUMENTS_BYTES_MAX >> 20
            ));
        }
        if there.is_none() {
            // An earlier build may have left links behind.
            self.end_links_of(&tenant, &kind, &name);
        }
        let newest = Written { version: from + 1, body, by, at_ms };
        let is_order = may_drop && kind == REPLAYS;
        let document = match documents.get(tenant.as_str(), &kind, &name) {
            Some(document) if kind != COLUMNS && !is_order => document.followed_by(newest),
            _ => Document { newest, earlier: VecDeque::new(), parsed: Parsed::default() },
        };
        self.documents = documents;
        self.documents.named(&tenant, &kind).insert(name, Arc::new(document));
        Ok(())
    }
}

impl MetaState {
    fn end_links_of(&mut self, tenant: &Tenant, kind: &str, name: &str) {
        // Links are only removed once all members support it. A member with an older build would
        // keep them, and all replicas must have the same state.
        if kind == DASHBOARDS && self.all_read(FORMAT_LOST) {
            self.end_links(tenant, name);
        }
    }
}

fn conflict(name: &str, version: u64, from: u64) -> String {
    match (version, from) {
        (0, _) => format!("`{name}` {CONFLICT}: somebody removed it"),
        (_, 0) => format!("`{name}` {CONFLICT}: there is one already"),
        _ => format!("`{name}` {CONFLICT}: it is at version {version}, not {from}"),
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use tallymesh_peer::NodeId;

    use super::super::audit::{Author, with_audit_entry};
    use super::super::tenants::TenantRecord;
    use super::super::{Member, MemberState, MetaCommand};
    use super::*;

    fn state() -> MetaState {
        MetaState {
            tenants: [(Tenant::default(), TenantRecord::new(&mut StdRng::seed_from_u64(2)))].into(),
            ..MetaState::default()
        }
    }

    fn put(name: &str, from: u64, body: &str) -> MetaCommand {
        MetaCommand::Document(DocumentChange {
            tenant: Tenant::default(),
            kind: "dashboards".to_owned(),
            name: name.to_owned(),
            from,
            body: (!body.is_empty()).then(|| body.into()),
            by: None,
            at_ms: 5,
        })
    }

    fn newest(state: &MetaState, name: &str) -> Option<(u64, String)> {
        let document = state.documents.get(Tenant::default().as_str(), "dashboards", name)?;
        Some((document.newest.version, document.newest.body.to_string()))
    }

    #[test]
    fn change_based_on_an_outdated_version_is_refused() {
        let mut state = state();
        state.apply(put("a", 0, "1")).expect("new");
        state.apply(put("a", 0, "1")).expect("the same again");
        assert!(state.apply(put("a", 0, "2")).expect_err("it is there").contains("already"));
        state.apply(put("a", 1, "2")).expect("changed");
        assert!(state.apply(put("a", 1, "3")).expect_err("it is newer").contains("version 2"));
        assert_eq!(newest(&state, "a"), Some((2, "2".to_owned())));
        assert!(state.apply(put("a", 1, "")).is_err(), "nor removes it");
        let json = serde_json::to_string(&state.documents).expect("JSON");
        assert_eq!(serde_json::from_str::<Documents>(&json).expect("reads"), state.documents);
        state.apply(put("a", 2, "")).expect("removed");
        state.apply(put("a", 2, "")).expect("it is gone already");
        assert_eq!(newest(&state, "a"), None);
    }

    #[test]
    fn deleted_dashboard_is_removed_from_keys_for_good() {
        use tallymesh_protocol::access::{Narrowing, Scope, Scopes};

        use super::super::keys::KeyRecord;
        use super::super::keys::text::NewKey;

        let mut state = state();
        for name in ["a", "b"] {
            state.apply(put(name, 0, "1")).expect("new");
        }
        let scopes = Scopes::of(&[Scope::Query]);
        let mut key = |id: &str, queries: &[&str]| {
            let record = KeyRecord {
                name: String::new(),
                tenant: Tenant::default(),
                scopes,
                narrowing: Narrowing {
                    queries: queries.iter().map(|query| (*query).to_owned()).collect(),
                    ..Narrowing::default()
                },
                digest: NewKey::make(scopes, &mut StdRng::seed_from_u64(1)).digest,
                created_ms: 0,
                expires_ms: None,
                replaced: None,
                public_key: None,
            };
            state
                .apply(MetaCommand::AddKey { id: id.to_owned(), record, at_ms: 0, ends: None })
                .expect("added");
        };
        key("link", &["dashboard:a"]);
        key("both", &["dashboard:a", "dashboard:b"]);
        key("other", &["dashboard:b"]);
        key("free", &[]);
        state.apply(put("a", 1, "")).expect("removed");
        state.apply(put("a", 0, "2")).expect("new again");
        let left: Vec<(&str, &[String])> = state
            .keys
            .iter()
            .map(|(id, key)| (id.as_str(), key.narrowing.queries.as_slice()))
            .collect();
        let b = ["dashboard:b".to_owned()];
        assert_eq!(left, [("both", &b[..]), ("free", &[]), ("other", &b[..])]);
    }

    #[test]
    fn earlier_versions_and_all_documents_are_bounded() {
        let mut state = state();
        for version in 0..EARLIER_MAX as u64 + 9 {
            state.apply(put("a", version, &version.to_string())).expect("changed");
        }
        let document = state
            .documents
            .get(Tenant::default().as_str(), "dashboards", "a")
            .expect("there")
            .clone();
        assert_eq!((document.earlier.len(), &*document.earlier[0].body), (EARLIER_MAX, "57"));
        let long = "x".repeat(DOCUMENT_BYTES_MAX);
        assert!(state.apply(put("b", 0, &format!("{long}x"))).is_err());
        let kept = (0..DOCUMENTS_MAX)
            .take_while(|n| state.apply(put(&format!("long-{n}"), 0, &long)).is_ok())
            .count();
        assert_eq!(kept, DOCUMENTS_BYTES_MAX / DOCUMENT_BYTES_MAX - 1);
    }

    #[test]
    fn progress_reports_take_no_room_once_all_members_are_upgraded() {
        let mut state = state();
        let report = |state: &mut MetaState, step: u64| {
            let MetaCommand::Document(change) =
                put(&(step / 3).to_string(), step % 3, &"x".repeat(DOCUMENT_BYTES_MAX))
            else {
                unreachable!("it makes a document")
            };
            state.change_document(DocumentChange { kind: REPLAYS.to_owned(), ..change })
        };
        let member_that_reads = |reads| Member {
            node: NodeId::from_member(1, 0),
            name: "n1".to_owned(),
            address: String::new(),
            state: MemberState::Active,
            reads,
        };
        state.members.insert(1, member_that_reads(FORMAT_PROGRESS - 1));
        let refused = (0..200).find(|step| report(&mut state, *step).is_err());
        assert_eq!(refused, Some(128), "as in an older build");
        state.members.insert(1, member_that_reads(FORMAT_PROGRESS));
        (128..300).for_each(|step| report(&mut state, step).expect("there is room"));
        assert_eq!(state.documents.bytes(), 100 * DOCUMENT_BYTES_MAX);
    }

    #[test]
    fn documents_too_large_for_a_new_node_are_refused() {
        let mut state = state();
        // Escaping doubles each character.
        let quotes = "\"".repeat(DOCUMENT_BYTES_MAX);
        let fit = (SENT_BYTES_MAX - ORDERS_BYTES) / (2 * DOCUMENT_BYTES_MAX);
        (0..fit - 1).for_each(|n| {
            state.apply(put(&format!("quotes-{n}"), 0, &quotes)).expect("there is room")
        });
        let by =
            |state: &MetaState, command| with_audit_entry(state, command, &Author::default(), 5);
        assert!(by(&state, put("small", 0, "1")).is_ok());
        state.apply(put("small", 0, "1")).expect("there is room");
        (0..2).for_each(|n| {
            state.apply(put(&format!("more-{n}"), 0, &quotes)).expect("as older builds have it")
        });
        assert!(by(&state, put("small", 1, "2")).is_err_and(|why| why.contains("remove some")));
        assert!(by(&state, put("more-0", 1, "")).is_ok(), "that helps");
        assert!(state.documents.can_be_sent(REPLAYS), "people can still be forgotten");
    }

    #[test]
    fn one_tenant_leaves_room_for_the_documents_of_others() {
        let (mut state, [greedy, modest]) = (state(), ["greedy", "modest"].map(Tenant::new));
        state.tenants.insert(greedy.clone(), TenantRecord::new(&mut StdRng::seed_from_u64(3)));
        let (quotes, mut saved) = ("\"".repeat(DOCUMENT_BYTES_MAX), 0);
        while state.documents.has_room_for(&greedy, &quotes) {
            let MetaCommand::Document(change) = put(&format!("d{saved}"), 0, &quotes) else {
                panic!()
            };
            state
                .change_document(DocumentChange { tenant: greedy.clone(), ..change })
                .expect("saved");
            saved += 1;
        }
        assert!(saved > 20 && state.documents.can_be_sent(DASHBOARDS), "{saved}");
        assert!(state.documents.has_room_for(&modest, &quotes));
    }

    #[test]
    fn earlier_versions_make_room_for_new_ones() {
        let (mut state, long) = (state(), "x".repeat(DOCUMENT_BYTES_MAX));
        for step in 0..120 {
            state.apply(put(&format!("{:02}", step / 3), step % 3, &long)).expect("there is room");
        }
        let earlier = |name| Some(state.documents.get("default", DASHBOARDS, name)?.earlier.len());
        assert_eq!([earlier("00"), earlier("39")], [Some(0), Some(2)]);
        assert_eq!(state.documents.bytes(), TRIMMED_BYTES_MAX + DOCUMENT_BYTES_MAX);
    }

    #[test]
    fn one_tenant_does_not_cost_another_its_earlier_versions() {
        let (mut state, greedy) = (state(), Tenant::new("greedy"));
        state.tenants.insert(greedy.clone(), TenantRecord::new(&mut StdRng::seed_from_u64(3)));
        (0..3).for_each(|from| state.apply(put("a", from, &from.to_string())).expect("saved"));
        let long = "x".repeat(DOCUMENT_BYTES_MAX);
        // Its newest versions alone take more than the limit.
        for step in 0..2 * (TRIMMED_BYTES_MAX / DOCUMENT_BYTES_MAX + 4) as u64 {
            let MetaCommand::Document(change) = put(&(step / 2).to_string(), step % 2, &long)
            else {
                unreachable!("it makes a document")
            };
            let change = DocumentChange { tenant: greedy.clone(), at_ms: 6, ..change };
            state.change_document(change).expect("saved");
        }
        let earlier = |tenant| -> usize {
            state.documents.of(tenant, DASHBOARDS).map(|(_, of)| of.earlier.len()).sum()
        };
        assert_eq!([earlier("default"), earlier("greedy")], [2, SPARED_BYTES / DOCUMENT_BYTES_MAX]);
    }

    #[test]
    fn a_version_is_parsed_once_and_the_result_goes_with_it() {
        let parsed = |state: &MetaState| {
            let document = state.documents.get("default", DASHBOARDS, "a").expect("is there");
            document.parsed::<u64>().expect("a number")
        };
        let mut state = state();
        state.apply(put("a", 0, "1")).expect("new");
        let first = parsed(&state);
        state.apply(put("b", 0, "7")).expect("new");
        assert!(Arc::ptr_eq(&first, &parsed(&state)));
        let json = serde_json::to_string(&state.documents).expect("JSON");
        assert_eq!(serde_json::from_str::<Documents>(&json).expect("reads"), state.documents);

        state.apply(put("a", 1, "2")).expect("changed");
        let second = parsed(&state);
        assert_eq!(Arc::into_inner(first), Some(1), "nothing else has it");
        state.apply(put("a", 2, "")).expect("removed");
        assert_eq!(Arc::into_inner(second), Some(2), "nothing else has it");
    }
}
