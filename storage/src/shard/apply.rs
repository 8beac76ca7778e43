//! Applies log entries to the state of a shard.

pub mod requests;
pub(super) mod running_checksum;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::command::{CommandBody, CommandError, CommandView, PartView};
use tallymesh_protocol::completeness::DeletedFrom;
use tallymesh_protocol::event::batch::{
    self, ArchivedShardBatch, BATCH_ALIGN, BatchError, raw_section,
};
use tallymesh_protocol::parcel::Envelope;
use tallymesh_protocol::profile::ProfileChanges;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::time::DAY_MS;

use super::earliest::Earliest;
use super::keys::{Admitted, KeyId};
use super::late::LateRows;
use super::{ShardState, window_settings};
use crate::dedup::{INSERT_CHUNK, SeenCold};
use crate::profiles::ProfilesApplied;
use crate::raw::BatchToStore;
use crate::windows::Row;
use crate::{Obstacle, StorageError, fail_point};
use requests::RequestKey;

/// Maximum distance of an event time from 1970. Parts with events beyond it are refused, so that
/// time arithmetic cannot overflow. The checks on ingestion are much stricter.
pub(super) const EVENT_TIME_MS_MAX: i64 = 4_000_000 * DAY_MS;

/// Outcome of one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryOutcome {
    /// One outcome for each part of a `Batches` command, in order. None of the events of a refused
    /// part was counted, so they must not be acknowledged.
    pub parts: Vec<Result<AppendOutcome, PartError>>,
    /// Whether it is a history entry that had no effect, because the shard has changed since.
    pub is_outdated: bool,
}

/// Outcome of one request's batch that is durable and visible to queries. It travels unchanged from
/// here to the node that answers the client, as JSON between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendOutcome {
    /// Newly counted events.
    pub counted: u32,
    /// Events that had already been counted.
    pub duplicates: u32,
    /// Log index of the entry, for the client's token.
    pub index: u64,
}

/// Why a whole part was refused. Every replica refuses it for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PartError {
    #[error(transparent)]
    Malformed(#[from] BatchError),
    #[error("the time of event {event} is out of range")]
    Time { event: u32 },
    #[error("encoded with metric definitions {batch}, but the shard has {shard}: encode it again")]
    StaleDefinitions { batch: u64, shard: u64 },
    #[error("the shard has no ids left for new keys")]
    TooManyKeys,
}

/// Why an entry could not be applied. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    #[error("entry {index} comes after entry {applied} was applied")]
    OutOfOrder { index: u64, applied: u64 },
    #[error("entry {index}: {source}")]
    Command { index: u64, source: CommandError },
    #[error("entry {index}: looking for old event ids: {detail}")]
    Disk { index: u64, detail: String, obstacle: Option<Obstacle> },
}

fn aligned(command: &[u8]) -> Bytes {
    let mut copy = AlignedVec::<BATCH_ALIGN>::with_capacity(command.len());
    copy.extend_from_slice(command);
    Bytes::from_owner(copy)
}

/// A part of a command after its ids were looked up on disk.
struct LookedUp<'a> {
    request: u64,
    bytes: &'a [u8],
    checked: Result<&'a ArchivedShardBatch, PartError>,
    seen_cold: SeenCold,
}

/// The keys of a part's dictionary, as ids of this shard.
pub(super) struct PartKeys {
    pub ids: Vec<KeyId>,
    /// Dictionary entries beyond the cardinality budget, with the `__other__` key that counts them.
    pub others: Vec<(u32, KeyId)>,
}

impl ShardState {
    /// Like [`Self::apply_entry`], but for a borrowed command.
    ///
    /// # Errors
    /// See [`Self::apply_entry`].
    pub fn apply(&mut self, index: u64, command: &[u8]) -> Result<EntryOutcome, ApplyError> {
        self.apply_entry(index, &aligned(command))
    }

