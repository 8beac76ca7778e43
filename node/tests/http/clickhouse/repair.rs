//! Raw events that ClickHouse loses are sent again, and those that should be gone are not.

use tallymesh_node::boot::Machine;
use tallymesh_node_services::replay::order;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};

use super::history::{
    EVENTS, bring_back, hide, move_to_store, until_number, until_warning, with_two_months,
    with_two_months_on,
};
use super::*;
use crate::http::harness::ForwardClock;
use crate::http::lake::{crowded, flip};

const COMPARED: &str = "tallymesh_clickhouse_events_compared_timestamp_seconds";
const REPAIRED: &str = "tallymesh_clickhouse_repaired_events_total";
const SENT: &str = "SELECT max(version) FROM analytics.tallymesh_events";
const TRUNCATE: &str = "TRUNCATE TABLE analytics.events";

struct Export {
    node: TestNode,
    server: Server,
    _clickhouse: TestServer,
    _dir: tempfile::TempDir,
}

impl Export {
    /// Connects a node to a new ClickHouse, and waits for the events that it has numbered.
    async fn start(mut node: TestNode, events: u64) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let clickhouse = TestServer::start(dir.path()).await;
        let server = Server::new(&clickhouse.target("analytics"));
        node.restart_with(|config| {
            (config.clickhouse.url, config.clickhouse.events) = (clickhouse.url(), true);
            config.clickhouse.compare_every = Period::ms(500);
        })
        .await;
        until_number(&server, SENT, events).await;
        Self { node, server, _clickhouse: clickhouse, _dir: dir }
    }

    async fn run(&self, sql: &str) {
        self.server.run(sql).await.expect(sql);
    }

    /// Waits until a comparison that starts from now on finds nothing, and returns how many events
    /// the node has sent again.
    async fn repaired(&self) -> f64 {
        for _ in 0..2 {
            let before = self.node.metric(COMPARED).await;
            self.node.until(COMPARED, |at| at > before).await;
        }
        self.node.metric(REPAIRED).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_the_lost_events_come_back_from_files_and_from_memory() {
    let mut node = with_two_months().await;
    node.restart_with(|config| config.lake.raw = Config::default().lake.raw).await;
    assert!(node.post_ndjson(events(800, 900)).await.is_ok());
    let export = Export::start(node, 900).await;
    let checksum = "SELECT sum(cityHash64(toString(tuple(*)))) FROM analytics.events";
    let before = export.server.ask::<(u64,)>(checksum).await.expect("answers");
    export.run("ALTER TABLE analytics.events DROP PARTITION 202403").await;
    assert_eq!(export.repaired().await, 100.0);
    export.run("DELETE FROM analytics.events WHERE number IN (0, 333, 799, 800, 899)").await;
    assert_eq!(export.repaired().await, 105.0);
    assert_eq!(export.server.ask(checksum).await, Ok(before));

    export.node.take_back("/v1/events/forget", json!({"users": ["u5"]})).await;
    assert!(export.node.post_ndjson(events(900, 1_000)).await.is_ok());
    until_number(&export.server, SENT, 1_000).await;
    export.run(TRUNCATE).await;
    assert_eq!(export.repaired().await, 105.0 + 990.0, "with the new event of u5");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_file_is_reported_only_if_it_is_needed_and_holds_up_no_other_repair() {
    let mut export = Export::start(with_two_months().await, 800).await;
    export.node.stop().await;
    let hidden = hide(&export.node, "events/data/month=2026-01");
    export.node.restart_with(|_| {}).await;
    export.run("DELETE FROM analytics.events WHERE number = 703").await;
    assert_eq!(export.repaired().await, 1.0);
    export.run(TRUNCATE).await;
    until_warning(&export.node, &["may lack raw events", "month=2026-01"]).await;
    until_number(&export.server, EVENTS, 100).await;
    bring_back(&hidden);
    assert_eq!(export.repaired().await, 801.0);
    export.node.until("tallymesh_clickhouse_up", |up| up == 1.0).await;
}

/// ClickHouse erases a person at once, while the shard waits for a file and still has their events.
#[tokio::test(flavor = "multi_thread")]
async fn a_person_who_is_being_forgotten_does_not_come_back() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut export = Export::start(with_two_months_on(machine).await, 800).await;
    export.node.stop().await;
    let hidden = hide(&export.node, "events/data/month=2024-03");
    export.node.restart_with(|_| {}).await;
    let forget = async || {
        let answer = export.node.post_json("/v1/events/forget", &json!({"users": ["u5"]})).await;
        assert!(answer.is_ok(), "{answer:?}");
        answer.body["name"].clone()
    };
    let first = forget().await;
    assert_eq!(forget().await, first, "a retry");
    until_warning(&export.node, &["may lack raw events"]).await;
    clock.advance(HOUR_MS);
    assert_ne!(forget().await, first, "a request that also covers the last hour");
    bring_back(&hidden);
    assert_eq!(export.repaired().await, 0.0);
    until_number(&export.server, EVENTS, 791).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn people_of_a_failed_request_are_reported_and_reach_no_new_database() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = with_two_months_on(machine).await;
    let hidden = hide(&node, "events/data/month=2024-03");
    node.restart_with(|_| {}).await;
    let answer = node.post_json("/v1/events/forget", &json!({"users": ["u5", "u6"]})).await;
    assert!(answer.is_ok(), "{answer:?}");
    // The request waits for the file, and is made to fail meanwhile.
    let router = node.node().app().router.clone();
    let (tenant, waiting) = order::running(router.agreed().state()).remove(0);
    let fail = |order: &mut order::Order| {
        (order.failure, order.ended_ms) = (Some("too many".to_owned()), Some(order.began_ms));
    };
    order::update_as(&router, None, &tenant, &waiting, fail).await.expect("is agreed");
    drop(router);
    clock.advance(HOUR_MS);
    assert!(node.post_ndjson(events(800, 900)).await.is_ok());
    node.stop().await;
    bring_back(&hidden);

    let export = Export::start(node, 900).await;
    assert_eq!(export.repaired().await, 0.0);
    let theirs = "SELECT countIf(number < 800), countIf(number >= 800) FROM analytics.events \
                  WHERE user_id IN ('u5', 'u6')";
    assert_eq!(export.server.ask::<(u64, u64)>(theirs).await, Ok(vec![(0, 2)]));

    until_number(&export.server, EVENTS, 900 - 18).await;

    let warnings = async || export.node.get("/health").await.body["warnings"].to_string();
    assert!(warnings().await.contains("events of 2 of its people"), "{}", warnings().await);
    // This request would have the same name.
    export.node.take_back("/v1/events/forget", json!({"users": ["u5", "u7"]})).await;
    assert!(warnings().await.contains("events of 1 of its people"), "{}", warnings().await);
    drop_done(&export.node).await;
    assert!(warnings().await.contains("events of 1 of its people"), "{}", warnings().await);
    export.node.take_back("/v1/events/forget", json!({"users": ["u6"]})).await;
    assert!(!warnings().await.contains("has failed"), "{}", warnings().await);
    drop_done(&export.node).await;
    assert!(!warnings().await.contains("has failed"), "{}", warnings().await);
}

/// Takes the successful deletions off the list, as fifty newer ones would.
async fn drop_done(node: &TestNode) {
    node.take_back("/v1/events/forget", json!({"users": ["somebody else"]})).await;
    let (router, tenant) = (&node.node().app().router, Default::default());
    for done in order::all(router.agreed().state(), &tenant) {
        if done.failure.is_none() {
            let name = &done.definition.name;
            order::remove(router, &Default::default(), &tenant, name).await.expect("is agreed");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_on_the_disk_is_reported_and_holds_up_no_other_repair() {
    let mut node = with_two_months().await;
    node.restart_with(|config| config.lake.raw = Config::default().lake.raw).await;
    assert!(node.post_ndjson(events(800, 900)).await.is_ok());
    let mut export = Export::start(node, 900).await;
    export.node.save().await;
    export.node.stop().await;
    flip(&export.node.dir().join("data/shards"), "events-0");
    export.node.restart_with(|_| {}).await;
    assert!(export.node.post_ndjson(events(900, 950)).await.is_ok());
    until_number(&export.server, SENT, 950).await;
    export.run(TRUNCATE).await;
    until_warning(&export.node, &["may lack raw events", "damaged on this node's disk"]).await;
    until_number(&export.server, EVENTS, 850).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_are_too_old_on_either_side_do_not_come_back() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, crowded).await;
    node.set(json!({"retention.metrics": r#"{ buy = { raw = "1h" } }"#})).await;
    // The first two batches share a file, and `repair_events` ends between them.
    for (from, pause_ms) in [(0, 12 * HOUR_MS), (100, 3 * DAY_MS), (200, 2 * HOUR_MS)] {
        assert!(node.post_ndjson(events(from, from + 100)).await.is_ok());
        clock.advance(pause_ms);
    }
    assert!(node.post_ndjson(events(300, 310)).await.is_ok());
    move_to_store(&mut node).await;
    node.config.clickhouse.repair_events = Keep::For(Period::hours(80));
    let export = Export::start(node, 310).await;
    let mut total = 0.0;
    for (start, days, repaired) in [("received", 9, 170.0), ("received", 2, 90.0), ("time", 9, 0.0)]
    {
        let ttl = format!("toDateTime({start}) + INTERVAL {days} DAY");
        export.run(&format!("ALTER TABLE analytics.events MODIFY TTL {ttl}")).await;
        export.run(TRUNCATE).await;
        total += repaired;
        assert_eq!(export.repaired().await, total, "{ttl}");
    }
    export.run("ALTER TABLE analytics.events MODIFY TTL toMonday(time) + 7").await;
    until_warning(&export.node, &["is not compared", "toMonday(time) + 7"]).await;
    export.run("ALTER TABLE analytics.events MODIFY TTL toDate(time) + INTERVAL 1 DAY").await;
    until_warning(&export.node, &["before their first comparison"]).await;
    export.run("ALTER TABLE analytics.events REMOVE TTL").await;
    assert_eq!(export.repaired().await, total + 170.0);
}
