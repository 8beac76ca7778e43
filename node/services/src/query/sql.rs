//! SQL over all data of a tenant. The engine is a separate program (`node/sql`), which this node
//! starts for the first query. A few kilobytes of SQL can crash a process or keep it busy forever,
//! and that must not affect the shards of this node.
//!
//! ```text
//! POST /v1/sql -- Sql::ask --> the process: plan, run        over one socket pair
//!                 requests <-- which files, what is in them  over another one
//! ```
//!
//! The process knows neither tenants nor keys. It names the query that it works on, and receives
//! only files of that query's tenant.

mod count;
mod expired;
mod fragments;
mod peers;
mod process;
mod receipt;
mod requests;

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::Response;
use hyper::body::Incoming;
use parking_lot::Mutex;
use serde_json::Value;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::services::queries::{Progress, QueryInfo, QueryKind};
use tallymesh_lake::columns_of;
use tallymesh_lake::events::columns;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::key::DEFAULT_DIMENSIONS;
use tallymesh_protocol::query::sql::{
    ASK, DESCRIBE, Format, Kind, NO_COLUMN, NoteIncomplete, PgClient, PropertyColumn,
    RetainedSince, SqlStatement, Table, TimeType, Windows, short_name,
};
use tallymesh_protocol::retention::FOREVER;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, Grain, MINUTE_MS};
use tallymesh_storage::shard::held::TableOf;
use tokio::sync::RwLock;
use tokio::time::Instant;

use crate::config;
use crate::config::tables::{TABLES, TableName};
use crate::lake::columns as agreed_columns;
use crate::lake::current::{Current, TableSnapshot};
use crate::query::{Ended, Gate, QueryService};
use crate::replay::days::ahead_ms;
use crate::request::caller::Caller;
use count::CountReceipt;
use fragments::Fragments;
use process::{Process, ProcessExited};
pub use receipt::Receipt;

/// The process stops a query at its deadline by itself. If it has not done so after this time, it
/// is killed.
const KILL_DELAY: Duration = Duration::from_secs(5);
/// How often unused copies of tables are deleted.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// The table that has extra columns for properties.
const EVENTS: &str = "events";
/// How far back windows may not be in blocks yet, in milliseconds.
const FRESH_MS: i64 = 7 * DAY_MS;
/// Raw events extend the range of windows by at most this, in milliseconds. Each minute of the
/// range costs time in planning, and a single event may be dated 1970.
const IMPORTED_MS_MAX: i64 = 92 * DAY_MS;
/// Maximum number of queries of a tenant that wait for a slot.
const WAITERS_MAX: usize = 64;

/// An SQL query with its options.
#[derive(Clone, Debug, Default)]
pub struct SqlQuery {
    pub sql: String,
    pub parameters: BTreeMap<String, Value>,
    /// See [`SqlStatement::types`].
    pub types: BTreeMap<String, TimeType>,
    /// Settings of the session; see [`METRIC_ENGINE`](tallymesh_protocol::sql::METRIC_ENGINE).
    pub settings: BTreeMap<String, Value>,
    pub format: Format,
    /// `None` allows the configured maximum. CSV and Arrow results are truncated only at this
    /// number, and refused if a limit of the node would cut them shorter.
    pub rows_max: Option<usize>,
    /// Set if the client uses PostgreSQL's protocol.
    pub client: Option<PgClient>,
}

/// Rows, streamed from the process.
pub struct Answer {
    pub rows: Response<Incoming>,
    pub receipt: Receipt,
    /// Keeps the query's files until the answer has been sent.
    pub held: LeaseGuard,
}

/// Grants the SQL process access to the files of one query.
struct Lease {
    tenant: Tenant,
    /// The query sees every write that was acknowledged before this instant.
    since: Instant,
    until: Instant,
    found: tokio::sync::Mutex<BTreeMap<String, Arc<TableSnapshot>>>,
    /// Receipts of the aggregates that the shards computed, by table.
    counted: Mutex<BTreeMap<String, CountReceipt>>,
    /// The times that the statement reads, and of which rows may be missing.
    incomplete: Mutex<NoteIncomplete>,
    /// The statement as it was sent to the process.
    asked: Mutex<Option<SqlStatement>>,
    /// The fragments that other nodes run for this query: the member, and the fragment's number on
    /// that member.
    delegated: Mutex<Vec<(u64, u64)>>,
}

