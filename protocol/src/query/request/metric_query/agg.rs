//! Parses the parameter `agg=`: the aggregates, and the fields that they are about.

use super::bad;
use crate::error::{Problem, nearest};
use crate::limits::AGGREGATES_MAX;
use crate::query::request::Aggregate;
use crate::query::request::split::{split_list, unescape};

/// The aggregates, and the fields for values and for users, if the parameter names them.
type Aggregates = (Vec<Aggregate>, Option<String>, Option<String>);

pub(super) fn aggregates(text: &str) -> Result<Aggregates, Problem> {
    let mut out: Vec<Aggregate> = Vec::new();
    // The field for values and the field for users. All aggregates must use the same ones.
    let mut fields: [Option<Option<String>>; 2] = [None, None];
    for item in split_list(text) {
        let (name, field) =
            match item.trim().strip_suffix(')').and_then(|item| item.split_once('(')) {
                Some((name, field)) => {
                    (name.trim(), Some(unescape(field.trim())).filter(|field| !field.is_empty()))
                }
                None => (item.trim(), None),
            };
        let aggregate = aggregate(name)?;
        let field = aggregate.about(field)?;
        let held = if aggregate.is_of_users() {
            Some(&mut fields[1])
        } else if aggregate.is_of_values() {
            Some(&mut fields[0])
        } else {
            None
        };
        if let Some(held) = held
            && *held.get_or_insert_with(|| field.clone()) != field
        {
            return Err(bad("agg", "a query can aggregate one field: use a query for each"));
        }
        if !out.contains(&aggregate) {
            out.push(aggregate);
        }
        if out.len() > AGGREGATES_MAX {
            return Err(bad("agg", format!("more than {AGGREGATES_MAX} aggregates"))
                .limit(AGGREGATES_MAX as u64));
        }
    }
    let [value, users_of] = fields.map(Option::flatten);
    Ok((out, value, users_of))
}

impl Aggregate {
    /// Parses one item of `agg=`.
    ///
    /// # Errors
    /// 422 for an unknown aggregate. The error lists the valid ones and suggests the most similar.
    pub fn parse(text: &str) -> Result<Self, Problem> {
        aggregate(text)
    }

    /// Checks the field of the aggregate, and returns it. Returns `None` for the default field.
    pub(crate) fn about(&self, field: Option<String>) -> Result<Option<String>, Problem> {
        let name = self.label();
        match (self, field) {
            (Self::Unique, None) => Err(bad(
                "agg",
                "`unique` needs a field of events, as in `unique(properties.account)`",
            )),
            (Self::Unique, field) => Ok(field),
            (_, None) => Ok(None),
            _ if !self.is_of_users() && !self.is_of_values() => {
                Err(bad("agg", format!("`{name}` counts events, not a field: write `{name}`")))
            }
            // The default fields can be named explicitly.
            (_, field) => {
                let default = if self.is_of_users() { "user_id" } else { "value" };
                Ok(field.filter(|field| field != default))
            }
        }
    }
}

fn aggregate(text: &str) -> Result<Aggregate, Problem> {
    Ok(match text {
        "count" => Aggregate::Count,
        "events" => Aggregate::Events,
        "sum" => Aggregate::Sum,
        "min" => Aggregate::Min,
        "max" => Aggregate::Max,
        "avg" => Aggregate::Avg,
        "last" => Aggregate::Last,
        "users" => Aggregate::Users,
        "unique" => Aggregate::Unique,
        "sessions" => Aggregate::Sessions,
        "people" => Aggregate::People,
        other => match other.strip_prefix('p').and_then(percent) {
            Some(percent) => Aggregate::Quantile { q: percent / 100.0, label: other.to_owned() },
            None => {
                const NAMES: [&str; 15] = [
                    "count", "events", "sum", "min", "max", "avg", "last", "users", "unique",
                    "sessions", "people", "p50", "p90", "p95", "p99",
                ];
                let alias = match other {
                    "average" | "mean" => Some("avg".to_owned()),
                    "median" => Some("p50".to_owned()),
                    "uniques" | "unique_users" => Some("users".to_owned()),
                    _ => nearest(other, NAMES),
                };
                let detail = format!(
                    "`{other}` is not an aggregate; there are {} and any pNN.N up to p100",
                    NAMES.join(", ")
                );
                return Err(bad("agg", detail).did_you_mean(alias));
            }
        },
    })
}

/// Parses `95` or `99.9`: plain digits, 0 to 100.
fn percent(text: &str) -> Option<f64> {
    let plain = text.len() <= 12
        && text.starts_with(|c: char| c.is_ascii_digit())
        && text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    text.parse().ok().filter(|p| plain && !text.ends_with('.') && (0.0..=100.0).contains(p))
}
