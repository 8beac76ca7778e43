//! Rows for funnels, sessions, retention and paths: one per event, ordered by person. This
//! module makes them of the raw events of the shards that this node leads; `stored` reads those
//! that shards store.

mod raw_rows;
pub mod row_cache;
mod scans;
mod stored;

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
use tallymesh_storage::journeys::{GatherStopped, Gathering, READ_BYTES_MAX};
use tallymesh_storage::windows::{KeptFile, ScanStopped};
use tokio::time::Instant;

use crate::local::history::rounds::{QueryRoom, Scan, next_round};
use crate::local::history::{Unread, events_unread};
use crate::local::problems::{timed_out, unavailable};
use crate::local::{ClusterContext, LocalShards};
use row_cache::RowCache;
use scans::{CacheScan, GatherScan};

type Found = Result<FoundRows, Problem>;

/// Maximum number of rows for one answer, over all shards, if the rows cannot come from the cache.
/// That many rows take 192 MB.
const ROWS_MAX: i64 = 8_000_000;
/// Maximum number of rows in one message to another node. If there are more, that node requests
/// each half of the time range separately.
const SENT_ROWS_MAX: i64 = 900_000;

const _: () = assert!((SENT_ROWS_MAX as usize) * ROW_BYTES + (8 << 20) < MESSAGE_BYTES_MAX);

/// The number of rows that one query may still use, and its room for fetched files. Shared by all
/// tasks that gather rows for the query.
#[derive(Clone)]
pub struct RowsBudget {
    left: Arc<AtomicI64>,
    rows_max: i64,
    room: Arc<QueryRoom>,
}

impl RowsBudget {
    /// Creates the budget for one query, over all shards.
    pub fn of_answer() -> Self {
        Self::new(ROWS_MAX)
    }

    fn new(rows_max: i64) -> Self {
        Self { left: Arc::new(AtomicI64::new(rows_max)), rows_max, room: Arc::default() }
    }

    /// Takes `rows` from the budget. Returns whether there were enough left.
    pub fn take(&self, rows: usize) -> bool {
        self.left.fetch_sub(rows as i64, Ordering::Relaxed) >= rows as i64
    }

    fn give_back(&self, rows: usize) {
        self.left.fetch_add(rows as i64, Ordering::Relaxed);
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
        let (times, known) = ((asked.from_ms, asked.to_ms), asked.known.take());
        let room = self.inner.room.journeys_of_others.clone();
        let budget = RowsBudget { room, ..RowsBudget::new(SENT_ROWS_MAX) };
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

    /// Reads the events that the cache lacks for a query. Returns `None` if the query needs the
    /// individual events. Without `room`, files that are not on this node are left out.
    async fn fill_cache(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        asked: &Arc<ShardRowsQuery>,
        room: Option<&QueryRoom>,
        until: Instant,
    ) -> Result<Option<CacheScan>, Problem> {
        let Some(properties) = asked.properties() else { return Ok(None) };
        // Held throughout, or rows that are too many for the cache would be read again and again.
        let cached = self.inner.rows.get(shard, &asked.tenant, &properties);
        let (mut fetched, mut read_bytes) = (None, 0);
        loop {
            let known = tokio::time::timeout_at(until, cached.rows.clone().lock_owned()).await;
            let mut known = known.map_err(|_| timed_out())?;
            // Frees the rows that were cached while another node led the shard.
            if let Ok(mut theirs) = cached.remote_runs.try_lock() {
                *theirs = TheirRuns::default();
            }
            let events = known.pins(asked);
            let pinned =
                self.look(cluster, shard, until, move |state| state.pin_raw(&events)).await?;
            let (remaining, lacking_bytes) = known
                .lacking(&pinned, asked)
                .map_err(|stopped| self.problem_of(stopped, shard, None))?;
            read_bytes = lacking_bytes.max(read_bytes);
            let scan = CacheScan {
                local: self.clone(),
                shard,
                asked: asked.clone(),
                keys: self.identities(cluster, &asked.tenant)?,
                properties: properties.clone(),
                cached: cached.clone(),
                known,
                pinned,
                remaining,
                read_bytes,
                may_fetch: room.is_some(),
            };
            let scan = match fetched.take() {
                Some(round) => self.read_round(scan, round, until).await?,
                None => self.begin(scan, until).await?,
            };
            let files = next_round(scan.remaining.files());
            let Some(room) = room.filter(|_| !files.is_empty()) else { return Ok(Some(scan)) };
            // Unlocks the rows for queries that need no download. They may adapt them to a later
            // state of the shard, so this one has to pin it again, too.
            drop(scan);
            fetched = Some(self.fetch_round(cluster, &files, fail_without, room, until).await?);
        }
    }

    /// Has a scan read what it can without the network.
    async fn begin<S: Scan>(&self, mut scan: S, until: Instant) -> Result<S, Problem> {
        let local = self.clone();
        let read = move |should_stop: &dyn Fn() -> bool| {
            local.read_here(&mut scan, should_stop).map(|()| scan)
        };
        self.run_with_permit(until, read).await?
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

    pub(super) fn identities(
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
        if let Some(scan) =
            self.fill_cache(cluster, shard, &asked, Some(&*budget.room), until).await?
            && let Some(found) = self.run_with_permit(until, move |_| scan.finish()).await?
        {
            self.inner.rows.note(&asked, self.options().clock.wall_ms());
            return Ok(found);
        }
        let events = asked.events(true);
        let pinned = self.look(cluster, shard, until, move |state| state.pin_raw(&events)).await?;
        let stopped = |stopped| self.problem_of(stopped, shard, Some(budget));
        let keys = self.identities(cluster, &asked.tenant)?;
        let gathering = Gathering::new(pinned, asked, keys).map_err(stopped)?;
        let scan = GatherScan::new(self.clone(), shard, gathering, budget.clone());
        let scan = self.begin(scan, until).await?;
        let scan = self.read_in_rounds(cluster, scan, &budget.room, until).await?;
        self.run_with_permit(until, move |_| scan.finish()).await?.map_err(stopped)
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
            // Nothing is fetched: otherwise rows that do not stay in memory would be downloaded
            // again and again.
            self.fill_cache(cluster, shard, &asked, None, until).await?;
        }
        Ok(())
    }
}

fn fail_without(_: &KeptFile, unread: Unread) -> Result<(), Problem> {
    Err(events_unread(&unread.why))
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
