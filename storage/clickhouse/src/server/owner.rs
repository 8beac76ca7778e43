//! Records which cluster owns a database and how far its rollups are written. This is stored in the
//! same database, so that it is lost, restored and copied together with the rows it refers to.

use std::collections::BTreeMap;
use std::fmt::Display;

use tallymesh_protocol::hash::ShardId;

use super::{Failure, Server};
use crate::events::cursor::Checkpoint;
use crate::rows::{epoch_of, index_of, version};

/// Name of the view that records the owner. Creating it can only succeed once, which decides
/// between clusters that start at the same time.
pub(super) const OWNER: &str = "tallymesh_owner";
/// Error code for a table or view that already exists.
const IS_THERE: u32 = 57;
/// Error code for a column that does not exist.
const NO_COLUMN: u32 = 47;
/// The columns that migration 6 adds to `tallymesh_events`.
const DETAILS: &str = "gap_end, next, files_below";

/// How far a cluster has written, as [`crate::rows::version`]s by shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// All changes up to this version are in ClickHouse.
    pub flushed: BTreeMap<ShardId, u64>,
    /// For each shard, the highest version that its rows in ClickHouse may have.
    pub written: BTreeMap<ShardId, u64>,
    /// Added to the epoch of the cluster; see [`Server::take_over`].
    pub taken_over: u32,
}

/// How far raw events are exported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoints {
    pub by_shard: BTreeMap<ShardId, Checkpoint>,
    /// Whether the table has the columns of migration 6. Otherwise it keeps only where gaps begin.
    pub are_detailed: bool,
}

impl Server {
    /// Claims this database for a cluster.
    ///
    /// # Errors
    /// Errors of ClickHouse. Also fails if another cluster owns the database, because both would
    /// write the same keys.
    pub async fn claim(&self, cluster_id: &str) -> Result<(), Failure> {
        self.progress(cluster_id).await?;
        // A statement for the whole cluster would wait for servers that are down.
        match self.check_claim(cluster_id).await {
            Err(failure) if failure.is_not_there() || failure.lacks_right() => {}
            claimed => return claimed,
        }
        let mut create = format!(
            "CREATE VIEW {}.{OWNER}{} AS SELECT '{cluster_id}' AS cluster COMMENT 'The Tallymesh \
             cluster that writes here'",
            self.place.database,
            self.place.on_cluster()
        );
        if self.is_replicated_database().await == Ok(true) {
            create = self.place.in_replicated_database(&create);
        }
        match self.run_ddl(&create).await {
            Err(failure) if failure.code == Some(IS_THERE) => self.check_claim(cluster_id).await,
            // Without the permission to create the view, only the written rows show who owns the
            // database.
            Err(failure) if failure.lacks_right() => Ok(()),
            made => made,
        }
    }

    async fn check_claim(&self, cluster_id: &str) -> Result<(), Failure> {
        let sql = format!("SELECT cluster FROM {}.{OWNER}", self.place.database);
        let owner: Vec<(String,)> = self.ask(&sql).await?;
        owner.iter().try_for_each(|(owner,)| self.check_owner(owner, cluster_id))
    }

    fn check_owner(&self, owner: &str, cluster_id: &str) -> Result<(), Failure> {
        if owner == cluster_id {
            return Ok(());
        }
        Err(Failure::lasting(format!(
            "the database {} has the rollups of another Tallymesh cluster ({owner}): name one of \
             its own in clickhouse.database, or drop it if that cluster is gone",
            self.place.database
        )))
    }

    /// Reads the export progress of a cluster.
    ///
    /// # Errors
    /// As [`Self::claim`].
    pub async fn progress(&self, cluster_id: &str) -> Result<Progress, Failure> {
        let (flushed, written) = (
            self.versions("tallymesh_progress", "flushed").await?,
            self.versions("tallymesh_writes", "version").await?,
        );
        flushed
            .iter()
            .chain(&written)
            .try_for_each(|(cluster, ..)| self.check_owner(cluster, cluster_id))?;
        let by_shard = |rows: Vec<(String, u16, u64)>| {
            rows.into_iter().map(|(_, shard, version)| (ShardId(shard), version)).collect()
        };
        Ok(Progress {
            flushed: by_shard(flushed),
            written: by_shard(written),
            taken_over: self.taken_over(cluster_id).await?,
        })
    }

    /// The highest versions by cluster and shard.
    async fn versions(
        &self,
        table: &str,
        column: &str,
    ) -> Result<Vec<(String, u16, u64)>, Failure> {
        self.ask(&format!(
            "SELECT cluster, shard, max({column}) FROM {}.{table} GROUP BY cluster, shard",
            self.place.database
        ))
        .await
    }

