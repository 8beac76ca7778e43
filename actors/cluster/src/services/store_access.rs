//! Detects a node that is cut off from the history store while others can use it, by a wrong URL,
//! expired credentials or a lost mount. A shard's leader uploads its files and answers its queries,
//! so such a node hands its shards over. It may still win elections: counting matters more.
//!
//! An outage of the store must move no leadership, although nodes notice its start and its end at
//! different times. So a node is only cut off if a peer's check succeeded *between* two of its own
//! failures. The history service makes the checks, and heartbeats carry their results.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::ShardId;

use crate::Cluster;

/// Number of checks in a row that must fail before a node is cut off. A store under stress fails
/// single requests of any node.
const FAILURES_MIN: u32 = 3;
/// Number of checks in a row that must succeed before it gets its shards back.
const SUCCESSES_MIN: u32 = 3;

/// Whether a node can use the store, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreHealth {
    Working,
    /// The first check has not ended.
    #[default]
    Unchecked,
    /// The last check failed, perhaps for all nodes.
    Failing,
    CutOff,
}

/// What a check tries. A store that is full still serves reads, so the two are judged apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    Read,
    Write,
}

/// What a heartbeat says about the sender's checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreReport {
    health: StoreHealth,
    /// Milliseconds since the last successful check began.
    success_age_ms: BTreeMap<Operation, u64>,
}

/// A check that has begun. Its times are monotonic.
pub struct StoreCheck {
    operation: Operation,
    began: Duration,
    /// The start of the latest successful check of a peer that was known by then.
    peer_success: Option<Duration>,
}

/// This node's checks of one operation. Pure.
#[derive(Default)]
pub(crate) struct Checks {
    health: StoreHealth,
    /// The start of the last one that succeeded.
    success: Option<Duration>,
    /// How many have succeeded in a row.
    successes: u32,
    /// How many have failed in a row, and when the first of them ended.
    failures: Option<(u32, Duration)>,
}

impl Checks {
    fn record(&mut self, check: &StoreCheck, succeeded: bool, now: Duration) {
        if succeeded {
            (self.success, self.failures) = (Some(check.began), None);
            self.successes = self.successes.saturating_add(1);
            if self.health != StoreHealth::CutOff || self.successes >= SUCCESSES_MIN {
                self.health = StoreHealth::Working;
            }
            return;
        }
        self.successes = 0;
        let (count, since) = self.failures.get_or_insert((0, now));
        *count = count.saturating_add(1);
        let is_cut_off = *count >= FAILURES_MIN && check.peer_success > Some(*since);
        let health = if is_cut_off { StoreHealth::CutOff } else { StoreHealth::Failing };
        self.health = self.health.max(health);
    }
}

impl Cluster {
    /// Notes the start of a check. Its result goes to [`Self::end_store_check`].
    pub fn begin_store_check(&self, operation: Operation) -> StoreCheck {
        // Only the very first check makes the node `Unchecked`.
        self.inner.store_checks.write().entry(Operation::Read).or_default();
        let success_of = |member| {
            let (report, asked_at) = self.inner.leaders.store_report_of(member)?;
            asked_at.checked_sub(Duration::from_millis(*report.success_age_ms.get(&operation)?))
        };
        let peer_success = self.connected().into_iter().filter_map(success_of).max();
        StoreCheck { operation, began: self.now(), peer_success }
    }

    pub fn end_store_check(&self, check: &StoreCheck, succeeded: bool) {
        let mut all = self.inner.store_checks.write();
        let checks = all.entry(check.operation).or_default();
        let before = checks.health;
        checks.record(check, succeeded, self.now());
        if checks.health == StoreHealth::CutOff && before != StoreHealth::CutOff {
            tracing::warn!(
                "other nodes can use the history store, but this one cannot: handing its shards \
                 over to them until it can"
            );
        }
    }

    /// Forgets all checks, because this node has no store and needs none.
    pub fn clear_store_checks(&self) {
        self.inner.store_checks.write().clear();
    }

    pub(crate) fn store_report(&self) -> Option<StoreReport> {
        let all = self.inner.store_checks.read();
        let ages = all.iter().filter_map(|(operation, checks)| {
            let age = self.now().saturating_sub(checks.success?);
            Some((*operation, age.as_millis() as u64))
        });
        let health = all.values().map(|checks| checks.health).max()?;
        Some(StoreReport { health, success_age_ms: ages.collect() })
    }

    /// What each member last reported. Older builds and nodes that know of no store are left out.
    pub fn store_health(&self) -> BTreeMap<u64, StoreHealth> {
        let report_of = |member| {
            if member == self.me() {
                self.store_report()
            } else {
                self.inner.leaders.store_report_of(member).map(|(report, _)| report)
            }
        };
        let state = self.state();
        state
            .present()
            .filter_map(|(member, _)| Some((member, report_of(member)?.health)))
            .collect()
    }

    /// Whether a member last reported that it cannot use the store.
    pub fn store_fails_on(&self, member: u64) -> bool {
        self.store_health().get(&member).is_some_and(|health| *health >= StoreHealth::Failing)
    }

    /// Like [`Self::follower`], but `None` if the store is known to fail on all of them.
    pub fn follower_with_store(&self, shard: ShardId, leader: u64) -> Option<u64> {
        self.follower(shard, leader).filter(|member| !self.store_fails_on(*member))
    }

    /// Whether at least half of the members know of a store. With fewer, no file moves there.
    pub fn has_store(&self) -> bool {
        2 * self.store_health().len() >= self.state().present().count()
    }

    /// Whether a majority of the members can use a store.
    pub fn has_working_store(&self) -> bool {
        let working = self.store_health().into_values().filter(|of| *of == StoreHealth::Working);
        2 * working.count() > self.state().present().count()
    }

    /// The members that last reported that they are cut off.
    pub fn cut_off_from_store(&self) -> BTreeSet<u64> {
        let all = self.store_health().into_iter();
        all.filter(|(_, health)| *health == StoreHealth::CutOff).map(|(member, _)| member).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::StoreHealth::{CutOff, Failing, Working};
    use super::*;

    /// The health after each check: the second at which it began, that of a peer's latest success,
    /// and its result. Each takes five seconds.
    fn health<const N: usize>(all: [(u64, u64, bool); N]) -> [StoreHealth; N] {
        let mut checks = Checks::default();
        all.map(|(began, peer, succeeded)| {
            let [began, peer, ended] = [began, peer, began + 5].map(Duration::from_secs);
            let check = StoreCheck { operation: Operation::Read, began, peer_success: Some(peer) };
            checks.record(&check, succeeded, ended);
            checks.health
        })
    }

    #[test]
    fn a_node_that_keeps_failing_beside_a_working_peer_is_cut_off_until_it_keeps_succeeding() {
        let checks =
            [1, 2, 3, 4, 5, 6, 7, 8].map(|nth| (10 * nth, 10 * nth - 1, nth == 4 || nth > 5));
        assert_eq!(
            health(checks),
            [Failing, Failing, CutOff, CutOff, CutOff, CutOff, CutOff, Working]
        );
    }

    #[test]
    fn an_outage_of_the_store_cuts_no_node_off() {
        // It lasts from second 13, which is during the first check, to second 48.
        let checks =
            [(10, 2, false), (20, 12, false), (30, 12, false), (40, 12, false), (50, 49, true)];
        assert_eq!(health(checks), [Failing, Failing, Failing, Failing, Working]);
    }
}
