//! Starts fragments on other nodes and relays their rows between the SQL processes. A fragment is a
//! part of a statement that runs on the node that has the files.
//!
//! ```text
//! the process -- delegate --> its node -- start --> the other node -- ask --> the process there
//!             -- fetch ----->          -- fetch -->                <-- rows --
//! ```
//!
//! Rows are sent only when they are fetched, so a fragment can only run as far ahead as the buffers
//! in between allow. If nobody fetches its rows any more, it is cancelled.

use std::collections::{BTreeSet, HashMap};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::sql::{ALL_ROWS, ASK, Delegate, MORE_ROWS, SqlStatement};
use tallymesh_protocol::tenant::Tenant;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use super::peers::PeerRequest;
use super::{Lease, Sql, process};
use crate::lake::current::FileSource;

/// Maximum number of fragments that run or wait on a node. Beyond that, files are read over the
/// network instead.
const FRAGMENTS_MAX: usize = 64;
/// Maximum wait for rows. After that, the node replies that it has none yet, and is polled again.
const FETCH_TIME_MAX: Duration = Duration::from_secs(1);
/// A fragment is cancelled if nobody has asked for its rows for this long.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);
/// No more frames are added to a message once it has this many bytes, because replication uses the
/// same connections.
const FETCHED_BYTES: usize = 1 << 20;
/// Maximum number of frames of an answer that wait to be fetched. Each has at most 16 KiB.
const FRAMES_MAX: usize = 128;

/// A frame of the answer, `None` after the last frame, or an error message.
type Frame = Result<Option<Bytes>, String>;

/// The receiving end of a fragment that runs here.
struct Outbox {
    frames: tokio::sync::Mutex<mpsc::Receiver<Frame>>,
    fetched: Mutex<Instant>,
}

/// The fragments (parts of a query plan) that this node runs for other nodes.
pub struct Fragments {
    /// Fragments have their own slots: otherwise queries on two nodes would wait for each other.
    slots: Semaphore,
    outboxes: Mutex<HashMap<u64, Arc<Outbox>>>,
}

impl Fragments {
    pub fn new(concurrency: usize) -> Self {
        Self { slots: Semaphore::new(concurrency), outboxes: Mutex::default() }
    }

    /// Returns the next bytes of a fragment's answer, followed by a flag that says whether there
    /// are more.
    ///
    /// # Errors
    /// Returns the reason if the fragment failed.
    pub async fn fetch(&self, number: u64) -> Result<Bytes, String> {
        const ENDED: &str = "the fragment was cancelled";
        let outbox = self.outboxes.lock().get(&number).cloned().ok_or(ENDED)?;
        *outbox.fetched.lock() = Instant::now();
        let (mut frames, mut bytes) = (outbox.frames.lock().await, Vec::new());
        let mut next = tokio::time::timeout(FETCH_TIME_MAX, frames.recv()).await.ok();
        let last = loop {
            let Some(frame) = next else { break MORE_ROWS };
            let Some(frame) = frame.ok_or(ENDED)?? else { break ALL_ROWS };
            bytes.extend_from_slice(&frame);
            next = (bytes.len() < FETCHED_BYTES).then(|| frames.recv().now_or_never()).flatten();
        };
        if last == ALL_ROWS {
            self.remove(number);
        }
        bytes.push(last);
        Ok(bytes.into())
    }

    /// Forgets a fragment, which cancels it if it still runs.
    pub fn remove(&self, number: u64) {
        self.outboxes.lock().remove(&number);
    }

    /// Waits until a fragment's rows are no longer wanted, then removes the fragment.
    async fn abandoned(&self, number: u64) {
        loop {
            let fetched = self.outboxes.lock().get(&number).map(|outbox| *outbox.fetched.lock());
            match fetched.filter(|fetched| fetched.elapsed() < IDLE_TIME_MAX) {
                Some(fetched) => tokio::time::sleep_until(fetched + IDLE_TIME_MAX).await,
                None => return self.remove(number),
            }
        }
    }
}

fn unknown_fragment() -> Problem {
    Problem::new(ErrorCode::NotFound, "this query has no such fragment")
}

/// Logs a failed fragment. The process reads the files instead, so the query only gets slower.
fn log_failure(member: u64, problem: &Problem) {
    let why = &problem.detail;
    tracing::info!(member, why, "another node did not aggregate its files for SQL; reading them");
}

