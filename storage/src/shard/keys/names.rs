//! The names of dimensions, for files. Keys know their dimensions only by position.

use std::collections::BTreeMap;

use tallymesh_protocol::definition::{MetricDefinition, ready_made};
use tallymesh_protocol::hash::DEFAULT_TENANT;

/// The names of the dimensions of defined metrics, by tenant and metric. A shard itself knows only
/// the current definitions of the default tenant.
#[derive(Clone, Debug, Default)]
pub struct DimensionNames(BTreeMap<String, BTreeMap<String, Vec<String>>>);

impl DimensionNames {
    pub(in crate::shard) fn of_default_tenant(definitions: &[MetricDefinition]) -> Self {
        let mut names = Self::default();
        for definition in definitions {
            names.add(DEFAULT_TENANT, &definition.name, &definition.dimensions);
        }
        names
    }

    /// Names those dimensions of a metric that have no name yet.
    pub fn add(&mut self, tenant: &str, metric: &str, names: &[String]) {
        let of_tenant = self.0.entry(tenant.to_owned()).or_default();
        let known = of_tenant.entry(metric.to_owned()).or_default();
        known.extend_from_slice(names.get(known.len()..).unwrap_or_default());
    }

    pub fn get(&self, tenant: &str, metric: &str) -> Option<Vec<String>> {
        let own = self.0.get(tenant).and_then(|metrics| metrics.get(metric)).cloned();
        own.or_else(|| {
            let ready_made = ready_made();
            (ready_made.name == metric).then_some(ready_made.dimensions)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_names_of_dimensions_only_fill_what_the_definition_lacks() {
        let texts = |names: &[&str]| -> Vec<String> {
            names.iter().map(|name| (*name).to_owned()).collect()
        };
        let now =
            MetricDefinition { name: "m".to_owned(), dimensions: texts(&["a"]), ..ready_made() };
        let mut names = DimensionNames::of_default_tenant(&[now]);
        names.add(DEFAULT_TENANT, "m", &texts(&["properties.a", "b"]));
        names.add(DEFAULT_TENANT, "m", &[]);
        assert_eq!(names.get(DEFAULT_TENANT, "m"), Some(texts(&["a", "b"])));
        assert_eq!(names.get("shop", "m"), None);
        assert_eq!(names.get("shop", "feature_usage"), Some(texts(&["feature"])));
    }
}
