//! The settings, metric definitions and tenants that the cluster has agreed on, compiled for use.
//! They come from the metadata group, even on a single node, and take precedence over the
//! configuration file.

mod decide;
mod retention;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use rand::rngs::StdRng;
use tallymesh_cluster::AdminError;
use tallymesh_cluster::meta::audit::{Author, with_audit_entry};
use tallymesh_cluster::meta::losses::Losses;
use tallymesh_cluster::meta::settings::{IntakeSettings, SettingsChange};
use tallymesh_cluster::meta::tenants::{TenantLimits, TenantRecord};
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_cluster::placement::plan::Step;
use tallymesh_protocol::definition::{DefinitionSet, MetricDefinition};
use tallymesh_protocol::hash::{DEFAULT_TENANT, IdentityKeys};
use tallymesh_protocol::history::LostTimes;
use tallymesh_protocol::retention::{OwnRetention, Retention, retention_of};
use tallymesh_protocol::schema::check::CompiledSchemas;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::tenant::Tenant;
use tokio::sync::watch;

use super::{NodeOptions, ShardRouter};

/// A consistent snapshot of everything that the cluster has agreed on. Code that needs several
/// values should take it once.
#[derive(Debug)]
pub struct Agreed {
    state: Arc<MetaState>,
    settings: ShardSettings,
    definitions: Definitions,
    identities: BTreeMap<Tenant, IdentityKeys>,
    /// Compiled schemas, only for tenants that have any.
    schemas: BTreeMap<Tenant, Arc<CompiledSchemas>>,
    no_schemas: Arc<CompiledSchemas>,
    losses: Losses,
}

/// The metrics of all tenants, at one version.
#[derive(Clone, Debug)]
struct Definitions {
    of_default: Arc<DefinitionSet>,
    /// Definitions by tenant, only for tenants with metrics of their own.
    of_others: BTreeMap<Tenant, Arc<DefinitionSet>>,
    /// The built-in metrics, for tenants without definitions of their own.
    ready_made: Arc<DefinitionSet>,
}

impl Definitions {
    /// Compiles the definitions of all tenants. Returns `None` if one does not compile, but the
    /// cluster never accepts such a definition.
    fn of(state: &MetaState, version: u64) -> Option<Self> {
        let compiled = |definitions: &[MetricDefinition]| {
            DefinitionSet::compile(version, definitions.to_vec()).ok().map(Arc::new)
        };
        let with_own = state.tenants.iter().filter(|(_, record)| !record.definitions.is_empty());
        Some(Self {
            of_default: compiled(state.definitions_of(DEFAULT_TENANT))?,
            of_others: with_own
                .map(|(tenant, record)| Some((tenant.clone(), compiled(&record.definitions)?)))
                .collect::<Option<_>>()?,
            ready_made: compiled(&[])?,
        })
    }

    fn get(&self, tenant: &Tenant) -> &Arc<DefinitionSet> {
        if tenant.as_str() == DEFAULT_TENANT {
            &self.of_default
        } else {
            self.of_others.get(tenant).unwrap_or(&self.ready_made)
        }
    }
}

impl Agreed {
    /// Compiles `state`, reusing the unchanged parts of `before`. Returns `None` if the cluster has
    /// no settings yet, or if a definition does not compile (the cluster never accepts such a
    /// definition).
    fn of(state: Arc<MetaState>, before: Option<&Self>) -> Option<Self> {
        let settings = state.settings.clone()?;
        state.tenants.get(DEFAULT_TENANT)?;
        let identities = state
            .tenants
            .iter()
            .map(|(tenant, record)| (tenant.clone(), record.identities()))
            .collect();
        // Before the first event, definitions from the configuration file may change without a new
        // version. Definitions of tenants never change without one.
        let known = before.filter(|before| {
            before.settings.definitions_version == settings.definitions_version
                && before.settings.definitions == settings.definitions
        });
        let definitions = match known {
            Some(before) => before.definitions.clone(),
            None => Definitions::of(&state, settings.definitions_version)?,
        };
        let schemas = schemas_of(&state, before);
        let (no_schemas, losses) = (Arc::default(), Losses::of(&state));
        Some(Self { state, settings, definitions, identities, schemas, no_schemas, losses })
    }

    /// The complete metadata state. For settings and definitions, use the other methods.
    pub fn state(&self) -> &Arc<MetaState> {
        &self.state
    }

    /// The settings that every shard has, or will have within a moment.
    pub fn settings(&self) -> &ShardSettings {
        &self.settings
    }

    pub fn intake(&self) -> &IntakeSettings {
        &self.state.intake
    }

