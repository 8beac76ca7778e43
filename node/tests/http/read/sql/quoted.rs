//! Numbers and booleans that were sent in quotes count in SQL as they do in `/v1/query`.

use serde_json::json;

use super::{node, rows};

#[tokio::test(flavor = "multi_thread")]
async fn quoted_values_count_in_columns_of_numbers_and_booleans() {
    let Some(node) = node(|config| config.cluster.shards = 1).await else { return };
    let plain = vec![json!({"event": "buy", "price": 1, "paid": false}); 20];
    assert!(node.post_json("/v1/events", &json!(plain)).await.is_ok());
    assert_eq!(rows(&node, "select count(price) from events").await, json!([[20]]));

    let mut quoted = vec![json!({"event": "buy", "price": "10", "paid": "true"}); 10];
    for price in [" +1e1 ", "free", "NaN", "inf", "1e999"] {
        quoted.push(json!({"event": "buy", "price": price, "paid": "yes"}));
    }
    // First on their own, then among plain values.
    for (sent, round) in [(quoted.clone(), 1), ([plain, quoted].concat(), 2)] {
        assert!(node.post_json("/v1/events", &json!(sent)).await.is_ok());
        // Repeated queries read from the column cache.
        for _ in 0..3 {
            for (condition, count) in [
                ("price > 2", 11),
                ("price is null", 4),
                ("paid", 10),
                ("properties['price'] = 'free'", 1),
            ] {
                let sql = format!("select count(*) from events where {condition}");
                assert_eq!(rows(&node, &sql).await, json!([[count * round]]), "{sql}");
            }
        }
    }
    let sum = rows(&node, "select sum(price) from events").await;
    assert_eq!(sum[0][0].as_f64(), Some(260.0));
}