/// Removes the lease when dropped, and with it the query's files and fragments.
pub struct LeaseGuard {
    sql: Arc<Sql>,
    number: u64,
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        let lease = self.sql.leases.lock().remove(&self.number);
        lease.into_iter().for_each(|lease| self.sql.cancel_fragments(&lease));
    }
}

pub struct Sql {
    config: config::Sql,
    router: ShardRouter,
    current: Arc<Current>,
    queries: QueryService,
    process: Process,
    gate: Gate,
    /// Queries run concurrently. One that may have crashed the process is retried alone, which
    /// shows whether it was the cause.
    isolation: RwLock<()>,
    number: AtomicU64,
    leases: Mutex<HashMap<u64, Arc<Lease>>>,
    fragments: Fragments,
    /// Generates numbers that are unpredictable and differ after a restart.
    hasher: RandomState,
}

impl Sql {
    pub fn new(
        config: &config::Config,
        router: ShardRouter,
        current: Arc<Current>,
        queries: QueryService,
    ) -> Arc<Self> {
        let (config, data_dir) = (config.sql.clone(), Path::new(&config.node.data_dir));
        Arc::new(Self {
            process: Process::new(&config, data_dir),
            gate: Gate::new(config.concurrency, WAITERS_MAX),
            fragments: Fragments::new(config.concurrency),
            config,
            router,
            current,
            queries,
            isolation: RwLock::default(),
            number: AtomicU64::new(1),
            leases: Mutex::default(),
            hasher: RandomState::new(),
        })
    }

    /// Runs the SQL process once the first query arrives, answers other nodes, and deletes copies
    /// of tables that no query needs any more.
    pub async fn run(self: Arc<Self>, context: tallymesh_supervision::Context) {
        let sql = Arc::downgrade(&self);
        tokio::select! {
            () = self.process.run(context, move |stream| requests::serve(sql.clone(), stream)) => {}
            () = self.remove_unused_copies() => {}
            () = self.serve_peers() => {}
        }
    }

    async fn remove_unused_copies(&self) {
        loop {
            tokio::time::sleep(CLEANUP_INTERVAL).await;
            self.current.remove_unused();
        }
    }

    /// Runs an SQL query on behalf of a caller.
    ///
    /// # Errors
    /// Fails if the statement is invalid; 429 if too many queries are waiting; 503 if SQL is
    /// unavailable; 504 at the deadline; 409 if the query was cancelled.
    pub async fn ask(
        self: &Arc<Self>,
        caller: &Caller,
        question: SqlQuery,
    ) -> Result<Answer, Problem> {
        let shown = Arc::new(question.sql.clone()) as Arc<dyn Display + Send + Sync>;
        let about = QueryInfo {
            tenant: caller.tenant.clone(),
            client: caller.client.address(),
            kind: QueryKind::Sql,
            question: shown,
        };
        let query = self.router.queries().begin(about);
        let ticket = self.gate.enter(&caller.tenant)?;
        let (sql, tenant, progress) =
            (self.clone(), caller.tenant.clone(), query.progress().clone());
        let working = async move {
            let _place = ticket.wait(sql.config.timeout.duration()).await?;
            sql.ask_with_retry(tenant, question, progress).await
        };
        query.run(Box::pin(working)).await.map_err(|ended: Ended| self.queries.problem(ended))?
    }

    /// Runs a query, and again if a copy of a table was damaged. If the process exits meanwhile,
    /// runs the query again with no others beside it, to find out whether it caused the exit.
    async fn ask_with_retry(
        self: &Arc<Self>,
        tenant: Tenant,
        question: SqlQuery,
        progress: Progress,
    ) -> Result<Answer, Problem> {
        let exited = {
            let _shared = self.isolation.read().await;
            let generation = self.current.generation();
            let mut asked = self.ask_once(&tenant, &question, &progress).await;
            let is_unavailable = |problem: &Problem| problem.code == ErrorCode::ShardUnavailable;
            if matches!(&asked, Ok(Err(problem)) if is_unavailable(problem))
                && self.current.generation() != generation
            {
                asked = self.ask_once(&tenant, &question, &progress).await;
            }
            match asked {
                Ok(answered) => return answered,
                Err(exited) => exited,
            }
        };
        if exited == ProcessExited::BecauseOfThis {
            return Err(query_ended_process());
        }
        let _exclusive = self.isolation.write().await;
        match self.ask_once(&tenant, &question, &progress).await {
            Ok(answered) => answered,
            Err(_) => Err(query_ended_process()),
        }
    }

