//! History files: windows and raw events that were moved out of the memory of a shard, and the log
//! entries that manage them.

mod lost_times;

pub use lost_times::LostTimes;
use serde::{Deserialize, Serialize};

use super::log_format::{
    FORMAT_EARLY, FORMAT_HISTORY, FORMAT_JOURNEYS, FORMAT_LOST, FORMAT_OWN_RETENTION, FORMAT_RAW,
    FORMAT_REPAIR, FORMAT_STAGED,
};
use crate::retention::OwnRetention;
use crate::time::Grain;

/// Maximum number of partitions that one entry can move.
pub const LEAVING_PARTITIONS_MAX: usize = 4_096;
/// Maximum total size of the files in one entry, in bytes. A log entry has room for twice as much.
pub const ENTRY_FILES_BYTES_MAX: usize = crate::limits::ENTRY_BYTES_MAX / 2;

/// Describes an immutable file of windows of one shard, tenant, grain and month, with everything
/// that a reader must know before opening it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HistoryFile {
    pub tenant: String,
    pub grain: Grain,
    /// Range of the window starts, UTC milliseconds. The end is exclusive.
    pub from_ms: i64,
    pub to_ms: i64,
    /// Path in the object store, relative to the cluster's prefix.
    pub name: String,
    pub bytes: u64,
    /// SHA-256 of the file, in hexadecimal.
    pub sha256: String,
    pub windows: u64,
    pub events: u64,
    /// Number of times that its windows or events were merged from several files. The greatest
    /// value also marks a file that is never merged again ([`Move::KeepApart`]).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub merges: u8,
    /// Arrival time of the last event, in UTC milliseconds. Only set for files of raw events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrived_ms: Option<i64>,
}

impl HistoryFile {
    /// Whether the file contains raw events instead of windows.
    pub fn is_raw(&self) -> bool {
        self.arrived_ms.is_some()
    }

    /// The log index at which the file's content was read, from its name (`shard-index-mark`). It
    /// has nothing of later entries, and the files of a shard's later moves have higher indexes.
    pub fn log_index(&self) -> Option<u64> {
        self.name.rsplit('/').next()?.split('-').nth(1)?.parse().ok()
    }
}

fn is_zero(merges: &u8) -> bool {
    *merges == 0
}

/// The first blocks of a partition, which are being moved from memory to history files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeavingBlocks {
    /// Start of the partition, UTC milliseconds.
    pub start_ms: i64,
    pub blocks: u32,
    /// Fingerprint of the blocks, to detect that they have changed.
    pub digest: u64,
    /// Whether the blocks leave even if later ones of the partition are not rolled up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_early: bool,
    /// If set, only the windows of keys with a lower id leave, and the others stay in the blocks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys_below: Option<u32>,
}

/// Identifies a metric, such as one with a shorter retention than others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OfMetric {
    pub tenant: String,
    pub metric: String,
    pub is_defined: bool,
}

/// What an entry does. The contents of its files follow the entry, in the same order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Move {
    /// Replaces blocks in memory by these files.
    Leave { grain: Grain, blocks: Vec<LeavingBlocks>, files: Vec<HistoryFile> },
    /// Rolls up the next blocks of a partition before it is closed, so that they can leave memory.
    RollUp { grain: Grain, start_ms: i64 },
    /// Replaces several files of windows, or of raw events, by a merged one.
    Merge { names: Vec<String>, file: HistoryFile },
    /// Records that merging these files of windows gave one that is too large for an entry, so that
    /// no leader tries it again.
    KeepApart { names: Vec<String> },
    /// Records that a file is in the object store that all nodes share. Replicas can delete their
    /// copy.
    Store {
        name: String,
        /// Storage class, if the file was given one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        class: Option<String>,
    },
    /// Deletes windows of a grain before the end of their retention, because the disk is full.
    #[serde(rename = "give_up")]
    EvictWindows { grain: Grain, before_ms: i64 },
    /// Removes unused keys, so that their ids can be reused. This takes two entries: an empty list
    /// starts recording which keys are used; the next list ends the recording, and its keys are
    /// removed unless they were used in between.
    Forget { keys: Vec<u32> },
    /// Replaces the raw events with numbers less than `below` by these files. Events that were
    /// deleted or have expired are left out.
    LeaveRaw { below: u64, files: Vec<HistoryFile> },
    /// Deletes raw events that arrived before this time, because the disk is full.
    #[serde(rename = "give_up_raw")]
    EvictRaw { before_ms: i64 },
    /// Deletes windows of metrics whose retention override has expired. Affects the windows of
    /// `grain` in partitions that end by `before_ms`.
    Expire { grain: Grain, before_ms: i64, metrics: Vec<OfMetric> },
    /// Sets the retention of raw events by name and tenant.
    KeepRaw { own: OwnRetention },
    /// Replaces a file by one without deleted or expired data. `None` if nothing remains.
    Rewrite { name: String, file: Option<HistoryFile> },
    /// Abandons an unreadable file of raw events: either the history file `name`, or all events
    /// numbered below `below` that are in no history file.
    LoseRaw {
        name: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        below: Option<u64>,
        /// Arrival of the last of these events, UTC milliseconds. Raw events before it are
        /// incomplete from now on.
        arrived_ms: i64,
    },
    /// Replaces lost files of windows by what could be rebuilt from the next finer grain. If that
    /// has another number of events, their times are incomplete from now on.
    ReplaceLost {
        names: Vec<String>,
        /// Staged files that count from now on, beside `file`. All others are dropped.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        staged: Vec<String>,
        file: Option<HistoryFile>,
    },
    /// Adds a rebuilt file that nothing reads until [`Self::ReplaceLost`] names it. So lost files
    /// are replaced at one log index, although what replaces them needs many entries.
    Stage { file: HistoryFile },
    /// Drops the staged files of a repair that did not finish.
    DropStaged,
    /// Gives a file that is not in the store its content again, after all replicas have lost it.
    PutBack { file: HistoryFile },
}

