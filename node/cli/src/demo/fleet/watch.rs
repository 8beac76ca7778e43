//! Watches the demo's nodes: reports what happens to the shards of a failed node, and reacts to the
//! keys that kill and restart nodes.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tallymesh_storage::clock::{Clock, SystemClock};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, MissedTickBehavior};

use super::Fleet;
use crate::client::CliError;
use crate::demo::failover::{Failover, NodeFailure, follow};
use crate::demo::key_presses::{Key, Keys};
use crate::demo::nodes::{Nodes, how};
use crate::demo::screen::{NodeStatus, Screen, Traffic};
use crate::demo::traffic::{Recipe, Sent, known_events};

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// With `--restart`, a node is restarted after this time, which is long enough to see the others
/// continue without it.
const RESTART_AFTER: Duration = Duration::from_secs(3);
/// The period over which the rate is averaged.
const RATE_OVER: Duration = Duration::from_secs(5);
/// With fewer nodes, killing one would leave no majority.
pub const NODES_TO_KILL_ONE: u16 = 3;

/// Collects statistics on acknowledged batches.
#[derive(Default)]
pub struct TrafficStats {
    traffic: Traffic,
    recent: VecDeque<(Instant, u64)>,
}

impl TrafficStats {
    pub fn note(&mut self, sent: Sent) {
        match sent {
            Sent::Begun(at) => self.traffic.waiting_since = Some(at),
            Sent::Acked { events, took } => {
                self.traffic.waiting_since = None;
                self.traffic.acked += events;
                self.traffic.last_ack = took;
                self.recent.push_back((Instant::now(), events));
            }
        }
    }

    fn traffic(&mut self) -> Traffic {
        while self.recent.front().is_some_and(|(at, _)| at.elapsed() > RATE_OVER) {
            self.recent.pop_front();
        }
        let events: u64 = self.recent.iter().map(|(_, events)| events).sum();
        Traffic { per_second: events as f64 / RATE_OVER.as_secs_f64(), ..self.traffic }
    }
}

/// When a node was killed and restarted.
#[derive(Clone, Copy, Debug, Default)]
struct NodeHistory {
    /// When it was last killed with `k`.
    killed: Option<Instant>,
    /// When its process is to be restarted.
    restart: Option<Instant>,
    /// When it was restarted; cleared once it is ready.
    revived: Option<Instant>,
}

pub struct Watch<'a> {
    pub fleet: &'a Fleet,
    pub nodes: &'a mut Nodes,
    pub screen: &'a mut Screen,
    /// `None` if there is no terminal to read from.
    pub keys: Option<Keys>,
    pub recipe: Recipe,
    pub restart: bool,
}

