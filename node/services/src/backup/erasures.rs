//! The requests to forget people, and to end API keys, that came after a backup. They are written
//! beside the backups as they come. A restore repeats them, and so does a recovery ([`missed`]).
//!
//! ```text
//! erasures/CLUSTER/TENANT-BEGAN-DIGEST   the people of a request, as JSON
//! erasures/CLUSTER/TENANT-UNTIL-gap      some requests up to this time were never written
//! erasures/CLUSTER/KEY-AT-revoked        empty; so is the next
//! erasures/CLUSTER/KEY-UNTIL-replaced    a key was rotated, and is valid until this time
//! ```
//!
//! Tenants, people and keys are hashes keyed with a tenant's secret, which is in the backup. So
//! they need no encryption, and can be read with a backup from before a change of its key.

pub mod keys;
pub mod missed;
pub mod repeat;
mod writer;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use tallymesh_cluster::meta::MetaState;
use tallymesh_cluster::meta::tenants::TenantRecord;
use tallymesh_lake::digest;
use tallymesh_protocol::tenant::Tenant;

use super::place::Place;
use super::vault::Vault;
use crate::replay::order::ForgottenPerson;
use crate::replay::order::erasures::Erasures;

const FOLDER: &str = "erasures";
const GAP: &str = "gap";
const DIGEST_CHARS: usize = 16;
/// Number of objects to read or write at once.
const OBJECTS_AT_ONCE: usize = 16;

/// The name of an object, within the folder of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    /// Stands for a tenant or a key.
    tag: u64,
    /// UTC milliseconds.
    at_ms: i64,
    /// That of the content, or a word that says what an empty object means.
    digest: String,
}

impl Name {
    fn parse(object: &str) -> Option<Self> {
        let (tag, rest) = object.rsplit('/').next()?.split_once('-')?;
        let (at_ms, digest) = rest.rsplit_once('-')?;
        let (tag, at_ms) = (u64::from_str_radix(tag, 16).ok()?, at_ms.parse().ok()?);
        let is_ours =
            [GAP, keys::REVOKED, keys::REPLACED].contains(&digest) || digest.len() == DIGEST_CHARS;
        is_ours.then(|| Self { tag, at_ms, digest: digest.to_owned() })
    }
}

/// Stands for a tenant in names. A new tenant with the name of a removed one has another.
fn tag(tenant: &TenantRecord) -> u64 {
    tenant.identities().session(FOLDER)
}

/// The object for a request.
fn object(tag: u64, at_ms: i64, people: &[ForgottenPerson]) -> (Name, Bytes) {
    let content = Bytes::from(serde_json::json!(people).to_string());
    (Name { tag, at_ms, digest: digest(&content)[..DIGEST_CHARS].to_owned() }, content)
}

/// What has been requested since a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Later {
    /// For each person, when their last request began, UTC milliseconds.
    pub people: BTreeMap<Tenant, BTreeMap<ForgottenPerson, i64>>,
    /// The tenants of which some requests were not written or are damaged, with their last time.
    pub gaps: BTreeMap<Tenant, i64>,
}

impl Later {
    fn times(&self) -> impl Iterator<Item = i64> {
        self.people.values().flat_map(BTreeMap::values).copied()
    }
}

/// The requests of one cluster in one place.
pub struct ErasureLog<'a> {
    place: &'a Place,
    folder: String,
}

impl<'a> ErasureLog<'a> {
    pub fn new(place: &'a Place, cluster: &str) -> Self {
        Self { place, folder: format!("{FOLDER}/{cluster}") }
    }

    /// The requests beside these backups.
    pub fn of(vault: &Vault<'a>) -> Self {
        let (place, cluster) = vault.location();
        Self::new(place, cluster)
    }

    fn path(&self, Name { tag, at_ms, digest }: &Name) -> String {
        format!("{}/{tag:016x}-{at_ms}-{digest}", self.folder)
    }

    async fn names(&self) -> Result<BTreeSet<Name>, String> {
        let all = self.place.find_all(&self.folder).await?;
        Ok(all.iter().filter_map(|object| Name::parse(object)).collect())
    }