    /// What recoveries may have lost.
    pub fn losses(&self) -> &Losses {
        &self.losses
    }

    /// Like [`Losses::windows_of`], without the windows that would have expired by now anyway.
    pub fn lost_windows_of(&self, tenant: &Tenant, now_ms: i64) -> LostTimes {
        self.losses.windows_of(tenant).clone().unexpired(&self.retention_of_shards(), now_ms)
    }

    /// Like [`Losses::events_before_ms`], unless those events would have expired by now anyway.
    pub fn lost_events_before_ms(&self, now_ms: i64) -> Option<i64> {
        let before_ms = self.losses.events_before_ms()?;
        let kept_ms = self.state().settings.as_ref()?.retention_raw_ms;
        let is_kept = |kept_ms| before_ms.saturating_add_unsigned(kept_ms) > now_ms;
        kept_ms.is_none_or(is_kept).then_some(before_ms)
    }

    /// The metrics of a tenant.
    pub fn definitions_of(&self, tenant: &Tenant) -> &Arc<DefinitionSet> {
        self.definitions.get(tenant)
    }

    /// The event schemas of a tenant.
    pub fn schemas_of(&self, tenant: &Tenant) -> &Arc<CompiledSchemas> {
        self.schemas.get(tenant).unwrap_or(&self.no_schemas)
    }

    /// Returns the retention that is guaranteed for all of the given metrics.
    pub fn retention_of_each<'a>(
        &self,
        metrics: impl Iterator<Item = (&'a Tenant, &'a str)>,
    ) -> Retention {
        let (own, state) = (&self.state.intake.retention, &self.state);
        if own.is_none() && state.own_whole.is_none() {
            return Retention::of(&self.settings, state.whole_since);
        }
        let least = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).min();
        let each = metrics.map(|(tenant, metric)| self.retention_of(tenant, metric));
        let all = each.reduce(|one, other| Retention {
            minute_ms: least(one.minute_ms, other.minute_ms),
            hour_ms: least(one.hour_ms, other.hour_ms),
            day_ms: least(one.day_ms, other.day_ms),
            whole_since: one.whole_since.and(&other.whole_since),
            events: one.events && other.events,
        });
        all.unwrap_or_else(|| Retention::of(&self.settings, state.whole_since))
    }

    /// Returns the retention of a metric, or of all the tenant's metrics if `metric` is `*`.
    pub fn retention_of(&self, tenant: &Tenant, metric: &str) -> Retention {
        let state = &self.state;
        retention_of(
            &state.own_retention(),
            &state.own_whole,
            state.whole_since,
            &state.evicted,
            tenant.as_str(),
            metric,
        )
    }

    /// Returns the longest retention, which determines how long shards keep data. An individual
    /// metric may have a shorter one.
    pub fn retention_of_shards(&self) -> Retention {
        Retention::of(&self.settings, self.state.whole_since)
    }

    /// Returns the retention overrides of tenants and metrics, or `None` if all use the general
    /// retention.
    pub fn own_retention(&self) -> Option<&Arc<OwnRetention>> {
        Some(&self.state.intake.retention).filter(|own| !own.is_none())
    }

    /// Returns how far back from `now_ms` event ids are remembered for deduplication, in
    /// milliseconds.
    pub fn dedup_horizon_ms(&self, now_ms: i64) -> u64 {
        self.state.whole_since.horizon_ms(self.settings.dedup_horizon_ms, now_ms)
    }

    pub fn limits_of(&self, tenant: &Tenant) -> TenantLimits {
        self.state.tenants.get(tenant).map(|record| record.limits).unwrap_or_default()
    }

    /// The keys that hash a tenant's users and sessions. They are the same on every node and never
    /// change. `None` if there is no such tenant.
    pub fn identities(&self, tenant: &Tenant) -> Option<IdentityKeys> {
        self.identities.get(tenant).copied()
    }
}

/// Compiles the schemas of all tenants, reusing those that have not changed.
fn schemas_of(
    state: &MetaState,
    before: Option<&Agreed>,
) -> BTreeMap<Tenant, Arc<CompiledSchemas>> {
    let compiled = |(tenant, record): (&Tenant, &TenantRecord)| {
        let known = before.and_then(|before| {
            let then = before
                .state
                .tenants
                .get(tenant)
                .filter(|then| Arc::ptr_eq(&then.schemas, &record.schemas))?;
            before.schemas.get(tenant).filter(|_| !then.schemas.is_empty()).cloned()
        });
        // The cluster never agrees on schemas that do not compile.
        let schemas = known.or_else(|| CompiledSchemas::of(&record.schemas).ok().map(Arc::new))?;
        Some((tenant.clone(), schemas))
    };
    state
        .tenants
        .iter()
        .filter(|(_, record)| !record.schemas.is_empty())
        .filter_map(compiled)
        .collect()
}