impl Sql {
    /// Starts a fragment on another node. Returns its index in the lease.
    pub(super) async fn delegate(
        &self,
        lease: &Lease,
        Delegate { member, fragment, .. }: Delegate,
    ) -> Result<usize, Problem> {
        let found = lease.found.lock().await.get(&fragment.table).cloned();
        let (found, asked) = found.zip(lease.asked.lock().clone()).ok_or_else(unknown_fragment)?;
        let loan = |(_, source): &(HistoryFile, FileSource)| match source {
            FileSource::Remote { member: lender, loan, .. } if *lender == member => Some(*loan),
            _ => None,
        };
        let loans: BTreeSet<u64> = found.files.iter().filter_map(loan).collect();
        let time_ms = lease.until.saturating_duration_since(Instant::now()).as_millis() as u64;
        let request = PeerRequest::StartFragment {
            tenant: lease.tenant.to_string(),
            loans: loans.into_iter().collect(),
            asked: Box::new(SqlStatement { time_ms, fragment: Some(fragment), ..asked }),
        };
        let started = self.ask_peer_for(member, &request, lease.until).await;
        let number = started.inspect_err(|problem| log_failure(member, problem))?;
        let mut delegated = lease.delegated.lock();
        delegated.push((member, number));
        Ok(delegated.len() - 1)
    }

    /// Fetches the next bytes of a fragment's answer from the node that runs it.
    pub(super) async fn fetch(&self, lease: &Lease, index: usize) -> Result<Bytes, Problem> {
        let delegated = lease.delegated.lock().get(index).copied();
        let (member, number) = delegated.ok_or_else(unknown_fragment)?;
        let fetched =
            self.ask_peer(member, &PeerRequest::FetchFragment { number }, lease.until).await;
        fetched.inspect_err(|problem| log_failure(member, problem))
    }

    /// Tells other nodes that a query has ended. Those that miss it notice by themselves, later.
    pub(super) fn cancel_fragments(self: &Arc<Self>, lease: &Lease) {
        // There is no runtime if the node shuts down.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        for (member, number) in lease.delegated.lock().drain(..) {
            let (sql, until) = (self.clone(), Instant::now() + IDLE_TIME_MAX);
            runtime.spawn(async move {
                sql.ask_peer(member, &PeerRequest::CancelFragment { number }, until).await
            });
        }
    }

    /// Starts a fragment for another node. `loans` identify the local files that were made
    /// available to that node. Returns the number of the fragment.
    pub(super) async fn start_fragment(
        self: &Arc<Self>,
        tenant: &Tenant,
        loans: &[u64],
        asked: SqlStatement,
    ) -> Result<u64, String> {
        let table = asked.fragment.as_ref().ok_or("there is no fragment")?.table.clone();
        let time = Duration::from_millis(asked.time_ms).min(self.config.timeout.duration());
        let (lease, held) = self.lease(tenant, Instant::now() + time);
        let lent = Arc::new(self.current.lent(loans)?);
        lease.found.lock().await.insert(table, lent);
        let asked = SqlStatement {
            number: held.number,
            scope: self.hasher.hash_one(tenant.as_str()),
            spill_bytes_max: self.spill_bytes_max(),
            ..asked
        };
        let number = self.hasher.hash_one(held.number);

        let (sender, frames) = mpsc::channel(FRAMES_MAX);
        let outbox = Outbox { frames: frames.into(), fetched: Mutex::new(Instant::now()) };
        let mut outboxes = self.fragments.outboxes.lock();
        if outboxes.len() >= FRAGMENTS_MAX {
            return Err(format!("this node has {FRAGMENTS_MAX} fragments already"));
        }
        outboxes.insert(number, Arc::new(outbox));
        let sql = self.clone();
        // The task ends once its frames are fetched, or when nobody fetches them any more.
        tokio::spawn(async move {
            let work = async {
                let ended = tokio::time::timeout(time, sql.run_fragment(&asked, &sender)).await;
                drop(held);
                let ended = ended.unwrap_or_else(|_| Err("the fragment took too long".to_owned()));
                // The receiver may be gone already.
                let _ = sender.send(ended.map(|()| None)).await;
                // The fragment's last frames still have to be fetched.
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = work => {}
                () = sender.closed() => {}
                () = sql.fragments.abandoned(number) => {}
            }
        });
        Ok(number)
    }

    async fn run_fragment(
        &self,
        asked: &SqlStatement,
        frames: &mpsc::Sender<Frame>,
    ) -> Result<(), String> {
        // The semaphore is never closed.
        let _slot = self.fragments.slots.acquire().await;
        let running = self.process.running().await.map_err(|problem| problem.detail)?;
        // The process answers before it has done the work.
        let _pending = running.pending();
        let body = Full::from(serde_json::to_vec(asked).unwrap_or_default());
        let answer = running.ask(ASK, body).await.map_err(|_| "the SQL process exited")?;
        if !answer.status().is_success() {
            return Err(process::read_problem(answer).await.detail);
        }
        let mut rows = answer.into_body();
        while let Some(frame) = rows.frame().await {
            let frame = frame.map_err(|error| format!("the fragment failed: {error}"))?;
            if let Ok(bytes) = frame.into_data() {
                frames.send(Ok(Some(bytes))).await.map_err(|_| "the fragment was cancelled")?;
            }
        }
        Ok(())
    }
}
