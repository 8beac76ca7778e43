//! The cluster-wide settings that a tenant's events are processed by. A request uses one consistent
//! set from start to end.

use std::sync::Arc;

use tallymesh_actors::Agreed;
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::encode::{AcceptedTimes, BatchEncoder, GeneratedIds};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::hot::HotEvents;
use tallymesh_protocol::retention::OwnRetention;
use tallymesh_protocol::sampling::Sampling;
use tallymesh_protocol::schema::check::{CompiledSchemas, Verdict};
use tallymesh_protocol::tenant::Tenant;

#[derive(Clone)]
pub struct Rules {
    /// Keys for hashing user and session ids.
    identities: IdentityKeys,
    pub accepted_times: AcceptedTimes,
    sampling: Arc<Sampling>,
    /// Event names that are spread over several shards: the current list, and the list when the
    /// request was first read.
    hot: Arc<HotEvents>,
    hot_before: Option<Arc<HotEvents>>,
    /// `None` if the tenant has no schemas.
    schemas: Option<Arc<CompiledSchemas>>,
    /// Whether raw events are stored as well.
    keeps_raw: bool,
    retention: Arc<OwnRetention>,
    /// Whether journey rows are stored.
    follows_people: bool,
}

impl Rules {
    /// Builds a tenant's rules from the agreed settings. `now_ms` is in UTC milliseconds.
    ///
    /// # Errors
    /// 403 if the tenant does not exist.
    pub fn of(agreed: &Agreed, tenant: &Tenant, now_ms: i64) -> Result<Self, Problem> {
        let unknown =
            || Problem::new(ErrorCode::Forbidden, format!("the cluster has no tenant `{tenant}`"));
        let ms = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let accepted_times = AcceptedTimes {
            now_ms,
            future_tolerance_ms: ms(agreed.intake().future_tolerance_ms),
            retention_day_ms: agreed.settings().retention_day_ms.map(ms),
            dedup_horizon_ms: ms(agreed.dedup_horizon_ms(now_ms)),
        };
        let schemas =
            Some(agreed.schemas_of(tenant)).filter(|schemas| !schemas.is_empty()).cloned();
        let (identities, keeps_raw) =
            (agreed.identities(tenant).ok_or_else(unknown)?, agreed.settings().keeps_raw());
        let (sampling, hot) = (agreed.intake().sampling.clone(), agreed.state().hot.clone());
        Ok(Self {
            identities,
            accepted_times,
            sampling,
            hot,
            hot_before: None,
            schemas,
            keeps_raw,
            retention: agreed.intake().retention.clone(),
            follows_people: agreed.settings().journeys.is_some(),
        })
    }

    /// Returns the same rules with the newest list of event names that are spread over several
    /// shards, for re-encoding a request. Each event then goes to the same shard as before, or is
    /// rejected.
    pub fn refreshed(&self, agreed: &Agreed) -> Self {
        Self { hot: agreed.state().hot.clone(), hot_before: Some(self.hot.clone()), ..self.clone() }
    }

    /// Checks an event against its schema. `None` if it has none.
    pub fn judge(&self, event: &Event<'_>) -> Option<Verdict<'_>> {
        self.schemas.as_ref()?.judge(event)
    }

    pub fn encoder(
        &self,
        shards: u16,
        tenant: &Tenant,
        definitions: Arc<DefinitionSet>,
        ids: GeneratedIds,
    ) -> BatchEncoder {
        let mut encoder = BatchEncoder::new(
            shards,
            tenant.clone(),
            definitions,
            self.identities,
            self.accepted_times,
            ids,
        );
        encoder.sample(&self.sampling);
        encoder.keep_only_wanted(&self.retention);
        encoder.widen(&self.hot, self.hot_before.as_ref());
        encoder.keeping_raw(self.keeps_raw).following_people(self.follows_people)
    }
}