    /// Writes the requests from `from_ms` on that are not `there`, and adds them to it.
    ///
    /// # Errors
    /// Errors of the place.
    async fn write(
        &self,
        state: &MetaState,
        from_ms: i64,
        there: &mut BTreeSet<Name>,
    ) -> Result<(), String> {
        for name in keys::ends(state).into_iter().filter(|name| name.at_ms >= from_ms) {
            self.add(name, Bytes::new(), there).await?;
        }
        for (tenant, record) in &state.tenants {
            let (Erasures { known, dropped_until_ms, .. }, tag) =
                (Erasures::of(state, tenant), tag(record));
            let is_past_all = |until_ms: &i64, there: &BTreeSet<Name>| {
                let own = there.iter().filter(|name| name.tag == tag);
                *until_ms > own.map(|name| name.at_ms).fold(from_ms, i64::max)
            };
            if dropped_until_ms.is_some_and(|until_ms| is_past_all(&until_ms, there)) {
                // Other nodes may have written them.
                there.append(&mut self.names().await?);
            }
            let gap = dropped_until_ms.filter(|until_ms| is_past_all(until_ms, there));
            let gap = gap.map(|at_ms| Name { tag, at_ms, digest: GAP.to_owned() });
            // A restore would take the repeat of a recovery for a new request, and delete too much.
            let recent = known.iter().filter(|of| of.began_ms >= from_ms && of.is_new());
            let requests = recent.map(|erasure| object(tag, erasure.began_ms, &erasure.people));
            // In this order, an interruption cannot hide that something is missing.
            let all =
                Vec::from_iter(gap.map(|gap| (gap, Bytes::new())).into_iter().chain(requests));
            for (name, content) in all {
                self.add(name, content, there).await?;
            }
        }
        Ok(())
    }

    async fn add(&self, name: Name, content: Bytes, to: &mut BTreeSet<Name>) -> Result<(), String> {
        if !to.contains(&name) {
            self.place.write(&self.path(&name), content).await?;
            to.insert(name);
        }
        Ok(())
    }

    /// Deletes the requests before a time.
    ///
    /// # Errors
    /// Errors of the place.
    async fn delete_before(&self, from_ms: i64) -> Result<(), String> {
        for name in self.names().await?.into_iter().filter(|name| name.at_ms < from_ms) {
            self.place.delete(&self.path(&name)).await?;
        }
        Ok(())
    }

    /// Finds the requests that a backup has not seen. `state` is its metadata. That tells them
    /// apart better than times, since the clocks of nodes differ.
    ///
    /// # Errors
    /// Errors of the place.
    pub async fn since(&self, state: &MetaState, made_ms: i64) -> Result<Later, String> {
        let (names, mut later) = (self.names().await?, Later::default());
        for (tenant, record) in &state.tenants {
            let (seen, tag) = (Erasures::of(state, tenant), tag(record));
            let (mut skipped, mut latest) = (BTreeSet::new(), HashMap::new());
            for erasure in &seen.known {
                skipped.insert(object(tag, erasure.began_ms, &erasure.people).0);
                for (person, began_ms) in erasure.people_until(erasure.began_ms) {
                    let known_ms = latest.entry(person).or_insert(began_ms);
                    *known_ms = began_ms.max(*known_ms);
                }
            }
            let is_new = |name: &&Name| {
                let seen_ms =
                    if name.digest == GAP { Some(made_ms) } else { seen.dropped_until_ms };
                name.tag == tag && Some(name.at_ms) > seen_ms && !skipped.contains(*name)
            };
            let reading = Vec::from_iter(names.iter().filter(is_new).map(|name| self.read(name)));
            let mut reading = futures::stream::iter(reading).buffered(OBJECTS_AT_ONCE);
            while let Some((at_ms, people)) = reading.try_next().await? {
                let Some(mut people) = people else {
                    later.gaps.insert(tenant.clone(), at_ms);
                    continue;
                };
                // A request replaces the order of an earlier one for the same people.
                people.retain(|person| latest.get(person) < Some(&at_ms));
                if !people.is_empty() {
                    let people = people.into_iter().map(|person| (person, at_ms));
                    later.people.entry(tenant.clone()).or_default().extend(people);
                }
            }
        }
        Ok(later)
    }

