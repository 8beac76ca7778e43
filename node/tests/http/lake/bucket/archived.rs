//! A file that somebody archived is a gap in the answer, and an error for whoever needs all data.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;
use tallymesh_node::config::units::ByteSize;

use super::{audit, read_only, serve};
use crate::http::harness::{TestNode, answer, client, in_time};
use crate::http::lake::{crowded, files, send};

const MINUTES: &str =
    "/v1/query?metric=page_view&from=2026-01-01&to=2026-01-02&step=1m&fill=zero&limit=1440";
const DAYS: &str = "/v1/query?metric=page_view&from=2026-01-01&to=2026-01-11&step=1d";
const FROM_EVENTS: &str =
    "/v1/query?metric=page_view&from=2026-01-01&to=2026-01-11&agg=users&exact=1";

/// The folders whose files get archived.
const ARCHIVED: [&str; 2] = ["/rollups_1m/", "/events/"];

async fn bucket(dir: PathBuf, is_restored: Arc<AtomicBool>) -> String {
    let refuse = move |key: String| {
        let is_archived = !is_restored.load(Ordering::SeqCst)
            && ARCHIVED.iter().any(|folder| key.contains(folder));
        std::future::ready(is_archived.then_some("InvalidObjectState"))
    };
    read_only(dir, refuse).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archived_file_is_a_gap_until_it_is_restored() {
    // The files go to a directory first, so that none of them is in the node's cache.
    let lake = tempfile::tempdir().expect("a directory");
    let mut node = TestNode::start_with(|config| {
        crowded(config);
        (config.lake.raw, config.lake.url) = (ByteSize::mib(1), lake.path().display().to_string());
    })
    .await;
    send(&node, 0, 40_000).await;
    let is_stored = |folder: &&str| {
        files(lake.path()).iter().any(|path| path.to_string_lossy().contains(*folder))
    };
    node.until("tallymesh_shard_file_bytes", |_| ARCHIVED.iter().all(is_stored)).await;
    node.until("tallymesh_shard_file_bytes", |bytes| bytes == 0.0).await;
    node.until("tallymesh_shard_raw_file_bytes", |bytes| bytes == 0.0).await;
    let whole = node.get(MINUTES).await.body["data"].clone();
    node.stop().await;

    let is_restored = Arc::new(AtomicBool::new(false));
    let url = bucket(lake.path().to_owned(), is_restored.clone()).await;
    let (running, client) = (serve(&node, &url, &[]), client());
    let get = async |path: &str| {
        in_time(path, answer(client.get(format!("{}{path}", running.url)))).await
    };

    let cached = format!("{MINUTES}&cache=on");
    let got = get(&cached).await;
    assert!(got.is_ok() && got.body["receipt"]["complete"] == false, "{got:?}");
    let gaps = got.body["receipt"]["archived"].as_array().expect("gaps");
    let restore = gaps[0]["restore"].as_str().expect("a command");
    assert!(restore.starts_with("aws s3api restore-object --bucket bucket --key "), "{restore}");
    let rows = got.body["data"].as_array().expect("rows");
    assert_eq!(rows.len(), 1_440);
    for (row, whole) in rows.iter().zip(whole.as_array().expect("rows")) {
        let time = row["time"].as_str();
        let is_in_gap =
            gaps.iter().any(|gap| gap["from"].as_str() <= time && time < gap["to"].as_str());
        let expected = if is_in_gap { &Value::Null } else { &whole["values"]["count"] };
        assert_eq!(&row["values"]["count"], expected, "{row}");
    }
    let receipt = get(DAYS).await.body["receipt"].clone();
    assert!(receipt["complete"] == true && receipt.get("archived").is_none(), "{receipt}");
    let receipt = get(FROM_EVENTS).await.body["receipt"].clone();
    let restore = receipt["archived"][0]["restore"].to_string();
    assert!(receipt["complete"] == false && restore.contains("/events/"), "{receipt}");

    let refused = get(&format!("{MINUTES}&partial=fail")).await;
    assert_eq!(refused.problem(), (503, "shard_unavailable"), "{refused:?}");
    assert!(refused.body["detail"].to_string().contains("restore-object"), "{refused:?}");
    assert_eq!(refused.body["retry_after_ms"], 300_000, "{refused:?}");

    // The body of a table has no receipt.
    for format in ["csv", "sheet"] {
        let refused = get(&format!("{MINUTES}&format={format}")).await;
        assert_eq!(refused.status, 503, "{format}");
        assert!(refused.body["detail"].to_string().contains("restore-object"), "{refused:?}");
    }
    let sheet = get(&format!("{MINUTES}&format=sheet&partial=allow")).await;
    let last = sheet.body.as_str().and_then(|text| text.lines().last());
    assert_eq!(last, Some("INCOMPLETE: files are archived"));
    let sheet = get(&format!("{DAYS}&format=sheet")).await;
    assert!(sheet.is_ok() && !sheet.body.to_string().contains("INCOMPLETE"), "{sheet:?}");

    // An archived object is not lost. One that is gone is, of raw events as well as of windows.
    let found = audit(&running).await;
    let layers = found["layers"].as_array().expect("a list");
    let cold = layers.iter().find(|layer| layer["layer"] == "cold").expect("there are files");
    assert!(found["result"] == "agrees" && cold["items"].as_u64() >= Some(2), "{found}");
    for folder in ARCHIVED {
        let mut stored = files(lake.path());
        stored.retain(|path| path.to_string_lossy().contains(folder));
        let rename = |from: &str, to: &str| {
            for path in &stored {
                std::fs::rename(path.with_extension(from), path.with_extension(to))
                    .expect("renames");
            }
        };
        rename("parquet", "gone");
        let found = audit(&running).await;
        let what = found["differences"][0]["what"].to_string();
        assert!(found["differs_in"] == "cold" && what.contains(folder), "{found}");
        rename("gone", "parquet");
    }

    // The answer with the gap must not have been cached.
    is_restored.store(true, Ordering::SeqCst);
    let got = get(&cached).await.body;
    assert!(got["receipt"]["complete"] == true && got["data"] == whole, "{}", got["receipt"]);
}
