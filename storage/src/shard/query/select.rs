//! Selects the keys that a query reads, and the group of each. Filters and groups compare the ids
//! of dimension values, so no texts are compared per key.

use hashbrown::HashMap;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::key::{KeyView, MetricKind};
use tallymesh_protocol::limits::DIMENSION_BYTES_MAX;
use tallymesh_protocol::query::GroupKey;
use tallymesh_protocol::query::request::{
    DimensionFilter, DimensionRef, MetricSelector, ShardQuery,
};

use crate::shard::keys::{KeyId, KeyTable, MetricKeys, NULL, ValueId, is_other};
use crate::windows::{KeyClass, KeyGroups};

#[derive(Clone, Default)]
pub struct Selection {
    pub groups: Vec<GroupKey>,
    /// The selected keys, each with an index into `groups`.
    pub keys: KeyGroups,
    /// Whether the metric ever had a key.
    pub metric_known: bool,
    /// The keys for whose events a value that the query needs was not stored, each with whether it
    /// is selected: `__other__` keys, and those with a value that was too long.
    pub others: Vec<(KeyId, bool)>,
    /// Whether the shard has events with names beyond the budget.
    pub names_beyond: bool,
    /// Whether some of those events may have the requested name.
    pub may_be_beyond: bool,
}

/// A filter on a dimension, for values that are given as ids.
struct ValueFilter<'q> {
    index: usize,
    test: ValueTest<'q>,
    /// The id of [`OTHER`], if the filter [`needs_long_texts`].
    too_long: Option<ValueId>,
}

enum ValueTest<'q> {
    /// Compares ids. Values that no key has are left out.
    Named { negated: bool, values: Vec<ValueId> },
    /// Compares texts. The result is cached by value, however many keys have it.
    Like { filter: &'q DimensionFilter, judged: HashMap<ValueId, bool> },
}

impl ValueFilter<'_> {
    fn judge(&mut self, keys: &KeyTable, dimensions: &[ValueId]) -> Verdict {
        let value = dimensions.get(self.index).copied().unwrap_or(NULL);
        if self.too_long == Some(value) {
            return Verdict::Unknown;
        }
        Verdict::of(match &mut self.test {
            ValueTest::Named { negated, values } => values.contains(&value) != *negated,
            ValueTest::Like { filter, judged } => {
                *judged.entry(value).or_insert_with(|| filter.matches(keys.value(value)))
            }
        })
    }
}

/// Whether a filter may match some texts that are too long for a key, which has [`OTHER`] in their
/// place, but not all of them.
fn needs_long_texts(filter: &DimensionFilter) -> bool {
    let values = || filter.values.iter().flatten();
    let may_match = filter.like.is_some() || values().any(|text| text.len() > DIMENSION_BYTES_MAX);
    may_match && !values().any(|text| text == OTHER)
}

pub fn select(keys: &KeyTable, query: &ShardQuery) -> Selection {
    let all = |kind: MetricKind| {
        keys.metrics().iter().filter(|m| m.kind == kind && m.tenant == query.tenant).collect()
    };
    let metrics: Vec<&MetricKeys> = match &query.metric {
        MetricSelector::All => all(MetricKind::Default),
        MetricSelector::AllDefined => all(MetricKind::Defined),
        MetricSelector::Event(name) => {
            keys.metric(MetricKind::Default, &query.tenant, name).into_iter().collect()
        }
        MetricSelector::Defined(name) => {
            keys.metric(MetricKind::Defined, &query.tenant, name).into_iter().collect()
        }
        MetricSelector::Events(_) => Vec::new(),
    };
    let other_names = keys.other_names(&query.tenant);
    let mut selection = Selection {
        metric_known: !metrics.is_empty(),
        names_beyond: other_names.is_some(),
        ..Selection::default()
    };
    let mut parts = Vec::with_capacity(metrics.len());
    for metric in metrics {
        let verdict = if metric.others.is_empty() {
            Verdict::Excluded
        } else {
            other_verdict(query, &metric.metric)
        };
        if verdict != Verdict::Excluded && needs_more(query, &metric.metric) {
            selection
                .others
                .extend(metric.others.iter().map(|&id| (id, verdict == Verdict::Selected)));
        }
        let own = query.filters.iter().all(|f| name_passes(f, &metric.metric));
        parts.push(Part { metric, own, others: verdict == Verdict::Selected });
    }
    let by_name = |d: &DimensionRef| *d == DimensionRef::EventName;
    let dimensions_matter =
        !query.group_by.iter().all(by_name) || !query.filters.iter().all(|f| by_name(&f.dimension));
    (selection.groups, selection.keys) = if dimensions_matter || parts.iter().any(Part::is_split) {
        select_keys(keys, query, &parts, &mut selection.others)
    } else {
        // Only the metric matters, so the per-metric totals are sufficient.
        select_metrics(keys, query, &parts)
    };
    if let (MetricSelector::Event(name), Some(unnamed)) = (&query.metric, other_names)
        && name != OTHER
        && !keys.knew_before(name, unnamed)
        && query.filters.iter().all(|f| name_passes(f, name))
    {
        // It is unknown whether these events have the requested name.
        selection.may_be_beyond = true;
        selection.others.extend(unnamed.others.iter().map(|&id| (id, false)));
    }
    selection
}

