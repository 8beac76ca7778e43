//! Tests with a real ClickHouse server.

mod deletions;
mod holes;
mod profiles;

use bytes::Bytes;
use serde_json::Value;
use tallymesh_protocol::aggregate::{Accumulator, Wants};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::key::{DEFAULT_DIMENSIONS, KeyView, MetricKind, encode_key};
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS};

use crate::compare::{self, Stretch, Sums};
use crate::events::cursor::Checkpoint;
use crate::rows::{Row, row_key, version};
use crate::schema::MIGRATIONS;
use crate::server::{Checkpoints, Progress, Replicas, Server, Target};
use crate::test_server::{TestServer, WRITER};

const ALL: Wants =
    Wants { values: true, last: false, users: true, sessions: true, quantiles: true };
/// 2026-01-01.
const DAY: u32 = 1_767_225_600;

fn key(metric: &str, dimensions: &[Option<&str>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_key(&mut bytes, MetricKind::Default, "default", metric, dimensions.iter().copied());
    bytes
}

/// Hashes as uniform as those of real identities.
fn identity(n: u64) -> u64 {
    tallymesh_protocol::hash::key_hash(&n.to_le_bytes()) as u64 | 1
}

/// Events of users `from..to`, each with its number as value.
fn events(from: u64, to: u64) -> Accumulator {
    let mut cell = Accumulator::default();
    (from..to).for_each(|n| cell.add(ALL, 0, n, identity(n), identity(n / 2), Some(n as f64)));
    cell
}

struct Rows(Vec<u8>);

impl Rows {
    fn with(mut self, key: &[u8], shard: u16, time: u32, index: u64, values: &Accumulator) -> Self {
        let dimensions = DEFAULT_DIMENSIONS.map(str::to_owned);
        let key = KeyView::parse(key).expect("own encoding");
        Row {
            key,
            dimensions: &dimensions,
            time,
            shard: ShardId(shard),
            version: version(0, index),
        }
        .put(&mut self.0, values);
        self
    }

    async fn write(self, server: &Server) {
        for table in ["rollups_1h", "rollups_1d"] {
            server.insert(table, Bytes::from(self.0.clone())).await.expect("ClickHouse takes them");
        }
    }
}

async fn one<T: serde::de::DeserializeOwned>(server: &Server, sql: &str) -> T {
    let mut rows = server.ask(sql).await.unwrap_or_else(|failure| panic!("{sql}: {failure}"));
    assert_eq!(rows.len(), 1, "{sql}");
    rows.remove(0)
}

#[tokio::test]
async fn clickhouse_is_correct_after_late_events_leader_changes_and_a_kill() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    server.check().await.expect("it can do all that is needed");
    assert_eq!(server.migrate().await.expect("the schema").len(), MIGRATIONS.len());
    assert!(server.pending().await.expect("an answer").is_empty());

    let (gb, us) = (
        key("page_view", &[Some("web"), None, Some("GB")]),
        key("page_view", &[Some("web"), None, Some("US")]),
    );
    Rows(Vec::new())
        .with(&gb, 0, DAY, 100, &events(0, 100))
        .with(&us, 0, DAY, 100, &events(50, 150))
        .write(&server)
        .await;
    // Write a row that includes late events, then the older row that a deposed leader had read
    // before them, and then the same key in another shard.
    Rows(Vec::new()).with(&gb, 0, DAY, 150, &events(0, 120)).write(&server).await;
    Rows(Vec::new()).with(&gb, 0, DAY, 100, &events(0, 100)).write(&server).await;
    Rows(Vec::new()).with(&gb, 3, DAY, 7, &events(100, 200)).write(&server).await;
    clickhouse.kill();
    assert!(
        server.run("SELECT 1").await.is_err_and(|failure| failure.passes),
        "nobody answers for now"
    );
    clickhouse.restart().await;

    let by_country: Vec<(String, u64, u64, u64)> = server
        .ask(
            "SELECT country_code, events, users, sessions FROM analytics.breakdown_daily ORDER BY \
             1",
        )
        .await
        .expect("an answer");
    assert_eq!(by_country, [("GB".to_owned(), 220, 200, 100), ("US".to_owned(), 100, 100, 50)]);
    let (date, users, unique, count): (String, u64, u64, f64) = one(
        &server,
        "SELECT date, users, (SELECT unique_users FROM analytics.dashboard_daily_metrics), count \
         FROM analytics.metrics_daily",
    )
    .await;
    assert_eq!((date.as_str(), users, unique, count), ("2026-01-01", 200, 200, 320.0));
    let (sum, average, least, most): (f64, f64, f64, f64) = one(
        &server,
        "SELECT value_sum, value_avg, value_min, value_max FROM analytics.metrics_hourly WHERE \
         metric = 'page_view'",
    )
    .await;
    let values: Vec<u64> = (0..120).chain(50..150).chain(100..200).collect();
    let right = values.iter().sum::<u64>() as f64;
    assert_eq!((sum, average, least, most), (right, right / 320.0, 0.0, 199.0));

    // BI tools send their own SQL settings, which change the meaning of names and sums. The views
    // must work with these too.
    let views: Vec<(String,)> = server
        .ask("SELECT name FROM system.tables WHERE database = 'analytics' AND engine = 'View'")
        .await
        .expect("views");
    assert_eq!(views.len(), 8);
    for chosen in [
        "prefer_column_name_to_alias = 1",
        "aggregate_functions_null_for_empty = 1",
        "final = 1",
        "readonly = 1",
        "allow_experimental_analyzer = 0",
    ] {
        for (view,) in &views {
            let same = format!(
                "SELECT sum(cityHash64(* EXCEPT ('users|sessions|value'))) FROM analytics.{view}"
            );
            let right: (Value,) = one(&server, &same).await;
            assert_eq!(
                one::<(Value,)>(&server, &format!("{same} SETTINGS {chosen}")).await,
                right,
                "{view}: {chosen}"
            );
        }
    }

    // Our summary must equal the one that ClickHouse computes.
    let mut sums = Sums::default();
    [(&gb, 120), (&us, 100)].into_iter().for_each(|(key, events)| {
        sums.add(row_key(&KeyView::parse(key).expect("own encoding")), events)
    });
    let day_ms = i64::from(DAY) * 1_000;
    for grain in [Grain::Hour, Grain::Day] {
        let month = Stretch::month(grain, day_ms).expect("a month");
        for by in [Grain::Hour, Grain::Day] {
            let found = compare::sums(&server, month, &[ShardId(0)], by).await.expect("an answer");
            assert_eq!(found.into_iter().collect::<Vec<_>>(), [((ShardId(0), day_ms), sums)]);
        }
        let by_metric =
            compare::metrics(&server, month, &[ShardId(0), ShardId(3)]).await.expect("an answer");
        let name = (MetricKind::Default, "default".to_owned(), "page_view".to_owned());
        assert_eq!((by_metric.len(), by_metric[&ShardId(0)].get(&name)), (2, Some(&sums)));
        let later = Stretch { from_ms: day_ms + HOUR_MS, ..month };
        assert!(
            compare::sums(&server, later, &[ShardId(0)], Grain::Hour)
                .await
                .expect("an answer")
                .is_empty()
        );
        assert!(
            compare::months(&server)
                .await
                .expect("an answer")
                .contains_key(&(grain, month.from_ms))
        );
        let events = compare::events(&server, grain, "default", day_ms, day_ms + DAY_MS)
            .await
            .expect("an answer");
        assert_eq!(
            events.into_iter().collect::<Vec<_>>(),
            [((day_ms, MetricKind::Default, "page_view".to_owned()), 320)]
        );
        assert!(
            compare::events(&server, grain, "o'ne\\", day_ms, day_ms + DAY_MS)
                .await
                .expect("an answer")
                .is_empty()
        );
    }

    // After a restore some windows no longer exist. The newer row stays.
    let day = Stretch { grain: Grain::Day, from_ms: day_ms, to_ms: day_ms + DAY_MS };
    let old = compare::written_before(&server, day, ShardId(0), None, version(1, 0))
        .await
        .expect("an answer");
    let old: Vec<(i64, u64)> = old.into_iter().collect();
    assert_eq!(old.len(), 2);
    compare::withdraw(&server, day, ShardId(0), &old, version(0, 149))
        .await
        .expect("ClickHouse takes it");
    let left = compare::sums(&server, day, &[ShardId(0)], Grain::Day).await.expect("an answer");
    assert_eq!(
        left.values().map(|sums| (sums.windows, sums.events)).collect::<Vec<_>>(),
        [(1, 120)]
    );
}

