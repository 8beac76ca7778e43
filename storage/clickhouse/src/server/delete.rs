//! Deletes rows from the table of events. ClickHouse turns each `DELETE` into a mutation, which
//! visits the whole table and goes on when its client has left. So the statements are few, and carry
//! a tag by which `system.mutations` tells what became of them.

use std::time::Duration;

use tallymesh_protocol::hash::{ShardId, text_hash};
use tokio::time::Instant;

use super::{Failure, Server, refusal};
use crate::events::EVENTS;
use crate::events::deletions::EventSet;
use crate::rows::version;

/// Timeout for each step that reads or changes the whole table.
const SCAN_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// How often to ask whether a mutation has finished.
const POLL: Duration = Duration::from_secs(1);
/// A statement takes no more events once it has this size. ClickHouse accepts 256 KiB.
const STATEMENT_BYTES: usize = 200 << 10;
/// Maximum number of Tallymesh shards in a statement. ClickHouse plans each one again for each part.
const SHARDS_AT_ONCE: usize = 64;
/// How all tags begin.
const TAG: &str = "tallymesh:";
/// Error code for a mutation that has not finished on all replicas.
const UNFINISHED: u32 = 341;

impl Server {
    /// Deletes events by number. After `Ok` no query on this server finds them, and other replicas
    /// delete them as they catch up.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn delete_events(&self, events: &EventSet) -> Result<(), Failure> {
        for condition in conditions(events) {
            self.delete_where(&condition).await?;
        }
        Ok(())
    }

    /// Whether any of these events is stored.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn has_events(&self, events: &EventSet) -> Result<bool, Failure> {
        for condition in conditions(events) {
            if self.has_events_where(&condition).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) async fn delete_where(&self, condition: &str) -> Result<(), Failure> {
        let tag = format!("{TAG}{:x}", text_hash(condition.as_bytes()));
        // Retries must not pile up behind an earlier attempt.
        let unblocked = self.wait_for_mutations(TAG).await;
        // A replica may lack rows that another one has, and only a mutation reaches them all.
        let speaks_for_all = self.place.cluster.is_none() || self.has_mutation(&tag).await;
        if speaks_for_all && !self.has_events_where(condition).await? {
            return Ok(());
        }
        unblocked?;
        let database = &self.place.database;
        let sql = format!("DELETE FROM {database}.{EVENTS} WHERE ({condition}) AND '{tag}' != ''");
        match self.for_scans().run(&sql).await {
            Err(failure) if is_left_to_inactive_replicas(&failure) => {}
            // Only the answer was lost, for instance to the timeout of a proxy.
            Err(failure) if failure.passes && self.has_mutation(&tag).await => {}
            answer => answer?,
        }
        // ClickHouse can be configured to answer before it has deleted anything.
        self.wait_for_mutations(&tag).await?;
        if self.has_events_where(condition).await? {
            let text = "rows are left after a deletion; see system.mutations".to_owned();
            return Err(Failure::passing(text));
        }
        Ok(())
    }

    /// Waits for the mutations whose tag begins like this. A failing mutation is an error, whoever
    /// started it, because it blocks all later ones.
    async fn wait_for_mutations(&self, tag: &str) -> Result<(), Failure> {
        let sql = format!(
            "SELECT mutation_id, latest_fail_reason AS reason FROM {} AND NOT is_done AND (command \
             LIKE '%{tag}%' OR reason != '') ORDER BY reason = '', create_time LIMIT 1",
            self.mutations()
        );
        let began = Instant::now();
        loop {
            let unfinished = match self.ask::<(String, String)>(&sql).await {
                Err(failure) if failure.lacks_right() => None,
                rows => rows?.pop(),
            };
            let Some((id, reason)) = unfinished else { return Ok(()) };
            if !reason.is_empty() {
                let failure = refusal(&reason);
                let text = format!("{id} in system.mutations fails: {failure}");
                return Err(Failure { text, ..failure });
            }
            if began.elapsed() >= SCAN_TIMEOUT {
                let text = format!("{id} in system.mutations has not finished yet");
                return Err(Failure::passing(text));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn has_mutation(&self, tag: &str) -> bool {
        self.has_any(&format!("{} AND command LIKE '%{tag}%'", self.mutations())).await == Ok(true)
    }

    fn mutations(&self) -> String {
        let database = &self.place.database;
        format!("system.mutations WHERE database = '{database}' AND table = '{EVENTS}'")
    }

    pub(super) async fn has_events_where(&self, condition: &str) -> Result<bool, Failure> {
        let database = &self.place.database;
        self.for_scans().has_any(&format!("{database}.{EVENTS} WHERE {condition}")).await
    }

    /// Whether there are any `rows`, given as a table and a `WHERE` clause.
    pub(super) async fn has_any(&self, rows: &str) -> Result<bool, Failure> {
        Ok(!self.ask::<(u8,)>(&format!("SELECT 1 FROM {rows} LIMIT 1")).await?.is_empty())
    }

    pub(super) fn for_scans(&self) -> Self {
        Self { timeout: SCAN_TIMEOUT, ..self.clone() }
    }
}

/// Whether a mutation only waits for replicas that are down. They run it when they are back.
fn is_left_to_inactive_replicas(failure: &Failure) -> bool {
    failure.code == Some(UNFINISHED) && failure.text.contains("replicas are inactive")
}

/// Returns SQL conditions that together select these events, one for each statement.
fn conditions(events: &EventSet) -> Vec<String> {
    let (mut statements, mut room) = (Vec::<Vec<String>>::new(), 0);
    for (shard, numbers) in &events.by_shard {
        let mut ranges = numbers.stretches();
        while !ranges.is_empty() {
            if room == 0 || statements.last().is_some_and(|last| last.len() == SHARDS_AT_ONCE) {
                statements.push(Vec::new());
                room = STATEMENT_BYTES;
            }
            let condition = take_ranges(*shard, &mut ranges, room);
            room = room.saturating_sub(condition.len());
            if let Some(last) = statements.last_mut() {
                last.push(condition);
            }
        }
    }
    let newest = version(events.epoch, u64::MAX);
    let whole = |shards: Vec<String>| format!("({}) AND version <= {newest}", shards.join(" OR "));
    statements.into_iter().map(whole).collect()
}

/// Takes ranges from the front until they fill `room` bytes, and returns their SQL condition.
///
/// Numbers are doubled, so that ranges can start at even boundaries and end at odd ones. The
/// nearest boundary below a number then tells whether it is in a range. The list is a string,
/// because ClickHouse takes seconds to plan thousands of separate literals.
fn take_ranges(shard: ShardId, ranges: &mut &[(u64, u64)], room: usize) -> String {
    let lowest = ranges.first().map_or(0, |range| range.0);
    let mut boundaries = String::new();
    while boundaries.len() < room
        && let Some((start, end)) = ranges.split_off_first()
    {
        boundaries += &format!(",{},{}", 2 * (start - lowest), 2 * (end - lowest) - 1);
    }
    // `roundDown` maps all numbers before the first range to -1.
    let list = format!("CAST('[-1{boundaries}]' AS Array(Int64))");
    format!("(shard = {} AND roundDown(2 * (number - {lowest}), {list}) % 2 = 0)", shard.0)
}