    async fn ask_once(
        self: &Arc<Self>,
        tenant: &Tenant,
        question: &SqlQuery,
        progress: &Progress,
    ) -> Result<Result<Answer, Problem>, ProcessExited> {
        let running = match self.process.running().await {
            Ok(running) => running,
            Err(problem) => return Ok(Err(problem)),
        };
        let time = self.config.timeout.duration();
        let until = Instant::now() + time;
        let (lease, held) = self.lease(tenant, until);
        let (reads_events, mut tables) = (reads_events(&question.sql), self.tables(tenant));
        // Properties get their columns when events are copied. So copy them before the statement is
        // planned for the first time.
        if reads_events && properties_of(&tables) == 0 {
            if let Err(problem) = self.find(&lease, EVENTS).await {
                return Ok(Err(problem));
            }
            tables = self.tables(tenant);
        }
        let (agreed, now_ms) = (self.router.agreed(), self.router.clock().wall_ms());
        let mut asked = SqlStatement {
            number: held.number,
            scope: self.hasher.hash_one(tenant.as_str()),
            sql: question.sql.clone(),
            parameters: question.parameters.clone(),
            types: question.types.clone(),
            settings: question.settings.clone(),
            format: question.format,
            rows_max: question.rows_max.unwrap_or(self.config.rows_max).min(self.config.rows_max),
            is_whole: question.format != Format::Json
                && question.rows_max.is_none_or(|asked| asked > self.config.rows_max),
            time_ms: 0,
            scan_bytes_max: self.config.scan_max.0,
            spill_bytes_max: self.spill_bytes_max(),
            tables,
            uncounted: self.uncounted(tenant),
            lost: self.lost(),
            lost_windows: agreed.lost_windows_of(tenant, now_ms),
            lost_events_before_ms: agreed.lost_events_before_ms(now_ms),
            retention_exceptions: self.retention_exceptions().into_iter().collect(),
            client: question.client.clone(),
            fragment: None,
        };
        progress.asked.fetch_add(u32::from(self.router.shards()), Ordering::Relaxed);
        let answered = loop {
            asked.time_ms = until.saturating_duration_since(Instant::now()).as_millis() as u64;
            let body = serde_json::to_vec(&asked).unwrap_or_default();
            *lease.asked.lock() = Some(asked.clone());
            let answered = match tokio::time::timeout_at(
                until + KILL_DELAY,
                running.ask(ASK, Full::from(body)),
            )
            .await
            {
                Ok(answered) => answered?,
                Err(_) => {
                    // The process is too busy to notice the deadline.
                    running.kill();
                    let detail = format!(
                        "the query took longer than {} s, and the SQL process had to be killed: \
                         ask for less",
                        time.as_secs()
                    );
                    return Ok(Err(Problem::new(ErrorCode::QueryTimeout, detail)));
                }
            };
            if answered.status().is_success() {
                break answered;
            }
            let problem = process::read_problem(answered).await;
            // A new property gets its column when its events are copied. So copy them, and plan the
            // statement again.
            let may_be_new = reads_events
                && problem.detail.starts_with(NO_COLUMN)
                && !lease.found.lock().await.contains_key(EVENTS);
            if !may_be_new || self.find(&lease, EVENTS).await.is_err() {
                return Ok(Err(problem));
            }
            let tables = self.tables(tenant);
            if properties_of(&tables) == properties_of(&asked.tables) {
                return Ok(Err(problem));
            }
            asked.tables = tables;
        };
        let receipt = self.receipt(&lease).await;
        Ok(Ok(Answer { rows: answered, receipt, held }))
    }

