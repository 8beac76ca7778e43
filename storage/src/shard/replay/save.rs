//! Replays in a snapshot, so that a replica that loads it continues as if it had applied every
//! entry.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::replay::deleted::DeletedEvents;
use tallymesh_protocol::replay::{Days, ReplayOf};

use super::{Replays, Running};
use crate::files::{FileRef, ImmutableFiles};
use crate::windows::{
    Replaced, SavedWindows, WindowSettings, WindowStore, WindowsManifest, WindowsSave,
};
use crate::{StorageError, checksum};

/// Reference to the replays in the manifest of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplaysManifest {
    over: Vec<u64>,
    swapped_index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    running: Option<RunningManifest>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RunningManifest {
    #[serde(flatten)]
    stands: Stands,
    windows: WindowsManifest,
    /// Events that will be deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    taken: Option<FileRef>,
}

/// The state of a replay, without its windows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stands {
    attempt: u64,
    of: ReplayOf,
    border: u64,
    pieces: u64,
    is_whole: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    taken_of: Vec<Days>,
}

impl ReplaysManifest {
    /// Whether there never was a replay. Older builds write no such section.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.running.iter().flat_map(|running| running.windows.files().chain(&running.taken))
    }

    /// Whether a running replay deletes events.
    pub fn takes(&self) -> bool {
        self.running
            .as_ref()
            .is_some_and(|running| running.taken.is_some() || !running.stands.of.metrics.is_empty())
    }
}

/// The replays at one moment, ready to be written.
pub struct ReplaysSave {
    over: Vec<u64>,
    swapped_index: u64,
    running: Option<(Stands, WindowsSave, Arc<DeletedEvents>)>,
}

/// Result of a save.
pub struct SavedReplays {
    pub manifest: ReplaysManifest,
    /// The saved windows, with the attempt they belong to.
    windows: Option<(u64, SavedWindows)>,
}

impl ReplaysSave {
    /// Checksum of the replays; `None` if there never was one.
    pub fn checksum(&self) -> Option<u64> {
        let running = self.running.as_ref().map(|(stands, windows, taken)| {
            let Stands { attempt, of, border, pieces, is_whole, .. } = stands;
            let words =
                [*attempt, of.number, *border, *pieces, u64::from(*is_whole), windows.checksum()];
            // Omitted if no events are deleted, so that the checksum matches that of older builds.
            let taken =
                (!taken.numbers.is_empty()).then(|| u64::from(crc32fast::hash(&taken.encode())));
            checksum::of(
                words
                    .into_iter()
                    .chain(of.days.iter().flat_map(|days| [days.from_ms as u64, days.to_ms as u64]))
                    .chain(taken),
            )
        });
        (!self.over.is_empty() || running.is_some())
            .then(|| checksum::of(self.over.iter().copied().chain(running)))
    }

    /// Writes the new windows and the deleted events of the running replay, if there is one.
    ///
    /// # Errors
    /// I/O errors.
    pub fn write(self, files: &mut dyn ImmutableFiles) -> Result<SavedReplays, StorageError> {
        let write = |(stands, windows, taken): (Stands, WindowsSave, Arc<DeletedEvents>)| {
            let taken = (!taken.numbers.is_empty())
                .then(|| files.write("taken", &taken.encode()))
                .transpose()?;
            Ok::<_, StorageError>((stands, windows.write(files)?, taken))
        };
        let written = self.running.map(write).transpose()?;
        let running = written.as_ref().map(|(stands, saved, taken)| RunningManifest {
            stands: stands.clone(),
            windows: saved.manifest.clone(),
            taken: taken.clone(),
        });
        let windows = written.map(|(stands, saved, _)| (stands.attempt, saved));
        Ok(SavedReplays {
            manifest: ReplaysManifest {
                over: self.over,
                swapped_index: self.swapped_index,
                running,
            },
            windows,
        })
    }
}

impl Replays {
    pub fn save_plan(&self) -> ReplaysSave {
        let running = self.running.as_ref().map(|running| {
            let Running {
                attempt,
                ref of,
                border,
                pieces,
                is_whole,
                ref windows,
                ref taken,
                ref taken_of,
                counted: _,
                has_overflowed: _,
            } = **running;
            let stands = Stands {
                attempt,
                of: of.clone(),
                border,
                pieces,
                is_whole,
                taken_of: taken_of.clone(),
            };
            (stands, windows.save_plan(), taken.clone())
        });
        ReplaysSave {
            over: self.over.iter().copied().collect(),
            swapped_index: self.swapped_index,
            running,
        }
    }

    /// Records a durable save: the windows are read from the new files from now on, if the replay
    /// is still running.
    pub fn mark_saved(&mut self, saved: &SavedReplays) -> Replaced {
        match (&mut self.running, &saved.windows) {
            (Some(running), Some((attempt, windows))) if running.attempt == *attempt => {
                running.windows.mark_saved(windows)
            }
            _ => Replaced::default(),
        }
    }

    /// Loads the state of the replays from a snapshot.
    ///
    /// # Errors
    /// I/O errors, or a damaged file.
    pub fn load(
        manifest: &ReplaysManifest,
        settings: WindowSettings,
        files: &dyn ImmutableFiles,
    ) -> Result<Self, StorageError> {
        let load = |RunningManifest { stands, windows, taken }: &RunningManifest| {
            let Stands { attempt, of, border, pieces, is_whole, taken_of } = stands.clone();
            let windows = WindowStore::load(windows, settings, files)?;
            let taken = match taken {
                Some(file) => DeletedEvents::decode(&files.read(file)?).ok_or_else(|| {
                    StorageError::damaged(&file.name, 0, "deleted events are missing")
                })?,
                None => DeletedEvents::default(),
            };
            let taken = Arc::new(taken);
            Ok::<_, StorageError>(Box::new(Running {
                attempt,
                of,
                border,
                pieces,
                is_whole,
                windows,
                taken,
                taken_of,
                counted: Default::default(),
                has_overflowed: false,
            }))
        };
        let running = manifest.running.as_ref().map(load).transpose()?;
        Ok(Self {
            over: manifest.over.iter().copied().collect(),
            swapped_index: manifest.swapped_index,
            running,
        })
    }
}
