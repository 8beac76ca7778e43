//! Selects the blocks to move into history files, and sorts their windows as files need them.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_protocol::aggregate::{Accumulator, IdentitySet, Wants, coupon_of};
use tallymesh_protocol::history::{LEAVING_PARTITIONS_MAX, LeavingBlocks, Move};
use tallymesh_protocol::key::{KeyView, MetricKind};
use tallymesh_protocol::limits::WINDOW_EXACT_ENTRIES_MAX;
use tallymesh_protocol::time::{Grain, HOUR_MS, month_of};

use super::{FileKeys, fingerprint};
use crate::windows::WindowStore;
use crate::windows::block::add::add_window;
use crate::windows::block::columns::Identities;
use crate::windows::block::{Block, WindowRef};
use crate::windows::partition::{Partition, Stored};
use crate::windows::rewrite::without;
use crate::windows::scan::{ALL, WindowRow};

/// Maximum total size of the blocks that are moved together, in bytes, unless a single block is
/// larger. Sorting their windows takes up to five times as much memory.
const LEAVING_BYTES_MAX: u64 = 8 << 20;
/// Closed blocks stay in memory until their size reaches the budget divided by this number, so that
/// files are few and reasonably large.
const LEAVING_SHARE: u64 = 16;
/// A partition of daily windows covers a month. To free its keys earlier, it can be moved once
/// nothing has been written to it for this long.
const QUIET_MS: i64 = HOUR_MS;
/// Late events may never leave it quiet for so long. It is therefore also moved once for each new
/// day, and whenever it has this many windows, so that a few events do not make a file each.
const UNQUIET_WINDOWS_MIN: usize = 1_024;
/// Number of windows that are fetched into the processor's cache together.
const FETCHED_WINDOWS: usize = 64;

/// Blocks that can be moved, at one log index.
pub struct Leaving {
    pub grain: Grain,
    partitions: Vec<LeavingBlocks>,
    blocks: Vec<Arc<Block>>,
}

/// The windows of one tenant and month.
pub struct LeavingFile {
    pub tenant: String,
    pub keys: FileKeys,
    pub windows: Range<usize>,
}

/// All windows to move, sorted by file, metric, time and key.
pub struct LeavingFiles<'a> {
    blocks: &'a [Arc<Block>],
    places: Vec<Place>,
    pub files: Vec<LeavingFile>,
}

/// Locates the part of a window that one block holds, and gives its sort position in the output
/// files.
struct Place {
    file: u32,
    metric: u32,
    start_ms: i64,
    /// Position of the key among those of its file.
    key: u32,
    block: u32,
    window: u32,
}

impl WindowStore {
    /// Selects the blocks to move so that the remaining ones take at most `bytes_max`: the oldest
    /// blocks of the finest grain that has enough of them. Late blocks for times that were already
    /// moved go into separate files, once there are enough for a file; otherwise each file would
    /// span all of history and every query would have to open it. Everything that began before
    /// `before_ms` can be moved even if there is enough memory. Returns `None` if too little is
    /// closed yet; then [`Self::leaving_early`] may find more.
    pub fn leaving(&self, bytes_max: u64, before_ms: Option<i64>) -> Option<Leaving> {
        let bytes = self.block_bytes();
        let enough = (bytes_max / LEAVING_SHARE).clamp(1, LEAVING_BYTES_MAX);
        let kinds = || Grain::ALL.into_iter().flat_map(|grain| [(grain, false), (grain, true)]);
        let over = (bytes > bytes_max).then(|| {
            let wanted = (bytes - bytes_max + enough).min(LEAVING_BYTES_MAX);
            kinds().find_map(|(grain, late)| self.leaving_of(grain, late, enough..wanted, None))
        });
        let old = || {
            let before_ms = before_ms?;
            kinds().find_map(|(grain, late)| {
                self.leaving_of(grain, late, 1..LEAVING_BYTES_MAX, Some(before_ms))
            })
        };
        over.flatten().or_else(old)
    }

    /// Size of all blocks, in bytes.
    pub(super) fn block_bytes(&self) -> u64 {
        let partitions = self.levels.iter().flat_map(BTreeMap::values);
        partitions.map(|partition| bytes_of(&partition.blocks)).sum()
    }

