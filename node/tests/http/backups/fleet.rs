//! Backups in a fleet, whose nodes must not undo each other's work.

use serde_json::json;
use tallymesh_node::backup::record;
use tallymesh_node::boot::Machine;
use tallymesh_protocol::parcel::Message;

use super::back_up;
use crate::http::admin::fleet::{fleet_with, stop};
use crate::http::harness::{in_time, pause};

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
