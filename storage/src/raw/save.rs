//! Raw events on disk: each snapshot writes the events that have arrived since the previous one.
//! Small files are merged with the new data, so that the number of files stays small.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::retention::OwnRetention;

use super::file::RawFile;
use super::file::format::{FileBuilder, RawFileRef};
use super::own_retention::{ExpiredEarlier, OwnRaw};
use super::part::RawPart;
use super::pool::Trim;
use super::taken::{DeletedOnDay, TakenLists};
use super::{Ahead, DeletedEvents, RawStore, checksum_of};
use crate::disk::PARTS_MAPPED_BYTES_ABOVE;
use crate::files::{FileRef, ImmutableFiles};
use crate::{StorageError, checksum};

/// Size in bytes at which no more parts are added to a file. The size is limited because a file is
/// moved to history as a whole, and the result has to fit into one log entry.
const FILE_BYTES_MIN: u64 = 8 << 20;
/// Minimum number of small files for a merge with the new data. A file is included only if it is at
/// most twice as large as all newer data together, so each byte is rewritten only a few times.
const JOIN_FILES_MIN: usize = 4;

/// Reference to the raw events in the manifest of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RawManifest {
    next: u64,
    first: u64,
    began_ms: Option<i64>,
    gone_ms: Option<i64>,
    since_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    own: Option<Arc<OwnRetention>>,
    #[serde(skip_serializing_if = "taken_none")]
    taken: Arc<Numbers>,
    #[serde(skip_serializing_if = "is_zero")]
    taken_ms: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    taken_by_day: Vec<DeletedOnDay>,
    #[serde(skip_serializing_if = "Option::is_none")]
    forgot_ms: Option<i64>,
    // Older builds pass over these two. So they must not influence the version of a manifest, the
    // checksum, or what an entry does.
    #[serde(skip_serializing_if = "none_expired")]
    expired_earlier: Arc<ExpiredEarlier>,
    #[serde(skip_serializing_if = "Ahead::is_none")]
    ahead: Ahead,
    files: Vec<RawFileRef>,
}

fn is_zero(time_ms: &i64) -> bool {
    *time_ms == 0
}

fn taken_none(taken: &Arc<Numbers>) -> bool {
    taken.is_empty()
}

fn none_expired(earlier: &Arc<ExpiredEarlier>) -> bool {
    earlier.is_none()
}

impl RawManifest {
    /// Whether there are deleted events that may still be in files.
    pub fn has_taken(&self) -> bool {
        !self.taken.is_empty()
    }

    /// Whether some deleted events are listed by the day of their deletion.
    pub fn has_taken_by_day(&self) -> bool {
        !self.taken_by_day.is_empty()
    }

    /// Whether no event was ever stored. Older builds write no such section.
    pub fn is_none(&self) -> bool {
        *self == Self { ahead: self.ahead.clone(), ..Self::default() }
    }

    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.files.iter().map(|entry| &entry.file)
    }

    /// Like [`Self::files`], with the events that each one has.
    pub fn into_entries(self) -> Vec<RawFileRef> {
        self.files
    }

    /// No event that arrived before this time is kept. `None` if none was ever stored.
    pub fn oldest_arrival_ms(&self) -> Option<i64> {
        Some(self.began_ms?.max(self.gone_ms.unwrap_or(i64::MIN)))
    }

    /// The earliest event time in [`Self::files`].
    pub fn oldest_event_ms(&self) -> Option<i64> {
        self.files.iter().map(|entry| entry.from_ms).min()
    }

    /// Like [`RawStore::keep_own`], for a snapshot that was taken at `log_time_ms`.
    pub fn keep_own(&mut self, own: &OwnRetention, log_time_ms: i64) {
        let times = (!own.is_none()).then(|| Arc::new(own.clone()));
        let oldest_ms = self.oldest_arrival_ms().unwrap_or(i64::MAX);
        let change = [self.own.as_deref(), times.as_deref()];
        Arc::make_mut(&mut self.expired_earlier).change(change, log_time_ms, oldest_ms);
        self.own = times;
    }
}

/// The raw events at one moment, ready to be written.
pub struct RawSave {
    manifest: RawManifest,
    recent: VecDeque<Arc<RawPart>>,
    files: Vec<Arc<RawFile>>,
}

/// Result of a save.
pub struct SavedRaw {
    pub manifest: RawManifest,
    files: Vec<Arc<RawFile>>,
}

