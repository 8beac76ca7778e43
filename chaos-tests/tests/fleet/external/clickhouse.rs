//! A cluster that exports to ClickHouse, with faults in both.

use std::time::Duration;

use anyhow::Result;
use tallymesh_chaos_tests::fleet::growth::Mishap;
use tallymesh_chaos_tests::fleet::nemesis::plan::Kind;

use crate::all_faults::passes;
use crate::test_cluster::light_campaign;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos"]
async fn rollups_and_events_in_clickhouse_have_every_event_once() -> Result<()> {
    let mut options = light_campaign(6)?;
    options.kinds = vec![Kind::KillLeader, Kind::Restart, Kind::Isolate];
    options.steps_max = Some(3);
    options.lasts_max = Duration::from_secs(2);
    // The cluster grows from one node to three, so that shards change leaders.
    options.grows = Some(Mishap::Nothing);
    options.add_clickhouse().await?;
    passes(&options).await.map(drop)
}