    /// Starts a lease, which keeps a query's files and fragments available until the guard is
    /// dropped.
    fn lease(self: &Arc<Self>, tenant: &Tenant, until: Instant) -> (Arc<Lease>, LeaseGuard) {
        let number = self.number.fetch_add(1, Ordering::Relaxed);
        let lease = Arc::new(Lease {
            tenant: tenant.clone(),
            since: Instant::now(),
            until,
            found: tokio::sync::Mutex::default(),
            counted: Mutex::default(),
            incomplete: Mutex::default(),
            asked: Mutex::default(),
            delegated: Mutex::default(),
        });
        self.leases.lock().insert(number, lease.clone());
        (lease, LeaseGuard { sql: self.clone(), number })
    }

    /// Returns the maximum number of bytes that one query may spill to disk.
    fn spill_bytes_max(&self) -> u64 {
        self.config.spill_max.0.min(self.current.spare_bytes())
            / self.config.concurrency.max(1) as u64
    }

    /// Describes tables and functions, for clients that offer autocompletion.
    ///
    /// # Errors
    /// 503 if SQL is unavailable.
    pub async fn describe(&self, tenant: &Tenant) -> Result<Bytes, Problem> {
        let body = serde_json::to_vec(&self.tables(tenant)).unwrap_or_default();
        let described = self
            .process
            .running()
            .await?
            .ask(DESCRIBE, Full::from(body))
            .await
            .map_err(|_| process_restarting())?;
        if described.status().is_success() {
            process::read_body(described).await
        } else {
            Err(process::read_problem(described).await)
        }
    }

    /// Files of a table of the lease's tenant. Repeated calls return the same snapshot, so that a
    /// query does not see a table change.
    async fn find(&self, lease: &Lease, table: &str) -> Result<Arc<TableSnapshot>, Problem> {
        let mut all = lease.found.lock().await;
        if let Some(found) = all.get(table) {
            return Ok(found.clone());
        }
        let name = TableName::new(&lease.tenant, table).ok_or_else(|| {
            Problem::new(ErrorCode::NotFound, format!("there is no table {table}"))
        })?;
        let found = Arc::new(self.current.table(&name, lease.since, lease.until).await?);
        all.insert(table.to_owned(), found.clone());
        Ok(found)
    }

    /// Returns the range in which windows of a grain are expected to begin. Some may lie outside
    /// it, so answers from windows have to check for them ([`count`]).
    fn windows(&self, grain: Grain) -> Windows {
        let now_ms = self.router.clock().wall_ms();
        // Include finer grains: recent windows have not been rolled up yet, and take a while to
        // reach blocks.
        let finer = Grain::ALL.into_iter().filter(|finer| *finer <= grain);
        let oldest_ms =
            finer.filter_map(|grain| self.router.local().oldest_window_ms(grain, true)).min();
        let from_ms = oldest_ms.unwrap_or(now_ms).min(now_ms.saturating_sub(FRESH_MS));
        Windows {
            width_ms: grain.ms(),
            from_ms: grain.floor(from_ms),
            to_ms: grain.ceil(now_ms.saturating_add(ahead_ms(&self.router).min(DAY_MS))),
        }
    }

    /// Returns the range of minutes in which no raw event has expired, or will for at least another
    /// minute. The range may contain periods in which no events were stored. `None` if raw events
    /// are not stored at all.
    fn windows_of_events(&self, tenant: &Tenant) -> Option<Windows> {
        let (agreed, mut windows) = (self.router.agreed(), self.windows(Grain::Minute));
        // At first, the windows of imported events are not in any block, however old they are.
        if let Some(oldest_ms) = self.router.local().oldest_raw_event_ms(tenant.as_str()) {
            let oldest_ms = oldest_ms.max(windows.to_ms - IMPORTED_MS_MAX);
            windows.from_ms = windows.from_ms.min(Grain::Minute.floor(oldest_ms));
        }
        let kept_ms = agreed.settings().retention_raw_ms.unwrap_or(FOREVER);
        let since_ms = self
            .router
            .clock()
            .wall_ms()
            .saturating_sub_unsigned(kept_ms)
            .saturating_add(ahead_ms(&self.router) + MINUTE_MS);
        let from_ms = if kept_ms == FOREVER {
            windows.from_ms
        } else {
            windows.from_ms.max(Grain::Minute.ceil(since_ms))
        };
        (kept_ms > 0).then_some(Windows { from_ms, ..windows })
    }

