//! Turns received rows into blocks, merges small blocks, and rewrites those with rows that were
//! deleted or have expired. This is part of writing a snapshot, so it never delays an entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tallymesh_protocol::time::{DAY_MS, HOUR_MS};

use super::blocks::{Block, BlockFile, Period};
use super::kinds::{Table, Tables};
use super::origin::ERASED_MAX;
use super::pack::{Days, Packer, SHARED_DAYS};
use super::removals::{Removals, Sieve};
use super::rows::{Received, pour};
use crate::StorageError;
use crate::disk::MAPPED_BYTES_ABOVE;
use crate::files::ImmutableFiles;

/// This many blocks of about the same size are merged, so a row is rewritten only a few times. The
/// sizes below count links as rows.
const MERGED_AT_ONCE: usize = 8;
/// A block with this many rows is not merged any further.
const FULL_ROWS: u64 = 1 << 19;
/// Maximum number of rows in a merge. Each takes 24 bytes of memory meanwhile.
const MERGE_ROWS_MAX: u64 = 1 << 20;
/// No further merge begins once a snapshot has merged this many rows. The log grows meanwhile.
const SNAPSHOT_ROWS_MAX: u64 = 1 << 23;
/// When no more rows are expected for a period, its blocks become one, unless the largest is more
/// than this many times as large as the others together.
const SETTLED_RATIO_MAX: u64 = 4;
/// Small files may be held in memory. They are joined when there are more than this many, or when
/// together they are large enough to be mapped twice over.
const SMALL_FILES_MAX: usize = 8;

/// What a snapshot starts from.
pub(super) struct Compaction<'a> {
    pub files: &'a [Arc<BlockFile>],
    pub received: &'a [Arc<Received>],
    pub tables: &'a Tables,
    /// The tables of the last snapshot, whose retention the blocks reflect.
    pub saved_tables: Option<&'a Tables>,
    pub gone_ms: i64,
    pub now_ms: i64,
    /// Whether no more rows are expected soon, for any period.
    pub is_quiet: bool,
}

/// A block of the last snapshot, and its file.
type OldBlock<'a> = (&'a Arc<Block>, &'a BlockFile);

