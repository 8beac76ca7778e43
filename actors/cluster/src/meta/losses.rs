//! Remembers which recoveries may have lost acknowledged events. Until an operator dismisses a
//! loss, receipts name its time, and history files and backups that may hold its events stay.
//!
//! Losses are [documents](super::documents) of the default tenant, and concern all tenants.
//!
//! The times of files that were given up are remembered here too. They cannot be dismissed: other
//! files still count their events, so these must not be sent again.

use std::collections::BTreeMap;
use std::ops::{Deref, Range};

use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::{DEFAULT_TENANT, ShardId};
use tallymesh_protocol::history::{HistoryFile, LostTimes};
use tallymesh_protocol::query::answer::Lost;
use tallymesh_protocol::tenant::Tenant;

use super::audit::Author;
use super::documents::{DocumentChange, LOSSES};
use super::{MetaCommand, MetaState};

/// Kind and name of the document with a tenant's [`LostTimes`].
const WINDOWS: (&str, &str) = ("lost-windows", "times");
/// Likewise for [`Losses::events_before_ms`], in the default tenant.
const EVENTS: (&str, &str) = ("lost-events", "before");

/// What one recovery may have lost. Times are UTC milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The time of the recovery.
    pub at_ms: i64,
    /// For each shard, the time from which it may lack events. `None` if it began again empty.
    pub shards: BTreeMap<u16, Option<i64>>,
    /// How far back the late events are dated that were arriving then, as during an import. This is
    /// an estimate, until an operator sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late_from_ms: Option<i64>,
    /// How far ahead lost events are dated, exclusive. Only an operator sets this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub early_to_ms: Option<i64>,
}

impl Loss {
    /// A loss of events that came in time.
    pub fn new(at_ms: i64, shards: BTreeMap<u16, Option<i64>>) -> Self {
        Self { at_ms, shards, late_from_ms: None, early_to_ms: None }
    }

    /// The event time from which some shard may lack events. `None` if one has lost all of them.
    pub fn since_ms(&self) -> Option<i64> {
        self.shards.values().copied().chain(self.late_from_ms.map(Some)).min().flatten()
    }

    /// The times at which the lost events may have arrived.
    pub fn arrivals(&self) -> Range<i64> {
        self.shards.values().copied().min().flatten().unwrap_or(i64::MIN)..self.at_ms
    }

    /// The event times that are affected.
    pub fn times(&self) -> Range<i64> {
        self.since_ms().unwrap_or(i64::MIN)..self.early_to_ms.unwrap_or(self.at_ms)
    }

    /// The command that records this loss. Its id is the `epoch` that its recovery began.
    pub fn record(&self, epoch: u32, by: &Author) -> MetaCommand {
        let body = serde_json::json!(self).to_string().into();
        MetaCommand::Document(DocumentChange { body: Some(body), ..change(epoch, by, self.at_ms) })
    }

    /// The command that puts this loss in the place of the one that `state` has.
    pub fn replace(&self, state: &MetaState, id: u32, by: &Author, now_ms: i64) -> MetaCommand {
        let (from, body) = (version(state, id), Some(serde_json::json!(self).to_string().into()));
        MetaCommand::Document(DocumentChange { from, body, ..change(id, by, now_ms) })
    }

    /// The command that removes a loss, unless it has changed since `state`.
    pub fn dismiss(state: &MetaState, id: u32, by: &Author, now_ms: i64) -> MetaCommand {
        MetaCommand::Document(DocumentChange { from: version(state, id), ..change(id, by, now_ms) })
    }
}

fn version(state: &MetaState, id: u32) -> u64 {
    let known = state.documents.get(DEFAULT_TENANT, LOSSES, &id.to_string());
    known.map_or(0, |document| document.newest.version)
}

fn change(id: u32, by: &Author, at_ms: i64) -> DocumentChange {
    DocumentChange {
        tenant: Tenant::default(),
        kind: LOSSES.to_owned(),
        name: id.to_string(),
        from: 0,
        body: None,
        by: by.key.clone(),
        at_ms,
    }
}

