//! Runs a rebuild of journey rows: asks the shards, and starts again if something interferes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::journeys::{RebuildStopped, RebuiltRows, RowFile};
use tallymesh_storage::shard::ShardState;
use tokio::time::sleep;

use super::super::{Repair, blocking, look};

/// Maximum number of attempts, and the pause between two. A deletion is over within that time,
/// unless it waits for something.
const ATTEMPTS_MAX: usize = 60;
const PAUSE: Duration = Duration::from_millis(500);

/// Why lost rows were not rebuilt, for operators.
pub(super) enum NotRebuilt {
    /// Another attempt would end in the same way.
    Never(String),
    /// Something has interfered, which usually passes within seconds.
    Busy(String),
    Failed(String),
}

impl From<Problem> for NotRebuilt {
    fn from(Problem { code, detail, .. }: Problem) -> Self {
        // Such a message has advice for queries.
        let is_late = code == ErrorCode::QueryTimeout || detail.contains("timeout_ms");
        Self::Failed(if is_late { "raw events were not read in time".into() } else { detail })
    }
}

impl From<RebuildStopped> for NotRebuilt {
    fn from(stopped: RebuildStopped) -> Self {
        match stopped {
            RebuildStopped::Busy(why) => Self::Busy(why),
            RebuildStopped::TooLarge(bytes) => {
                Self::Never(format!("that takes more than {} MiB of memory", bytes >> 20))
            }
        }
    }
}

impl Repair<'_> {
    /// Rebuilds the lost rows of a file and of those around it, as far as raw events have them.
    pub(super) async fn rebuild_rows(
        &self,
        file: &RowFile,
    ) -> Result<Arc<RebuiltRows>, NotRebuilt> {
        if self.order.skip_rebuild {
            return Err(NotRebuilt::Never("the request says so".to_owned()));
        }
        for _ in 1..ATTEMPTS_MAX {
            match self.attempt_rebuild(file).await {
                Err(NotRebuilt::Busy(why)) => self.order.progress.lock().waits_because = Some(why),
                ended => return ended,
            }
            sleep(PAUSE).await;
        }
        self.attempt_rebuild(file).await
    }

    async fn attempt_rebuild(&self, file: &RowFile) -> Result<Arc<RebuiltRows>, NotRebuilt> {
        let Self { router, shard, .. } = *self;
        // A tenant that this node does not know yet would lose its rows.
        router.catch_up().await.map_err(NotRebuilt::Failed)?;
        let (agreed, shards) = (router.agreed(), router.shards());
        let lost = self.lost_around(file).await?;
        let pin = move |state: &ShardState| state.rebuild_rows(lost, shard, shards);
        let mut rebuild = look(router, shard, pin).await??;
        rebuild.retain_tenants(|tenant| agreed.identities(&Tenant::new(tenant)).is_some());
        let mut answers = Vec::new();
        loop {
            let step = move || rebuild.step(answers).map(|requests| (requests, rebuild));
            let requests;
            (requests, rebuild) = blocking(step).await??;
            if requests.is_empty() {
                break;
            }
            if requests.iter().any(|(_, asked)| asked.tenant().is_some()) {
                let mut progress = self.order.progress.lock();
                (progress.rebuilt, progress.waits_because) = (rebuild.rows(), None);
            }
            let asks = requests.into_iter().map(|(shard, asked)| router.raw_rows(shard, asked));
            answers = try_join_all(asks).await?;
        }
        // A shard that was set back gives the numbers of its last events to others.
        if router.agreed().state().epoch != agreed.state().epoch {
            return Err(NotRebuilt::Busy("the cluster has been recovered".to_owned()));
        }
        Ok(Arc::new(rebuild.finish()))
    }
}
