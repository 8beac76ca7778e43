//! Reads pinned windows in bounded memory. A window may have parts in several history files, so none
//! is complete before all files of its time are read. The reader therefore works in passes: it
//! decodes files until memory is full, and then moves the end of the pass back and drops what lies
//! beyond it. The next pass begins there.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_protocol::aggregate::{Accumulator, Distinct, Wants};
use tallymesh_protocol::hash::key_hash;
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::limits::HLL_LG_K;
use tallymesh_protocol::query::request::Slice;

use super::{PinnedView, PinnedWindows};
use crate::shard::keys::KeyId;
use crate::shard::late::MetricMark;
use crate::windows::{
    KeptFile, OpenHistory, OpenPart, Opener, Position, ScanStopped, WindowRow, WindowRows,
};

const FIRST: Position = (i64::MIN, 0);
const END: Position = (i64::MAX, 0);

/// Returns each pinned window once, and complete. Until [`Self::is_finished`], the caller passes it
/// the files of a pass ([`Self::read_file`]), and then takes its windows ([`Self::next_window`]).
pub struct WindowReader {
    wants: Wants,
    slices: Vec<Slice>,
    /// In the order of their slices.
    views: Vec<View>,
    /// By their first window, so that a pass which ends early does not need the later ones.
    files: Vec<Arc<KeptFile>>,
    whole: HashMap<MetricMark, u32>,
    numbers: HashMap<u128, KeyId>,
    extra: ExtraKeys,
    pass: Pass,
    bytes_max: usize,
}

struct View {
    slice: u32,
    rows: WindowRows,
    /// See [`PinnedView::metrics`].
    metrics: BTreeSet<u32>,
    /// What this pass has decoded so far.
    from_files: Vec<WindowRow>,
}

struct Pass {
    windows: Range<Position>,
    /// The files before this index are read, or not needed.
    next_file: usize,
    /// The memory of the decoded windows, in bytes.
    bytes: usize,
    /// The view whose windows are being returned. `None` until all files are read.
    view: Option<usize>,
}

/// Keys that the shard has removed but history files still have.
#[derive(Default)]
pub struct ExtraKeys {
    first: KeyId,
    numbers: BTreeMap<Arc<[u8]>, KeyId>,
    /// Each key with the number of its metric.
    keys: Vec<(Arc<[u8]>, u32)>,
}

impl ExtraKeys {
    /// The encoded key with this id, and the number of its metric.
    pub fn get(&self, id: KeyId) -> Option<(&[u8], u32)> {
        self.keys.get(id.checked_sub(self.first)? as usize).map(|(key, metric)| (&**key, *metric))
    }

    fn number(&mut self, key: &[u8], metric: u32) -> KeyId {
        if let Some(number) = self.numbers.get(key) {
            return *number;
        }
        let (key, number): (Arc<[u8]>, KeyId) = (key.into(), self.first + self.keys.len() as KeyId);
        self.numbers.insert(key.clone(), number);
        self.keys.push((key, metric));
        number
    }
}

/// Sentinel for a key that is not wanted.
const UNWANTED: KeyId = KeyId::MAX;

/// Estimates the memory of a decoded window.
pub(in crate::shard) fn decoded_bytes(values: &Accumulator) -> usize {
    /// An exact set's own fields, and each of its hashes with the room to grow.
    const SET_BYTES: usize = 64;
    const MEMBER_BYTES: usize = 16;
    let identities = |set: &Distinct| match set {
        Distinct::Empty => 0,
        Distinct::Exact(_) => SET_BYTES + MEMBER_BYTES * set.estimate() as usize,
        Distinct::Sketch(_) => 1 << HLL_LG_K,
        Distinct::Shared(sets) => sets.iter().map(|set| set.bytes()).sum(),
    };
    size_of::<WindowRow>()
        + identities(&values.users)
        + identities(&values.sessions)
        + values.quantiles.heap_bytes()
}

impl PinnedWindows {
    /// Begins to read event counts and what `wants` asks for. Windows from history files take at
    /// most `bytes_max` at a time, unless a single one is larger.
    pub fn reader(self, wants: Wants, bytes_max: usize) -> WindowReader {
        let Self { slices, views, mut files, whole, numbers, first_unused, .. } = self;
        files.sort_by_key(|kept| kept.file.from_ms);
        let views = (0..).zip(views).flat_map(|(slice, views)| {
            views.into_iter().map(move |PinnedView { view, metrics }| View {
                slice,
                rows: view.into_rows(wants),
                metrics,
                from_files: Vec::new(),
            })
        });
        WindowReader {
            wants,
            slices,
            views: views.collect(),
            files,
            whole,
            numbers,
            extra: ExtraKeys { first: first_unused, ..ExtraKeys::default() },
            pass: Pass::starting_at(FIRST),
            bytes_max,
        }
    }
}

impl View {
    fn has_key(&self, key: KeyId, extra: &ExtraKeys) -> bool {
        match extra.get(key) {
            Some((_, metric)) => self.metrics.contains(&metric),
            None => self.rows.has_key(key),
        }
    }
}

impl Pass {
    fn starting_at(start: Position) -> Self {
        Self { windows: start..END, next_file: 0, bytes: 0, view: None }
    }

