//! Answers a replica that rebuilds lost journey rows from raw events.

use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::{IdentityKeys, ShardId};
use tallymesh_storage::journeys::{RawRows, RawRowsQuery, RawRowsScan};
use tallymesh_storage::shard::Openers;
use tallymesh_storage::windows::Remaining;
use tokio::time::Instant;

use crate::local::history::rounds::Scan;
use crate::local::{ClusterContext, LocalShards};

struct SliceScan {
    local: LocalShards,
    shard: ShardId,
    keys: IdentityKeys,
    scan: RawRowsScan,
}

impl Scan for SliceScan {
    fn read(&mut self, open: Openers<'_>, should_stop: &dyn Fn() -> bool) -> Result<(), Problem> {
        let read = self.scan.read(&self.keys, open.events, should_stop);
        read.map_err(|stopped| self.local.problem_of(stopped.into(), self.shard, None))
    }

    fn remaining(&self) -> &Remaining {
        self.scan.remaining()
    }
}

impl LocalShards {
    /// Answers for a shard that this node leads, as of a moment after the call.
    ///
    /// # Errors
    /// This node does not lead the shard, or raw events cannot be read in time.
    pub async fn raw_rows(
        &self,
        cluster: &dyn ClusterContext,
        shard: ShardId,
        asked: RawRowsQuery,
        until: Instant,
    ) -> Result<RawRows, Problem> {
        let keys = asked.tenant().map(|tenant| self.identities(cluster, tenant)).transpose()?;
        let mut scan = self.look(cluster, shard, until, move |state| state.raw_rows(asked)).await?;
        if let Some(keys) = keys {
            let begun =
                self.begin(SliceScan { local: self.clone(), shard, keys, scan }, until).await?;
            let room = &self.inner.room.journeys_of_others;
            scan = self.read_in_rounds(cluster, begun, room, until).await?.scan;
        }
        let rows = self.run_with_permit(until, move |_| scan.finish()).await?;
        rows.map_err(|stopped| self.problem_of(stopped.into(), shard, None))
    }
}
