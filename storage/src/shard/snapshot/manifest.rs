//! The manifest of a snapshot. It names the immutable files that make up the state, and contains
//! the small parts of the state itself.
//!
//! Layout, little-endian: magic `TMSS`, version `u32`, CRC-32 of everything after it `u32`, zero
//! `u32`, length of the log's metadata `u64`, length of the JSON `u64`, then the metadata and the
//! JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::completeness::WholeSince;
use tallymesh_protocol::shard_settings::ShardSettings;

use crate::StorageError;
use crate::dedup::DedupManifest;
use crate::files::{FileRef, ImmutableFiles, ShardFiles};
use crate::journeys::JourneysManifest;
use crate::profiles::ProfilesManifest;
use crate::raw::RawManifest;
use crate::shard::Counters;
use crate::shard::changes::ChangesManifest;
use crate::shard::earliest::Earliest;
use crate::shard::keys::{KeyId, KeysManifest};
use crate::shard::late::RecentLate;
use crate::shard::replay::ReplaysManifest;
use crate::shard::requests::SavedRequests;
use crate::windows::WindowsManifest;

const MAGIC: [u8; 4] = *b"TMSS";
/// 2: cardinality budgets, and rows counted under `__other__` keys.
const VERSION_PLAIN: u32 = 2;
/// 3: outcomes of recent requests; written if there are any.
const VERSION_ANSWERS: u32 = 3;
/// 4: history files and reused key ids; written if there are any, so that older builds refuse the
/// snapshot instead of losing this data.
const VERSION_MOVED: u32 = 4;
/// 5: raw events; written if any are or will be stored.
const VERSION_RAW: u32 = 5;
/// 6: profiles; written if there are any.
const VERSION_PROFILES: u32 = 6;
/// 7: replays (recomputed windows); written if there ever was one.
const VERSION_REPLAYS: u32 = 7;
/// 8: superseded windows in history files; written if there are any.
const VERSION_SUPERSEDED: u32 = 8;
/// 9: deleted raw events; written if there are any.
const VERSION_TAKEN: u32 = 9;
/// 10: journey rows; written if they are stored.
const VERSION_JOURNEYS: u32 = 10;
/// 11: lists of history files; written if there are any.
const VERSION_LISTS: u32 = 11;
/// 12: deleted raw events by the day of their deletion; written if there are any.
const VERSION_TAKEN_BY_DAY: u32 = 12;
/// 13: values without the ids of their events; written once that is switched on.
const VERSION_LAST_BY_VALUE: u32 = 13;
/// 14: times whose windows were lost; written if there are any.
const VERSION_LOST: u32 = 14;
/// 15: staged history files; written if there are any.
const VERSION_STAGED: u32 = 15;
/// 16: ids that do not age during outages; written once that is switched on.
const VERSION_OUTAGES: u32 = 16;
/// 17: the time of the earliest event; written once that is switched on.
const VERSION: u32 = 17;
const VERSION_MIN: u32 = 1;
const HEADER_BYTES: usize = 32;
/// Offset from which the CRC covers the manifest.
const CHECKED_FROM: usize = 12;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    pub applied_index: u64,
    #[serde(rename = "stamp_ms")]
    pub log_time_ms: i64,
    pub settings: ShardSettings,
    #[serde(default, skip_serializing_if = "is_always")]
    pub whole_since: WholeSince,
    #[serde(default, skip_serializing_if = "Earliest::is_unknown")]
    pub earliest: Earliest,
    /// Needs no new version, because an older build may drop it.
    #[serde(default, skip_serializing_if = "RecentLate::is_empty")]
    pub recent_late: RecentLate,
    pub counters: Counters,
    /// The running checksum of this replica; 0 if unknown.
    #[serde(default)]
    pub trail: u64,
    pub keys: KeysManifest,
    /// Rows counted under each `__other__` key.
    #[serde(default)]
    pub other_rows: BTreeMap<KeyId, u64>,
    pub dedup: DedupManifest,
    #[serde(default, skip_serializing_if = "SavedRequests::is_empty")]
    pub answers: SavedRequests,
    pub changes: ChangesManifest,
    pub windows: WindowsManifest,
    #[serde(default, skip_serializing_if = "RawManifest::is_empty")]
    pub raw: RawManifest,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub journeys: Option<JourneysManifest>,
    #[serde(default, skip_serializing_if = "ProfilesManifest::is_none")]
    pub profiles: ProfilesManifest,
    #[serde(default, skip_serializing_if = "ReplaysManifest::is_none")]
    pub replays: ReplaysManifest,
    /// Keys used since a search for unused ones began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_keys: Option<BTreeSet<KeyId>>,
}

fn is_always(since: &WholeSince) -> bool {
    *since == WholeSince::ALWAYS
}

impl Manifest {
    /// The lists of history files.
    pub fn lists(&self) -> Vec<FileRef> {
        self.windows.history.lists.iter().map(|list| list.file.clone()).collect()
    }

