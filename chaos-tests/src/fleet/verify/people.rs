//! Checks funnels and sessions against an independent count for each person. A person's events are
//! spread over all shards, and may arrive late, twice, or before the person is identified.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::truth::Truth;
use crate::fleet::Fleet;
use crate::fleet::all_time;
use crate::fleet::load::stream::{Event, NAMES};

const STEPS: [&str; 3] = ["page_view", "click", "purchase"];
const WINDOW_MS: i64 = 3_600_000;
const WINDOW: &str = "1h";
const GAP_MS: i64 = 30 * 60_000;

/// A user by number, or an anonymous session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Person {
    User(u32),
    Visit(u32),
}

/// The expected result.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Expected {
    /// Number of people by step.
    people: Vec<u64>,
    /// Whether there are events for every step. A funnel with an unknown event name is refused as
    /// a typo.
    has_all_steps: bool,
    visits: u64,
    /// Number of sessions that two users began in the same millisecond. It is undefined which user
    /// their anonymous events belong to.
    doubtful: u64,
}

impl Expected {
    pub fn of(truth: &Truth) -> Self {
        let mut owners: BTreeMap<u32, (i64, u32)> = BTreeMap::new();
        let mut doubtful: BTreeMap<u32, i64> = BTreeMap::new();
        for (event, user) in truth.events().iter().filter_map(|event| Some((event, event.user?))) {
            let first = owners.entry(event.session).or_insert((event.at_ms, user));
            if event.at_ms == first.0 && user != first.1 {
                doubtful.insert(event.session, event.at_ms);
            }
            *first = (*first).min((event.at_ms, user));
        }
        doubtful.retain(|session, at_ms| {
            owners.get(session).is_some_and(|(first_ms, _)| first_ms == at_ms)
        });
        // Event times by person and step.
        let mut done: BTreeMap<Person, (Vec<i64>, [Vec<i64>; STEPS.len()])> = BTreeMap::new();
        for event in truth.events() {
            let of_visit = || {
                owners
                    .get(&event.session)
                    .map_or(Person::Visit(event.session), |(_, user)| Person::User(*user))
            };
            let (all, steps) =
                done.entry(event.user.map_or_else(of_visit, Person::User)).or_default();
            all.push(event.at_ms);
            if let Some(step) = STEPS.iter().position(|name| *name == name_of(event)) {
                steps[step].push(event.at_ms);
            }
        }
        let has_all_steps =
            STEPS.iter().all(|name| truth.events().iter().any(|event| name_of(event) == *name));
        let mut expected = Self {
            people: vec![0; STEPS.len()],
            has_all_steps,
            visits: 0,
            doubtful: doubtful.len() as u64,
        };
        for (all, steps) in done.values_mut() {
            all.sort_unstable();
            steps.iter_mut().for_each(|times| times.sort_unstable());
            expected.visits +=
                1 + all.windows(2).filter(|pair| pair[1] - pair[0] > GAP_MS).count() as u64;
            let reached =
                steps[0].iter().map(|entry_ms| reached(*entry_ms, steps)).max().unwrap_or(0);
            expected.people[..reached].iter_mut().for_each(|people| *people += 1);
        }
        expected
    }
}

fn name_of(event: &Event) -> &'static str {
    NAMES[usize::from(event.name)].0
}

/// Returns the number of funnel steps reached from an entry at `entry_ms`. Each step uses its first
/// event that is not earlier than the previous step.
fn reached(entry_ms: i64, steps: &[Vec<i64>]) -> usize {
    let mut at_ms = entry_ms;
    for (step, times) in steps.iter().enumerate().skip(1) {
        match times.iter().find(|time_ms| **time_ms >= at_ms) {
            Some(next_ms) if next_ms - entry_ms <= WINDOW_MS => at_ms = *next_ms,
            _ => return step,
        }
    }
    steps.len()
}

/// Queries a node and returns the number of compared values.
///
/// # Errors
/// The node does not answer, or its answer differs from the expected one.
pub async fn check(fleet: &Fleet, node: usize, expected: &Expected) -> Result<usize> {
    let mut values = 1;
    if expected.has_all_steps {
        let steps = STEPS.join(",");
        let asked =
            [&all_time()[..], &[("steps", steps.as_str()), ("window", WINDOW), ("grace", "0s")]]
                .concat();
        let answer = fleet.http.get_ok(&fleet.nodes[node], "/v1/funnel", &asked).await?;
        ensure!(
            answer["receipt"]["complete"] == true,
            "a funnel is not complete: {}",
            answer["receipt"]
        );
        let people = answer["data"][0]["steps"].as_array().context("steps")?;
        let people: Vec<u64> = people.iter().filter_map(|step| step["people"].as_u64()).collect();
        same("people by step", &people, &expected.people, expected.doubtful)?;
        values += people.len();
    }
    let answer = fleet.http.get_ok(&fleet.nodes[node], "/v1/sessions", &all_time()).await?;
    let visits: u64 = answer["data"]
        .as_array()
        .context("rows")?
        .iter()
        .filter_map(|row: &Value| row["sessions"].as_u64())
        .sum();
    same("visits", &[visits], &[expected.visits], 2 * expected.doubtful)?;
    Ok(values)
}

fn same(what: &str, got: &[u64], expected: &[u64], doubtful: u64) -> Result<()> {
    let is_near = got.len() == expected.len()
        && got.iter().zip(expected).all(|(got, expected)| got.abs_diff(*expected) <= doubtful);
    ensure!(
        is_near,
        "{what}: {got:?}, should be {expected:?} ({doubtful} visits of nobody in particular)"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_entry_may_lead_where_the_first_does_not() {
        let steps = [vec![0, WINDOW_MS], vec![10, 2 * WINDOW_MS], vec![2 * WINDOW_MS]];
        assert_eq!([reached(0, &steps), reached(WINDOW_MS, &steps)], [2, 3]);
    }
}