/// A history entry. It has no effect if another history entry was applied after it was created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// Sequence number of the entry: the number of history entries before it.
    pub number: u64,
    pub what: Move,
}

impl Move {
    /// Returns the files whose contents follow the entry.
    pub fn files(&self) -> &[HistoryFile] {
        match self {
            Self::Leave { files, .. } | Self::LeaveRaw { files, .. } => files,
            Self::Merge { file, .. } | Self::Stage { file } | Self::PutBack { file } => {
                std::slice::from_ref(file)
            }
            Self::Rewrite { file, .. } | Self::ReplaceLost { file, .. } => file.as_slice(),
            Self::Store { .. }
            | Self::RollUp { .. }
            | Self::KeepApart { .. }
            | Self::EvictWindows { .. }
            | Self::Forget { .. }
            | Self::EvictRaw { .. }
            | Self::Expire { .. }
            | Self::KeepRaw { .. }
            | Self::LoseRaw { .. }
            | Self::DropStaged => &[],
        }
    }

    /// The first log format that supports this entry.
    pub fn format(&self) -> u16 {
        match self {
            Self::LeaveRaw { .. } | Self::EvictRaw { .. } => FORMAT_RAW,
            Self::Expire { .. } | Self::KeepRaw { .. } | Self::Rewrite { .. } => {
                FORMAT_OWN_RETENTION
            }
            Self::LoseRaw { .. } => FORMAT_LOST,
            Self::ReplaceLost { staged, .. } if staged.is_empty() => FORMAT_REPAIR,
            Self::ReplaceLost { .. }
            | Self::Stage { .. }
            | Self::DropStaged
            | Self::PutBack { .. } => FORMAT_STAGED,
            // An older build would look for the names among windows, and keep the small files.
            Self::Merge { file, .. } if file.is_raw() => FORMAT_JOURNEYS,
            Self::RollUp { .. } | Self::KeepApart { .. } => FORMAT_EARLY,
            // An older build would drop the windows that the others keep.
            Self::Leave { blocks, .. } if blocks.iter().any(|of| of.keys_below.is_some()) => {
                FORMAT_EARLY
            }
            // An older build might keep the blocks that the others drop.
            Self::Leave { blocks, .. } if blocks.iter().any(|of| of.is_early) => FORMAT_EARLY,
            _ => FORMAT_HISTORY,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_newer_moves_need_a_newer_format() {
        let of = |what: Move, format, text: &str| {
            assert_eq!(serde_json::to_string(&what).expect("writes"), text);
            assert_eq!(serde_json::from_str::<Move>(text).expect("reads"), what);
            assert_eq!(what.format(), format);
        };
        let leave = |is_early, keys_below| Move::Leave {
            grain: Grain::Hour,
            blocks: vec![LeavingBlocks { start_ms: 0, blocks: 1, digest: 2, is_early, keys_below }],
            files: Vec::new(),
        };
        let head = r#"{"leave":{"grain":"1h","blocks":[{"start_ms":0,"blocks":1,"digest":2"#;
        of(leave(false, None), 6, &[head, r#"}],"files":[]}}"#].concat());
        of(leave(true, None), 22, &[head, r#","is_early":true}],"files":[]}}"#].concat());
        of(leave(false, Some(3)), 22, &[head, r#","keys_below":3}],"files":[]}}"#].concat());
        of(Move::KeepApart { names: vec!["a".into()] }, 22, r#"{"keep_apart":{"names":["a"]}}"#);
        let lost = |staged| Move::ReplaceLost { names: vec!["a".into()], staged, file: None };
        of(lost(Vec::new()), 28, r#"{"replace_lost":{"names":["a"],"file":null}}"#);
        let text = r#"{"replace_lost":{"names":["a"],"staged":["b"],"file":null}}"#;
        of(lost(vec!["b".into()]), 30, text);
        of(Move::DropStaged, 30, r#""drop_staged""#);
        let roll_up = Move::RollUp { grain: Grain::Hour, start_ms: 0 };
        of(roll_up, 22, r#"{"roll_up":{"grain":"1h","start_ms":0}}"#);
    }

    #[test]
    fn a_lost_file_is_read_as_the_first_build_wrote_it() {
        let of = |below, text: &str| {
            let entry = HistoryEntry {
                number: 7,
                what: Move::LoseRaw { name: "a".into(), below, arrived_ms: 5 },
            };
            assert_eq!(serde_json::to_string(&entry).expect("writes"), text);
            assert_eq!(serde_json::from_str::<HistoryEntry>(text).expect("reads"), entry);
            assert_eq!(
                entry.what.format(),
                18,
                "a build that does not know it would keep the file"
            );
        };
        of(None, r#"{"number":7,"what":{"lose_raw":{"name":"a","arrived_ms":5}}}"#);
        of(Some(9), r#"{"number":7,"what":{"lose_raw":{"name":"a","below":9,"arrived_ms":5}}}"#);
    }
}