/// Which keys of a metric are selected, ignoring filters on dimensions.
struct Part<'a> {
    metric: &'a MetricKeys,
    own: bool,
    others: bool,
}

impl Part<'_> {
    fn has_no_keys(&self) -> bool {
        self.metric.ids.is_empty() && self.metric.others.is_empty()
    }

    fn is_split(&self) -> bool {
        self.own != self.others && !self.metric.ids.is_empty() && !self.metric.others.is_empty()
    }

    /// Whether all keys of the metric are selected, provided it is not split into groups.
    fn is_whole(&self) -> bool {
        (self.own && !self.metric.ids.is_empty()) || (self.others && !self.metric.others.is_empty())
    }
}

/// Selects the keys for a query whose groups depend only on the metric.
fn select_metrics(
    keys: &KeyTable,
    query: &ShardQuery,
    parts: &[Part<'_>],
) -> (Vec<GroupKey>, KeyGroups) {
    let whole: Vec<&MetricKeys> = parts.iter().filter(|p| p.is_whole()).map(|p| p.metric).collect();
    let Some(first) = whole.first() else { return Default::default() };
    let metric_of = keys.metric_of().clone();
    if !query.group_by.is_empty() {
        let names =
            whole.iter().map(|m| vec![Some(m.metric.clone()); query.group_by.len()]).collect();
        let (names, places) = told_apart(query, names);
        let groups: Vec<(u32, u32)> =
            whole.iter().zip(places).map(|(metric, place)| (metric.number, place)).collect();
        return (names, KeyGroups::classes(KeyClass::Metric, metric_of, Vec::new(), &groups));
    }
    let keys = if matches!(query.metric, MetricSelector::All | MetricSelector::AllDefined)
        && parts.iter().all(|part| part.is_whole() || part.has_no_keys())
    {
        let families = keys.metrics().iter().map(|m| m.family).collect();
        KeyGroups::classes(KeyClass::Family, metric_of, families, &[(first.family, 0)])
    } else {
        let groups: Vec<(u32, u32)> = whole.iter().map(|m| (m.number, 0)).collect();
        KeyGroups::classes(KeyClass::Metric, metric_of, Vec::new(), &groups)
    };
    (vec![Vec::new()], keys)
}

/// Selects the keys for any query. Those that a filter cannot judge are added to `unjudged`.
fn select_keys(
    keys: &KeyTable,
    query: &ShardQuery,
    parts: &[Part<'_>],
    unjudged: &mut Vec<(KeyId, bool)>,
) -> (Vec<GroupKey>, KeyGroups) {
    let mut filters: Vec<ValueFilter<'_>> =
        query.filters.iter().filter_map(|f| value_filter(keys, f)).collect();
    let mut groups = Vec::new();
    let mut pairs = Vec::new();
    let mut numbers = GroupNumbers::default();
    let mut values: Vec<ValueId> = Vec::with_capacity(query.group_by.len());
    for part in parts {
        let own: &[KeyId] = if part.own { &part.metric.ids } else { &[] };
        let others: &[KeyId] = if part.others { &part.metric.others } else { &[] };
        let passing = own.iter().filter(|&&id| {
            let verdict =
                Verdict::of_all(filters.iter_mut().map(|f| f.judge(keys, keys.dimensions(id))));
            if verdict == Verdict::Unknown {
                unjudged.push((id, false));
            }
            verdict == Verdict::Selected
        });
        for &id in passing.chain(others) {
            let dimensions = keys.dimensions(id);
            values.clear();
            values.extend(query.group_by.iter().map(|d| match d {
                DimensionRef::EventName => part.metric.number,
                DimensionRef::Index(i) => dimensions.get(*i).copied().unwrap_or(NULL),
            }));
            let group = numbers.of(&values);
            if group as usize == groups.len() {
                groups.push(group_key(keys, query, part.metric, &values));
            }
            pairs.push((id, group));
        }
    }
    if query.apart.is_some() {
        let (names, places) = told_apart(query, groups);
        pairs.iter_mut().for_each(|(_, group)| *group = places[*group as usize]);
        return (names, KeyGroups::pairs(pairs));
    }
    (groups, KeyGroups::pairs(pairs))
}

/// Returns the groups of the answer, and the position among them of each group in `found`. Groups
/// that the query does not list separately share the last position.
pub fn told_apart(query: &ShardQuery, found: Vec<GroupKey>) -> (Vec<GroupKey>, Vec<u32>) {
    let Some(apart) = &query.apart else {
        let places = (0..found.len() as u32).collect();
        return (found, places);
    };
    let known: HashMap<&GroupKey, u32> = apart.iter().zip(0..).collect();
    let places =
        found.iter().map(|group| known.get(group).copied().unwrap_or(apart.len() as u32)).collect();
    let rest = vec![None; query.group_by.len()];
    (apart.iter().cloned().chain([rest]).collect(), places)
}

/// Assigns numbers to groups by their values, in order of first appearance.
#[derive(Default)]
struct GroupNumbers {
    count: u32,
    /// Group number + 1 by value id, for groups of a single value.
    by_value: Vec<u32>,
    by_values: HashMap<Vec<ValueId>, u32>,
}

impl GroupNumbers {
    fn of(&mut self, values: &[ValueId]) -> u32 {
        let next = self.count;
        let number = match values {
            [] => 0,
            [value] => {
                let at = *value as usize;
                if self.by_value.len() <= at {
                    self.by_value.resize(at + 1, 0);
                }
                if self.by_value[at] == 0 {
                    self.by_value[at] = next + 1;
                }
                self.by_value[at] - 1
            }
            _ => match self.by_values.get(values) {
                Some(&number) => number,
                None => *self.by_values.entry(values.to_vec()).or_insert(next),
            },
        };
        self.count = self.count.max(number + 1);
        number
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Selected,
    Excluded,
    /// The filter cannot be evaluated, because it needs dimension values that were not stored.
    Unknown,
}

impl Verdict {
    fn of(passes: bool) -> Self {
        if passes { Self::Selected } else { Self::Excluded }
    }

    /// The verdict of several filters together.
    #[inline]
    fn of_all(verdicts: impl Iterator<Item = Self>) -> Self {
        let mut all = Self::Selected;
        for verdict in verdicts {
            match verdict {
                Self::Selected => {}
                Self::Excluded => return verdict,
                Self::Unknown => all = verdict,
            }
        }
        all
    }
}

/// Decides whether the events under a metric's `__other__` keys pass the filters. A filter that
/// explicitly names [`OTHER`] matches them.
fn other_verdict(query: &ShardQuery, metric: &str) -> Verdict {
    let judge = |f: &DimensionFilter| {
        let names_other = f.values.iter().any(|v| v.as_deref() == Some(OTHER));
        match f.dimension {
            DimensionRef::EventName if metric != OTHER && name_passes(f, metric) => {
                Verdict::Selected
            }
            DimensionRef::EventName if metric != OTHER => Verdict::Excluded,
            _ if names_other && !f.negated => Verdict::Selected,
            _ if names_other => Verdict::Excluded,
            _ => Verdict::Unknown,
        }
    };
    Verdict::of_all(query.filters.iter().map(judge))
}

/// Whether the query needs values that the `__other__` keys of this metric do not have.
fn needs_more(query: &ShardQuery, metric: &str) -> bool {
    let is_lost = |d: &DimensionRef| *d != DimensionRef::EventName || metric == OTHER;
    query.group_by.iter().chain(query.filters.iter().map(|f| &f.dimension)).any(is_lost)
}

/// How a query treats a key that is known only by its text, not by an id.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Judged {
    pub group: Option<GroupKey>,
    /// Set for a key of [`Selection::others`], and says whether it is selected.
    pub other: Option<bool>,
}

/// Decides how a query treats a key from a history file, by the same rules that [`select`] applies
/// to keys in the key table.
pub fn judge(query: &ShardQuery, key: KeyView<'_>, may_be_beyond: bool) -> Judged {
    let is_asked = key.tenant == query.tenant
        && match &query.metric {
            MetricSelector::All => key.kind == MetricKind::Default,
            MetricSelector::AllDefined => key.kind == MetricKind::Defined,
            MetricSelector::Event(name) => key.kind == MetricKind::Default && key.metric == name,
            MetricSelector::Defined(name) => key.kind == MetricKind::Defined && key.metric == name,
            MetricSelector::Events(_) => false,
        };
    let is_other = is_other(key);
    if !is_asked {
        let is_beyond = may_be_beyond
            && is_other
            && key.tenant == query.tenant
            && key.kind == MetricKind::Default
            && key.metric == OTHER;
        return Judged { group: None, other: is_beyond.then_some(false) };
    }
    let value = |at: usize| key.dimensions().nth(at).flatten();
    let of_filter = |f: &DimensionFilter| match f.dimension {
        DimensionRef::EventName => Verdict::of(name_passes(f, key.metric)),
        DimensionRef::Index(at) => match value(at) {
            Some(OTHER) if needs_long_texts(f) => Verdict::Unknown,
            value => Verdict::of(f.matches(value)),
        },
    };
    let verdict = match is_other {
        true => other_verdict(query, key.metric),
        false => Verdict::of_all(query.filters.iter().map(of_filter)),
    };
    let other = match verdict {
        Verdict::Selected => (is_other && needs_more(query, key.metric)).then_some(true),
        Verdict::Excluded => None,
        Verdict::Unknown => Some(false),
    };
    let text = |d: &DimensionRef| match d {
        DimensionRef::EventName => Some(key.metric.to_owned()),
        DimensionRef::Index(at) => value(*at).map(str::to_owned),
    };
    let group = (verdict == Verdict::Selected).then(|| query.group_by.iter().map(text).collect());
    Judged { group, other }
}

fn group_key(
    keys: &KeyTable,
    query: &ShardQuery,
    metric: &MetricKeys,
    values: &[ValueId],
) -> GroupKey {
    let text = |(d, &value): (&DimensionRef, &ValueId)| match d {
        DimensionRef::EventName => Some(metric.metric.clone()),
        DimensionRef::Index(_) => keys.value(value).map(str::to_owned),
    };
    query.group_by.iter().zip(values).map(text).collect()
}

fn value_filter<'q>(keys: &KeyTable, filter: &'q DimensionFilter) -> Option<ValueFilter<'q>> {
    let DimensionRef::Index(index) = filter.dimension else { return None };
    let test = if filter.like.is_some() {
        ValueTest::Like { filter, judged: HashMap::new() }
    } else {
        let values = filter.values.iter().filter_map(|v| keys.value_id(v.as_deref())).collect();
        ValueTest::Named { negated: filter.negated, values }
    };
    let too_long = keys.value_id(Some(OTHER)).filter(|_| needs_long_texts(filter));
    Some(ValueFilter { index, test, too_long })
}

/// Whether an event name passes the filter. Filters on other dimensions always pass.
fn name_passes(filter: &DimensionFilter, name: &str) -> bool {
    filter.dimension != DimensionRef::EventName || filter.matches(Some(name))
}

#[cfg(test)]
mod tests;
