//! Resolves the names in a query: determines which keys are read, and the positions of the
//! dimensions in them.

use super::people;
use crate::definition::{DefinitionSet, FieldRef, MetricDefinition};
use crate::error::{ErrorCode, Problem, nearest};
use crate::filter::Filter;
use crate::limits::FILTER_VALUES_MAX;
use crate::query::ad_hoc::{AdHocQuery, events_behind};
use crate::query::request::{
    DimensionFilter, DimensionRef, MetricQuery, MetricSelector, check_single_filters,
};

/// Why a query is planned without raw events. Errors give this reason if it needs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoEvents {
    #[error("raw events are not stored (`retention.raw`)")]
    NotStored,
    #[error("a restricted key may not read raw events")]
    Restricted,
}

/// The parts of a query that depend on metric definitions.
#[derive(Clone, Debug, PartialEq)]
pub struct Resolved {
    pub selector: MetricSelector,
    pub group_by: Vec<DimensionRef>,
    /// Names of the `group_by` dimensions in the answer. A query for `country` is answered with
    /// `country_code`.
    pub group_names: Vec<String>,
    pub filters: Vec<DimensionFilter>,
}

impl Resolved {
    /// Resolves the names in a query. A defined metric takes precedence over an event of the same
    /// name. Only the shards know whether an event name exists.
    ///
    /// # Errors
    /// 422 for a dimension that the metric does not have. The error suggests the most similar
    /// dimension or, failing that, a command to define a metric that has it.
    pub fn of(query: &MetricQuery, definitions: &DefinitionSet) -> Result<Self, Problem> {
        Self::without_events(query, definitions, NoEvents::NotStored)
    }

    /// Like [`Self::of`], with the reason why raw events cannot be read.
    pub(super) fn without_events(
        query: &MetricQuery,
        definitions: &DefinitionSet,
        why: NoEvents,
    ) -> Result<Self, Problem> {
        if query.counts_people() {
            return Err(people::not_there());
        }
        let own_value =
            definitions.get(&query.metric).map_or(FieldRef::Value, |defined| defined.value.clone());
        let other_value = query.value.as_ref().filter(|field| FieldRef::parse(field) != own_value);
        if let Some(field) = other_value.or(query.users_of.as_ref()) {
            let detail = format!("`{}` does not count by `{field}`, and {why}", query.metric);
            return Err(Problem::new(ErrorCode::UnknownDimension, detail).field("agg"));
        }
        let selector = match query.metric.as_str() {
            "*" => MetricSelector::All,
            name if definitions.get(name).is_some() => MetricSelector::Defined(name.to_owned()),
            name => MetricSelector::Event(name.to_owned()),
        };
        let dimensions = Dimensions {
            metric: &query.metric,
            names: definitions.dimensions_of(&query.metric),
            has_event: !matches!(selector, MetricSelector::Defined(_)),
        };
        let mut resolved =
            Self { selector, group_by: Vec::new(), group_names: Vec::new(), filters: Vec::new() };
        for asked in &query.group_by {
            let (reference, name) = dimensions
                .find("group_by", asked)
                .map_err(|problem| with_way_out(problem, query, definitions))?;
            if !resolved.group_by.contains(&reference) {
                resolved.group_by.push(reference);
                resolved.group_names.push(name.to_owned());
            }
        }
        for filter in &query.filters {
            let (dimension, name) = dimensions
                .find("filter", &filter.dimension)
                .map_err(|problem| with_way_out(problem, query, definitions))?;
            let Filter { negated, mut values, like, .. } = filter.clone();
            if name == "value" {
                // Stored events do not keep the spelling of their value: a replay counts 9.90 as 9.9.
                let numbers =
                    filter.values.iter().flatten().filter_map(|of| of.parse::<f64>().ok());
                let others = numbers.map(|number| Some(number.to_string()));
                values.extend(others.filter(|text| !filter.values.contains(text)));
                values.truncate(FILTER_VALUES_MAX.max(filter.values.len()));
            }
            resolved.filters.push(DimensionFilter { dimension, negated, values, like });
        }
        if query.exact {
            let detail = format!("`exact=1` needs the user of each event, but {why}");
            return Err(Problem::new(ErrorCode::BadParameter, detail).field("exact"));
        }
        if query.as_of_ms.is_some() {
            let detail = format!("`as_of` needs the arrival time of each event, but {why}");
            return Err(Problem::new(ErrorCode::BadParameter, detail).field("as_of"));
        }
        Ok(resolved)
    }

