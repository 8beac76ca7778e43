//! Gives a metric's budget to its most frequent keys. A shard admits keys in the order in which they
//! come, so a flood of rare ones would push the home page into `__other__`.
//!
//! Most replays stay far below the budget and do nothing here. Once one has used a part of it, the
//! events are read a second time, and the frequent keys are sent ahead in batches without rows.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

use futures::StreamExt;
use rkyv::util::AlignedVec;
use tallymesh_protocol::encode::recount::Recounter;
use tallymesh_protocol::event::batch::{ShardBatch, check_but_keys};
use tallymesh_protocol::hash::{IdentityKeys, ShardId, key_hash};
use tallymesh_protocol::replay::is_within;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::windows::KeptFile;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::{Replays, TELL_EVERY};
use crate::replay::order::Order;
use crate::replay::read::{PIECE_BYTES, ReplayError, ShardEvents};

/// Keys are admitted as they come until they take the room divided by this number.
const UNRANKED_SHARE: u64 = 4;
/// Maximum memory for counting keys, in bytes.
const COUNTED_BYTES_MAX: usize = 64 << 20;
/// Memory that a counted key takes besides its text, in bytes.
const COUNTER_BYTES: usize = 64;

/// The keys that a replay has sent so far.
pub struct SentKeys {
    hashes: HashSet<u128>,
    /// How many the shard had room for. `None` if there is no need to watch that, or no longer.
    room: Option<u64>,
}

impl SentKeys {
    pub fn new(room: Option<u64>) -> Self {
        Self { hashes: HashSet::new(), room: room.filter(|room| *room > 0) }
    }

    /// Notes the keys of a batch. Returns `true` once, if the frequent keys have to go before it.
    pub fn become_scarce_with(&mut self, rows: &[u8]) -> bool {
        let Some(Ok(batch)) = self.room.map(|_| check_but_keys(rows)) else { return false };
        self.hashes.extend(batch.key_hashes.iter().map(|hash| hash.to_native()));
        self.room.take_if(|room| self.hashes.len() as u64 > *room / UNRANKED_SHARE).is_some()
    }
}

/// Counts keys in bounded memory, by the algorithm of Misra and Gries: when it is full, all counts
/// are lowered by their median, and those that reach zero are dropped.
struct KeyCounts {
    counts: HashMap<Vec<u8>, u64>,
    bytes: usize,
    bytes_max: usize,
}

impl KeyCounts {
    fn new(bytes_max: usize) -> Self {
        Self { counts: HashMap::new(), bytes: 0, bytes_max }
    }

    fn add(&mut self, key: &[u8], events: u64) {
        if let Some(count) = self.counts.get_mut(key) {
            *count += events;
            return;
        }
        self.counts.insert(key.to_vec(), events);
        self.bytes += key.len() + COUNTER_BYTES;
        if self.bytes > self.bytes_max {
            let mut counts = Vec::from_iter(self.counts.values().copied());
            let (_, &mut median, _) = counts.select_nth_unstable(self.counts.len() / 2);
            self.counts.retain(|_, count| {
                *count = count.saturating_sub(median);
                *count > 0
            });
            self.bytes = self.counts.keys().map(|key| key.len() + COUNTER_BYTES).sum();
        }
    }

    /// Counts the rows that a recounter has gathered, and takes them from it.
    fn add_rows(&mut self, from: &mut Recounter) {
        let rows = from.take();
        let Some(Ok(batch)) = rows.as_deref().map(check_but_keys) else { return };
        let mut events = vec![0; batch.key_hashes.len()];
        batch.keys.iter().for_each(|key| events[key.to_native() as usize] += 1);
        events.into_iter().enumerate().for_each(|(at, events)| self.add(batch.key(at), events));
    }

    /// The keys that occur more than once, the most frequent first.
    fn ranked(self) -> impl Iterator<Item = Vec<u8>> {
        let repeated = self.counts.into_iter().filter(|(_, count)| *count > 1);
        let mut all = Vec::from_iter(repeated.map(|(key, count)| (count, key)));
        all.sort_unstable();
        all.into_iter().rev().map(|(_, key)| key)
    }
}

fn batches_of(keys: impl Iterator<Item = Vec<u8>>) -> Vec<AlignedVec<16>> {
    let (mut keys, mut batches) = (keys.peekable(), Vec::new());
    while keys.peek().is_some() {
        let mut batch = ShardBatch { definitions_version: u64::MAX, ..ShardBatch::default() };
        while let Some(key) = keys.next_if(|_| batch.key_bytes.len() < PIECE_BYTES) {
            batch.key_hashes.push(key_hash(&key));
            batch.key_bytes.extend(key);
            batch.key_ends.push(batch.key_bytes.len() as u32);
        }
        batches.push(batch.encode());
    }
    batches
}

impl Replays {
    /// How many more keys the metric of a replay may get. `None` for a deletion, or without a budget.
    pub(super) async fn room_for_keys(
        &self,
        tenant: &Tenant,
        order: &Order,
        shard: ShardId,
    ) -> Result<Option<u64>, ReplayError> {
        let (tenant, metric) = (tenant.clone(), order.definition.name.clone());
        let room = self.look(shard, move |state| state.room_for_keys(tenant.as_str(), &metric));
        Ok(room.await?.filter(|_| order.back.is_none()))
    }

    /// Reads the events of a replay, and returns batches with its keys, the most frequent first.
    pub(super) async fn frequent_keys(
        &self,
        tenant: &Tenant,
        order: &Order,
        ShardEvents { raw, asked, days, .. }: ShardEvents,
        identities: IdentityKeys,
    ) -> Result<Vec<AlignedVec<16>>, ReplayError> {
        let mut rows = Recounter::new(tenant.clone(), order.definition.clone(), identities)
            .map_err(|error| ReplayError::Permanent(error.to_string()))?;
        let files = self.history.events_in_order(&self.router, raw.left().to_vec());
        let (sender, mut batches) = oneshot::channel();
        tokio::task::spawn_blocking(move || {
            let (files, mut counts) = (RefCell::new(files), KeyCounts::new(COUNTED_BYTES_MAX));
            let open = |_: &KeptFile| Handle::current().block_on(files.borrow_mut().next())?.1.ok();
            // The replay itself reports a file that cannot be read.
            let _ = raw.read(&asked, &open, &|| sender.is_closed(), &mut |raw| {
                let time_ms = raw.event.timestamp_ms.unwrap_or(raw.received_ms);
                if is_within(&days, time_ms) {
                    rows.push(&raw.event, time_ms, raw.number);
                }
                if rows.bytes() >= PIECE_BYTES {
                    counts.add_rows(&mut rows);
                }
                Ok(())
            });
            counts.add_rows(&mut rows);
            // The node may be stopping.
            let _ = sender.send(batches_of(counts.ranked()));
        });
        loop {
            if let Ok(ranked) = tokio::time::timeout(TELL_EVERY, &mut batches).await {
                let failed = |_| ReplayError::Transient("its keys were not ranked".to_owned());
                return ranked.map_err(failed);
            }
            self.check_not_cancelled(tenant, order)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_keys_outlast_a_flood_of_rare_ones() {
        let mut counts = KeyCounts::new(100 * COUNTER_BYTES);
        counts.add(b"early", 500);
        for number in 0..10_000_u32 {
            counts.add(&number.to_le_bytes(), 1);
            if number.is_multiple_of(10) {
                counts.add(b"steady", 1);
            }
            assert!(counts.counts.len() <= 100);
        }
        assert_eq!(Vec::from_iter(counts.ranked()), [&b"steady"[..], b"early"]);
    }
}
