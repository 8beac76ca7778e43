//! Decides when the shards that a node leads move data into history files, when these files are
//! uploaded to the store, and when unused ones are deleted there. This is a pure state machine:
//! [`Tiering::step`] takes an `Input` and returns the `Effect`s to start.
//!
//! Several shards are worked on at once. Each has at most one writer, one upload and one download,
//! and they run side by side, so that a slow store never keeps data in memory.
//!
//! Nothing here has to survive a restart. The state of each shard records what was moved, and the
//! store is searched regularly for files that no shard refers to ([`crate::orphans`]).

use std::collections::BTreeMap;

use tallymesh_protocol::hash::ShardId;

/// Interval at which a shard is checked for windows to move, files to merge, and files to upload.
const TEND_EVERY_MS: i64 = 10_000;
/// How long the first of a shard's uploads waits while more is being written. Small files may be
/// merged meanwhile, and then never have to be uploaded.
const FIRST_PATIENCE_MS: i64 = 10_000;
/// Interval at which the store is searched for files that a shard does not refer to.
const SWEEP_EVERY_MS: i64 = 6 * 3_600_000;
/// The interval while the disk of the store is nearly full.
const HURRIED_SWEEP_EVERY_MS: i64 = 60_000;
/// Delay of the first search after this node became a shard's leader. It is long enough to notice
/// a copy of this node that uses the same store, in which case nothing may be deleted.
const FIRST_SWEEP_MS: i64 = 600_000;
/// The same while the disk of the store is nearly full. A copy is noticed within two minutes.
const FIRST_HURRIED_SWEEP_MS: i64 = 180_000;
/// Delay after a failure of the store. It doubles with each further failure.
const RETRY_MS: i64 = 1_000;
const RETRY_MAX_MS: i64 = 300_000;
/// Maximum number of uploads and searches that run at once. Each holds a file in memory twice, and
/// mostly waits for the store.
const STORE_ACTIONS_MAX: usize = 4;
/// Maximum number of shards whose files are written at once. Each takes a core, and up to some
/// hundred megabytes.
pub const WRITERS_MAX: usize = 4;
/// Maximum number of downloads for writers that run at once. The store's client has room for four
/// large files, which leaves one to queries.
const DOWNLOADS_MAX: usize = 3;
/// Maximum number of shards whose files are being downloaded or wait for a writer.
const HELD_DOWNLOADS_MAX: usize = 16;
/// Pause of all downloads after the store has failed one. It does not grow, because the store may
/// refuse only some files, and each of those has a backoff of its own.
const DOWNLOAD_RETRY_MS: i64 = 5_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Time has passed. Lists the shards that this node currently leads, in order.
    LedShards(Vec<ShardId>),
    /// Whether there was something to do in a shard.
    Tended { shard: ShardId, did: bool },
    /// Whether a file was uploaded, or why it could not be.
    Stored { shard: ShardId, did: Result<bool, String> },
    /// How many files were deleted from the store, or why the search failed.
    Swept { shard: ShardId, deleted: Result<u64, String> },
    /// A download has ended. A store that reports a missing or archived file has not failed.
    Downloaded { shard: ShardId, has_store_failed: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Move windows, merge files or remove keys: one of these, if any is due.
    Tend(ShardId),
    /// Upload a file that should be in the store.
    Store(ShardId),
    /// Search for files that the shard does not refer to, or delete some that are due.
    Sweep(ShardId),
    /// Fetch the stored files that the shard's writer has asked for.
    Download(ShardId),
}

impl Effect {
    /// Whether the two cannot run at once. Each sweep lists the whole store, and several of them
    /// would leave no turn for uploads.
    fn excludes(self, other: Self) -> bool {
        self == other || matches!((self, other), (Self::Sweep(_), Self::Sweep(_)))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Number of files uploaded since the start.
    pub stored: u64,
    /// Number of files deleted from the store since the start.
    pub deleted: u64,
    /// Time of the last upload, UTC milliseconds.
    pub stored_ms: Option<i64>,
    /// The current failure, if any.
    pub failure: Option<String>,
}

#[derive(Debug, Default)]
struct Shard {
    tend_ms: i64,
    /// Whether the settings have changed, or a download has ended, since the shard was last given
    /// its turn to be tended.
    is_behind: bool,
    /// Since when the shard has wanted a download.
    download_ms: Option<i64>,
    /// Whether downloaded files wait for the shard's turn to be tended.
    holds_download: bool,
    store_ms: i64,
    /// For how long after `store_ms` the next upload waits for the writer, in milliseconds.
    patience_ms: i64,
    sweep_ms: i64,
    hurried_sweep_ms: i64,
}

/// The state machine; see the module documentation.
#[derive(Debug, Default)]
pub struct Tiering {
    has_store: bool,
    /// Whether the disk of the store is nearly full.
    is_hurried: bool,
    shards: BTreeMap<ShardId, Shard>,
    /// Number of shards that may be tended at once.
    writers_max: usize,
    /// Actions whose result has not arrived, also of shards that this node no longer leads.
    running: Vec<Effect>,
    /// Time of the last step.
    stepped_ms: i64,
    /// Time before which the store is not used again, after a failure.
    retry_ms: i64,
    /// The same for downloads, which work even if the store is too full for uploads.
    download_retry_ms: i64,
    failures: u32,
    /// The shard whose request to the store failed most recently.
    failed: Option<ShardId>,
    status: Status,
}

impl Tiering {
    /// Files are written on up to half of the `cores`, because that takes about as much processor
    /// time as ingest does.
    pub fn new(has_store: bool, cores: usize) -> Self {
        Self { has_store, writers_max: (cores / 2).clamp(1, WRITERS_MAX), ..Self::default() }
    }

