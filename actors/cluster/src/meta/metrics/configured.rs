//! Adds the metrics from a node's configuration file to those that the cluster defines. A metric
//! that the cluster already has keeps its definition.

use tallymesh_protocol::definition::{DEFAULT_URL, MetricDefinition};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::query::request::check_single_filters;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::tenant::Tenant;

use crate::meta::MetaState;

/// Returns the metrics in `there` plus those that exist only in the configuration, or `None` if the
/// configuration adds nothing. An existing metric keeps its definition, because it may have been
/// changed through `/v1/definitions` after the file was written. A metric that is incompatible with
/// the data already counted under its name is left out, as are those that are not [`acceptable`].
pub fn with_configured(
    state: &MetaState,
    there: &[MetricDefinition],
    configured: &[MetricDefinition],
) -> Option<Vec<MetricDefinition>> {
    let configured = acceptable(there, configured);
    let known =
        |definition: &MetricDefinition| there.iter().find(|known| known.name == definition.name);
    for changed in configured
        .iter()
        .filter(|definition| known(definition).is_some_and(|known| known != *definition))
    {
        tracing::warn!(
            metric = changed.name,
            command = %command_for(changed),
            "skipped a metric of [[metrics]] that the cluster defines differently; to use the \
             definition of the file, run the command with the address of any node in TALLYMESH_URL"
        );
    }
    let mut new: Vec<MetricDefinition> =
        configured.iter().filter(|definition| known(definition).is_none()).cloned().collect();
    for unfit in state.incompatible_definitions(&Tenant::default(), &new) {
        tracing::warn!(
            metric = unfit.name,
            error = %unfit,
            "skipped a metric of [[metrics]] that does not fit what was counted under its name"
        );
        new.retain(|definition| definition.name != unfit.name);
    }
    for definition in &new {
        tracing::info!(
            metric = definition.name,
            "a metric of [[metrics]] is new: it counts events from now on"
        );
    }
    if new.is_empty() { None } else { Some(there.iter().cloned().chain(new).collect()) }
}

/// Returns the settings with which a cluster is created: those of the configuration, with the
/// metrics that are [`acceptable`].
pub fn first_settings(configured: &ShardSettings) -> ShardSettings {
    ShardSettings { definitions: acceptable(&[], &configured.definitions), ..configured.clone() }
}

/// Returns the configured metrics that pass [`check_new_filters`]. The others are only logged,
/// because a file that an older version accepted must not keep a node from starting, and keep the
/// definition that they have in `there`, if any.
pub fn acceptable(
    there: &[MetricDefinition],
    configured: &[MetricDefinition],
) -> Vec<MetricDefinition> {
    let accepted = |new: &MetricDefinition| {
        let stored = there.iter().find(|known| known.name == new.name);
        let Err(problem) = check_new_filters(stored, new) else { return Some(new.clone()) };
        tracing::warn!(
            metric = new.name,
            error = problem.detail,
            "skipped a metric of [[metrics]] with an ambiguous filter"
        );
        stored.cloned()
    };
    configured.iter().filter_map(accepted).collect()
}

/// Checks the filters of a definition, unless it counts like the `stored` one of its name.
///
/// # Errors
/// As [`check_single_filters`].
pub fn check_new_filters(
    stored: Option<&MetricDefinition>,
    new: &MetricDefinition,
) -> Result<(), Problem> {
    if stored.is_some_and(|stored| stored.counts_like(new)) {
        return Ok(());
    }
    check_single_filters(&new.filter).map_err(|problem| Problem {
        detail: format!("metric `{}`: {}", new.name, problem.detail),
        ..problem
    })
}

/// The command that defines a metric. The node's HTTP address is not known here, and another
/// cluster may listen at the default one.
fn command_for(definition: &MetricDefinition) -> String {
    definition.curl().replacen(DEFAULT_URL, "$TALLYMESH_URL", 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ambiguous_change_leaves_the_stored_definition() {
        let [stored, changed] = ["plan:pro", "!plan:free,source:web"].map(|filter| {
            let definition = serde_json::json!({"name": "m", "event": ["buy"], "filter": [filter]});
            [serde_json::from_value(definition).expect("a definition")]
        });
        assert_eq!(acceptable(&stored, &changed), stored);
    }

    #[test]
    fn the_command_does_not_guess_an_address() {
        let definition = serde_json::json!({"name": "m", "event": ["buy"]});
        let command = command_for(&serde_json::from_value(definition).expect("a definition"));
        assert!(command.starts_with("curl $TALLYMESH_URL/v1/definitions "), "{command}");
    }
}
