//! Forgetting a person rewrites only the files that hold their events, once all nodes can.

use serde_json::json;
use tallymesh_cluster::bootstrap::NodeDescriptor;
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_node::config::units::ByteSize;
use tallymesh_protocol::log_format::FORMAT_HOLDERS;

use super::{NEW_YEAR_MS, until_files};
use crate::http::harness::TestNode;

/// Starts a node with two files of one day, of which only the second has an event of Ada. Returns
/// the name of the first.
async fn with_two_files() -> (TestNode, String) {
    let mut node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    let (mut sizes, mut names) = (Vec::new(), Vec::new());
    for users in [["bob", "eve"], ["ada", "bob"]] {
        let lines = users
            .map(|user| json!({"event": "buy", "timestamp": NEW_YEAR_MS, "user_id": user}))
            .map(|event| event.to_string());
        assert_eq!(node.post_ndjson(lines.join("\n")).await.counts().1, 2);
        // Events move once a snapshot has them.
        node.save().await;
        node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
        sizes.push(2);
        names = until_files(&node, &sizes).await;
    }
    (node, names.swap_remove(0))
}

/// Forgets Ada, and waits until no file has her event. Returns the name of the first file.
async fn forget_ada(node: &TestNode) -> String {
    let done = node.take_back("/v1/events/forget", json!({"users": ["ada"]})).await;
    assert_eq!(done["state"], "done", "{done}");
    until_files(node, &[2, 1]).await.swap_remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_of_the_same_day_without_the_person_is_not_rewritten() {
    let (node, before) = with_two_files().await;
    assert_eq!(forget_ada(&node).await, before);
}

/// That member would stop at an entry that names the files.
#[tokio::test(flavor = "multi_thread")]
async fn all_files_of_the_day_are_rewritten_while_a_member_reads_only_format_19() {
    let (node, before) = with_two_files().await;
    let router = &node.node().app().router;
    let me = router.agreed().state().members.values().next().cloned().expect("a member");
    let reads = FORMAT_HOLDERS - 1;
    let member = NodeDescriptor { node: me.node, name: me.name, address: me.address, reads };
    router.decide(MetaCommand::UpdateMember { member }).await.expect("decided");
    router.has_heard(|state| state.format() == reads).await;
    assert_ne!(forget_ada(&node).await, before);
}
