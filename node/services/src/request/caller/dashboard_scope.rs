//! Shared dashboard links. The key in a link may run the queries of the dashboard's panels over any
//! time range, and nothing else. So the link reveals no more than the page shows.

use serde::Deserialize;
use serde_json::Value;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::keys::{DASHBOARD_PREFIX, KeyRecord};
use tallymesh_protocol::tenant::Tenant;

use tallymesh_protocol::dashboard::{DASHBOARDS, panel_query};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::query::request::MetricQuery;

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
    query: Option<Value>,
    of: Option<Value>,
    promql: Option<String>,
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
            .any(|panel| panel.promql.as_deref() == Some(text))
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
        let is_chosen = |filter: &Filter| own.contains(filter) || is_variable(&filter.dimension);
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
        let mut asked = self.panels.iter().flat_map(|panel| [&panel.query, &panel.of]).flatten();
        asked.any(|asked| panel_query(asked).is_ok_and(|panel| is_of(&panel)))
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
            {"query": &errors, "of": {"metric": "*"}}, {"query": {"formula": "buy / view"}}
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
        ] {
            assert!(asks(good.clone()), "{good}");
        }
        let one = json!({"panels": [{"query": errors}], "variables": [{"dimension": "country"}]});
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
