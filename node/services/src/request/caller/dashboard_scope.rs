//! Shared dashboard links. The key in a link may run the queries of the dashboard's panels over any
//! time range, and nothing else. So the link reveals no more than the page shows.

use serde::Deserialize;
use serde_json::Value;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::keys::{DASHBOARD_PREFIX, KeyRecord};
use tallymesh_protocol::tenant::Tenant;

use tallymesh_protocol::dashboard::{DASHBOARDS, panel_query};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::query::request::{Aggregate, MetricQuery};

/// Prefix of dashboard names among the `queries` of a key. Older builds treat them as unknown
/// ready-made queries, and refuse every query with that key.
pub const DASHBOARD: &str = DASHBOARD_PREFIX;

pub struct DashboardScope {
    router: ShardRouter,
    tenant: Tenant,
    pub names: Vec<String>,
    /// The versions of these dashboards when the scope was made.
    versions: Vec<Option<u64>>,
}

/// The relevant parts of a dashboard. Ignores fields that newer builds may have added.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct DashboardQueries {
    panels: Vec<PanelQueries>,
    variables: Vec<Variable>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PanelQueries {
    /// Decides which of the other fields the page shows. The rest may be left from another kind.
    kind: String,
    picture: String,
    query: Option<Value>,
    of: Option<Value>,
    promql: Option<String>,
}

