//! Profiles: the known properties of users, for all tenants of a shard. All profiles are in memory,
//! because events are joined with them; snapshots write the ones that changed. Only log entries
//! change the store, so all replicas have the same profiles, even if their files differ.

mod save;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_protocol::hash::text_hash;
use tallymesh_protocol::profile::{MARK_MS, Profile, ProfileChanges, Property};
use tallymesh_protocol::tenant::Tenant;

pub use save::{ProfilesManifest, ProfilesSave, SavedProfiles};

use crate::checksum;
use crate::files::FileRef;

/// Estimated memory of a profile in addition to its bytes: table entries and allocator overhead.
const OVERHEAD_BYTES: u64 = 64;

/// A tenant and one of its users.
type Key = (Tenant, u64);
/// Profiles that changed since the last snapshot. `None` stands for a deleted profile.
type Changed = BTreeMap<Key, Option<Profile>>;

#[derive(Default)]
pub struct ProfileStore {
    people: BTreeMap<Tenant, HashMap<u64, Profile>>,
    stats: ProfileStats,
    /// Tombstones, each with its deletion time: emptied profiles that are kept for a while so that
    /// late changes do not bring them back.
    marks: BTreeSet<(i64, Tenant, u64)>,
    /// Changes since the last snapshot, shared with a save that is writing them.
    changed: Arc<Changed>,
    /// Saved files, oldest first. A later file overrides earlier ones.
    files: Vec<FileRef>,
    /// Number of removed values: the current count, and the count when all profiles were last
    /// rewritten. If the count has grown since, old files still contain values that must be erased
    /// from the disk.
    removals: u64,
    written_removals: u64,
}

/// Gauges, and a checksum of all profiles that is used to compare replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProfileStats {
    pub profiles: u64,
    /// Memory of all profiles.
    pub bytes: u64,
    sum: u64,
}

/// Outcome of a batch of changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProfilesApplied {
    pub changed: u32,
    /// Number of changes that had no effect because they contained nothing new. Changes counted
    /// neither here nor in `changed` were rejected: the profile, or all profiles together, would
    /// have exceeded a limit.
    pub unchanged: u32,
    /// Wrapping sum of the hashes of the changed profiles, for [`crate::shard::Mark`].
    pub sum: u64,
}

impl ProfileStore {
    pub fn stats(&self) -> ProfileStats {
        ProfileStats { profiles: self.stats.profiles - self.marks.len() as u64, ..self.stats }
    }

    /// Returns the profile of a user. Returns `None` for an empty profile that is kept only to
    /// reject late changes.
    pub fn get(&self, tenant: &str, person: u64) -> Option<&Profile> {
        self.people.get(tenant)?.get(&person).filter(|profile| !profile.is_mark())
    }

    /// Whether values were removed that the saved files may still have.
    pub fn has_unsaved_removals(&self) -> bool {
        self.removals > self.written_removals
    }

    /// Advances the time, which removes emptied profiles that were kept long enough.
    #[inline]
    pub fn advance(&mut self, now_ms: i64) {
        while self
            .marks
            .first()
            .is_some_and(|(since_ms, ..)| now_ms.saturating_sub(*since_ms) >= MARK_MS)
        {
            let Some((_, tenant, person)) = self.marks.pop_first() else { return };
            self.put((tenant, person), None);
        }
    }

    /// Applies changes one by one. A change that exceeds a limit leaves its profile as it was.
    pub fn apply(&mut self, changes: &ProfileChanges<'_>, now_ms: i64) -> ProfilesApplied {
        let tenant = match self.people.get_key_value(changes.tenant) {
            Some((tenant, _)) => tenant.clone(),
            None => Tenant::new(changes.tenant),
        };
        let mut applied = ProfilesApplied::default();
        for &(person, change) in &changes.people {
            let known = self.people.get(&tenant).and_then(|people| people.get(&person));
            let before_bytes = known.map_or(0, cost);
            let Ok(merged) = Profile::merge(known, change, now_ms, changes.pages_give_way) else {
                continue;
            };
            let Some(merged) = merged else {
                applied.unchanged += 1;
                continue;
            };
            let is_same = merged.is_told_as(known);
            // A change that makes a profile smaller is accepted even when the store is full.
            let has_room = cost(&merged) <= before_bytes
                || self.stats.bytes - before_bytes + cost(&merged) <= changes.room_bytes;
            applied.changed += u32::from(has_room && !is_same);
            applied.unchanged += u32::from(is_same);
            if has_room {
                applied.sum = applied.sum.wrapping_add(hash_of(&tenant, person, &merged));
                self.put((tenant.clone(), person), Some(merged));
            }
        }
        applied
    }

    /// Replaces a profile and records the change for the next snapshot.
    fn put(&mut self, key: Key, profile: Option<Profile>) {
        self.set(&key, profile.clone());
        Arc::make_mut(&mut self.changed).insert(key, profile);
    }

    /// Replaces a profile without recording the change.
    fn set(&mut self, (tenant, person): &Key, profile: Option<Profile>) {
        let people = self.people.entry(tenant.clone()).or_default();
        let before = match &profile {
            Some(profile) => people.insert(*person, profile.clone()),
            None => people.remove(person),
        };
        let mark = |profile: &Profile| {
            profile.is_mark().then(|| (profile.newest_ms(), tenant.clone(), *person))
        };
        if let Some(before) = before {
            self.stats.profiles -= 1;
            self.stats.bytes -= cost(&before);
            self.stats.sum = self.stats.sum.wrapping_sub(hash_of(tenant, *person, &before));
            mark(&before).map(|mark| self.marks.remove(&mark));
            // Removed values must be erased from old files even if these profiles never change
            // again.
            let is_kept = |property: Property<'_>| {
                profile.as_ref().is_some_and(|now| now.get(property.name).is_some())
            };
            self.removals += u64::from(!before.values().all(is_kept));
        }
        if let Some(now) = &profile {
            self.stats.profiles += 1;
            self.stats.bytes += cost(now);
            self.stats.sum = self.stats.sum.wrapping_add(hash_of(tenant, *person, now));
            self.marks.extend(mark(now));
        }
    }
}

fn cost(profile: &Profile) -> u64 {
    profile.bytes().len() as u64 + OVERHEAD_BYTES
}

fn hash_of(tenant: &Tenant, person: u64, profile: &Profile) -> u64 {
    checksum::of([text_hash(tenant.as_str().as_bytes()), person, text_hash(profile.bytes())])
}
