//! Remembers which recoveries may have lost acknowledged events. Until an operator dismisses a
//! loss, receipts name its time, and history files and backups that may hold its events stay.
//!
//! Losses are [documents](super::documents) of the default tenant, and concern all tenants.

use std::collections::BTreeMap;
use std::ops::{Deref, Range};

use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::{DEFAULT_TENANT, ShardId};
use tallymesh_protocol::query::answer::Lost;
use tallymesh_protocol::tenant::Tenant;

use super::audit::Author;
use super::documents::DocumentChange;
use super::{MetaCommand, MetaState};

const KIND: &str = "losses";

/// What one recovery may have lost. Times are UTC milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The time of the recovery.
    pub at_ms: i64,
    /// For each shard, the time from which it may lack events. `None` if it began again empty.
    pub shards: BTreeMap<u16, Option<i64>>,
}

impl Loss {
    /// The time from which some shard may lack events. `None` if one has lost all of them.
    pub fn since_ms(&self) -> Option<i64> {
        self.shards.values().copied().min().flatten()
    }

    /// The event times that are affected.
    pub fn times(&self) -> Range<i64> {
        self.since_ms().unwrap_or(i64::MIN)..self.at_ms
    }

    /// The command that records this loss. Its id is the `epoch` that its recovery began.
    pub fn record(&self, epoch: u32, by: &Author) -> MetaCommand {
        let body = serde_json::json!(self).to_string().into();
        MetaCommand::Document(DocumentChange { body: Some(body), ..change(epoch, by, self.at_ms) })
    }

    /// The command that removes a loss.
    pub fn dismiss(id: u32, by: &Author, now_ms: i64) -> MetaCommand {
        // A loss never changes, so it stays at its first version.
        MetaCommand::Document(DocumentChange { from: 1, ..change(id, by, now_ms) })
    }
}

fn change(id: u32, by: &Author, at_ms: i64) -> DocumentChange {
    DocumentChange {
        tenant: Tenant::default(),
        kind: KIND.to_owned(),
        name: id.to_string(),
        from: 0,
        body: None,
        by: by.key.clone(),
        at_ms,
    }
}

/// The losses that nobody has dismissed, by id.
#[derive(Debug)]
pub struct Losses(BTreeMap<u32, Loss>);

impl Losses {
    /// Parses the documents. Requests take the result from `Agreed`, which does this once.
    pub fn of(state: &MetaState) -> Self {
        let losses = state.documents.of(DEFAULT_TENANT, KIND).filter_map(|(id, document)| {
            Some((id.parse().ok()?, serde_json::from_str(&document.newest.body).ok()?))
        });
        Self(losses.collect())
    }

    /// The id of the latest loss that concerns a shard.
    pub fn latest_of(&self, shard: ShardId) -> Option<u32> {
        self.iter().rfind(|(_, loss)| loss.shards.contains_key(&shard.0)).map(|(id, _)| *id)
    }

    /// The part of some event times that losses affect.
    pub fn within(&self, reads: impl IntoIterator<Item = Range<i64>>) -> Option<Lost> {
        Lost::spanning(reads.into_iter().flat_map(|read| {
            let lost = self.values().map(Loss::times);
            lost.map(move |lost| lost.start.max(read.start)..lost.end.min(read.end))
        }))
    }
}

impl Deref for Losses {
    type Target = BTreeMap<u32, Loss>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
