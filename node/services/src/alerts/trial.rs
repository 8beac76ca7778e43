//! Tests a rule on past data: evaluates it as usual, but sends no messages.

use std::collections::BTreeMap;

use tallymesh_protocol::alert::{Finding, Group, Incident, Rule, Standing, Terms, Watch};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::plan::minutes_from;
use tallymesh_protocol::time::{Grain, HOUR_MS, MINUTE_MS};

use super::read::{Minutes, kept_of, minutes_per_read, read};
use super::{describe_query, history, unusual};
use crate::App;
use crate::limits::{
    ALERT_TIMEOUT, ALERT_TRIAL_GROUPS_MAX, ALERT_TRIAL_INCIDENTS_MAX, ALERT_TRIAL_STEPS,
};
use crate::request::caller::Caller;

/// Maximum time range of a trial, in milliseconds.
pub const TRIAL_MS_MAX: i64 = 92 * 24 * 60 * MINUTE_MS;

#[derive(Debug)]
pub struct Trial {
    pub from_ms: i64,
    pub to_ms: i64,
    /// Oldest first.
    pub incidents: Vec<Incident>,
    /// Number of messages that each channel would have received.
    pub messages: u32,
    pub step_ms: i64,
    /// Charts of some groups, starting with those that had incidents.
    pub lines: Vec<Line>,
    /// Set if no event of this name was ever seen.
    pub unknown: Option<Problem>,
    /// A warning, if a metric was read for a time before its definition.
    pub warning: Option<String>,
    /// Set if there is too little history to evaluate the rule.
    pub young: Option<Young>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Young {
    /// How much history the rule needs, as text for users.
    pub needs: &'static str,
    /// The earliest time at which the rule can be judged; `None` if there have been no events yet.
    pub until_ms: Option<i64>,
}

/// Values of a group, with the greatest deviation in each step.
#[derive(Clone, Debug)]
pub struct Line {
    pub group: Group,
    pub found: Vec<Finding>,
}

/// Evaluates a rule over the past `range_ms` without sending messages.
///
/// # Errors
/// As for a query; 422 if there are too many incidents to be useful.
pub async fn run(app: &App, caller: &Caller, rule: Rule, range_ms: i64) -> Result<Trial, Problem> {
    if !rule.fleet.is_empty() {
        let detail = "the past state of nodes is not stored, so only rules about events can be \
                      tried on the past";
        return Err(Problem::new(ErrorCode::BadParameter, detail).field("fleet"));
    }
    let terms = rule.terms()?;
    let now_ms = app.now_ms();
    let lateness_ms = i64::try_from(app.router.agreed().settings().lateness_ms).unwrap_or(0);
    let to_ms = Grain::Minute.floor(now_ms - lateness_ms);
    let asked_ms = to_ms - range_ms.clamp(MINUTE_MS, TRIAL_MS_MAX) / MINUTE_MS * MINUTE_MS;
    let from_ms = asked_ms.max(known_from(app, caller, &terms, now_ms)).min(to_ms - MINUTE_MS);
    let caller = &match &terms.expression {
        Some(expression) => caller.for_expression(expression)?,
        None => caller.clone(),
    };
    let trying =
        app.queries.start(caller, describe_query(&terms), ALERT_TIMEOUT, move |run| async move {
            // A trial of a single minute only checks whether the rule can be evaluated, so any
            // limit will do.
            let mut limit = (range_ms <= MINUTE_MS).then_some(f64::MAX);
            let terms = unusual::with_known_limit(&run, terms, &mut limit, to_ms, now_ms).await?;
            let minutes = ((to_ms - from_ms) / MINUTE_MS) as usize;
            let minutes_of_step = minutes.div_ceil(ALERT_TRIAL_STEPS).max(1);
            let (step_ms, steps) =
                (minutes_of_step as i64 * MINUTE_MS, minutes.div_ceil(minutes_of_step));
            let mut chart = Chart { from_ms, step_ms, steps, lines: BTreeMap::new() };
            let mut watch = Watch::resume(&terms, Standing::new("trial")).from_first_event();
            let (mut incidents, mut messages) = (Vec::new(), 0);
            let (mut unknown, mut warning) = (None, None);
            let mut at_ms = from_ms - i64::from(terms.warm_up_minutes()) * MINUTE_MS;
            while at_ms < to_ms {
                let end_ms = (at_ms + minutes_per_read(&terms) * MINUTE_MS).min(to_ms);
                let minutes = Minutes {
                    from_ms: at_ms,
                    count: ((end_ms - at_ms) / MINUTE_MS) as usize,
                    open: 0,
                    step_ms: MINUTE_MS,
                };
                let found = read(&run, &terms, minutes, now_ms).await?;
                unknown = found.unknown;
                let expired = found.expired.filter(|_| end_ms == to_ms).map(|why| why.detail);
                warning = found.warning.or(expired).or(warning);
                watch.pass(&found.batch, from_ms, |standing, minute_ms, found| {
                    messages += standing.tell(&rule, minute_ms, |_| false).len() as u32;
                    incidents.extend(standing.past.drain(..).rev());
                    chart.take(&terms, minute_ms, found);
                });
                if incidents.len() > ALERT_TRIAL_INCIDENTS_MAX {
                    let detail = format!(
                        "this would have been more than {ALERT_TRIAL_INCIDENTS_MAX} incidents: it \
                         is no exception but the rule"
                    );
                    return Err(Problem::new(ErrorCode::TooManyCells, detail)
                        .field("when")
                        .limit(ALERT_TRIAL_INCIDENTS_MAX as u64));
                }
                at_ms = end_ms;
            }
            incidents.extend(watch.standing.open.take());
            let young = if watch.is_young {
                let until_ms = history::judged_from(&run, &terms, to_ms, now_ms).await?;
                let counted_ms = watch.waits_for.map(|look| look.ends.end);
                let until_ms = until_ms.max(counted_ms).filter(|until_ms| *until_ms < i64::MAX);
                Some(Young { needs: terms.history(), until_ms })
            } else {
                None
            };
            let lines = chart.lines(&incidents);
            Ok(Trial {
                from_ms,
                to_ms,
                incidents,
                messages,
                step_ms,
                lines,
                unknown,
                warning,
                young,
            })
        });
    let tried: Result<Trial, Problem> = trying.await;
    tried
}

/// Returns the earliest time at which the rule can be evaluated. Before that, only whole hours are
/// stored, which is not enough for shorter time ranges.
fn known_from(app: &App, caller: &Caller, terms: &Terms, now_ms: i64) -> i64 {
    let is_of_minutes = terms.expression.is_none() && !terms.finds_its_limit();
    let looks = terms
        .looks()
        .into_iter()
        .filter(|look| is_of_minutes && (look.from_ms - look.to_ms) % HOUR_MS != 0);
    let Some(longest_ms) = looks.map(|look| look.from_ms).max() else { return i64::MIN };
    let kept = kept_of(&app.router.agreed(), &caller.tenant, terms);
    minutes_from(kept, now_ms)
        .saturating_add(longest_ms + i64::from(terms.warm_up_minutes()) * MINUTE_MS)
}

struct Chart {
    from_ms: i64,
    step_ms: i64,
    steps: usize,
    lines: BTreeMap<Group, Vec<Finding>>,
}

impl Chart {
    fn take(&mut self, terms: &Terms, minute_ms: i64, found: &[(&Group, Finding)]) {
        let step = ((minute_ms - MINUTE_MS - self.from_ms) / self.step_ms) as usize;
        for (group, finding) in found {
            if !self.lines.contains_key(*group) {
                self.lines.insert((*group).clone(), vec![Finding::default(); self.steps]);
            }
            if let Some(so_far) = self.lines.get_mut(*group).and_then(|line| line.get_mut(step))
                && (so_far.value.is_none() || terms.is_further_off(*finding, *so_far))
            {
                *so_far = *finding;
            }
        }
    }

    fn lines(self, incidents: &[Incident]) -> Vec<Line> {
        let affected = |group: &Group| {
            incidents
                .iter()
                .flat_map(|incident| &incident.groups)
                .filter(|affected| affected.group == *group)
                .count()
        };
        let mut lines: Vec<Line> =
            self.lines.into_iter().map(|(group, found)| Line { group, found }).collect();
        let total =
            |line: &Line| line.found.iter().filter_map(|finding| finding.value).sum::<f64>();
        lines.sort_by(|a, b| {
            affected(&b.group).cmp(&affected(&a.group)).then_with(|| total(b).total_cmp(&total(a)))
        });
        lines.truncate(ALERT_TRIAL_GROUPS_MAX);
        lines
    }
}