/// Caches the compiled form of the newest state that this node has.
pub(super) struct AgreedCache(RwLock<Arc<Agreed>>);

impl AgreedCache {
    /// Creates the cache. Returns `None` if the cluster has not agreed on anything yet.
    pub fn new(state: Arc<MetaState>) -> Option<Self> {
        Some(Self(RwLock::new(Agreed::of(state, None)?.into())))
    }

    fn for_state(&self, state: Arc<MetaState>) -> Arc<Agreed> {
        let known = self.0.read().clone();
        if Arc::ptr_eq(&known.state, &state) {
            return known;
        }
        match Agreed::of(state, Some(&known)) {
            Some(agreed) => {
                let agreed = Arc::new(agreed);
                *self.0.write() = agreed.clone();
                agreed
            }
            None => known,
        }
    }
}

impl ShardRouter {
    /// Returns the state that the cluster has agreed on, as far as this node knows it. Cheap enough
    /// to be called for every request.
    pub fn agreed(&self) -> Arc<Agreed> {
        self.inner.agreed.for_state(self.inner.meta.state())
    }

    /// Changes the cluster's settings. Returns the shard moves that result from the change.
    ///
    /// # Errors
    /// Why the change was refused.
    pub async fn change_settings(
        &self,
        by: &Author,
        change: SettingsChange,
        dry_run: bool,
    ) -> Result<Vec<Step>, AdminError> {
        if let Some(cluster) = self.cluster() {
            let version = change.from_version.unwrap_or(self.inner.meta.state().settings_version);
            let steps = cluster.set(by, change, dry_run).await?;
            if !dry_run {
                self.has_heard(|state| state.settings_version > version).await;
                self.await_metadata_everywhere().await;
                Box::pin(cluster.await_settings_everywhere()).await;
            }
            return Ok(steps);
        }
        let command = MetaCommand::Set(change);
        MetaState::clone(&self.inner.meta.state()).apply(command.clone()).map_err(AdminError)?;
        if !dry_run {
            self.change(by, command).await.map_err(AdminError)?;
        }
        // A single node has nowhere to move shards.
        Ok(Vec::new())
    }

    /// Proposes a change that somebody asked for, and records the author. Their next request sees
    /// it, at whichever node.
    ///
    /// # Errors
    /// Why it was refused, as text for operators.
    pub async fn change(&self, by: &Author, command: MetaCommand) -> Result<(), String> {
        let command = with_audit_entry(
            &self.inner.meta.state(),
            command,
            by,
            self.inner.options.clock.wall_ms(),
        )?;
        self.decide(command).await?;
        self.await_metadata_everywhere().await;
        Ok(())
    }

    /// Waits briefly until all nodes know what this one knows, before a client is answered.
    pub async fn await_metadata_everywhere(&self) {
        if let Some(cluster) = self.cluster() {
            Box::pin(cluster.await_metadata_everywhere()).await;
        }
    }

    /// Waits briefly until `is_there` is true for the metadata applied on this node. The next
    /// request to this node then sees that decision.
    pub async fn has_heard(&self, is_there: impl Fn(&MetaState) -> bool) {
        self.inner.meta.has_heard(is_there).await;
    }

    /// Returns a receiver that is notified of every metadata change that this node learns of.
    pub fn agreed_changes(&self) -> watch::Receiver<Arc<MetaState>> {
        self.inner.meta.watch()
    }

    /// Adds a tenant with a secret of its own. An existing tenant keeps its secret.
    ///
    /// # Errors
    /// Why it was refused, as text for operators.
    pub async fn add_tenant(&self, by: &Author, tenant: Tenant) -> Result<(), String> {
        let record = TenantRecord::new(&mut rand::make_rng::<StdRng>());
        self.change(by, MetaCommand::AddTenant { tenant: tenant.clone(), record }).await?;
        self.has_heard(|state| state.tenants.contains_key(&tenant)).await;
        Ok(())
    }

    /// Names of the settings for which this node's configuration file differs from the cluster.
    pub fn config_drift(&self) -> Vec<String> {
        let NodeOptions { settings, intake, .. } = &self.inner.options;
        self.agreed().state().drift_of(settings, intake)
    }

    /// The metrics of a tenant, as far as this node knows.
    pub fn definitions_of(&self, tenant: &Tenant) -> Arc<DefinitionSet> {
        self.agreed().definitions_of(tenant).clone()
    }
}
