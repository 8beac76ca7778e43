//! The export of rollups after metrics, keys, retention or rights have changed.

use std::sync::Arc;

use reqwest::Method;
use tallymesh_clickhouse::test_server::WRITER;
use tallymesh_node::boot::Machine;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS, rfc3339};
use tallymesh_storage::clock::Clock;
use tallymesh_storage::shard::ShardState;
use tempfile::TempDir;

use super::history::until_number;
use super::*;
use crate::http::harness::{ForwardClock, answer, pause};

/// A node at noon that exports nothing yet, and a ClickHouse with empty tables.
struct Setup {
    node: TestNode,
    clock: Arc<ForwardClock>,
    server: Server,
    clickhouse: TestServer,
    _dir: TempDir,
}

impl Setup {
    async fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let clickhouse = TestServer::start_with_writer(dir.path()).await;
        let server = Server::new(&clickhouse.target("analytics"));
        server.migrate().await.expect("the tables are created");
        let clock = ForwardClock::new();
        clock.advance(DAY_MS + 12 * HOUR_MS - clock.wall_ms() % DAY_MS);
        let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
        let node = TestNode::start_on(machine, |config| config.cluster.shards = 1).await;
        Self { node, clock, server, clickhouse, _dir: dir }
    }

    async fn export(&mut self) {
        let url = self.clickhouse.url();
        let exporting = |config: &mut Config| {
            let to = &mut config.clickhouse;
            to.minutes = true;
            (to.url, to.open_every, to.compare_every) = (url, Period::ms(500), Period::ms(1_000));
        };
        self.node.restart_with(exporting).await;
    }

    async fn send(&self, name: &str, ago_ms: i64) {
        let time_ms = self.node.node().app().now_ms() - ago_ms;
        let event =
            json!({"event": name, "timestamp": time_ms, "plan": "pro", "country_code": "GB"});
        assert_eq!(self.node.post_json("/v1/events", &event).await.counts().1, 1);
    }

    async fn define(&self, dimensions: &[&str]) {
        let sales = json!({"name": "sales", "event": ["buy"], "dimensions": dimensions});
        assert!(self.node.post_json("/v1/definitions", &sales).await.is_ok());
    }

    /// Removes the key of the first event from the shard, unless maintenance is faster. It must have
    /// no windows left.
    async fn remove_first_key(&self) {
        let (local, shard) = (self.node.node().app().router.local(), ShardId(0));
        in_time("the removal of a key", async {
            while local.glance(shard, |state| state.key(0).is_none()) != Some(true) {
                for keys in [vec![], vec![0]] {
                    let Some(number) = local.glance(shard, ShardState::moves) else { break };
                    let entry = HistoryEntry { number, what: Move::Forget { keys } };
                    local.move_history::<Vec<u8>>(shard, &entry, &[]).await.expect("decided");
                }
                pause().await;
            }
        })
        .await;
    }

    /// Waits until the rows of a grain that match a condition have this many events.
    async fn until(&self, grain: &str, condition: &str, events: u64) {
        let sql = format!(
            "SELECT sum(events) FROM analytics.rollups_{grain} FINAL WHERE gone = 0 AND {condition}"
        );
        until_number(&self.server, &sql, events).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_metric_keeps_the_names_of_its_dimensions() {
    let mut setup = Setup::start().await;
    setup.define(&["plan", "country_code"]).await;
    setup.send("buy", 0).await;
    assert!(answer(setup.node.request(Method::DELETE, "/v1/definitions/sales")).await.is_ok());
    setup.export().await;
    setup.until("1d", "metric = 'sales' AND dims['plan'] = 'pro' AND country_code = 'GB'", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_month_whose_events_were_all_deleted_is_found_without_the_list_of_parts() {
    let mut setup = Setup::start().await;
    setup.node.config.clickhouse.user = WRITER.to_owned();
    setup.export().await;
    setup.send("buy", 70 * DAY_MS).await;
    setup.until("1d", "metric = 'buy'", 1).await;
    setup.node.take_back("/v1/events/delete", json!({"event": "buy", "from": "2026-01-01"})).await;
    setup.until("1d", "metric = 'buy'", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_key_loses_its_deleted_rows_and_late_events_still_write_only_their_own() {
    let mut setup = Setup::start().await;
    setup.send("spam", DAY_MS).await;
    setup.send("buy", DAY_MS).await;
    let time_ms = setup.node.node().app().now_ms() - DAY_MS;
    let abroad = json!({"event": "buy", "timestamp": time_ms, "country_code": "US"});
    assert!(setup.node.post_json("/v1/events", &abroad).await.is_ok());
    // Regular comparisons would write whole metrics, and find what the export has missed.
    let url = setup.clickhouse.url();
    let exporting = |config: &mut Config| {
        let to = &mut config.clickhouse;
        (to.url, to.open_every, to.compare_every) = (url, Period::ms(500), Period::days(1));
    };
    setup.node.restart_with(exporting).await;
    setup.until("1d", "kind = 'event'", 3).await;

    setup.clickhouse.kill();
    setup.node.take_back("/v1/events/delete", json!({"event": "spam", "from": "2026-01-01"})).await;
    setup.remove_first_key().await;
    // This key gets the free id.
    setup.send("visit", DAY_MS).await;
    setup.node.stop().await;
    setup.clickhouse.restart().await;
    setup.node.restart_with(|_| {}).await;
    for grain in ["1h", "1d"] {
        setup.until(grain, "metric = 'spam'", 0).await;
        setup.until(grain, "kind = 'event'", 3).await;
    }

    setup.send("buy", DAY_MS).await;
    setup.until("1d", "metric = 'buy'", 3).await;
    let versions = "SELECT uniqExact(version) FROM analytics.rollups_1d FINAL WHERE metric = 'buy'";
    assert_eq!(setup.server.ask::<(u64,)>(versions).await, Ok(vec![(2,)]));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_day_on_which_a_retention_ends_is_written_and_compared() {
    let mut setup = Setup::start().await;
    let exception = r#"{ other = { raw = "1d" } }"#;
    setup.node.set(json!({"retention.minute": "3h", "retention.metrics": exception})).await;
    setup.export().await;
    setup.define(&["plan"]).await;
    setup.send("buy", HOUR_MS).await;
    setup.until("1m", "metric = 'sales'", 1).await;
    setup.define(&["plan", "country_code"]).await;
    assert!(setup.node.post_json("/v1/replays", &json!({"metric": "sales"})).await.is_ok());
    setup.until("1m", "metric = 'sales' AND country_code = 'GB'", 1).await;
    setup.until("1m", "metric = 'sales'", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_that_was_always_kept_is_exported_after_the_general_retention_was_raised() {
    let mut setup = Setup::start().await;
    let kept =
        |time| json!({"retention.minute": time, "retention.hour": time, "retention.day": time});
    setup.node.set(json!({"retention.metrics": r#"{ buy = { day = "forever" } }"#})).await;
    setup.node.set(kept("10d")).await;
    setup.send("buy", 50 * DAY_MS).await;
    setup.node.set(kept("1y")).await;
    setup.export().await;
    setup.until("1d", "metric = 'buy'", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_expired_for_a_tenant_stay_when_their_metric_gets_a_longer_retention() {
    let mut setup = Setup::start().await;
    setup.export().await;
    setup.send("buy", 50 * DAY_MS).await;
    setup.send("buy", 60 * DAY_MS).await;
    setup.until("1h", "metric = 'buy'", 2).await;
    setup.node.set(json!({"retention.tenants": r#"{ default = { day = "10d" } }"#})).await;
    let router = setup.node.node().app().router.clone();
    let has_expired =
        |state: &ShardState| Grain::ALL.into_iter().all(|grain| state.days(grain).is_empty());
    in_time("expiry", async {
        while router.local().glance(ShardId(0), has_expired) != Some(true) {
            setup.clock.advance(60_000);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    drop(router);
    setup.node.set(json!({"retention.metrics": r#"{ buy = { day = "1y" } }"#})).await;
    let compared = "tallymesh_clickhouse_last_comparison_timestamp_seconds";
    // Months that have not changed are not compared again.
    setup.export().await;
    let began = setup.node.node().app().now_ms() as f64 / 1e3;
    setup.node.until(compared, |compared| compared > began + 1.0).await;
    setup.until("1h", "metric = 'buy'", 2).await;

    // An audit knows them as expired, even without their key.
    setup.remove_first_key().await;
    let day = |ago: i64| rfc3339(Grain::Day.floor(setup.clock.wall_ms()) - ago * DAY_MS);
    let audit = setup.node.audit(&format!("from={}&to={}", day(61), day(48))).await;
    assert_eq!(audit["result"], "agrees", "{audit}");
}
