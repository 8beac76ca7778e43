//! Reads shards that have no replica on this node. A node with a replica leases its files to this
//! node for the duration of the query.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::tenant::Tenant;
use tokio::time::Instant;

use super::{Current, FileSource, TableSnapshot};
use crate::config::tables::TableName;

/// Timeout for one chunk of a file.
const SENT_WITHIN: Duration = Duration::from_secs(30);
/// Maximum chunk size in bytes, and maximum number of concurrent reads. Replication uses the same
/// connections, and is refused when too much is queued on them.
const SENT_BYTES_MAX: u64 = 4 << 20;
pub const REMOTE_READS_MAX: usize = 4;
/// Maximum time for which files are lent.
const LENT_TIME_MAX: Duration = Duration::from_secs(3_600);

/// A request between nodes.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum PartRequest {
    /// Answered with a [`Part`].
    Part { tenant: String, table: String, shard: u16, time_ms: u64 },
    /// Answered with the bytes themselves.
    Read { loan: u64, name: String, from: u64, to: u64 },
}

#[derive(Serialize, Deserialize)]
struct Part {
    loan: u64,
    files: Vec<HistoryFile>,
    watermark_ms: Option<i64>,
}

/// A lease on files that another node is reading.
pub struct Loan {
    pub(super) until: Instant,
    found: Arc<TableSnapshot>,
}

impl Current {
    pub(super) async fn remote_shard(
        &self,
        member: u64,
        name: &TableName,
        shard: ShardId,
        until: Instant,
    ) -> Result<TableSnapshot, String> {
        let left = until.saturating_duration_since(Instant::now());
        let asked = PartRequest::Part {
            tenant: name.tenant.to_string(),
            table: name.table().to_owned(),
            shard: shard.0,
            time_ms: left.as_millis() as u64,
        };
        let answer = self
            .router
            .ask_for_tables(member, serde_json::to_string(&asked).unwrap_or_default(), left)
            .await;
        let answer = answer
            .map_err(|why| format!("a node with shard {shard} does not share its files: {why}"))?;
        let Part { loan, files, watermark_ms } =
            serde_json::from_slice(&answer).map_err(|error| error.to_string())?;
        let there = |file: HistoryFile| {
            let source = FileSource::Remote { member, loan, name: file.name.clone() };
            (file, source)
        };
        Ok(TableSnapshot::of_shard(files.into_iter().map(there).collect(), watermark_ms))
    }

    pub(super) async fn read_remote(
        &self,
        member: u64,
        loan: u64,
        name: &str,
        range: Range<u64>,
    ) -> Result<Bytes, String> {
        // The semaphore is never closed.
        let _one_of_few = self.remote_reads.acquire().await;
        let (mut read, mut from) = (Vec::new(), range.start);
        while from < range.end {
            let to = range.end.min(from.saturating_add(SENT_BYTES_MAX));
            let asked = PartRequest::Read { loan, name: name.to_owned(), from, to };
            let part = self
                .router
                .ask_for_tables(
                    member,
                    serde_json::to_string(&asked).unwrap_or_default(),
                    SENT_WITHIN,
                )
                .await?;
            read.extend_from_slice(&part);
            from = to;
        }
        Ok(read.into())
    }

    async fn lend(
        &self,
        tenant: &str,
        table: &str,
        shard: ShardId,
        time: Duration,
    ) -> Result<Bytes, String> {
        let name = TableName::new(&Tenant::new(tenant), table)
            .ok_or_else(|| format!("there is no table {table}"))?;
        let since = Instant::now();
        let until = since + time.min(LENT_TIME_MAX);
        let found =
            self.local_shard(&name, shard, since, until).await.map_err(|problem| problem.detail)?;
        let loan = self.next();
        let files = found.files.iter().map(|(file, _)| file.clone()).collect();
        let part = Part { loan, files, watermark_ms: found.watermark_ms };
        self.loans.lock().insert(loan, Loan { until, found });
        serde_json::to_vec(&part).map(Bytes::from).map_err(|error| error.to_string())
    }

    /// Returns the files of the given loans as one snapshot.
    ///
    /// # Errors
    /// A loan has expired.
    pub fn lent(&self, loans: &[u64]) -> Result<TableSnapshot, String> {
        let mut all = TableSnapshot::default();
        for loan in loans {
            all.files.extend_from_slice(&self.loan(*loan)?.files);
        }
        Ok(all)
    }

    fn loan(&self, loan: u64) -> Result<Arc<TableSnapshot>, &'static str> {
        let found = self.loans.lock().get(&loan).map(|loan| loan.found.clone());
        found.ok_or("the loan of these files has expired")
    }

    /// Answers another node's request for files.
    ///
    /// # Errors
    /// Why the files cannot be leased or read.
    pub async fn answer(&self, asked: &str) -> Result<Bytes, String> {
        match serde_json::from_str(asked).map_err(|error| error.to_string())? {
            PartRequest::Part { tenant, table, shard, time_ms } => {
                self.lend(&tenant, &table, ShardId(shard), Duration::from_millis(time_ms)).await
            }
            PartRequest::Read { loan, name, from, to } => {
                let found = self.loan(loan)?;
                let file = found.files.iter().find(|(file, _)| file.name == name);
                let (_, source) = file.ok_or_else(|| format!("{name} is not part of the loan"))?;
                self.read(source, from..to).await
            }
        }
    }
}