    pub fn status(&self) -> &Status {
        &self.status
    }

    /// Forgets the running actions, whose results will not arrive. The statistics stay.
    pub fn begin_again(&mut self) {
        let Self { has_store, writers_max, .. } = *self;
        let status = std::mem::take(&mut self.status);
        *self = Self { has_store, writers_max, status, ..Self::default() };
    }

    /// Sweeps far more often for as long as the disk of the store is nearly full.
    pub fn hurry(&mut self, is_hurried: bool) {
        self.is_hurried = is_hurried;
    }

    /// Has all shards tended without the usual pause, because the settings have changed.
    pub fn tend_again(&mut self, now_ms: i64) {
        for shard in self.shards.values_mut() {
            (shard.tend_ms, shard.is_behind) = (shard.tend_ms.min(now_ms), true);
        }
    }

    /// Queues a download for a shard, unless it has one. The shard is tended when that ends.
    pub fn want_download(&mut self, shard: ShardId) {
        if let Some(shard) = self.shards.get_mut(&shard) {
            shard.download_ms.get_or_insert(self.stepped_ms);
        }
    }

    pub fn step(&mut self, input: Input, now_ms: i64) -> Vec<Effect> {
        self.follow_clock(now_ms);
        let ended = match input {
            Input::LedShards(_) => None,
            Input::Tended { shard, .. } => Some(Effect::Tend(shard)),
            Input::Stored { shard, .. } => Some(Effect::Store(shard)),
            Input::Swept { shard, .. } => Some(Effect::Sweep(shard)),
            Input::Downloaded { shard, .. } => Some(Effect::Download(shard)),
        };
        self.running.retain(|effect| Some(*effect) != ended);
        match input {
            Input::LedShards(shards) => {
                self.shards.retain(|shard, _| shards.binary_search(shard).is_ok());
                for shard in shards {
                    let new = || Shard {
                        store_ms: now_ms,
                        patience_ms: FIRST_PATIENCE_MS,
                        sweep_ms: now_ms.saturating_add(FIRST_SWEEP_MS),
                        hurried_sweep_ms: now_ms.saturating_add(FIRST_HURRIED_SWEEP_MS),
                        ..Shard::default()
                    };
                    self.shards.entry(shard).or_insert_with(new);
                }
                if self.failed.is_some_and(|failed| !self.shards.contains_key(&failed)) {
                    // The shard's new leader will retry and report any failure.
                    self.recover();
                }
            }
            Input::Tended { shard, did } => {
                if let Some(shard) = self.shards.get_mut(&shard) {
                    // There may be more to do.
                    let pause_ms = if did || shard.is_behind { 0 } else { TEND_EVERY_MS };
                    shard.tend_ms = now_ms.saturating_add(pause_ms);
                }
            }
            Input::Stored { shard, did } => {
                // If the shard had nothing to upload, the store was not used, and may still be
                // unavailable.
                let says_nothing =
                    did == Ok(false) && self.failed.is_some_and(|failed| failed != shard);
                let did = if says_nothing { Some(false) } else { self.hear(shard, did, now_ms) };
                if did == Some(true) {
                    (self.status.stored, self.status.stored_ms) =
                        (self.status.stored + 1, Some(now_ms));
                }
                if let Some(shard) = self.shards.get_mut(&shard) {
                    (shard.store_ms, shard.patience_ms) = if did == Some(true) {
                        (now_ms, 0)
                    } else {
                        (now_ms.saturating_add(TEND_EVERY_MS), FIRST_PATIENCE_MS)
                    };
                }
            }
            Input::Swept { shard, deleted } => {
                // A sweep that deletes does nothing else, and may have left some.
                let goes_on = deleted.as_ref().is_ok_and(|files| *files > 0);
                match deleted {
                    // A full bucket allows deletions, so success does not end a failure of uploads.
                    Ok(files) => self.status.deleted += files,
                    Err(failure) => self.fail(shard, failure, now_ms),
                }
                if let Some(shard) = self.shards.get_mut(&shard) {
                    let after = |ms| if goes_on { now_ms } else { now_ms.saturating_add(ms) };
                    shard.sweep_ms = after(SWEEP_EVERY_MS);
                    shard.hurried_sweep_ms = after(HURRIED_SWEEP_EVERY_MS);
                }
            }
            Input::Downloaded { shard, has_store_failed } => {
                if has_store_failed {
                    self.download_retry_ms = now_ms.saturating_add(DOWNLOAD_RETRY_MS);
                }
                if let Some(shard) = self.shards.get_mut(&shard) {
                    (shard.download_ms, shard.holds_download) = (None, true);
                    (shard.tend_ms, shard.is_behind) = (shard.tend_ms.min(now_ms), true);
                }
            }
        }
        std::iter::from_fn(|| self.start_next(now_ms)).collect()
    }

