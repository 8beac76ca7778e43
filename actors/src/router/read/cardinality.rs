//! How much of its cardinality budget each metric uses, over all shards.

use std::collections::BTreeMap;

use tallymesh_cluster::messages::Ask;
use tallymesh_cluster::meta::metrics::configured::check_new_filters;
use tallymesh_cluster::meta::metrics::dimension_history::IncompatibleDefinition;
use tallymesh_protocol::definition::MetricDefinition;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_replica::local::read::cardinality::MetricUse;

use super::{Listed, gather};
use crate::router::ShardRouter;

/// When a client should repeat a check for which a shard did not answer.
const ASK_AGAIN_AFTER_MS: u64 = 1_000;

impl ShardRouter {
    /// All metrics of a tenant that have keys, by kind and name.
    pub async fn metric_uses(&self, tenant: &Tenant) -> Vec<MetricUse> {
        self.list_metric_uses(tenant).await.items
    }

    async fn list_metric_uses(&self, tenant: &Tenant) -> Listed<MetricUse> {
        let (local, hot) = (self.local(), self.hot_events());
        let Some(cluster) = self.cluster() else {
            return Listed::whole(local.metric_uses(tenant, &local.shards_here(), hot).await);
        };
        let (here, there) = self.by_replica(cluster);
        let ask = |shards| Ask::MetricUses { tenant: tenant.clone(), shards };
        let own = local.metric_uses(tenant, &here, hot);
        let listed = gather(cluster, self.shards(), (&here, own), there, ask).await;
        Listed { items: sum_by_metric(listed.items), ..listed }
    }

    /// Checks that everything a tenant has counted can still be queried with these definitions. A
    /// definition can be changed freely until it has counted something.
    ///
    /// # Errors
    /// 422 with the data that could no longer be queried and what to do about it, or as
    /// [`check_new_filters`]; 503 if a shard cannot tell.
    pub async fn can_define(
        &self,
        tenant: &Tenant,
        definitions: &[MetricDefinition],
    ) -> Result<(), Problem> {
        let refuse = |why: String| Err(Problem::new(ErrorCode::BadParameter, why));
        let present = self.definitions_of(tenant);
        for new in definitions {
            check_new_filters(present.get(&new.name).map(|known| &known.definition), new)?;
        }
        let new: Vec<&str> = definitions
            .iter()
            .map(|d| d.name.as_str())
            .filter(|name| present.get(name).is_none())
            .collect();
        // A defined metric hides an event of the same name.
        let events =
            if new.is_empty() { Vec::new() } else { all_of(self.list_event_names(tenant).await)? };
        if let Some(name) = new.into_iter().find(|name| events.iter().any(|event| event == name)) {
            return refuse(format!(
                "metric `{name}`: events of that name have been counted, and the metric would \
                 hide them; choose another name, such as `{name}_by_plan`"
            ));
        }
        let unfit = self.inner.meta.state().incompatible_definitions(tenant, definitions);
        if unfit.is_empty() {
            return Ok(());
        }
        let uses = all_of(self.list_metric_uses(tenant).await)?;
        let has_counted = |unfit: &&IncompatibleDefinition| {
            uses.iter()
                .any(|metric| metric.kind == MetricKind::Defined && metric.metric == unfit.name)
        };
        unfit.iter().find(has_counted).map_or(Ok(()), |unfit| refuse(unfit.to_string()))
    }

    /// Returns a warning for each of these definitions under whose name something else may have
    /// been counted. Counts belong to the name, so they outlive both a change and a removal.
    pub async fn earlier_counts(
        &self,
        tenant: &Tenant,
        definitions: &[MetricDefinition],
    ) -> Vec<String> {
        let present = self.definitions_of(tenant);
        let has_new = definitions.iter().any(|new| present.get(&new.name).is_none());
        let uses = if has_new { self.metric_uses(tenant).await } else { Vec::new() };
        let state = self.inner.meta.state();
        // Shards may have forgotten the keys of windows that are in files.
        let was_defined = |name: &str| {
            state.had_more_dimensions(tenant, name)
                || uses.iter().any(|used| used.kind == MetricKind::Defined && used.metric == name)
        };
        let warning = |new: &MetricDefinition| {
            let name = &new.name;
            let what = match present.get(name).map(|known| &known.definition) {
                Some(old) if counts_the_same(old, new) => return None,
                Some(_) => "whatever it counted under its old definition stays in its answers",
                None if was_defined(name) => {
                    "a metric of this name was removed, and whatever that counted is in its \
                     answers again"
                }
                None => return None,
            };
            Some(format!(
                "`{name}`: {what}. `tallymesh replay --metric {name}` replaces those counts for \
                 the days whose events are still kept. To start from zero, use another name"
            ))
        };
        definitions.iter().filter_map(warning).collect()
    }
}

/// The items, if every shard has listed its own.
fn all_of<T>(listed: Listed<T>) -> Result<Vec<T>, Problem> {
    listed.missing.map_or(Ok(listed.items), |shard| {
        let detail = format!(
            "shard {shard} does not answer, so it is unknown what has been counted under these \
             names: try again in a moment"
        );
        Err(Problem::new(ErrorCode::ShardUnavailable, detail).retry_after_ms(ASK_AGAIN_AFTER_MS))
    })
}

/// Whether two definitions count the same events and add up the same values.
fn counts_the_same(one: &MetricDefinition, other: &MetricDefinition) -> bool {
    one.event == other.event && one.filter == other.filter && one.value == other.value
}

/// Sums up the results of several nodes. A key that several nodes have is counted once for each.
fn sum_by_metric(uses: Vec<MetricUse>) -> Vec<MetricUse> {
    let mut metrics: BTreeMap<(MetricKind, String), MetricUse> = BTreeMap::new();
    for of in uses {
        match metrics.get_mut(&(of.kind, of.metric.clone())) {
            Some(metric) => {
                metric.keys += of.keys;
                metric.other_rows += of.other_rows;
                metric.offenders.extend(of.offenders);
            }
            None => drop(metrics.insert((of.kind, of.metric.clone()), of)),
        }
    }
    metrics.into_values().collect()
}