    /// Selects blocks of one grain, up to `wanted.end` bytes. The selection stops at the end of a
    /// month if it has at least `wanted.start` bytes by then. Returns `None` if it has fewer and
    /// could still grow.
    fn leaving_of(
        &self,
        grain: Grain,
        late: bool,
        wanted: Range<u64>,
        before_ms: Option<i64>,
    ) -> Option<Leaving> {
        let mut leaving = Leaving::new(grain);
        let mut taken = 0;
        let left_ms = self
            .history
            .files
            .iter()
            .filter(|kept| kept.file.grain == grain)
            .map(|kept| kept.file.to_ms)
            .max()
            .unwrap_or(i64::MIN);
        let may_leave = |(start_ms, partition): &(&i64, &Partition)| {
            let frees_keys = before_ms.is_some()
                && grain == Grain::Day
                && self.is_worth_a_file(partition, left_ms);
            let is_closed = frees_keys
                || partition.closes_ms(grain, **start_ms, self.settings.lateness_ms)
                    <= self.log_time_ms;
            (**start_ms < left_ms) == late
                && is_closed
                && partition.is_rolled_up()
                && before_ms.is_none_or(|before_ms| **start_ms < before_ms)
        };
        let mut month = None;
        for (&start_ms, partition) in
            self.levels[grain as usize].iter().filter(may_leave).take(LEAVING_PARTITIONS_MAX)
        {
            // Each month becomes a file of its own. A month with little data, or little left, must
            // not wait for more, because that would keep all later months in memory. A partition of
            // days can span two months.
            let is_next_month = month
                .replace(month_of(start_ms))
                .is_some_and(|before| before != month_of(start_ms));
            if taken >= wanted.end
                || (taken >= wanted.start && is_next_month && grain != Grain::Day)
            {
                break;
            }
            let blocks = leaving.take(start_ms, partition, &mut taken, false);
            if blocks < partition.blocks.len() {
                // The next block does not fit, so waiting would not make the selection any larger.
                return Some(leaving);
            }
        }
        (taken >= wanted.start || leaving.partitions.len() >= LEAVING_PARTITIONS_MAX)
            .then_some(leaving)
    }

    /// Whether a partition of days that is not closed should be moved to free its keys. The days in
    /// files end at `left_ms`.
    fn is_worth_a_file(&self, partition: &Partition, left_ms: i64) -> bool {
        let blocks = || partition.blocks.iter().map(|stored| &stored.block);
        partition.last_write_ms.saturating_add(QUIET_MS) <= self.log_time_ms
            || blocks().any(|block| block.last_ms >= left_ms)
            || blocks().map(|block| block.windows()).sum::<usize>() >= UNQUIET_WINDOWS_MIN
    }

    /// Start of the oldest window of a grain in blocks and history files, UTC milliseconds.
    pub fn oldest_window_ms(&self, grain: Grain, with_stored: bool) -> Option<i64> {
        let files = self
            .history
            .files
            .iter()
            .filter(|kept| kept.file.grain == grain && (with_stored || !kept.is_stored()));
        files
            .map(|kept| kept.file.from_ms)
            .chain(self.levels[grain as usize].first_key_value().map(|(start_ms, _)| *start_ms))
            .min()
    }

    /// Start of the oldest partition of blocks, UTC milliseconds.
    pub fn oldest_ms(&self) -> Option<i64> {
        self.levels
            .iter()
            .filter_map(BTreeMap::first_key_value)
            .map(|(start_ms, _)| *start_ms)
            .min()
    }
}

pub(super) fn bytes_of(blocks: &[Stored]) -> u64 {
    blocks.iter().map(|stored| stored.block.bytes().len() as u64).sum()
}

impl Leaving {
    pub(super) fn new(grain: Grain) -> Self {
        Self::copy_of(grain, Vec::new())
    }

    /// A selection of blocks that are copied and stay in memory.
    pub(in crate::windows) fn copy_of(grain: Grain, blocks: Vec<Arc<Block>>) -> Self {
        Self { grain, partitions: Vec::new(), blocks }
    }

    /// Adds the first blocks of a partition, as far as they are rolled up and fit, and returns
    /// their number. `taken` is the size of the selection, in bytes.
    pub(super) fn take(
        &mut self,
        start_ms: i64,
        partition: &Partition,
        taken: &mut u64,
        is_early: bool,
    ) -> usize {
        let mut blocks = 0;
        for stored in partition.rolled_up_first() {
            let bytes = stored.block.bytes().len() as u64;
            if *taken > 0 && *taken + bytes > LEAVING_BYTES_MAX {
                break;
            }
            self.blocks.push(stored.block.clone());
            (*taken, blocks) = (*taken + bytes, blocks + 1);
        }
        if blocks > 0 {
            let digest = partition.fingerprint(blocks);
            let (blocks, keys_below) = (blocks as u32, None);
            self.partitions.push(LeavingBlocks { start_ms, blocks, digest, is_early, keys_below });
        }
        blocks
    }

    /// Keeps only the first half of the blocks. Returns `false` if there is just one.
    pub fn halve(&mut self) -> bool {
        if self.blocks.len() < 2 {
            return false;
        }
        self.blocks.truncate(self.blocks.len() / 2);
        let mut rest = self.blocks.as_slice();
        self.partitions.retain_mut(|of| {
            let (own, later) = rest.split_at(rest.len().min(of.blocks as usize));
            rest = later;
            (of.blocks, of.digest) = (own.len() as u32, fingerprint(own.iter()));
            !own.is_empty()
        });
        true
    }

