//! Checks whether a replica of a shard agrees with itself: the files of its snapshot, plus the log
//! entries since, must have the same content as memory. Each of the three is counted independently,
//! by metric and hour; `judge` decides which of them is wrong, and where the event counts agree,
//! `contents` compares values and identities. Appends only wait while the state is captured, as
//! for a snapshot.
//!
//! ```text
//! files, as of entry S  +  log, S+1 to A  =  memory, as of entry A
//! ```
//!
//! Windows that were moved to history files are checked in `departed`.

mod departed;
mod in_files;
mod in_memory;
mod judge;
mod recount;

use std::ops::Range;

use bytes::Bytes;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::query::audit::{Difference, Differences, Layer, LayerAudit};
use tallymesh_protocol::time::rfc3339;

pub use in_memory::InMemory;

use super::ShardOptions;
use crate::StorageError;
use crate::files::ShardFiles;
use crate::windows::Opener;
use in_files::InFiles;
use judge::Judge;
use recount::Recount;

/// Maximum number of attempts. If a snapshot is committed during the audit, it deletes the files
/// and log entries that are being read, and the audit starts over.
const ATTEMPTS_MAX: usize = 5;

const LOG_ADVICE: &str = "Nothing is lost: memory has these events. The next snapshot, which was \
                          requested, makes this part of the log unnecessary. Check the disk, and \
                          repeat the audit in a minute.";
const FILES_ADVICE: &str = "Answers are correct, but this copy cannot be loaded when the node \
                            restarts. Check the disk. In a cluster, start the node with an empty \
                            data directory: it gets its copies from the others. On a single node, \
                            restore the file from a backup: a file of this name never changes.";
const HISTORY_ADVICE: &str = "In a cluster this copy is rebuilt from the others automatically, \
                              and they answer meanwhile. Check the disk. On a single node, \
                              queries that need this file fail, and all others are answered: \
                              restore the file from a backup; a file of this name never changes.";

/// A metric, named as in the keys of the shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MetricName {
    pub kind: MetricKind,
    pub tenant: String,
    pub metric: String,
}

/// Number of events, and the wrapping sum of the lower halves of their hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counted {
    events: u64,
    id_sum: u64,
}

impl Counted {
    fn add(&mut self, id: u64) {
        self.events += 1;
        self.id_sum = self.id_sum.wrapping_add(id);
    }

    fn plus(self, other: Self) -> Self {
        Self { events: self.events + other.events, id_sum: self.id_sum.wrapping_add(other.id_sum) }
    }
}

/// Why an audit has no result.
#[derive(Debug, thiserror::Error)]
pub enum Unknown {
    #[error("it was cancelled")]
    Cancelled,
    #[error("the shard has stopped")]
    Stopped,
    #[error("snapshots were written faster than they could be read")]
    Overtaken,
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// A page of the log: commands with their indexes, without gaps. Entries without a command have an
/// empty one.
pub type Page = Vec<(u64, Bytes)>;

/// How to access the data of a replica.
pub struct ShardCopy<'a> {
    pub files: &'a ShardFiles,
    pub options: ShardOptions,
    /// Captures the state in memory. `None` if the shard has stopped.
    pub memory: &'a dyn Fn() -> Option<InMemory>,
    /// Reads a range of log entries from disk, possibly only the first few. The result is empty if
    /// they have been purged.
    pub log: &'a dyn Fn(Range<u64>) -> Result<Page, StorageError>,
    /// Opens history files that are on this machine. Files in the object store are not compared.
    pub history: Opener<'a>,
}

/// Result of auditing one replica. The caller adds the names of node and shard.
#[derive(Debug, Default)]
pub struct CopyAudit {
    pub layers: Vec<LayerAudit>,
    pub differences: Differences,
}

/// Compares the hours that begin in `period` (UTC milliseconds). `period` must start at the
/// beginning of a day.
///
/// # Errors
/// See [`Unknown`]. Damage is reported as a difference, not as an error.
pub fn audit(
    copy: &ShardCopy<'_>,
    period: &Range<i64>,
    should_stop: &dyn Fn() -> bool,
) -> Result<CopyAudit, Unknown> {
    for _ in 0..ATTEMPTS_MAX {
        if let Some(done) = attempt(copy, period, should_stop)? {
            return Ok(done);
        }
    }
    Err(Unknown::Overtaken)
}

