//! Saves and loads the state of a shard. A snapshot writes new data as immutable files, and then
//! one manifest that names all files of the state, directly or through lists of history files.

pub mod backup;
pub(super) mod manifest;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::changes::{ChangeFeed, ChangesSave};
use super::earliest::Earliest;
use super::keys::{KeyId, KeyTable, KeysManifest, KeysSave};
use super::late::RecentLate;
use super::replay::{Replays, ReplaysSave, SavedReplays};
use super::requests::{RecentRequests, SavedRequests};
use super::{Counters, LateChanges, RunningChecksum, ShardOptions, ShardState, window_settings};
use crate::dedup::{Dedup, DedupSave, SavedDedup};
use crate::files::{Commit, FileRef, ShardFiles};
use crate::journeys::{JourneyStore, JourneysSave, SavedJourneys};
use crate::profiles::{ProfileStore, ProfilesSave, SavedProfiles};
use crate::raw::{NowInFiles, RawSave, RawStore, SavedRaw};
use crate::windows::{Replaced, SavedWindows, WindowStore, WindowsSave};
use crate::{StorageError, checksum, fail_point};
use manifest::Manifest;
use tallymesh_protocol::completeness::WholeSince;
use tallymesh_protocol::shard_settings::ShardSettings;

/// The state at one moment, ready to be written.
pub struct ShardSave {
    applied_index: u64,
    log_time_ms: i64,
    settings: ShardSettings,
    whole_since: WholeSince,
    earliest: Earliest,
    recent_late: RecentLate,
    counters: Counters,
    running_checksum: u64,
    keys: KeysSave,
    other_rows: BTreeMap<KeyId, u64>,
    dedup: DedupSave,
    requests: SavedRequests,
    changes: ChangesSave,
    windows: WindowsSave,
    raw: RawSave,
    journeys: Option<JourneysSave>,
    profiles: ProfilesSave,
    replays: ReplaysSave,
    used_keys: Option<BTreeSet<KeyId>>,
}

/// A written snapshot, to be passed to [`ShardState::mark_saved`].
pub struct SavedShard {
    applied_index: u64,
    commit: Commit,
    manifest: Bytes,
    written_bytes: u64,
    keys: KeysManifest,
    dedup: SavedDedup,
    windows: SavedWindows,
    raw: SavedRaw,
    journeys: Option<SavedJourneys>,
    profiles: SavedProfiles,
    replays: SavedReplays,
}

impl SavedShard {
    /// Log index up to which a durable snapshot exists: this one, or a newer one that superseded
    /// it.
    pub fn durable_index(&self) -> u64 {
        match self.commit {
            Commit::Durable => self.applied_index,
            Commit::Superseded { by } => by,
        }
    }

    /// Log index of this snapshot.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Whether a newer snapshot became durable first, in which case nothing of this one was kept.
    pub fn is_superseded(&self) -> bool {
        self.commit != Commit::Durable
    }

    /// The manifest as stored. [`ShardState::install`] reads it.
    pub fn manifest(&self) -> &Bytes {
        &self.manifest
    }

    /// Number of bytes that this snapshot wrote.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }
}

impl ShardSave {
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Lets the snapshot list many history files outside its manifest. Older builds cannot read
    /// that; see [`FORMAT_LISTS`](tallymesh_protocol::log_format::FORMAT_LISTS).
    #[must_use]
    pub fn with_lists(mut self, is_allowed: bool) -> Self {
        self.windows.with_lists = is_allowed;
        self
    }

