//! The table that says which permission each route needs. A test compares it with the OpenAPI
//! document. Only an administrator of the cluster may use a route that is missing here.

use axum::http::Method;
use tallymesh_protocol::error::{ErrorCode, Problem};

use crate::caller::{Caller, Scope};

/// Who may use a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Everybody, without a key. Such routes reveal no data. Load balancers use some of them.
    Public,
    /// Any authenticated caller, regardless of its scopes.
    Authenticated,
    /// Keys with this scope. Keys that are restricted to a part of the data are refused, because
    /// the route returns or changes all of it.
    Tenant(Scope),
    /// Keys with this scope, including restricted ones. The route filters its answers accordingly.
    Filtered(Scope),
    /// Keys that may run named queries, including those that may do nothing else.
    Named,
    /// Keys with this scope that belong to the default tenant. Only these may operate the cluster.
    Cluster(Scope),
}

use Access::{Authenticated, Cluster, Filtered, Named, Public, Tenant};
use Scope::{Admin, Ingest, Query, Sql};

/// Permissions by method and route. `HEAD` is treated like `GET`.
#[rustfmt::skip]
const TABLE: [(&str, &str, Access); 137] = [
    ("POST", "/v1/events", Tenant(Ingest)),
    ("POST", "/events", Tenant(Ingest)),
    // These routes reveal data about individual people, so restricted keys cannot use them.
    ("GET", "/v1/events", Tenant(Query)),
    ("GET", "/v1/funnel", Tenant(Query)),
    ("GET", "/v1/funnel/explain", Tenant(Query)),
    ("GET", "/v1/sessions", Tenant(Query)),
    ("GET", "/v1/retention", Tenant(Query)),
    ("GET", "/v1/paths", Tenant(Query)),
    ("POST", "/v1/events/delete", Tenant(Admin)),
    ("GET", "/v1/events/deletions", Tenant(Query)),
    ("DELETE", "/v1/users/{user}", Tenant(Admin)),
    ("POST", "/v1/events/forget", Tenant(Admin)),
    ("POST", "/v1/events/forget-again", Tenant(Admin)),
    // This needs a cluster admin, because a file on a node's disk holds events of all tenants.
    ("POST", "/v1/events/give-up", Cluster(Admin)),
    ("GET", "/v1/lake/lost", Cluster(Admin)),
    ("POST", "/v1/lake/repair", Cluster(Admin)),
    ("POST", "/v1/profiles", Tenant(Ingest)),
    ("PUT", "/v1/profiles/{user}", Tenant(Ingest)),
    ("GET", "/v1/profiles/{user}", Tenant(Query)),
    ("DELETE", "/v1/profiles/{user}", Tenant(Admin)),
    ("GET", "/v1/query", Filtered(Query)),
    ("POST", "/v1/query", Filtered(Query)),
    // The handler checks the key again, because the parameters `named` and `query` need different
    // permissions.
    ("GET", "/v1/live", Named),
    ("GET", "/v1/ws", Filtered(Query)),
    ("GET", "/api/metrics/daily", Filtered(Query)),
    // Their handlers only show or run queries that the key may use.
    ("GET", "/v1/named", Named),
    ("GET", "/v1/named/openapi.json", Named),
    ("GET", "/v1/named/{query}", Named),
    // SQL can read all data of the tenant.
    ("POST", "/v1/sql", Tenant(Sql)),
    ("GET", "/v1/sql/schema", Tenant(Sql)),
    // Keys with fewer permissions can later read the results of such a query, so saving one needs
    // the scope `sql`.
    ("PUT", "/v1/named/{query}", Tenant(Sql)),
    ("DELETE", "/v1/named/{query}", Tenant(Admin)),
    ("GET", "/v1/named/{query}/versions", Tenant(Query)),
    // These show names and samples of all events.
    ("GET", "/v1/metrics", Tenant(Query)),
    ("GET", "/v1/tail", Tenant(Query)),
    ("GET", "/v1/dead-letters", Tenant(Query)),
    ("POST", "/v1/dead-letters/retry", Tenant(Admin)),
    ("GET", "/v1/queries", Tenant(Query)),
    ("DELETE", "/v1/queries/{id}", Tenant(Admin)),
    ("GET", "/v1/definitions", Tenant(Query)),
    ("PUT", "/v1/definitions", Tenant(Admin)),
    ("POST", "/v1/definitions", Tenant(Admin)),
    ("DELETE", "/v1/definitions/{name}", Tenant(Admin)),
    ("GET", "/v1/catalogue", Tenant(Query)),
    ("PUT", "/v1/catalogue/{name}", Tenant(Admin)),
    ("GET", "/v1/replays", Tenant(Query)),
    ("POST", "/v1/replays", Tenant(Admin)),
    ("DELETE", "/v1/replays/{metric}", Tenant(Admin)),
    ("POST", "/v1/query/keep", Tenant(Admin)),
    ("GET", "/v1/schemas", Tenant(Query)),
    ("POST", "/v1/schemas", Tenant(Admin)),
    ("DELETE", "/v1/schemas/{event}", Tenant(Admin)),
    ("GET", "/v1/schemas/{event}/suggest", Tenant(Query)),
    // Everybody who may query can also change dashboards and annotations. Earlier versions are
    // kept. Only admins can delete a dashboard, because that deletes all its versions.
    ("GET", "/v1/dashboards", Tenant(Query)),
    // Also open to keys that are restricted to this dashboard; the handler checks the name.
    ("GET", "/v1/dashboards/{name}", Filtered(Query)),
    ("PUT", "/v1/dashboards/{name}", Tenant(Query)),
    ("DELETE", "/v1/dashboards/{name}", Tenant(Admin)),
    ("GET", "/v1/dashboards/{name}/versions", Tenant(Query)),
    ("POST", "/v1/dashboards/{name}/restore", Tenant(Query)),
    ("GET", "/v1/annotations", Tenant(Query)),
    ("POST", "/v1/annotations", Tenant(Query)),
    ("DELETE", "/v1/annotations/{id}", Tenant(Query)),
    // Only admins decide who is notified. Everybody who may query can see alerts and test rules.
    ("GET", "/v1/alerts", Tenant(Query)),
    ("POST", "/v1/alerts/test", Tenant(Query)),
    ("GET", "/v1/alerts/templates", Tenant(Query)),
    ("PUT", "/v1/alerts/{name}", Tenant(Admin)),
    ("DELETE", "/v1/alerts/{name}", Tenant(Admin)),
    ("POST", "/v1/alerts/{name}/silence", Tenant(Admin)),
    ("DELETE", "/v1/alerts/{name}/silence", Tenant(Admin)),
    ("GET", "/v1/silences", Tenant(Query)),
    ("GET", "/v1/incidents", Tenant(Query)),
    ("GET", "/v1/incidents/{id}/cause", Tenant(Query)),
    ("GET", "/v1/channels", Tenant(Query)),
    ("PUT", "/v1/channels/{name}", Tenant(Admin)),
    ("DELETE", "/v1/channels/{name}", Tenant(Admin)),
    ("POST", "/v1/channels/{name}/test", Tenant(Admin)),
    ("GET", "/v1/whoami", Authenticated),
    ("GET", "/v1/keys", Tenant(Admin)),
    ("POST", "/v1/keys", Tenant(Admin)),
    ("DELETE", "/v1/keys/{id}", Tenant(Admin)),
    ("POST", "/v1/keys/{id}/rotate", Tenant(Admin)),
    ("GET", "/v1/tenants", Cluster(Admin)),
    ("POST", "/v1/tenants", Cluster(Admin)),
    ("PUT", "/v1/tenants/{tenant}/limits", Cluster(Admin)),
    // A key may see its own tenant; only cluster operators see others. The handler checks that.
    ("GET", "/v1/tenants/{tenant}/usage", Tenant(Query)),
    ("GET", "/v1/audit-log", Cluster(Admin)),
    ("GET", "/v1/audit", Cluster(Query)),
    ("POST", "/v1/audit", Cluster(Admin)),
    ("DELETE", "/v1/audit", Cluster(Admin)),
    ("GET", "/v1/backups", Cluster(Query)),
    ("POST", "/v1/backups", Cluster(Admin)),
    ("DELETE", "/v1/backups", Cluster(Admin)),
    ("GET", "/v1/settings", Cluster(Query)),
    ("PUT", "/v1/settings", Cluster(Admin)),
    ("GET", "/v1/cluster", Cluster(Query)),
    ("GET", "/v1/cluster/actors", Cluster(Query)),
    ("POST", "/v1/cluster/drain", Cluster(Admin)),
    ("GET", "/v1/cluster/losses", Cluster(Query)),
    ("PUT", "/v1/cluster/losses/{id}", Cluster(Admin)),
    ("DELETE", "/v1/cluster/losses/{id}", Cluster(Admin)),
    ("POST", "/v1/cluster/move", Cluster(Admin)),
    ("POST", "/v1/cluster/rebalance", Cluster(Admin)),
    ("POST", "/v1/cluster/recover", Cluster(Admin)),
    ("POST", "/v1/cluster/remove", Cluster(Admin)),
    // The handler checks the key again: with `name`, the route returns the tenant's metrics, and
    // without it, the node's.
    ("GET", "/metrics", Filtered(Query)),
    ("GET", "/prometheus/api/v1/query", Filtered(Query)),
    ("POST", "/prometheus/api/v1/query", Filtered(Query)),
    ("GET", "/prometheus/api/v1/query_range", Filtered(Query)),
    ("POST", "/prometheus/api/v1/query_range", Filtered(Query)),
    ("GET", "/prometheus/api/v1/labels", Tenant(Query)),
    ("POST", "/prometheus/api/v1/labels", Tenant(Query)),
    ("GET", "/prometheus/api/v1/label/{name}/values", Tenant(Query)),
    ("GET", "/prometheus/api/v1/series", Tenant(Query)),
    ("POST", "/prometheus/api/v1/series", Tenant(Query)),
    ("GET", "/prometheus/api/v1/metadata", Tenant(Query)),
    ("GET", "/prometheus/api/v1/status/{what}", Tenant(Query)),
    ("GET", "/prometheus/api/v1/status/buildinfo", Authenticated),
    ("GET", "/prometheus/api/v1/{what}", Authenticated),
    ("POST", "/prometheus/api/v1/{what}", Authenticated),
    // These return whole files, with all data of the tenant.
    ("GET", "/iceberg/v1/config", Tenant(Sql)),
    ("GET", "/iceberg/v1/namespaces", Tenant(Sql)),
    ("GET", "/iceberg/v1/namespaces/{namespace}", Tenant(Sql)),
    ("GET", "/iceberg/v1/namespaces/{namespace}/tables", Tenant(Sql)),
    ("GET", "/iceberg/v1/namespaces/{namespace}/tables/{table}", Tenant(Sql)),
    ("GET", "/iceberg/v1/namespaces/{namespace}/views", Tenant(Sql)),
    ("GET", "/prometheus/", Public),
    ("GET", "/prometheus/-/{state}", Public),
    ("GET", "/live", Public),
    ("GET", "/ready", Public),
    ("GET", "/health", Public),
    ("GET", "/", Public),
    ("GET", "/docs", Public),
    ("GET", "/openapi.json", Public),
    // Static files of the pages.
    ("GET", "/docs/page.css", Public),
    ("GET", "/docs/icon.svg", Public),
    ("GET", "/assets/{*name}", Public),
    ("GET", "/sdk/{*name}", Public),
];