/// Memory that is no longer needed because its events are now read from files.
#[derive(Default)]
pub struct NowInFiles {
    _parts: Vec<Arc<RawPart>>,
    _files: Vec<Arc<RawFile>>,
    /// Dropped last, when the parts no longer use their blocks of the pool.
    _trim: Trim,
}

impl RawStore {
    /// Captures the events for a save, without copying them.
    pub fn save_plan(&self) -> RawSave {
        let Self {
            next, first, began_ms, gone_ms, since_ms, forgot_ms, ref recent, ref files, ..
        } = *self;
        let manifest = RawManifest {
            next,
            first,
            began_ms,
            gone_ms,
            since_ms,
            own: self.own.times.clone(),
            taken: self.taken_lists.latest.clone(),
            taken_ms: self.taken_lists.latest_ms,
            taken_by_day: self.taken_lists.days.clone(),
            forgot_ms,
            expired_earlier: self.own.earlier.clone(),
            ahead: self.ahead.clone(),
            files: Vec::new(),
        };
        RawSave { manifest, recent: recent.clone(), files: files.clone() }
    }

    /// Records a durable save: the events are read from the new files from now on. Drop the
    /// returned value without holding a lock.
    pub fn mark_saved(&mut self, saved: &SavedRaw) -> NowInFiles {
        let mut parts = Vec::new();
        while let Some(part) = self.recent.pop_front_if(|part| part.end() <= saved.manifest.next) {
            self.recent_bytes -= part.bytes();
            parts.push(part);
        }
        if self.recent.is_empty() {
            self.pool.free_unused();
        }
        let files = std::mem::replace(&mut self.files, saved.files.clone());
        // Some events may have been deleted meanwhile.
        self.drop_gone();
        NowInFiles { _parts: parts, _files: files, _trim: Trim }
    }

    /// Loads the state from a manifest. Files are mapped and only read when they are needed; one
    /// that is lost does not stop the shard from counting.
    ///
    /// # Errors
    /// An [`crate::Obstacle`].
    pub fn load(
        manifest: &RawManifest,
        files: &dyn ImmutableFiles,
        log_time_ms: i64,
    ) -> Result<Self, StorageError> {
        let open = |entry: &RawFileRef| {
            Ok(match map(&entry.file, files)? {
                None => RawFile::unmapped(entry.clone(), files.on_demand(&entry.file)),
                content => RawFile::new(entry.clone(), content),
            })
        };
        let RawManifest {
            next,
            first,
            began_ms,
            gone_ms,
            since_ms,
            own,
            taken,
            taken_ms,
            taken_by_day,
            forgot_ms,
            expired_earlier,
            ahead,
            files: entries,
        } = manifest;
        let taken_lists =
            TakenLists { latest: taken.clone(), latest_ms: *taken_ms, days: taken_by_day.clone() };
        Ok(Self {
            next: *next,
            first: *first,
            began_ms: *began_ms,
            gone_ms: *gone_ms,
            since_ms: *since_ms,
            own: OwnRaw {
                times: own.clone(),
                now_ms: log_time_ms,
                earlier: expired_earlier.clone(),
            },
            ahead: ahead.clone(),
            taken: taken_lists.all(),
            taken_lists,
            forgot_ms: *forgot_ms,
            files: entries.iter().map(open).collect::<Result<_, StorageError>>()?,
            deleted: DeletedEvents {
                below: entries.first().map_or(*next, |entry| entry.first),
                ..DeletedEvents::default()
            },
            ..Self::default()
        })
    }
}

fn map(file: &FileRef, files: &dyn ImmutableFiles) -> Result<Option<Bytes>, StorageError> {
    match files.map(file, &[(0, file.bytes)]) {
        Ok(mut parts) => Ok(parts.pop()),
        Err(error) if error.obstacle().is_some() => Err(error),
        Err(error) => {
            tracing::error!(
                file = file.name,
                %error,
                "a file of raw events cannot be read: searches in its time range fail on this node"
            );
            Ok(None)
        }
    }
}

impl RawSave {
    /// Returns a checksum of the state that is the same on all replicas, even if their files
    /// differ. `None` if no event was ever stored.
    pub fn checksum(&self) -> Option<u64> {
        let RawManifest { next, first, began_ms, gone_ms, since_ms, .. } = self.manifest;
        let by_day = self.manifest.taken_by_day.iter().map(|day| &day.numbers);
        let ranges = by_day.chain([&self.manifest.taken]).flat_map(|list| list.stretches());
        let taken = ranges.flat_map(|(first, end)| [*first, *end]);
        (!self.manifest.is_none()).then(|| {
            taken.fold(checksum_of(next, first, [began_ms, gone_ms, since_ms]), checksum::add)
        })
    }

