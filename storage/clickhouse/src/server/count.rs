//! Asks which raw events ClickHouse has; see [`crate::events::holes`]. Bitmaps of their numbers
//! take care of duplicates in a fraction of the time that `FINAL` needs.

use std::collections::BTreeMap;
use std::time::Duration;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::time::DAY_MS;

use super::{Failure, Server};
use crate::events::holes::{BLOCK, Scope, Stored, Suspect, numbers_of};
use crate::events::{EVENTS, TIMES_MS};
use crate::rows::version;
use crate::schema::ALL_SHARDS;

/// Threads that a query may use on each server. Each takes about one bit of memory per event.
const THREADS_MAX: u32 = 2;

/// The events that are compared.
pub struct Scopes {
    pub epoch: u32,
    pub by_shard: BTreeMap<ShardId, Scope>,
}

impl Scopes {
    /// Returns an SQL expression for a value of the row's scope. It is 0 for other shards.
    fn lookup(&self, value: impl Fn(&Scope) -> i64) -> String {
        let last = self.by_shard.keys().last().map_or(0, |shard| shard.0);
        let values = (0..=last).map(|shard| self.by_shard.get(&ShardId(shard)).map_or(0, &value));
        format!("arrayElement(CAST('{:?}' AS Array(Int64)), shard + 1)", Vec::from_iter(values))
    }
}

impl Server {
    /// Returns the engine of the table of events with all its clauses, for [`crate::events::ttl`].
    ///
    /// # Errors
    /// Errors of ClickHouse, or the table is missing.
    pub async fn events_engine(&self) -> Result<String, Failure> {
        let sql = format!(
            "SELECT engine_full FROM system.tables WHERE database = '{}' AND name = '{EVENTS}'",
            self.place.database
        );
        let engine = self.ask::<(String,)>(&sql).await?.pop();
        engine.map(|(engine,)| engine).ok_or_else(|| Failure::passing("a server lacks the table"))
    }

    /// Whether a running replica has yet to fetch events that were inserted this long ago. `false`
    /// if the user may not find out.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn has_lagging_replica(&self, age: Duration) -> Result<bool, Failure> {
        let Some(cluster) = &self.place.cluster else { return Ok(false) };
        let sql = format!(
            "SELECT 1 FROM clusterAllReplicas('{cluster}', system.replicas) WHERE database = '{}' \
             AND table = '{EVENTS}' AND (is_readonly OR inserts_in_queue > 0 AND \
             inserts_oldest_time <= now() - {}) SETTINGS skip_unavailable_shards = 1",
            self.place.database,
            age.as_secs()
        );
        match self.ask::<(u8,)>(&sql).await {
            Err(failure) if failure.lacks_right() => Ok(false),
            lagging => Ok(!lagging?.is_empty()),
        }
    }

    /// Counts events by block, on all shards of ClickHouse.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn count_events(
        &self,
        scopes: &Scopes,
    ) -> Result<BTreeMap<ShardId, Stored>, Failure> {
        let arrival = "toUnixTimestamp64Milli(received)";
        let is_old = format!("{arrival} < {}", scopes.lookup(|scope| scope.arrived_ms));
        let columns = format!(
            "maxIf(number + 1, {is_old}), groupBitmapIf(position, NOT ({is_old})), min({arrival}), \
             max({arrival})"
        );
        let rows: Vec<(u16, u64, u64, u64, i64, i64)> =
            self.for_scans().ask(&self.by_block(scopes, &columns, "1")).await?;
        let mut found = BTreeMap::<ShardId, Stored>::new();
        for (shard, block, first, events, from_ms, to_ms) in rows {
            let stored = found.entry(ShardId(shard)).or_default();
            stored.first = stored.first.max(first);
            stored.blocks.extend((events > 0).then_some((block, (events, from_ms..=to_ms))));
        }
        Ok(found)
    }

    /// Lists the holes of some suspects, which must be in order.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn list_holes(
        &self,
        scopes: &Scopes,
        suspects: &[Suspect],
    ) -> Result<BTreeMap<ShardId, Numbers>, Failure> {
        let partial = suspects.iter().filter(|suspect| suspect.stored > 0);
        let partial = Vec::from_iter(partial.map(|of| format!("({}, {})", of.shard, of.block())));
        let mut listed = BTreeMap::new();
        if !partial.is_empty() {
            let column = format!(
                "arraySort(bitmapToArray(bitmapAndnot((SELECT groupBitmapState(toUInt32(n)) FROM \
                 (SELECT arrayJoin(range({BLOCK})) AS n)), groupBitmapState(position))))"
            );
            let condition = format!("(shard, block) IN ({})", partial.join(", "));
            let rows: Vec<(u16, u64, Vec<u16>)> =
                self.for_scans().ask(&self.by_block(scopes, &column, &condition)).await?;
            listed.extend(rows.into_iter().map(|(shard, block, holes)| ((shard, block), holes)));
        }
        let by_shard = suspects.chunk_by(|a, b| a.shard == b.shard);
        Ok(by_shard.map(|suspects| (suspects[0].shard, holes_of(suspects, &listed))).collect())
    }

    /// Returns a query for the shard, the block and `columns` of the events that were sent.
    fn by_block(&self, scopes: &Scopes, columns: &str, condition: &str) -> String {
        // The day before the scope shows at which number it begins.
        let from_ms = |of: &Scope| of.earliest_ms.saturating_sub(DAY_MS);
        let from_ms = scopes.by_shard.values().map(from_ms).min().unwrap_or_default();
        let is_recent = match from_ms.min(*TIMES_MS.end()) / 1_000 {
            ..=0 => "1".to_owned(),
            seconds => format!("time >= toDateTime64({seconds}, 3, 'UTC')"),
        };
        let suffix = if self.place.cluster.is_some() { ALL_SHARDS } else { "" };
        format!(
            "WITH toUInt32(number % {BLOCK}) AS position SELECT shard, intDiv(number, {BLOCK}) AS \
             block, {columns} FROM {}.{EVENTS}{suffix} WHERE {is_recent} AND version >= {} AND \
             number < {} AND {condition} GROUP BY shard, block SETTINGS max_threads = \
             {THREADS_MAX}",
            self.place.database,
            version(scopes.epoch, 0),
            scopes.lookup(|scope| scope.end as i64),
        )
    }
}

/// Joins the holes of one shard's suspects. A block that is not listed has no events at all.
fn holes_of(suspects: &[Suspect], listed: &BTreeMap<(u16, u64), Vec<u16>>) -> Numbers {
    let mut ranges = Vec::new();
    for suspect @ Suspect { shard, numbers, .. } in suspects {
        let Some(positions) = listed.get(&(shard.0, suspect.block())) else {
            ranges.push(numbers.clone());
            continue;
        };
        let holes = positions.iter().map(|at| suspect.block() * BLOCK + u64::from(*at));
        ranges.extend(holes.filter(|hole| numbers.contains(hole)).map(|hole| hole..hole + 1));
    }
    numbers_of(ranges)
}
