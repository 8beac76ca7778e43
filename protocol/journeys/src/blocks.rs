//! Merges the runs of one day from all shards into a larger run, a `Block`, and caches it. Like
//! every run, a block is sorted by person, so a query reads it from start to end and finds all rows
//! of a person side by side.
//!
//! A block replaces exactly the runs that it was merged from. Late events arrive in runs of their
//! own. If a query lacks one of the runs, for example because its events expired, were deleted, or
//! moved to another leader, the query ignores the block.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError, Weak};

use hashbrown::HashMap;

use crate::run::{Run, RunBuilder};
use crate::{Meaning, Source};

const DAY_MS: i64 = 86_400_000;
/// Minimum number of rows of a block.
const ROWS_MIN: usize = crate::people::LARGE_ROWS;
/// Maximum number of rows of a block. Merging takes 16 bytes of memory for each.
const ROWS_MAX: usize = 1 << 22;

/// A block that was not used by this many queries in a row may be evicted for a new one.
const QUERIES_KEPT: u64 = 100;

struct Block {
    members: Vec<Weak<Run>>,
    /// Maps each row kind of the merged run to the index of the original run and the kind's number
    /// in that run.
    kinds: Vec<(u32, u32)>,
    run: Arc<Run>,
    /// The number of the last query that used this block.
    used: AtomicU64,
}

/// The cache of blocks; see the module documentation.
#[derive(Default)]
pub struct Blocks {
    all: Mutex<Vec<Arc<Block>>>,
    queries: AtomicU64,
    /// Held while blocks are merged.
    making: Mutex<()>,
}

/// Groups of runs to merge into blocks, once the query has been answered.
#[derive(Default)]
pub struct ToJoin(Vec<Vec<Source>>);

impl ToJoin {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Blocks {
    fn lock(&self) -> MutexGuard<'_, Vec<Arc<Block>>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Memory used, in bytes.
    pub fn bytes(&self) -> usize {
        self.lock().iter().map(|block| block.bytes()).sum()
    }

    /// Substitutes cached blocks that overlap the time range for the runs that they were merged
    /// from. `sources` are all runs of the tenant, including those outside the range.
    pub fn stand_in(
        &self,
        sources: Vec<Source>,
        from_ms: i64,
        to_ms: i64,
    ) -> (Vec<Source>, ToJoin) {
        let query = self.queries.fetch_add(1, Ordering::Relaxed) + 1;
        let blocks = self.lock().clone();
        let places: HashMap<*const Run, usize> =
            sources.iter().enumerate().map(|(at, source)| (Arc::as_ptr(&source.run), at)).collect();
        let (mut is_in_block, mut found, mut days) =
            (vec![false; sources.len()], Vec::new(), BTreeMap::<i64, Day>::new());
        for block in blocks.iter().filter(|block| block.run.is_of(from_ms, to_ms)) {
            let members: Option<Vec<usize>> =
                block.members.iter().map(|run| places.get(&run.as_ptr()).copied()).collect();
            let Some(members) =
                members.filter(|members| !members.iter().any(|at| is_in_block[*at]))
            else {
                continue;
            };
            members.iter().for_each(|at| is_in_block[*at] = true);
            block.used.store(query, Ordering::Relaxed);
            let meaning = |(member, kind): &(u32, u32)| -> Meaning {
                let source = &sources[*members.get(*member as usize)?];
                source.meanings.get(*kind as usize).copied().flatten()
            };
            found.push(Source {
                run: block.run.clone(),
                meanings: block.kinds.iter().map(meaning).collect(),
                members: members.iter().map(|at| sources[*at].run.clone()).collect(),
                ..Source::default()
            });
            days.entry(day_of(&block.run)).or_default().blocks.push((block.run.rows(), members));
        }
        for (at, source) in sources.iter().enumerate().filter(|(at, _)| !is_in_block[*at]) {
            if source.run.is_of(from_ms, to_ms) {
                if source.is_final {
                    days.entry(day_of(&source.run))
                        .or_default()
                        .single
                        .push((source.run.rows(), at));
                }
                found.push(source.clone());
            }
        }
        let groups = days.into_values().flat_map(Day::groups);
        let to_join =
            groups.map(|group| group.into_iter().map(|at| sources[at].clone()).collect()).collect();
        (found, ToJoin(to_join))
    }

