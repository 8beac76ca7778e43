//! Columns that are read repeatedly come from memory, and give the same answers as the files.

use serde_json::json;

use super::{ask, node, rows};
use crate::http::harness::{TestNode, in_time};

const NAMES: [&str; 3] = ["view", "buy", "leave"];

/// The user and the value of an event. Ids are too long to be stored inside an Arrow view.
fn said(n: u64) -> (String, u64) {
    (format!("user-with-a-long-id-{}", n % 101), n % 7)
}

async fn send(node: &TestNode, numbers: std::ops::Range<u64>) {
    let event = |n: u64| {
        let (user, value) = said(n);
        json!({"event": NAMES[n as usize % 3], "user_id": user, "value": value}).to_string()
    };
    let lines: Vec<String> = numbers.map(event).collect();
    for some in lines.chunks(5_000) {
        assert_eq!(node.post_ndjson(some.join("\n")).await.status, 200);
    }
}

/// Repeats each query until its columns have been seen, cached and read from the cache, for each
/// choice of event names.
async fn check(node: &TestNode, sent: u64, without: &str) {
    for names in [&NAMES[..], &NAMES[1..], &NAMES[1..2]] {
        let filter = match names.len() {
            3 => String::new(),
            _ => format!("where event in ('{}')", names.join("', '")),
        };
        // The filter combines two columns, so their batches must be split at the same rows.
        let sql = format!(
            "select count(user_id), (sum(value) filter (where user_id like '%7'))::int from events \
             {filter}"
        );
        let is_asked = |n: &u64| names.contains(&NAMES[*n as usize % 3]);
        let all = || (0..sent).filter(is_asked).map(said).filter(|(user, _)| user != without);
        let sum: u64 = all().filter(|(user, _)| user.ends_with('7')).map(|(_, value)| value).sum();
        for round in 0..3 {
            assert_eq!(rows(node, &sql).await, json!([[all().count(), sum]]), "{round}: {sql}");
        }
        let plan = rows(node, &format!("explain {sql}")).await.to_string();
        assert!(plan.contains("from memory") && !plan.contains(" 0 of them"), "{plan}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_queries_see_new_events_and_no_forgotten_ones() {
    let Some(node) = node(|config| config.cluster.shards = 1).await else { return };
    send(&node, 0..20_000).await;
    // Each round of the recursion reads the events again, also while they are being cached.
    let recursive = "with recursive rounds(n) as (
            select 0 union all
            select n + 1 from rounds, (select max(user_id) as last from events) as users
            where last is not null and n < 3)
        select max(n) from rounds";
    for _ in 0..3 {
        assert_eq!(rows(&node, recursive).await, json!([[3]]));
    }
    check(&node, 20_000, "").await;
    send(&node, 20_000..20_500).await;
    check(&node, 20_500, "").await;

    let (user, _) = said(7);
    assert!(node.post_json("/v1/events/forget", &json!({"users": [user]})).await.is_ok());
    let left = format!("select count(*) from events where user_id = '{user}'");
    in_time("the deletion", async {
        while ask(&node, &left).await.body["rows"] != json!([[0]]) {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    })
    .await;
    check(&node, 20_500, &user).await;
}