#[tokio::test]
async fn old_databases_are_migrated_and_views_are_optional() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start_with_writer(dir.path()).await;
    let target = clickhouse.target("analytics");
    let (admin, node) =
        (Server::new(&target), Server::new(&Target { user: WRITER.to_owned(), ..target.clone() }));
    assert!(
        node.migrate_to_write().await.is_err_and(|refused| !refused.passes),
        "there are no tables"
    );

    for step in &MIGRATIONS[..3] {
        for statement in step.script(&target.place) {
            admin.run(&statement).await.expect("it is run");
        }
    }
    let states = "SELECT countIf(table LIKE 'breakdown%'), countIf(table LIKE 'states%') FROM \
                  system.columns WHERE database = 'analytics' AND type LIKE 'AggregateFunction%'";
    assert_eq!(one::<(u8, u8)>(&admin, states).await, (6, 0), "many tools cannot open such a view");
    // Some installations already have a table with this name, from a common recipe.
    admin.run("DROP VIEW analytics.dashboard_daily_metrics").await.expect("it is dropped");
    admin
        .run(
            "CREATE TABLE analytics.dashboard_daily_metrics ENGINE = Log AS SELECT 7 AS \
             event_count",
        )
        .await
        .expect("a table");
    let refused =
        node.migrate_to_write().await.expect("it can write").expect("it may not make views");
    assert!(refused.text.contains("0004_states.sql"), "{refused}");
    assert_eq!(admin.migrate().await.map(|steps| steps.len()), Ok(MIGRATIONS.len() - 3));
    assert_eq!(one::<(u8, u8)>(&admin, states).await, (0, 6));
    assert_eq!(
        one::<(u8,)>(&admin, "SELECT event_count FROM analytics.dashboard_daily_metrics").await,
        (7,),
        "it stays"
    );
    assert_eq!(node.migrate_to_write().await, Ok(None));

    admin.run("DROP VIEW analytics.metrics_daily").await.expect("it is dropped");
    assert!(node.migrate_to_write().await.is_ok_and(|refused| refused.is_some()));
    assert_eq!(
        admin.migrate().await.map(|steps| steps.len()),
        Ok(MIGRATIONS.len() - 1),
        "and what comes after it"
    );
    assert_eq!(one::<(u8, u8)>(&admin, states).await, (0, 6));
}