    /// Drops the last decoded windows until at most `bytes_kept` are left, and ends before them.
    /// The first window always stays, so that every pass makes progress.
    fn shorten(&mut self, views: &mut [View], bytes_kept: usize) {
        let rows = views.iter().flat_map(|view| &view.from_files);
        let mut sizes =
            Vec::from_iter(rows.map(|row| (row.position(), decoded_bytes(&row.values))));
        sizes.sort_unstable();
        self.bytes = 0;
        for parts in sizes.chunk_by(|one, next| one.0 == next.0) {
            let bytes: usize = parts.iter().map(|(_, bytes)| bytes).sum();
            if self.bytes > 0 && self.bytes + bytes > bytes_kept {
                self.windows.end = parts[0].0;
                break;
            }
            self.bytes += bytes;
        }
        for view in views {
            view.from_files.retain(|row| row.position() < self.windows.end);
            view.from_files.shrink_to_fit();
        }
    }
}

impl WindowReader {
    /// Whether every window has been returned.
    pub fn is_finished(&self) -> bool {
        self.pass.windows.start == END
    }

    /// The files that this pass has yet to read, in order. Reading one may remove the last ones.
    pub fn files(&self) -> impl Iterator<Item = &Arc<KeptFile>> {
        self.unread().map(|(_, kept)| kept)
    }

    fn unread(&self) -> impl Iterator<Item = (usize, &Arc<KeptFile>)> {
        let Range { start, end } = self.pass.windows;
        (self.files.iter().enumerate().skip(self.pass.next_file))
            .take_while(move |(_, kept)| (kept.file.from_ms, 0) < end)
            .filter(move |(_, kept)| start.0 < kept.file.to_ms)
    }

    /// Reads the first of [`Self::files`], which `open` must be.
    ///
    /// # Errors
    /// [`ScanStopped::History`]. The reader is gone then, because its windows would be incomplete.
    pub fn read_file(mut self, open: &dyn OpenHistory) -> Result<Self, ScanStopped> {
        let (at, kept) = self.unread().next().ok_or(ScanStopped::History)?;
        let kept = kept.clone();
        self.pass.next_file = at + 1;
        let numbered = Vec::from_iter(open.keys().iter().map(|key| self.number(key)));
        let is_wanted =
            |place: u32| numbered.get(place as usize).is_some_and(|number| *number != UNWANTED);
        let slices = self.slices_of_pass();
        let Self { wants, views, extra, pass, bytes_max, .. } = &mut self;
        let part = OpenPart::new(&slices, &kept, open);
        part.read(*wants, &is_wanted, &|| false, &mut |slice, window| {
            let key = numbered[window.key as usize];
            if !pass.windows.contains(&(window.start_ms, key)) {
                return Ok(());
            }
            let first = views.partition_point(|view| view.slice < slice);
            let mut of_slice = views[first..].iter_mut().take_while(|view| view.slice == slice);
            // The key may be wanted for other times only.
            let Some(view) = of_slice.find(|view| view.has_key(key, extra)) else { return Ok(()) };
            let row = WindowRow { key, ..window.into_row()? };
            pass.bytes += decoded_bytes(&row.values);
            view.from_files.push(row);
            if pass.bytes > *bytes_max {
                pass.shorten(views, *bytes_max / 4 * 3);
            }
            Ok(())
        })?;
        Ok(self)
    }

    /// Returns the id of a key that a file has, or [`UNWANTED`].
    fn number(&mut self, key: &[u8]) -> KeyId {
        let of_removed = || {
            let texts = KeyView::parse(key)?;
            let mark = MetricMark::new(texts.kind, texts.tenant, texts.metric);
            Some(self.extra.number(key, *self.whole.get(&mark)?))
        };
        self.numbers.get(&key_hash(key)).copied().or_else(of_removed).unwrap_or(UNWANTED)
    }

    /// The slices without the times of other passes, which files can skip without decoding them.
    fn slices_of_pass(&self) -> Vec<Slice> {
        let Range { start, end } = self.pass.windows;
        let cut = self.slices.iter().map(|slice| Slice {
            from_ms: slice.from_ms.max(start.0),
            to_ms: slice.to_ms.min(end.0.saturating_add(1)),
            ..*slice
        });
        cut.filter(|slice| slice.from_ms < slice.to_ms).collect()
    }

    /// Returns the next window. `None` if there is none left, or if [`Self::files`] have to be read
    /// first.
    pub fn next_window(&mut self) -> Option<WindowRow> {
        while !self.is_finished() {
            let at = match self.pass.view {
                Some(at) => at,
                None if self.unread().next().is_some() => return None,
                None => {
                    for View { rows, from_files, .. } in &mut self.views {
                        rows.select(self.pass.windows.clone(), std::mem::take(from_files));
                    }
                    *self.pass.view.insert(0)
                }
            };
            match self.views.get_mut(at).map(|view| view.rows.next()) {
                Some(Some(window)) => return Some(window),
                Some(None) => self.pass.view = Some(at + 1),
                None => self.pass = Pass::starting_at(self.pass.windows.end),
            }
        }
        None
    }

    /// The keys that only history files have, as far as these have been read.
    pub fn extra_keys(&self) -> &ExtraKeys {
        &self.extra
    }

    /// Passes all windows to `each`, where `open` has all files at hand.
    ///
    /// # Errors
    /// [`ScanStopped::History`]: a file is missing or cannot be read.
    pub fn read_all(
        mut self,
        open: Opener<'_>,
        mut each: impl FnMut(WindowRow, &ExtraKeys),
    ) -> Result<(), ScanStopped> {
        while !self.is_finished() {
            while let Some(window) = self.next_window() {
                each(window, &self.extra);
            }
            let next = self.files().next().map(|kept| open(kept));
            if let Some(file) = next {
                self = self.read_file(&*file.ok_or(ScanStopped::History)?)?;
            }
        }
        Ok(())
    }
}
