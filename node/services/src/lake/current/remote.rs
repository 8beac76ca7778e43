//! Reads shards that have no replica on this node. A node with a replica leases its files to this
//! node for the duration of the query.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::sql::deleted::DeletedIn;
use tallymesh_protocol::tenant::Tenant;
use tokio::time::Instant;

use super::{Current, DeletedByFile, FileSource, TableSnapshot, being_rewritten};
use crate::config::tables::TableName;

/// Timeout for one chunk of a file.
const SENT_WITHIN: Duration = Duration::from_secs(30);
/// Maximum chunk size in bytes, and maximum number of concurrent reads. Replication uses the same
/// connections, and is refused when too much is queued on them.
const SENT_BYTES_MAX: u64 = 4 << 20;
pub const REMOTE_READS_MAX: usize = 4;
/// Maximum number of files that one answer lists, with about 300 bytes each.
const LISTED_FILES_MAX: usize = 10_000;
/// Maximum time for which files are lent.
const LENT_TIME_MAX: Duration = Duration::from_secs(3_600);

/// A request between nodes.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum PartRequest {
    /// Answered with a [`Part`].
    Part {
        tenant: String,
        table: String,
        shard: u16,
        time_ms: u64,
        /// Whether the sender asks for further files. Older builds expect all in the first answer.
        #[serde(default)]
        in_pages: bool,
        /// Whether the sender knows [`Part::deleted`]. Older builds would return those rows.
        #[serde(default)]
        skips_deleted: bool,
    },
    /// Answered with a [`Part`] that lists the files from this position on.
    More { loan: u64, from: usize },
    /// Answered with the bytes themselves.
    Read { loan: u64, name: String, from: u64, to: u64 },
}

#[derive(Serialize, Deserialize)]
struct Part {
    loan: u64,
    files: Vec<HistoryFile>,
    /// Older builds lend no files with deleted rows.
    #[serde(default)]
    deleted: Vec<DeletedIn>,
    watermark_ms: Option<i64>,
    /// Whether the loan has more files after these.
    #[serde(default)]
    has_more: bool,
}

