//! Finds the windows of lost files again. Hours are the sum of their minutes, and days of their
//! hours. So a lost file had what the finer grain has beyond the other files and blocks of its own.
//! Late events add to both, which makes that difference the same at every log index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tallymesh_protocol::aggregate::Accumulator;
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::time::Grain;

use crate::shard::ShardState;
use crate::shard::keys::KeyList;
use crate::shard::keys::names::DimensionNames;
use crate::shard::pinned::{ExtraKeys, PinnedWindows, decoded_bytes};
use crate::windows::{KeptFile, LostWindows, WindowRow};

/// Windows of one hour or day that lost files had.
pub struct FoundWindows {
    pub start_ms: i64,
    /// By their encoded keys.
    pub windows: BTreeMap<Vec<u8>, Accumulator>,
    /// An estimate of their memory.
    pub bytes: usize,
}

/// Goes through the times of lost files of one tenant and grain, in steps. A step is an hour or a
/// day, or as many of its keys as fit into memory. Until [`Self::remains`] returns `None`, the
/// caller reads what it has pinned, and passes the result to [`Self::advance`].
#[derive(Clone)]
pub struct Rebuilding {
    tenant: String,
    grain: Grain,
    /// By name, as they were when they were found to be lost.
    lost: BTreeMap<String, Arc<KeptFile>>,
    /// Starts of the hours or days that are not finished.
    left_ms: BTreeSet<i64>,
    /// Starts of those of which at least one step is done.
    begun_ms: BTreeSet<i64>,
    /// The first key of the next step.
    from_key: Vec<u8>,
    bytes_max: usize,
}

/// What is left of one hour or day, at one log index.
pub struct Remains {
    /// The windows to pass to [`Missing::add`].
    pub finer: PinnedWindows,
    /// The windows to pass to [`Missing::subtract`] after that.
    pub own: PinnedWindows,
    pub missing: Missing,
}

/// Works out the windows of one step, as far as the finer grain still has them.
pub struct Missing {
    tenant: String,
    keys: KeyList,
    from_key: Vec<u8>,
    /// The first key that is left to a later step, because memory was full.
    next_key: Option<Vec<u8>>,
    found: FoundWindows,
    bytes_max: usize,
}

impl ShardState {
    /// The times of the files that were given up.
    pub fn lost_windows(&self) -> &LostWindows {
        self.windows.lost()
    }

    /// Raw events that arrived by this time are dated before the returned one, UTC milliseconds.
    pub fn raw_dated_before_ms(&self, arrived_ms: i64) -> i64 {
        self.raw.dated_before_ms(arrived_ms)
    }

    pub fn dimension_names(&self) -> DimensionNames {
        DimensionNames::of_default_tenant(&self.settings.definitions)
    }

    /// The entry that drops the staged files, if there are any.
    pub fn dropping_staged(&self) -> Option<HistoryEntry> {
        let entry = || HistoryEntry { number: self.moves(), what: Move::DropStaged };
        self.windows.has_staged().then(entry)
    }
}

impl Rebuilding {
    /// Begins with one lost file. The windows of a step take about `bytes_max` at most.
    pub fn new(first: &Arc<KeptFile>, bytes_max: usize) -> Self {
        let mut new = Self {
            tenant: first.file.tenant.clone(),
            grain: first.file.grain,
            lost: BTreeMap::new(),
            left_ms: BTreeSet::new(),
            begun_ms: BTreeSet::new(),
            from_key: Vec::new(),
            bytes_max,
        };
        new.add(first);
        new
    }

    /// Adds a lost file that shares windows with the others. Returns `false` if an earlier step has
    /// read it, and so has not found its windows.
    pub fn add(&mut self, kept: &Arc<KeptFile>) -> bool {
        let times_ms = kept.file.from_ms..kept.file.to_ms;
        if self.begun_ms.range(times_ms.clone()).next().is_some() {
            return false;
        }
        self.left_ms.extend(times_ms.step_by(self.grain.ms() as usize));
        self.lost.insert(kept.file.name.clone(), kept.clone());
        true
    }

    pub fn lost(&self) -> impl Iterator<Item = &Arc<KeptFile>> {
        self.lost.values()
    }

