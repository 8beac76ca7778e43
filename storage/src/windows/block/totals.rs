//! Cached totals of a block: its windows, added up over all keys of a metric or over all metrics of
//! a tenant. They are computed when a query first needs them, and dropped with the block or when
//! memory for them runs out. They are not part of the state, and never become invalid, because
//! blocks are immutable.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use hashbrown::HashMap;
use parking_lot::Mutex;
use tallymesh_protocol::aggregate::{Accumulator, Distinct, IdentitySet, Last, Quantiles, Wants};
use tallymesh_protocol::time::Grain;

use super::add::{add_bins, add_window};
use super::sections::Sections;
use super::{Block, WindowRef};
use crate::StorageError;

/// Memory for the cached totals of one shard, in bytes. Totals that do not fit are computed again
/// for each query.
pub const TOTALS_BYTES_MAX: usize = 8 << 20;

/// Memory use of the cached totals of one shard.
pub(crate) struct Budget {
    max_bytes: usize,
    used_bytes: AtomicUsize,
    /// Whether any totals did not fit into the budget since the last check.
    short: AtomicBool,
}

impl Budget {
    pub fn new(max_bytes: usize) -> Self {
        Self { max_bytes, used_bytes: AtomicUsize::new(0), short: AtomicBool::new(false) }
    }

    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Whether memory should be freed. Resets the flag.
    pub fn take_short(&self) -> bool {
        self.short.swap(false, Ordering::Relaxed)
    }
}

/// Number of unions that are cached per shard.
const UNIONS_MAX: usize = 1_024;

/// Cached unions of immutable sets, for example of the hours of a day, which the next query about
/// that day needs again. They share the memory budget of the totals.
pub(crate) struct Unions {
    budget: Arc<Budget>,
    made: Mutex<HashMap<Vec<usize>, Union>>,
}

struct Union {
    /// The sets that the union was computed from. Unions are looked up by the addresses of their
    /// sets, and even weak references keep these addresses from being reused.
    _of: Vec<Weak<IdentitySet>>,
    union: Arc<IdentitySet>,
    bytes: usize,
    used: bool,
}

impl Unions {
    pub fn new(budget: Arc<Budget>) -> Self {
        Self { budget, made: Mutex::default() }
    }

    pub fn of(&self, sets: &[Arc<IdentitySet>]) -> Arc<IdentitySet> {
        let key: Vec<usize> = sets.iter().map(|set| Arc::as_ptr(set) as usize).collect();
        if let Some(union) = self.made.lock().get_mut(&key) {
            union.used = true;
            return union.union.clone();
        }
        // Like totals, the union is computed without holding the lock.
        let union = Arc::new(IdentitySet::union(sets));
        let bytes = union.bytes() + size_of::<Union>() + sets.len() * 2 * size_of::<usize>();
        let mut made = self.made.lock();
        if made.len() >= UNIONS_MAX {
            self.forget_unused_of(&mut made);
        }
        let used = self.budget.used_bytes.load(Ordering::Relaxed) + bytes;
        if made.len() < UNIONS_MAX && used <= self.budget.max_bytes {
            self.budget.used_bytes.fetch_add(bytes, Ordering::Relaxed);
            let kept = Union {
                _of: sets.iter().map(Arc::downgrade).collect(),
                union: union.clone(),
                bytes,
                used: true,
            };
            if let Some(other) = made.insert(key, kept) {
                self.budget.used_bytes.fetch_sub(other.bytes, Ordering::Relaxed);
            }
        } else {
            self.budget.short.store(true, Ordering::Relaxed);
        }
        union
    }

    /// Drops the unions that no query has used since the last call.
    pub fn forget_unused(&self) {
        self.forget_unused_of(&mut self.made.lock());
    }

    fn forget_unused_of(&self, made: &mut HashMap<Vec<usize>, Union>) {
        made.retain(|_, union| {
            let stays = std::mem::take(&mut union.used);
            if !stays {
                self.budget.used_bytes.fetch_sub(union.bytes, Ordering::Relaxed);
            }
            stays
        });
    }
}

/// How keys are grouped into classes when totals are added up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyClass {
    /// One metric.
    Metric,
    /// All metrics of one kind and tenant.
    Family,
}

/// The class of each key.
pub(crate) struct Classes {
    pub by: KeyClass,
    pub metric_of: Arc<Vec<u32>>,
    /// The family of each metric, if totals are by family.
    pub family_of: Vec<u32>,
}

impl Classes {
    #[inline]
    pub fn of(&self, key: u32) -> Option<u32> {
        let metric = *self.metric_of.get(key as usize)?;
        match self.by {
            KeyClass::Metric => Some(metric),
            KeyClass::Family => self.family_of.get(metric as usize).copied(),
        }
    }
}