    /// All files that the snapshot needs, if its lists have been read ([`Self::read`]).
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        let of_windows = self
            .keys
            .files()
            .chain(self.dedup.files())
            .chain(self.changes.files())
            .chain(self.windows.files());
        of_windows
            .chain(self.raw.files())
            .chain(self.profiles.files())
            .chain(self.replays.files())
            .chain(self.journeys.iter().flat_map(JourneysManifest::files))
    }

    /// The lowest format version that can express the content.
    fn version(&self) -> u32 {
        let has_moved =
            !self.windows.history.is_none() || self.keys.changes > 0 || self.used_keys.is_some();
        match (has_moved, self.answers.is_empty()) {
            _ if self.settings.records_earliest => VERSION,
            _ if !self.settings.id_aging.is_always() => VERSION_OUTAGES,
            _ if !self.windows.history.staged.is_empty() => VERSION_STAGED,
            _ if !self.windows.history.lost.is_empty() => VERSION_LOST,
            _ if self.settings.last_by_value => VERSION_LAST_BY_VALUE,
            _ if self.raw.has_taken_by_day() => VERSION_TAKEN_BY_DAY,
            _ if !self.windows.history.lists.is_empty() => VERSION_LISTS,
            _ if self.journeys.is_some() => VERSION_JOURNEYS,
            _ if self.raw.has_taken() || self.dedup.forgotten.is_some() || self.replays.takes() => {
                VERSION_TAKEN
            }
            _ if !self.windows.history.superseded.is_empty() => VERSION_SUPERSEDED,
            _ if !self.replays.is_none() => VERSION_REPLAYS,
            _ if !self.profiles.is_none() => VERSION_PROFILES,
            _ if !self.raw.is_none() || self.settings.keeps_raw() => VERSION_RAW,
            (true, _) => VERSION_MOVED,
            (false, false) => VERSION_ANSWERS,
            (false, true) => VERSION_PLAIN,
        }
    }

    /// Names of all files.
    pub fn live(&self) -> BTreeSet<String> {
        self.files().map(|f| f.name.clone()).collect()
    }

    /// Encodes the manifest together with the metadata of the log.
    ///
    /// # Errors
    /// [`StorageError::Invalid`] when it cannot be written as JSON.
    pub fn encode(&self, last_log_meta: &[u8]) -> Result<Vec<u8>, StorageError> {
        let json = serde_json::to_vec(self)
            .map_err(|e| StorageError::Invalid(format!("writing a snapshot's manifest: {e}")))?;
        let mut out = Vec::with_capacity(HEADER_BYTES + last_log_meta.len() + json.len());
        out.extend_from_slice(&MAGIC);
        let version = self.version();
        out.extend_from_slice(&version.to_le_bytes());
        out.extend_from_slice(&[0; 8]);
        out.extend_from_slice(&(last_log_meta.len() as u64).to_le_bytes());
        out.extend_from_slice(&(json.len() as u64).to_le_bytes());
        out.extend_from_slice(last_log_meta);
        out.extend_from_slice(&json);
        let crc = crc32fast::hash(&out[CHECKED_FROM..]);
        out[8..CHECKED_FROM].copy_from_slice(&crc.to_le_bytes());
        Ok(out)
    }

    /// Like [`Self::decode`], and reads the lists of history files from the directory.
    ///
    /// # Errors
    /// I/O errors, damage or an unknown version.
    pub fn read<'a>(files: &ShardFiles, bytes: &'a [u8]) -> Result<(Self, &'a [u8]), StorageError> {
        let (mut manifest, meta) = Self::decode(&files.manifest_path(), bytes)?;
        manifest.windows.history.read_lists(&|list| files.read(list))?;
        Ok((manifest, meta))
    }

    /// Decodes a manifest without its lists, and the metadata of the log in it.
    ///
    /// # Errors
    /// Damage or an unknown version. `path` is for the message.
    pub fn decode<'a>(path: &Path, bytes: &'a [u8]) -> Result<(Self, &'a [u8]), StorageError> {
        let damaged =
            |offset: usize, detail: &str| StorageError::damaged(path, offset as u64, detail);
        let (header, rest) = bytes
            .split_first_chunk::<HEADER_BYTES>()
            .ok_or_else(|| damaged(0, "too short for a snapshot's manifest"))?;
        if header[..4] != MAGIC {
            return Err(damaged(0, "not a snapshot's manifest"));
        }
        let [version, crc] = [4, 8].map(|at| {
            u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
        });
        if !(VERSION_MIN..=VERSION).contains(&version) {
            return Err(StorageError::Version {
                path: path.into(),
                found: version,
                known: VERSION,
            });
        }
        if crc32fast::hash(&bytes[CHECKED_FROM..]) != crc {
            return Err(damaged(CHECKED_FROM, "the checksum does not match"));
        }
        let length = |at: usize| {
            let mut word = [0; 8];
            word.copy_from_slice(&header[at..at + 8]);
            usize::try_from(u64::from_le_bytes(word)).unwrap_or(usize::MAX)
        };
        let (meta, json) =
            rest.split_at_checked(length(16)).ok_or_else(|| damaged(16, "shorter than it says"))?;
        if json.len() != length(24) {
            return Err(damaged(24, "its parts do not make its length"));
        }
        let manifest: Self = serde_json::from_slice(json)
            .map_err(|e| damaged(HEADER_BYTES + meta.len() + e.column(), &format!("{e}")))?;
        // The CRC does not cover the version, so it is checked against the content.
        if version.max(VERSION_PLAIN) != manifest.version() {
            return Err(damaged(4, "its version is not that of what it holds"));
        }
        Ok((manifest, meta))
    }
}
