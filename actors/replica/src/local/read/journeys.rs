//! Rows for funnels, sessions, retention and paths: one per event, ordered by person. This
//! module makes them of the raw events of the shards that this node leads; `stored` reads those
//! that shards store.

pub mod row_cache;
mod stored;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use tallymesh_journeys::Source;
use tallymesh_peer::limits::MESSAGE_BYTES_MAX;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::{IdentityKeys, ShardId};
use tallymesh_protocol::query::journeys::{
    FoundRows, ROW_BYTES, ShardRowsQuery, TheirRuns, encode_rows,
};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::journeys::{GatherStopped, READ_BYTES_MAX, gather};
use tallymesh_storage::raw::OpenRaw;
use tallymesh_storage::windows::{KeptFile, ScanStopped};
use tokio::time::Instant;

use crate::local::problems::{timed_out, unavailable};
use crate::local::{ClusterContext, LocalShards};
use row_cache::RowCache;

type Found = Result<FoundRows, Problem>;
type LocalFiles = (HashMap<String, Arc<dyn OpenRaw>>, Vec<Arc<KeptFile>>);

/// Maximum number of rows for one answer, over all shards, if the rows cannot come from the cache.
/// That many rows take 192 MB.
const ROWS_MAX: i64 = 8_000_000;
/// Maximum number of rows in one message to another node. If there are more, that node requests
/// each half of the time range separately.
const SENT_ROWS_MAX: i64 = 900_000;

const _: () = assert!((SENT_ROWS_MAX as usize) * ROW_BYTES + (8 << 20) < MESSAGE_BYTES_MAX);

/// The number of rows that one query may still use. Shared by all tasks that gather rows for the
/// query.
#[derive(Clone)]
pub struct RowsBudget {
    left: Arc<AtomicI64>,
    rows_max: i64,
}

impl RowsBudget {
    /// Creates the budget for one query, over all shards.
    pub fn of_answer() -> Self {
        Self::new(ROWS_MAX)
    }

    fn new(rows_max: i64) -> Self {
        Self { left: Arc::new(AtomicI64::new(rows_max)), rows_max }
    }

    /// Takes `rows` from the budget. Returns whether there were enough left.
    pub fn take(&self, rows: usize) -> bool {
        self.left.fetch_sub(rows as i64, Ordering::Relaxed) >= rows as i64
    }

    pub fn exceeded(&self) -> Problem {
        let detail = format!(
            "more than {} events would have to be held to follow people: ask for a shorter range, \
             or filter the steps",
            self.rows_max
        );
        Problem::new(ErrorCode::TooManyCells, detail).field("range").limit(self.rows_max as u64)
    }
}

impl LocalShards {
    /// The cache of rows.
    pub fn row_cache(&self) -> &RowCache {
        &self.inner.rows
    }

    /// Like [`Self::rows`], encoded for another node and limited to one message.
    pub async fn rows_for_others(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        mut asked: ShardRowsQuery,
        until: Instant,
    ) -> Vec<u8> {
        let (times, budget, known) =
            ((asked.from_ms, asked.to_ms), RowsBudget::new(SENT_ROWS_MAX), asked.known.take());
        let found = self.rows(cluster, shard, Arc::new(asked), &budget, until).await;
        let encode = move || {
            if let (Ok(found), Some(known)) = (&found, &known)
                && let Some(bytes) = known.encode(found, times.0, times.1)
            {
                return bytes;
            }
            let found = found.and_then(|found| {
                // Only sends the rows of the requested time range.
                let kept = Source::join(&found.kept, times.0, times.1);
                let is_small = kept.run.bytes() <= SENT_ROWS_MAX as usize * ROW_BYTES;
                if is_small {
                    Ok(FoundRows { kept: vec![kept], ..found })
                } else {
                    Err(budget.exceeded())
                }
            });
            encode_rows(found)
        };
        let failed = |error| {
            encode_rows(Err(Problem::new(
                ErrorCode::Internal,
                format!("encoding rows failed: {error}"),
            )))
        };
        self.options().blocking.run(encode).await.unwrap_or_else(failed)
    }

    /// Like [`Self::rows`], but uses cached rows plus the events that arrived since. Returns `None`
    /// if the query needs the individual events. Unless `may_fetch` is set, events in files that
    /// are not on this node are left out.
    async fn rows_from_cache(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        asked: &Arc<ShardRowsQuery>,
        may_fetch: bool,
        until: Instant,
    ) -> Result<Option<FoundRows>, Problem> {
        let Some(properties) = asked.properties() else { return Ok(None) };
        let cached = self.inner.rows.get(shard, &asked.tenant, &properties);
        let known = tokio::time::timeout_at(until, cached.rows.clone().lock_owned()).await;
        let mut known = known.map_err(|_| timed_out())?;
        // Frees the rows that were cached while another node led the shard.
        if let Ok(mut theirs) = cached.remote_runs.try_lock() {
            *theirs = TheirRuns::default();
        }
        let events = known.pins(asked);
        let pinned = self.look(cluster, shard, until, move |state| state.pin_raw(&events)).await?;
        let (mut files, elsewhere) = self.open_local_files(known.missing(&pinned, asked)).await?;
        if !elsewhere.is_empty() && may_fetch {
            files.extend(self.fetch_raw(cluster, &elsewhere, until).await?);
        }
        let (own, local) = (asked.clone(), self.clone());
        let identities = self.identities(cluster, &asked.tenant)?;
        let find = self.run_with_permit(until, move |should_stop| {
            let found = known.find(&pinned, &own, &identities, &files, should_stop);
            // The size of the cache entry is updated here, because the rows stay cached even if the
            // caller has stopped waiting.
            local.inner.rows.update_weight(shard, &own.tenant, &properties, &cached, known.bytes());
            found
        });
        find.await?.map_err(|stopped| self.problem_of(stopped, shard, None))
    }