impl Watch<'_> {
    pub async fn run(
        mut self,
        stats: &RefCell<TrafficStats>,
        warnings: &RefCell<Vec<String>>,
    ) -> Result<(), CliError> {
        let mut history = vec![NodeHistory::default(); self.fleet.names.len()];
        let mut following: FuturesUnordered<BoxFuture<'static, (NodeFailure, Failover)>> =
            FuturesUnordered::new();
        // The signal reports the end of a process at once, so the time until the takeover is
        // measured exactly.
        let mut ends = signal(SignalKind::child())
            .map_err(|e| CliError::Failed(format!("cannot listen for signals: {e}")))?;
        let mut ticks = tokio::time::interval(LOOK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                _ = ends.recv() => {}
                Some((failure, failover)) = following.next() => {
                    self.screen.say(
                        &format!("  {}", failover.describe(self.screen.paint, &failure.node))
                    );
                }
            }
            match self.keys.as_ref().and_then(Keys::pressed) {
                Some(Key::Kill) => self.kill(&mut history),
                Some(Key::Revive) => self.revive(&mut history)?,
                Some(Key::Other) => {
                    self.hint("press k to kill a node, r to restart it, Ctrl-C to stop all")
                }
                None => {}
            }
            for (at, failure) in self.failures(&mut history) {
                let others = self.fleet.others(at, self.nodes);
                if others.is_empty() {
                    self.hint("no node is left to take over");
                } else {
                    let known = known_events(self.recipe, SystemClock::new().wall_ms());
                    following.push(Box::pin(follow(failure, others, known)));
                }
            }
            self.come_back(&mut history)?;
            for warning in warnings.borrow_mut().drain(..) {
                self.screen.say(&format!("  {}", self.screen.paint.yellow(&warning)));
            }
            let traffic = stats.borrow_mut().traffic();
            self.screen.update(&self.fleet.names, &self.fleet.statuses(self.nodes), traffic);
        }
    }

    fn hint(&self, text: &str) {
        self.screen.say(&format!("  {}", self.screen.paint.dim(text)));
    }

    fn kill(&mut self, history: &mut [NodeHistory]) {
        let statuses = self.fleet.statuses(self.nodes);
        let killed: Vec<Option<Instant>> = history.iter().map(|history| history.killed).collect();
        match victim(&statuses, &killed) {
            Some(at) => {
                history[at].killed = Some(Instant::now());
                self.nodes.kill(at);
            }
            None => {
                let first = if statuses.contains(&NodeStatus::Down) {
                    "press r to restart the one that is down"
                } else {
                    "wait until all are ready"
                };
                self.hint(&format!(
                    "without another node, there would be no majority to accept writes: {first}"
                ));
            }
        }
    }

    fn revive(&mut self, history: &mut [NodeHistory]) -> Result<(), CliError> {
        let statuses = self.fleet.statuses(self.nodes);
        let gone: Vec<usize> =
            (0..statuses.len()).filter(|at| statuses[*at] == NodeStatus::Down).collect();
        if gone.is_empty() {
            self.hint("all nodes are running: press k to kill one");
        }
        gone.into_iter().try_for_each(|at| self.start(at, &mut history[at]))
    }

    fn start(&mut self, at: usize, history: &mut NodeHistory) -> Result<(), CliError> {
        self.nodes.spawn(at)?;
        self.fleet.reset(at);
        *history = NodeHistory { restart: None, revived: Some(Instant::now()), ..*history };
        let pid = self.nodes.pids()[at].unwrap_or_default();
        let text = format!("↻ {} was restarted, pid {pid}", self.fleet.names[at]);
        self.screen.say(&format!("  {}", self.screen.paint.cyan(&text)));
        Ok(())
    }

    /// Nodes that have ended since the previous call.
    fn failures(&mut self, history: &mut [NodeHistory]) -> Vec<(usize, NodeFailure)> {
        let mut failures = Vec::new();
        for (at, pid, status) in self.nodes.ended() {
            self.fleet.reset(at);
            let (node, paint) = (self.fleet.names[at].clone(), self.screen.paint);
            let again = if self.restart {
                history[at].restart = Some(Instant::now() + RESTART_AFTER);
                format!("restarting it in {} s", RESTART_AFTER.as_secs())
            } else if self.keys.is_some() {
                "press r to restart it".to_owned()
            } else {
                format!("to restart it: {}", self.nodes.command(at))
            };
            self.screen.say(&format!(
                "  {}   {}",
                paint.red(&format!("✗ {node} (pid {pid}) {}", how(status))),
                paint.dim(&again)
            ));
            let now = Instant::now();
            // If the node was killed with `k`, the failover is timed from that moment.
            let when = history[at]
                .killed
                .filter(|killed| history[at].revived.is_none_or(|revived| revived < *killed))
                .unwrap_or(now);
            history[at].revived = None;
            failures.push((at, NodeFailure { node, when }));
        }
        failures
    }

    /// Restarts nodes that are due, and reports those that are ready again.
    fn come_back(&mut self, history: &mut [NodeHistory]) -> Result<(), CliError> {
        let statuses = self.fleet.statuses(self.nodes);
        for (at, history) in history.iter_mut().enumerate() {
            if history.restart.is_some_and(|when| when <= Instant::now()) {
                self.start(at, history)?;
            } else if statuses[at] == NodeStatus::Ready
                && let Some(since) = history.revived.take()
            {
                let text = format!(
                    "✓ {} is ready again, {:.1} s after its start",
                    self.fleet.names[at],
                    since.elapsed().as_secs_f64()
                );
                self.screen.say(&format!("  {}", self.screen.paint.green(&text)));
            }
        }
        Ok(())
    }
}

/// Chooses the node that `k` kills: never the first, whose dashboard people have open, and among
/// the others the one whose last kill was longest ago. `None` if no majority would remain.
fn victim(statuses: &[NodeStatus], killed: &[Option<Instant>]) -> Option<usize> {
    let ready = statuses.iter().filter(|status| **status == NodeStatus::Ready).count();
    if 2 * ready.saturating_sub(1) <= statuses.len() {
        return None;
    }
    (1..statuses.len())
        .filter(|at| statuses[*at] == NodeStatus::Ready)
        .min_by_key(|at| (killed[*at], Reverse(*at)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_after_the_other_is_killed_and_a_majority_stays() {
        let (now, all) = (Instant::now(), [NodeStatus::Ready; 3]);
        let ago = |s| Some(now - Duration::from_secs(s));
        assert_eq!(victim(&all, &[None; 3]), Some(2));
        assert_eq!(victim(&all, &[None, None, ago(5)]), Some(1));
        assert_eq!(victim(&all, &[None, ago(5), ago(9)]), Some(2));
        for away in [NodeStatus::Down, NodeStatus::Starting, NodeStatus::NotReady] {
            assert_eq!(
                victim(&[NodeStatus::Ready, NodeStatus::Ready, away], &[None; 3]),
                None,
                "{away:?}"
            );
        }
        let five = [
            NodeStatus::Ready,
            NodeStatus::Ready,
            NodeStatus::Ready,
            NodeStatus::Ready,
            NodeStatus::Down,
        ];
        assert_eq!(victim(&five, &[None; 5]), Some(3));
        assert_eq!(victim(&[NodeStatus::Ready; 2], &[None; 2]), None);
    }
}
