//! Deletes the events of people by their ids. Unlike a deletion by number, this also finds events
//! that have expired in the shards.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;

use super::{Failure, Server, quoted};
use crate::events::EVENTS;

/// Maximum number of people in one statement. Each takes 74 bytes, and ClickHouse accepts 256 KiB.
const PEOPLE_AT_ONCE: usize = 2_000;
/// Timeout for one statement, which reads the ids of all of a tenant's events.
const ERASE_TIMEOUT: Duration = Duration::from_secs(30 * 60);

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
        Self { people: ids.map(|id| SipHasher24::new().hash(id.as_bytes())).collect(), until_ms }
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
        let server = Self { timeout: ERASE_TIMEOUT, ..self.clone() };
        for people in Vec::from_iter(people).chunks(PEOPLE_AT_ONCE) {
            server.erase_people(tenant, people).await?;
        }
        Ok(())
    }

    /// Whether this user can see the table of events.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn has_event_table(&self) -> Result<bool, Failure> {
        let database = &self.place.database;
        self.has_any(&format!("system.tables WHERE database = '{database}' AND name = '{EVENTS}'"))
            .await
    }

    async fn erase_people(&self, tenant: &str, people: &[(u64, i64)]) -> Result<(), Failure> {
        let database = &self.place.database;
        let of_tenant = format!("{database}.{EVENTS} WHERE tenant = '{}'", quoted(tenant));
        let rows = format!("{of_tenant} AND {}", of_people(people));
        // Looking is cheaper than deleting, but a replica may lack rows that another one has.
        let looked_for = if self.place.cluster.is_some() { &of_tenant } else { &rows };
        if !self.has_any(looked_for).await? {
            return Ok(());
        }
        // ClickHouse goes on deleting after a timeout, so retries would pile up. A user who may not
        // see its mutations has to take that risk.
        let unfinished = format!(
            "system.mutations WHERE database = '{database}' AND table = '{EVENTS}' AND NOT is_done \
             AND command LIKE '%sipHash64%'"
        );
        if self.has_any(&unfinished).await != Ok(true) {
            self.run(&format!("DELETE FROM {rows}")).await?;
            // ClickHouse can be configured to answer before it has deleted anything.
            if !self.has_any(&rows).await? {
                return Ok(());
            }
        }
        let text = "ClickHouse has not finished a deletion; see system.mutations".to_owned();
        Err(Failure { passes: true, code: None, text })
    }

    /// Whether there are any `rows`, given as a table and a `WHERE` clause.
    async fn has_any(&self, rows: &str) -> Result<bool, Failure> {
        Ok(!self.ask::<(u8,)>(&format!("SELECT 1 FROM {rows} LIMIT 1")).await?.is_empty())
    }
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
