//! Profiles on disk: each snapshot writes the changed ones as a file of its own, and now and then
//! all of them as one file.
//!
//! Little-endian: magic `TMPR`, version `u32`; then for each tenant a length `u64` and
//! [`ProfileChanges`] of that length. A profile without properties stands for a deleted one.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::profile::{ChangesBuilder, Profile, ProfileChanges};
use tallymesh_protocol::tenant::Tenant;

use super::{Changed, ProfileStats, ProfileStore};
use crate::files::{FileRef, ImmutableFiles};
use crate::{StorageError, checksum};

const MAGIC: [u8; 4] = *b"TMPR";
const VERSION: u32 = 1;
/// Number of files above which all profiles are rewritten as one.
const FILES_MAX: usize = 8;

/// Reference to the profiles in the manifest of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProfilesManifest {
    files: Vec<FileRef>,
}

impl ProfilesManifest {
    pub fn is_none(&self) -> bool {
        self.files.is_empty()
    }

    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.files.iter()
    }
}

/// The profiles at one moment, ready to be written.
pub struct ProfilesSave {
    stats: ProfileStats,
    changed: Arc<Changed>,
    files: Vec<FileRef>,
    removals: u64,
    written_removals: u64,
}

/// Result of a save.
pub struct SavedProfiles {
    pub manifest: ProfilesManifest,
    changed: Arc<Changed>,
    written_removals: u64,
}

impl ProfileStore {
    /// Captures the profiles for a save, without copying them.
    pub fn save_plan(&self) -> ProfilesSave {
        let Self { stats, ref changed, ref files, removals, written_removals, .. } = *self;
        ProfilesSave {
            stats,
            changed: changed.clone(),
            files: files.clone(),
            removals,
            written_removals,
        }
    }

    /// Records a durable save. The next one writes only what has changed since.
    pub fn mark_saved(&mut self, saved: &SavedProfiles) {
        self.files.clone_from(&saved.manifest.files);
        self.written_removals = saved.written_removals;
        if Arc::ptr_eq(&self.changed, &saved.changed) {
            self.changed = Arc::default();
        } else {
            let is_new = |(key, profile): &(&_, &_)| saved.changed.get(*key) != Some(*profile);
            self.changed = Arc::new(
                self.changed
                    .iter()
                    .filter(is_new)
                    .map(|(key, profile)| (key.clone(), profile.clone()))
                    .collect(),
            );
        }
    }

    /// Loads the profiles from the files that the manifest lists.
    ///
    /// # Errors
    /// I/O errors, or a damaged file.
    pub fn load(
        manifest: &ProfilesManifest,
        files: &dyn ImmutableFiles,
    ) -> Result<Self, StorageError> {
        let mut store = Self { files: manifest.files.clone(), ..Self::default() };
        for file in &manifest.files {
            read(file, &files.read(file)?, &mut |key, profile| store.set(&key, profile))?;
        }
        // A save leaves out removed values, so the files are clean at this point.
        store.removals = 0;
        Ok(store)
    }
}

impl ProfilesSave {
    /// Checksum of the profiles, which is the same on all replicas. `None` if there are none.
    pub fn checksum(&self) -> Option<u64> {
        let ProfileStats { profiles, bytes, sum } = self.stats;
        (profiles > 0).then(|| checksum::of([profiles, bytes, sum]))
    }

    /// # Errors
    /// I/O errors, or damage in a file that is being merged with others.
    pub fn write(self, files: &mut dyn ImmutableFiles) -> Result<SavedProfiles, StorageError> {
        let Self { changed, files: mut kept, removals, mut written_removals, .. } = self;
        let has_removals = removals > written_removals;
        if changed.is_empty() && !has_removals {
            return Ok(SavedProfiles {
                manifest: ProfilesManifest { files: kept },
                changed,
                written_removals,
            });
        }
        let new_bytes: u64 =
            changed.values().flatten().map(|profile| profile.bytes().len() as u64).sum();
        let kept_bytes: u64 = kept.iter().map(|file| file.bytes).sum();
        if has_removals || kept.len() >= FILES_MAX || 2 * new_bytes >= kept_bytes {
            let mut all = Changed::new();
            for file in kept.drain(..) {
                read(&file, &files.read(&file)?, &mut |key, profile| {
                    drop(all.insert(key, profile))
                })?;
            }
            all.extend(changed.iter().map(|(key, profile)| (key.clone(), profile.clone())));
            all.retain(|_, profile| profile.is_some());
            written_removals = removals;
            if !all.is_empty() {
                kept.push(files.write("profiles", &encode(&all))?);
            }
        } else {
            kept.push(files.write("profiles", &encode(&changed))?);
        }
        Ok(SavedProfiles { manifest: ProfilesManifest { files: kept }, changed, written_removals })
    }
}

fn encode(people: &Changed) -> Vec<u8> {
    let mut out = [&MAGIC[..], &VERSION.to_le_bytes()].concat();
    let mut people = people.iter().peekable();
    let gone = Profile::of(&[]);
    while let Some(((tenant, _), _)) = people.peek() {
        let mut builder = ChangesBuilder::new(tenant.as_str(), 0);
        while let Some(((_, person), profile)) = people.next_if(|((other, _), _)| other == tenant) {
            builder.push(*person, profile.as_ref().unwrap_or(&gone));
        }
        let part = builder.finish();
        out.extend_from_slice(&(part.len() as u64).to_le_bytes());
        out.extend_from_slice(&part);
    }
    out
}

/// Reads a file and passes each profile to `each`; `None` stands for a deleted one.
fn read(
    file: &FileRef,
    bytes: &[u8],
    each: &mut dyn FnMut((Tenant, u64), Option<Profile>),
) -> Result<(), StorageError> {
    let damaged = |rest: &[u8], detail: &str| {
        StorageError::damaged(&file.name, (bytes.len() - rest.len()) as u64, detail)
    };
    let (header, mut rest) =
        bytes.split_first_chunk::<8>().ok_or_else(|| damaged(bytes, "too short for profiles"))?;
    if header[..4] != MAGIC {
        return Err(damaged(bytes, "not a file of profiles"));
    }
    let version = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
    if version != VERSION {
        return Err(StorageError::Version {
            path: (&file.name).into(),
            found: version,
            known: VERSION,
        });
    }
    while !rest.is_empty() {
        let part = rest.split_first_chunk().and_then(|(length, tail)| {
            let (part, tail) =
                tail.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
            Some((ProfileChanges::parse(part)?, tail))
        });
        let (part, tail) = part.ok_or_else(|| damaged(rest, "profiles do not read"))?;
        let tenant = Tenant::new(part.tenant);
        for (person, profile) in part.people {
            each(
                (tenant.clone(), person),
                Profile::parse(profile).filter(|profile| profile.properties().next().is_some()),
            );
        }
        rest = tail;
    }
    Ok(())
}