    /// Applies the command of log entry `index`. A malformed part is refused without affecting the
    /// others. The memory of `command` may be kept until its raw events are in a file.
    ///
    /// # Errors
    /// See [`ApplyError`]. A replica that gets one cannot continue.
    pub fn apply_entry(&mut self, index: u64, command: &Bytes) -> Result<EntryOutcome, ApplyError> {
        self.check_order(index)?;
        // Batches are read in place and must be aligned. Whether they are depends on the allocation
        // and must not influence the result.
        let copy;
        let command = if (command.as_ptr() as usize).is_multiple_of(BATCH_ALIGN) {
            command
        } else {
            copy = aligned(command);
            &copy
        };
        let view =
            CommandView::parse(command).map_err(|source| ApplyError::Command { index, source })?;
        self.log_time_ms = self.log_time_ms.max(view.log_time_ms);
        self.dedup.advance(self.log_time_ms, (&self.settings).into());
        self.requests.advance(self.log_time_ms);
        self.profiles.advance(self.log_time_ms);
        self.expire_raw(false);
        self.expire_journeys(false);
        self.changes.begin(index, self.watermark_ms());
        let mut applied = EntryOutcome::default();
        match view.body {
            CommandBody::Batches(parts) => {
                let looked_up =
                    parts.iter().map(|part| self.look_up(*part)).collect::<Result<Vec<_>, _>>();
                let parts = looked_up.map_err(|e| ApplyError::Disk {
                    index,
                    detail: e.to_string(),
                    obstacle: e.obstacle(),
                })?;
                // A retried request keeps its first counts, but gets the index of this entry.
                let in_entry = |outcome| AppendOutcome { index, ..outcome };
                applied.parts = parts
                    .into_iter()
                    .map(|part| self.apply_part(command, part).map(in_entry))
                    .collect();
            }
            CommandBody::Tick => {}
            CommandBody::Configure(settings) => self.configure(settings),
            CommandBody::History(entry, contents) => {
                applied.is_outdated = !self.move_history(&entry, &command.slice_ref(contents));
            }
            CommandBody::Replay(entry, batch) => self.replay(index, entry, batch),
        }
        self.windows.tick(self.log_time_ms);
        self.replays.tick(self.log_time_ms);
        self.end_changes();
        self.applied_index = index;
        self.running_checksum.step(index, self.log_time_ms, command, &self.counters);
        Ok(applied)
    }

    /// Skips an entry without a command, such as the blank entry of a new leader or a membership
    /// change.
    ///
    /// # Errors
    /// [`ApplyError::OutOfOrder`].
    pub fn skip(&mut self, index: u64) -> Result<(), ApplyError> {
        self.check_order(index)?;
        self.applied_index = index;
        self.running_checksum.step(index, self.log_time_ms, &[], &self.counters);
        Ok(())
    }

    fn check_order(&self, index: u64) -> Result<(), ApplyError> {
        let applied = self.applied_index;
        // A log may begin with index 0.
        if index > applied || (index == 0 && applied == 0) {
            Ok(())
        } else {
            Err(ApplyError::OutOfOrder { index, applied })
        }
    }

    fn configure(&mut self, settings: ShardSettings) {
        let settings = self.settings.followed_by(settings);
        // Ids are paused during every outage, which must not cost the caches of raw events.
        let before = std::mem::replace(&mut self.settings.id_aging, settings.id_aging);
        if before != settings.id_aging && settings == self.settings {
            return;
        }
        self.windows.set_settings(window_settings(&settings));
        self.replays.set_settings(window_settings(&settings));
        if settings.records_earliest && self.counters.events == 0 {
            self.earliest = Earliest::NO_EVENTS;
            // An older build may have recorded gaps.
            self.whole_since = self.whole_since.confirmed_by(DeletedFrom::default());
        }
        // The first settings cannot leave gaps, because no earlier retention has deleted windows.
        if self.is_configured() {
            let change = [&self.settings, &settings];
            self.whole_since =
                self.earliest.whole_since(self.whole_since, change, self.log_time_ms);
        }
        if settings.keeps_raw() && !self.settings.keeps_raw() && self.counters.events > 0 {
            self.raw.begin(self.log_time_ms);
        }
        self.settings = settings;
        self.expire_raw(true);
        self.configure_journeys();
    }

