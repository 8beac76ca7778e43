//! Maps the labels and matchers of a leaf to the dimensions of a metric. Determines what the shards
//! group and filter by, and which matchers are left to evaluate here.

use std::collections::{BTreeMap, BTreeSet};

use promql_parser::label::{MatchOp, Matcher};
use tallymesh_protocol::definition::{DefinitionSet, FieldRef};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::limits::{FILTER_VALUES_MAX, FILTERS_MAX, GROUP_BY_MAX};
use tallymesh_protocol::query::GroupKey;

use crate::Failure;
use crate::expression::{Leaf, LeafMatcher, alternatives};

/// Matches all events, in place of a metric name.
const ALL: &str = "*";
const NAME: &str = "__name__";

/// A dimension, and its name as a label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dimension {
    pub name: String,
    pub label: String,
}

/// The query to the shards for a leaf.
#[derive(Clone, Debug, PartialEq)]
pub struct Fetch {
    pub metric: String,
    pub group_by: Vec<Dimension>,
    pub filters: Vec<Filter>,
    /// A warning for each exclusion that has no effect, because the metric lacks its label.
    pub warnings: Vec<String>,
    /// Which dimensions in `group_by` become labels.
    shown: Vec<bool>,
    /// Matchers on `group_by` that cannot be expressed as filters.
    conditions: Vec<(usize, Matcher)>,
    name: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Resolved {
    Fetch(Fetch),
    /// No series can match. Contains the reason.
    Nothing(String),
}

/// Returns the dimensions of a metric with their labels. The prefix `properties.` is removed, and
/// characters that are invalid in labels become `_`.
pub fn dimensions(metric: &str, definitions: &DefinitionSet) -> Vec<Dimension> {
    let mut names = definitions.dimensions_of(metric);
    if metric == ALL {
        names.insert(0, "event".to_owned());
    }
    let mut out: Vec<Dimension> = Vec::with_capacity(names.len());
    for name in names {
        let mut label: String = name
            .strip_prefix("properties.")
            .unwrap_or(&name)
            .chars()
            .map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '_' })
            .collect();
        if label.is_empty()
            || label.starts_with(|c: char| c.is_ascii_digit())
            || label.starts_with("__")
        {
            label.insert_str(0, "d_");
        }
        while out.iter().any(|other| other.label == label) {
            label.push('_');
        }
        out.push(Dimension { name, label });
    }
    out
}

/// Resolves a leaf's labels and matchers against the metric's dimensions, to build the query for
/// the shards.
///
/// # Errors
/// 422: `__by__` names an unknown label, or there are too many matchers or labels.
pub fn resolve(leaf: &Leaf, metric: &str, dimensions: &[Dimension]) -> Result<Resolved, Failure> {
    let known = || dimensions.iter().map(|d| d.label.as_str()).collect::<Vec<_>>().join(", ");
    if let Some(unknown) =
        leaf.by.iter().flatten().find(|label| !dimensions.iter().any(|d| is(d, label)))
    {
        return Err(Failure::execution(format!(
            "`{metric}` has no label `{unknown}` in `{}`; it has {}",
            leaf.text,
            known()
        )));
    }
    let wanted = |d: &Dimension| match (&leaf.by, &leaf.needed) {
        (Some(by), _) => by.iter().any(|label| is(d, label)),
        (None, Some(needed)) => needed.contains(&d.label),
        (None, None) => true,
    };
    let mut fetch = Fetch {
        metric: metric.to_owned(),
        group_by: dimensions.iter().filter(|d| wanted(d)).cloned().collect(),
        filters: Vec::new(),
        warnings: Vec::new(),
        shown: Vec::new(),
        conditions: Vec::new(),
        name: leaf.keeps_name.then(|| metric.to_owned()),
    };
    fetch.shown = vec![true; fetch.group_by.len()];
    for LeafMatcher { label, matcher } in &leaf.matchers {
        let Some(dimension) = dimensions.iter().find(|d| d.label == *label) else {
            // A missing label is equal to an empty one.
            if matcher.is_match("") {
                // The events may well have such a field, and then the result includes them.
                if matches!(matcher.op, MatchOp::NotEqual | MatchOp::NotRe(_)) {
                    fetch.warnings.push(format!(
                        "`{metric}` has no label `{label}`, so it excludes nothing in `{}`; {}",
                        leaf.text,
                        advice(label, dimensions)
                    ));
                }
                continue;
            }
            return Ok(Resolved::Nothing(format!(
                "`{metric}` has no label `{label}`, so `{}` matches nothing; it has {}",
                leaf.text,
                known()
            )));
        };
        match condition(matcher) {
            Condition::Always => {}
            Condition::Values { negated, values } => {
                if values.len() > FILTER_VALUES_MAX {
                    let detail = format!(
                        "more than {FILTER_VALUES_MAX} values of `{label}` in `{}`",
                        leaf.text
                    );
                    return Err(Failure::execution(detail));
                }
                fetch.filters.push(Filter {
                    dimension: dimension.name.clone(),
                    negated,
                    values,
                    like: None,
                });
            }
            Condition::Other => {
                let at = match fetch.group_by.iter().position(|d| d == dimension) {
                    Some(at) => at,
                    None => {
                        fetch.group_by.push(dimension.clone());
                        fetch.shown.push(false);
                        fetch.group_by.len() - 1
                    }
                };
                fetch.conditions.push((at, matcher.clone()));
            }
        }
    }
    if fetch.filters.len() > FILTERS_MAX {
        return Err(Failure::execution(format!(
            "more than {FILTERS_MAX} matchers in `{}`",
            leaf.text
        )));
    }
    if fetch.group_by.len() > GROUP_BY_MAX {
        return Err(Failure::execution(format!(
            "`{}` needs {} labels, and a query groups by at most {GROUP_BY_MAX}; aggregate it \
             with sum by (...), or name fewer in __by__",
            leaf.text,
            fetch.group_by.len()
        )));
    }
    Ok(Resolved::Fetch(fetch))
}

