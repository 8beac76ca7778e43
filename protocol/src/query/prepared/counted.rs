//! Finds a defined metric that already counts what a query would otherwise read from raw events.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{PreparedQuery, QueryRange};
use crate::definition::{CompiledDefinition, DefinitionSet, FieldRef};
use crate::filter::Filter;
use crate::limits::ANSWER_CELLS_MAX;
use crate::query::request::{DimensionFilter, DimensionRef, MetricSelector, ShardQuery, TimeRange};

/// A defined metric that can answer a query instead of raw events.
#[derive(Clone, Debug, PartialEq)]
pub struct Counted {
    /// Name of the metric.
    pub metric: String,
    /// Names of the events that it counts.
    pub events: BTreeSet<String>,
    /// The complete range that is read, including comparisons and moving averages.
    pub range: TimeRange,
    pub query: PreparedQuery,
}

impl PreparedQuery {
    /// Rewrites the query to read the windows of a defined metric that counts everything the query
    /// needs. Only the shards know whether the metric's data goes back far enough.
    ///
    /// Aggregates of values are always answered from raw events, because the older windows of a
    /// changed definition may have been computed from another field.
    pub fn counted(&self, definitions: &DefinitionSet) -> Option<Counted> {
        let MetricSelector::Events(read) = &self.current.shard_query.metric else { return None };
        let wants = self.current.shard_query.wants;
        let needs_events = self.query.counts_people()
            || wants.values
            || wants.last
            || wants.quantiles
            || read.is_exact
            || read.as_of_ms.is_some()
            || read.users_of.is_some()
            || read.filters.iter().any(Filter::is_on_event_id);
        let events = read.names.as_ref().filter(|_| !needs_events)?;
        let found =
            |defined: &CompiledDefinition| -> Option<(Vec<DimensionRef>, Vec<DimensionFilter>)> {
                let own = &defined.definition.event;
                // Deletions leave the counts of a metric that uses profiles.
                let counts_all = defined.filters.is_empty()
                    && !defined.definition.uses_profiles()
                    && own.iter().all(|event| events.contains(event))
                    && events.iter().all(|event| own.contains(event));
                let group_by = read
                    .fields
                    .iter()
                    .map(|name| place(defined, name))
                    .collect::<Option<_>>()
                    .filter(|_| counts_all)?;
                let filters = read.filters.iter().map(|filter| {
                    let Filter { dimension, negated, values, like, .. } = filter.clone();
                    Some(DimensionFilter {
                        dimension: place(defined, &dimension)?,
                        negated,
                        values,
                        like,
                    })
                });
                Some((group_by, filters.collect::<Option<_>>()?))
            };
        let all = definitions.iter().chain(definitions.ready_made());
        let all = all.filter_map(|defined| found(defined).map(|places| (defined, places)));
        // Prefer the metric with the fewest dimensions, because it has fewer keys to read.
        let (defined, (group_by, filters)) =
            all.min_by_key(|(defined, _)| defined.dimensions.len())?;
        let metric = defined.definition.name.clone();
        let counted = |query_range: &QueryRange| {
            let shard_query = ShardQuery {
                metric: MetricSelector::Defined(metric.clone()),
                group_by: group_by.clone(),
                filters: filters.clone(),
                cells_max: ANSWER_CELLS_MAX,
                ..ShardQuery::clone(&query_range.shard_query)
            };
            QueryRange { shard_query: Arc::new(shard_query), ..query_range.clone() }
        };
        let query = Self {
            current: counted(&self.current),
            earlier: self.earlier.as_ref().map(counted),
            ..self.clone()
        };
        let slices = || {
            [Some(&self.current), self.earlier.as_ref()]
                .into_iter()
                .flatten()
                .flat_map(|query_range| &query_range.shard_query.plan.slices)
        };
        let range = TimeRange {
            from_ms: slices().map(|slice| slice.from_ms).min()?,
            to_ms: slices().map(|slice| slice.to_ms).max()?,
        };
        Some(Counted { events: events.clone(), range, query, metric })
    }

