//! The profile of the node's user may have been written for people who explore data.

use super::*;
use crate::server::{Erasure, Failure};
use crate::test_server::ADMIN;

/// Connects as a user with this profile, and as one without. Only the last event is Ada's.
async fn start(dir: &tempfile::TempDir, profile: &[(&str, &str)]) -> (TestServer, Server, Server) {
    let clickhouse = TestServer::start_with_profile(dir.path(), profile).await;
    let target = clickhouse.target("analytics");
    let plain = Server::new(&target);
    let node = Server::new(&Target { user: ADMIN.to_owned(), ..target });
    node.migrate().await.expect("the tables are created");
    let rows = "INSERT INTO analytics.events (number, tenant, user_id) \
                SELECT number, 'shop', if(number = 299999, 'ada', 'bob') FROM numbers(300000)";
    plain.run(rows).await.expect("the rows are inserted");
    (clickhouse, node, plain)
}

async fn erase_ada(node: &Server) -> Result<(), Failure> {
    node.erase("shop", &[Erasure::new(&["ada".to_owned()], 1)]).await
}

#[tokio::test]
async fn a_profile_changes_neither_answers_nor_deletions() {
    let profile = [
        ("aggregate_functions_null_for_empty", "1"),
        ("apply_deleted_mask", "0"),
        ("data_type_default_nullable", "1"),
        ("extremes", "1"),
        ("force_index_by_date", "1"),
        ("force_primary_key", "1"),
        ("limit", "2"),
        ("offset", "1"),
        ("output_format_json_quote_64bit_floats", "1"),
        ("use_query_cache", "1"),
    ];
    let dir = tempfile::tempdir().expect("a directory");
    let (_clickhouse, node, _) = start(&dir, &profile).await;
    assert_eq!(node.pending().await.map(|migrations| migrations.len()), Ok(0));
    assert_eq!(erase_ada(&node).await, Ok(()));
    let left = "SELECT count(), sum(weight) FROM analytics.events WHERE user_id = 'ada'";
    assert_eq!(node.ask(left).await, Ok(vec![(0, 0.0)]));
}

#[tokio::test]
async fn a_scan_that_is_cut_short_is_not_taken_for_a_finished_erasure() {
    let profile = [("max_rows_to_read", "10000"), ("read_overflow_mode", "break")];
    let dir = tempfile::tempdir().expect("a directory");
    let (_clickhouse, node, _) = start(&dir, &profile).await;
    assert!(erase_ada(&node).await.is_err_and(|failure| failure.is_too_much()));
}

#[tokio::test]
async fn a_deletion_that_is_answered_early_is_waited_for() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_clickhouse, node, plain) = start(&dir, &[("lightweight_deletes_sync", "0")]).await;
    let slow = "ALTER TABLE analytics.events UPDATE weight = sleepEachRow(0.00001) WHERE 1";
    plain.run(slow).await.expect("a mutation is ahead of ours");
    assert_eq!(erase_ada(&node).await, Ok(()));
    assert_eq!(plain.ask("SELECT count() FROM analytics.events").await, Ok(vec![(299_999,)]));
}
