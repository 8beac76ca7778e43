//! Rebuilds the rows that one replica has lost, from the raw events of all shards.
//!
//! ```text
//! lost rows = rows of raw events up to each shard's border
//!           - rows that the replica still has  - rows that were on their way to it
//! ```
//!
//! The replica is pinned first, and then each shard says where its border is. So events may keep
//! arriving, also for the same days. Nothing goes through the log, because the other replicas have
//! not lost the same rows.

mod present;

use std::collections::BTreeMap;
use std::sync::Arc;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::parcel::Section;
use tallymesh_protocol::time::DAY_MS;

use super::blocks::{Block, BlockFile};
use super::kinds::{Kinds, Tables};
use super::lost::{LostRows, RebuiltRows};
use super::raw_rows::{RawRows, RawRowsQuery, Said, Slice, Target, Wanted};
use super::rows::{Received, pour};
use super::{Head, JourneyStore, Times, overlap, stretches, whole_days};
use present::Present;

/// Days are rebuilt together while the replica has no more than this many rows of them.
const BATCH_ROWS: u64 = if cfg!(test) { 32 } else { 1 << 21 };
/// Maximum memory for the rows of such a batch and for all rebuilt ones, in bytes.
const BYTES_MAX: usize = if cfg!(test) { 256 << 10 } else { 512 << 20 };
/// Number of slices that are read at the same time.
const SLICES_AT_ONCE: usize = 2;

/// Why a rebuild has ended without a result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RebuildStopped {
    /// It has to start again, for this reason.
    Busy(String),
    /// It would take more than this many bytes of memory.
    TooLarge(usize),
}

fn busy(why: &str) -> RebuildStopped {
    RebuildStopped::Busy(why.to_owned())
}

/// Where the events of a shard end whose rows count.
struct Border {
    next: u64,
    swapped_index: u64,
    /// The rows that the replica did not have yet, as a piece.
    on_their_way: Vec<u8>,
}

/// A rebuild under way. Call [`Self::step`] until it asks for nothing more.
pub struct RowsRebuild {
    target: Target,
    lost: LostRows,
    /// The replica as it was pinned.
    head: Head,
    tables: Tables,
    received: Vec<Arc<Received>>,
    files: Vec<Arc<BlockFile>>,
    last_removal: u64,
    /// Made once the borders are known, because they must follow the pin closely.
    kinds: Kinds,
    borders: Vec<Border>,
    /// The tenants and days that are still to do, and the ones in progress.
    batches: Vec<(String, Times)>,
    present: Option<Present>,
    slices: Vec<(ShardId, Slice)>,
    /// The slices whose answers the next step gets.
    asked: Vec<(ShardId, Slice)>,
    /// For each tenant, the time before which raw events may be missing.
    since_ms: BTreeMap<String, i64>,
    blocks: Vec<Arc<Block>>,
}

impl JourneyStore {
    /// Pins this store, which belongs to `shard` of `shards`, to rebuild its lost rows.
    ///
    /// # Errors
    /// [`RebuildStopped::Busy`] if the next snapshot may change them, or the last one has.
    pub fn rebuild(
        &self,
        lost: LostRows,
        shard: ShardId,
        shards: u16,
    ) -> Result<RowsRebuild, RebuildStopped> {
        if self.received.iter().any(|one| one.is_removal) || !lost.are_in(&self.files) {
            return Err(busy("journey rows are being rewritten"));
        }
        Ok(RowsRebuild {
            target: Target { shard: shard.0, shards },
            lost,
            head: self.head.clone(),
            tables: self.kinds.tables.clone(),
            received: self.received.clone(),
            files: self.files.clone(),
            last_removal: self.last_removal,
            kinds: Kinds::default(),
            borders: Vec::new(),
            batches: Vec::new(),
            present: None,
            slices: Vec::new(),
            asked: Vec::new(),
            since_ms: BTreeMap::new(),
            blocks: Vec::new(),
        })
    }
}

impl RowsRebuild {
    /// Leaves out tenants that no longer exist. Call it before the first step.
    pub fn retain_tenants(&mut self, exists: impl Fn(&str) -> bool) {
        if self.tables.extract_if(.., |tenant, _| !exists(tenant)).count() > 0 {
            let gaps = &mut self.lost.gaps;
            gaps.retain(|gap| gap.tenant.as_deref().is_none_or(&exists));
            gaps.iter_mut().filter(|gap| gap.tenant.is_none()).for_each(|gap| gap.rows = None);
        }
    }

