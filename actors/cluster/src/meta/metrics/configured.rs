//! Adds the metrics from a node's configuration file to those that the cluster defines. A metric
//! that the cluster already has keeps its definition.

use tallymesh_protocol::definition::{DEFAULT_URL, MetricDefinition};
use tallymesh_protocol::tenant::Tenant;

use crate::meta::MetaState;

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

/// The command that defines a metric. The node's HTTP address is not known here, and another
/// cluster may listen at the default one.
fn command_for(definition: &MetricDefinition) -> String {
    definition.curl().replacen(DEFAULT_URL, "$TALLYMESH_URL", 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_does_not_guess_an_address() {
        let definition = serde_json::json!({"name": "m", "event": ["buy"]});
        let command = command_for(&serde_json::from_value(definition).expect("a definition"));
        assert!(command.starts_with("curl $TALLYMESH_URL/v1/definitions "), "{command}");
    }
}
