//! Records which dimensions each metric has been counted by, and finds new definitions that are
//! incompatible with them. Stored keys refer to dimensions by position, and outlive a change of the
//! definition. If the order changed, queries would show the values of one dimension as those of
//! another.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::definition::{DefinitionSet, FieldRef, MetricDefinition};
use tallymesh_protocol::tenant::Tenant;

use crate::meta::MetaState;

/// Maximum number of metric names remembered per tenant; beyond that, new names are not recorded.
const NAMES_MAX: usize = 4_096;

/// The dimensions of stored keys, by tenant and metric, for metrics that have lost dimensions or
/// are no longer defined. All are compatible with the current definitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DimensionHistory(BTreeMap<Tenant, BTreeMap<String, Vec<String>>>);

/// A definition that is incompatible with what was counted under its name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "metric `{name}`: it has counted by {}, and existing dimensions keep their position and \
     spelling. Keep these in place and append new ones, or choose another name",
    listed(.counted_by)
)]
pub struct IncompatibleDefinition {
    pub name: String,
    counted_by: Vec<String>,
}

fn listed(dimensions: &[String]) -> String {
    dimensions.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

/// Whether the dimensions agree at every position that both have.
fn fit(some: &[String], others: &[String]) -> bool {
    some.iter().zip(others).all(|(one, other)| FieldRef::parse(one) == FieldRef::parse(other))
}

impl DimensionHistory {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records the dimensions that a change removes. An incompatible change can only reach this
    /// point if nothing has been counted yet.
    pub(in crate::meta) fn note(
        &mut self,
        tenant: Tenant,
        before: &[MetricDefinition],
        after: &[MetricDefinition],
    ) {
        let mut names = self.0.remove(&tenant).unwrap_or_default();
        for old in before {
            let longest = names.get(&old.name).map_or(0, Vec::len);
            if old.dimensions.len() > longest && (longest > 0 || names.len() < NAMES_MAX) {
                names.insert(old.name.clone(), old.dimensions.clone());
            }
        }
        for new in after {
            if names.get(&new.name).is_some_and(|known| {
                known.len() <= new.dimensions.len() || !fit(known, &new.dimensions)
            }) {
                names.remove(&new.name);
            }
        }
        if !names.is_empty() {
            self.0.insert(tenant, names);
        }
    }
}

impl MetaState {
    /// Whether the metric once had more dimensions than now.
    pub fn had_more_dimensions(&self, tenant: &Tenant, metric: &str) -> bool {
        self.counted.0.get(tenant).is_some_and(|names| names.contains_key(metric))
    }

    /// The dimensions that removed metrics had, and those that others had before they lost some:
    /// tenant, metric and names.
    pub fn former_dimensions(&self) -> impl Iterator<Item = (&Tenant, &str, &[String])> {
        self.counted.0.iter().flat_map(|(tenant, metrics)| {
            metrics.iter().map(move |(metric, names)| (tenant, metric.as_str(), names.as_slice()))
        })
    }

    /// Returns those definitions of a tenant that would mix up dimensions if any events were
    /// counted under their names.
    pub fn incompatible_definitions(
        &self,
        tenant: &Tenant,
        definitions: &[MetricDefinition],
    ) -> Vec<IncompatibleDefinition> {
        // The compiled set includes the built-in metric.
        let present = DefinitionSet::compile(0, self.definitions_of(tenant.as_str()).to_vec())
            .unwrap_or_default();
        let unfit = |new: &MetricDefinition| {
            let present = present.get(&new.name).map(|known| &known.definition.dimensions);
            let before = self.counted.0.get(tenant).and_then(|names| names.get(&new.name));
            let mut counted_by = present.cloned().unwrap_or_default();
            counted_by.extend(before.into_iter().flatten().skip(counted_by.len()).cloned());
            // Files and ClickHouse have the names as they were written.
            let is_same = counted_by.iter().zip(&new.dimensions).all(|(old, new)| old == new);
            (!is_same).then(|| IncompatibleDefinition { name: new.name.clone(), counted_by })
        };
        definitions.iter().filter_map(unfit).collect()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use tallymesh_storage::shard::initial_settings;

    use super::*;
    use crate::meta::MetaCommand;
    use crate::meta::tenants::TenantRecord;

    fn metric(name: &str, dimensions: &[&str]) -> MetricDefinition {
        let dimensions = dimensions.iter().map(|name| (*name).to_owned()).collect();
        let (value, event) = ("value".to_owned(), vec!["e".to_owned()]);
        MetricDefinition {
            name: name.to_owned(),
            event,
            dimensions,
            value,
            filter: Vec::new(),
            description: String::new(),
        }
    }

    /// Returns the state of a cluster after these changes to its definitions.
    fn after(definitions: &[&[MetricDefinition]]) -> MetaState {
        let mut state = MetaState { settings: Some(initial_settings()), ..MetaState::default() };
        for definitions in definitions {
            let from_version = state.definitions_version();
            state
                .apply(MetaCommand::Define { from_version, definitions: definitions.to_vec() })
                .expect("defined");
        }
        state
    }

    #[test]
    fn dimensions_keep_their_position_even_after_a_metric_was_deleted() {
        let ab = [metric("m", &["a", "country"])];
        let fits = |state: &MetaState, dimensions: &[&str]| {
            state
                .incompatible_definitions(&Tenant::default(), &[metric("m", dimensions)])
                .is_empty()
        };
        for state in
            [after(&[&ab]), after(&[&ab, &[]]), after(&[&ab, &[metric("m", &["a"])], &[], &[]])]
        {
            for same in [&[][..], &["a"], &["a", "country", "c"]] {
                assert!(fits(&state, same), "{same:?}");
            }
            for other in [&["country", "a"][..], &["a", "c"], &["country"], &["properties.a"]] {
                assert!(!fits(&state, other), "{other:?}");
            }
            assert!(
                state
                    .incompatible_definitions(&Tenant::default(), &[metric("n", &["country"])])
                    .is_empty(),
                "another name"
            );
        }
        let had_more = |definitions: &[&[MetricDefinition]]| {
            after(definitions).had_more_dimensions(&Tenant::default(), "m")
        };
        assert!(
            !had_more(&[&ab])
                && had_more(&[&ab, &[metric("m", &["a"])]])
                && !had_more(&[&ab, &[metric("m", &["a"])], &ab])
        );
        let said = after(&[&ab])
            .incompatible_definitions(&Tenant::default(), &[metric("m", &["b"])])[0]
            .to_string();
        assert!(
            said.contains("counted by `a`, `country`") && said.contains("another name"),
            "{said}"
        );
        assert_eq!(
            MetaState::default()
                .incompatible_definitions(&Tenant::default(), &[metric("feature_usage", &["plan"])])
                .len(),
            1,
            "it counts by feature by itself"
        );
    }

    #[test]
    fn dimension_history_is_separate_for_each_tenant() {
        let shop = Tenant::new("shop");
        let mut state = after(&[&[metric("m", &["a", "b"])]]);
        state.tenants.insert(shop.clone(), TenantRecord::new(&mut StdRng::seed_from_u64(1)));
        for definitions in [vec![metric("m", &["b", "a"])], Vec::new()] {
            let from_version = state.definitions_version();
            state
                .apply(MetaCommand::DefineFor { tenant: shop.clone(), from_version, definitions })
                .expect("defined");
            let fits = |tenant: &Tenant, dimensions: &[&str]| {
                state.incompatible_definitions(tenant, &[metric("m", dimensions)]).is_empty()
            };
            assert!(fits(&shop, &["b"]) && !fits(&shop, &["a"]), "also when it is gone");
            assert!(fits(&Tenant::default(), &["a"]) && !fits(&Tenant::default(), &["b"]));
        }
    }

    #[test]
    fn correcting_an_unused_definition_clears_its_history() {
        let state = after(&[&[metric("m", &["contry", "b"])], &[metric("m", &["country", "b"])]]);
        assert!(state.counted.is_empty());
        assert!(
            state
                .incompatible_definitions(
                    &Tenant::default(),
                    &[metric("m", &["country", "b", "c"])]
                )
                .is_empty()
        );
        let again = after(&[&[metric("m", &["contry", "b"])], &[], &[metric("m", &["country"])]]);
        assert!(
            again.counted.is_empty()
                && again
                    .incompatible_definitions(&Tenant::default(), &[metric("m", &["country", "c"])])
                    .is_empty()
        );
    }
}
