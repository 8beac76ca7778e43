//! A cache of decoded columns of events. Dashboards repeat their queries, and analysts run varying
//! queries over the same few columns. In both cases, decoding Parquet is most of the work.
//!
//! A file's name identifies its content, so an entry is never out of date. A column is cached when
//! a second query reads it: a query that runs only once is faster without the cache, because it can
//! skip parts of files.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::compute::BatchCoalescer;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::arrow::record_batch::RecordBatch;
use datafusion::common::Result;
use datafusion::execution::TaskContext;
use datafusion::physical_plan::execution_plan::reset_plan_states;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{ExecutionPlan, SendableRecordBatchStream};
use futures::{StreamExt, TryStreamExt, stream};
use moka::sync::Cache;
use tallymesh_protocol::sql::File;

use crate::plan::leaf::{Source, leaf};
use crate::table::columns;
use crate::table::read_ahead::Position;
use crate::types::compact;

/// Columns that no query has read for this long are dropped.
const IDLE_TIME_MAX: Duration = Duration::from_secs(600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of columns for which the cache remembers that a query read them.
const SEEN_MAX: u64 = 10_000;
/// How long a read of a column is remembered. After that, a column that did not fit gets another
/// chance.
const SEEN_TIME_MAX: Duration = Duration::from_secs(3_600);
/// Number of rows in a batch. All columns of a file are split at the same rows.
const BATCH_ROWS: usize = 8_192;
/// Estimated size of a decoded value, in bytes.
const VALUE_BYTES: u64 = 24;
/// A scan that selects events by name is estimated to read one in this many events.
const NAMED_SHARE: u64 = 16;
/// The columns of one file may take at most the cache's size divided by this number.
const FILE_SHARE: u64 = 8;

/// The names of the events that are read; `None` for all.
pub type Names = Option<Arc<BTreeSet<String>>>;

/// A column, restricted to the events with certain names.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Column {
    /// Identifies the tenant.
    pub scope: u64,
    pub names: Names,
    pub source: columns::Source,
}

#[derive(Clone, Debug)]
pub struct ColumnCache {
    bytes_max: u64,
    /// The cached batches, by file name and column.
    batches: Cache<(String, Column), Arc<[ArrayRef]>>,
    seen: Cache<Column, Seen>,
}

/// What is known about a column that was read lately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    /// The number of the first query that read it.
    By(u64),
    /// The column did not fit in the cache. Trying again would only waste time.
    TooLarge,
}

fn size(arrays: &[ArrayRef]) -> u64 {
    arrays.iter().map(|array| array.get_array_memory_size() as u64).sum()
}

impl ColumnCache {
    /// Creates the cache, and a task that frees its idle columns.
    pub fn new(bytes_max: u64) -> Self {
        let batches = Cache::builder()
            .max_capacity(bytes_max)
            .weigher(|_, arrays: &Arc<[ArrayRef]>| {
                // A file without matching events has an entry, too, so each entry has a base cost.
                u32::try_from(size(arrays) + 256).unwrap_or(u32::MAX)
            })
            .time_to_idle(IDLE_TIME_MAX)
            .build();
        let swept = batches.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(SWEEP_INTERVAL).await;
                swept.run_pending_tasks();
            }
        });
        let seen = Cache::builder().max_capacity(SEEN_MAX).time_to_live(SEEN_TIME_MAX).build();
        Self { bytes_max, batches, seen }
    }

    /// Whether a query should read these columns through the cache. That is the case if other
    /// queries have read them before and they probably fit.
    pub fn admits(&self, query: u64, columns: &[Column], files: &[File]) -> bool {
        let is_wanted = |column: &&Column| {
            let seen = self.seen.get_with_by_ref(*column, || Seen::By(query));
            seen != Seen::By(query) && seen != Seen::TooLarge
        };
        let wanted = columns.iter().filter(is_wanted).count();
        let share = |column: &Column| column.names.as_ref().map_or(1, |_| NAMED_SHARE);
        let bytes = |file: &File| -> u64 {
            columns.iter().map(|column| file.rows * VALUE_BYTES / share(column)).sum()
        };
        let sizes = || files.iter().map(bytes);
        let fits = self.fits(sizes().max().unwrap_or(0), sizes().sum());
        wanted > 0 && wanted == columns.len() && fits
    }

    /// Whether the cache has room for `of_file` bytes from one file, and `of_scan` bytes from the
    /// whole scan.
    fn fits(&self, of_file: u64, of_scan: u64) -> bool {
        of_file <= self.bytes_max / FILE_SHARE && of_scan <= self.bytes_max
    }

    /// Creates a plan step that reads files through the cache. `read` plans the scan of a single
    /// file.
    ///
    /// # Errors
    /// Returns any error from `read`.
    pub fn scan(
        &self,
        about: About,
        columns: Vec<Column>,
        files: &[File],
        partitions: usize,
        read: impl Fn(&File) -> Result<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let mut parts = vec![Vec::new(); partitions.clamp(1, files.len().max(1))];
        let mut turns: Vec<(usize, &File)> = {
            let mut by_size: Vec<&File> = files.iter().collect();
            by_size.sort_by_key(|file| std::cmp::Reverse(file.rows));
            by_size.into_iter().enumerate().collect()
        };
        // Partitions get files of all sizes, but read them in the order in which they are fetched.
        turns.sort_by_cached_key(|(_, file)| Position::of(file));
        let mut bytes = 0;
        for (turn, file) in turns {
            let cached = |column: &Column| self.batches.get(&(file.name.clone(), column.clone()));
            let part = match columns.iter().map(cached).collect::<Option<Vec<_>>>() {
                Some(columns) => {
                    bytes += columns.iter().map(|arrays| size(arrays)).sum::<u64>();
                    Part::Cached(columns)
                }
                None => Part::Read(file.name.clone(), read(file)?),
            };
            let at = turn % parts.len();
            parts[at].push(part);
        }
        let schema = about.schema.clone();
        let (cache, columns, bytes) = (self.clone(), columns.into(), Arc::new(bytes.into()));
        Ok(leaf(CachedScan { cache, about, columns, parts, bytes }, schema))
    }
}

