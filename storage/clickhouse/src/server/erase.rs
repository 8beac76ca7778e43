//! Deletes the events of people by their ids. Unlike a deletion by number, this also finds events
//! that have expired in the shards.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;

use super::{Failure, Server, quoted};
use crate::events::EVENTS;

/// Maximum number of people in one statement. Each takes 74 bytes, and ClickHouse accepts 256 KiB.
const PEOPLE_AT_ONCE: usize = 2_000;

/// A request to delete the events of some people. It is stored as JSON until it has been carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erasure {
    /// ClickHouse's `sipHash64` of each id, so that no log or backup gets it in plain text.
    /// Somebody who guesses an id can still confirm it.
    people: Vec<u64>,
    /// Events that arrived after this time stay. UTC milliseconds.
    until_ms: i64,
}

impl Erasure {
    /// Selects the events that had arrived by `until_ms`, and have one of these ids as their
    /// `user_id` or `anonymous_id`.
    pub fn new(ids: &[String], until_ms: i64) -> Self {
        // The empty id stands for NULL in the statement.
        let ids = ids.iter().filter(|id| !id.is_empty());
        let mut people = Vec::from_iter(ids.map(|id| SipHasher24::new().hash(id.as_bytes())));
        people.sort_unstable();
        Self { people, until_ms }
    }

    /// A number that requests for the same people have in common.
    pub fn fingerprint(&self) -> u64 {
        self.people.iter().fold(0, |sum, person| sum.wrapping_add(*person))
    }

    /// Whether this is a repetition of `other`, which is then no longer needed.
    pub fn repeats(&self, other: &Self) -> bool {
        self.people == other.people && self.until_ms >= other.until_ms
    }
}

impl Server {
    /// Carries out a tenant's erasures together. After `Ok` no query finds their events.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn erase(&self, tenant: &str, erasures: &[Erasure]) -> Result<(), Failure> {
        let mut people = BTreeMap::new();
        for erasure in erasures {
            for person in &erasure.people {
                let until_ms = people.entry(*person).or_insert(i64::MIN);
                *until_ms = erasure.until_ms.max(*until_ms);
            }
        }
        for people in Vec::from_iter(people).chunks(PEOPLE_AT_ONCE) {
            self.delete_where(&format!("{} AND {}", of_tenant(tenant), of_people(people))).await?;
        }
        Ok(())
    }

    /// Whether this user can see any events of a tenant. The table may be missing.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn has_events_of(&self, tenant: &str) -> Result<bool, Failure> {
        let database = &self.place.database;
        let table = format!("system.tables WHERE database = '{database}' AND name = '{EVENTS}'");
        Ok(self.has_any(&table).await? && self.has_events_where(&of_tenant(tenant)).await?)
    }
}

fn of_tenant(tenant: &str) -> String {
    format!("tenant = '{}'", quoted(tenant))
}

/// Returns the SQL condition for the events of people, each given by a hash and a time limit.
fn of_people(people: &[(u64, i64)]) -> String {
    let (hashes, limits): (Vec<u64>, Vec<i64>) = people.iter().copied().unzip();
    let limit_of = |column| {
        format!(
            "transform(sipHash64(ifNull({column}, '')), {hashes:?}::Array(UInt64), \
             {limits:?}::Array(Int64), toInt64(-1))"
        )
    };
    format!(
        "toUnixTimestamp64Milli(received) <= greatest({}, {})",
        limit_of("user_id"),
        limit_of("anonymous_id")
    )
}
