//! Vector matching: finds the series on the two sides of a binary operator that belong together. As
//! in Prometheus, this is decided for each point in time separately, so duplicate series only
//! matter where both sides have values.

use std::collections::BTreeMap;

use super::{LabelSet, NAME, Series, format_labels};
use crate::Failure;
use crate::expression::{Labels, Many, Operator};
use crate::limits::PROMQL_SAMPLES_MAX;

/// The series in one match group on the "one" side. At most one of them has a value at any point.
struct Group {
    series: Vec<Series>,
    /// Index of the series that has a value, by point.
    present: Vec<Option<usize>>,
}

impl Group {
    fn at(&self, point: usize) -> Option<(usize, f64)> {
        let at = self.present[point]?;
        Some((at, self.series[at].values[point]?))
    }
}

/// Groups the series of the "one" side by their matching labels. `others` is the other side of the
/// operator.
fn groups_of(
    on: &Labels,
    series: Vec<Series>,
    others: &[Series],
    side: &str,
) -> Result<BTreeMap<LabelSet, Group>, Failure> {
    let points = series.iter().chain(others).map(|s| s.values.len()).max().unwrap_or_default();
    let mut is_other_present = vec![false; points];
    for one in others {
        is_other_present
            .iter_mut()
            .zip(&one.values)
            .for_each(|(present, value)| *present |= value.is_some());
    }
    let mut groups: BTreeMap<LabelSet, Group> = BTreeMap::new();
    for one in series {
        let key = on.select(&one.labels);
        let group = groups
            .entry(key.clone())
            .or_insert_with(|| Group { series: Vec::new(), present: vec![None; points] });
        for (point, _) in one.values.iter().enumerate().filter(|(_, value)| value.is_some()) {
            let before = group.present[point].replace(group.series.len());
            if let Some(before) = before.filter(|_| is_other_present[point]) {
                return Err(duplicate_series(&key, side, &group.series[before], &one));
            }
        }
        group.series.push(one);
    }
    Ok(groups)
}

/// Applies an operator to two vectors with one-to-one matching.
///
/// # Errors
/// 422: a series matches several others.
pub fn one_to_one(
    operator: Operator,
    on: &Labels,
    left: Vec<Series>,
    right: Vec<Series>,
) -> Result<Vec<Series>, Failure> {
    let groups = groups_of(on, right, &left, "right")?;
    // For each match group, the index of the series that has a value at each point.
    let mut taken: BTreeMap<LabelSet, Vec<Option<usize>>> = BTreeMap::new();
    let mut out = Vec::new();
    for (at, one) in left.iter().enumerate() {
        let key = on.select(&one.labels);
        let Some(group) = groups.get(&key) else { continue };
        let taken = taken.entry(key.clone()).or_insert_with(|| vec![None; one.values.len()]);
        let mut values = vec![None; one.values.len()];
        for (point, a) in one.values.iter().enumerate() {
            let Some((a, (_, b))) = a.zip(group.at(point)) else { continue };
            // This fails even if the comparison would drop one of the series: whether a query fails
            // must not depend on its values.
            if let Some(before) = taken[point].replace(at) {
                return Err(duplicate_series(&key, "left", &left[before], one));
            }
            values[point] = operator.apply(a, b, a);
        }
        // The result only has the labels that were matched.
        let mut labels = key;
        match one.labels.get(NAME).filter(|_| operator.keeps_name()) {
            None => _ = labels.remove(NAME),
            Some(name) if matches!(on, Labels::AllBut(_)) => {
                _ = labels.insert(NAME.to_owned(), name.clone())
            }
            Some(_) => {}
        }
        out.push(Series { labels, values });
    }
    Ok(out)
}

/// Matching with `group_left` or `group_right`. Each series of the "many" side has its own result.
///
/// # Errors
/// 422: a series matches several of the other side, results have equal labels, or there are too
/// many.
pub fn many_to_one(
    operator: Operator,
    on: &Labels,
    many: &Many,
    many_side: Vec<Series>,
    one_side: Vec<Series>,
) -> Result<Vec<Series>, Failure> {
    let groups = groups_of(on, one_side, &many_side, if many.is_left { "right" } else { "left" })?;
    let mut places: BTreeMap<LabelSet, usize> = BTreeMap::new();
    let mut out: Vec<Series> = Vec::new();
    let mut taken: Vec<Vec<bool>> = Vec::new();
    for one in &many_side {
        let points = one.values.len();
        let Some(group) = groups.get(&on.select(&one.labels)) else { continue };
        // The result's labels change at points where a different series of the group has the value.
        let mut current = None;
        for (point, a) in one.values.iter().enumerate() {
            let Some((a, (matched, b))) = a.zip(group.at(point)) else { continue };
            let place = match current {
                Some((same, place)) if same == matched => place,
                _ => {
                    let labels = labels_of(operator, many, one, &group.series[matched]);
                    *places.entry(labels.clone()).or_insert_with(|| {
                        out.push(Series { labels, values: vec![None; points] });
                        taken.push(vec![false; points]);
                        out.len() - 1
                    })
                }
            };
            if out.len() * points > PROMQL_SAMPLES_MAX {
                let detail = format!(
                    "the operator returns more than {PROMQL_SAMPLES_MAX} values (series x \
                     points); copy fewer labels, or use a longer step"
                );
                return Err(Failure::execution(detail));
            }
            current = Some((matched, place));
            if std::mem::replace(&mut taken[place][point], true) {
                let labels = format_labels(&out[place].labels);
                let detail = format!(
                    "several results would have the labels {labels}; the labels copied by \
                     group_left or group_right must not replace those that tell series apart"
                );
                return Err(Failure::execution(detail));
            }
            let (left, right) = if many.is_left { (a, b) } else { (b, a) };
            out[place].values[point] = operator.apply(left, right, left);
        }
    }
    Ok(out)
}

fn labels_of(operator: Operator, many: &Many, one: &Series, matched: &Series) -> LabelSet {
    let mut labels = one.labels.clone();
    if !operator.keeps_name() {
        labels.remove(NAME);
    }
    for label in &many.copied {
        match matched.labels.get(label) {
            Some(value) => labels.insert(label.clone(), value.clone()),
            None => labels.remove(label),
        };
    }
    labels
}

fn duplicate_series(key: &LabelSet, side: &str, one: &Series, other: &Series) -> Failure {
    let group = if side == "left" { "group_left" } else { "group_right" };
    Failure::execution(format!(
        "found duplicate series for the match group {} on the {side} side: {} and {}; aggregate \
         them with sum by (...), or allow several with {group}",
        format_labels(key),
        format_labels(&one.labels),
        format_labels(&other.labels)
    ))
}