/// Totals by class for each start time, in the order of the classes' first windows.
pub(crate) struct Totals<T> {
    ends: Vec<u32>,
    entries: Vec<(u32, T)>,
}

impl<T> Totals<T> {
    #[inline]
    pub fn of(&self, stretch: usize) -> &[(u32, T)] {
        let start = if stretch == 0 { 0 } else { self.ends[stretch - 1] as usize };
        &self.entries[start..self.ends[stretch] as usize]
    }
}

/// Aggregated values of several windows.
pub(crate) struct ValueTotal {
    pub count: u64,
    /// The difference that the weights make to the count, in millionths.
    pub extra: i128,
    /// Whether some events have a weight. Their differences may cancel out.
    pub is_weighted: bool,
    pub sum: f64,
    pub min: f64,
    pub max: f64,
    pub last: Option<Last>,
}

/// Cached totals. Dropping them releases their share of the budget.
pub(crate) struct CachedTotals<T> {
    totals: Totals<T>,
    bytes: usize,
    budget: Arc<Budget>,
}

impl<T> Drop for CachedTotals<T> {
    fn drop(&mut self) {
        self.budget.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl<T> std::ops::Deref for CachedTotals<T> {
    type Target = Totals<T>;

    fn deref(&self) -> &Totals<T> {
        &self.totals
    }
}

type Slot<T> = Mutex<Option<Arc<CachedTotals<T>>>>;

/// The cached totals for one way of grouping keys: by metric or by family.
#[derive(Default)]
struct Level {
    counts: Slot<u64>,
    extras: Slot<i128>,
    values: Slot<ValueTotal>,
    users: Slot<Arc<IdentitySet>>,
    sessions: Slot<Arc<IdentitySet>>,
    quantiles: Slot<Arc<Quantiles>>,
}

/// All cached totals of a block.
#[derive(Default)]
pub(crate) struct Derived {
    metrics: Level,
    families: Level,
    used: AtomicBool,
}

impl Derived {
    fn level(&self, by: KeyClass) -> &Level {
        match by {
            KeyClass::Metric => &self.metrics,
            KeyClass::Family => &self.families,
        }
    }

    /// Drops the totals that no query has used since the last call.
    pub fn forget_unused(&self) {
        if self.used.swap(false, Ordering::Relaxed) {
            return;
        }
        for level in [&self.metrics, &self.families] {
            *level.counts.lock() = None;
            *level.extras.lock() = None;
            *level.values.lock() = None;
            *level.users.lock() = None;
            *level.sessions.lock() = None;
            *level.quantiles.lock() = None;
        }
    }
}

/// Whether identity sets and bins are totalled over the whole block rather than by window start.
/// For minutes, there would be almost as many totals by start and metric as there are windows.
pub(crate) fn sketches_are_whole(grain: Grain) -> bool {
    grain == Grain::Minute
}

/// Totals, or the damage in the block that they would be computed from.
type Found<T> = Result<Arc<CachedTotals<T>>, StorageError>;

/// Computes and caches the totals of one block.
pub(crate) struct Totaller<'a> {
    pub block: &'a Block,
    pub classes: &'a Classes,
    pub budget: &'a Arc<Budget>,
    /// By the monotonic clock.
    pub now: Option<Duration>,
}

impl Totaller<'_> {
    /// Number of events by window start.
    pub fn counts(&self) -> Found<u64> {
        self.find(
            |l| &l.counts,
            Sections::COUNTS,
            || self.add_up(false, |total: &mut u64, window| *total += window.count(), |n| n),
            |_| 0,
        )
    }

