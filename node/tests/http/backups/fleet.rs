//! Backups in a fleet, whose nodes must not undo each other's work.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use tallymesh_node::backup::{Order, record};
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::{OrAuto, Period};
use tallymesh_protocol::parcel::Message;
use tallymesh_protocol::time::MINUTE_MS;

use super::back_up;
use crate::http::admin::fleet::{fleet_with, stop, whole};
use crate::http::harness::{ForwardClock, TestNode, in_time, pause, run_command};

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_or_a_second_backup_does_not_release_the_rows_that_another_node_holds() {
    let mut nodes = fleet_with(|_| Machine::this_one(), |_, _| {}).await;
    let (app, url) = (nodes[0].node().app(), nodes[0].dir().join("backups"));
    in_time("the settings", async {
        while nodes
            .iter()
            .any(|node| node.node().app().router.agreed().settings().journeys.is_none())
        {
            pause().await;
        }
    })
    .await;
    // The backup of a node that is no longer a member holds up no other.
    record::begin(&app.router, "removed", app.now_ms()).await.expect("recorded");
    // Stands for a backup on n1 that is still saving the shards.
    record::begin(&app.router, "n1", app.now_ms()).await.expect("recorded");
    app.router.tell_about_rows(Message::Hold { for_ms: 600_000 }).await.expect("all shards hold");
    let piece = Message::Piece { source: 0, id: 1, previous: 0, is_removal: false };
    for dry_run in [true, false] {
        let second = back_up(&nodes[1], json!({"url": url, "dry_run": dry_run})).await;
        let is_refused = second["outcome"]["failure"].to_string().contains("n1 has been making");
        assert_eq!(is_refused, !dry_run, "{second}");
        let why = app.router.tell_about_rows(piece).await.expect_err("the rows are still held");
        assert!(why.contains("refuses them"), "{why}");
    }
    let made = back_up(&nodes[0], json!({"url": url})).await;
    assert!(made["outcome"]["failure"].is_null(), "{made}");
    app.router.tell_about_rows(piece).await.expect("n1 has released the rows");
    stop(&mut nodes).await;
}

/// Makes a backup as the schedule would, and returns the number of old ones that it removed.
async fn removed_on_schedule(node: &TestNode, url: &str) -> usize {
    let backups = &node.node().app().backups;
    let order = Order { url: url.to_owned(), keep: None, dry_run: false, allow_missing: false };
    backups.begin(order).expect("begins");
    in_time("a backup", async {
        while backups.with_status(|running, _| running.is_some()) {
            pause().await;
        }
    })
    .await;
    let outcome = backups.with_status(|_, last| last.cloned()).expect("it has ended");
    assert!(outcome.made.is_ok() && outcome.warning.is_none(), "{outcome:?}");
    outcome.removed
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_keep_follows_the_last_scheduled_backup() {
    let mut nodes = fleet_with(
        |_| Machine::this_one(),
        |at, config| {
            config.cluster.shards = 1;
            if at == 0 {
                config.backup.keep = OrAuto::Set(2);
            }
        },
    )
    .await;
    let url = nodes[0].dir().join("backups").display().to_string();
    assert_eq!(removed_on_schedule(&nodes[0], &url).await, 0);
    // The number in a request applies to that request only.
    let requested = back_up(&nodes[0], json!({"url": url, "keep": 5})).await;
    assert!(requested["outcome"]["failure"].is_null(), "{requested}");
    in_time("the end of that backup on n2", async {
        while nodes[1].node().app().backups.record() != nodes[0].node().app().backups.record() {
            pause().await;
        }
    })
    .await;
    assert_eq!(removed_on_schedule(&nodes[1], &url).await, 1);
    stop(&mut nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_does_not_share_the_place_of_the_backups_says_so() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes = fleet_with(
        |_| Machine::this_one(),
        |at, config| {
            let place = dir.path().join(if at == 2 { "own" } else { "shared" });
            (config.cluster.shards, config.backup.url) = (1, place.display().to_string());
        },
    )
    .await;
    back_up(&nodes[0], json!({})).await;
    nodes[2].until("tallymesh_backup_up", |up| up == 0.0).await;
    let warnings = nodes[2].get("/health").await.body["warnings"].to_string();
    assert!(warnings.contains("that all nodes share it"), "{warnings}");
    assert_eq!(nodes[1].metric("tallymesh_backup_up").await, 1.0);
    stop(&mut nodes).await;
}

async fn misses_first_backup(node: &TestNode) -> bool {
    node.get("/health").await.body["warnings"].to_string().contains("none has been made")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_that_the_node_on_duty_lacks_is_reported() {
    let clock = ForwardClock::new();
    let mut nodes = fleet_with(
        |_| Machine { clock: clock.clone(), ..Machine::this_one() },
        |_, config| config.cluster.shards = 1,
    )
    .await;
    let url = nodes[0].dir().join("backups").display().to_string();
    // The node on duty comes last.
    nodes.sort_by_cached_key(|node| node.node().app().router.is_on_duty("backups"));
    nodes[0]
        .restart_with(|config| {
            config.backup.url.clone_from(&url);
            config.backup.every = Period::hours(6);
        })
        .await;
    whole(&nodes).await;
    assert!(!misses_first_backup(&nodes[0]).await);
    clock.advance(11 * MINUTE_MS);
    assert!(misses_first_backup(&nodes[0]).await);
    assert!(!misses_first_backup(&nodes[2]).await, "it knows of no schedule");

    whole(&nodes).await;
    let made = back_up(&nodes[0], json!({"url": url})).await;
    assert!(made["outcome"]["failure"].is_null(), "{made}");
    assert!(!misses_first_backup(&nodes[0]).await);
    stop(&mut nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_does_not_take_the_backup_of_another_node_for_its_own() {
    let state = |node: &str, running: Value, outcome: Value| {
        axum::Json(json!({"node": node, "running": running, "outcome": outcome}))
    };
    // A load balancer whose other node has made a backup with the same number earlier.
    let asked = Arc::new(AtomicUsize::new(0));
    let poll = move || async move {
        match asked.fetch_add(1, Ordering::Relaxed) {
            0 | 2 => state("n2", Value::Null, json!({"number": 1, "backup": {"id": "old"}})),
            1 => state("n1", json!({"number": 1}), Value::Null),
            _ => state("n1", Value::Null, json!({"number": 1, "failure": "the bucket is full"})),
        }
    };
    let begin = move || async move { state("n1", json!({"number": 1}), Value::Null) };
    let balancer = axum::Router::new().route("/v1/backups", axum::routing::get(poll).post(begin));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("its address"));
    tokio::spawn(async move { axum::serve(listener, balancer).await });
    let (code, said) = run_command(&["backup"], &url).await;
    assert!(code == 1 && said.contains("the bucket is full"), "{said}");
}
