//! Tests what the command asks of which node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use axum::http::{StatusCode, Uri};
use tallymesh_protocol::error::Problem;

use super::*;

/// Starts a node that answers by query string and body.
async fn node(
    answer: impl Fn(&str, &str) -> (StatusCode, Value) + Clone + Send + Sync + 'static,
) -> Client {
    let respond = move |uri: Uri, body: String| async move {
        let (status, body) = answer(uri.query().unwrap_or_default(), &body);
        (status, body.to_string())
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let server = ServerArgs::at(listener.local_addr().expect("bound").to_string());
    tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(respond)).await });
    Client::new(&server).expect("a valid address")
}

#[tokio::test]
async fn all_pages_are_read_a_failing_replica_is_passed_and_files_that_share_windows_are_tried_once()
 {
    let rebuilds = Arc::new(AtomicU32::new(0));
    let counted = rebuilds.clone();
    let leader = node(move |query, body| {
        let page = |names: &[&str], shards: &[u16], cursor: Option<&str>| {
            let data = Vec::from_iter(names.iter().map(|name| json!({"file": name})));
            json!({"shards": shards, "data": data, "cursor": cursor})
        };
        let answer = match (query, body) {
            ("", "") => page(&["a", "b"], &[], Some("next")),
            ("cursor=next", "") => page(&["cached"], &[0], None),
            _ => {
                counted.fetch_add(1, Ordering::Relaxed);
                json!({"outcome": LOST, "files": ["a", "b"], "why": "together"})
            }
        };
        (StatusCode::OK, answer)
    });
    let replica = |has: &'static str, code| {
        node(move |_, body| match body {
            "" => (StatusCode::OK, json!({"shards": [], "data": []})),
            _ if body.contains(has) => {
                (StatusCode::OK, json!({"outcome": "put_back", "files": [has], "why": ""}))
            }
            _ => (StatusCode::NOT_FOUND, json!(Problem::new(code, "no"))),
        })
    };
    let failing = replica("nothing", ErrorCode::ShardUnavailable).await;
    let nodes = vec![leader.await, failing, replica("cached", ErrorCode::NotFound).await];
    let fleet = Fleet { nodes, shards: 1 };
    let mut files = fleet.search().await.expect("searches").files;
    fleet.repair(&mut files, Means::default()).await;
    let outcomes = Vec::from_iter(files.iter().map(|file| (&*file.outcome, &*file.why)));
    assert_eq!(outcomes, [(LOST, "together"), (LOST, "together"), ("put_back", "")]);
    assert_eq!(rebuilds.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_repair_is_followed_past_a_failing_proxy_at_the_new_leader_and_shows_all_its_files() {
    let former = node(|_, body| match body {
        "" => (StatusCode::OK, json!({"shards": [0], "data": [{"file": "a", "shard": 0}]})),
        _ => (StatusCode::NOT_FOUND, json!(Problem::new(ErrorCode::NotFound, "no"))),
    });
    let requests = Arc::new(AtomicU32::new(0));
    let leader = node(move |_, body| match body {
        "" => (StatusCode::OK, json!({"shards": [], "data": []})),
        _ => match requests.fetch_add(1, Ordering::Relaxed) {
            0 | 2 => (StatusCode::ACCEPTED, json!({"rebuilt": 1})),
            1 => (StatusCode::BAD_GATEWAY, json!("a proxy")),
            _ => (StatusCode::OK, json!({"outcome": LOST, "files": ["a", "unseen"], "why": ""})),
        },
    });
    let fleet = Fleet { nodes: vec![former.await, leader.await], shards: 2 };
    let Found { mut files, unchecked, .. } = fleet.search_once().await.expect("searches");
    assert!(unchecked.len() == 1 && unchecked[0].contains("no leader"), "{unchecked:?}");
    fleet.ask_about_each(Whom::Leader, &mut files, Means::default()).await;
    let outcomes = Vec::from_iter(files.iter().map(|file| (&*file.name, &*file.outcome)));
    assert_eq!(outcomes, [("a", LOST), ("unseen", LOST)]);
}