    fn expire_raw(&mut self, at_once: bool) {
        if let Some(gone_ms) =
            self.raw.advance(self.log_time_ms, self.settings.retention_raw_ms, at_once)
        {
            let (files, events) = self.windows.expire_raw(gone_ms);
            self.raw.went.expired += files;
            self.raw.count_gone(events);
        }
    }

    /// Does all the work that needs the disk, before the entry changes any state.
    fn look_up<'a>(&self, part: PartView<'a>) -> Result<LookedUp<'a>, StorageError> {
        let checked = batch::check_but_keys(part.batch).map_err(PartError::from);
        let seen_cold = match &checked {
            Ok(batch) => self.dedup.look_up_cold(batch.ids.iter().map(|id| id.to_native()))?,
            Err(_) => SeenCold::default(),
        };
        Ok(LookedUp { request: part.request, bytes: part.batch, checked, seen_cold })
    }

    fn apply_part(
        &mut self,
        command: &Bytes,
        part: LookedUp<'_>,
    ) -> Result<AppendOutcome, PartError> {
        let LookedUp { request, bytes, checked, seen_cold } = part;
        if let Err(PartError::Malformed(BatchError::Magic)) = checked
            && let Some(changes) = ProfileChanges::parse(bytes)
        {
            return Ok(self.change_profiles(RequestKey::of_bytes(request, bytes), &changes));
        }
        if let Err(PartError::Malformed(BatchError::Magic)) = checked
            && let Some((envelope, body)) = Envelope::decode(bytes)
        {
            return Ok(self.tell_journeys(envelope, body));
        }
        let key = checked.as_ref().ok().and_then(|batch| RequestKey::new(request, batch));
        if let Some(counts) = key.and_then(|key| self.requests.find(key)) {
            return Ok(counts);
        }
        match checked.and_then(|batch| Ok((batch, self.intern(batch)?))) {
            Ok((batch, keys)) => {
                let counts = self.count(BatchToStore { command, bytes, batch }, &keys, &seen_cold);
                if let Some(key) = key {
                    self.requests.remember(self.log_time_ms, key, counts);
                }
                Ok(counts)
            }
            Err(error) => {
                self.counters.refused_parts += 1;
                Err(error)
            }
        }
    }

    /// Applies profile changes. In the result, `counted` is the number of changed profiles, and
    /// `duplicates` the number that already had these values.
    #[cold]
    fn change_profiles(
        &mut self,
        key: Option<RequestKey>,
        changes: &ProfileChanges<'_>,
    ) -> AppendOutcome {
        if let Some(counts) = key.and_then(|key| self.requests.find(key)) {
            return counts;
        }
        let ProfilesApplied { changed, unchanged, sum } =
            self.profiles.apply(changes, self.log_time_ms);
        self.running_checksum.rows(sum);
        let counts = AppendOutcome { counted: changed, duplicates: unchanged, index: 0 };
        if let Some(key) = key {
            self.requests.remember(self.log_time_ms, key, counts);
        }
        counts
    }

    /// Resolves the keys of a part's dictionary, once for all its events.
    pub(super) fn intern(&mut self, batch: &ArchivedShardBatch) -> Result<PartKeys, PartError> {
        let made_with = batch.definitions_version.to_native();
        if made_with < self.settings.definitions_version {
            return Err(PartError::StaleDefinitions {
                batch: made_with,
                shard: self.settings.definitions_version,
            });
        }
        let is_sane = |t: i64| (-EVENT_TIME_MS_MAX..=EVENT_TIME_MS_MAX).contains(&t);
        if let Some(event) = batch.times.iter().position(|t| !is_sane(t.to_native())) {
            return Err(PartError::Time { event: event as u32 });
        }
        fail_point!(HashMapOrder => {
            let order: std::collections::HashMap<u128, usize> =
                batch.key_hashes.iter().enumerate().map(|(i, h)| (h.to_native(), i)).collect();
            for (hash, i) in order {
                self.keys.admit(hash, batch.key(i), self.settings.cardinality.as_ref());
            }
        });
        let mut keys =
            PartKeys { ids: Vec::with_capacity(batch.key_hashes.len()), others: Vec::new() };
        // A key that is already known byte for byte needs no check. No key is added before all of
        // them are checked.
        let mut unknown = Vec::new();
        for (i, hash) in batch.key_hashes.iter().enumerate() {
            keys.ids.push(match self.keys.find(hash.to_native(), batch.key(i)) {
                Some(id) => id,
                None => {
                    batch.check_key(i)?;
                    unknown.push(i);
                    KeyId::MAX
                }
            });
        }
        for i in unknown {
            let admitted = self.keys.admit(
                batch.key_hashes[i].to_native(),
                batch.key(i),
                self.settings.cardinality.as_ref(),
            );
            let admitted = admitted.ok_or(PartError::TooManyKeys)?;
            if let Admitted::Other(id) = admitted {
                keys.others.push((i as u32, id));
            }
            keys.ids[i] = admitted.id();
        }
        self.note_use(&keys.ids);
        Ok(keys)
    }

    fn count(
        &mut self,
        part: BatchToStore<'_>,
        part_keys: &PartKeys,
        seen_cold: &SeenCold,
    ) -> AppendOutcome {
        let batch = part.batch;
        let keys = part_keys.ids.as_slice();
        let metric_of = self.keys.metric_of().as_slice();
        let replayed = self.replays.metrics(&self.keys);
        // Number of rows per dictionary entry. Only needed if a key is beyond the budget.
        let mut rows = vec![0u64; if part_keys.others.is_empty() { 0 } else { keys.len() }];
        let mut counts = AppendOutcome::default();
        let (mut derived, mut rows_sum) = (0, 0u64);
        let horizon_ms =
            self.whole_since.horizon_ms(self.settings.dedup_horizon_ms, self.log_time_ms);
        let oldest_ms = self.log_time_ms.saturating_sub_unsigned(horizon_ms);
        let lateness_ms = i64::try_from(self.settings.lateness_ms).unwrap_or(i64::MAX);
        let mut late = LateRows::new(
            &self.late,
            self.watermark_ms(),
            self.log_time_ms.saturating_add(lateness_ms),
        );
        let derived_events = batch.derived_events.as_slice();
        let keeps_raw = self.settings.keeps_raw();
        let mut skipped = Vec::new();
        let mut earliest_ms = i64::MAX;
        let mut hashes = [0u128; INSERT_CHUNK];
        for (chunk, ids) in batch.ids.chunks(INSERT_CHUNK).enumerate() {
            for (hash, id) in hashes.iter_mut().zip(ids) {
                *hash = id.to_native();
            }
            let new = self.dedup.insert(&hashes[..ids.len()], seen_cold.chunk(chunk));
            counts.duplicates += ids.len() as u32 - new.count_ones();
            // Slices of the same length as the chunk let the compiler drop the bounds checks for
            // each event.
            let of_chunk = chunk * INSERT_CHUNK..chunk * INSERT_CHUNK + ids.len();
            let (entries, times) = (&batch.keys[of_chunk.clone()], &batch.times[of_chunk.clone()]);
            let (users, sessions) =
                (&batch.users[of_chunk.clone()], &batch.sessions[of_chunk.clone()]);
            let values = &batch.values[of_chunk];
            for (i, &hash) in hashes[..ids.len()].iter().enumerate() {
                let event = chunk * INSERT_CHUNK + i;
                if new & (1 << i) == 0 {
                    skipped.push(event as u32);
                    continue;
                }
                let entry = entries[i].to_native() as usize;
                if let Some(rows) = rows.get_mut(entry) {
                    *rows += 1;
                }
                let row = Row {
                    key: keys[entry],
                    time_ms: times[i].to_native(),
                    id: self.settings.last_id(hash as u64),
                    user: users[i].to_native(),
                    session: sessions[i].to_native(),
                    value: values[i].to_native(),
                    weight: batch.weight(event),
                };
                self.windows.append(self.log_time_ms, row);
                rows_sum = rows_sum.wrapping_add(hash_of(&row));
                self.changes.note(metric_of[row.key as usize], row.key, row.time_ms, hash as u64);
                if let Some(of) = &replayed
                    && of.contains(&metric_of[row.key as usize])
                {
                    self.replays.append(self.log_time_ms, row, &self.keys);
                }
                late.note(row.time_ms);
                earliest_ms = earliest_ms.min(row.time_ms);
                counts.counted += 1;
                self.counters.id_sum = self.counters.id_sum.wrapping_add(hash as u64);
                self.counters.older_than_horizon += u64::from(row.time_ms < oldest_ms);
                while derived_events
                    .get(derived)
                    .is_some_and(|of| (of.to_native() as usize) < event)
                {
                    derived += 1;
                }
                while derived_events.get(derived).is_some_and(|of| of.to_native() as usize == event)
                {
                    let entry = batch.derived_keys[derived].to_native() as usize;
                    if let Some(rows) = rows.get_mut(entry) {
                        *rows += 1;
                    }
                    let row = Row {
                        key: keys[entry],
                        value: batch.derived_values[derived].to_native(),
                        ..row
                    };
                    self.windows.append(self.log_time_ms, row);
                    rows_sum = rows_sum.wrapping_add(hash_of(&row));
                    self.changes.note(
                        metric_of[row.key as usize],
                        row.key,
                        row.time_ms,
                        hash as u64,
                    );
                    if let Some(of) = &replayed
                        && of.contains(&metric_of[row.key as usize])
                    {
                        self.replays.append(self.log_time_ms, row, &self.keys);
                    }
                    self.counters.derived_rows += 1;
                    derived += 1;
                }
            }
        }
        for &(entry, id) in &part_keys.others {
            *self.other_rows.entry(id).or_default() += rows[entry as usize];
        }
        self.running_checksum.rows(rows_sum);
        self.earliest.note(earliest_ms);
        if let Some(oldest_ms) = late.finish() {
            self.recent_late.note(self.log_time_ms, oldest_ms);
        }
        let is_kept = keeps_raw && raw_section(part.bytes).is_some();
        if counts.counted > 0 {
            let (first, kept) = (self.raw.next(), if is_kept { counts.counted } else { 0 });
            self.record_rows(part, &skipped, (first, first + u64::from(kept)));
        }
        if is_kept {
            self.raw.keep(self.log_time_ms, part, skipped, counts.counted);
        } else if counts.counted > 0 {
            self.raw.pass_over(self.log_time_ms, batch);
            if keeps_raw {
                self.raw.miss(self.log_time_ms);
            }
        }
        self.counters.events += u64::from(counts.counted);
        self.counters.duplicates += u64::from(counts.duplicates);
        counts
    }
}

/// Hash of a row. It is squared so that swapping values between rows changes the sum, and kept to
/// one multiplication because it is computed for every row.
#[inline]
pub(super) fn hash_of(row: &Row) -> u64 {
    let keyed = row.id ^ (u64::from(row.key) << 32) ^ (row.time_ms as u64).rotate_left(17);
    let word = keyed
        ^ row.user.rotate_left(31)
        ^ row.session.rotate_left(47)
        ^ row.value.to_bits()
        ^ row.weight.rotate_left(7);
    word.wrapping_mul(word | 1)
}
