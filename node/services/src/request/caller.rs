//! The caller of a request. `node/api/src/server/context.rs` determines it once per request,
//! through [`authenticator`]. All services take it as a parameter, so that no data is read, cached
//! or passed on without a tenant.

pub mod authenticator;
pub mod dashboard_scope;
mod extractor;
pub mod keyring;
pub mod quota;
pub mod signed_token;

use std::sync::Arc;

use tallymesh_cluster::meta::audit::Author;
pub use tallymesh_protocol::access::{Scope, Scopes};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::request::MetricQuery;
use tallymesh_protocol::tenant::Tenant;

use crate::request::clients::Client;
use keyring::Grant;

/// The party on whose behalf a request runs: the tenant whose data it accesses, the client whose
/// limits apply, and its permissions. Cheap to clone.
#[derive(Clone)]
pub struct Caller {
    pub tenant: Tenant,
    pub client: Arc<Client>,
    pub scopes: Scopes,
    /// The API key of the request; `None` if none was required.
    pub key: Option<Arc<Grant>>,
}

impl Caller {
    /// Creates a caller for the node's own work on behalf of a tenant. No client limits apply.
    pub fn node(tenant: Tenant) -> Self {
        Self { tenant, client: Client::unlimited(), scopes: Scopes::ALL, key: None }
    }

    /// Whether this is [the node itself](Self::node), as for alerts and live queries.
    pub fn is_node(&self) -> bool {
        self.key.is_none() && self.client.address().is_none()
    }

    /// Checks that the caller has a scope.
    ///
    /// # Errors
    /// 403 naming the missing scope.
    pub fn may(&self, scope: Scope) -> Result<(), Problem> {
        if self.scopes.has(scope) {
            return Ok(());
        }
        Err(Problem::new(
            ErrorCode::Forbidden,
            format!("this needs a key with the scope `{}`", scope.as_str()),
        ))
    }

    /// Checks whether the caller may see or change what all tenants share. That takes an
    /// unrestricted key of the default tenant, which operators use.
    ///
    /// # Errors
    /// 403 naming what is missing.
    pub fn runs_the_cluster(&self, scope: Scope) -> Result<(), Problem> {
        self.may(scope)?;
        let is_visitor = self.is_public() && !self.scopes.has(Scope::Admin);
        let is_operator = self.tenant == Tenant::default() && !self.is_narrowed() && !is_visitor;
        let detail = || {
            format!(
                "this concerns the whole cluster: it needs an unrestricted key of the tenant `{}`",
                Tenant::default()
            )
        };
        if is_operator { Ok(()) } else { Err(Problem::new(ErrorCode::Forbidden, detail())) }
    }

    /// Whether anybody can copy the key: it is for web pages, or for signed tokens.
    pub fn is_public(&self) -> bool {
        let record = self.key.as_ref().map(|key| key.record());
        record.is_some_and(|key| !key.narrowing.origins.is_empty() || key.public_key.is_some())
    }

    /// Whether the key only gives access to part of the tenant's data.
    pub fn is_narrowed(&self) -> bool {
        self.key.as_ref().is_some_and(|key| key.record().narrowing.is_of_reads())
    }

    /// Tells restricted callers apart: by their key, and the filters of their token. `None` if the
    /// caller is not restricted.
    pub fn viewer(&self) -> Option<String> {
        let key = self.key.as_ref().filter(|_| self.is_narrowed())?;
        Some(format!("{} {:?}", key.id(), key.record().narrowing.filter))
    }

    /// Applies the key's restrictions to a query. Applying them twice changes nothing.
    ///
    /// # Errors
    /// 403 for a metric that the key does not name.
    pub fn narrowed(&self, query: MetricQuery) -> Result<MetricQuery, Problem> {
        match &self.key {
            Some(key) => key.narrowed(query),
            None => Ok(query),
        }
    }

    /// Redacts a problem for callers with restricted keys, which must not learn names that they did
    /// not ask for.
    pub fn redact(&self, problem: Problem) -> Problem {
        if self.is_narrowed() { problem.for_part() } else { problem }
    }

    /// Checks access to a metric before its dimensions or other details are read.
    ///
    /// # Errors
    /// 403 for a metric that the key does not name.
    pub fn may_ask_for(&self, metric: &str) -> Result<(), Problem> {
        self.key.as_ref().map_or(Ok(()), |key| key.may_ask_for(metric))
    }

