//! The feed of changes in a snapshot: one small file that is rewritten each time.
//!
//! Little-endian: magic `TMCF`, version `u32`, zeroes to 16 bytes; then the rkyv archive of
//! [`Archive`]. Length and CRC are checked by [`ImmutableFiles`].

use rkyv::util::AlignedVec;
use serde::{Deserialize, Serialize};

use super::lru::LruTable;
use super::{CHANGED_HOURS_MAX, ChangeFeed, Hour, KeyHour, LATE_KEYS_MAX, MetricHour};
use crate::files::{FileRef, ImmutableFiles};
use crate::shard::keys::KeyId;
use crate::{StorageError, checksum};

const MAGIC: [u8; 4] = *b"TMCF";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 16;

/// Reference to the feed in the manifest of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesManifest {
    /// `None` before the first change.
    file: Option<FileRef>,
}

impl ChangesManifest {
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.file.iter()
    }
}

#[derive(Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Archive {
    /// The log indexes up to which changes of hours, and changes of late keys, have been discarded.
    hours_forgotten: u64,
    keys_forgotten: u64,
    forgotten_hour_ms: i64,
    /// Hours and keys, each ordered by their last change.
    hours: Vec<SavedHour>,
    late_keys: Vec<SavedKey>,
}

#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct SavedHour {
    index: u64,
    metric: u32,
    is_whole: bool,
    hour_ms: i64,
    events: u64,
    id_sum: u64,
    in_time: u64,
    late: u64,
    late_unnoted: u64,
}

#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct SavedKey {
    index: u64,
    hour_ms: i64,
    key: KeyId,
}

/// A copy of the feed, to be written without holding a lock.
pub struct ChangesSave(Archive);

/// Counts of an hour of a metric, as they were recorded while events arrived.
pub struct NotedHour {
    pub metric: u32,
    pub hour_ms: i64,
    pub events: u64,
    pub id_sum: u64,
    /// Whether the counts cover the whole hour.
    pub is_whole: bool,
}

impl ChangesSave {
    pub fn hours(&self) -> impl Iterator<Item = NotedHour> {
        let Self(archive) = self;
        archive.hours.iter().map(
            |&SavedHour { metric, hour_ms, events, id_sum, is_whole, .. }| NotedHour {
                metric,
                hour_ms,
                events,
                id_sum,
                is_whole,
            },
        )
    }

    /// Checksum of the content, independent of its order.
    pub fn checksum(&self) -> u64 {
        let Self(archive) = self;
        let hours = archive.hours.iter().map(|h| {
            let words = [
                u64::from(h.metric),
                h.hour_ms as u64,
                h.index,
                h.events,
                h.id_sum,
                h.in_time,
                h.late,
                h.late_unnoted,
            ];
            checksum::of([1, u64::from(h.is_whole)].into_iter().chain(words))
        });
        let keys = archive
            .late_keys
            .iter()
            .map(|k| checksum::of([2, k.hour_ms as u64, u64::from(k.key), k.index]));
        let forgotten = checksum::of([
            archive.hours_forgotten,
            archive.keys_forgotten,
            archive.forgotten_hour_ms as u64,
        ]);
        hours.chain(keys).fold(forgotten, u64::wrapping_add)
    }

    /// Writes the feed to a file. Nothing is written if there has been no change yet.
    ///
    /// # Errors
    /// I/O errors.
    pub fn write(self, files: &mut dyn ImmutableFiles) -> Result<ChangesManifest, StorageError> {
        let Self(archive) = self;
        if archive.hours.is_empty() && archive.hours_forgotten == 0 {
            return Ok(ChangesManifest::default());
        }
        let mut out = AlignedVec::<HEADER_BYTES>::new();
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.resize(HEADER_BYTES, 0);
        let out = rkyv::api::high::to_bytes_in::<_, rkyv::rancor::Error>(&archive, out).map_err(
            |error| StorageError::Invalid(format!("writing the feed of changes: {error}")),
        )?;
        Ok(ChangesManifest { file: Some(files.write("changes", &out)?) })
    }
}

impl ChangeFeed {
    pub fn save_plan(&self) -> ChangesSave {
        let hours = self.hours.after(0).map(|item| {
            let (
                MetricHour { metric, hour_ms },
                Hour { events, id_sum, in_time, late, late_unnoted, is_whole },
            ) = (item.key, item.value);
            SavedHour {
                index: item.index,
                metric,
                is_whole,
                hour_ms,
                events,
                id_sum,
                in_time,
                late,
                late_unnoted,
            }
        });
        let late_keys = self.late_keys.after(0).map(|item| SavedKey {
            index: item.index,
            hour_ms: item.key.hour_ms,
            key: item.key.key,
        });
        ChangesSave(Archive {
            hours_forgotten: self.hours.forgotten(),
            keys_forgotten: self.late_keys.forgotten(),
            forgotten_hour_ms: self.forgotten_hour_ms,
            hours: hours.collect(),
            late_keys: late_keys.collect(),
        })
    }

    /// Loads the feed from a snapshot, or returns an empty feed if the manifest has no file.
    ///
    /// # Errors
    /// I/O errors, or a damaged file.
    pub fn load(
        manifest: &ChangesManifest,
        files: &dyn ImmutableFiles,
    ) -> Result<Self, StorageError> {
        let Some(file) = &manifest.file else { return Ok(Self::default()) };
        let bytes = files.read(file)?;
        let damaged =
            |offset: usize, detail: &str| StorageError::damaged(&file.name, offset as u64, detail);
        let (header, archive) = bytes
            .split_first_chunk::<HEADER_BYTES>()
            .ok_or_else(|| damaged(0, "the header is truncated"))?;
        if header[..4] != MAGIC {
            return Err(damaged(0, "not a feed of changes"));
        }
        let version = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
        if version != VERSION {
            return Err(StorageError::Version {
                path: file.name.clone().into(),
                found: version,
                known: VERSION,
            });
        }
        let Archive { hours_forgotten, keys_forgotten, forgotten_hour_ms, hours, late_keys } =
            rkyv::from_bytes::<Archive, rkyv::rancor::Error>(archive)
                .map_err(|_| damaged(HEADER_BYTES, "the archive of changes is malformed"))?;
        let in_order =
            hours.is_sorted_by_key(|h| h.index) && late_keys.is_sorted_by_key(|k| k.index);
        if !in_order || hours.len() > CHANGED_HOURS_MAX || late_keys.len() > LATE_KEYS_MAX {
            return Err(damaged(
                HEADER_BYTES,
                "changes are out of order, or more than there can be",
            ));
        }
        let mut feed = Self::known_after(hours_forgotten);
        (feed.forgotten_hour_ms, feed.late_keys) =
            (forgotten_hour_ms, LruTable::new(LATE_KEYS_MAX, keys_forgotten));
        for SavedHour {
            index,
            metric,
            is_whole,
            hour_ms,
            events,
            id_sum,
            in_time,
            late,
            late_unnoted,
        } in hours
        {
            let hour = Hour { events, id_sum, in_time, late, late_unnoted, is_whole };
            feed.hours.touch_key(MetricHour { metric, hour_ms }, index, || hour);
        }
        for SavedKey { index, hour_ms, key } in late_keys {
            feed.late_keys.touch_key(KeyHour { hour_ms, key }, index, || ());
        }
        Ok(feed)
    }
}