    pub fn files(&self) -> impl Iterator<Item = &HistoryFile> {
        self.lost().map(|kept| &kept.file)
    }

    /// Whether the shard still has the lost files, and the same windows of them count. A replay or
    /// a deletion that leaves them alone does not change what they had.
    pub fn is_current(&self, state: &ShardState) -> bool {
        let is_same = |now: &&Arc<KeptFile>| {
            self.lost.get(&now.file.name).is_some_and(|then| then.superseded() == now.superseded())
        };
        state.history_files().iter().filter(is_same).count() == self.lost.len()
    }

    /// Pins what the next step reads. `None` if there is none, as for minutes, which have no finer
    /// grain.
    pub fn remains(&self, state: &ShardState) -> Option<Remains> {
        let finer = Grain::ALL.into_iter().rfind(|finer| *finer < self.grain)?;
        let start_ms = *self.left_ms.first()?;
        let is_left_out = |kept: &KeptFile| {
            kept.file.tenant != self.tenant || self.lost.contains_key(&kept.file.name)
        };
        let to_ms = start_ms + self.grain.ms();
        let pin = |of| state.pin_stretch(of, start_ms, to_ms).without_files(&is_left_out);
        let missing = Missing {
            tenant: self.tenant.clone(),
            keys: state.keys.copy(),
            from_key: self.from_key.clone(),
            next_key: None,
            found: FoundWindows { start_ms, windows: BTreeMap::new(), bytes: 0 },
            bytes_max: self.bytes_max,
        };
        Some(Remains { finer: pin(finer), own: pin(self.grain), missing })
    }

    /// Ends a step, and returns its windows.
    pub fn advance(&mut self, Missing { found, next_key, .. }: Missing) -> FoundWindows {
        self.begun_ms.insert(found.start_ms);
        if next_key.is_none() {
            self.left_ms.remove(&found.start_ms);
        }
        self.from_key = next_key.unwrap_or_default();
        found
    }
}

fn bytes_of(key: &[u8], values: &Accumulator) -> usize {
    key.len() + decoded_bytes(values)
}

impl Missing {
    /// Adds a window of the finer grain.
    pub fn add(&mut self, window: WindowRow, extra: &ExtraKeys) {
        let Some(key) = self.key_of(&window, extra) else { return };
        let mut whole = self.take(&key).unwrap_or_default();
        whole.merge(&window.values);
        self.put(key, whole);
        if self.found.bytes > self.bytes_max {
            self.shorten();
        }
    }

    /// Subtracts what is not lost of a window.
    pub fn subtract(&mut self, window: WindowRow, extra: &ExtraKeys) {
        let Some(key) = self.key_of(&window, extra) else { return };
        if let Some(rest) = self.take(&key).and_then(|whole| whole.without(&window.values)) {
            self.put(key, rest);
        }
    }

    fn take(&mut self, key: &[u8]) -> Option<Accumulator> {
        let values = self.found.windows.remove(key)?;
        self.found.bytes = self.found.bytes.saturating_sub(bytes_of(key, &values));
        Some(values)
    }

    fn put(&mut self, key: Vec<u8>, values: Accumulator) {
        self.found.bytes += bytes_of(&key, &values);
        self.found.windows.insert(key, values);
    }

    /// Leaves the last keys to a later step. The first always stays, so that each makes progress.
    fn shorten(&mut self) {
        let FoundWindows { windows, bytes, .. } = &mut self.found;
        while *bytes > self.bytes_max
            && windows.len() > 1
            && let Some((key, values)) = windows.pop_last()
        {
            *bytes = bytes.saturating_sub(bytes_of(&key, &values));
            self.next_key = Some(key);
        }
    }

    /// The encoded key of a window, unless it belongs to another tenant or step.
    fn key_of(&self, window: &WindowRow, extra: &ExtraKeys) -> Option<Vec<u8>> {
        let key =
            extra.get(window.key).map(|(key, _)| key).or_else(|| self.keys.get(window.key))?;
        let is_of_step =
            *key >= *self.from_key && self.next_key.as_deref().is_none_or(|next| key < next);
        let is_wanted = is_of_step && KeyView::parse(key)?.tenant == self.tenant;
        is_wanted.then(|| key.to_vec())
    }
}