impl Compaction<'_> {
    /// Returns the files of the new snapshot.
    ///
    /// # Errors
    /// I/O errors.
    pub fn run(&self, files: &mut dyn ImmutableFiles) -> Result<Vec<Arc<BlockFile>>, StorageError> {
        let mut packer = Packer::new(files);
        let mut by_tenant = BTreeMap::<&str, Vec<OldBlock<'_>>>::new();
        for file in self.files {
            for block in file.blocks.iter().flatten() {
                by_tenant.entry(&block.entry.tenant).or_default().push((block, file));
            }
        }
        let mut merged_rows = 0;
        for (tenant, table) in self.tables {
            let old = by_tenant.remove(tenant.as_str()).unwrap_or_default();
            self.of_tenant(tenant, table, old, &mut merged_rows, &mut packer)?;
        }
        let is_small = |file: &BlockFile| {
            file.entry.file.bytes <= MAPPED_BYTES_ABOVE && !file.entry.is_lost && !file.is_damaged()
        };
        let small = || self.files.iter().filter(|file| is_small(file));
        let joins_small = small().count() > SMALL_FILES_MAX
            || small().map(|file| file.entry.file.bytes).sum::<u64>() > 2 * MAPPED_BYTES_ABOVE;
        let mut kept = Vec::new();
        for file in self.files.iter().filter(|file| file.entry.to_ms >= self.gone_ms) {
            let has_changed = (file.blocks.iter().flatten())
                .map(Arc::as_ptr)
                .any(|block| packer.dropped.contains(&block) || packer.outdated.contains(&block));
            // It may be readable later, and would then bring deleted rows back.
            let is_outdated = (file.entry.is_lost && !file.entry.is_placeholder())
                || packer.outdated_files.contains(&Arc::as_ptr(file));
            let is_given_up = file.marks.is_given_up.load(Ordering::Relaxed);
            let is_joined = joins_small && is_small(file) && packer.is_intact(file);
            if has_changed || is_outdated || is_given_up || is_joined {
                packer.replace(file, is_given_up)?;
            } else {
                kept.push(file.clone());
            }
        }
        let mut room = ERASED_MAX;
        let up_to_date =
            |file: Arc<BlockFile>| file.after(self.received, &mut room).map_or(file, Arc::new);
        Ok(kept.into_iter().chain(packer.finish()?).map(up_to_date).collect())
    }

    fn of_tenant(
        &self,
        tenant: &str,
        table: &Table,
        old: Vec<OldBlock<'_>>,
        merged_rows: &mut u64,
        packer: &mut Packer<'_>,
    ) -> Result<(), StorageError> {
        let mut pending = Removals::of(tenant, self.received);
        let (gone_ms, removals) = (self.gone_ms.max(table.gone_ms), &mut pending);
        let lapsed = lapsed(self.saved_tables.and_then(|saved| saved.get(tenant)), table);
        let unread = self.files.iter().filter(|file| file.blocks.is_none() && !file.entry.is_lost);
        let touched = unread.filter(|file| removals.may_touch(file.entry.times()));
        packer.outdated_files.extend(touched.map(Arc::as_ptr));
        // For each period, its blocks, each with its file unless it is new.
        let mut periods = BTreeMap::<Period, Vec<(Arc<Block>, Option<&BlockFile>)>>::new();
        for (block, file) in old {
            let (from_ms, to_ms) = block.entry.times;
            let is_behind =
                block.was_passed_over() && table.all.iter().any(|kind| from_ms < kind.gone_ms);
            let has_expired = is_behind
                || from_ms < gone_ms
                || lapsed.iter().any(|own| from_ms < own.1 && to_ms >= own.0);
            let may_lose_rows = removals.may_touch(block.entry.times);
            let may_change = has_expired || may_lose_rows;
            // Retention can wait for the disk to recover, but a deletion cannot.
            if has_expired && !may_lose_rows && !block.can_leave_file() {
                block.pass_over();
                continue;
            }
            if to_ms < gone_ms {
                packer.dropped.insert(Arc::as_ptr(block));
                continue;
            }
            let run = may_change.then(|| block.run()).flatten();
            if may_lose_rows && run.is_none() {
                packer.outdated.insert(Arc::as_ptr(block));
            } else if let Some(run) = run.filter(|run| has_expired || removals.touches(&run.1)) {
                let mut days = Days::default();
                pour(&run.1, &mut Sieve { to: &mut days, removals, table, gone_ms, order: 0 });
                packer.dropped.insert(Arc::as_ptr(block));
                packer.add(days.into_blocks(tenant))?;
            } else if !file.is_damaged() {
                periods.entry(block.entry.period).or_default().push((block.clone(), Some(file)));
            }
        }
        let mut days = Days::default();
        for one in self.received.iter().filter(|one| !one.is_removal && one.tenant == tenant) {
            one.pour(&mut Sieve { to: &mut days, removals, table, gone_ms, order: one.order });
        }
        pending.finish(gone_ms, &mut days);
        for block in days.into_blocks(tenant) {
            periods.entry(block.entry.period).or_default().push((block, None));
        }
        for (period, mut blocks) in periods {
            let is_over = match period {
                Period::Day(day) => (day + 1) * DAY_MS + HOUR_MS < self.now_ms,
                Period::Days(days) => (days + 1) * SHARED_DAYS * DAY_MS + HOUR_MS < self.now_ms,
            };
            let is_settled =
                self.is_quiet || (is_over && blocks.iter().all(|(_, file)| file.is_some()));
            blocks.sort_by_key(|(block, _)| block.size());
            let sizes: Vec<u64> = blocks.iter().map(|(block, _)| block.size()).collect();
            let chosen =
                if *merged_rows < SNAPSHOT_ROWS_MAX { choose(&sizes, is_settled) } else { 0..0 };
            // A damaged file stays as it is, so that it can still be put back.
            let runs = blocks[chosen.clone()].iter().map(|(block, file)| {
                file.is_none_or(|file| packer.is_intact(file)).then(|| block.run()).flatten()
            });
            if let Some(runs) = runs.collect::<Option<Vec<_>>>() {
                let mut days = Days::default();
                runs.into_iter().for_each(|run| pour(&run.1, &mut days));
                for (block, file) in blocks.drain(chosen) {
                    *merged_rows += block.size();
                    packer.dropped.extend(file.map(|_| Arc::as_ptr(&block)));
                }
                packer.add(days.into_blocks(tenant))?;
            }
            let new = blocks.into_iter().filter(|(_, file)| file.is_none());
            packer.add(new.map(|(block, _)| block))?;
        }
        Ok(())
    }
}

/// The ranges of time in which rows of some names have expired since the last snapshot.
fn lapsed(saved: Option<&Table>, table: &Table) -> BTreeSet<(i64, i64)> {
    let both = saved.into_iter().flat_map(|saved| saved.all.iter().zip(table.all.iter()));
    both.map(|(then, now)| (then.gone_ms, now.gone_ms)).filter(|(then, now)| then < now).collect()
}