fn replacing(
    state: &MetaState,
    tenant: Tenant,
    (kind, name): (&str, &str),
    body: String,
    at_ms: i64,
) -> MetaCommand {
    let known = state.documents.get(tenant.as_str(), kind, name);
    MetaCommand::Document(DocumentChange {
        tenant,
        kind: kind.to_owned(),
        name: name.to_owned(),
        from: known.map_or(0, |document| document.newest.version),
        body: Some(body.into()),
        by: Author::default().key,
        at_ms,
    })
}

/// The losses that nobody has dismissed, by id, and the times of files that were given up.
#[derive(Debug)]
pub struct Losses {
    recoveries: BTreeMap<u32, Loss>,
    windows: BTreeMap<Tenant, LostTimes>,
    events_before_ms: Option<i64>,
}

impl Losses {
    /// Parses the documents. Requests take the result from `Agreed`, which does this once.
    pub fn of(state: &MetaState) -> Self {
        let losses = state.documents.of(DEFAULT_TENANT, LOSSES).filter_map(|(id, document)| {
            Some((id.parse().ok()?, serde_json::from_str(&document.newest.body).ok()?))
        });
        let windows = state.documents.everywhere(WINDOWS.0).filter_map(|(tenant, _, document)| {
            Some((tenant.clone(), serde_json::from_str(&document.newest.body).ok()?))
        });
        let events = state.documents.get(DEFAULT_TENANT, EVENTS.0, EVENTS.1);
        let events_before_ms = events.and_then(|document| document.newest.body.parse().ok());
        Self { recoveries: losses.collect(), windows: windows.collect(), events_before_ms }
    }

    /// Some raw events that are dated before this time were given up. UTC milliseconds.
    pub fn events_before_ms(&self) -> Option<i64> {
        self.events_before_ms
    }

    /// The command that records that raw events are given up. `None` if later ones were already.
    pub fn adding_events(state: &MetaState, before_ms: i64, at_ms: i64) -> Option<MetaCommand> {
        (Self::of(state).events_before_ms < Some(before_ms))
            .then(|| replacing(state, Tenant::default(), EVENTS, before_ms.to_string(), at_ms))
    }

    /// The times of the files of windows that were given up.
    pub fn windows(&self) -> &BTreeMap<Tenant, LostTimes> {
        &self.windows
    }

    pub fn windows_of(&self, tenant: &Tenant) -> &LostTimes {
        self.windows.get(tenant).unwrap_or(LostTimes::NONE)
    }

    /// The command that records the times of some files of one tenant as lost. `None` if they are
    /// recorded already, or the tenant was removed.
    pub fn adding_windows(
        state: &MetaState,
        files: &[HistoryFile],
        at_ms: i64,
    ) -> Option<MetaCommand> {
        let (tenant, known) = (Tenant::new(&files.first()?.tenant), Self::of(state));
        let mut times = known.windows_of(&tenant).clone();
        files.iter().for_each(|file| times.add(file));
        if times == *known.windows_of(&tenant) || !state.tenants.contains_key(&tenant) {
            return None;
        }
        Some(replacing(state, tenant, WINDOWS, serde_json::json!(times).to_string(), at_ms))
    }

    /// The id of the latest loss that concerns a shard.
    pub fn latest_of(&self, shard: ShardId) -> Option<u32> {
        self.iter().rfind(|(_, loss)| loss.shards.contains_key(&shard.0)).map(|(id, _)| *id)
    }

    /// The part of some event times that recoveries affect.
    pub fn within(&self, reads: impl IntoIterator<Item = Range<i64>>) -> Option<Lost> {
        Lost::spanning(reads.into_iter().flat_map(|read| self.times_within(read)))
    }

    /// Like [`Self::within`], for each loss. Some of the ranges may be empty.
    pub fn times_within(&self, read: Range<i64>) -> impl Iterator<Item = Range<i64>> {
        let lost = self.values().map(Loss::times);
        lost.map(move |lost| lost.start.max(read.start)..lost.end.min(read.end))
    }
}

impl Deref for Losses {
    type Target = BTreeMap<u32, Loss>;

    fn deref(&self) -> &Self::Target {
        &self.recoveries
    }
}
