//! Deletes forgotten people from ClickHouse, which may keep events for years after the shards have
//! dropped them. Each [`Erasure`] is a document in the cluster's metadata until ClickHouse has
//! carried it out, so it outlasts outages and restarts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_clickhouse::server::{Erasure, Failure};
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::documents::{DOCUMENTS_MAX, DocumentChange};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::HOUR_MS;

use super::Export;

/// The document kind under which erasures wait.
const KIND: &str = "erasures";
/// The leader of this shard carries them out. It does no harm if two nodes do.
const IN_CHARGE: ShardId = ShardId(0);
/// Pause between rounds. It doubles after each failure, up to the maximum.
const PAUSE: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// Maximum size of all waiting erasures, about 200,000 people. Other documents need room too.
const PENDING_BYTES_MAX: usize = 4 << 20;
/// Every node warns of an erasure this old, because the one in charge may hang or be an older build.
const OVERDUE_MS: i64 = HOUR_MS;

impl Export {
    /// Records that ClickHouse must delete all events that these people have sent so far. `number`
    /// is unique to the request.
    ///
    /// # Errors
    /// Too many erasures are waiting, or the metadata group has no majority.
    pub async fn queue_erasure(
        &self,
        tenant: &Tenant,
        number: u128,
        ids: &[String],
    ) -> Result<(), Problem> {
        let refused = |why: String| {
            let detail = format!(
                "the events are being deleted here, but older ones stay in ClickHouse until you \
                 repeat this request: {why}"
            );
            Problem::new(ErrorCode::ShardUnavailable, detail)
        };
        let documents = self.router.agreed().state().documents.clone();
        let bytes: usize = documents.everywhere(KIND).map(|(.., of)| of.newest.body.len()).sum();
        if bytes >= PENDING_BYTES_MAX
            || documents.of(tenant.as_str(), KIND).count() >= DOCUMENTS_MAX
        {
            return Err(refused(
                "too many requests wait for it; see `tallymesh health`".to_owned(),
            ));
        }
        let body = serde_json::to_string(&Erasure::new(ids, self.clock.wall_ms()))
            .map_err(|error| refused(error.to_string()))?;
        self.set_erasure(tenant, &format!("{number:x}"), Some(body.into())).await.map_err(refused)
    }

    /// Adds or removes the document of an erasure, and waits until this node has applied that.
    async fn set_erasure(
        &self,
        tenant: &Tenant,
        name: &str,
        body: Option<Arc<str>>,
    ) -> Result<(), String> {
        let is_added = body.is_some();
        let change = DocumentChange {
            tenant: tenant.clone(),
            kind: KIND.to_owned(),
            name: name.to_owned(),
            from: if is_added { 0 } else { 1 },
            body,
            by: None,
            at_ms: self.clock.wall_ms(),
        };
        self.router.decide(MetaCommand::Document(change)).await?;
        self.router
            .has_heard(|state| {
                state.documents.get(tenant.as_str(), KIND, name).is_some() == is_added
            })
            .await;
        Ok(())
    }

    /// Number of erasures that wait, in the whole cluster.
    pub(super) fn pending_erasures(&self) -> usize {
        self.router.agreed().state().documents.everywhere(KIND).count()
    }

    /// Why erasures are not carried out, for `/health`.
    pub(super) fn erasure_warning(&self) -> Option<String> {
        let agreed = self.router.agreed();
        let oldest_ms =
            agreed.state().documents.everywhere(KIND).map(|(.., of)| of.newest.at_ms).min()?;
        let waited_ms = self.clock.wall_ms() - oldest_ms;
        let why = match &*self.erasure_failure.lock() {
            Some(failure) if failure.passes => format!("(retrying): {failure}"),
            Some(failure) => format!("(needs a manual fix): {failure}"),
            None if waited_ms < OVERDUE_MS => return None,
            None => format!("after {} h: see the leader of shard {IN_CHARGE}", waited_ms / HOUR_MS),
        };
        Some(format!("forgotten people may still be in ClickHouse {why}"))
    }

    /// Carries out erasures until it is cancelled.
    pub(super) async fn keep_erasing(&self) {
        let mut pause = PAUSE;
        loop {
            tokio::time::sleep(pause).await;
            let Err(failure) = self.erase_pending().await else {
                (pause, *self.erasure_failure.lock()) = (PAUSE, None);
                continue;
            };
            self.forget_after(&failure).await;
            pause = PAUSE_MAX.min(2 * pause);
            if self.erasure_failure.lock().replace(failure.clone()).is_none() {
                tracing::warn!(error = %failure, "cannot delete forgotten people from ClickHouse");
            }
        }
    }

    async fn erase_pending(&self) -> Result<(), Failure> {
        if self.pending_erasures() == 0 || !self.led().contains(&IN_CHARGE) {
            return Ok(());
        }
        let agreed = self.router.agreed();
        let mut by_tenant: BTreeMap<&Tenant, (Vec<&str>, Vec<Erasure>)> = BTreeMap::new();
        for (tenant, name, document) in agreed.state().documents.everywhere(KIND) {
            // A document that this build cannot read waits for one that can.
            if let Ok(erasure) = serde_json::from_str(&document.newest.body) {
                let (names, erasures) = by_tenant.entry(tenant).or_default();
                names.push(name);
                erasures.push(erasure);
            }
        }
        let replicas = self.prepare().await?;
        for (tenant, (names, erasures)) in by_tenant {
            for place in 0..replicas.shards() {
                let server = replicas.of(place);
                // The table is optional for those who export only rollups.
                if self.exports_events || server.has_event_table().await? {
                    server.erase(tenant.as_str(), &erasures).await?;
                }
            }
            for name in names {
                let undecided = |text| Failure { passes: true, code: None, text };
                self.set_erasure(tenant, name, None).await.map_err(undecided)?;
            }
        }
        Ok(())
    }
}