    /// Returns the checksum of the state. It is the same on all replicas that applied the same
    /// entries, whatever snapshots they wrote or loaded. It covers every bit of the windows, but
    /// only the number of keys and the sum of the counted ids.
    pub fn checksum(&self) -> u64 {
        let c = &self.counters;
        let counted = [
            c.events,
            c.duplicates,
            c.derived_rows,
            c.refused_parts,
            c.older_than_horizon,
            c.id_sum,
        ];
        let version = self.settings.definitions_version;
        let stands = [self.applied_index, self.log_time_ms as u64, version, self.keys.keys()];
        let WholeSince { minute_ms, hour_ms, day_ms, ids_ms } = self.whole_since;
        let since =
            [minute_ms, hour_ms, day_ms, ids_ms].map(|since| since.unwrap_or(i64::MIN) as u64);
        let others = self.other_rows.iter().flat_map(|(key, rows)| [u64::from(*key), *rows]);
        let parts = [self.requests.checksum(), self.changes.checksum(), self.windows.checksum()];
        checksum::of(
            stands
                .into_iter()
                .chain(self.dedup.clock().checksum_words())
                .chain(since)
                .chain((!self.earliest.is_unknown()).then(|| self.earliest.ms() as u64))
                .chain(counted)
                .chain(others)
                .chain(parts)
                .chain(self.raw.checksum())
                .chain(self.profiles.checksum())
                .chain(self.replays.checksum())
                .chain(self.journeys.as_ref().map(JourneysSave::checksum)),
        )
    }

    /// Reads all history files on this disk, and returns whether one is damaged or missing.
    pub fn has_damaged_history(&self) -> bool {
        self.windows.has_damaged_history()
    }

    /// Like [`Self::checksum`], including the content that history files were written with. Damage
    /// does not change it, or two replicas that lack a file would outvote the one that has it.
    pub fn checksum_of_all(&self) -> u64 {
        let files = self.windows.history_checksum();
        files.map_or_else(|| self.checksum(), |files| checksum::add(self.checksum(), files))
    }

    /// Writes and syncs the snapshot. `last_log_meta` (last log id and membership) is returned
    /// unchanged by [`ShardState::open`].
    ///
    /// If two saves race, the one with the higher applied index wins.
    ///
    /// # Errors
    /// I/O errors, or damage in a file that is merged. An earlier durable snapshot stays intact.
    pub fn write(
        self,
        files: &ShardFiles,
        last_log_meta: &[u8],
    ) -> Result<SavedShard, StorageError> {
        let mut writer = files.writer();
        let keys = self.keys.write(&mut writer)?;
        let dedup = self.dedup.write(&mut writer)?;
        let mut windows = self.windows.write(&mut writer)?;
        let changes = self.changes.write(&mut writer)?;
        let raw = self.raw.write(&mut writer)?;
        let journeys = self.journeys.map(|rows| rows.write(&mut writer)).transpose()?;
        let profiles = self.profiles.write(&mut writer)?;
        let replays = self.replays.write(&mut writer)?;
        let mut manifest = Manifest {
            applied_index: self.applied_index,
            log_time_ms: self.log_time_ms,
            settings: self.settings,
            whole_since: self.whole_since,
            earliest: self.earliest,
            recent_late: self.recent_late,
            counters: self.counters,
            trail: self.running_checksum,
            keys,
            other_rows: self.other_rows,
            dedup: dedup.manifest.clone(),
            answers: self.requests,
            changes,
            windows: windows.manifest.clone(),
            raw: raw.manifest.clone(),
            journeys: journeys.as_ref().map(|saved| saved.manifest.clone()),
            profiles: profiles.manifest.clone(),
            replays: replays.manifest.clone(),
            used_keys: self.used_keys,
        };
        fail_point!(DedupMissingFromSnapshot => manifest.dedup.runs.clear());
        fail_point!(AnswersMissingFromSnapshot => manifest.answers = SavedRequests::default());
        let bytes = manifest.encode(last_log_meta)?;
        let written_bytes = writer.written_bytes() + bytes.len() as u64;
        let mut live = manifest.live();
        live.extend(std::mem::take(&mut windows.listed));
        let commit = writer.commit(self.applied_index, &bytes, live)?;
        Ok(SavedShard {
            applied_index: self.applied_index,
            commit,
            manifest: bytes.into(),
            written_bytes,
            keys: manifest.keys,
            dedup,
            windows,
            raw,
            journeys,
            profiles,
            replays,
        })
    }
}

