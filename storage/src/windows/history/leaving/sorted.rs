//! Sorts the windows of selected blocks as files need them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use tallymesh_protocol::key::{KeyView, MetricKind};
use tallymesh_protocol::time::month_of;

use super::Leaving;
use crate::windows::block::{Block, WindowRef};
use crate::windows::history::FileKeys;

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
    /// The distinct starts of the windows, ascending, UTC milliseconds.
    starts_ms: Vec<i64>,
    pub files: Vec<LeavingFile>,
}

/// Locates the part of a window that one block holds, and gives its sort position in the output
/// files.
#[derive(Clone, Copy, Default)]
pub(super) struct Place {
    file: u32,
    metric: u32,
    /// Position among the distinct starts.
    pub start: u32,
    /// Position of the key among those of its file.
    pub key: u32,
    block: u32,
    window: u32,
}

impl Leaving {
    /// Sorts the windows into files. `key_of` returns the encoded key for an id, and
    /// `dimensions_of` returns the dimension names of a tenant's defined metric. Returns `None` if
    /// a key is unknown.
    pub fn files<'k>(
        &self,
        key_of: impl Fn(u32) -> Option<&'k [u8]>,
        dimensions_of: impl Fn(&str, &str) -> Option<Vec<String>>,
    ) -> Option<LeavingFiles<'_>> {
        let (mut numbers, mut starts_ms) = (HashSet::new(), Vec::new());
        for columns in self.blocks.iter().map(|block| block.columns()) {
            columns.keys.iter().for_each(|key| _ = numbers.insert(key.to_native()));
            starts_ms.extend((0..columns.starts.len()).map(|start| columns.start_ms(start)));
        }
        starts_ms.sort_unstable();
        starts_ms.dedup();
        let mut keys: Vec<(KeyView<'k>, &'k [u8], u32)> = Vec::with_capacity(numbers.len());
        for number in numbers {
            let bytes = key_of(number)?;
            keys.push((KeyView::parse(bytes)?, bytes, number));
        }
        keys.sort_unstable_by_key(|(view, bytes, id)| {
            (view.tenant, view.metric, view.kind, *bytes, *id)
        });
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
                let (month, windows) = (month_of(start_ms), columns.windows_of(start));
                let start = starts_ms.binary_search(&start_ms).ok()? as u32;
                let (mut last_tenant, mut file) = (None, 0);
                for window in windows {
                    let (key, tenant, metric) = *ranks.get(&columns.keys[window].to_native())?;
                    if last_tenant.replace(tenant) != Some(tenant) {
                        let next = numbers_of.len() as u32;
                        file = *numbers_of.entry((tenant, month)).or_insert(next);
                    }
                    places.push(Place {
                        file,
                        metric,
                        start,
                        key,
                        block: at,
                        window: window as u32,
                    });
                }
            }
        }
        // The least significant field comes first. Parts of a window stay in the order of blocks.
        let spare = &mut Vec::new();
        counting_sort(&mut places, spare, keys.len(), |place| place.key);
        counting_sort(&mut places, spare, starts_ms.len(), |place| place.start);
        counting_sort(&mut places, spare, metric as usize + 1, |place| place.metric);
        counting_sort(&mut places, spare, numbers_of.len(), |place| place.file);
        let mut files = Vec::with_capacity(numbers_of.len());
        let mut begin = 0;
        while let Some(first) = places.get(begin) {
            let number = first.file;
            let end = begin + places[begin..].partition_point(|place| place.file == number);
            files.push(name_keys(&mut places[begin..end], begin, &keys, &dimensions_of)?);
            begin = end;
        }
        Some(LeavingFiles { blocks: &self.blocks, places, starts_ms, files })
    }
}

/// Builds the key list of a file, and replaces key ids by positions in it.
fn name_keys(
    places: &mut [Place],
    begin: usize,
    keys: &[(KeyView<'_>, &[u8], u32)],
    dimensions_of: &impl Fn(&str, &str) -> Option<Vec<String>>,
) -> Option<LeavingFile> {
    // Keys are sorted by tenant, so those of one file lie close together.
    let ranks = || places.iter().map(|place| place.key);
    let (first, last) = (ranks().min()?, ranks().max()?);
    let mut locals = vec![0; (last - first) as usize + 1];
    ranks().for_each(|rank| locals[(rank - first) as usize] = 1);
    let used: Vec<u32> =
        (first..=last).filter(|rank| locals[(rank - first) as usize] > 0).collect();
    used.iter().zip(0..).for_each(|(rank, local)| locals[(rank - first) as usize] = local);
    places.iter_mut().for_each(|place| place.key = locals[(place.key - first) as usize]);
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
    pub(super) fn places(&self, file: &LeavingFile) -> &[Place] {
        self.places.get(file.windows.clone()).unwrap_or_default()
    }

    #[inline]
    pub(super) fn start_ms(&self, place: &Place) -> i64 {
        self.starts_ms[place.start as usize]
    }

    #[inline]
    pub(super) fn window(&self, place: &Place) -> WindowRef<'_> {
        let columns = self.blocks[place.block as usize].columns();
        columns.window(place.window as usize, self.start_ms(place))
    }
}

/// Sorts by a field that is less than `limit`, and keeps the order where it is equal.
fn counting_sort(
    places: &mut Vec<Place>,
    spare: &mut Vec<Place>,
    limit: usize,
    field: impl Fn(&Place) -> u32,
) {
    if limit < 2 {
        return;
    }
    let (mut begins, mut next) = (vec![0; limit], 0);
    places.iter().for_each(|place| begins[field(place) as usize] += 1);
    for begin in &mut begins {
        next += std::mem::replace(begin, next);
    }
    spare.resize(places.len(), Place::default());
    for place in &*places {
        let at = &mut begins[field(place) as usize];
        spare[*at] = *place;
        *at += 1;
    }
    std::mem::swap(places, spare);
}