    /// Like [`Self::of`], for use when raw events are stored, so that any property can be queried.
    /// Only the shards know whether a name is a property or a typo; see [`likely_typo`].
    ///
    /// # Errors
    /// 422 for a query that raw events cannot answer either.
    pub fn with_events(query: &MetricQuery, definitions: &DefinitionSet) -> Result<Self, Problem> {
        if query.counts_people() {
            people::check(query)?;
            return Ok(Self::of_events(query, definitions));
        }
        Self::of(query, definitions).or_else(|_| {
            let read = Self::of_events(query, definitions);
            check_past(query, &read)?;
            Ok(read)
        })
    }

    /// Resolves the names for a query that reads raw events, even if a metric could answer it.
    pub fn of_events(query: &MetricQuery, definitions: &DefinitionSet) -> Self {
        let (names, own) = events_behind(&query.metric, definitions);
        let metric = &query.metric;
        let dimensions =
            Dimensions { metric, names: definitions.dimensions_of(metric), has_event: false };
        let (mut fields, mut group_names) = (Vec::<String>::new(), Vec::new());
        for asked in &query.group_by {
            let field = FieldRef::parse(asked);
            if fields.iter().all(|known| FieldRef::parse(known) != field) {
                fields.push(asked.clone());
                let name = match (dimensions.find("group_by", asked), field) {
                    // Clients must find a group under the same name as in an answer from windows.
                    (Ok((_, name)), _) => name,
                    (_, FieldRef::Event) => "event",
                    (_, FieldRef::DeviceType) => "device_type",
                    (_, FieldRef::CountryCode) => "country_code",
                    _ => asked,
                };
                group_names.push(name.to_owned());
            }
        }
        let own_value = || {
            definitions
                .get(&query.metric)
                .map_or_else(|| "value".to_owned(), |defined| defined.definition.value.clone())
        };
        let ad_hoc = AdHocQuery {
            names,
            filters: query.filters.iter().cloned().chain(own).collect(),
            value: query.value.clone().unwrap_or_else(own_value),
            users_of: query.users_of.clone(),
            is_exact: query.exact,
            as_of_ms: query.as_of_ms,
            fields,
        };
        let groups = ad_hoc.fields.len() + usize::from(query.exact);
        let group_by = (0..groups).map(DimensionRef::Index).collect();
        Self {
            selector: MetricSelector::Events(Box::new(ad_hoc)),
            group_by,
            group_names,
            filters: Vec::new(),
        }
    }
}

/// Returns a name in the query that resembles a dimension of its metric, and the error to give
/// unless events have such a property: `contry` is a typo, but `county` may be meant.
pub fn likely_typo<'q>(
    query: &'q MetricQuery,
    definitions: &DefinitionSet,
) -> Option<(&'q str, Problem)> {
    let problem = Resolved::of(query, definitions).err();
    let mut problem = problem.filter(|problem| problem.did_you_mean.is_some())?;
    problem.detail.push_str("; if it is a rare property, put `properties.` before its name");
    let dimensions = Dimensions {
        metric: &query.metric,
        names: definitions.dimensions_of(&query.metric),
        has_event: definitions.get(&query.metric).is_none(),
    };
    // The error is about the first unknown name.
    let mut names = query.group_by.iter().chain(query.filters.iter().map(|it| &it.dimension));
    let name = names.find(|name| dimensions.find("group_by", name).is_err())?;
    Some((name.as_str(), problem))
}

/// Refuses profile properties in a query with `as_of`, because profiles hold only current values.
fn check_past(query: &MetricQuery, read: &Resolved) -> Result<(), Problem> {
    let MetricSelector::Events(read) = &read.selector else { return Ok(()) };
    let names = read.fields.iter().chain(read.filters.iter().map(|filter| &filter.dimension));
    match names
        .filter(|_| query.as_of_ms.is_some())
        .find(|name| matches!(FieldRef::parse(name), FieldRef::Profile(_)))
    {
        Some(name) => {
            let detail = format!(
                "`{name}` is the present value in the profile, not that of an earlier time: leave \
                 out `as_of`, or this property"
            );
            Err(Problem::new(ErrorCode::BadParameter, detail).field("as_of"))
        }
        None => Ok(()),
    }
}

