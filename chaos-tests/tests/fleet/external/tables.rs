//! A node's open tables: what DuckDB reads of them in a bucket, and what the node logs.

use anyhow::{Result, ensure};
use tallymesh_chaos_tests::fleet::duckdb::DuckDb;
use tallymesh_chaos_tests::fleet::store::Store;
use tallymesh_chaos_tests::fleet::verify::truth::Truth;

use crate::test_cluster::{TestCluster, options};

#[tokio::test(flavor = "multi_thread")]
async fn duckdb_reads_the_tables_in_a_bucket_with_its_own_keys() -> Result<()> {
    let (store, mut options) = (Store::open(None, 1).await?, options(1)?);
    options.settings.extend(store.settings());
    options.node_settings = store.node_settings();
    options.environment.extend(store.environment());
    let mut test = TestCluster::start(options).await?;
    test.write_some(&[0], 5).await?;
    let values = DuckDb::of(&store)?.verify(&test.fleet, &Truth::of(&test.load.ledger)).await?;
    ensure!(values > 0, "nothing was compared");
    Ok(())
}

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