impl ShardState {
    /// Captures everything that a snapshot needs, without I/O. Large data is shared instead of
    /// copied.
    pub fn save_plan(&self) -> ShardSave {
        ShardSave {
            applied_index: self.applied_index,
            log_time_ms: self.log_time_ms,
            settings: self.settings.clone(),
            whole_since: self.whole_since,
            earliest: self.earliest,
            recent_late: self.recent_late.at(self.log_time_ms),
            counters: self.counters,
            running_checksum: self.running_checksum.hash(),
            keys: self.keys.save_plan(),
            other_rows: self.other_rows.clone(),
            dedup: self.dedup.save_plan(),
            requests: self.requests.save(),
            changes: self.changes.save_plan(),
            windows: self.windows.save_plan(),
            raw: self.raw.save_plan(),
            journeys: self.journeys.as_ref().map(|rows| rows.save_plan(self.log_time_ms)),
            profiles: self.profiles.save_plan(),
            replays: self.replays.save_plan(),
            used_keys: self.used_keys.clone(),
        }
    }

    /// Records a durable snapshot, so that the next one only writes what is new. A superseded or
    /// outdated one has no effect. Drop the returned values without holding a lock.
    pub fn mark_saved(&mut self, saved: &SavedShard) -> (Replaced, NowInFiles) {
        if saved.is_superseded()
            || self.saved_index.is_some_and(|marked| marked > saved.applied_index)
        {
            return Default::default();
        }
        self.keys.mark_saved(&saved.keys);
        self.dedup.mark_saved(&saved.dedup);
        self.profiles.mark_saved(&saved.profiles);
        if let Some((journeys, saved)) = self.journeys.as_mut().zip(saved.journeys.as_ref()) {
            journeys.mark_saved(saved);
        }
        self.saved_index = Some(saved.applied_index);
        let replaced =
            self.windows.mark_saved(&saved.windows).and(self.replays.mark_saved(&saved.replays));
        (replaced, self.raw.mark_saved(&saved.raw))
    }

    /// Loads the snapshot of a directory, and deletes files that it does not name. Also returns the
    /// metadata of the log. `None` if there is no snapshot.
    ///
    /// # Errors
    /// I/O errors, damage, or a version that this build does not know.
    pub fn open(
        files: &ShardFiles,
        options: ShardOptions,
    ) -> Result<Option<(Self, Vec<u8>)>, StorageError> {
        let Some(bytes) = files.read_manifest()? else {
            files.adopt(None, Default::default())?;
            return Ok(None);
        };
        let (manifest, meta) = Manifest::read(files, &bytes)?;
        let state = Self::load(&manifest, files, options)?;
        files.adopt(Some(manifest.applied_index), manifest.live())?;
        files.guard_manifest(&bytes);
        files.guard_loaded(manifest.files());
        Ok(Some((state, meta.to_vec())))
    }

