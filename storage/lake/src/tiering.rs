//! Decides when the shards that a node leads move data into history files, when these files are
//! uploaded to the store, and when unused ones are deleted there. This is a pure state machine:
//! [`Tiering::step`] takes an `Input` and returns the next `Effect` to carry out.
//!
//! Nothing here has to survive a restart. The state of each shard records what was moved, and the
//! store is searched regularly for files that no shard refers to ([`crate::orphans`]).

use std::collections::BTreeMap;

use tallymesh_protocol::hash::ShardId;

/// Interval at which a shard is checked for windows to move, files to merge, and files to upload.
const TEND_EVERY_MS: i64 = 10_000;
/// Interval at which the store is searched for files that a shard does not refer to.
const SWEEP_EVERY_MS: i64 = 6 * 3_600_000;
/// Delay of the first search after this node became a shard's leader. It is long enough to notice
/// a copy of this node that uses the same store, in which case nothing may be deleted.
const FIRST_SWEEP_MS: i64 = 600_000;
/// Delay after a failure of the store. It doubles with each further failure.
const RETRY_MS: i64 = 1_000;
const RETRY_MAX_MS: i64 = 300_000;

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
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Move windows, merge files or remove keys: one of these, if any is due.
    Tend(ShardId),
    /// Upload a file that should be in the store.
    Store(ShardId),
    /// Search for files that the shard does not refer to, and delete those that are due.
    Sweep(ShardId),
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
    store_ms: i64,
    sweep_ms: i64,
}

/// The state machine; see the module documentation.
#[derive(Debug, Default)]
pub struct Tiering {
    has_store: bool,
    shards: BTreeMap<ShardId, Shard>,
    /// Whether an action is running. There is only one at a time, because each needs memory and the
    /// disk or the store.
    is_busy: bool,
    /// Time before which the store is not used again, after a failure.
    retry_ms: i64,
    failures: u32,
    /// The shard whose request to the store failed most recently.
    failed: Option<ShardId>,
    status: Status,
}

impl Tiering {
    pub fn new(has_store: bool) -> Self {
        Self { has_store, ..Self::default() }
    }

    pub fn status(&self) -> &Status {
        &self.status
    }

    /// Forgets the running action, whose result will not arrive. The statistics stay.
    pub fn begin_again(&mut self) {
        *self = Self { status: std::mem::take(&mut self.status), ..Self::new(self.has_store) };
    }

