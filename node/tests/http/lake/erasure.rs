//! Forgetting a person rewrites only the files that hold their events.

use std::time::Duration;

use serde_json::json;
use tallymesh_node::config::units::ByteSize;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::shard::ShardState;
use tokio::time::Instant;

use super::NEW_YEAR_MS;
use crate::http::harness::{TestNode, in_time};

/// Waits until the files of raw events have these numbers of events, and none has to be rewritten.
/// Returns their names.
async fn until_files(node: &TestNode, events: &[u64]) -> Vec<String> {
    let look = |state: &ShardState| {
        let files = state.kept_files().filter(|kept| kept.file.is_raw());
        files.map(|kept| kept.is_whole().then(|| kept.file.clone())).collect::<Option<Vec<_>>>()
    };
    let router = &node.node().app().router;
    in_time("files of raw events", async {
        loop {
            let deadline = Instant::now() + Duration::from_secs(10);
            if let Ok(Some(files)) = router.look(ShardId(0), deadline, look).await
                && files.iter().map(|file| &file.events).eq(events)
            {
                return files.into_iter().map(|file| file.name).collect::<Vec<String>>();
            }
            tokio::task::yield_now().await;
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_of_the_same_day_without_the_person_is_not_rewritten() {
    let mut node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    let (mut sizes, mut before) = (Vec::new(), Vec::new());
    for users in [["bob", "eve"], ["ada", "bob"]] {
        let lines = users
            .map(|user| json!({"event": "buy", "timestamp": NEW_YEAR_MS, "user_id": user}))
            .map(|event| event.to_string());
        assert_eq!(node.post_ndjson(lines.join("\n")).await.counts().1, 2);
        // Events move once a snapshot has them.
        node.save().await;
        node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
        sizes.push(2);
        before = until_files(&node, &sizes).await;
    }
    let done = node.take_back("/v1/events/forget", json!({"users": ["ada"]})).await;
    assert_eq!(done["state"], "done", "{done}");
    assert_eq!(until_files(&node, &[2, 1]).await[0], before[0]);
}