#[tokio::test]
async fn checkpoints_of_events_work_before_their_migration_and_beside_older_builds() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    for statement in MIGRATIONS[..5].iter().flat_map(|step| step.statements(server.place())) {
        server.run(&statement).await.expect("it is run");
    }
    let at = |gap, next, files_below, are_detailed| Checkpoints {
        by_shard: [(ShardId(3), Checkpoint { gap, next, files_below })].into(),
        are_detailed,
    };
    let round_trip = async |checkpoints: Checkpoints| {
        server.save_checkpoints("c1", 1, &checkpoints).await.expect("saves");
        server.checkpoints(1).await.expect("reads")
    };
    assert_eq!(round_trip(at(10..20, 30, 7, false)).await, at(10..10, 10, 0, false));
    server.migrate().await.expect("the schema");
    assert_eq!(round_trip(at(10..20, 30, 7, true)).await, at(10..20, 30, 7, true));
    // An older build leads the shard for a while.
    assert_eq!(round_trip(at(40..40, 40, 0, false)).await, at(40..40, 40, 0, true));
    assert!(server.checkpoints(2).await.expect("reads").by_shard.is_empty());
}

#[tokio::test]
async fn a_database_belongs_to_one_cluster_and_rows_go_to_a_replica_that_answers() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("analytics"));
    server.migrate().await.expect("the schema");
    // Two clusters claim an empty database at the same time.
    let (us, them) = tokio::join!(server.claim("us"), server.claim("them"));
    assert!(us.is_ok() != them.is_ok(), "{us:?} {them:?}");
    let (winner, loser) = if us.is_ok() { ("us", "them") } else { ("them", "us") };
    for _ in 0..2 {
        server.claim(winner).await.expect("it is theirs already");
        let refused = server.claim(loser).await.expect_err("both would write the same keys");
        assert!(
            !refused.passes
                && refused.text.contains(&format!("another Tallymesh cluster ({winner})")),
            "{refused}"
        );
    }
    assert_eq!(server.take_over().await, Ok(None), "there is nothing to take");
    server.save_written(winner, &[(ShardId(0), version(2, 160))]).await.expect("it is kept");
    server
        .save_flushed(winner, &[(ShardId(0), version(2, 150)), (ShardId(3), 7)])
        .await
        .expect("it is kept");
    server
        .save_flushed(winner, &[(ShardId(0), 100)])
        .await
        .expect("one that comes late changes nothing");
    let flushed = [(ShardId(0), version(2, 150)), (ShardId(3), 7)].into();
    let written = [(ShardId(0), version(2, 160))].into();
    assert_eq!(server.progress(winner).await, Ok(Progress { flushed, written, taken_over: 0 }));
    assert!(
        server
            .progress(loser)
            .await
            .is_err_and(|failure| failure.text.contains("another Tallymesh cluster"))
    );
    for taken_over in [3, 4] {
        assert_eq!(server.take_over().await, Ok(Some(winner.to_owned())));
        assert_eq!(
            server.progress(winner).await.map(|progress| progress.taken_over),
            Ok(taken_over),
            "more than all that was written"
        );
    }

    // Nobody listens at 127.0.0.9.
    let hosts = [vec!["127.0.0.9", "127.0.0.1"], vec!["127.0.0.1", "127.0.0.9"]]
        .map(|hosts| hosts.into_iter().map(str::to_owned).collect::<Vec<String>>());
    let replicas = Replicas::new(&clickhouse.target("analytics"), &hosts.to_vec());
    let rows = Rows(Vec::new()).with(&key("page_view", &[None; 3]), 0, DAY, 1, &events(0, 10)).0;
    replicas.insert(0, "rollups_1h", Bytes::from(rows)).await.expect("the second has it");
    let (events,): (u64,) =
        one(&server, "SELECT sum(events) FROM analytics.rollups_1h FINAL").await;
    assert_eq!(events, 10);
    let attempts = std::cell::Cell::new(0);
    let on_each = replicas.on_each_shard(|one| {
        attempts.update(|count| count + 1);
        one.run("SELECT 1")
    });
    assert_eq!(
        (on_each.await.is_ok(), attempts.get()),
        (true, 2),
        "each stays with one that answers"
    );
}