    /// Keeps only the windows of the lower half of the key ids. Returns `false` unless the
    /// selection is a single block with several keys.
    pub fn halve_keys(&mut self) -> bool {
        let ([block], [of]) = (&mut self.blocks[..], &mut self.partitions[..]) else {
            return false;
        };
        let mut keys: Vec<u32> = block.columns().keys.iter().map(|key| key.to_native()).collect();
        keys.sort_unstable();
        keys.dedup();
        let Some(&below) = keys.get(keys.len() / 2) else { return false };
        let Some(half) = without(block, &|key, _| key >= below, &mut |_| ()) else { return false };
        // The digest remains that of the whole block, which is what the replicas have.
        (*block, of.keys_below) = (Arc::new(half), Some(below));
        true
    }

    /// The log command that replaces the blocks by these files.
    pub fn into_move(self, files: Vec<tallymesh_protocol::history::HistoryFile>) -> Move {
        Move::Leave { grain: self.grain, blocks: self.partitions, files }
    }

    pub fn events(&self) -> u64 {
        self.blocks.iter().map(|block| block.events).sum()
    }

    /// Sorts the windows into files. `key_of` returns the encoded key for an id, and
    /// `dimensions_of` returns the dimension names of a tenant's defined metric. Returns `None` if
    /// a key is unknown.
    pub fn files<'k>(
        &self,
        key_of: impl Fn(u32) -> Option<&'k [u8]>,
        dimensions_of: impl Fn(&str, &str) -> Option<Vec<String>>,
    ) -> Option<LeavingFiles<'_>> {
        let mut numbers: Vec<u32> = self
            .blocks
            .iter()
            .flat_map(|block| block.columns().keys.iter().map(|key| key.to_native()))
            .collect();
        numbers.sort_unstable();
        numbers.dedup();
        let mut keys: Vec<(KeyView<'k>, &'k [u8], u32)> = Vec::with_capacity(numbers.len());
        for number in numbers {
            let bytes = key_of(number)?;
            keys.push((KeyView::parse(bytes)?, bytes, number));
        }
        keys.sort_unstable_by_key(|(view, bytes, _)| (view.tenant, view.metric, view.kind, *bytes));
        // For each key id: its position among all keys, and the positions of its tenant and metric.
        let mut ranks: HashMap<u32, (u32, u32, u32)> = HashMap::with_capacity(keys.len());
        let (mut tenant, mut metric) = (0, 0);
        for (rank, (view, _, number)) in keys.iter().enumerate() {
            if let Some((before, ..)) = rank.checked_sub(1).map(|before| &keys[before]) {
                tenant += u32::from(before.tenant != view.tenant);
                metric += u32::from(
                    (before.tenant, before.metric, before.kind)
                        != (view.tenant, view.metric, view.kind),
                );
            }
            ranks.insert(*number, (rank as u32, tenant, metric));
        }
        let mut numbers_of: BTreeMap<(u32, (i64, u8)), u32> = BTreeMap::new();
        let mut places = Vec::with_capacity(self.blocks.iter().map(|block| block.windows()).sum());
        for (block, at) in self.blocks.iter().zip(0..) {
            let columns = block.columns();
            for start in 0..columns.starts.len() {
                let start_ms = columns.start_ms(start);
                let month = month_of(start_ms);
                for window in columns.windows_of(start) {
                    let (key, tenant, metric) = *ranks.get(&columns.keys[window].to_native())?;
                    let next = numbers_of.len() as u32;
                    let file = *numbers_of.entry((tenant, month)).or_insert(next);
                    places.push(Place {
                        file,
                        metric,
                        start_ms,
                        key,
                        block: at,
                        window: window as u32,
                    });
                }
            }
        }
        places.sort_unstable_by_key(|place| {
            (place.file, place.metric, place.start_ms, place.key, place.block)
        });
        let mut files = Vec::with_capacity(numbers_of.len());
        let mut begin = 0;
        while let Some(first) = places.get(begin) {
            let number = first.file;
            let end = begin + places[begin..].partition_point(|place| place.file == number);
            files.push(name_keys(&mut places[begin..end], begin, &keys, &dimensions_of)?);
            begin = end;
        }
        Some(LeavingFiles { blocks: &self.blocks, places, files })
    }
}

