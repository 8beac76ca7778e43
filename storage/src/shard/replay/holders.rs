//! Works out which files of raw events hold the events that a replay deletes, so that only these
//! are rewritten. The leader does this outside the replicated state, and names the files in the
//! swap. A file is left out only if it was read and had none of the events. No file can appear
//! unnoticed in between, because a swap has no effect once another history entry was applied.

use std::collections::BTreeMap;
use std::sync::Arc;

use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::query::events::TextsRead;
use tallymesh_protocol::replay::deleted::DeletedEvents;

use crate::raw::{Looked, OpenRaw};
use crate::shard::ShardState;
use crate::windows::{KeptFile, ScanStopped};

/// Maximum number of files that a swap names. That many names take a few MiB.
const NAMED_FILES_MAX: usize = 32_768;

/// A replay that has listed all the events it deletes, and waits for its swap.
pub struct Deletion {
    pub attempt: u64,
    taken: Arc<DeletedEvents>,
    /// The files of raw events that overlap the days of these events.
    files: Vec<Arc<KeptFile>>,
}

impl ShardState {
    /// The deletion that the next swap carries out, if there is one.
    pub fn deletion(&self) -> Option<Deletion> {
        let running = self.replays.running.as_ref()?;
        let files = self.windows.raw_files().iter();
        let files = files.filter(|kept| kept.is_of_days(&running.of.tenant, &running.taken_of));
        (running.is_whole && !running.taken.numbers.is_empty()).then(|| Deletion {
            attempt: running.attempt,
            taken: running.taken.clone(),
            files: files.cloned().collect(),
        })
    }
}

impl Deletion {
    /// Whether a file holds any of the events.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn is_in(&self, file: &dyn OpenRaw) -> Result<bool, ScanStopped> {
        let looked = Looked { texts: TextsRead::default(), properties: Some(&[]), filters: &[] };
        let mut holds = false;
        file.read_looked(&looked, i64::MIN..i64::MAX, &|_| true, &mut |raw| {
            holds |= self.taken.numbers.has(raw.number);
            Ok(())
        })?;
        Ok(holds)
    }
}

/// For the files that were read, whether they hold events that one attempt deletes.
#[derive(Default)]
pub struct Holders {
    attempt: u64,
    /// By the first half of the file's SHA-256, which takes far less memory than its name.
    holds: BTreeMap<u128, bool>,
}

fn key_of(file: &HistoryFile) -> Option<u128> {
    u128::from_str_radix(file.sha256.get(..32)?, 16).ok()
}

impl Holders {
    /// Records what was found in a file. Once a file is known to hold events, that stays so.
    /// Findings of other attempts are dropped, because these may delete other events.
    pub fn note(&mut self, attempt: u64, file: &HistoryFile, holds: bool) {
        if self.attempt != attempt {
            *self = Self { attempt, holds: BTreeMap::new() };
        }
        if let Some(key) = key_of(file) {
            *self.holds.entry(key).or_default() |= holds;
        }
    }

    fn holds(&self, deletion: &Deletion, kept: &KeptFile) -> Option<bool> {
        self.holds.get(&key_of(&kept.file)?).copied().filter(|_| self.attempt == deletion.attempt)
    }

    /// The files that may hold events of the deletion, and have not been read.
    pub fn unknown(&self, deletion: &Deletion) -> Vec<Arc<KeptFile>> {
        deletion.files.iter().filter(|kept| self.holds(deletion, kept).is_none()).cloned().collect()
    }

    /// The names for the swap, including those of unknown files. `None` if there are too many.
    pub fn names(&self, deletion: &Deletion) -> Option<Vec<String>> {
        let files = deletion.files.iter().filter(|kept| self.holds(deletion, kept) != Some(false));
        let names: Vec<String> = files.map(|kept| kept.file.name.clone()).collect();
        (names.len() <= NAMED_FILES_MAX).then_some(names)
    }
}
