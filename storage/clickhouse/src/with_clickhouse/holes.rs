//! What the comparison of raw events learns from ClickHouse.

use tallymesh_protocol::replay::deleted::Numbers;

use super::deletions::start_with;
use super::*;
use crate::events::holes::{KnownHoles, Scope};
use crate::events::ttl::Ttl;
use crate::server::Scopes;

#[tokio::test]
async fn neither_duplicates_nor_rows_of_an_earlier_epoch_hide_a_hole() {
    // Event n of each shard arrived n seconds after `DAY`.
    let insert = |epoch, which: &str| {
        format!(
            "INSERT INTO analytics.events (shard, number, version, time, received) SELECT \
             arrayJoin([0, 2, 3]) AS shard, number, {} + number, toDateTime({DAY} + number) AS t, \
             t FROM numbers(400000) WHERE {which}",
            version(epoch, 0)
        )
    };
    let is_lost = |n: &u64| [5, 70_001, 389_999].contains(n) || (131_071..200_000).contains(n);
    let lost = "shard > 0 AND (number IN (5, 70001, 389999) OR number BETWEEN 131071 AND 199999)";
    let dir = tempfile::tempdir().expect("a directory");
    let (_clickhouse, server) = start_with(&dir, "SYSTEM STOP MERGES").await;
    for sql in [insert(1, &format!("NOT ({lost})")), insert(1, "number = 389998"), insert(0, lost)]
    {
        server.run(&sql).await.expect("the rows are inserted");
    }
    let arrived_ms = i64::from(DAY + 70_000) * 1_000;
    let scope = Scope { end: 390_000, arrived_ms, earliest_ms: arrived_ms };
    let scopes = Scopes { epoch: 1, by_shard: [(ShardId(0), scope), (ShardId(2), scope)].into() };
    let mut suspects = Vec::new();
    for (shard, there) in server.count_events(&scopes).await.expect("counts") {
        suspects.extend(KnownHoles::default().compare(shard, scope, &there));
    }
    let holes = Numbers::of((70_000..390_000).filter(is_lost).collect());
    assert_eq!(KnownHoles::default().listed(&suspects, &holes), (holes.clone(), 0));
    assert_eq!(server.list_holes(&scopes, &suspects).await, Ok([(ShardId(2), holes)].into()));
}

#[tokio::test]
async fn a_ttl_is_never_taken_to_keep_rows_longer_than_it_does() {
    let days = |days| days * DAY_MS - HOUR_MS;
    let by_arrival = |of| Some(Ttl { after_arrival_ms: days(of), ..Ttl::NONE });
    let by_time = |of| Some(Ttl { after_time_ms: days(of), ..Ttl::NONE });
    let dir = tempfile::tempdir().expect("a directory");
    let (_clickhouse, server) = start_with(&dir, "SELECT 1").await;
    for (rules, right) in [
        ("toDateTime(received) + INTERVAL 30 DAY", by_arrival(30)),
        ("received::DateTime + INTERVAL '2' WEEK DELETE", by_arrival(14)),
        ("toDateTime(time, 'UTC') + INTERVAL '1 month'", by_time(28)),
        ("toDate(time) + INTERVAL 7 DAY", by_time(5)),
        (
            "toMonday(time) + 1 TO VOLUME 'default', toDate(time) RECOMPRESS CODEC(ZSTD)",
            Some(Ttl::NONE),
        ),
        (
            "toDateTime(time) + INTERVAL 72 HOUR WHERE event = 'it''s, TO DISK ( SETTINGS ', \
             toDateTime(time) + INTERVAL 1 YEAR",
            by_time(3),
        ),
        ("toStartOfMonth(time) + INTERVAL 1 MONTH", None),
        ("toDateTime(time) + toIntervalDay(if(tenant = 'a', 1, 90))", None),
        ("toDateTime(time) + INTERVAL 9 DAY - INTERVAL 1 WEEK", None),
    ] {
        server.run(&format!("ALTER TABLE analytics.events MODIFY TTL {rules}")).await.expect(rules);
        let engine = server.events_engine().await.expect("answers");
        assert_eq!(Ttl::NONE.with_table(&engine).ok(), right, "{engine}");
    }
    assert_eq!(Ttl::NONE.with_table("Null"), Err("its engine is Null".to_owned()));
}
