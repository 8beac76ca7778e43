//! What a node logs about its open tables.

use anyhow::Result;

use crate::test_cluster::{TestCluster, options};

#[tokio::test(flavor = "multi_thread")]
async fn the_first_failed_sweep_is_logged() -> Result<()> {
    let test = TestCluster::start(options(1)?).await?;
    let node = &test.fleet.nodes[0];
    node.kill().await?;
    // A node sweeps when it starts, and expects a directory here.
    std::fs::write(node.data_dir.join("tables"), "")?;
    node.start().await?;
    test.logged(0, "old files of open tables").await
}
