//! Prints a metric query as a query string, without parameters that only concern the form of the
//! answer. Equal queries have the same text, so it is the key for cached answers and live queries.
//! The list of running queries shows it, and it can be used to repeat a query.

use xxhash_rust::xxh3::xxh3_64;

use super::formula::VALUE;
use super::split::escape;
use super::{Aggregate, Fill, MetricQuery, Order, Partial, Step};
use crate::limits::{ROWS_DEFAULT, ROWS_MAX};
use crate::time::rfc3339;

impl MetricQuery {
    /// Returns the query string with every parameter that influences the answer, in a fixed order
    /// and without default values.
    pub fn query_text(&self) -> String {
        let mut out = self.rows();
        // This is not part of the fingerprint, so that a cursor works in every format.
        if self.partial == Partial::Fail && self.refuses_gaps {
            put(&mut out, "partial", "fail");
        }
        let is_whole = self.top.is_some() || self.formula.is_some() || self.exact;
        let as_if_unsaid = if is_whole { ROWS_MAX } else { ROWS_DEFAULT };
        if self.limit != as_if_unsaid {
            put(&mut out, "limit", &self.limit.to_string());
        }
        if let Some(cursor) = &self.cursor {
            put(&mut out, "cursor", cursor);
        }
        out
    }

    /// Returns a hash that identifies the query, regardless of which page is requested.
    pub fn fingerprint(&self) -> u64 {
        xxh3_64(self.rows().as_bytes())
    }

    /// Prints an aggregate as in `agg=`.
    fn said(&self, aggregate: &Aggregate) -> String {
        let of = match aggregate {
            Aggregate::Count | Aggregate::Events | Aggregate::Sessions | Aggregate::People => None,
            Aggregate::Users | Aggregate::Unique => self.users_of.as_ref(),
            _ => self.value.as_ref(),
        };
        of.map_or_else(
            || aggregate.label().to_owned(),
            |field| format!("{}({})", aggregate.label(), escape(field)),
        )
    }

    /// Prints the parameters that determine the rows and their order, without those for pagination.
    fn rows(&self) -> String {
        let mut out = String::with_capacity(128);
        match &self.formula {
            None => {
                put(&mut out, "metric", &self.metric);
                let aggregates: Vec<String> =
                    self.aggregates.iter().map(|aggregate| self.said(aggregate)).collect();
                if aggregates != ["count"] {
                    put(&mut out, "agg", &aggregates.join(","));
                }
            }
            Some(formula) => {
                put(&mut out, "formula", &formula.text);
                let name = Some(&formula.name).filter(|name| *name != VALUE);
                for (what, said) in [("name", name), ("unit", formula.unit.as_ref())] {
                    if let Some(said) = said {
                        put(&mut out, what, said);
                    }
                }
            }
        }
        let as_of = self.as_of_ms.map(|as_of_ms| ("as_of", rfc3339(as_of_ms)));
        for (name, value) in self.period.parameters().into_iter().flatten().chain(as_of) {
            put(&mut out, name, &value);
        }
        let step = match self.step {
            Step::None => None,
            Step::Auto => Some("auto"),
            Step::Every(width) => Some(width.as_str()),
        };
        if !self.group_by.is_empty() {
            put(
                &mut out,
                "group_by",
                &self.group_by.iter().map(|name| escape(name)).collect::<Vec<_>>().join(","),
            );
        }
        if let Some(top) = self.top {
            put(&mut out, "top", &top.to_string());
        }
        for filter in &self.filters {
            put(&mut out, "filter", &filter.to_string());
        }
        let order = match self.order {
            Order::Time => None,
            Order::TimeDescending => Some("-time"),
            Order::Value => Some("value"),
            Order::ValueDescending => Some("-value"),
        };
        let fill = match self.fill {
            Fill::None => None,
            Fill::Zero => Some("zero"),
            Fill::Null => Some("null"),
        };
        let compare = self.compare.map(|compare| compare.to_string());
        let partial = (self.partial == Partial::Allow).then_some("allow");
        let zone = Some(self.zone.name.as_str()).filter(|name| *name != "UTC");
        let exact = self.exact.then_some("1");
        let running = self.running.map(|running| running.to_string());
        let others = [
            ("step", step),
            ("running", running.as_deref()),
            ("order", order),
            ("fill", fill),
            ("exact", exact),
            ("compare", compare.as_deref()),
            ("partial", partial),
            ("tz", zone),
            ("week_start", self.zone.own_week_start()),
        ];
        for (name, value) in others {
            if let Some(value) = value {
                put(&mut out, name, value);
            }
        }
        out
    }
}

impl std::fmt::Display for MetricQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.query_text())
    }
}

/// Appends a parameter. Only characters with a special meaning are escaped, so that the text stays
/// readable.
pub(crate) fn put(out: &mut String, name: &str, value: &str) {
    if !out.is_empty() {
        out.push('&');
    }
    out.push_str(name);
    out.push('=');
    for c in value.chars() {
        match c {
            '%' | '&' | '+' | '#' | ' ' | '\0'..='\x1f' | '\x7f' => {
                out.push_str(&format!("%{:02X}", c as u32))
            }
            c => out.push(c),
        }
    }
}