/// Returns the definition of a metric that could answer the query, so that raw events need not be
/// read again.
///
/// # Errors
/// 422 if such a metric already exists, or if no metric could answer the query.
pub fn metric_for(
    query: &MetricQuery,
    definitions: &DefinitionSet,
) -> Result<MetricDefinition, Problem> {
    let refused =
        |field: &str, detail: String| Problem::new(ErrorCode::BadParameter, detail).field(field);
    if query.formula.is_some() {
        return Err(refused(
            "formula",
            "a metric cannot count a formula: keep each of its metrics, and use a formula of those"
                .to_owned(),
        ));
    }
    if !matches!(Resolved::with_events(query, definitions)?.selector, MetricSelector::Events(_)) {
        return Err(refused(
            "metric",
            format!("`{}` already counts everything that this query needs", query.metric),
        ));
    }
    if let Some(field) = &query.users_of {
        return Err(refused(
            "agg",
            format!(
                "a metric counts users, not `{field}`: this query is still answered from events"
            ),
        ));
    }
    if query.counts_people() {
        let detail =
            "a metric counts users, not `people`: this query is still answered from events";
        return Err(refused("agg", detail.to_owned()));
    }
    if query.exact {
        return Err(refused(
            "exact",
            "a metric cannot count users exactly: leave out `exact` to keep the query".to_owned(),
        ));
    }
    let asked = || {
        query
            .group_by
            .iter()
            .map(|name| ("group_by", name))
            .chain(query.filters.iter().map(|filter| ("filter", &filter.dimension)))
    };
    let is_person = |name: &str| {
        matches!(
            FieldRef::parse(name),
            FieldRef::UserId | FieldRef::AnonymousId | FieldRef::SessionId
        )
    };
    if let Some((field, name)) = asked().find(|(_, name)| is_person(name)) {
        let detail = format!(
            "a metric cannot group by `{name}`, which has too many values: only queries of events \
             can"
        );
        return Err(refused(field, detail));
    }
    if query.filters.iter().any(Filter::is_on_event_id) {
        let detail = "a metric cannot filter by `event_id`: only queries of events can";
        return Err(refused("filter", detail.to_owned()));
    }
    let mut wanted = with_dimensions(query, definitions);
    if wanted.event == [UNNAMED] {
        let detail =
            "a defined metric counts events by their names: name one of them, or filter by `event`";
        return Err(refused("metric", detail.to_owned()));
    }
    if query.group_by.iter().any(|name| FieldRef::parse(name) == FieldRef::Event)
        && !wanted.dimensions.iter().any(|name| name == "event")
    {
        wanted.dimensions.insert(0, "event".to_owned());
    }
    if let Some(field) = &query.value {
        wanted.value = match FieldRef::parse(field) {
            FieldRef::Value => "value".to_owned(),
            FieldRef::Property(name) => format!("properties.{name}"),
            _ => {
                return Err(refused(
                    "agg",
                    format!("`{field}` is not a number that a metric can aggregate"),
                ));
            }
        };
        if let Some(what) = wanted.name.strip_suffix("_by_") {
            let of = field.strip_prefix("properties.").unwrap_or(field);
            wanted.name =
                format!("{what}_{of}").replace(|c: char| !c.is_alphanumeric() && c != '_', "_");
        }
    }
    wanted.name.truncate(wanted.name.floor_char_boundary(NAME_BYTES_MAX));
    Ok(wanted)
}

/// Maximum length of a generated metric name, in bytes.
const NAME_BYTES_MAX: usize = 100;
/// Placeholder for an event name in a generated command.
const UNNAMED: &str = "NAME_OF_YOUR_EVENT";

