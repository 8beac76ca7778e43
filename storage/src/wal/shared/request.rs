//! The requests that callers make to the write-ahead log. Checks whether a request is valid, and
//! applies it to the state in memory at once, before it is written.

use bytes::Bytes;

use super::index::{GroupIndex, Slot};
use crate::StorageError;
use crate::wal::format::{NO_INDEX, Place, record_bytes};
use crate::wal::{Done, LogEntry, RECORD_BYTES_MAX, SMALL_BYTES_MAX};

pub(in crate::wal) enum Op {
    Append(Vec<LogEntry>),
    Truncate {
        from: u64,
    },
    Purge {
        upto: u64,
        meta: Bytes,
    },
    Forget,
    /// Truncates the log at `from` and appends the same entries again, atomically.
    Carry {
        from: u64,
        entries: Vec<LogEntry>,
        /// Where the group's last entry was before they were read.
        end: Place,
    },
    Vote(Bytes),
    Meta(Bytes),
    /// Nothing has to be written, but the callback is still called in order.
    Nothing,
}

impl Op {
    pub fn records(&self) -> usize {
        match self {
            Self::Append(entries) => entries.len(),
            Self::Carry { entries, .. } => 1 + entries.len(),
            Self::Nothing => 0,
            _ => 1,
        }
    }

    pub fn bytes(&self) -> usize {
        match self {
            Self::Append(entries) => {
                entries.iter().map(|e| record_bytes(e.meta.len(), e.body.len())).sum()
            }
            Self::Purge { meta: small, .. } | Self::Vote(small) | Self::Meta(small) => {
                record_bytes(small.len(), 0)
            }
            Self::Truncate { .. } | Self::Forget => record_bytes(0, 0),
            // Carried entries have their own limit, and must not make the queue refuse others.
            Self::Carry { .. } | Self::Nothing => 0,
        }
    }
}

pub(in crate::wal) struct Request {
    pub group: u16,
    /// Sequence number of the request's first record within its group.
    pub sequence: u32,
    pub op: Op,
    pub bytes: usize,
    pub answer: Answer,
}

/// Calls the callback of a request exactly once, even if the request is dropped by a writer that
/// panics.
pub(in crate::wal) struct Answer(Option<Done>);

impl Answer {
    pub fn new(done: Done) -> Self {
        Self(Some(done))
    }

    pub fn tell(mut self, result: Result<(), StorageError>) {
        if let Some(done) = self.0.take() {
            done(result);
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            // A second panic during unwinding would abort the process.
            let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                done(Err(StorageError::WriterLost))
            }));
        }
    }
}

/// Validates a request, and turns it into a no-op if it would have no effect.
pub(super) fn check(index: &GroupIndex, group: u16, op: Op) -> Result<Op, StorageError> {
    let refuse = |detail: String| Err(StorageError::Invalid(format!("group {group}: {detail}")));
    match &op {
        Op::Append(entries) => {
            let mut next = index.next_index();
            for entry in entries {
                if let Some(next) = next.filter(|&next| next != entry.index) {
                    return refuse(format!(
                        "entry {} appended where {next} comes next",
                        entry.index
                    ));
                }
                let bytes = record_bytes(entry.meta.len(), entry.body.len());
                if bytes > RECORD_BYTES_MAX {
                    return refuse(format!(
                        "entry {} takes {bytes} bytes, at most {RECORD_BYTES_MAX}",
                        entry.index
                    ));
                }
                next = Some(entry.index.wrapping_add(1));
            }
            Ok(if entries.is_empty() { Op::Nothing } else { op })
        }
        Op::Truncate { from } => match (&index.purged, index.entries()) {
            (Some((upto, _)), _) if from <= upto => {
                refuse(format!("truncated from {from}, but entries up to {upto} are purged"))
            }
            (_, Some((_, last))) if *from <= last => Ok(op),
            _ => Ok(Op::Nothing),
        },
        // Entries only change at the ends of a log, so all between are still those that were read.
        Op::Carry { from, end, .. } if index.slot(*from).is_none() || index.end() != Some(*end) => {
            Ok(Op::Nothing)
        }
        Op::Purge { upto: NO_INDEX, .. } => refuse(format!("no entry has the index {NO_INDEX}")),
        Op::Forget if index.entries().is_none() && index.purged.is_none() => Ok(Op::Nothing),
        Op::Purge { upto, .. }
            if index.purged.as_ref().is_some_and(|(purged, _)| upto <= purged) =>
        {
            Ok(Op::Nothing)
        }
        Op::Purge { meta: small, .. } | Op::Vote(small) | Op::Meta(small)
            if small.len() > SMALL_BYTES_MAX =>
        {
            refuse(format!(
                "a vote, purge mark or meta of {} bytes, at most {SMALL_BYTES_MAX}",
                small.len()
            ))
        }
        _ => Ok(op),
    }
}

/// Updates the state that reads see.
pub(super) fn take_effect(index: &mut GroupIndex, sequence: u32, op: &Op) {
    match op {
        Op::Append(entries) => append(index, sequence, entries),
        Op::Carry { from, entries, .. } => {
            index.truncate(*from);
            append(index, sequence.wrapping_add(1), entries);
        }
        Op::Truncate { from } => index.truncate(*from),
        Op::Purge { upto, meta } => index.purge(*upto, meta.clone()),
        Op::Forget => index.forget(),
        Op::Vote(vote) => index.vote = Some(vote.clone()),
        Op::Meta(meta) => index.meta = Some(meta.clone()),
        Op::Nothing => {}
    }
}

fn append(index: &mut GroupIndex, first_sequence: u32, entries: &[LogEntry]) {
    for (entry, nth) in entries.iter().zip(0_u32..) {
        let sequence = first_sequence.wrapping_add(nth);
        let len = record_bytes(entry.meta.len(), entry.body.len()) as u32;
        let kept = Some((entry.meta.clone(), entry.body.clone()));
        index.append(entry.index, Slot { sequence, len, place: None, kept });
    }
}