/// Makes one attempt at the audit. Returns `None` if a snapshot was committed in the meantime.
fn attempt(
    copy: &ShardCopy<'_>,
    period: &Range<i64>,
    should_stop: &dyn Fn() -> bool,
) -> Result<Option<CopyAudit>, Unknown> {
    let before = copy.files.read_manifest()?;
    let files = match InFiles::read(copy, before.as_deref(), period, should_stop) {
        Err(Unknown::Storage(error)) => Err(error),
        read => Ok(read?),
    };
    let mut memory = (copy.memory)().ok_or(Unknown::Stopped)?;
    let (files, count) = match files {
        Ok((files, count)) => (Ok(files), Some(count)),
        Err(error) => (Err(error), None),
    };
    let from = files.as_ref().ok().and_then(|files| files.next_index);
    let log = read_log(copy, from, memory.applied_index, count, should_stop)?;
    // The log is purged only once the snapshot that covers it is durable, and a snapshot's files
    // are deleted only once the next snapshot is durable.
    let is_whole = files.as_ref().is_ok_and(|files| files.damaged.is_empty()) && log.is_ok();
    if !is_whole && copy.files.read_manifest()? != before {
        return Ok(None);
    }
    let counted = log.as_ref().ok().and_then(|log| log.count.as_ref());
    counted.into_iter().for_each(|log| memory.leave_out(&log.replaced));
    let judge =
        Judge::new(&memory, files.as_ref().ok(), counted, period, copy.history, should_stop)?;
    let from = judge.read_from_ms.map(rfc3339);
    let mut found = CopyAudit { layers: Vec::with_capacity(3), differences: judge.differences };
    let mut differs = |layer, error: &StorageError, advice| {
        found.differences.push(Difference::of_all(layer, error.to_string(), advice))
    };
    found.layers.push(match &log {
        Ok(log) => LayerAudit::compared(
            Layer::Log,
            log.entries,
            log.bytes,
            judge.events_in_log,
            judge.events_since_files,
        ),
        Err(error) => {
            differs(Layer::Log, error, LOG_ADVICE);
            LayerAudit::compared(Layer::Log, 0, 0, None, judge.events_since_files)
        }
    });
    let memory = LayerAudit::compared(
        Layer::Memory,
        judge.hours,
        0,
        Some(judge.events),
        judge.events_expected,
    );
    found.layers.push(LayerAudit { from: from.clone(), ..memory });
    found.layers.push(match &files {
        Ok(files) => {
            files.damaged.iter().for_each(|error| differs(Layer::Warm, error, HISTORY_ADVICE));
            let snapshot = LayerAudit::compared(
                Layer::Snapshot,
                files.files,
                files.bytes,
                judge.events_in_files,
                None,
            );
            LayerAudit { from, ..snapshot }
        }
        Err(error) => {
            differs(Layer::Snapshot, error, FILES_ADVICE);
            LayerAudit::compared(Layer::Snapshot, 0, 0, None, None)
        }
    });
    found.layers.extend(judge.warm);
    Ok(Some(found))
}

/// Result of reading the log.
struct LogRead {
    entries: u64,
    bytes: u64,
    /// `None` if there was no snapshot to start counting from.
    count: Option<Recount>,
}

/// Reads the entries `from..=to`, or all that exist if `from` is `None`.
fn read_log(
    copy: &ShardCopy<'_>,
    from: Option<u64>,
    to: u64,
    mut count: Option<Recount>,
    should_stop: &dyn Fn() -> bool,
) -> Result<Result<LogRead, StorageError>, Unknown> {
    let (mut next, mut is_anywhere) = (from.unwrap_or(0), from.is_none());
    let (mut entries, mut bytes) = (0, 0);
    while next <= to {
        if should_stop() {
            return Err(Unknown::Cancelled);
        }
        let page = match (copy.log)(next..to + 1) {
            Ok(page) => page,
            Err(error) => return Ok(Err(error)),
        };
        let first = page.first().map(|(first, _)| *first);
        if first.is_none() && is_anywhere {
            break;
        }
        if first != Some(next) && !is_anywhere {
            return Ok(Err(StorageError::Invalid(format!(
                "entry {next} is neither in the log nor in the snapshot before it"
            ))));
        }
        is_anywhere = false;
        for (index, command) in page {
            entries += 1;
            bytes += command.len() as u64;
            next = index + 1;
            if let Some(count) = count.as_mut().filter(|_| !command.is_empty())
                && let Err(error) = count.entry(&command)
            {
                return Ok(Err(error));
            }
        }
    }
    count.iter_mut().for_each(Recount::leave_out_replaced);
    Ok(Ok(LogRead { entries, bytes, count }))
}
