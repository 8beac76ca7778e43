//! Days in a time zone are the same in SQL as in `/v1/query`.

use serde_json::{Value, json};

use super::{node, rows};

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_midnight_makes_one_day_and_two_hours() {
    let Some(node) = node(|_| {}).await else { return };
    let sent: Vec<Value> = (0..3)
        .map(|hour| json!({"event": "open", "timestamp": format!("2025-10-26T0{hour}:30:00Z")}))
        .collect();
    assert!(node.post_json("/v1/events", &json!(sent)).await.is_ok());
    for (unit, counts) in [("day", json!([[3]])), ("hour", json!([[1], [1], [1]]))] {
        let bucket = format!("date_trunc('{unit}', time, 'Atlantic/Azores')");
        let sql = format!("select count(*) from events group by {bucket}");
        assert_eq!(rows(&node, &sql).await, counts, "{sql}");
    }
}

/// Vancouver has stayed at -07:00 since March 2026.
#[tokio::test(flavor = "multi_thread")]
async fn time_zones_follow_recent_rules() {
    let Some(node) = node(|_| {}).await else { return };
    let (time, zone) = ("'2026-12-10T07:30:15Z'::timestamptz", "'America/Vancouver'");
    for (unit, zone, begin) in [
        ("minute", zone, "2026-12-10T07:30:00Z"),
        ("hour", "'Asia/Kathmandu'", "2026-12-10T07:15:00Z"),
        ("day", "'+05:30'", "2026-12-09T18:30:00Z"),
        ("DAY", zone, "2026-12-10T07:00:00Z"),
        ("week", zone, "2026-12-07T07:00:00Z"),
        ("month", zone, "2026-12-01T07:00:00Z"),
        ("quarter", zone, "2026-10-01T07:00:00Z"),
        ("year", zone, "2026-01-01T08:00:00Z"),
    ] {
        let sql = format!("select date_trunc('{unit}', {time}, {zone})");
        assert_eq!(rows(&node, &sql).await, json!([[begin]]), "{sql}");
    }
    let local = "'2026-12-10 00:30:15'::timestamp";
    for sql in [
        format!("select ({time} at time zone {zone}) = {local}"),
        format!("select timezone({zone}, {time}) = {local}"),
        format!("select ({local} at time zone {zone}) = {time}"),
    ] {
        assert_eq!(rows(&node, &sql).await, json!([[true]]), "{sql}");
    }
}