    /// Returns the difference that weights make to the counts, in millionths. Only used for blocks
    /// with weights.
    pub fn extras(&self) -> Found<i128> {
        let add = |total: &mut i128, window: WindowRef<'_>| {
            *total += window.extra(false).map_or(0, |extra| extra.events)
        };
        self.find(|l| &l.extras, Sections::COUNTS, || self.add_up(false, add, |n| n), |_| 0)
    }

    /// Values by window start.
    pub fn values(&self) -> Found<ValueTotal> {
        let wants = Wants { values: true, last: true, ..Wants::default() };
        let finish = |a: Accumulator| {
            let extra = a.extra.as_ref().map_or(0, |extra| extra.values);
            ValueTotal {
                count: a.value_count,
                extra,
                is_weighted: a.extra.is_some(),
                sum: a.sum,
                min: a.min,
                max: a.max,
                last: a.last,
            }
        };
        self.find(
            |l| &l.values,
            Sections::VALUES,
            || {
                self.add_up(
                    false,
                    |a: &mut Accumulator, window| add_window(a, window, wants),
                    finish,
                )
            },
            |_| 0,
        )
    }

    /// Users by window start, or of the whole block.
    pub fn users(&self) -> Found<Arc<IdentitySet>> {
        let add = |set: &mut Distinct, window: WindowRef<'_>| window.users().add_to(set);
        self.find(
            |l| &l.users,
            Sections::USERS,
            || self.add_up(self.is_whole(), add, |s| self.set(s)),
            |s| s.bytes(),
        )
    }

    /// Sessions by window start, or of the whole block.
    pub fn sessions(&self) -> Found<Arc<IdentitySet>> {
        let add = |set: &mut Distinct, window: WindowRef<'_>| window.sessions().add_to(set);
        self.find(
            |l| &l.sessions,
            Sections::SESSIONS,
            || self.add_up(self.is_whole(), add, |s| self.set(s)),
            |s| s.bytes(),
        )
    }

    /// Bins by window start, or of the whole block.
    pub fn quantiles(&self) -> Found<Arc<Quantiles>> {
        let add = |bins: &mut Quantiles, window: WindowRef<'_>| {
            if let Some(values) = window.values() {
                add_bins(bins, window, &values);
            }
        };
        let bytes = |bins: &Arc<Quantiles>| size_of::<Quantiles>() + bins.heap_bytes();
        self.find(
            |l| &l.quantiles,
            Sections::BINS,
            || self.add_up(self.is_whole(), add, Arc::new),
            bytes,
        )
    }

    fn set(&self, set: Distinct) -> Arc<IdentitySet> {
        let set = IdentitySet::of(set);
        Arc::new(if self.block.grain == Grain::Minute { set } else { set.lasting() })
    }

    fn is_whole(&self) -> bool {
        sketches_are_whole(self.block.grain)
    }

    fn find<T>(
        &self,
        slot: impl Fn(&Level) -> &Slot<T>,
        read: Sections,
        make: impl FnOnce() -> Totals<T>,
        bytes_behind: impl Fn(&T) -> usize,
    ) -> Found<T> {
        let derived = self.block.derived();
        derived.used.store(true, Ordering::Relaxed);
        let slot = slot(derived.level(self.classes.by));
        if let Some(kept) = &*slot.lock() {
            return Ok(kept.clone());
        }
        // Totals outlast any trust in a saved block. The sources of a new one are verified by the
        // next snapshot.
        self.block.sources.verify_sections(read, self.now.filter(|_| !self.block.is_saved()))?;
        // Computed without the lock. Two queries may do the same work, but nobody waits.
        let totals = make();
        let behind: usize = totals.entries.iter().map(|(_, total)| bytes_behind(total)).sum();
        let bytes = behind
            + totals.entries.capacity() * size_of::<(u32, T)>()
            + totals.ends.capacity() * size_of::<u32>();
        let used = self.budget.used_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let kept = Arc::new(CachedTotals { totals, bytes, budget: self.budget.clone() });
        if used <= self.budget.max_bytes {
            *slot.lock() = Some(kept.clone());
        } else {
            self.budget.short.store(true, Ordering::Relaxed);
        }
        Ok(kept)
    }

    fn add_up<A: Default, T>(
        &self,
        whole: bool,
        add: impl Fn(&mut A, WindowRef<'_>),
        finish: impl Fn(A) -> T,
    ) -> Totals<T> {
        let columns = self.block.columns();
        let mut totals = Totals { ends: Vec::new(), entries: Vec::new() };
        // For each class, its position among the classes of this start time, plus one.
        let mut position_of: Vec<u32> = Vec::new();
        let mut stretch: Vec<(u32, A)> = Vec::new();
        let starts = columns.starts.len();
        for at in 0..starts {
            for window in columns.windows_of(at) {
                // All keys of a block are keys of its shard.
                let Some(class) = self.classes.of(columns.keys[window].to_native()) else {
                    continue;
                };
                if position_of.len() <= class as usize {
                    position_of.resize(class as usize + 1, 0);
                }
                let position = &mut position_of[class as usize];
                if *position == 0 {
                    stretch.push((class, A::default()));
                    *position = stretch.len() as u32;
                }
                add(
                    &mut stretch[*position as usize - 1].1,
                    columns.window(window, columns.start_ms(at)),
                );
            }
            if !whole || at + 1 == starts {
                stretch.iter().for_each(|(class, _)| position_of[*class as usize] = 0);
                totals
                    .entries
                    .extend(stretch.drain(..).map(|(class, total)| (class, finish(total))));
                totals.ends.push(totals.entries.len() as u32);
            }
        }
        totals.entries.shrink_to_fit();
        totals
    }
}