    /// Start of the retention of a tenant's events. Expired events stay on disk for a while, so
    /// queries have to skip them.
    fn kept(&self, tenant: &Tenant) -> RetainedSince {
        let (agreed, now_ms) = (self.router.agreed(), self.router.clock().wall_ms());
        let since = |kept_ms: u64| match kept_ms {
            FOREVER => i64::MIN,
            0 => i64::MAX,
            kept_ms => now_ms.saturating_sub_unsigned(kept_ms),
        };
        let all_ms = agreed.settings().retention_raw_ms.unwrap_or(FOREVER);
        let Some(own) = agreed.own_retention() else {
            return RetainedSince { since_ms: since(all_ms), events: BTreeMap::new() };
        };
        let of = |event: &str| since(own.of(tenant.as_str(), event).raw);
        // No event has an empty name, so this looks up the tenant's default retention.
        let since_ms = of("");
        let events = own
            .metrics
            .keys()
            .map(|event| (event.clone(), of(event)))
            .filter(|(_, own_ms)| *own_ms != since_ms)
            .collect();
        RetainedSince { since_ms, events }
    }

    fn tables(&self, tenant: &Tenant) -> Vec<Table> {
        let agreed = self.router.agreed();
        let state = agreed.state();
        let kind = |kind| match kind {
            columns::Kind::Text => Kind::Text,
            columns::Kind::Number => Kind::Number,
            columns::Kind::Boolean => Kind::Boolean,
        };
        let of_events = || {
            let own = agreed_columns::of(state, tenant.as_str());
            own.iter()
                .map(|own| PropertyColumn {
                    property: own.property.clone(),
                    column: own.column.clone(),
                    kind: kind(own.kind),
                })
                .collect()
        };
        let of_windows = || {
            let mut names: Vec<String> = Vec::new();
            for name in state
                .definitions_of(tenant.as_str())
                .iter()
                .flat_map(|definition| &definition.dimensions)
                .flat_map(|name| [short_name(name), name])
            {
                if !DEFAULT_DIMENSIONS.contains(&name) && names.iter().all(|known| known != name) {
                    names.push(name.to_owned());
                }
            }
            names
        };
        let table = |(name, of): (&str, TableOf)| {
            let is_of_events = of == TableOf::Events;
            Table {
                name: name.to_owned(),
                columns: columns_of(of).to_owned(),
                properties: if is_of_events { of_events() } else { Vec::new() },
                dimensions: if is_of_events { Vec::new() } else { of_windows() },
                windows: match of {
                    TableOf::Windows(grain) => Some(self.windows(grain)),
                    TableOf::Events => self.windows_of_events(tenant),
                },
            }
        };
        TABLES.map(table).into()
    }
}

/// Number of properties that have columns.
fn properties_of(tables: &[Table]) -> usize {
    tables.iter().map(|table| table.properties.len()).sum()
}

/// Whether the statement obviously reads the `events` table. If this misses a case, the events are
/// copied later, when the process requests them.
fn reads_events(sql: &str) -> bool {
    let sql = sql.to_lowercase();
    let mut words: Vec<String> = sql
        .split(|c: char| !(c.is_alphanumeric() || c == '_'))
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect();
    words.dedup();
    words
        .windows(2)
        .any(|pair| ["from", "join", "public"].contains(&pair[0].as_str()) && pair[1] == EVENTS)
}

fn query_ended_process() -> Problem {
    let detail = "this query crashed the SQL process, which may have run out of memory: ask for \
                  less at once. Nothing else was affected";
    Problem::new(ErrorCode::BadParameter, detail).field("query")
}

fn process_restarting() -> Problem {
    Problem::new(
        ErrorCode::ShardUnavailable,
        "the SQL process exited and is restarting: ask again in a moment",
    )
    .retry_after_ms(1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_that_read_events_are_recognized() {
        for sql in [
            "select 1 from\n\"events\" e join public.rollups_1d d on true",
            "select 1 from rollups_1d join public.events on true",
        ] {
            assert!(reads_events(sql), "{sql}");
        }
        assert!(!reads_events("SELECT sum(events) FROM rollups_1h") && !reads_events("select 1"));
    }
}