    /// Evicts blocks, least recently used first, until they fit into `bytes_max`.
    pub fn shrink(&self, bytes_max: usize) {
        self.drop_until(0, bytes_max, &|_| false);
    }

    /// Merges runs into blocks, if there is memory for them. Returns at once if another thread is
    /// already merging.
    pub fn join(&self, ToJoin(groups): ToJoin, bytes_max: usize) {
        let _making = match self.making.try_lock() {
            Ok(making) => making,
            Err(TryLockError::Poisoned(making)) => making.into_inner(),
            Err(TryLockError::WouldBlock) => return,
        };
        for group in groups {
            let expected: usize = group.iter().map(|source| source.run.bytes()).sum();
            let query = self.queries.load(Ordering::Relaxed);
            // Keep recently used blocks. Otherwise frequent queries would keep evicting each
            // other's blocks.
            let is_needed =
                |block: &Block| block.used.load(Ordering::Relaxed) + QUERIES_KEPT >= query;
            if self.drop_until(expected, bytes_max, &is_needed) {
                let block = Arc::new(Block::of(&group, query));
                let mut all = self.lock();
                // Drops the smaller blocks that contain any of the same runs.
                all.retain(|old| {
                    !old.members.iter().any(|run| block.members.iter().any(|own| own.ptr_eq(run)))
                });
                all.push(block);
            }
        }
    }

    /// Evicts blocks until `more` bytes fit. Returns false if that would evict one that is needed.
    fn drop_until(
        &self,
        more: usize,
        bytes_max: usize,
        is_needed: &dyn Fn(&Block) -> bool,
    ) -> bool {
        let mut all = self.lock();
        all.retain(|block| block.members.iter().all(|run| run.strong_count() > 0));
        all.sort_by_key(|block| std::cmp::Reverse(block.used.load(Ordering::Relaxed)));
        let mut bytes = more + all.iter().map(|block| block.bytes()).sum::<usize>();
        while bytes > bytes_max {
            let Some(last) = all.pop_if(|block| !is_needed(block)) else { return false };
            bytes -= last.bytes();
        }
        true
    }
}

fn day_of(run: &Run) -> i64 {
    run.times().1.div_euclid(DAY_MS)
}

/// The blocks and single runs of one day, each with its number of rows.
#[derive(Default)]
struct Day {
    blocks: Vec<(usize, Vec<usize>)>,
    single: Vec<(usize, usize)>,
}

impl Day {
    /// Chooses the runs to merge. A block is merged again once the new rows amount to half of its
    /// size. This keeps the number of blocks low without copying a row often.
    fn groups(self) -> Vec<Vec<usize>> {
        let Self { mut blocks, single } = self;
        let (mut groups, mut group, mut rows) = (Vec::new(), Vec::new(), 0);
        for (more, at) in single {
            if rows + more > ROWS_MAX {
                groups.push(std::mem::take(&mut group));
                rows = 0;
            }
            group.push(at);
            rows += more;
        }
        if rows >= ROWS_MIN {
            blocks.sort_unstable_by_key(|(rows, _)| *rows);
            for (more, members) in blocks {
                if more > 2 * rows || rows + more > ROWS_MAX {
                    break;
                }
                group.extend(members);
                rows += more;
            }
            groups.push(group);
        }
        groups.retain(|group| group.len() > 1);
        groups
    }
}

impl Block {
    fn bytes(&self) -> usize {
        self.run.bytes() + size_of_val(&self.kinds[..]) + size_of_val(&self.members[..])
    }

    fn of(group: &[Source], query: u64) -> Self {
        let (mut run, mut kinds, mut numbers) = (
            RunBuilder::with_room(group.iter().map(|source| source.run.rows()).sum()),
            Vec::new(),
            HashMap::new(),
        );
        for (member, source) in group.iter().enumerate() {
            // Runs of the same shard share one table of row kinds.
            let table = source.meanings.as_ptr();
            let mut number = |kind: u32| {
                Some(*numbers.entry((table, kind)).or_insert_with(|| {
                    kinds.push((member as u32, kind));
                    kinds.len() as u32 - 1
                }))
            };
            run.take_in(&source.run, 0, u64::MAX, &mut number);
        }
        let members = group.iter().map(|source| Arc::downgrade(&source.run)).collect();
        Self { members, kinds, run: Arc::new(run.build()), used: AtomicU64::new(query) }
    }
}
