//! Permissions of a caller, and the restrictions that an API key can have. These are only values:
//! the cluster agrees on the keys (`actors/cluster/src/meta/keys.rs`), and a node checks them for
//! every request (`node/services/src/request/caller.rs`).

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::cardinality::OTHER;
use crate::error::{ErrorCode, Problem};
use crate::filter::Filter;
use crate::limits::{DIMENSION_BYTES_MAX, FILTERS_MAX};

/// Maximum number of names in one list of a [`Narrowing`].
pub const NARROWING_NAMES_MAX: usize = 100;

/// What an API key is allowed to do. `ingest`: send events. Such a key cannot read anything, so it
/// can be public, for example in a web page. `query`: run queries. `sql`: run SQL statements, which
/// can read all of the tenant's data. `admin`: everything, including managing keys and metric
/// definitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// Send events. Such a key reads nothing, so it may be public, as in a web page.
    Ingest,
    Query,
    /// Run SQL statements, which can read all data of the tenant.
    Sql,
    /// Everything, including keys and metric definitions.
    Admin,
}

impl Scope {
    pub const ALL: [Self; 4] = [Self::Ingest, Self::Query, Self::Sql, Self::Admin];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ingest => "ingest",
            Self::Query => "query",
            Self::Sql => "sql",
            Self::Admin => "admin",
        }
    }
}

/// A set of scopes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<Scope>", into = "Vec<Scope>")]
pub struct Scopes(u8);

impl Scopes {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self::of(&Scope::ALL);

    pub const fn of(scopes: &[Scope]) -> Self {
        let (mut bits, mut i) = (0, 0);
        while i < scopes.len() {
            bits |= 1 << scopes[i] as u8;
            i += 1;
        }
        Self(bits)
    }

    /// Whether the set allows `scope`. An admin may do everything.
    pub const fn has(self, scope: Scope) -> bool {
        self.0 & (1 << scope as u8 | 1 << Scope::Admin as u8) != 0
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The scopes in the set.
    pub fn list(self) -> Vec<Scope> {
        Scope::ALL.into_iter().filter(|scope| self.0 & 1 << *scope as u8 != 0).collect()
    }
}

impl From<Vec<Scope>> for Scopes {
    fn from(scopes: Vec<Scope>) -> Self {
        Self::of(&scopes)
    }
}

impl From<Scopes> for Vec<Scope> {
    fn from(scopes: Scopes) -> Self {
        scopes.list()
    }
}

/// Restrictions on an API key. An empty list means no restriction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Narrowing {
    /// Names of the events that the key may send.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub events: Vec<String>,
    /// Names of the metrics that the key may query. `*`, which counts all events, must be listed
    /// explicitly like any other metric.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub metrics: Vec<String>,
    /// Named queries that the key may run (`/v1/named`), or `dashboard:NAME` for the queries on a
    /// dashboard. If set, the key cannot run any other queries.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub queries: Vec<String>,
    /// Filters added to every query made with the key, in the syntax of the `filter` parameter of
    /// `/v1/query`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub filter: Vec<String>,
    /// Origins of the web pages that may use the key: `https://shop.example`, or
    /// `https://*.shop.example` for all subdomains. Because anyone can copy such a key, events sent
    /// with it cannot have a `weight`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub origins: Vec<String>,
    /// Maximum number of requests per second, per node.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub rate: Option<u32>,
}

impl Narrowing {
    /// Whether the key may only read part of its tenant's data.
    pub fn is_of_reads(&self) -> bool {
        !(self.metrics.is_empty() && self.queries.is_empty() && self.filter.is_empty())
    }