    /// The time of a request, and its people. They are `None` for a gap, or if it is damaged.
    async fn read(&self, name: &Name) -> Result<(i64, Option<Vec<ForgottenPerson>>), String> {
        let content = self.place.read(&self.path(name)).await?;
        let intact = content.filter(|content| digest(content).starts_with(&name.digest));
        Ok((name.at_ms, intact.and_then(|content| serde_json::from_slice(&content).ok())))
    }
}

#[cfg(all(test, feature = "lake"))]
mod tests {
    use super::*;
    use crate::replay::order::erasures::tests::{forget, person, state, tenant};

    async fn write(log: &ErasureLog<'_>, state: &MetaState) {
        log.write(state, 0, &mut log.names().await.expect("lists")).await.expect("writes");
    }

    fn later(people: &[(&str, &[(u64, i64)])], gap_until_ms: Option<i64>) -> Later {
        let of = |(name, all): &(&str, &[(u64, i64)])| {
            (tenant(name), all.iter().map(|(n, at_ms)| (person(*n), *at_ms)).collect())
        };
        let gaps = gap_until_ms.map(|until_ms| (tenant("default"), until_ms)).into_iter().collect();
        Later { people: people.iter().map(of).collect(), gaps }
    }

    #[tokio::test]
    async fn a_backup_gets_the_requests_that_it_has_not_seen_whatever_the_clocks_say() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::open(&dir.path().display().to_string()).unwrap();
        let (log, mut state) = (ErasureLog::new(&place, "c"), state());
        // The order of this request was replaced by that of the next, for the same person.
        let mut earlier = state.clone();
        forget(&mut earlier, "default", 5, &[1]);
        write(&log, &earlier).await;
        forget(&mut state, "default", 10, &[1, 2]);
        let backup = state.clone();
        forget(&mut state, "default", 20, &[2, 3]);
        forget(&mut state, "default", 12, &[3, 4]);
        forget(&mut state, "shop", 15, &[1]);
        write(&log, &state).await;

        let expected =
            later(&[("default", &[(2, 20), (3, 20), (4, 12)]), ("shop", &[(1, 15)])], None);
        assert_eq!(log.since(&backup, 1_000).await, Ok(expected));
        assert_eq!(log.since(&state, 0).await, Ok(Later::default()));
        assert_eq!(ErasureLog::new(&place, "other").since(&backup, 0).await, Ok(Later::default()));

        log.delete_before(20).await.unwrap();
        let expected = later(&[("default", &[(2, 20), (3, 20)])], None);
        assert_eq!(log.since(&backup, 12).await, Ok(expected));
    }

    #[tokio::test]
    async fn requests_that_were_dropped_before_they_were_written_leave_a_gap() {
        for (is_away, first, gap_until_ms) in [(false, 1, None), (true, 4, Some(30))] {
            let dir = tempfile::tempdir().unwrap();
            let place = Place::open(&dir.path().display().to_string()).unwrap();
            let (log, mut state) = (ErasureLog::new(&place, "c"), state());
            let backup = state.clone();
            for n in 1..=6 {
                forget(&mut state, "default", 10 * n, &[n as u64]);
                if !is_away || n == 6 {
                    write(&log, &state).await;
                }
            }
            // This node has been away, and last saw an empty place.
            log.write(&state, 0, &mut BTreeSet::new()).await.unwrap();
            let people = Vec::from_iter((first..=6).map(|n| (n, 10 * n as i64)));
            let expected = later(&[("default", &people)], gap_until_ms);
            assert_eq!(log.since(&backup, 5).await, Ok(expected));
            assert_eq!(log.since(&state, 65).await, Ok(Later::default()));
        }
    }

    #[tokio::test]
    async fn a_damaged_request_is_a_gap_and_forgets_nobody_else() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::open(&dir.path().display().to_string()).unwrap();
        let (log, mut state) = (ErasureLog::new(&place, "c"), state());
        let backup = state.clone();
        (1..=2).for_each(|n| forget(&mut state, "default", 10 * n, &[n as u64]));
        write(&log, &state).await;
        let first = log.names().await.unwrap().pop_first().unwrap();
        place.write(&log.path(&first), "[[9,9]]".into()).await.unwrap();
        assert_eq!(log.since(&backup, 5).await, Ok(later(&[("default", &[(2, 20)])], Some(10))));
    }
}
