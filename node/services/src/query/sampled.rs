//! Computes what share of the events behind an answer was kept by sampling.

use tallymesh_actors::Agreed;
use tallymesh_protocol::query::prepared::Gathered;
use tallymesh_protocol::query::request::MetricSelector;
use tallymesh_protocol::sampling::WHOLE;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::weight::WEIGHT_ONE;

/// The share of events that sampling has kept; 1 if nothing was sampled. It is derived from the
/// counted weights, because the sampling rate may have changed within the range.
pub fn share_kept<'g>(
    agreed: &Agreed,
    tenant: &Tenant,
    metric: &MetricSelector,
    gathered: impl IntoIterator<Item = &'g Gathered>,
) -> f64 {
    let sampling = &agreed.intake().sampling;
    if sampling.is_empty() {
        return 1.0;
    }
    let asked = match metric {
        MetricSelector::All | MetricSelector::AllDefined => sampling.least(),
        MetricSelector::Event(name) => sampling.share_of(name),
        MetricSelector::Events(read) => match &read.names {
            None => sampling.least(),
            Some(names) => names.iter().filter_map(|event| sampling.share_of(event)).min(),
        },
        MetricSelector::Defined(name) => {
            let definition = agreed.definitions_of(tenant).get(name);
            definition
                .into_iter()
                .flat_map(|defined| &defined.definition.event)
                .filter_map(|event| sampling.share_of(event))
                .min()
        }
    };
    let Some(asked) = asked else { return 1.0 };
    let cells = gathered.into_iter().flat_map(|gathered| &gathered.merged().cells);
    let (events, weights) = cells.fold((0, 0), |(events, weights): (i128, i128), cell| {
        (events + i128::from(cell.values.count), weights + cell.values.weight_millionths())
    });
    if weights == 0 {
        // With no events counted, the configured rate is the best estimate.
        return f64::from(asked) / f64::from(WHOLE);
    }
    (events as f64 * WEIGHT_ONE as f64 / weights as f64).min(1.0)
}