#[tokio::test]
async fn an_error_in_the_middle_of_an_answer_keeps_its_code() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let sql = "SELECT number + throwIf(number = 2500000) FROM numbers(3000000)";
    let answer = Server::new(&clickhouse.target("analytics")).ask::<(u64,)>(sql).await;
    assert_eq!(answer.expect_err("it throws").code, Some(395));
}

/// Quantiles must be within 1 % of the true ones for all values. ClickHouse's own sketch is not
/// used as a reference.
#[tokio::test]
async fn clickhouse_merges_our_states_like_its_own() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let server = Server::new(&clickhouse.target("states"));
    server.migrate().await.expect("the schema");

    // Overlapping sets in every encoding, and their union.
    for (metric, total) in [("few", 250), ("many", 30_000), ("very many", 200_000)] {
        let step = total / 50;
        let parts = (0..50).map(|part| (part, events(part * step, (part + 2).min(50) * step)));
        let mut rows = Rows(Vec::new());
        for (part, cell) in parts {
            rows = rows.with(
                &key(metric, &[None, None, Some(&format!("{part:02}"))]),
                0,
                DAY,
                1,
                &cell,
            );
        }
        rows.with(&key("whole", &[None; 3]), total as u16, DAY, 1, &events(0, total))
            .write(&server)
            .await;
        let states = "hex(uniqCombined64MergeState(13)(users)), uniqCombined64Merge(13)(users) \
                      FROM states.rollups_1h FINAL";
        let (merged, users): (String, f64) =
            one(&server, &format!("SELECT {states} WHERE metric = '{metric}'")).await;
        let (whole, _): (String, f64) = one(
            &server,
            &format!("SELECT {states} WHERE metric = 'whole' AND shard = {}", total as u16),
        )
        .await;
        if total > 256 {
            assert!(merged == whole, "{metric}: the registers are ours");
        }
        let error = if total > 256 { 0.04 } else { 0.0 };
        assert!((users / total as f64 - 1.0).abs() <= error, "{metric}: {users} of {total}");
    }

    let amounts = |n: u64| (identity(n) >> 11) as f64 / (1u64 << 53) as f64;
    type ValueOf = fn(f64) -> f64;
    let kinds: [(&str, ValueOf); 4] = [
        ("below one", |x| x.powi(3) * 0.9 + 1e-6),
        ("wide", |x| 10f64.powf(x * 12.0 - 4.0)),
        ("both signs", |x| (x - 0.5) * 300.0),
        ("with zeroes", |x| if x < 0.4 { 0.0 } else { x * 10.0 }),
    ];
    for (metric, value_of) in kinds {
        let mut values: Vec<f64> = (0..2_308).map(|n| value_of(amounts(n))).collect();
        let mut rows = Rows(Vec::new());
        for (part, range) in [0..1, 1..8, 8..308, 308..2_308].into_iter().enumerate() {
            let mut cell = Accumulator::default();
            values[range].iter().for_each(|value| cell.add(ALL, 0, 0, 1, 1, Some(*value)));
            rows =
                rows.with(&key(metric, &[None, None, Some(&part.to_string())]), 0, DAY, 1, &cell);
        }
        rows.write(&server).await;
        let (found,): (Vec<f64>,) = one(
            &server,
            &format!(
                "SELECT [p50, p90, p95, p99] FROM states.metrics_hourly WHERE metric = '{metric}'"
            ),
        )
        .await;
        values.sort_by(f64::total_cmp);
        for (q, found) in [0.5, 0.9, 0.95, 0.99].into_iter().zip(found) {
            let right = values[(q * (values.len() - 1) as f64) as usize];
            assert!(
                (found - right).abs() <= right.abs() * 0.0101,
                "{metric} {q}: {found}, not {right}"
            );
        }
    }
}

