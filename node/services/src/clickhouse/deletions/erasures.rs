//! Deletes forgotten people from ClickHouse, which may keep events for years after the shards have
//! dropped them. Each [`Erasure`] is a document in the cluster's metadata until ClickHouse has
//! carried it out, so it outlasts outages and restarts.

use std::collections::BTreeMap;
use std::sync::Arc;

use tallymesh_actors::ShardRouter;
use tallymesh_clickhouse::server::{Erasure, Failure, Replicas};
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::documents::{DOCUMENTS_MAX, DocumentChange};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::HOUR_MS;

use crate::clickhouse::{Export, explain, fleet};

/// The document kind under which erasures wait.
const KIND: &str = "erasures";
/// The leader of this shard carries them out. It does no harm if two nodes do.
const IN_CHARGE: ShardId = ShardId(0);
/// Maximum size of all waiting erasures, about 200,000 people. Other documents need room too.
const PENDING_BYTES_MAX: usize = 4 << 20;
/// Every node warns of an erasure this old, because the one in charge may hang or be an older build.
const OVERDUE_MS: i64 = HOUR_MS;

/// Records that ClickHouse must delete all events that these people have sent so far. `number`
/// is unique to the request. It replaces waiting requests for the same people.
///
/// # Errors
/// Too many erasures are waiting, or the metadata group has no majority.
pub async fn queue_erasure(
    router: &ShardRouter,
    tenant: &Tenant,
    number: u128,
    ids: &[String],
) -> Result<(), Problem> {
    let refused = |code, why: &str| {
        let detail = format!(
            "the events are being deleted here, but older ones stay in ClickHouse until you \
             repeat this request: {why}"
        );
        Problem::new(code, detail)
    };
    let documents = router.agreed().state().documents.clone();
    let bytes: usize = documents.everywhere(KIND).map(|(.., of)| of.newest.body.len()).sum();
    if bytes >= PENDING_BYTES_MAX || documents.of(tenant.as_str(), KIND).count() >= DOCUMENTS_MAX {
        let why = "too many requests wait for it; see `tallymesh health`";
        return Err(refused(ErrorCode::Overloaded, why));
    }
    let now_ms = router.clock().wall_ms();
    let erasure = Erasure::new(ids, now_ms);
    let prefix = format!("{:x}-", erasure.fingerprint());
    let repeated = Vec::from_iter(documents.of(tenant.as_str(), KIND).filter(|(name, of)| {
        name.starts_with(&prefix)
            && serde_json::from_str(&of.newest.body).is_ok_and(|old| erasure.repeats(&old))
    }));
    // Repeating a request does not make it any less overdue.
    let since_ms = repeated.iter().map(|(_, of)| of.newest.at_ms).fold(now_ms, i64::min);
    let body = serde_json::to_string(&erasure)
        .map_err(|error| refused(ErrorCode::Internal, &error.to_string()))?;
    set_erasure(router, tenant, &format!("{prefix}{number:x}"), Some(body.into()), since_ms)
        .await
        .map_err(|why| refused(ErrorCode::ShardUnavailable, &why))?;
    for (name, _) in repeated {
        // One that stays only takes room.
        if set_erasure(router, tenant, name, None, now_ms).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Adds or removes the document of an erasure, and waits until this node has applied that.
async fn set_erasure(
    router: &ShardRouter,
    tenant: &Tenant,
    name: &str,
    body: Option<Arc<str>>,
    at_ms: i64,
) -> Result<(), String> {
    let is_added = body.is_some();
    let change = DocumentChange {
        tenant: tenant.clone(),
        kind: KIND.to_owned(),
        name: name.to_owned(),
        from: if is_added { 0 } else { 1 },
        body,
        by: None,
        at_ms,
    };
    router.decide(MetaCommand::Document(change)).await?;
    router
        .has_heard(|state| state.documents.get(tenant.as_str(), KIND, name).is_some() == is_added)
        .await;
    Ok(())
}

impl Export {
    /// Number of erasures that wait, in the whole cluster.
    pub(in crate::clickhouse) fn pending_erasures(&self) -> usize {
        self.router.agreed().state().documents.everywhere(KIND).count()
    }

    /// Number of a tenant's erasures that wait.
    pub fn pending_erasures_of(&self, tenant: &Tenant) -> usize {
        self.router.agreed().state().documents.of(tenant.as_str(), KIND).count()
    }

    /// Why erasures are not carried out, for `/health`.
    pub(super) fn erasure_warning(&self) -> Option<String> {
        let agreed = self.router.agreed();
        let oldest_ms =
            agreed.state().documents.everywhere(KIND).map(|(.., of)| of.newest.at_ms).min()?;
        let waited_ms = self.clock.wall_ms() - oldest_ms;
        let why = match &self.deletions.erasing.failure() {
            _ if fleet::databases_differ(&self.router) => {
                "until all nodes have the same clickhouse.database".to_owned()
            }
            Some(failure) => explain(failure),
            None if waited_ms < OVERDUE_MS => return None,
            None => format!("after {} h: see the leader of shard {IN_CHARGE}", waited_ms / HOUR_MS),
        };
        Some(format!("forgotten people may still be in ClickHouse {why}"))
    }

    /// Carries out the erasures that wait. A tenant that fails does not hold up the others.
    pub(super) async fn erase_pending(&self) -> Result<(), Failure> {
        let _turn = self.deletions.turn.lock().await;
        if self.pending_erasures() == 0 || !self.led().contains(&IN_CHARGE) {
            return Ok(());
        }
        // An erasure is carried out only once, and this database may not be the one that stays.
        if fleet::databases_differ(&self.router) {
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
        let (replicas, mut result) = (self.own_replicas().await?, Ok(()));
        for (tenant, (names, erasures)) in by_tenant {
            if let Err(failure) = self.erase(&replicas, tenant.as_str(), &erasures).await {
                result = Err(failure);
                continue;
            }
            for name in names {
                set_erasure(&self.router, tenant, name, None, self.clock.wall_ms())
                    .await
                    .map_err(Failure::passing)?;
            }
        }
        result
    }

    async fn erase(
        &self,
        replicas: &Replicas,
        tenant: &str,
        erasures: &[Erasure],
    ) -> Result<(), Failure> {
        let on_each = replicas.on_each_shard(|server| async move {
            // Those who export only rollups need neither the table nor the right to delete.
            if self.exports_events || server.has_events_of(tenant).await? {
                server.erase(tenant, erasures).await?;
            }
            Ok(())
        });
        on_each.await.map(drop)
    }
}