/// Paths of the dashboard other than `/`. The application reads the rest of the URL itself.
pub const PAGES: [&str; 13] = [
    "/dashboards",
    "/dashboards/{name}",
    "/show",
    "/explore",
    "/journeys",
    "/sql",
    "/alerts",
    "/catalogue",
    "/cluster",
    "/audit",
    "/dead-letters",
    "/schemas",
    "/keys",
];

/// The permission that a request needs for a route of the router.
pub fn of(method: &Method, route: &str) -> Access {
    let method = if *method == Method::HEAD { "GET" } else { method.as_str() };
    if PAGES.contains(&route) {
        return Public;
    }
    let mut of_route = TABLE.iter().filter(|(_, known, _)| *known == route).peekable();
    let is_known = of_route.peek().is_some();
    match of_route.find(|(of, ..)| *of == method) {
        Some((.., access)) => *access,
        // The router answers with 405.
        None if is_known => Public,
        None => Cluster(Admin),
    }
}

impl Access {
    /// Checks that the caller has this permission.
    ///
    /// # Errors
    /// 403, naming the missing permission.
    pub fn check(self, caller: &Caller) -> Result<(), Problem> {
        let refused = |detail: &str| Err(Problem::new(ErrorCode::Forbidden, detail));
        match self {
            Public | Authenticated => Ok(()),
            Named => caller.may(Query),
            Filtered(scope) => caller.may(scope).and_then(|()| caller.may_ask_freely()),
            Tenant(Ingest) => caller.may(Ingest),
            Tenant(scope) if caller.is_narrowed() => caller.may(scope).and_then(|()| {
                refused(
                    "this key is restricted to a part of the data, and this route concerns all of \
                     it",
                )
            }),
            Tenant(scope) => caller.may(scope),
            Cluster(scope) => caller.runs_the_cluster(scope),
        }
    }