    /// Writes the unsaved events to files, and rewrites files whose expired events are overdue for
    /// removal.
    ///
    /// # Errors
    /// I/O errors.
    pub fn write(self, files: &mut dyn ImmutableFiles) -> Result<SavedRaw, StorageError> {
        let Self { mut manifest, recent, files: all } = self;
        let gone_ms = manifest.gone_ms.unwrap_or(i64::MIN);
        let mut kept = Vec::with_capacity(all.len());
        for file in all {
            let is_rewritten = file.is_overdue(gone_ms) || file.is_replaced();
            match is_rewritten.then(|| file.cut(gone_ms).ok()).flatten() {
                Some(mut rest) => finish(&mut rest, files, &mut kept)?,
                None => kept.push(file),
            }
        }
        let new_bytes: u64 = recent.iter().map(|part| part.bytes()).sum();
        let mut builder = FileBuilder::default();
        if new_bytes > 0 {
            let stays = kept.len() - joined(&kept, new_bytes);
            for file in kept.split_off(stays) {
                // If one of the files is damaged, it stays as it is and the new events go into a
                // file of their own.
                let read = file.stretches().and_then(|stretches| {
                    let with_bytes = |stretch| Ok((stretch, file.bytes_of(&stretch)?));
                    stretches.into_iter().map(with_bytes).collect::<Result<Vec<_>, _>>()
                });
                match read {
                    Ok(stretches) => stretches
                        .iter()
                        .for_each(|(stretch, bytes)| builder.push_stretch(stretch, bytes)),
                    Err(_) => {
                        finish(&mut builder, files, &mut kept)?;
                        kept.push(file);
                    }
                }
            }
        }
        for part in &recent {
            builder.push(part);
            if builder.bytes() >= FILE_BYTES_MIN {
                finish(&mut builder, files, &mut kept)?;
            }
        }
        finish(&mut builder, files, &mut kept)?;
        manifest.files = kept.iter().map(|file| file.entry.clone()).collect();
        Ok(SavedRaw { manifest, files: kept })
    }
}

/// Returns how many of the newest files are worth rewriting together with the new data.
pub(super) fn joined(files: &[Arc<RawFile>], new_bytes: u64) -> usize {
    // A file that is too small to be mapped is held in memory, and would never be merged once a
    // large one follows it.
    let is_copied = |bytes: u64| bytes <= PARTS_MAPPED_BYTES_ABOVE;
    let copied = files.iter().rev().take_while(|file| is_copied(file.entry.file.bytes)).count();
    let least = if is_copied(new_bytes) { 0 } else { copied };
    let (mut bytes, mut count) = (new_bytes, 0);
    for file in files.iter().rev() {
        let more = file.entry.file.bytes;
        if more > 2 * bytes || bytes + more > FILE_BYTES_MIN {
            break;
        }
        (bytes, count) = (bytes + more, count + 1);
    }
    if count >= JOIN_FILES_MIN { count.max(least) } else { least }
}

/// Writes the collected parts as a file.
fn finish(
    builder: &mut FileBuilder,
    files: &mut dyn ImmutableFiles,
    kept: &mut Vec<Arc<RawFile>>,
) -> Result<(), StorageError> {
    let done = std::mem::take(builder);
    let stretches = &done.stretches;
    let (Some(first), Some(last)) = (stretches.first(), stretches.last()) else { return Ok(()) };
    let head = done.head();
    let file = files.write_cold("events", &mut done.pieces(&head))?;
    let entry = RawFileRef {
        first: first.first,
        end: last.first + u64::from(last.events),
        arrived_from_ms: first.arrived_from_ms,
        arrived_ms: last.arrived_ms,
        from_ms: stretches.iter().map(|stretch| stretch.from_ms).min().unwrap_or(i64::MAX),
        to_ms: stretches.iter().map(|stretch| stretch.to_ms).max().unwrap_or(i64::MIN),
        file,
    };
    // The snapshot must not replace events that can be read by a file that cannot.
    let content = files.map(&entry.file, &[(0, entry.file.bytes)])?.pop();
    kept.push(RawFile::new(entry, content));
    Ok(())
}