#[tokio::test]
async fn permanent_errors_are_distinguished_from_temporary_ones() {
    let dir = tempfile::tempdir().expect("a directory");
    let clickhouse = TestServer::start(dir.path()).await;
    let mut target = clickhouse.target("analytics");
    let server = Server::new(&target);
    let missing = server
        .insert("rollups_1h", Bytes::from_static(b"x"))
        .await
        .expect_err("there is no schema");
    assert!(
        missing.passes && missing.is_unprepared() && missing.text.contains("(code "),
        "{missing}"
    );
    let plain = Target { url: target.url.replace("http:", "https:"), ..target.clone() };
    let untrusted = Server::new(&plain).check().await.expect_err("it does not speak TLS");
    assert!(untrusted.passes && untrusted.code.is_none(), "{untrusted}");
    target.user = "nobody".to_owned();
    let refused = Server::new(&target).check().await.expect_err("there is no such user");
    assert!(!refused.passes && refused.text.contains("nobody"), "{refused}");
    target.user = "default".to_owned();
    target.place.cluster = Some("elsewhere".to_owned());
    let unknown = Server::new(&target).check().await.expect_err("there is no such cluster");
    assert!(!unknown.passes && unknown.text.contains("knows no cluster `elsewhere`"), "{unknown}");
}