    /// Takes the answers to the requests of the last step, in their order, and returns the next
    /// requests. The first step gets none.
    ///
    /// # Errors
    /// See [`RebuildStopped`].
    pub fn step(
        &mut self,
        answers: Vec<RawRows>,
    ) -> Result<Vec<(ShardId, RawRowsQuery)>, RebuildStopped> {
        let (generation, target) = (self.head.generation, self.target);
        let query = |wanted| RawRowsQuery { generation, target, wanted };
        let has_begun = !self.borders.is_empty();
        if !has_begun && answers.is_empty() {
            let received = |shard: u16| self.head.cursors.get(usize::from(shard)).copied();
            let border = |shard| Wanted::Border { received: received(shard).unwrap_or_default() };
            return Ok((0..target.shards).map(|at| (ShardId(at), query(border(at)))).collect());
        }
        let mut asked = std::mem::take(&mut self.asked).into_iter();
        answers.into_iter().try_for_each(|answer| self.take(asked.next(), answer))?;
        if !has_begun {
            self.kinds = Kinds::new(self.tables.clone());
            let days = |tenant: &String| {
                let days = stretches(self.gaps_of(tenant)).into_iter().map(whole_days);
                Vec::from_iter(days.map(|days| (tenant.clone(), days)))
            };
            self.batches = self.tables.keys().flat_map(days).collect();
        }
        while self.slices.is_empty() {
            self.blocks.extend(self.present.take().into_iter().flat_map(Present::finish));
            let Some((tenant, days)) = self.batches.pop() else { break };
            self.begin(tenant, days)?;
        }
        self.asked = self.slices.split_off(self.slices.len().saturating_sub(SLICES_AT_ONCE));
        let asked = self.asked.iter().cloned();
        Ok(asked.map(|(shard, slice)| (shard, query(Wanted::Slice(slice)))).collect())
    }

    /// Number of rows that have been rebuilt so far.
    pub fn rows(&self) -> u64 {
        let done = self.blocks.iter().map(|block| block.entry.rows);
        done.chain(self.present.as_ref().map(Present::rebuilt_rows)).sum()
    }

    fn take(
        &mut self,
        asked: Option<(ShardId, Slice)>,
        RawRows { said, piece }: RawRows,
    ) -> Result<(), RebuildStopped> {
        let invalid = || busy("the answer of a shard cannot be decoded");
        let sections = Section::all(&piece).ok_or_else(invalid)?;
        match (said, asked, &mut self.present) {
            (Said::Busy(why), ..) => return Err(RebuildStopped::Busy(why)),
            (Said::Border { next, swapped_index }, None, None) => {
                self.borders.push(Border { next, swapped_index, on_their_way: piece });
            }
            (Said::TooLarge { times }, Some((shard, slice)), _) => {
                self.slices.extend(slice.divide(times).into_iter().map(|part| (shard, part)));
            }
            (Said::Rows { since_ms }, Some((_, slice)), Some(present)) => {
                sections.iter().for_each(|section| present.subtract_from(section, &self.kinds));
                let known = self.since_ms.entry(slice.tenant).or_insert(i64::MIN);
                *known = since_ms.map_or(*known, |since_ms| since_ms.max(*known));
            }
            _ => return Err(invalid()),
        }
        self.check_memory(self.present.as_ref())
    }

    fn check_memory(&self, present: Option<&Present>) -> Result<(), RebuildStopped> {
        let done = self.blocks.iter().map(|block| block.entry.bytes as usize);
        let bytes: usize = done.chain(present.map(Present::bytes)).sum();
        if bytes > BYTES_MAX { Err(RebuildStopped::TooLarge(BYTES_MAX)) } else { Ok(()) }
    }

    /// The times of which a tenant may have lost rows that have not expired.
    fn gaps_of(&self, tenant: &str) -> impl Iterator<Item = Times> {
        let own_ms = self.tables.get(tenant).map_or(i64::MAX, |table| table.gone_ms);
        let gaps = self.lost.gaps.iter();
        gaps.filter(move |gap| gap.tenant.as_ref().is_none_or(|own| own == tenant))
            .map(move |gap| (gap.times.0.max(own_ms).max(self.head.gone_ms), gap.times.1))
            .filter(|(from_ms, to_ms)| from_ms <= to_ms)
    }

