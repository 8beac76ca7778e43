//! Proposes changes to the cluster's metadata, such as new metric definitions, and waits until the
//! metadata group has decided on them.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::documents::DocumentChange;
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::definition::{DefinitionSet, MetricDefinition};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::log_format::FORMAT_DOCUMENTS;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_replica::shard::Shard;

use crate::router::ShardRouter;

/// Maximum time to wait for a decision.
const DECIDE_TIME_MAX: Duration = Duration::from_secs(5);
/// Time after which catching up is begun once more.
const FIRST_TRY_TIME_MAX: Duration = Duration::from_secs(1);
/// How long clients should wait if the metadata group has no majority.
const RETRY_AFTER_MS: u64 = 1_000;

impl ShardRouter {
    /// Replaces a tenant's metric definitions. From then on, batches that were encoded with older
    /// definitions are refused as stale.
    ///
    /// # Errors
    /// As [`Self::can_define`]; 422 if the cluster refuses the change.
    pub async fn define(
        &self,
        by: &Author,
        tenant: &Tenant,
        from_version: u64,
        definitions: Vec<MetricDefinition>,
    ) -> Result<(), Problem> {
        self.can_define(tenant, &definitions).await?;
        let command = if *tenant == Tenant::default() {
            // Older builds only know this command.
            MetaCommand::Define { from_version, definitions }
        } else {
            MetaCommand::DefineFor { tenant: tenant.clone(), from_version, definitions }
        };
        self.change(by, command).await.map_err(|why| Problem::new(ErrorCode::BadParameter, why))?;
        self.has_heard(|state| {
            state
                .settings
                .as_ref()
                .is_some_and(|settings| settings.definitions_version > from_version)
        })
        .await;
        Ok(())
    }

    /// Proposes a command to the metadata group. Shards apply new settings shortly afterwards. On a
    /// single node, they have applied them by the time this returns.
    ///
    /// # Errors
    /// Fails if the command is refused or not decided in time. The error is text for operators.
    pub async fn decide(&self, command: MetaCommand) -> Result<(), String> {
        if let Some(cluster) = self.cluster() {
            return cluster.propose(command, DECIDE_TIME_MAX).await;
        }
        self.inner.meta.decide(command).await?;
        self.inner.meta.save();
        let _guard = self.inner.settings_lock.lock().await;
        let Some(wanted) = &self.settings_alone() else { return Ok(()) };
        let works = |shard: &Arc<Shard>| self.local().why_stopped(shard.parts.id).is_none();
        for shard in self.local().running().into_iter().filter(works) {
            if let Err(error) = shard.parts.apply_settings(wanted).await {
                tracing::warn!(
                    shard = %shard.parts.id,
                    error,
                    "shard could not apply the new settings: it will when the node restarts"
                );
            }
        }
        Ok(())
    }

    /// Waits until this node has seen every change that the metadata group has committed.
    ///
    /// # Errors
    /// As [`Self::decide`], and if this node's copy stays behind.
    pub async fn catch_up(&self) -> Result<(), String> {
        // This changes nothing: it deletes a document that cannot exist.
        let nothing = DocumentChange {
            tenant: Tenant::default(),
            kind: "replays".to_owned(),
            name: String::new(),
            from: 0,
            body: None,
            by: None,
            at_ms: self.clock().wall_ms(),
        };
        let nothing = MetaCommand::Document(nothing);
        let Some(cluster) = self.cluster() else { return self.decide(nothing).await };
        // Twice, since the leader may stop right after it has decided.
        for _ in 0..2 {
            if cluster.propose_and_hear(nothing.clone(), DECIDE_TIME_MAX).await? {
                return Ok(());
            }
        }
        Err("this node does not receive the decisions of the others; use another one".to_owned())
    }

    /// Catches up before a client's change is planned. A node that was paused or cut off would
    /// otherwise go by metrics, keys and deletions as they were then.
    ///
    /// # Errors
    /// 503 if the metadata group has no majority.
    pub async fn prepare_change(&self) -> Result<(), Problem> {
        if self.cluster().is_none() || !self.inner.meta.state().all_read(FORMAT_DOCUMENTS) {
            return Ok(());
        }
        // If this node led before its pause, its first proposal is never answered.
        if tokio::time::timeout(FIRST_TRY_TIME_MAX, Box::pin(self.catch_up())).await == Ok(Ok(())) {
            return Ok(());
        }
        Box::pin(self.catch_up()).await.map_err(|why| {
            let detail = format!("this change needs a majority of the nodes: {why}");
            Problem::new(ErrorCode::ShardUnavailable, detail).retry_after_ms(RETRY_AFTER_MS)
        })
    }

    /// Waits briefly until this node knows all definitions by which its replica of a shard has
    /// counted. Only the definitions have the names of the dimensions in its keys.
    ///
    /// # Errors
    /// The node's metadata is still behind. The error is text for operators.
    pub async fn know_definitions_of(&self, shard: ShardId) -> Result<(), String> {
        let version = self.local().glance(shard, |state| state.settings().definitions_version);
        let is_known = |state: &MetaState| Some(state.definitions_version()) >= version;
        if self.reaches_metadata_majority() {
            self.has_heard(is_known).await;
        }
        if is_known(self.agreed().state()) {
            return Ok(());
        }
        Err(format!("this node does not know the latest metrics of shard {shard} yet"))
    }

    /// Waits until this node has definitions newer than `version`, and returns them. Returns `None`
    /// if that takes longer than `wait`. The wait is needed because a shard may have new
    /// definitions before this node does.
    pub async fn definitions_after(
        &self,
        tenant: &Tenant,
        version: u64,
        wait: Duration,
    ) -> Option<Arc<DefinitionSet>> {
        let heard = async {
            let mut state = self.inner.meta.watch();
            let is_newer = |state: &Arc<MetaState>| {
                state
                    .settings
                    .as_ref()
                    .is_some_and(|settings| settings.definitions_version > version)
            };
            drop(state.wait_for(is_newer).await.ok()?);
            Some(self.definitions_of(tenant)).filter(|definitions| definitions.version() > version)
        };
        tokio::time::timeout(wait, heard).await.ok().flatten()
    }
}
