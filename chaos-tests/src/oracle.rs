//! Computes the expected answers independently of the product, by counting JSON events in plain
//! maps.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// All aggregates of one group, computed in the simplest possible way.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    pub count: u64,
    pub values: Vec<f64>,
    pub users: BTreeSet<String>,
    pub sessions: BTreeSet<String>,
}

/// Extracts the value of an event.
pub type ValueOf = fn(&Value) -> Option<f64>;

impl Tally {
    pub fn add(&mut self, event: &Value, value_of: ValueOf) {
        self.count += 1;
        self.values.extend(value_of(event));
        let text = |v: &Value| v.as_str().filter(|t| !t.is_empty()).map(str::to_owned);
        self.users.extend(text(&event["user_id"]));
        self.sessions.extend(text(&event["session_id"]));
    }

    /// Returns the quantile `q`, interpolating linearly between the closest ranks.
    pub fn quantile(&self, q: f64) -> Option<f64> {
        self.interpolate(q, |value| value)
    }

    /// Interpolates between what `map` makes of the two values around the quantile `q`.
    fn interpolate(&self, q: f64, map: fn(f64) -> f64) -> Option<f64> {
        let mut sorted = self.values.clone();
        sorted.sort_by(f64::total_cmp);
        let last = sorted.len().checked_sub(1)?;
        let position = q * last as f64;
        let [below, above] = [position.floor(), position.ceil()].map(|at| map(sorted[at as usize]));
        Some(below + (above - below) * position.fract())
    }

    /// Compares the `values` of one row with this tally.
    ///
    /// # Errors
    /// Reports the first wrong value: an exact value that differs, or an estimate that is off by
    /// more than the error stated in the receipt.
    pub fn check(&self, values: &Value, errors: &Value, place: &str) -> Result<()> {
        let sum: f64 = self.values.iter().sum();
        let by = |f: fn(f64, f64) -> f64| self.values.iter().copied().reduce(f);
        for (label, got) in values.as_object().context("values")? {
            let within = |want: Option<f64>, relative: f64, absolute: f64| -> Result<()> {
                match (want, got.as_f64()) {
                    (None, None) => Ok(()),
                    (Some(want), Some(got))
                        if (want - got).abs() <= absolute + relative * want.abs() =>
                    {
                        Ok(())
                    }
                    (want, got) => anyhow::bail!(
                        "{place}: {label} is {got:?}, should be {want:?} (within {relative} \
                         relative)"
                    ),
                }
            };
            let stated = || {
                errors[label]
                    .as_f64()
                    .with_context(|| format!("{place}: the receipt states no error of {label}"))
            };
            match label.as_str() {
                "count" => within(Some(self.count as f64), 0.0, 0.0)?,
                "sum" => within((!self.values.is_empty()).then_some(sum), 1e-9, 1e-9)?,
                "avg" => within(
                    (!self.values.is_empty()).then(|| sum / self.values.len() as f64),
                    1e-9,
                    1e-9,
                )?,
                "min" => within(by(f64::min), 0.0, 0.0)?,
                "max" => within(by(f64::max), 0.0, 0.0)?,
                "users" => within(Some(self.users.len() as f64), stated()?, 0.0)?,
                "sessions" => within(Some(self.sessions.len() as f64), stated()?, 0.0)?,
                quantile => {
                    let q: f64 = quantile.strip_prefix('p').context("a known label")?.parse()?;
                    let relative = stated()?;
                    ensure!(relative > 0.0, "{place}: {label} cannot be exact");
                    let want = self.quantile(q / 100.0);
                    // An error of 1 states no bound.
                    if relative < 1.0 {
                        within(want, relative, 1e-9)?;
                    }
                    // The receipt has the error of the worst row. Each row must also be within 1 %
                    // of the two values around the quantile.
                    let size = self.interpolate(q / 100.0, f64::abs).unwrap_or(0.0);
                    within(want, 0.0, 1e-9 + 0.01 * size)?;
                }
            }
        }
        Ok(())
    }
}

/// Tallies by group.
pub type Tallies = BTreeMap<Vec<Option<String>>, Tally>;

/// Counts the events for which `select` returns a group.
pub fn tally(
    events: &[Value],
    value_of: ValueOf,
    mut select: impl FnMut(&Value) -> Option<Vec<Option<String>>>,
) -> Tallies {
    let mut tallies = Tallies::new();
    for event in events {
        if let Some(group) = select(event) {
            tallies.entry(group).or_default().add(event, value_of);
        }
    }
    tallies
}

/// Compares a whole answer with `want`: both must have the same groups with the same values.
/// `labels` names the dimensions of the group; `time` stands for the row's time.
///
/// # Errors
/// The first difference.
pub fn check_answer(answer: &Value, labels: &[&str], want: &Tallies, place: &str) -> Result<()> {
    let rows = answer["data"].as_array().context("data")?;
    let mut seen = BTreeSet::new();
    for row in rows {
        let group: Vec<Option<String>> = labels
            .iter()
            .map(|&label| if label == "time" { &row["time"] } else { &row["group"][label] })
            .map(|v| v.as_str().map(str::to_owned))
            .collect();
        let tally =
            want.get(&group).with_context(|| format!("{place}: {group:?} should not be there"))?;
        tally.check(&row["values"], &answer["receipt"]["error"], &format!("{place} {group:?}"))?;
        ensure!(seen.insert(group.clone()), "{place}: {group:?} occurs twice");
    }
    ensure!(seen.len() == want.len(), "{place}: {} rows, should be {}", seen.len(), want.len());
    Ok(())
}