    /// Collects what the replica has of some days, and lists the slices to compare that with. Too
    /// many days are divided instead.
    fn begin(&mut self, tenant: String, days: Times) -> Result<(), RebuildStopped> {
        let is_needed = |block: &&Arc<Block>| {
            block.entry.tenant == tenant
                && overlap(block.entry.times, days)
                && !self.lost.has_block(block)
        };
        let blocks = self.files.iter().flat_map(|file| file.blocks.iter().flatten());
        let blocks = Vec::from_iter(blocks.filter(is_needed));
        let middle_ms = whole_days((days.0.midpoint(days.1), 0)).0.max(days.0 + DAY_MS);
        if middle_ms < days.1 && blocks.iter().map(|block| block.size()).sum::<u64>() > BATCH_ROWS {
            let halves = [(days.0, middle_ms - 1), (middle_ms, days.1)];
            self.batches.extend(halves.map(|half| (tenant.clone(), half)));
            return Ok(());
        }
        // The rows of such a file would come back twice if it were put back later.
        let more_damage = || busy("more journey rows were found damaged");
        let is_unread = |file: &Arc<BlockFile>| {
            file.blocks.is_none() && file.is_damaged() && !self.lost.has_file(file)
        };
        if self.files.iter().any(|file| is_unread(file) && overlap(file.entry.times(), days)) {
            return Err(more_damage());
        }
        let gaps = stretches(self.gaps_of(&tenant).filter(|gap| overlap(*gap, days)));
        let mut present = Present::new(tenant.clone(), days, gaps);
        for block in blocks {
            pour(&block.run().ok_or_else(more_damage)?.1, &mut present);
            self.check_memory(Some(&present))?;
        }
        let received = self.received.iter().filter(|one| one.tenant == tenant);
        received.for_each(|one| one.pour(&mut present));
        for (shard, border) in (0..).map(ShardId).zip(&self.borders) {
            let sections = Section::all(&border.on_their_way).into_iter().flatten();
            sections.for_each(|section| present.add(&section, &self.kinds));
            let (numbers, swapped_index) = (0..border.next, border.swapped_index);
            let slice = Slice { tenant: tenant.clone(), times: days, numbers, swapped_index };
            self.slices.push((shard, slice));
        }
        self.present = Some(present.sorted());
        Ok(())
    }

    /// Returns the result, after a step has asked for nothing more.
    pub fn finish(self) -> RebuiltRows {
        let missing = if self.has_all_by_number() { Vec::new() } else { self.missing() };
        let Self { lost, blocks, last_removal, .. } = self;
        RebuiltRows { lost, blocks, missing, last_removal: Some(last_removal) }
    }

    /// Whether as many rows and links were rebuilt as were lost. Then all are, even if other raw
    /// events of their time are gone, as is usual for an import of old events.
    fn has_all_by_number(&self) -> bool {
        let gaps = || self.lost.gaps.iter();
        // Rows that were given up earlier have come back too, and spoil the numbers.
        let mut given_up = self.files.iter().filter(|file| file.entry.is_given_up);
        let is_near = |file: &Arc<BlockFile>| {
            gaps().any(|gap| overlap(whole_days(gap.times), file.entry.times()))
        };
        let links = self.blocks.iter().map(|block| block.entry.links).sum();
        gaps().map(|gap| gap.rows).sum::<Option<u64>>() == Some(self.rows())
            && gaps().map(|gap| gap.links).sum::<Option<u64>>() == Some(links)
            && !given_up.any(is_near)
    }

    /// The times of which raw events may lack rows or links.
    fn missing(&self) -> Vec<Times> {
        let before_raw_events = self.since_ms.iter().flat_map(|(tenant, since_ms)| {
            let gaps = self.gaps_of(tenant).filter(move |(from_ms, _)| from_ms < since_ms);
            gaps.map(move |(from_ms, to_ms)| (from_ms, to_ms.min(since_ms - 1)))
        });
        let missing = stretches(before_raw_events);
        // Shards do not know of every raw event that they lack.
        if missing.is_empty() && self.rows_expected().is_some_and(|rows| self.rows() < rows) {
            return stretches(self.lost.gaps.iter().map(|gap| gap.times));
        }
        missing
    }

    /// The number of rows that were lost. `None` if it is not known, or some may have expired.
    fn rows_expected(&self) -> Option<u64> {
        let kinds = self.tables.values().flat_map(|table| table.all.iter());
        let own = self.tables.values().map(|table| table.gone_ms);
        let gone_ms = kinds.map(|kind| kind.gone_ms).chain(own).fold(self.head.gone_ms, i64::max);
        self.lost.gaps.iter().map(|gap| gap.rows.filter(|_| gap.times.0 >= gone_ms)).sum()
    }
}