    /// Loads a snapshot only to look at it. Unlike [`Self::open`], this deletes no files.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn peek(
        files: &ShardFiles,
        manifest: &[u8],
        options: ShardOptions,
    ) -> Result<Self, StorageError> {
        Self::load(&Manifest::read(files, manifest)?.0, files, options)
    }

    /// The files of another replica's snapshot that name further files, and so are fetched first.
    ///
    /// # Errors
    /// Damage, or a version that this build does not know.
    pub fn lists_of(files: &ShardFiles, manifest: &[u8]) -> Result<Vec<FileRef>, StorageError> {
        Manifest::decode(&files.manifest_path(), manifest).map(|(manifest, _)| manifest.lists())
    }

    /// All files that another replica's snapshot needs. Those of [`Self::lists_of`] must be here.
    ///
    /// # Errors
    /// I/O errors, damage, or a version that this build does not know.
    pub fn files_of(files: &ShardFiles, manifest: &[u8]) -> Result<Vec<FileRef>, StorageError> {
        let (manifest, _) = Manifest::read(files, manifest)?;
        let needed: BTreeSet<FileRef> = manifest.files().cloned().collect();
        Ok(needed.into_iter().collect())
    }

    /// The metadata of the log in another replica's snapshot.
    ///
    /// # Errors
    /// Damage, or a version that this build does not know.
    pub fn log_meta_of(files: &ShardFiles, manifest: &[u8]) -> Result<Vec<u8>, StorageError> {
        Manifest::decode(&files.manifest_path(), manifest).map(|(_, meta)| meta.to_vec())
    }

    /// Makes a manifest whose files are all present the durable one, and loads it.
    ///
    /// # Errors
    /// As [`Self::open`]; [`StorageError::Invalid`] when a newer snapshot is durable already.
    pub fn install(
        files: &ShardFiles,
        manifest: &[u8],
        options: ShardOptions,
    ) -> Result<(Self, Vec<u8>), StorageError> {
        let (decoded, meta) = Manifest::read(files, manifest)?;
        let state = Self::load(&decoded, files, options)?;
        match files.writer().commit(decoded.applied_index, manifest, decoded.live())? {
            Commit::Durable => {
                files.guard_loaded(decoded.files());
                Ok((state, meta.to_vec()))
            }
            Commit::Superseded { by } => Err(StorageError::Invalid(format!(
                "snapshot {} comes after {by} was installed",
                decoded.applied_index
            ))),
        }
    }

    /// Like [`Self::install`], but also replaces a newer snapshot, because that one is known to be
    /// wrong. Before that, `fits` gets the log metadata and checks whether the local log can
    /// continue from this snapshot. No state of this directory may be open.
    ///
    /// # Errors
    /// As [`Self::open`], and errors of `fits`. The durable snapshot then stays.
    pub fn replace_saved(
        files: &ShardFiles,
        manifest: &[u8],
        options: ShardOptions,
        fits: impl FnOnce(&[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let (decoded, meta) = Manifest::read(files, manifest)?;
        fits(meta)?;
        Self::load(&decoded, files, options)?;
        files.take_older();
        files.writer().commit(decoded.applied_index, manifest, decoded.live()).map(drop)
    }

    fn load(
        manifest: &Manifest,
        files: &ShardFiles,
        options: ShardOptions,
    ) -> Result<Self, StorageError> {
        let settings = manifest.settings.clone();
        Ok(Self {
            applied_index: manifest.applied_index,
            log_time_ms: manifest.log_time_ms,
            counters: manifest.counters,
            running_checksum: RunningChecksum::from_hash(manifest.trail),
            keys: KeyTable::load(&manifest.keys, files)?,
            other_rows: manifest.other_rows.clone(),
            dedup: Dedup::load(&manifest.dedup, options.dedup_memory_bytes_max, files)?,
            requests: RecentRequests::load(&manifest.answers),
            changes: ChangeFeed::load(&manifest.changes, files)?,
            windows: WindowStore::load(&manifest.windows, window_settings(&settings), files)?,
            raw: RawStore::load(&manifest.raw, files, manifest.log_time_ms)?,
            journeys: manifest
                .journeys
                .as_ref()
                .map(|rows| JourneyStore::load(rows, files))
                .transpose()?,
            profiles: ProfileStore::load(&manifest.profiles, files)?,
            replays: Replays::load(&manifest.replays, window_settings(&settings), files)?,
            used_keys: manifest.used_keys.clone(),
            settings,
            whole_since: manifest.whole_since,
            earliest: manifest.earliest,
            saved_index: Some(manifest.applied_index),
            late: LateChanges::begin().into(),
            recent_late: manifest.recent_late.clone(),
        })
    }
}