/// What is known about a scan as a whole.
#[derive(Debug)]
pub struct About {
    pub table: String,
    pub schema: SchemaRef,
    /// The rows of all files.
    pub rows: usize,
}

/// One file of a scan.
#[derive(Clone, Debug)]
enum Part {
    /// The batches of each column.
    Cached(Vec<Arc<[ArrayRef]>>),
    /// The name of the file, and its scan.
    Read(String, Arc<dyn ExecutionPlan>),
}

#[derive(Debug)]
pub struct CachedScan {
    cache: ColumnCache,
    pub about: About,
    columns: Arc<[Column]>,
    /// The files to read, grouped by partition.
    parts: Vec<Vec<Part>>,
    /// Size of the columns that are decoded so far.
    bytes: Arc<AtomicU64>,
}

impl fmt::Display for CachedScan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = || self.parts.iter().flatten();
        let cached = parts().filter(|part| matches!(part, Part::Cached(_))).count();
        let (About { table, schema, .. }, files) = (&self.about, parts().count());
        let columns: Vec<&str> = schema.fields().iter().map(|field| &field.name()[..]).collect();
        let columns = columns.join(", ");
        write!(f, "Read {table}: {files} files, {cached} of them from memory; columns {columns}")
    }
}

impl Source for CachedScan {
    fn partitions(&self) -> usize {
        self.parts.len()
    }

    fn estimated_rows(&self) -> Option<usize> {
        Some(self.about.rows)
    }

    fn rows(
        &self,
        schema: SchemaRef,
        partition: usize,
        context: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let (cache, columns, own) = (self.cache.clone(), self.columns.clone(), schema.clone());
        let of_scan = self.bytes.clone();
        let of_part = move |part: Part| -> Result<_> {
            Ok(match part {
                Part::Cached(columns) => {
                    let (schema, batches) =
                        (own.clone(), columns.first().map_or(0, |one| one.len()));
                    let batch = move |at: usize| {
                        let arrays = columns.iter().filter_map(|column| column.get(at).cloned());
                        Ok(RecordBatch::try_new(schema.clone(), arrays.collect())?)
                    };
                    stream::iter((0..batches).map(batch)).boxed()
                }
                Part::Read(file, scan) => {
                    let filler = Filler {
                        cache: cache.clone(),
                        file,
                        columns: columns.clone(),
                        // A recursive query runs a scan many times. Unless it is reset, it has no
                        // rows the second time.
                        input: Some(reset_plan_states(scan)?.execute(0, context.clone())?),
                        batches: BatchCoalescer::new(own.clone(), BATCH_ROWS),
                        read: Some(Vec::new()),
                        of_file: 0,
                        of_scan: of_scan.clone(),
                    };
                    stream::try_unfold(filler, Filler::next).boxed()
                }
            })
        };
        let parts = self.parts.get(partition).cloned().unwrap_or_default();
        // Nothing here ever waits, so yield explicitly. Otherwise other queries and fragments would
        // not get the thread.
        let batches = stream::iter(parts).map(of_part).try_flatten().then(|batch| async {
            tokio::task::yield_now().await;
            batch
        });
        Ok(Box::pin(RecordBatchStreamAdapter::new(schema, batches)))
    }
}

/// Passes on the rows of a file, and caches them once the whole file has been read.
struct Filler {
    cache: ColumnCache,
    file: String,
    columns: Arc<[Column]>,
    /// `None` once the stream has ended.
    input: Option<SendableRecordBatchStream>,
    batches: BatchCoalescer,
    /// The batches so far; `None` once they are too large to be cached.
    read: Option<Vec<RecordBatch>>,
    /// Number of bytes decoded from this file so far.
    of_file: u64,
    of_scan: Arc<AtomicU64>,
}

impl Filler {
    fn keep(&mut self, batch: &RecordBatch) {
        let Some(read) = &mut self.read else { return };
        let bytes = size(batch.columns());
        self.of_file += bytes;
        if self.cache.fits(self.of_file, self.of_scan.fetch_add(bytes, Ordering::Relaxed) + bytes) {
            return read.push(batch.clone());
        }
        self.read = None;
        for column in self.columns.iter() {
            self.cache.seen.insert(column.clone(), Seen::TooLarge);
        }
    }

    async fn next(mut self) -> Result<Option<(RecordBatch, Self)>> {
        loop {
            if let Some(batch) = self.batches.next_completed_batch() {
                let batch = compact(batch)?;
                self.keep(&batch);
                return Ok(Some((batch, self)));
            }
            let Some(input) = &mut self.input else { break };
            match input.next().await {
                Some(batch) => self.batches.push_batch(batch?)?,
                None => {
                    self.input = None;
                    self.batches.finish_buffered_batch()?;
                }
            }
        }
        if let Some(read) = &self.read {
            for (at, column) in self.columns.iter().enumerate() {
                let arrays = read.iter().map(|batch| batch.column(at).clone()).collect();
                self.cache.batches.insert((self.file.clone(), column.clone()), arrays);
            }
        }
        Ok(None)
    }
}