    /// Replaces the parts of a formula.
    pub fn with_parts(&self, parts: Vec<Arc<Self>>) -> Self {
        Self { parts, ..self.clone() }
    }
}

/// Position of a dimension in the metric. `None` for profile properties, because their current
/// value may differ from the one that was counted, and for numbers, because metrics compare texts
/// and would distinguish 12.5 and 12.50.
fn place(defined: &CompiledDefinition, name: &str) -> Option<DimensionRef> {
    let field = FieldRef::parse(name);
    let at = defined
        .dimensions
        .iter()
        .position(|own| *own == field && !matches!(field, FieldRef::Profile(_) | FieldRef::Value));
    at.map(DimensionRef::Index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition::MetricDefinition;
    use crate::query::request::{MetricQuery, QueryParams};
    use crate::retention::Retention;

    fn definition(
        name: &str,
        event: &[&str],
        dimensions: &[&str],
        filter: &[&str],
    ) -> MetricDefinition {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        MetricDefinition {
            name: name.to_owned(),
            event: texts(event),
            dimensions: texts(dimensions),
            value: "value".to_owned(),
            filter: texts(filter),
            description: String::new(),
        }
    }

    #[test]
    fn an_ad_hoc_query_uses_the_smallest_metric_that_covers_it() {
        let set = DefinitionSet::compile(
            1,
            vec![
                definition(
                    "traffic",
                    &["page_view"],
                    &["referrer", "properties.page", "country_code"],
                    &[],
                ),
                definition("pages", &["page_view"], &["page"], &[]),
                definition("of_web", &["signup"], &["plan"], &["source:web"]),
                definition("both", &["a", "b"], &["plan"], &[]),
                definition("known", &["login"], &["user.plan"], &[]),
                definition("prices", &["buy"], &["value"], &[]),
            ],
        );
        let set = set.expect("valid");
        let counted = |text: &str| {
            let params = text.split('&').filter_map(|pair| pair.split_once('='));
            let params = QueryParams::from_pairs([("range", "1h")].into_iter().chain(params))
                .expect("names");
            let retention = Retention { events: true, ..Retention::default() };
            let prepared = PreparedQuery::new(
                MetricQuery::parse(&params).expect("a query"),
                "default",
                &set,
                retention,
                1_800_000_000_000,
            );
            prepared.expect("prepares").counted(&set)
        };
        let pages = counted(
            "metric=page_view&group_by=properties.page&filter=!page:&agg=count,users&compare=week",
        )
        .expect("counted");
        assert_eq!(
            (pages.metric.as_str(), pages.query.group_names()),
            ("pages", &["properties.page".to_owned()][..])
        );
        assert_eq!(
            pages.range.from_ms,
            pages.query.earlier.as_ref().expect("compared").plan.range.from_ms
        );
        let ShardQuery { metric, group_by, filters, .. } = &*pages.query.current.shard_query;
        assert_eq!(
            (metric, &group_by[..]),
            (&MetricSelector::Defined("pages".to_owned()), &[DimensionRef::Index(0)][..])
        );
        assert!(filters[0].negated && filters[0].values == [None], "{filters:?}");
        let both = counted("metric=page_view&group_by=page&filter=country:DE").expect("counted");
        assert_eq!(
            (both.metric.as_str(), &both.query.current.shard_query.group_by[..]),
            ("traffic", &[DimensionRef::Index(1)][..])
        );
        assert_eq!(
            counted("metric=feature_used&group_by=feature").expect("there by itself").metric,
            "feature_usage"
        );
        for text in [
            "metric=page_view&group_by=title",
            "metric=page_view&group_by=page&agg=sum",
            "metric=page_view&group_by=page&agg=users(account)",
            "metric=page_view&group_by=page&agg=users&exact=1",
            "metric=page_view&group_by=page&as_of=2026-01-01",
            "metric=page_view&group_by=country",
            "metric=signup&group_by=plan",
            "metric=a&group_by=plan",
            "metric=login&group_by=user.plan",
            "metric=buy&filter=value:12.5",
            "metric=*&group_by=page",
        ] {
            assert_eq!(counted(text), None, "{text}");
        }
    }
}