/// Chooses the blocks of a period to merge, given their sizes in ascending order.
fn choose(sizes: &[u64], is_settled: bool) -> std::ops::Range<usize> {
    let sizes = &sizes[..sizes.partition_point(|size| *size < FULL_ROWS)];
    let fitting = |begin: usize, end: usize| {
        let sums = sizes[begin..end].iter().scan(0, |sum, size| {
            *sum += size;
            Some(*sum)
        });
        begin..begin + sums.take_while(|sum| *sum <= MERGE_ROWS_MAX).count()
    };
    if is_settled {
        let is_worthwhile = |end: &usize| {
            sizes[end - 1] <= SETTLED_RATIO_MAX * sizes[..end - 1].iter().sum::<u64>()
        };
        if let Some(end) = (2..=fitting(0, sizes.len()).end).rev().find(is_worthwhile) {
            return 0..end;
        }
    }
    let level = |size: &u64| size.max(&1).ilog(MERGED_AT_ONCE as u64);
    let mut begin = 0;
    for same in sizes.chunk_by(|one, next| level(one) == level(next)) {
        if same.len() >= MERGED_AT_ONCE {
            return fitting(begin, begin + same.len());
        }
        begin += same.len();
    }
    0..0
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use tallymesh_journeys::RunBuilder;
    use tallymesh_protocol::key::{MetricKind, encode_key};
    use tallymesh_protocol::parcel::Section;

    use super::super::kinds::Kinds;
    use super::super::{Head, Times};
    use super::*;
    use crate::disk::RealDisk;
    use crate::files::ShardFiles;

    const DAY: i64 = 20_454;

    /// A mapped file with two blocks of the same day, one after the other in time.
    struct Saved {
        files: ShardFiles,
        old: Arc<BlockFile>,
        on_disk: std::fs::File,
        _dir: tempfile::TempDir,
    }

    impl Saved {
        fn new() -> Self {
            let block = |first: u64| {
                let mut rows = RunBuilder::default();
                for n in first..first + 40_000 {
                    let person = n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 2;
                    rows.push(person, false, DAY * DAY_MS + n as i64, 0);
                }
                Arc::new(Block::new("default", Period::Day(DAY), rows.build()))
            };
            let dir = tempfile::tempdir().expect("a directory");
            let mut files = ShardFiles::open(Arc::new(RealDisk), dir.path()).expect("opens");
            let old = BlockFile::write(&[block(1), block(50_000)], &mut files).expect("writes");
            assert!(files.is_mapped(&old.entry.file));
            let path = dir.path().join(&old.entry.file.name);
            let on_disk = std::fs::File::options().read(true).write(true).open(path);
            Self { files, old: Arc::new(old), on_disk: on_disk.expect("opens"), _dir: dir }
        }

        fn block(&self, at: usize) -> &Block {
            &self.old.blocks.as_ref().expect("can be read")[at]
        }

        /// Compacts as if no more rows were expected.
        fn compact(&mut self, gone_ms: i64, received: &[Arc<Received>]) -> Vec<Arc<BlockFile>> {
            let compaction = Compaction {
                files: std::slice::from_ref(&self.old),
                received,
                tables: &Tables::from([("default".to_owned(), Table::default())]),
                saved_tables: None,
                gone_ms,
                now_ms: DAY * DAY_MS,
                is_quiet: true,
            };
            compaction.run(&mut self.files).expect("writes")
        }

        /// Returns the rows that are left after an erasure, and the times of those that are lost.
        fn after_an_erasure(&mut self) -> (u64, Vec<Times>) {
            let section = Section {
                tenant: "default",
                erased: vec![7],
                keys: Vec::new(),
                rows: &[],
                links: &[],
            };
            let removal = Received::new(&mut Head::default(), &mut Kinds::default(), section, true);
            let new = self.compact(0, &[Arc::new(removal)]);
            assert!(new.iter().all(|new| new.entry.file != self.old.entry.file));
            let lost = new.iter().filter(|new| new.entry.is_placeholder() && new.is_damaged());
            let rows = new.iter().map(|new| new.entry.rows).sum();
            (rows, lost.map(|new| new.entry.times()).collect())
        }

        fn stays(&mut self, gone_ms: i64) -> bool {
            matches!(&self.compact(gone_ms, &[])[..], [new] if Arc::ptr_eq(new, &self.old))
        }
    }

    #[test]
    fn a_block_that_was_damaged_after_its_first_read_is_not_merged() {
        let mut saved = Saved::new();
        assert!(saved.block(0).run().is_some());
        let (at, mut byte) = (saved.old.entry.file.bytes / 4, [0]);
        saved.on_disk.read_exact_at(&mut byte, at).expect("reads");
        saved.on_disk.write_all_at(&[byte[0] ^ 1], at).expect("writes");
        assert!(saved.stays(0) && saved.old.is_damaged());
        assert_eq!(saved.old.damaged_times(), saved.block(0).entry.times);
        assert_eq!(saved.after_an_erasure(), (40_000, vec![saved.block(0).entry.times]));
        saved.on_disk.write_all_at(&byte, at).expect("writes");
        assert!(saved.block(0).run().is_none(), "the disk is not trusted again");
    }

    #[test]
    fn a_merge_leaves_a_file_alone_whose_other_block_is_damaged() {
        let mut saved = Saved::new();
        let blocks = [DAY, DAY, DAY + 1].map(|day| {
            let mut rows = RunBuilder::default();
            rows.push(1, false, day * DAY_MS, 0);
            Arc::new(Block::new("default", Period::Day(day), rows.build()))
        });
        let entry = BlockFile::write(&blocks, &mut saved.files).expect("writes").entry;
        let path = saved.files.dir().join(&entry.file.name);
        let mut content = std::fs::read(&path).expect("reads");
        *content.last_mut().expect("is not empty") ^= 1;
        std::fs::write(path, content).expect("writes");
        saved.old = Arc::new(BlockFile::open(entry, &saved.files).expect("opens"));
        assert!(saved.stays(0) && saved.old.is_damaged());
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_that_the_disk_cannot_read_stays_until_it_expires_or_misses_a_deletion() {
        let (mut saved, now) = (Saved::new(), Some(std::time::Duration::ZERO));
        assert!(saved.block(1).run_at(now).is_some());
        let mut content = vec![0; saved.old.entry.file.bytes as usize];
        saved.on_disk.read_exact_at(&mut content, 0).expect("reads");
        saved.on_disk.set_len(content.len() as u64 / 4 * 3).expect("truncates");
        assert!(saved.block(1).run().is_none() && saved.block(1).run_at(now).is_none());

        // The second block would have to be copied once the first has expired.
        assert!(saved.stays(0) && saved.stays(DAY * DAY_MS + 45_000));
        assert!(saved.compact((DAY + 1) * DAY_MS, &[]).is_empty());
        assert_eq!(saved.after_an_erasure(), (40_000, vec![saved.block(1).entry.times]));

        saved.on_disk.write_all_at(&content, 0).expect("writes");
        assert!(saved.block(1).run().is_some(), "the fault has passed");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_retention_of_a_name_returns_to_blocks_that_it_could_not_read() {
        let (mut saved, mut key) = (Saved::new(), Vec::new());
        encode_key(&mut key, MetricKind::Default, "default", "view", []);
        let mut kinds = Kinds::default();
        kinds.admit("default");
        kinds.number("default", &key, DAY * DAY_MS);
        let (before, mut after) = (kinds.tables.clone(), kinds.tables);
        Arc::make_mut(&mut after.get_mut("default").expect("a table").all)[0].gone_ms = i64::MAX;
        let path = saved.files.dir().join(&saved.old.entry.file.name);
        let content = std::fs::read(path).expect("reads");
        let mut compact = |saved_tables| {
            let compaction = Compaction {
                files: std::slice::from_ref(&saved.old),
                received: &[],
                tables: &after,
                saved_tables,
                gone_ms: 0,
                now_ms: DAY * DAY_MS,
                is_quiet: false,
            };
            compaction.run(&mut saved.files).expect("writes").len()
        };
        saved.on_disk.set_len(0).expect("truncates");
        assert_eq!(compact(Some(&before)), 1);
        saved.on_disk.write_all_at(&content, 0).expect("writes");
        assert_eq!(compact(Some(&after)), 0);
        let blocks = saved.old.blocks.as_ref().expect("can be read");
        let copy = BlockFile::write(blocks, &mut saved.files).expect("writes");
        assert!(copy.blocks.iter().flatten().all(|block| block.was_passed_over()));
    }

    #[test]
    fn a_row_is_rewritten_a_few_times_and_a_period_has_few_blocks() {
        let (mut sizes, mut rewritten, mut most) = (Vec::new(), 0, 0);
        let merge = |sizes: &mut Vec<u64>, is_settled| {
            sizes.sort_unstable();
            let merged: u64 = sizes.drain(choose(sizes, is_settled)).sum();
            sizes.extend((merged > 0).then_some(merged));
            merged
        };
        for _ in 0..1_000 {
            sizes.push(5_000);
            rewritten += merge(&mut sizes, false);
            most = most.max(sizes.len());
        }
        assert!(rewritten <= 3 * 5_000_000 && most < 30, "{rewritten} rows, {most} blocks");
        let mut late = vec![100_000, 3, 2];
        assert_eq!((merge(&mut late, true), merge(&mut late, true)), (5, 0), "not the large one");
    }
}
