//! SQL tells its clients when it reads a time that a metric has not counted.

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::config::units::Keep;
use tokio_postgres::{AsyncMessage, NoTls};

use super::{ask, node};
use crate::http::harness::{TestNode, answer, in_time, pause, until_surveyed};

const SALES: &str = "select sum(count) from rollups_1d where metric = 'käufe'";

/// A node whose metric `käufe` lacks the events of January 10 and 20.
async fn with_a_late_metric() -> Option<TestNode> {
    let node = node(|config| {
        (config.sql.postgres, config.retention.day) = ("127.0.0.1:0".to_owned(), Keep::Forever);
    })
    .await?;
    let buy = |day| json!({"event": "buy", "timestamp": format!("2026-01-{day}T12:00:00Z")});
    assert!(node.post_json("/v1/events", &json!([buy(10), buy(20)])).await.is_ok());
    let metric = json!({"name": "käufe", "event": ["buy"]});
    assert!(node.post_json("/v1/definitions", &metric).await.is_ok());
    until_surveyed(&node).await;
    Some(node)
}

fn lacks(from: u8, to: u8) -> Value {
    let [from, to] = [from, to].map(|day| format!("2026-01-{day}T00:00:00Z"));
    let backfill = "tallymesh replay --metric 'käufe'";
    json!([{"metric": "käufe", "from": from, "to": to, "backfill": backfill}])
}

#[tokio::test(flavor = "multi_thread")]
async fn the_receipt_names_uncounted_times_unless_the_filters_exclude_them() {
    let Some(node) = with_a_late_metric().await else { return };
    for (from, expected) in [
        ("rollups_1d", lacks(10, 21)),
        ("rollups_1d r where r.metric in ('buy', 'käufe') and count > 0", lacks(10, 21)),
        ("rollups_1h where time >= '2026-01-11'", lacks(20, 21)),
        ("rollups_1m where time <= '2026-01-10'", lacks(10, 11)),
        ("rollups_1h where time > '2026-01-20'", lacks(20, 21)),
        ("events where value < (select max(count) from rollups_1d)", lacks(10, 21)),
        ("rollups_1d where time > '2026-01-20'", Value::Null),
        ("rollups_1m where time >= '2026-01-11' and time < '2026-01-20'", Value::Null),
        ("rollups_1m where time > now() - interval '1 day'", Value::Null),
        ("rollups_1d r where r.metric = 'buy'", Value::Null),
        ("rollups_1d where metric <> 'käufe'", Value::Null),
        ("rollups_1d where metric like 'b%'", Value::Null),
        ("rollups_1d where not defined", Value::Null),
        ("events", Value::Null),
    ] {
        let got = ask(&node, &format!("select count(*) from {from}")).await;
        assert_eq!(got.body["receipt"]["uncounted"], expected, "{from}: {got:?}");
        assert_eq!(got.body["receipt"]["complete"], expected.is_null(), "{from}: {got:?}");
    }
    assert!(answer(node.request(Method::PUT, "/v1/named/sales").body(SALES)).await.is_ok());
    for table in [
        node.request(Method::POST, "/v1/sql?format=csv").body(SALES),
        node.request(Method::GET, "/v1/named/sales?format=csv"),
    ] {
        let table = table.send().await.expect("answers");
        let receipt = table.headers()["tallymesh-receipt"].to_str().expect("ASCII");
        assert_eq!(
            serde_json::from_str::<Value>(receipt).expect("JSON")["uncounted"],
            lacks(10, 21)
        );
    }
    let sheet = node.request(Method::GET, "/v1/named/sales?format=sheet").send().await;
    let sheet = sheet.expect("answers").text().await.expect("UTF-8");
    let last = sheet.lines().last().expect("a line");
    assert!(last.contains("INCOMPLETE: ") && last.contains("käufe"), "{sheet}");
    let whole = node.request(Method::POST, "/v1/sql?format=sheet");
    let whole = whole.body("select timestamp '2026-01-10T08:30:00Z' as at, 'TZ' as land").send();
    let whole = whole.await.expect("answers").bytes().await.expect("is read");
    assert_eq!(whole, "\u{feff}at,land\n2026-01-10 08:30:00,TZ\n");

    let replay = json!({"metric": "käufe", "from": "2026-01-01T00:00:00Z"});
    assert!(node.post_json("/v1/replays", &replay).await.is_ok());
    let is_complete = async || {
        let got = ask(&node, SALES).await.body;
        assert!(got["receipt"]["complete"] == false || got["rows"] == json!([[2]]), "{got}");
        got["receipt"]["complete"] == true
    };
    in_time("the replay", async {
        while !is_complete().await {
            pause().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_postgres_client_gets_one_warning_of_uncounted_time() {
    let Some(node) = with_a_late_metric().await else { return };
    let address = node.node().postgres_address().expect("a port");
    let config = format!("host={} port={} user=ann", address.ip(), address.port());
    let (client, mut connection) = tokio_postgres::connect(&config, NoTls).await.expect("let in");
    // The driver has the statement described before it runs it.
    let query = async move { client.query_one(SALES, &[]).await.expect("answered") };
    let mut notices = Vec::new();
    let listen = async {
        while let Some(Ok(AsyncMessage::Notice(notice))) =
            std::future::poll_fn(|context| connection.poll_message(context)).await
        {
            notices.push(notice.to_string());
        }
    };
    in_time(SALES, futures::future::join(query, listen)).await;
    let begins = "WARNING: `käufe` may be too low before 2026-01-21";
    assert!(matches!(&notices[..], [one] if one.starts_with(begins)), "{notices:?}");
}