    /// Validates the restrictions of a key.
    ///
    /// # Errors
    /// 422 naming the invalid list and what it may contain.
    pub fn check(&self) -> Result<(), Problem> {
        let bad = |field: &str, detail: String| {
            Err(Problem::new(ErrorCode::BadParameter, detail).field(field))
        };
        let lists = [
            ("events", &self.events),
            ("metrics", &self.metrics),
            ("queries", &self.queries),
            ("filter", &self.filter),
            ("origins", &self.origins),
        ];
        for (field, list) in lists {
            let max = if field == "filter" { FILTERS_MAX / 2 } else { NARROWING_NAMES_MAX };
            if list.len() > max {
                return bad(field, format!("`{field}` has {} entries, at most {max}", list.len()));
            }
            if let Some(odd) =
                list.iter().find(|text| text.is_empty() || text.len() > DIMENSION_BYTES_MAX)
            {
                return bad(
                    field,
                    format!(
                        "`{field}` has an entry of {} bytes; 1 to {DIMENSION_BYTES_MAX} are \
                         allowed",
                        odd.len()
                    ),
                );
            }
        }
        if !self.metrics.is_empty() && !self.queries.is_empty() {
            return bad(
                "queries",
                "a key with `queries` can run nothing else: leave out `metrics` or `queries`"
                    .to_owned(),
            );
        }
        for text in &self.filter {
            match Filter::parse(text) {
                Err(why) => return bad("filter", format!("`{text}`: {why}")),
                // Older nodes would ignore such a filter and show too much.
                Ok(filter) if filter.like.is_some() => {
                    return bad(
                        "filter",
                        format!(
                            "`{text}`: a key can only be restricted to whole values, such as \
                             `dimension:a|b`"
                        ),
                    );
                }
                // Customers may choose their own name.
                Ok(filter)
                    if !filter.negated && filter.values.contains(&Some(OTHER.to_owned())) =>
                {
                    return bad(
                        "filter",
                        format!(
                            "`{text}`: `{OTHER}` holds the events of all values beyond a budget"
                        ),
                    );
                }
                Ok(_) => {}
            }
        }
        if let Some(odd) = self.origins.iter().find(|origin| !is_origin(origin)) {
            return bad(
                "origins",
                format!("`{odd}` is not an origin; write https://shop.example, without a path"),
            );
        }
        if self.rate == Some(0) {
            return bad(
                "rate",
                "a rate of 0 would refuse everything; leave it out for no limit, or revoke the key"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Whether a page of this origin may use the key. Every page may if `origins` is empty.
    pub fn lets(&self, origin: Option<&str>) -> bool {
        self.origins.is_empty()
            || origin.is_some_and(|origin| self.origins.iter().any(|named| is_of(origin, named)))
    }
}

fn is_origin(text: &str) -> bool {
    let Some((scheme, host)) = text.split_once("://") else { return false };
    let is_plain = |text: &str| {
        !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic() && !b"/?#@*,\"'".contains(&b))
    };
    !scheme.is_empty()
        && scheme.bytes().all(|b| b.is_ascii_alphanumeric() || b"+-.".contains(&b))
        && is_plain(host.strip_prefix("*.").unwrap_or(host))
}

/// Compares an origin with a pattern. `https://*.shop.example` matches every subdomain of
/// `shop.example`.
fn is_of(origin: &str, named: &str) -> bool {
    match named.split_once("://*.") {
        None => origin.eq_ignore_ascii_case(named),
        Some((scheme, domain)) => origin.split_once("://").is_some_and(|(its_scheme, host)| {
            let below = host.len().checked_sub(domain.len() + 1).and_then(|at| host.get(at..));
            its_scheme.eq_ignore_ascii_case(scheme)
                && below.is_some_and(|below| {
                    below.strip_prefix('.').is_some_and(|below| below.eq_ignore_ascii_case(domain))
                })
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scopes_are_parsed_as_a_list_and_admin_includes_all() {
        let scopes = Scopes::of(&[Scope::Query, Scope::Ingest]);
        let json = serde_json::to_string(&scopes).expect("JSON");
        assert_eq!(json, r#"["ingest","query"]"#);
        assert_eq!(serde_json::from_str::<Scopes>(&json).expect("reads"), scopes);
        assert!(scopes.has(Scope::Ingest) && !scopes.has(Scope::Sql) && !scopes.has(Scope::Admin));
        assert!(
            Scope::ALL
                .into_iter()
                .all(|scope| Scopes::of(&[Scope::Admin]).has(scope) && !Scopes::NONE.has(scope))
        );
    }

    #[test]
    fn a_page_is_allowed_by_its_complete_origin() {
        let of = |origins: &[&str]| Narrowing {
            origins: origins.iter().map(|o| (*o).to_owned()).collect(),
            ..Narrowing::default()
        };
        let shop = of(&["https://shop.example", "http://*.test.example:8080"]);
        assert!(shop.check().is_ok());
        for (origin, is_let) in [
            (Some("https://shop.example"), true),
            (Some("https://SHOP.example"), true),
            (Some("http://a.b.test.example:8080"), true),
            (Some("http://shop.example"), false),
            (Some("https://evilshop.example"), false),
            (Some("http://eviltest.example:8080"), false),
            (Some("http://test.example:8080"), false),
            (Some("https://a.test.example:8080"), false),
            (Some("null"), false),
            (None, false),
        ] {
            assert_eq!(shop.lets(origin), is_let, "{origin:?}");
        }
        assert!(of(&[]).lets(None) && of(&[]).lets(Some("null")));
        for odd in [
            "shop.example",
            "https://shop.example/",
            "https://",
            "*",
            "https://*",
            "https://a.*.example",
        ] {
            assert_eq!(
                of(&[odd]).check().expect_err(odd).field.as_deref(),
                Some("origins"),
                "{odd}"
            );
        }
    }

    #[test]
    fn invalid_restrictions_of_a_key_are_refused() {
        let text = |text: &str| vec![text.to_owned()];
        let cases = [
            ("filter", Narrowing { filter: text("country"), ..Narrowing::default() }),
            (
                "filter",
                Narrowing { filter: vec!["a:b".to_owned(); FILTERS_MAX], ..Narrowing::default() },
            ),
            ("events", Narrowing { events: text(""), ..Narrowing::default() }),
            (
                "queries",
                Narrowing {
                    metrics: text("a"),
                    queries: text("error_rate"),
                    ..Narrowing::default()
                },
            ),
            ("rate", Narrowing { rate: Some(0), ..Narrowing::default() }),
        ];
        for (field, narrowing) in cases {
            assert_eq!(narrowing.check().expect_err(field).field.as_deref(), Some(field));
        }
    }
}
