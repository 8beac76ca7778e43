//! Deliberate bugs. Each test of the simulation in `chaos-tests` enables one of them, and the
//! simulation must then fail, which proves that it would catch such a bug. They exist only with the
//! feature `planted-bugs`, which only those tests enable; otherwise every
//! [`fail_point!`](crate::fail_point) compiles to nothing.

/// The planted bugs, each named after what the code then does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The log acknowledges an entry before the sync.
    AckBeforeFsync,
    /// The log retries a failed sync and trusts the second result.
    FailedSyncTriedAgain,
    /// The log does not write truncations.
    TruncationNotDurable,
    /// Snapshot files are not synced.
    SnapshotFilesNotSynced,
    /// A snapshot replaces a durable one that is newer.
    OlderSnapshotOverwrites,
    /// Snapshots leave out the deduplication state.
    DedupMissingFromSnapshot,
    /// Snapshots leave out the outcomes of recent requests.
    AnswersMissingFromSnapshot,
    /// New keys are numbered in the order of a hash map.
    HashMapOrder,
    /// A vote is answered without being written.
    VoteNotPersisted,
    /// A vote is answered before it is durable.
    VoteNotAwaited,
    /// Snapshots leave out the members of the group.
    MembershipMissingFromSnapshot,
    /// Entries are applied using the time from the replica's own clock.
    LocalClock,
    /// A replica accepts entries from any leader, whatever its term.
    NoTermCheck,
    /// A leader answers reads without confirming its leadership.
    ReadWithoutBarrier,
    /// A deposed leader acknowledges an entry that was not committed.
    DeposedLeaderAcks,
    /// A replica that may have lost data still votes and stands for election.
    DoubtIgnored,
    /// The outcomes of an entry's parts are returned in the wrong order.
    OutcomesMixedUp,
    /// A retry is sent to another shard.
    RetryToAnotherShard,
}

/// Marks a place where a planted bug takes effect: `fail_point!(VoteNotPersisted => return
/// Ok(()))`. The surrounding code is complete and correct without this line.
#[macro_export]
macro_rules! fail_point {
    ($bug:ident => $action:expr) => {
        if $crate::planted::has($crate::planted::Bug::$bug) {
            $action;
        }
    };
}

/// Whether this build contains the planted bugs.
pub const COMPILED_IN: bool = cfg!(feature = "planted-bugs");

#[cfg(feature = "planted-bugs")]
mod switch {
    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Switches one bug on for this thread, or all bugs off.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.set(bug);
    }

    pub fn has(bug: Bug) -> bool {
        PLANTED.get() == Some(bug)
    }
}

#[cfg(feature = "planted-bugs")]
pub use switch::{has, plant};

#[cfg(not(feature = "planted-bugs"))]
#[inline(always)]
pub const fn has(_bug: Bug) -> bool {
    false
}