/// Builds the key list of a file, and replaces key ids by positions in it.
fn name_keys(
    places: &mut [Place],
    begin: usize,
    keys: &[(KeyView<'_>, &[u8], u32)],
    dimensions_of: &impl Fn(&str, &str) -> Option<Vec<String>>,
) -> Option<LeavingFile> {
    let mut used: Vec<u32> = places.iter().map(|place| place.key).collect();
    used.sort_unstable();
    used.dedup();
    let locals: HashMap<u32, u32> = used.iter().copied().zip(0..).collect();
    for place in &mut *places {
        place.key = locals.get(&place.key).copied()?;
    }
    let of = |rank: &u32| &keys[*rank as usize];
    let mut dimensions = BTreeMap::new();
    for (view, ..) in used.iter().map(of).filter(|(view, ..)| view.kind == MetricKind::Defined) {
        if !dimensions.contains_key(view.metric)
            && let Some(names) = dimensions_of(view.tenant, view.metric)
        {
            dimensions.insert(view.metric.to_owned(), names);
        }
    }
    let tenant = used.first().map(|rank| of(rank).0.tenant.to_owned())?;
    let keys = FileKeys::new(used.iter().map(|rank| of(rank).1), dimensions)?;
    Some(LeavingFile { tenant, keys, windows: begin..begin + places.len() })
}

impl LeavingFiles<'_> {
    /// The windows of a file. The parts of a window in several blocks are added up.
    pub fn rows(&self, file: &LeavingFile) -> impl Iterator<Item = WindowRow> + '_ {
        let mut places =
            self.places.get(file.windows.clone()).unwrap_or_default().iter().peekable();
        std::iter::from_fn(move || {
            let &&Place { key, start_ms, .. } = places.peek()?;
            let mut values = Accumulator::default();
            while let Some(place) =
                places.next_if(|place| (place.key, place.start_ms) == (key, start_ms))
            {
                let columns = self.blocks[place.block as usize].columns();
                add_window(&mut values, columns.window(place.window as usize, start_ms), ALL);
            }
            values.join_shared(|sets| Arc::new(IdentitySet::union(sets)));
            Some(WindowRow { key, start_ms, values })
        })
    }

    fn window(&self, place: &Place) -> WindowRef<'_> {
        self.blocks[place.block as usize].columns().window(place.window as usize, place.start_ms)
    }

    /// Brings windows into the processor's cache, and returns their number. Those of one metric are
    /// scattered, and this way it waits for all of them at once.
    fn fetch(&self, places: &[Place]) -> usize {
        let first = |identities| match identities {
            Identities::List(hashes) => hashes.first().map(|hash| hash.to_native()),
            Identities::Sketch(_) => None,
        };
        for window in places.iter().map(|place| self.window(place)) {
            black_box((window.values(), first(window.users()), first(window.sessions())));
        }
        places.len()
    }

    /// Passes the windows of [`Self::rows`] to `each`. If a window has few users, or few sessions,
    /// they are not in its row but come beside it, as sorted coupons without duplicates. That saves
    /// building a set for each.
    ///
    /// # Errors
    /// Errors of `each`.
    pub fn each_row<E>(
        &self,
        file: &LeavingFile,
        mut each: impl FnMut(&WindowRow, [Option<&[u32]>; 2]) -> Result<(), E>,
    ) -> Result<(), E> {
        let places = self.places.get(file.windows.clone()).unwrap_or_default();
        let (mut users, mut sessions) = (Vec::new(), Vec::new());
        let (mut ahead, mut fetched) = (places.chunks(FETCHED_WINDOWS), 0);
        for parts in places.chunk_by(|a, b| (a.key, a.start_ms) == (b.key, b.start_ms)) {
            let Place { key, start_ms, .. } = parts[0];
            if fetched < parts.len() {
                fetched += ahead.next().map_or(0, |places| self.fetch(places));
            }
            fetched = fetched.saturating_sub(parts.len());
            let windows = parts.iter().map(|place| self.window(place));
            let users = coupons(windows.clone().map(|window| window.users()), &mut users);
            let sessions = coupons(windows.clone().map(|window| window.sessions()), &mut sessions);
            let wants = Wants { users: users.is_none(), sessions: sessions.is_none(), ..ALL };
            let mut row = WindowRow { key, start_ms, values: Accumulator::default() };
            windows.for_each(|window| add_window(&mut row.values, window, wants));
            each(&row, [users, sessions])?;
        }
        Ok(())
    }
}

/// The coupons of the parts of a window. `None` if they may be too many for a list.
fn coupons<'b, 'c>(
    parts: impl Iterator<Item = Identities<'b>>,
    coupons: &'c mut Vec<u32>,
) -> Option<&'c [u32]> {
    coupons.clear();
    for part in parts {
        match part {
            Identities::List(hashes)
                if coupons.len() + hashes.len() <= WINDOW_EXACT_ENTRIES_MAX =>
            {
                coupons.extend(hashes.iter().map(|hash| coupon_of(hash.to_native())));
            }
            _ => return None,
        }
    }
    coupons.sort_unstable();
    coupons.dedup();
    Some(coupons)
}
