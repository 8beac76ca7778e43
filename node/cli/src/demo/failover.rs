//! Measures what happens after a node of the demo has failed: which nodes take over its shards, and
//! how soon writes continue. Both are observed at the remaining nodes.

use std::time::Duration;

use serde::Deserialize;
use tallymesh_storage::clock::{Clock, SystemClock};
use tokio::time::Instant;

use crate::client::Client;
use crate::client::sender::{Batch, Sender};
use crate::output::paint::Paint;

/// Maximum time to watch a failover. Elections take only a fraction of it.
const FOLLOW_TIME_MAX: Duration = Duration::from_secs(15);
const LOOK_EVERY: Duration = Duration::from_millis(25);
const LOOK_TIME_MAX: Duration = Duration::from_secs(2);
/// The new leaders are known slightly before the takeover is recorded, so the record is read after
/// this delay.
const NOTED_AFTER: Duration = Duration::from_millis(200);

/// A node that has failed.
#[derive(Clone, Debug)]
pub struct NodeFailure {
    pub node: String,
    pub when: Instant,
}

/// What happened after the failure. A field is `None` if that step took too long.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failover {
    /// The new leaders, with the number of shards that each took over.
    new_leaders: Option<Vec<(String, usize)>>,
    writes_after: Option<Duration>,
}

/// The part of `GET /v1/cluster` that is needed here.
#[derive(Deserialize)]
struct Cluster {
    shards: Vec<Shard>,
    takeovers: Vec<Takeover>,
}

#[derive(Deserialize)]
struct Shard {
    leader: Option<String>,
}

#[derive(Deserialize)]
struct Takeover {
    at: jiff::Timestamp,
    from: String,
    to: Vec<NewLeader>,
}

#[derive(Deserialize)]
struct NewLeader {
    node: String,
    shards: Vec<u16>,
}

impl Cluster {
    /// Returns the nodes that took over the shards of `node`. `None` while any shard has no leader
    /// or is still led by `node`.
    fn new_leaders_of(self, node: &str, since: jiff::Timestamp) -> Option<Vec<(String, usize)>> {
        if self
            .shards
            .iter()
            .any(|shard| shard.leader.as_deref().is_none_or(|leader| leader == node))
        {
            return None;
        }
        let takeover = self
            .takeovers
            .into_iter()
            .find(|takeover| takeover.from == node && takeover.at >= since);
        Some(
            takeover
                .map(|takeover| {
                    takeover
                        .to
                        .into_iter()
                        .map(|leader| (leader.node, leader.shards.len()))
                        .collect()
                })
                .unwrap_or_default(),
        )
    }
}

/// Polls the `others` (at least one node) until they have taken over. Meanwhile it resends the
/// `known` events to them, which are not counted twice: once these are acknowledged, writes have
/// resumed.
pub async fn follow(
    failure: NodeFailure,
    others: Vec<Client>,
    known: Option<Batch>,
) -> (NodeFailure, Failover) {
    let gone_ms = SystemClock::new().wall_ms()
        - i64::try_from(failure.when.elapsed().as_millis()).unwrap_or(0);
    let since = jiff::Timestamp::from_millisecond(gone_ms).unwrap_or_default();
    let writes = async {
        let sender = Sender::for_nodes(others.clone().into(), FOLLOW_TIME_MAX).quiet();
        sender.send(&known?).await.ok()?;
        Some(failure.when.elapsed())
    };
    let new_leaders = async {
        let mut led_since = None;
        for client in others.iter().cycle() {
            let asked =
                tokio::time::timeout(LOOK_TIME_MAX, client.get_json::<Cluster>("/v1/cluster", &[]))
                    .await;
            if let Ok(Ok(cluster)) = asked
                && let Some(new_leaders) = cluster.new_leaders_of(&failure.node, since)
                && led_since.get_or_insert_with(Instant::now).elapsed() >= NOTED_AFTER
            {
                return Some(new_leaders);
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        None
    };
    let (writes_after, new_leaders) = tokio::join!(
        tokio::time::timeout(FOLLOW_TIME_MAX, writes),
        tokio::time::timeout(FOLLOW_TIME_MAX, new_leaders)
    );
    let failover = Failover {
        new_leaders: new_leaders.ok().flatten(),
        writes_after: writes_after.ok().flatten(),
    };
    (failure, failover)
}

impl Failover {
    pub fn describe(&self, paint: Paint, node: &str) -> String {
        let new_leaders = match self.new_leaders.as_deref() {
            None => format!("not all shards of {node} have a new leader"),
            Some([]) => format!("{node} led no shards"),
            Some(new_leaders) => {
                let took = new_leaders.iter().enumerate().map(|(at, (leader, shards))| {
                    match (at, shards) {
                        (0, 1) => format!("{leader} took over 1 shard"),
                        (0, _) => format!("{leader} took over {shards} shards"),
                        _ => format!("{leader} {shards}"),
                    }
                });
                took.collect::<Vec<_>>().join(", ")
            }
        };
        match self.writes_after {
            Some(after) => paint.green(&format!(
                "✓ {new_leaders}; writes continued {} ms after {node} had failed",
                after.as_millis()
            )),
            None => paint.red(&format!(
                "✗ {new_leaders}; no events were acknowledged for {} s",
                FOLLOW_TIME_MAX.as_secs()
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(leaders: [Option<&str>; 3], at: &str) -> Cluster {
        let shards: Vec<_> =
            leaders.iter().map(|leader| serde_json::json!({ "leader": leader })).collect();
        let to = serde_json::json!([
            { "node": "n1", "shards": [0, 1] }, { "node": "n2", "shards": [2] }
        ]);
        let takeovers = serde_json::json!([{ "at": at, "from": "n3", "to": to, "gap_ms": 90 }]);
        serde_json::from_value(serde_json::json!({ "shards": shards, "takeovers": takeovers }))
            .expect("reads")
    }

    #[test]
    fn heirs_are_known_when_every_shard_is_led_by_another() {
        let since = "2026-01-01T10:00:00Z".parse().expect("a time");
        let (new, old) = ("2026-01-01T10:00:00.200Z", "2026-01-01T09:00:00Z");
        let new_leaders = |leaders, at| cluster(leaders, at).new_leaders_of("n3", since);
        assert_eq!(new_leaders([Some("n1"), None, Some("n2")], new), None);
        assert_eq!(new_leaders([Some("n1"), Some("n3"), Some("n2")], new), None);
        assert_eq!(
            new_leaders([Some("n1"), Some("n1"), Some("n2")], new),
            Some(vec![("n1".to_owned(), 2), ("n2".to_owned(), 1)])
        );
        assert_eq!(
            new_leaders([Some("n1"), Some("n1"), Some("n2")], old),
            Some(Vec::new()),
            "it had none to lose this time"
        );
    }

    #[test]
    fn outcome_is_told_in_a_line() {
        let new_leaders = vec![("n1".to_owned(), 3), ("n2".to_owned(), 2)];
        let continued = Failover {
            new_leaders: Some(new_leaders),
            writes_after: Some(Duration::from_millis(214)),
        };
        assert_eq!(
            continued.describe(Paint::NONE, "n3"),
            "✓ n1 took over 3 shards, n2 2; writes continued 214 ms after n3 had failed"
        );
        assert_eq!(
            Failover::default().describe(Paint::NONE, "n3"),
            "✗ not all shards of n3 have a new leader; no events were acknowledged for 15 s"
        );
    }
}