    /// The name of the scope, for the OpenAPI document.
    pub fn described(self) -> Option<&'static str> {
        match self {
            Public => None,
            Authenticated => Some("any"),
            Named => Some(Query.as_str()),
            Tenant(scope) | Filtered(scope) | Cluster(scope) => Some(scope.as_str()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_operation_of_the_document_is_in_the_table_and_the_other_way_round() {
        let documented: BTreeSet<(String, &str)> = super::super::document()["paths"]
            .as_object()
            .expect("paths")
            .iter()
            .flat_map(|(path, methods)| {
                methods
                    .as_object()
                    .expect("methods")
                    .keys()
                    .map(|method| (method.to_uppercase(), path.as_str()))
            })
            .collect();
        let is_file = |path: &str| {
            ["/assets/", "/docs/", "/sdk/"].iter().any(|folder| path.starts_with(folder))
        };
        let listed: Vec<(String, &str)> = TABLE
            .iter()
            .filter(|(_, path, _)| !is_file(path))
            .map(|(method, path, _)| ((*method).to_owned(), *path))
            .collect();
        assert_eq!(listed.iter().cloned().collect::<BTreeSet<_>>(), documented);
        assert_eq!(listed.len(), documented.len(), "none is there twice");
    }

    #[test]
    fn what_is_not_in_the_table_is_for_whoever_runs_the_cluster() {
        assert_eq!(of(&Method::GET, "/v1/new"), Cluster(Admin));
        assert_eq!(
            (of(&Method::HEAD, "/v1/query"), of(&Method::DELETE, "/v1/query")),
            (Filtered(Query), Public)
        );
        assert!(
            TABLE.iter().all(|(method, _, access)| *method == "GET" || *access != Public),
            "nobody changes anything without a key"
        );
    }
}
