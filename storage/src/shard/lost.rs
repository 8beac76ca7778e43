//! Finds the windows of lost files again. Hours are the sum of their minutes, and days of their
//! hours. So a lost file had what the finer grain has beyond the other files and blocks of its own.
//! Late events add to both, which makes that difference the same at every log index.

use std::collections::BTreeMap;
use std::sync::Arc;

use tallymesh_protocol::aggregate::Accumulator;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::time::{Grain, HOUR_MS};

use super::ShardState;
use super::keys::KeyList;
use super::keys::names::DimensionNames;
use super::pinned::PinnedWindows;
use crate::windows::{KeptFile, LostWindows, Opener, ScanStopped};

/// The windows of one hour or day, by their encoded keys.
pub type ByKey = BTreeMap<Vec<u8>, Accumulator>;

/// What is left of one hour or day, at one log index.
pub struct Remains {
    tenant: String,
    keys: KeyList,
    /// By hour, so that only one is decoded at a time.
    finer: Vec<PinnedWindows>,
    own: PinnedWindows,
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
        let pin = |of, from_ms, length_ms| {
            self.pin_stretch(of, from_ms, from_ms + length_ms).without_files(&is_left_out)
        };
        let hours = (start_ms..start_ms + grain.ms()).step_by(HOUR_MS as usize);
        Some(Remains {
            tenant: tenant.clone(),
            keys: self.keys.copy(),
            finer: hours.map(|hour_ms| pin(finer, hour_ms, HOUR_MS)).collect(),
            own: pin(*grain, start_ms, grain.ms()),
        })
    }
}

impl Remains {
    /// Opens the history files that are needed, and returns those that `open` does not have.
    pub fn open_history(&mut self, open: Opener<'_>) -> Vec<Arc<KeptFile>> {
        let all = self.finer.iter_mut().chain([&mut self.own]);
        all.flat_map(|pinned| pinned.open_history(open)).collect()
    }

    /// Returns the windows of the lost files, as far as the finer grain still has them.
    ///
    /// # Errors
    /// A file was not opened, or cannot be read.
    pub fn missing(self) -> Result<ByKey, ScanStopped> {
        let Self { tenant, keys, finer, own } = self;
        let add = |mut all: ByKey, pinned: PinnedWindows| {
            let (rows, extra) = pinned.read()?;
            for row in rows {
                let key = extra.get(row.key).map(|(key, _)| key).or_else(|| keys.get(row.key));
                let is_own =
                    |key: &&[u8]| KeyView::parse(key).is_some_and(|of| of.tenant == tenant);
                if let Some(key) = key.filter(is_own) {
                    all.entry(key.to_vec()).or_default().merge(&row.values);
                }
            }
            Ok::<_, ScanStopped>(all)
        };
        let mut missing = finer.into_iter().try_fold(ByKey::new(), add)?;
        for (key, part) in add(ByKey::new(), own)? {
            let rest = missing.remove(&key).and_then(|whole| whole.without(&part));
            missing.extend(rest.map(|rest| (key, rest)));
        }
        Ok(missing)
    }
}
