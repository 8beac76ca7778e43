//! Runs a [`RowsRebuild`]: asks the shards what it needs, and starts again if something interferes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::journeys::{RebuildStopped, RebuiltRows, RowFile, RowsRebuild};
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
    NotNow(String),
}

impl From<Problem> for NotRebuilt {
    fn from(problem: Problem) -> Self {
        // The rest of such a message is advice for queries.
        let is_late =
            problem.code == ErrorCode::QueryTimeout || problem.detail.contains("timeout_ms");
        Self::NotNow(if is_late {
            "raw events were not read in time".into()
        } else {
            problem.detail
        })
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
        let mut last_reason = String::new();
        for _ in 0..ATTEMPTS_MAX {
            match self.attempt_rebuild(file).await? {
                Ok(rebuilt) => return Ok(Arc::new(rebuilt)),
                Err(RebuildStopped::TooLarge(bytes)) => {
                    let why = format!("that takes more than {} MiB of memory", bytes >> 20);
                    return Err(NotRebuilt::Never(why));
                }
                Err(RebuildStopped::Busy(why)) => last_reason = why,
            }
            self.order.progress.lock().waits_because = Some(last_reason.clone());
            sleep(PAUSE).await;
        }
        Err(NotRebuilt::NotNow(last_reason))
    }

    async fn attempt_rebuild(
        &self,
        file: &RowFile,
    ) -> Result<Result<RebuiltRows, RebuildStopped>, NotRebuilt> {
        let Self { router, shard, .. } = *self;
        // A tenant that this node does not know yet would lose its rows.
        router.catch_up().await.map_err(NotRebuilt::NotNow)?;
        let (agreed, shards, lost) =
            (router.agreed(), router.shards(), self.lost_around(file).await?);
        let mut rebuild: RowsRebuild = match look(router, shard, move |state| {
            state.rebuild_rows(lost, shard, shards)
        })
        .await?
        {
            Ok(rebuild) => rebuild,
            Err(stopped) => return Ok(Err(stopped)),
        };
        rebuild.retain_tenants(|tenant| agreed.identities(&Tenant::new(tenant)).is_some());
        let mut answers = Vec::new();
        loop {
            let next;
            (next, rebuild) = blocking(move || (rebuild.step(answers), rebuild)).await?;
            let requests = match next {
                Ok(requests) if requests.is_empty() => break,
                Ok(requests) => requests,
                Err(stopped) => return Ok(Err(stopped)),
            };
            if requests.iter().any(|(_, asked)| asked.tenant().is_some()) {
                let mut progress = self.order.progress.lock();
                (progress.rebuilt, progress.waits_because) = (rebuild.rows(), None);
            }
            let asks = requests.into_iter().map(|(shard, asked)| router.raw_rows(shard, asked));
            answers = try_join_all(asks).await?;
        }
        // A shard that was set back gives the numbers of its last events to others.
        if router.agreed().state().epoch != agreed.state().epoch {
            return Ok(Err(RebuildStopped::Busy("the cluster has been recovered".to_owned())));
        }
        Ok(Ok(rebuild.finish()))
    }
}