    /// Checks that the caller may run the ready-made query with this name.
    ///
    /// # Errors
    /// 403 if the key lists ready-made queries and this is not one of them.
    pub fn may_ask(&self, named: &str) -> Result<(), Problem> {
        let queries = self
            .key
            .as_ref()
            .map(|key| key.record().narrowing.queries.as_slice())
            .unwrap_or_default();
        if queries.is_empty() || queries.iter().any(|query| query == named) {
            return Ok(());
        }
        let detail = format!("this key may run {}, not `{named}`", queries.join(", "));
        Err(Problem::new(ErrorCode::Forbidden, detail).field("query"))
    }

    /// Whether the key belongs to a shared dashboard link. If so, each query is checked against the
    /// dashboards' panels.
    pub fn shows_dashboards(&self) -> bool {
        self.key.as_ref().is_some_and(|key| key.shown().is_some())
    }

    /// Checks that the caller may see the dashboard with this name.
    ///
    /// # Errors
    /// 403 for a restricted key that does not include this dashboard.
    pub fn may_see_dashboard(&self, name: &str) -> Result<(), Problem> {
        let shown = self.key.as_ref().and_then(|key| key.shown());
        if shown.map_or(!self.is_narrowed(), |shown| shown.names.iter().any(|shown| shown == name))
        {
            return Ok(());
        }
        Err(Problem::new(
            ErrorCode::Forbidden,
            "this key is restricted to a part of the data, and not for this dashboard",
        ))
    }

    /// The caller on whose behalf a PromQL expression is evaluated. A link to a dashboard may
    /// evaluate the expressions of its panels, subject to the key's filters and metrics.
    ///
    /// # Errors
    /// 403 for any other expression.
    pub fn for_expression(&self, text: &str) -> Result<Self, Problem> {
        let shown = self.key.as_ref().and_then(|key| Some((key, key.shown()?)));
        match shown {
            None => Ok(self.clone()),
            Some((key, shown)) if shown.asks_promql(text) => {
                Ok(Self { key: Some(key.of_expression().into()), ..self.clone() })
            }
            Some(_) => Err(Problem::new(
                ErrorCode::Forbidden,
                "this key shows dashboards, and may only run the queries of their panels",
            )),
        }
    }

    /// Checks that the caller is not limited to ready-made queries.
    ///
    /// # Errors
    /// 403 for a key that may only run ready-made queries.
    pub fn may_ask_freely(&self) -> Result<(), Problem> {
        if self.shows_dashboards()
            || self.key.as_ref().is_none_or(|key| key.record().narrowing.queries.is_empty())
        {
            return Ok(());
        }
        let detail = "this key may only run ready-made queries: /v1/named/…, or /v1/live?named=…";
        Err(Problem::new(ErrorCode::Forbidden, detail))
    }

    /// Whether the key is restricted to certain metrics.
    pub fn is_for_some_metrics(&self) -> bool {
        self.key.as_ref().is_some_and(|key| !key.record().narrowing.metrics.is_empty())
    }

    /// Whether the caller may see alerts. They cover all data of the tenant, so restricted keys may
    /// not.
    pub fn may_see_alerts(&self) -> bool {
        self.may(Scope::Query).is_ok() && !self.is_narrowed()
    }

    /// Completes when the key expires or is revoked. Open streams end then.
    pub async fn ended(&self) {
        match &self.key {
            Some(key) => key.ended().await,
            None => std::future::pending().await,
        }
    }

    /// The caller as the audit log names it.
    pub fn author(&self) -> Author {
        Author {
            key: self.key.as_ref().map(|key| key.id().to_owned()),
            address: self.client.address(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_scope_is_named() {
        let writer =
            Caller { scopes: Scopes::of(&[Scope::Ingest]), ..Caller::node(Tenant::default()) };
        assert_eq!(writer.may(Scope::Ingest), Ok(()));
        let refused = writer.may(Scope::Query).expect_err("it may not");
        assert!(refused.status == 403 && refused.detail.contains("`query`"), "{refused:?}");
    }

    #[test]
    fn only_the_default_tenant_may_administer_the_cluster() {
        let [own, other] = [Tenant::default(), Tenant::new("shop")].map(Caller::node);
        assert_eq!(own.runs_the_cluster(Scope::Admin), Ok(()));
        let refused = other.runs_the_cluster(Scope::Query).expect_err("another tenant");
        assert!(refused.status == 403 && refused.detail.contains("`default`"), "{refused:?}");
    }
}
