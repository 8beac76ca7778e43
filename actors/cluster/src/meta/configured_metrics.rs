//! Metrics from a node's configuration file, in addition to those that the cluster defines.

use tallymesh_protocol::definition::MetricDefinition;
use tallymesh_protocol::tenant::Tenant;

use super::MetaState;

/// Returns the metrics in `there` plus those that exist only in the configuration, or `None` if the
/// configuration adds nothing. An existing metric keeps its definition, because it may have been
/// changed through `/v1/definitions` after the file was written. A metric that is incompatible with
/// the data already counted under its name is left out.
pub fn with_configured(
    state: &MetaState,
    there: &[MetricDefinition],
    configured: &[MetricDefinition],
) -> Option<Vec<MetricDefinition>> {
    let known =
        |definition: &MetricDefinition| there.iter().find(|known| known.name == definition.name);
    for changed in configured
        .iter()
        .filter(|definition| known(definition).is_some_and(|known| known != *definition))
    {
        let name = &changed.name;
        tracing::warn!(
            "[[metrics]] defines `{name}` differently from the cluster, whose definition counts; \
             to use the one of the file: {}",
            changed.curl()
        );
    }
    let mut new: Vec<MetricDefinition> =
        configured.iter().filter(|definition| known(definition).is_none()).cloned().collect();
    for unfit in state.incompatible_definitions(&Tenant::default(), &new) {
        tracing::warn!("[[metrics]]: {unfit}");
        new.retain(|definition| definition.name != unfit.name);
    }
    for definition in &new {
        tracing::info!("`{}` of [[metrics]] is new: it counts events from now on", definition.name);
    }
    if new.is_empty() { None } else { Some(there.iter().cloned().chain(new).collect()) }
}