/// Adds advice on how the query could be answered to the error, unless the name is probably a typo.
fn with_way_out(problem: Problem, query: &MetricQuery, definitions: &DefinitionSet) -> Problem {
    if problem.did_you_mean.is_some() {
        return problem;
    }
    let wanted = with_dimensions(query, definitions);
    let fields = |names: &[String]| -> Vec<FieldRef> {
        names.iter().map(|name| FieldRef::parse(name)).collect()
    };
    let has_all =
        |own: &[FieldRef]| fields(&wanted.dimensions).iter().all(|field| own.contains(field));
    let known = definitions.iter().find(|d| {
        d.definition.event == wanted.event && d.filters.is_empty() && has_all(&d.dimensions)
    });
    let way_out = match known {
        Some(known) => format!(". Ask for the metric `{}`, which has it", known.definition.name),
        None => format!(
            ". To count by it from now on, define the metric `{}` and ask for that: {}",
            wanted.name,
            wanted.curl()
        ),
    };
    problem.naming(&way_out)
}

/// A metric definition with all dimensions of the query.
fn with_dimensions(query: &MetricQuery, definitions: &DefinitionSet) -> MetricDefinition {
    let of_event =
        |filter: &&Filter| !filter.negated && FieldRef::parse(&filter.dimension) == FieldRef::Event;
    let named = query
        .filters
        .iter()
        .filter(of_event)
        .flat_map(|filter| filter.values.iter().flatten().cloned());
    let mut wanted = definitions.get(&query.metric).map_or_else(
        || MetricDefinition {
            name: String::new(),
            event: if query.metric == "*" { named.collect() } else { vec![query.metric.clone()] },
            dimensions: Vec::new(),
            value: "value".to_owned(),
            filter: Vec::new(),
            description: String::new(),
        },
        |known| {
            let mut copy = known.definition.clone();
            copy.description.clear();
            // An old definition may have commas that a new one has to escape.
            if check_single_filters(&copy.filter).is_err() {
                copy.filter = known.filters.iter().map(|(_, filter)| filter.to_string()).collect();
            }
            copy
        },
    );
    if wanted.event.is_empty() {
        wanted.event.push(UNNAMED.to_owned());
    }
    // Default metrics already have the event name as a dimension.
    let has_event = definitions.get(&query.metric).is_none();
    let mut asked = Vec::new();
    for name in query.group_by.iter().chain(query.filters.iter().map(|filter| &filter.dimension)) {
        let field = FieldRef::parse(name);
        if !(has_event && field == FieldRef::Event)
            && wanted.dimensions.iter().all(|known| FieldRef::parse(known) != field)
        {
            wanted.dimensions.push(name.clone());
            asked.push(name.strip_prefix("properties.").unwrap_or(name));
        }
    }
    let what = if query.metric == "*" { "events" } else { &query.metric };
    wanted.name = format!("{what}_by_{}", asked.join("_and_"))
        .replace(|c: char| !c.is_alphanumeric() && c != '_', "_");
    wanted
}

struct Dimensions<'a> {
    metric: &'a str,
    names: Vec<String>,
    has_event: bool,
}

impl Dimensions<'_> {
    /// Returns aliases that users are likely to type for the existing dimensions.
    fn aliases(&self) -> impl Iterator<Item = &str> {
        let is_known =
            |alias: &str| self.names.iter().any(|n| FieldRef::parse(n) == FieldRef::parse(alias));
        ["country", "device"].into_iter().filter(move |alias| is_known(alias))
    }

    /// Finds a dimension by its name, or by what it refers to (`country`, `properties.x`).
    fn find(&self, field: &str, asked: &str) -> Result<(DimensionRef, &str), Problem> {
        let reference = FieldRef::parse(asked);
        let exact = self.names.iter().position(|n| n == asked);
        if let Some(i) =
            exact.or_else(|| self.names.iter().position(|n| FieldRef::parse(n) == reference))
        {
            return Ok((DimensionRef::Index(i), &self.names[i]));
        }
        if reference == FieldRef::Event && self.has_event {
            return Ok((DimensionRef::EventName, "event"));
        }
        let known: Vec<&str> = self
            .names
            .iter()
            .map(String::as_str)
            .chain(self.has_event.then_some("event"))
            .collect();
        let list = if known.is_empty() {
            "it has none".to_owned()
        } else {
            format!("it has {}", known.join(", "))
        };
        Err(Problem::new(
            ErrorCode::UnknownDimension,
            format!("`{}` has no dimension `{asked}`; {list}", self.metric),
        )
        .field(field)
        .did_you_mean(nearest(asked, known.iter().copied().chain(self.aliases()))))
    }
}

#[cfg(test)]
mod tests;
