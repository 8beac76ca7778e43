//! Finds the servers of ClickHouse, and keeps the schema complete on all of them.

use std::sync::Arc;

use tallymesh_clickhouse::backoff::Backoff;
use tallymesh_clickhouse::compare::Stretch;
use tallymesh_clickhouse::server::{Failure, Replicas, Server};
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::clickhouse::{Spread, Spreads};
use tallymesh_protocol::time::{DAY_MS, Grain};

use super::{Export, explain};

/// A shard that is added to ClickHouse is used from the start of a month that is at least this far
/// away, so that every node knows of it by then.
const SPREAD_AFTER_MS: i64 = 2 * DAY_MS;

impl Export {
    /// Checks the server and creates the schema. Does nothing once that has succeeded.
    pub(super) async fn prepare(&self) -> Result<Arc<Replicas>, Failure> {
        let mut prepared = self.prepared.lock().await;
        // Another node may have found more shards.
        let agreed = self.spreads().over().map_or(0, usize::from);
        prepared.take_if(|replicas| replicas.shard_count() < agreed);
        if let Some(replicas) = &*prepared {
            return Ok(replicas.clone());
        }
        let hosts = Server::new(&self.target).check().await?;
        let replicas = Arc::new(Replicas::new(&self.target, &hosts));
        if let Some(refused) = self.migrate(&replicas).await? {
            tracing::warn!(
                error = %refused,
                "ClickHouse lacks parts of the schema; an administrator can run \
                 `tallymesh clickhouse migrate`"
            );
        }
        replicas.on_first(|one| one.claim(self.router.cluster_id())).await?;
        if self.target.place.cluster.is_some() {
            self.check_spread(&replicas).await?;
            self.agree_on(hosts.len() as u16).await?;
        }
        *prepared = Some(replicas.clone());
        Ok(replicas)
    }

    /// Returns why parts of the schema are still missing, if the export can do without them.
    async fn migrate(&self, replicas: &Replicas) -> Result<Option<Failure>, Failure> {
        let postponed = replicas.on_first(Server::migrate_to_write).await?;
        // An administrator may have withheld the rights on purpose.
        *self.schema_failure.lock() = postponed.clone().filter(|why| !why.lacks_right());
        Ok(postponed)
    }

    /// Gives servers that join a ClickHouse cluster their tables, until it is cancelled.
    pub(super) async fn keep_checking_schema(&self) {
        let mut failures = 0;
        loop {
            tokio::time::sleep(Backoff::SCHEMA.pause(failures)).await;
            let prepared = self.prepared.lock().await.clone();
            let Some(replicas) = prepared.filter(|_| self.target.place.cluster.is_some()) else {
                continue;
            };
            // A dropped database is left to the next write, whose failure has everything sent again.
            if replicas.on_first(|one| one.progress(self.router.cluster_id())).await.is_err() {
                continue;
            }
            let result = self.migrate(&replicas).await;
            failures = if result == Ok(None) { 0 } else { failures + 1 };
            if let Err(failure) = result {
                self.forget_after(&failure).await;
            }
        }
    }

    pub(super) fn schema_warning(&self) -> Option<String> {
        let why = explain(self.schema_failure.lock().as_ref()?);
        Some(format!("a server of ClickHouse may lack tables or views {why}"))
    }

    /// Has the schema checked again, if this failure suggests that tables or shards have changed.
    pub(super) async fn forget_after(&self, failure: &Failure) {
        if failure.is_unprepared() {
            *self.prepared.lock().await = None;
        }
    }

    /// Checks that existing rows are on the shards where their next versions would go, because they
    /// would otherwise count twice. Rows from before `clickhouse.cluster` was set stay in place.
    async fn check_spread(&self, replicas: &Replicas) -> Result<(), Failure> {
        if replicas.shard_count() == 1 {
            return Ok(());
        }
        let stored = replicas.on_each_shard(Server::stored_months).await?;
        let misplaced = |place_of: &(dyn Fn(u16, i64) -> usize + Sync)| {
            (0..stored.len()).find(|&at| stored[at].iter().any(|&(of, ms)| place_of(of, ms) != at))
        };
        if self.spreads().over().is_none() && stored.iter().any(|months| !months.is_empty()) {
            let fits = |over: &u16| misplaced(&|shard, _| usize::from(shard % over)).is_none();
            if let Some(over) = (1..=stored.len() as u16).find(fits) {
                self.agree_on(over).await?;
            }
        }
        let spreads = self.spreads();
        let Some(at) = misplaced(&|shard, ms| spreads.place_of(shard, ms)) else { return Ok(()) };
        let text = format!(
            "shard {} of ClickHouse has rows that belong on another shard. Keep the cluster's name \
             and the order of its shards, add new ones at the end, and do not move rows between them",
            at + 1
        );
        Err(Failure::lasting(text))
    }

    /// Makes the cluster agree on how rows are spread over the shards of ClickHouse.
    async fn agree_on(&self, over: u16) -> Result<(), Failure> {
        let known = self.spreads();
        if known.over() == Some(over) {
            return Ok(());
        }
        let soonest_ms = self.clock.wall_ms() + SPREAD_AFTER_MS;
        let month_after = |ms: i64| Some(Stretch::month(Grain::Day, ms.max(soonest_ms))?.to_ms);
        let from_ms = known.newest_from_ms().and_then(month_after).unwrap_or(i64::MIN);
        let command = MetaCommand::Spread { place: self.place(), spread: Spread { from_ms, over } };
        let refused = |why| Failure {
            passes: false,
            code: None,
            text: format!("the cluster could not agree on ClickHouse's shards: {why}"),
        };
        self.router.decide(command).await.map_err(refused)?;
        if self.spreads().over() != Some(over) {
            // Until this node knows the agreed distribution, all rows would go to ClickHouse's
            // first shard.
            return Err(Failure {
                passes: true,
                code: None,
                text: "this node does not know yet how data is spread over ClickHouse's shards"
                    .to_owned(),
            });
        }
        Ok(())
    }

    fn place(&self) -> String {
        let place = &self.target.place;
        format!("{}/{}", place.cluster.as_deref().unwrap_or_default(), place.database)
    }

    pub(super) fn spreads(&self) -> Spreads {
        self.router.agreed().state().clickhouse.get(&self.place()).cloned().unwrap_or_default()
    }
}