impl Part {
    /// Encodes at most `files_max` files of a loan, from a position on.
    fn page(
        loan: u64,
        found: &TableSnapshot,
        from: usize,
        files_max: usize,
    ) -> Result<Bytes, String> {
        let mut rest = found.files.iter().skip(from);
        let files: Vec<_> = rest.by_ref().take(files_max).map(|(file, _)| file.clone()).collect();
        let (deleted, has_more) = (found.deleted.pack(&files), rest.next().is_some());
        let part = Self { loan, files, deleted, watermark_ms: found.watermark_ms, has_more };
        serde_json::to_vec(&part).map(Bytes::from).map_err(|error| error.to_string())
    }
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
            in_pages: true,
            skips_deleted: true,
        };
        let Part { loan, mut files, deleted: first, watermark_ms, mut has_more } =
            self.ask_for_part(member, shard, &asked, until).await?;
        let mut deleted = DeletedByFile::default();
        deleted.unpack(&files, &first);
        while has_more {
            let asked = PartRequest::More { loan, from: files.len() };
            let more = self.ask_for_part(member, shard, &asked, until).await?;
            deleted.unpack(&more.files, &more.deleted);
            files.extend(more.files);
            has_more = more.has_more;
        }
        let there = |file: HistoryFile| {
            let source = FileSource::Remote { member, loan, name: file.name.clone() };
            (file, source)
        };
        Ok(TableSnapshot::of_shard(files.into_iter().map(there).collect(), deleted, watermark_ms))
    }

    async fn ask_for_part(
        &self,
        member: u64,
        shard: ShardId,
        asked: &PartRequest,
        until: Instant,
    ) -> Result<Part, String> {
        let left = until.saturating_duration_since(Instant::now());
        let asked = serde_json::to_string(asked).unwrap_or_default();
        let answer = self.router.ask_for_tables(member, asked, left).await;
        let answer = answer
            .map_err(|why| format!("a node with shard {shard} does not share its files: {why}"))?;
        serde_json::from_slice(&answer).map_err(|error| error.to_string())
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
        files_max: usize,
        skips_deleted: bool,
    ) -> Result<Bytes, String> {
        let name = TableName::new(&Tenant::new(tenant), table)
            .ok_or_else(|| format!("there is no table {table}"))?;
        let since = Instant::now();
        let until = since + time.min(LENT_TIME_MAX);
        let found =
            self.local_shard(&name, shard, since, until).await.map_err(|problem| problem.detail)?;
        if !skips_deleted && !found.deleted.is_empty() {
            return Err(being_rewritten(&name));
        }
        let loan = self.next();
        let part = Part::page(loan, &found, 0, files_max);
        self.loans.lock().insert(loan, Loan { until, found });
        part
    }

    /// Returns the files of the given loans as one snapshot.
    ///
    /// # Errors
    /// A loan has expired.
    pub fn lent(&self, loans: &[u64]) -> Result<TableSnapshot, String> {
        let mut all = TableSnapshot::default();
        for loan in loans {
            let lent = self.loan(*loan)?;
            all.files.extend_from_slice(&lent.files);
            all.deleted.extend(&lent.deleted);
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
            PartRequest::Part { tenant, table, shard, time_ms, in_pages, skips_deleted } => {
                let files_max = if in_pages { LISTED_FILES_MAX } else { usize::MAX };
                let time = Duration::from_millis(time_ms);
                self.lend(&tenant, &table, ShardId(shard), time, files_max, skips_deleted).await
            }
            PartRequest::More { loan, from } => {
                let found = self.loan(loan)?;
                Part::page(loan, &found, from, LISTED_FILES_MAX)
            }
            PartRequest::Read { loan, name, from, to } => {
                let found = self.loan(loan)?;
                let source = found
                    .source_of(&name)
                    .ok_or_else(|| format!("{name} is not part of the loan"))?;
                self.read(source, from..to).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::sql::deleted::DeletedRows;
    use tallymesh_protocol::time::Grain;

    use super::*;

    #[test]
    fn the_files_of_a_loan_are_listed_in_pages_unless_the_other_build_is_older() {
        let file = |events: u64| {
            let file = HistoryFile {
                tenant: "default".to_owned(),
                grain: Grain::Day,
                from_ms: 0,
                to_ms: 1,
                name: events.to_string(),
                bytes: 1,
                sha256: String::new(),
                windows: 1,
                events,
                merges: 0,
                arrived_ms: None,
            };
            (file, FileSource::Remote { member: 1, loan: 1, name: events.to_string() })
        };
        let (mut deleted, rows) = (DeletedByFile::default(), DeletedRows::Windows(Vec::new()));
        deleted.unpack(&[file(3).0], &[DeletedIn { files: vec![0], rows: rows.into() }]);
        let found = TableSnapshot::of_shard((0..4).map(file).collect(), deleted, None);
        let page = |from: usize| {
            let bytes = Part::page(7, &found, from, 2).expect("encodes");
            let part: Part = serde_json::from_slice(&bytes).expect("decodes");
            let deleted = Vec::from_iter(part.deleted.into_iter().flat_map(|of| of.files));
            (Vec::from_iter(part.files.iter().map(|file| file.events)), deleted, part.has_more)
        };
        assert_eq!([page(0), page(2)], [(vec![0, 1], vec![], true), (vec![2, 3], vec![1], false)]);

        let asked = r#"{"part":{"tenant":"default","table":"events","shard":0,"time_ms":1}}"#;
        let asked: PartRequest = serde_json::from_str(asked).expect("decodes");
        assert!(matches!(asked, PartRequest::Part { in_pages: false, .. }));
        let answer = r#"{"loan":7,"files":[],"watermark_ms":null}"#;
        assert!(!serde_json::from_str::<Part>(answer).expect("decodes").has_more);
    }
}