    /// If the clock was set back, moves all times with it, so that no pause gets longer.
    fn follow_clock(&mut self, now_ms: i64) {
        let back_ms = std::mem::replace(&mut self.stepped_ms, now_ms).saturating_sub(now_ms);
        if back_ms <= 0 {
            return;
        }
        let of_shards = self.shards.values_mut().flat_map(|shard| {
            let Shard { tend_ms, store_ms, sweep_ms, hurried_sweep_ms, .. } = shard;
            [tend_ms, store_ms, sweep_ms, hurried_sweep_ms]
                .into_iter()
                .chain(&mut shard.download_ms)
        });
        for time_ms in of_shards.chain([&mut self.retry_ms, &mut self.download_retry_ms]) {
            *time_ms = time_ms.saturating_sub(back_ms);
        }
    }

    fn recover(&mut self) {
        (self.failures, self.retry_ms, self.failed, self.status.failure) =
            (0, i64::MIN, None, None);
    }

    /// Records success or failure of a request to the store.
    fn hear<T>(&mut self, shard: ShardId, answer: Result<T, String>, now_ms: i64) -> Option<T> {
        match answer {
            Ok(answer) => {
                self.recover();
                Some(answer)
            }
            Err(failure) => {
                self.fail(shard, failure, now_ms);
                None
            }
        }
    }

    fn fail(&mut self, shard: ShardId, failure: String, now_ms: i64) {
        // Requests that ran together and fail together count as one failure.
        if now_ms >= self.retry_ms {
            self.retry_ms =
                now_ms.saturating_add((RETRY_MS << self.failures.min(10)).min(RETRY_MAX_MS));
            self.failures += 1;
        }
        (self.failed, self.status.failure) = (Some(shard), Some(failure));
    }

    /// Starts the action that has waited longest, of those that can start now. So neither writing
    /// nor uploading keeps the other from its turn, however much there is to do.
    fn start_next(&mut self, now_ms: i64) -> Option<Effect> {
        let writing =
            self.running.iter().filter(|effect| matches!(effect, Effect::Tend(_))).count();
        let may_write = writing < self.writers_max;
        let downloading =
            self.running.iter().filter(|effect| matches!(effect, Effect::Download(_))).count();
        let held = self.shards.values().filter(|shard| shard.holds_download).count();
        let may_download = now_ms >= self.download_retry_ms
            && downloading < DOWNLOADS_MAX
            && downloading + held < HELD_DOWNLOADS_MAX;
        // While the store fails, one request at a time is enough to notice that it is back.
        let requests_max = if self.failed.is_some() { 1 } else { STORE_ACTIONS_MAX };
        let may_ask = self.has_store
            && now_ms >= self.retry_ms
            && self.running.len() - writing - downloading < requests_max;
        let (_, effect) = self
            .shards
            .iter()
            .flat_map(|(id, shard)| {
                let turn_ms = shard.store_ms.saturating_add(shard.patience_ms);
                let is_written = self.running.contains(&Effect::Tend(*id));
                let upload_ms = if is_written { turn_ms } else { shard.store_ms };
                let sweep_ms =
                    if self.is_hurried { shard.hurried_sweep_ms } else { shard.sweep_ms };
                [
                    (may_write && shard.tend_ms <= now_ms, shard.tend_ms, Effect::Tend(*id)),
                    (may_ask && upload_ms <= now_ms, turn_ms, Effect::Store(*id)),
                    (
                        may_download && shard.download_ms.is_some(),
                        shard.download_ms.unwrap_or_default(),
                        Effect::Download(*id),
                    ),
                    // Uploads to a full disk fail, and must not hold up what would make room.
                    (
                        (may_ask || self.is_hurried) && sweep_ms <= now_ms,
                        sweep_ms,
                        Effect::Sweep(*id),
                    ),
                ]
            })
            .filter_map(|(can_start, since_ms, effect)| can_start.then_some((since_ms, effect)))
            .filter(|(_, effect)| !self.running.iter().any(|other| effect.excludes(*other)))
            .min_by_key(|(since_ms, _)| *since_ms)?;
        if let Effect::Tend(shard) = effect {
            let shard = self.shards.get_mut(&shard)?;
            (shard.is_behind, shard.holds_download) = (false, false);
        }
        self.running.push(effect);
        Some(effect)
    }
}

#[cfg(test)]
mod tests;
