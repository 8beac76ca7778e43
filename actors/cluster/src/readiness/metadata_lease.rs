//! Makes a change of the metadata visible at every node, without a round trip for each request.
//!
//! Heartbeats give a node a lease: for a short time it may go by its own copy. A node without one,
//! as after a pause or a restart, holds requests back until it has caught up. In turn, a change is
//! acknowledged only when all nodes have it, or their leases have run out.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tallymesh_peer::{Lane, Rpc, RpcKind};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::Cluster;
use crate::detector::leaders::HEARTBEAT_VALID_FOR;
use crate::messages;
use crate::meta::group::META;

/// How long requests are held back after the lease was lost. Then they go by the copy as it is,
/// because shards can work without the metadata group.
const HOLD_TIME_MAX: Duration = Duration::from_secs(4);
/// First and longest pause before a member is asked again whether it has applied a change.
const ASK_PAUSE_MIN: Duration = Duration::from_millis(1);
const ASK_PAUSE_MAX: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct MetadataLease {
    lease: watch::Sender<Lease>,
    /// `None` while the copy is current.
    doubt: Mutex<Option<Doubt>>,
}

#[derive(Clone, Copy, Default)]
struct Lease {
    /// Monotonic time.
    until: Duration,
    /// The copy is current if it has applied this entry.
    index: u64,
}

/// A time in which the copy may be outdated. Pure.
#[derive(Clone, Copy, Debug)]
struct Doubt {
    since: Instant,
    /// When the doubt was last noted, and whether a majority was connected then.
    noted_at: Instant,
    was_connected: bool,
}

impl Doubt {
    /// Continues a doubt. It begins anew if this node was paused or has just got its connections
    /// back, since it can probably catch up now.
    fn noted(before: Option<Self>, now: Instant, is_connected: bool) -> Self {
        let goes_on = |before: &Self| {
            now - before.noted_at <= HEARTBEAT_VALID_FOR && (before.was_connected || !is_connected)
        };
        let since = before.filter(goes_on).map_or(now, |before| before.since);
        Self { since, noted_at: now, was_connected: is_connected }
    }
}

impl Cluster {
    /// Whether this node has a lease, and has applied what the others have reported.
    pub fn has_current_metadata(&self) -> bool {
        let lease = *self.inner.metadata_lease.lease.borrow();
        self.now() < lease.until && self.meta().is_some_and(|it| it.applied_index() >= lease.index)
    }

    /// Waits for [`Self::has_current_metadata`], but only in the first seconds without it.
    pub async fn await_current_metadata(&self) {
        let (Some(deadline), Some(meta)) = (self.note_doubt(), self.meta()) else { return };
        let mut leases = self.inner.metadata_lease.lease.subscribe();
        let caught_up = async {
            loop {
                let index = leases.wait_for(|lease| self.now() < lease.until).await.ok()?.index;
                let (wait, why) = (meta.raft().wait(None), "what other nodes have applied");
                // The only node that has applied the entry may be gone. Then its report expires.
                let lowered = async { leases.wait_for(|lease| lease.index < index).await.is_ok() };
                tokio::select! {
                    biased;
                    applied = wait.applied_index_at_least(Some(index), why) => return applied.ok(),
                    true = lowered => {}
                }
            }
        };
        if Instant::now() < deadline {
            let _ = timeout_at(deadline, caught_up).await;
        }
    }

    /// Returns until when requests are held back. `None` if the copy is current.
    fn note_doubt(&self) -> Option<Instant> {
        let is_connected = || self.group_of(META).has_majority(&self.connected());
        let is_connected = (!self.has_current_metadata()).then(is_connected);
        let mut doubt = self.inner.metadata_lease.doubt.lock();
        *doubt = is_connected.map(|is| Doubt::noted(*doubt, Instant::now(), is));
        doubt.map(|doubt| doubt.since + HOLD_TIME_MAX)
    }

    /// Renews the lease. It lasts as long as the heartbeats of a majority of the voters are valid.
    pub(crate) fn renew_metadata_lease(&self) {
        let (state, group, now) = (self.state(), self.group_of(META), self.now());
        // Heartbeats arrive concurrently, and an older lease must not replace a newer one.
        self.inner.metadata_lease.lease.send_modify(|lease| {
            let reports = state.present().filter_map(|(member, _)| {
                let (asked_at, index) = self.inner.leaders.metadata_index_of(member)?;
                Some((asked_at + HEARTBEAT_VALID_FOR, member, index))
            });
            let mut reports: Vec<_> = reports.filter(|(until, ..)| now < *until).collect();
            reports.push((now + HEARTBEAT_VALID_FOR, self.me(), None));
            reports.sort_unstable();
            let mut heard = BTreeSet::new();
            let majority = reports.iter().rev().find(|(_, member, _)| {
                heard.insert(*member);
                group.has_majority(&heard)
            });
            *lease = Lease {
                until: majority.map_or(Duration::ZERO, |(until, ..)| *until),
                index: reports.iter().filter_map(|(.., index)| *index).max().unwrap_or(0),
            };
        });
        self.note_doubt();
    }

    /// Waits until all nodes have the metadata that this one has now, or their leases have run out.
    pub async fn await_metadata_everywhere(&self) {
        let Some(index) = self.meta().map(|meta| meta.applied_index()) else { return };
        let until = Instant::now() + HEARTBEAT_VALID_FOR;
        // A silent member may have received a heartbeat later than it has answered one.
        let may_have_lease = |member: u64| {
            self.inner.leaders.metadata_index_of(member).is_some_and(|(asked_at, index)| {
                index.is_some() && self.now() < asked_at + 2 * HEARTBEAT_VALID_FOR
            })
        };
        let has_applied = async |member: u64| {
            let mut pause = ASK_PAUSE_MIN;
            while may_have_lease(member)
                && self.metadata_index_at(member, until).await < Some(index)
            {
                tokio::time::sleep(pause).await;
                pause = ASK_PAUSE_MAX.min(2 * pause);
            }
        };
        let members: Vec<u64> = self.state().present().map(|(member, _)| member).collect();
        let _ = timeout_at(until, join_all(members.into_iter().map(has_applied))).await;
    }

    /// Asks another member for the last entry of the metadata that it has applied.
    pub(crate) async fn metadata_index_at(&self, member: u64, until: Instant) -> Option<u64> {
        let rpc =
            Rpc { kind: RpcKind::ReadIndex, shard: META, lane: Lane::Normal, body: Bytes::new() };
        let answer = self.inner.peers.call_member(member, rpc, until).await;
        messages::from_bytes(&answer.ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubt_begins_anew_only_after_a_pause_or_with_new_connections() {
        let (start, mut doubt) = (Instant::now(), None);
        let at = |seconds| start + Duration::from_secs(seconds);
        for (now, is_connected, since) in [
            (0, true, 0),
            (1, true, 0),
            (3, false, 0),
            (5, false, 0),
            (6, true, 6),
            (7, true, 6),
            (10, true, 10),
        ] {
            doubt = Some(Doubt::noted(doubt, at(now), is_connected));
            assert_eq!(doubt.map(|doubt| doubt.since), Some(at(since)), "at {now}");
        }
    }
}
