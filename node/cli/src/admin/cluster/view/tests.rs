use serde_json::{Value, json};

use super::*;

/// Three nodes and four shards. `silent` is down, and `orphans_led_by` leads the shards that it
/// led.
pub fn fleet(silent: Option<&str>, orphans_led_by: Option<&str>) -> Cluster {
    let name = |at: usize| format!("n{}", at + 1);
    let node = |at: usize| {
        json!({ "name": name(at), "me": at == 0, "http": format!("127.0.0.1:{}", 7_070 + at), "version": "0.1.0",
            "alive": Some(name(at).as_str()) != silent, "since_ms": 61_000, "ready": true })
    };
    let shard = |at: usize| {
        let led = name(at % 3);
        let leader = if Some(led.as_str()) == silent {
            orphans_led_by.map(str::to_owned)
        } else {
            Some(led)
        };
        let replicas: Vec<Value> =
            (0..3).map(|n| json!({ "node": name(n), "role": "follower", "lag": n })).collect();
        json!({ "shard": at, "leader": leader, "replicas": replicas, "term": 1 })
    };
    let (nodes, shards): (Vec<Value>, Vec<Value>) =
        ((0..3).map(node).collect(), (0..4).map(shard).collect());
    let whole = json!({
        "name": "demo", "replication": 3, "nodes": nodes, "shards": shards, "of_the_future": []
    });
    serde_json::from_value(whole).expect("read")
}

#[test]
fn shards_are_counted_by_who_leads_and_holds_them() {
    let cluster = fleet(None, None);
    let n1 = &cluster.nodes[0];
    assert_eq!(
        (cluster.leads(n1), cluster.held(n1), cluster.lag(&cluster.nodes[2])),
        (2, 4, Some(2))
    );
    assert_eq!(
        (cluster.shards_in(Health::Healthy), cluster.seen_by()),
        (vec![0, 1, 2, 3], Some("n1"))
    );
}

#[test]
fn death_of_a_node_is_told_from_view_to_view() {
    let (before, dead, healed) =
        (fleet(None, None), fleet(Some("n2"), None), fleet(Some("n2"), Some("n3")));
    assert_eq!(before.changes(&before), []);
    assert_eq!(
        dead.changes(&before),
        [Change::Node("n2".to_owned(), State::Silent), Change::NoLeader(vec![1])]
    );
    assert_eq!(
        (dead.shards_in(Health::NoLeader), dead.shards_in(Health::UnderReplicated)),
        (vec![1], vec![0, 2, 3])
    );
    assert_eq!(healed.changes(&dead), [Change::Leads("n3".to_owned(), vec![1])]);
    assert_eq!(healed.shards_in(Health::UnderReplicated), [0, 1, 2, 3]);
    assert_eq!((dead.leads(&dead.nodes[1]), dead.lag(&dead.nodes[1])), (0, None));
    assert_eq!(dead.addresses(), ["127.0.0.1:7070", "127.0.0.1:7072"]);
    // A leader that is reported but not alive does not count.
    let mut stale = fleet(None, None);
    stale.nodes[1].alive = Some(false);
    assert_eq!(stale.shards_in(Health::NoLeader), [1]);
}

#[test]
fn only_working_voters_make_a_majority() {
    let mut cluster = fleet(Some("n2"), Some("n1"));
    cluster.shards[0].replicas[2].stopped = Some("damaged".to_owned());
    // A move must not hide the outage.
    cluster.shards[1].replicas[2].role = Some("learner".to_owned());
    cluster.shards[1].leaving = vec!["n2".to_owned()];
    // Unknown replicas are not missing.
    cluster.shards[3].replicas.clear();
    assert_eq!(cluster.shards_in(Health::NoMajority), [0, 1]);
}

#[test]
fn one_shard_without_a_spare_replica_is_named_in_the_singular() {
    let mut cluster = fleet(None, None);
    (cluster.may_lose, cluster.shards[0].may_lose) = (Some(0), Some(0));
    let (_, why) = cluster.resilience().expect("is known");
    assert!(why.contains("shard 0 has no replica"), "{why}");
}

#[test]
fn numbers_are_told_in_ranges() {
    assert_eq!(ranges(&[0, 1, 2, 5, 7, 8]), "0-2, 5, 7-8");
    assert_eq!(ranges(&[]), "");
}

#[test]
fn what_is_wrong_inside_a_node_is_trouble() {
    let mut cluster = fleet(None, None);
    cluster.metadata_leader = Some("n1".to_owned());
    cluster.nodes[1].troubles =
        vec!["settings cannot be changed here: applying entry 17 panicked".to_owned()];
    assert_eq!(
        cluster.troubles(),
        ["n2 has a problem: settings cannot be changed here: applying entry 17 panicked"]
    );
}

#[test]
fn history_in_a_store_that_the_node_lacks_is_trouble() {
    let mut cluster = fleet(None, None);
    cluster.metadata_leader = Some("n1".to_owned());
    cluster.shards[0].tiers.get_or_insert_default().cold.raw.bytes = 1;
    assert_eq!(cluster.troubles(), ["history is in a store, but this node has no lake.url"]);
    cluster.history_store = Some(Store::default());
    assert_eq!(cluster.troubles(), Vec::<String>::new());
}

#[test]
fn copies_that_differ_are_trouble() {
    let mut cluster = fleet(None, None);
    cluster.metadata_leader = Some("n1".to_owned());
    assert_eq!(cluster.troubles(), Vec::<String>::new());
    cluster.shards[2].unequal = vec!["n3".to_owned()];
    assert_eq!(cluster.shards_in(Health::Diverged), [2]);
    assert_eq!(
        cluster.troubles(),
        ["shard 2 with replicas that differ: see /health of their nodes"]
    );
}