    pub fn step(&mut self, input: Input, now_ms: i64) -> Option<Effect> {
        match input {
            Input::LedShards(shards) => {
                self.shards.retain(|shard, _| shards.binary_search(shard).is_ok());
                for shard in shards {
                    let new = || Shard {
                        sweep_ms: now_ms.saturating_add(FIRST_SWEEP_MS),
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
                self.is_busy = false;
                if let Some(shard) = self.shards.get_mut(&shard) {
                    // There may be more to do.
                    shard.tend_ms = if did { now_ms } else { now_ms.saturating_add(TEND_EVERY_MS) };
                }
            }
            Input::Stored { shard, did } => {
                // If the shard had nothing to upload, the store was not used, and may still be
                // unavailable.
                let says_nothing =
                    did == Ok(false) && self.failed.is_some_and(|failed| failed != shard);
                self.is_busy = false;
                let did = if says_nothing { Some(false) } else { self.hear(shard, did, now_ms) };
                if did == Some(true) {
                    (self.status.stored, self.status.stored_ms) =
                        (self.status.stored + 1, Some(now_ms));
                }
                if let Some(shard) = self.shards.get_mut(&shard) {
                    shard.store_ms = if did == Some(true) {
                        now_ms
                    } else {
                        now_ms.saturating_add(TEND_EVERY_MS)
                    };
                }
            }
            Input::Swept { shard, deleted } => {
                self.is_busy = false;
                match deleted {
                    // A full bucket allows deletions, so success does not end a failure of uploads.
                    Ok(files) => self.status.deleted += files,
                    Err(failure) => self.fail(shard, failure, now_ms),
                }
                if let Some(shard) = self.shards.get_mut(&shard) {
                    shard.sweep_ms = now_ms.saturating_add(SWEEP_EVERY_MS);
                }
            }
        }
        self.next(now_ms)
    }

    fn recover(&mut self) {
        (self.failures, self.retry_ms, self.failed, self.status.failure) =
            (0, i64::MIN, None, None);
    }

    /// Records success or failure of a request to the store.
    fn hear<T>(&mut self, shard: ShardId, answer: Result<T, String>, now_ms: i64) -> Option<T> {
        self.is_busy = false;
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
        self.retry_ms =
            now_ms.saturating_add((RETRY_MS << self.failures.min(10)).min(RETRY_MAX_MS));
        self.failures += 1;
        (self.failed, self.status.failure) = (Some(shard), Some(failure));
    }

    fn next(&mut self, now_ms: i64) -> Option<Effect> {
        if self.is_busy {
            return None;
        }
        // The shard that has waited longest comes first. Work that does not need the store is not
        // delayed by the store's failures.
        let due = |of: fn(&Shard) -> i64| {
            let due = self.shards.iter().filter(|(_, shard)| of(shard) <= now_ms);
            due.min_by_key(|(_, shard)| of(shard)).map(|(id, _)| *id)
        };
        let asks_store = self.has_store && now_ms >= self.retry_ms;
        let effect = due(|shard| shard.tend_ms)
            .map(Effect::Tend)
            .or_else(|| due(|shard| shard.store_ms).filter(|_| asks_store).map(Effect::Store))
            .or_else(|| due(|shard| shard.sweep_ms).filter(|_| asks_store).map(Effect::Sweep));
        self.is_busy = effect.is_some();
        effect
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ShardId = ShardId(0);
    const B: ShardId = ShardId(1);

    #[test]
    fn shards_take_turns_and_unfinished_ones_continue() {
        let mut tiering = Tiering::new(false);
        assert_eq!(tiering.step(Input::LedShards(vec![A, B]), 1), Some(Effect::Tend(A)));
        assert_eq!(tiering.step(Input::LedShards(vec![A, B]), 2), None, "one at a time");
        assert_eq!(tiering.step(Input::Tended { shard: A, did: true }, 3), Some(Effect::Tend(B)));
        assert_eq!(tiering.step(Input::Tended { shard: B, did: false }, 4), Some(Effect::Tend(A)));
        assert_eq!(
            tiering.step(Input::Tended { shard: A, did: false }, 5),
            None,
            "there is no store"
        );
        assert_eq!(
            tiering.step(Input::LedShards(vec![B]), 4 + TEND_EVERY_MS),
            Some(Effect::Tend(B))
        );
        tiering.begin_again();
        assert_eq!(
            tiering.step(Input::LedShards(vec![B]), 6 + TEND_EVERY_MS),
            Some(Effect::Tend(B)),
            "whoever was at it is gone"
        );
    }

    #[test]
    fn a_failing_store_is_retried_with_backoff_and_blocks_nothing_else() {
        let mut tiering = Tiering::new(true);
        let (mut now_ms, mut asked, mut tended) = (0, 0, 0);
        while now_ms < 3_600_000 {
            let mut input = Input::LedShards(vec![A]);
            while let Some(effect) = tiering.step(input, now_ms) {
                input = match effect {
                    Effect::Tend(shard) => {
                        tended += 1;
                        Input::Tended { shard, did: false }
                    }
                    Effect::Store(shard) => {
                        asked += 1;
                        Input::Stored { shard, did: Err("away".to_owned()) }
                    }
                    Effect::Sweep(shard) => Input::Swept { shard, deleted: Ok(0) },
                };
            }
            now_ms += 500;
        }
        assert!((15..30).contains(&asked), "{asked}");
        assert_eq!(tended, 3_600_000 / TEND_EVERY_MS);
        assert_eq!(tiering.status().failure.as_deref(), Some("away"));
        let mut input = Input::LedShards(vec![A]);
        while let Some(effect) = tiering.step(input, now_ms + RETRY_MAX_MS) {
            input = match effect {
                Effect::Tend(shard) => Input::Tended { shard, did: false },
                Effect::Store(shard) => {
                    Input::Stored { shard, did: Ok(tiering.status().stored == 0) }
                }
                Effect::Sweep(shard) => Input::Swept { shard, deleted: Ok(0) },
            };
        }
        assert_eq!(
            (tiering.status().failure.as_ref(), tiering.status().stored),
            (None, 1),
            "it is tried again"
        );
    }

    #[test]
    fn a_shard_without_work_does_not_mark_the_store_as_available() {
        let mut tiering = Tiering::new(true);
        let (mut asked, mut went_well) = (0, 0);
        for now_ms in (0..3_600_000).step_by(500) {
            let mut input = Input::LedShards(vec![A, B]);
            while let Some(effect) = tiering.step(input, now_ms) {
                input = match effect {
                    Effect::Tend(shard) => Input::Tended { shard, did: false },
                    Effect::Store(A) => {
                        asked += 1;
                        Input::Stored { shard: A, did: Err("away".to_owned()) }
                    }
                    Effect::Store(shard) => Input::Stored { shard, did: Ok(false) },
                    Effect::Sweep(shard) => Input::Swept { shard, deleted: Ok(0) },
                };
            }
            went_well += u32::from(asked > 0 && tiering.status().failure.is_none());
        }
        assert!(
            (15..30).contains(&asked) && went_well == 0,
            "asked {asked} times, and {went_well} times all was well"
        );
        assert_eq!(
            tiering.step(Input::LedShards(vec![B]), 3_600_000 + TEND_EVERY_MS),
            Some(Effect::Tend(B))
        );
        assert_eq!(
            tiering.status().failure,
            None,
            "another node leads the shard now, and tells how it fares"
        );
    }

    #[test]
    fn a_node_that_is_restarted_every_hour_still_sweeps() {
        let (mut tiering, mut sweeps_ms) = (Tiering::new(true), Vec::new());
        for now_ms in (0..10 * 3_600_000).step_by(60_000) {
            if [3_600_000, 7_200_000].contains(&now_ms) {
                tiering.begin_again();
            }
            let mut input = Input::LedShards(vec![A]);
            while let Some(effect) = tiering.step(input, now_ms) {
                input = match effect {
                    Effect::Tend(shard) => Input::Tended { shard, did: false },
                    Effect::Store(shard) => Input::Stored { shard, did: Ok(false) },
                    Effect::Sweep(shard) => {
                        sweeps_ms.push(now_ms - FIRST_SWEEP_MS);
                        Input::Swept { shard, deleted: Ok(2) }
                    }
                };
            }
        }
        assert_eq!(sweeps_ms, [0, 3_600_000, 7_200_000, 7_200_000 + SWEEP_EVERY_MS]);
        assert_eq!(tiering.status().deleted, 8);
    }
}