/// Says how to filter by a label that the metric does not have.
fn advice(label: &str, dimensions: &[Dimension]) -> String {
    let field = FieldRef::parse(label);
    match dimensions.iter().find(|d| FieldRef::parse(&d.name) == field) {
        Some(same) => format!("did you mean `{}`?", same.label),
        None => format!("to filter by it, define a metric with the dimension `{label}`"),
    }
}

fn is(dimension: &Dimension, label: &str) -> bool {
    dimension.label == label || dimension.name == label
}

impl Fetch {
    /// Whether the series have labels other than the metric name.
    pub fn has_labels(&self) -> bool {
        self.shown.contains(&true)
    }

    /// Returns the label set of the single series of a query that has no labels other than the
    /// metric name.
    pub fn name_alone(&self) -> BTreeMap<String, String> {
        self.name.iter().map(|name| (NAME.to_owned(), name.clone())).collect()
    }

    /// Returns the labels of a group, or `None` if a matcher excludes it. Dimensions without a
    /// value are left out.
    pub fn labels(&self, group: &[Option<String>]) -> Option<BTreeMap<String, String>> {
        let value = |at: usize| group.get(at).and_then(Option::as_deref).unwrap_or_default();
        if !self.conditions.iter().all(|(at, matcher)| matcher.is_match(value(*at))) {
            return None;
        }
        let name = self.name.iter().map(|name| (NAME.to_owned(), name.clone()));
        let shown = self
            .group_by
            .iter()
            .enumerate()
            .filter(|(at, _)| self.shown[*at])
            .map(|(at, d)| (d.label.clone(), value(at).to_owned()));
        Some(name.chain(shown.filter(|(_, value)| !value.is_empty())).collect())
    }
}

enum Condition {
    Always,
    Values { negated: bool, values: GroupKey },
    Other,
}

fn condition(matcher: &Matcher) -> Condition {
    let values = |negated, texts: Vec<String>| {
        let texts: BTreeSet<String> = texts.into_iter().collect();
        // An empty label matches missing values, too.
        let null = texts.contains("").then_some(None);
        Condition::Values { negated, values: texts.into_iter().map(Some).chain(null).collect() }
    };
    match &matcher.op {
        MatchOp::Equal => values(false, vec![matcher.value.clone()]),
        MatchOp::NotEqual => values(true, vec![matcher.value.clone()]),
        MatchOp::Re(_) | MatchOp::NotRe(_) => {
            let negated = matches!(matcher.op, MatchOp::NotRe(_));
            match (matcher.value.as_str(), negated) {
                (".*", false) => Condition::Always,
                (".+", _) => values(!negated, vec![String::new()]),
                (text, _) => {
                    alternatives(text).map_or(Condition::Other, |texts| values(negated, texts))
                }
            }
        }
    }
}
