//! Why a replica stopped, and whether it may be opened again.

use std::fmt::Display;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::limits::SHARDS_MAX;
use tallymesh_storage::StorageError;
use tallymesh_supervision::Failures;
use tokio::time::Instant;

use crate::replicator::ReplicatorError;

/// The reason given for rejecting a command if no stop reason was recorded.
pub(super) const ENDED: &str = "its log has ended";

/// Why a shard or the metadata group stopped. Only the first reason is recorded. Each opened
/// replica has its own; clones share it.
#[derive(Clone, Debug)]
pub struct StopReason {
    shard: ShardId,
    /// Number of restarts since the node started.
    restarts: u32,
    /// Failures of the previous replicas of this shard.
    failures: Failures,
    began: Instant,
    /// The entry at which a previous replica panicked.
    panicked_at: Option<u64>,
    /// Why the previous replica stopped.
    previous: Option<String>,
    stopped: Arc<OnceLock<Stopped>>,
}

#[derive(Debug)]
struct Stopped {
    why: String,
    cause: Cause,
    at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// Its actor panicked, or openraft ended it.
    Crash,
    Obstacle,
    /// The failure was in the log that all shards share, and not in this replica.
    WriterLost,
    /// Applying this entry panicked.
    Panic(u64),
    /// Applying this entry panicked again after a restart.
    RepeatedPanic(u64),
    /// Its files are at fault, so a snapshot of another replica may mend it.
    Damage,
    /// Anything else that reopening would not mend.
    Fatal,
}

impl Cause {
    /// Whether the replica may restart, because the data on disk is intact as far as is known.
    fn may_restart(self) -> bool {
        match self {
            Self::Crash | Self::Obstacle | Self::WriterLost | Self::Panic(_) => true,
            Self::RepeatedPanic(_) | Self::Damage | Self::Fatal => false,
        }
    }
}

impl StopReason {
    pub fn new(shard: ShardId) -> Self {
        let (failures, began) = (Failures::default(), Instant::now());
        Self {
            shard,
            restarts: 0,
            failures,
            began,
            panicked_at: None,
            previous: None,
            stopped: Arc::default(),
        }
    }

