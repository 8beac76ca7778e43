//! Finds the windows of lost files again. Hours are the sum of their minutes, and days of their
//! hours. So a lost file had what the finer grain has beyond the other files and blocks of its own.
//! Late events add to both, which makes that difference the same at every log index.

use std::collections::BTreeMap;

use tallymesh_protocol::aggregate::Accumulator;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::time::Grain;

use super::ShardState;
use super::keys::KeyList;
use super::keys::names::DimensionNames;
use super::pinned::{ExtraKeys, PinnedWindows};
use crate::windows::{KeptFile, LostWindows, WindowRow};

/// The windows of one hour or day, by their encoded keys.
pub type ByKey = BTreeMap<Vec<u8>, Accumulator>;

/// What is left of one hour or day, at one log index.
pub struct Remains {
    /// The windows to pass to [`Missing::add`].
    pub finer: PinnedWindows,
    /// The windows to pass to [`Missing::subtract`] after that.
    pub own: PinnedWindows,
    pub missing: Missing,
}

/// Works out the windows of the lost files, as far as the finer grain still has them.
pub struct Missing {
    tenant: String,
    keys: KeyList,
    windows: ByKey,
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

    /// Pins what is left of the windows at `start_ms` without some files of one tenant and grain.
    /// `None` for minutes, which have no finer grain.
    pub fn remains(&self, lost: &[HistoryFile], start_ms: i64) -> Option<Remains> {
        let HistoryFile { tenant, grain, .. } = lost.first()?;
        let finer = Grain::ALL.into_iter().rfind(|finer| finer < grain)?;
        let is_left_out = |kept: &KeptFile| {
            kept.file.tenant != *tenant || lost.iter().any(|file| file.name == kept.file.name)
        };
        let to_ms = start_ms + grain.ms();
        let pin = |of| self.pin_stretch(of, start_ms, to_ms).without_files(&is_left_out);
        let missing =
            Missing { tenant: tenant.clone(), keys: self.keys.copy(), windows: ByKey::new() };
        Some(Remains { finer: pin(finer), own: pin(*grain), missing })
    }
}

impl Missing {
    /// Adds a window of the finer grain.
    pub fn add(&mut self, window: WindowRow, extra: &ExtraKeys) {
        if let Some(key) = self.key_of(&window, extra) {
            self.windows.entry(key).or_default().merge(&window.values);
        }
    }

    /// Subtracts what is not lost of a window.
    pub fn subtract(&mut self, window: WindowRow, extra: &ExtraKeys) {
        let Some(key) = self.key_of(&window, extra) else { return };
        let rest = self.windows.remove(&key).and_then(|whole| whole.without(&window.values));
        self.windows.extend(rest.map(|rest| (key, rest)));
    }

    pub fn into_windows(self) -> ByKey {
        self.windows
    }

    /// The encoded key of a window, unless it is another tenant's.
    fn key_of(&self, window: &WindowRow, extra: &ExtraKeys) -> Option<Vec<u8>> {
        let key =
            extra.get(window.key).map(|(key, _)| key).or_else(|| self.keys.get(window.key))?;
        KeyView::parse(key).filter(|of| of.tenant == self.tenant).map(|_| key.to_vec())
    }
}