    fn problem_of(
        &self,
        stopped: GatherStopped,
        shard: ShardId,
        budget: Option<&RowsBudget>,
    ) -> Problem {
        match (stopped, budget) {
            (GatherStopped::Scan(ScanStopped::Cancelled), _) => timed_out(),
            (GatherStopped::Scan(_), _) => unavailable(format!(
                "raw events of shard {shard} cannot be read on the node that leads it: its disk \
                 has damaged them"
            )),
            (GatherStopped::TooMuch(bytes), _) => too_much(self.count(), bytes),
            (GatherStopped::NoRoom, budget) => {
                budget.cloned().unwrap_or_else(|| RowsBudget::new(ROWS_MAX)).exceeded()
            }
        }
    }

    fn identities(
        &self,
        cluster: &dyn ClusterContext,
        tenant: &str,
    ) -> Result<IdentityKeys, Problem> {
        cluster
            .identities(&Tenant::new(tenant))
            .ok_or_else(|| unavailable("this node does not know the tenant yet"))
    }

    /// Returns the event rows of a shard, including every write that was acknowledged before the
    /// call.
    ///
    /// # Errors
    /// [`ErrorCode::ShardUnavailable`] if the shard is unavailable or another node leads it,
    /// [`ErrorCode::QueryTimeout`] if the deadline passes, and status 422 if there is more data
    /// than can be read or held in memory.
    pub async fn rows(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        asked: Arc<ShardRowsQuery>,
        budget: &RowsBudget,
        until: Instant,
    ) -> Found {
        if let Some(found) = self.rows_from_cache(cluster, shard, &asked, true, until).await? {
            self.inner.rows.note(&asked, self.options().clock.wall_ms());
            return Ok(found);
        }
        let events = asked.events(true);
        let pinned = self.look(cluster, shard, until, move |state| state.pin_raw(&events)).await?;
        if pinned.bytes() > READ_BYTES_MAX {
            return Err(too_much(self.count(), pinned.bytes()));
        }
        let files = self.open_raw_files(cluster, pinned.left().to_vec(), until).await?;
        let (identities, own_budget) = (self.identities(cluster, &asked.tenant)?, budget.clone());
        let find = self.run_with_permit(until, move |should_stop| {
            gather(pinned, &asked, &identities, &files, should_stop, &|rows| own_budget.take(rows))
        });
        find.await?.map_err(|stopped| self.problem_of(stopped, shard, Some(budget)))
    }

    /// Precomputes the rows of a shard for likely queries, so that those need not wait. Does
    /// nothing if the new rows would evict others from the cache.
    ///
    /// # Errors
    /// The same as for [`Self::rows`].
    pub async fn prepare_rows(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        until: Instant,
    ) -> Result<(), Problem> {
        for question in self.inner.rows.recent(self.options().clock.wall_ms()) {
            if self.inner.rows.is_crowded() {
                break;
            }
            let stores_rows =
                || self.shard(shard).is_some_and(|own| own.stats().journeys.is_some());
            if question.asked.fits_stored_rows() && stores_rows() {
                continue;
            }
            let asked = Arc::new(question.asked);
            // Use only files on this node: otherwise rows that do not stay in memory would be
            // fetched from the store again and again.
            self.rows_from_cache(cluster, shard, &asked, false, until).await?;
        }
        Ok(())
    }

    /// Opens files of raw events, downloading them if necessary. Returns them by name.
    async fn open_raw_files(
        &self,
        cluster: &dyn ClusterContext,
        kept: Vec<Arc<KeptFile>>,
        until: Instant,
    ) -> Result<HashMap<String, Arc<dyn OpenRaw>>, Problem> {
        let (mut open, elsewhere) = self.open_local_files(kept).await?;
        if !elsewhere.is_empty() {
            open.extend(self.fetch_raw(cluster, &elsewhere, until).await?);
        }
        Ok(open)
    }

    /// Opens the files of raw events that are on this node. Returns them by name, along with the
    /// files that are not on this node.
    async fn open_local_files(&self, kept: Vec<Arc<KeptFile>>) -> Result<LocalFiles, Problem> {
        if kept.is_empty() {
            return Ok(LocalFiles::default());
        }
        let local = self.clone();
        let open = move || {
            let (mut open, mut elsewhere) = LocalFiles::default();
            for kept in kept {
                match local.open_raw(&kept) {
                    Some(file) => drop(open.insert(kept.file.name.clone(), file)),
                    None => elsewhere.push(kept),
                }
            }
            (open, elsewhere)
        };
        let opened = self.options().blocking.run(open).await;
        opened.map_err(|error| {
            Problem::new(ErrorCode::Internal, format!("opening files failed: {error}"))
        })
    }
}

fn too_much(shards: u16, bytes: u64) -> Problem {
    let detail = format!(
        "in one shard of {shards} it would take {} MiB of events to follow people, and at most {} \
         are allowed: use a shorter range",
        bytes >> 20,
        READ_BYTES_MAX >> 20
    );
    Problem::new(ErrorCode::BadRange, detail).field("range").limit(READ_BYTES_MAX)
}