    /// Creates the stop reason for the next replica of this shard.
    pub fn next(&self) -> Self {
        Self {
            restarts: self.restarts + u32::from(self.may_restart()),
            failures: self.failures(),
            began: Instant::now(),
            panicked_at: self.entry().or(self.panicked_at),
            previous: self.last(),
            stopped: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns the consecutive failures, including the one that stopped this replica. A lost log
    /// writer does not count as a failure of the shard.
    fn failures(&self) -> Failures {
        let stopped = self.stopped.get().filter(|stopped| stopped.cause != Cause::WriterLost);
        stopped.map_or(self.failures, |stopped| {
            self.failures.after_run(stopped.at.saturating_duration_since(self.began))
        })
    }

    /// Returns the number of consecutive failures, for operators. It is 0 once the replica has run
    /// without failure for a while.
    pub fn consecutive_failures(&self) -> u32 {
        let running = if self.is_set() { Duration::ZERO } else { self.began.elapsed() };
        self.failures().count_while_running(running)
    }

    /// Whether the replica may be opened again now. The pause grows with each failure in a row.
    pub fn is_due(&self) -> bool {
        self.stopped.get().is_none_or(|stopped| {
            stopped.cause == Cause::WriterLost
                || stopped.at.elapsed() >= self.failures().restart_delay()
        })
    }

    /// Stops the replica for good. Logged as an error, because the operator needs to know the file
    /// and the offset.
    pub fn set(&self, error: &dyn Display) {
        self.note(Cause::Fatal, error);
    }

    /// Like [`Self::set`], because its files cannot be read.
    pub fn set_damaged(&self, error: &dyn Display) {
        self.note(Cause::Damage, error);
    }

    /// Stops the replica until the next attempt: it met an obstacle, but its data is intact.
    pub fn set_temporary(&self, error: &dyn Display) {
        self.note(Cause::Obstacle, error);
    }

    /// Calls [`Self::set_temporary`] if the error is an obstacle. Later reasons are then ignored.
    pub fn set_if_obstacle(&self, error: &StorageError) {
        if error.obstacle().is_some() {
            self.set_temporary(error);
        }
    }

    /// Like [`Self::set`]. But after an obstacle, or if only the log's writer was lost, the replica
    /// may restart, because the files are as intact as after a crash.
    pub fn set_by_storage(&self, error: &StorageError) {
        let cause = match error {
            StorageError::WriterLost => Cause::WriterLost,
            _ if error.obstacle().is_some() => Cause::Obstacle,
            _ if error.is_damage() => Cause::Damage,
            _ => Cause::Fatal,
        };
        self.note(cause, error);
    }

    pub fn actor_panicked(&self) {
        self.note(Cause::Crash, &"its actor panicked");
    }

    /// Records that openraft ended the group without a fault of the disk or the state.
    pub fn ended_by_itself(&self, error: &dyn Display) {
        self.note(Cause::Crash, error);
    }

    /// Records that applying an entry panicked. The replica restarts once. If the same entry panics
    /// again, the replica stays stopped, because the entry would panic every time.
    pub fn entry_panicked(&self, entry: u64) {
        let (cause, again) = if self.panicked_at == Some(entry) {
            (Cause::RepeatedPanic(entry), ", and again after a restart: it stays stopped")
        } else {
            (Cause::Panic(entry), "")
        };
        self.note(cause, &format!("applying entry {entry} panicked{again}"));
    }

    fn cause(&self) -> Option<Cause> {
        self.stopped.get().map(|stopped| stopped.cause)
    }

    fn note(&self, cause: Cause, why: &dyn Display) {
        let why = why.to_string();
        if self.stopped.set(Stopped { why: why.clone(), cause, at: Instant::now() }).is_err() {
            return;
        }
        let then = if cause.may_restart() { ", and will restart" } else { "" };
        // The metadata group has a number beyond those of the shards.
        if usize::from(self.shard.0) < SHARDS_MAX {
            tracing::error!(shard = self.shard.0, error = why, "shard stopped{then}");
        } else {
            tracing::error!(error = why, "replica of the metadata group stopped{then}");
        }
    }

    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn restarts(&self) -> u32 {
        self.restarts
    }

    pub fn is_set(&self) -> bool {
        self.stopped.get().is_some()
    }

    pub fn get(&self) -> Option<String> {
        self.stopped.get().map(|stopped| stopped.why.clone())
    }

    /// Returns why the replica stopped or, if it has not, why the previous one did.
    pub fn last(&self) -> Option<String> {
        self.get().or_else(|| self.previous.clone())
    }

    /// Whether the replica has stopped and may be opened again.
    pub fn may_restart(&self) -> bool {
        self.cause().is_some_and(Cause::may_restart)
    }

    /// Why the replica has stopped, if that was an obstacle.
    pub fn obstacle(&self) -> Option<String> {
        self.stopped.get().filter(|it| it.cause == Cause::Obstacle).map(|it| it.why.clone())
    }

    /// Whether the replica has stopped because its files cannot be read.
    pub fn is_damaged(&self) -> bool {
        self.cause() == Some(Cause::Damage)
    }

    /// The entry that panicked and stopped the replica.
    pub fn entry(&self) -> Option<u64> {
        match self.cause()? {
            Cause::Panic(entry) | Cause::RepeatedPanic(entry) => Some(entry),
            _ => None,
        }
    }

    /// Whether a panic left an entry partly applied, so that the state must not be used. Has to be
    /// checked while the state is locked.
    pub fn has_partial_entry(&self) -> bool {
        self.entry().is_some()
    }

    /// Whether the replica stopped at an entry that panics every time.
    pub fn is_poisoned(&self) -> bool {
        matches!(self.cause(), Some(Cause::RepeatedPanic(_)))
    }

    /// The error for callers of a stopped replica. `fallback` is used if no reason was recorded.
    pub(super) fn error_for_callers(&self, fallback: impl Display) -> ReplicatorError {
        if self.may_restart() {
            // Report this like a lost leader: the proposal may or may not be in the log, and a
            // retry will soon succeed.
            return ReplicatorError::NotLeader { leader: None };
        }
        ReplicatorError::Stopped(self.get().unwrap_or_else(|| fallback.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_that_panics_twice_stops_the_shard_and_is_named() {
        let first = StopReason::new(ShardId(3));
        first.entry_panicked(17);
        first.set(&"whatever came of it");
        assert!(first.has_partial_entry() && !first.next().has_partial_entry());
        assert!(
            first.may_restart()
                && first.error_for_callers("") == ReplicatorError::NotLeader { leader: None }
        );
        let second = first.next();
        assert!(!second.is_set() && !second.may_restart());
        second.set_by_storage(&StorageError::WriterLost);
        let third = second.next();
        third.entry_panicked(17);
        assert!(!third.may_restart() && third.is_poisoned() && third.restarts() == 2);
        assert!(third.get().is_some_and(|why| why.contains("entry 17 panicked, and again")));
        let other = second.next();
        other.entry_panicked(18);
        assert!(other.may_restart(), "it got further");
    }

    #[tokio::test(start_paused = true)]
    async fn pause_before_a_restart_grows_with_each_failure() {
        let mut stop = StopReason::new(ShardId(3));
        assert!(stop.is_due() && stop.consecutive_failures() == 0);
        let mut pauses = Vec::new();
        for _ in 0..12 {
            stop.actor_panicked();
            let stopped = Instant::now();
            while !stop.is_due() {
                tokio::time::advance(Duration::from_millis(10)).await;
            }
            pauses.push(stopped.elapsed().as_millis());
            stop = stop.next();
        }
        assert_eq!(
            (&pauses[..3], pauses[11], stop.consecutive_failures()),
            ([20, 40, 80].as_slice(), 10_000, 12)
        );
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(stop.consecutive_failures(), 0, "it has been well for a while");
        stop.actor_panicked();
        tokio::time::advance(Duration::from_millis(20)).await;
        assert!(stop.is_due());
    }

    #[test]
    fn disk_failure_is_not_retried() {
        let stop = StopReason::new(ShardId(3));
        stop.set_by_storage(&StorageError::Poisoned("sync".to_owned()));
        assert!(stop.is_set() && !stop.may_restart() && !stop.is_poisoned());
        assert!(matches!(
            stop.error_for_callers(""), ReplicatorError::Stopped(why) if why.contains("sync")
        ));
    }
}