    async fn taken_over(&self, cluster_id: &str) -> Result<u32, Failure> {
        let sql = format!(
            "SELECT max(epoch) FROM {}.tallymesh_takeovers WHERE cluster = '{cluster_id}'",
            self.place.database
        );
        Ok(self.ask::<(u32,)>(&sql).await?.first().map_or(0, |(epoch,)| *epoch))
    }

    /// Stores [`Progress::flushed`].
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn save_flushed(
        &self,
        cluster_id: &str,
        shards: &[(ShardId, u64)],
    ) -> Result<(), Failure> {
        self.save("tallymesh_progress (cluster, shard, flushed, time)", cluster_id, shards).await
    }

    /// Stores [`Progress::written`]. This must happen before the rows are written.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn save_written(
        &self,
        cluster_id: &str,
        shards: &[(ShardId, u64)],
    ) -> Result<(), Failure> {
        self.save("tallymesh_writes (cluster, shard, version, time)", cluster_id, shards).await
    }

    async fn save(
        &self,
        table: &str,
        cluster_id: &str,
        shards: &[(ShardId, impl Display)],
    ) -> Result<(), Failure> {
        let rows: Vec<String> = shards
            .iter()
            .map(|(shard, values)| format!("('{cluster_id}', {shard}, {values}, now())"))
            .collect();
        self.run(&format!("INSERT INTO {}.{table} VALUES {}", self.place.database, rows.join(", ")))
            .await
    }

    /// Reads the progress of the event export. That of other epochs refers to another log, and is
    /// left out.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn checkpoints(&self, epoch: u32) -> Result<Checkpoints, Failure> {
        let table = format!("{}.tallymesh_events", self.place.database);
        let detailed = format!(
            "SELECT shard, version, {DETAILS} FROM {table} ORDER BY (version, files_below, next) \
             DESC LIMIT 1 BY shard"
        );
        let (rows, are_detailed) = match self.ask::<(u16, u64, u64, u64, u64)>(&detailed).await {
            Err(failure) if failure.code == Some(NO_COLUMN) => {
                let rows = self.versions("tallymesh_events", "version").await?.into_iter();
                (rows.map(|(_, shard, version)| (shard, version, 0, 0, 0)).collect(), false)
            }
            rows => (rows?, true),
        };
        let of_epoch = rows.into_iter().filter(|(_, version, ..)| epoch_of(*version) == epoch);
        let by_shard = of_epoch.map(|(shard, version, gap_end, next, files_below)| {
            // Older builds leave the details at zero.
            let start = index_of(version);
            let (gap, next) = (start..gap_end.max(start), next.max(start));
            (ShardId(shard), Checkpoint { gap, next, files_below })
        });
        Ok(Checkpoints { by_shard: by_shard.collect(), are_detailed })
    }

    /// Stores the progress of the event export for some shards.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn save_checkpoints(
        &self,
        cluster_id: &str,
        epoch: u32,
        Checkpoints { by_shard, are_detailed }: &Checkpoints,
    ) -> Result<(), Failure> {
        let details = |text: &str| if *are_detailed { format!(", {text}") } else { String::new() };
        let values = by_shard.iter().map(|(shard, Checkpoint { gap, next, files_below })| {
            let details = details(&format!("{}, {next}, {files_below}", gap.end));
            (*shard, format!("{}{details}", version(epoch, gap.start)))
        });
        let table = format!("tallymesh_events (cluster, shard, version{}, time)", details(DETAILS));
        self.save(&table, cluster_id, &Vec::from_iter(values)).await
    }

    /// Makes the counts of the owning cluster replace everything in the database, even newer rows.
    /// Its nodes notice when they next read their progress. Returns the id of the cluster, or
    /// `None` if nothing was ever written.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn take_over(&self) -> Result<Option<String>, Failure> {
        let rows = self.versions("tallymesh_writes", "version").await?;
        let Some((cluster, ..)) = rows.first() else { return Ok(None) };
        // Nodes add the stored number to their own epoch, which is at least 0, so their new
        // versions are higher than any that was written.
        let newest = rows
            .iter()
            .map(|(.., version)| epoch_of(*version))
            .max()
            .unwrap_or(0)
            .max(self.taken_over(cluster).await?);
        self.run(&format!(
            "INSERT INTO {}.tallymesh_takeovers VALUES ('{cluster}', {}, now())",
            self.place.database,
            newest + 1
        ))
        .await?;
        Ok(Some(cluster.clone()))
    }
}