impl PanelQueries {
    /// The queries whose answers the page shows. It ignores groups that it cannot draw.
    fn shown(&self) -> Vec<MetricQuery> {
        let parse = |asked: &Option<Value>| panel_query(asked.as_ref()?).ok();
        let total = |query| MetricQuery { group_by: Vec::new(), ..query };
        let Some(query) = parse(&self.query).filter(|_| self.kind == "query") else {
            return Vec::new();
        };
        let of = parse(&self.of).map(total);
        match self.picture.as_str() {
            "now" => {
                let (aggregates, own) = (vec![Aggregate::Users, Aggregate::Sessions], total(query));
                // The panel's own query may supply the values of variables.
                vec![MetricQuery { aggregates, value: None, users_of: None, ..own.clone() }, own]
            }
            "number" => [total(query)].into_iter().chain(of).collect(),
            _ => [query].into_iter().chain(of).collect(),
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Variable {
    dimension: String,
}

impl DashboardScope {
    /// Creates the scope of a key from a shared dashboard link. `None` for any other key.
    pub fn new(router: &ShardRouter, record: &KeyRecord) -> Option<Self> {
        let names =
            record.narrowing.queries.iter().filter_map(|query| query.strip_prefix(DASHBOARD));
        let names: Vec<String> = names.map(str::to_owned).collect();
        (!names.is_empty()).then(|| Self {
            router: router.clone(),
            tenant: record.tenant.clone(),
            versions: versions(router, &record.tenant, &names),
            names,
        })
    }

    /// Whether one of the dashboards has been saved since the scope was made.
    pub fn has_changed(&self) -> bool {
        versions(&self.router, &self.tenant, &self.names) != self.versions
    }

    fn dashboards(&self) -> Vec<DashboardQueries> {
        let agreed = self.router.agreed();
        let documents = &agreed.state().documents;
        let read = |name: &String| {
            serde_json::from_str(
                &documents.get(self.tenant.as_str(), DASHBOARDS, name)?.newest.body,
            )
            .ok()
        };
        self.names.iter().filter_map(read).collect()
    }

    /// Whether a panel runs this query. `own` are the key's filters, which are part of every query.
    pub fn asks(&self, query: &MetricQuery, own: &[Filter]) -> bool {
        self.dashboards().iter().any(|dashboard| dashboard.asks(query, own))
    }

    pub fn asks_promql(&self, text: &str) -> bool {
        self.dashboards()
            .iter()
            .flat_map(|dashboard| &dashboard.panels)
            .any(|panel| panel.kind == "promql" && panel.promql.as_deref() == Some(text))
    }
}

fn versions(router: &ShardRouter, tenant: &Tenant, names: &[String]) -> Vec<Option<u64>> {
    let agreed = router.agreed();
    let find = |name: &String| agreed.state().documents.get(tenant.as_str(), DASHBOARDS, name);
    names.iter().map(|name| Some(find(name)?.newest.version)).collect()
}

impl DashboardQueries {
    fn asks(&self, query: &MetricQuery, own: &[Filter]) -> bool {
        let is_variable = |dimension: &String| {
            self.variables.iter().any(|variable| variable.dimension == *dimension)
        };
        // A pattern could spell out a value that is too long to be shown.
        let is_chosen = |filter: &Filter| {
            own.contains(filter) || (filter.like.is_none() && is_variable(&filter.dimension))
        };
        let is_of = |panel: &MetricQuery| {
            (&query.metric, &query.formula) == (&panel.metric, &panel.formula)
                && (&query.value, &query.users_of) == (&panel.value, &panel.users_of)
                && query.aggregates.iter().all(|aggregate| panel.aggregates.contains(aggregate))
                // Grouping by a dashboard variable is allowed: that is how its possible values are
                // listed.
                && (
                    query.group_by == panel.group_by
                        || (query.group_by.len() < 2 && query.group_by.iter().all(is_variable))
                )
                && panel.filters.iter().all(|filter| query.filters.contains(filter))
                && query.filters.iter()
                    .all(|filter| panel.filters.contains(filter) || is_chosen(filter))
        };
        // With `as_of`, totals could be taken apart into single events.
        query.as_of_ms.is_none()
            && !query.exact
            && self.panels.iter().flat_map(PanelQueries::shown).any(|panel| is_of(&panel))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_queries_of_panels_are_allowed() {
        let errors = json!({
            "metric": "*",
            "filter": ["event:error"],
            "agg": ["count", "users"],
            "group_by": ["page"]
        });
        let panels = json!([
            {"kind": "query", "query": &errors, "of": {"metric": "*"}},
            {"kind": "query", "query": {"formula": "buy / view"}},
            {"kind": "text", "query": {"metric": "purchase"}},
            {"kind": "query", "picture": "number", "query": {"metric": "a", "group_by": ["mail"]}},
            {"kind": "query", "picture": "now", "query": {"metric": "b", "agg": "sum(properties.n)"}},
        ]);
        let dashboard = json!({"panels": panels, "variables": [{"dimension": "country"}]});
        let dashboard: DashboardQueries = serde_json::from_value(dashboard).expect("reads");
        let asks = |query: Value| {
            dashboard.asks(
                &panel_query(&query).expect("a query"),
                &[Filter::parse("shop:a").expect("a filter")],
            )
        };
        for good in [
            json!({
                "metric": "*",
                "filter": ["event:error"],
                "group_by": ["page"],
                "step": "1h",
                "range": "30d",
                "top": 5
            }),
            json!({
                "metric": "*", "filter": ["event:error", "country:GB", "shop:a"], "agg": "users"
            }),
            json!({"metric": "*", "step": "1m"}),
            json!({"metric": "*", "group_by": ["country"], "limit": 50}),
            json!({"formula": "buy / view", "step": "1d"}),
            json!({"metric": "a"}),
            json!({"metric": "b", "agg": ["users", "sessions"]}),
        ] {
            assert!(asks(good.clone()), "{good}");
        }
        let one = json!({"panels": [{"kind": "query", "query": errors}], "variables": [{"dimension": "country"}]});
        let one: DashboardQueries = serde_json::from_value(one).expect("reads");
        let by_country = |of: Value| one.asks(&panel_query(&of).expect("a query"), &[]);
        assert!(by_country(
            json!({"metric": "*", "filter": ["event:error"], "group_by": ["country"]})
        ));
        assert!(
            !by_country(json!({"metric": "*", "group_by": ["country"]})),
            "how many events there are is in no panel"
        );
        for bad in [
            json!({"metric": "purchase"}),
            json!({"metric": "a", "group_by": ["mail"]}),
            json!({"metric": "a", "as_of": "2026-01-01T00:00:00Z"}),
            json!({"metric": "a", "filter": ["country^=G"]}),
            json!({"metric": "*", "agg": "sum"}),
            json!({"metric": "*", "group_by": ["page"]}),
            json!({"metric": "*", "filter": ["event:error"], "group_by": ["user_id"]}),
            json!({"metric": "*", "filter": ["event:error", "user_id:ada"]}),
            json!({"metric": "*", "filter": ["event:error"], "agg": "users(properties.account)"}),
            json!({"formula": "* / purchase"}),
            json!({"formula": "* / purchase", "group_by": ["country"]}),
            json!({"formula": "buy / purchase"}),
        ] {
            assert!(!asks(bad.clone()), "{bad}");
        }
    }
}
