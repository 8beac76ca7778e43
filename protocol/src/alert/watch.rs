//! Runs a rule over consecutive minutes and turns the data into incidents. This is used for the
//! most recent minutes, for the day before a new rule was created, and for backtests over months.

use std::collections::BTreeMap;

use super::condition::{Finding, Seen, Verdict};
use super::group_state::{GroupState, Transition};
use super::standing::Standing;
use super::{Group, IncompleteLook, Rule, Terms};
use crate::time::{Grain, MINUTE_MS};

/// The data of one group: for each minute, the result for each time range that the rule reads.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    pub group: Group,
    pub seen: Vec<Seen>,
}

/// The data for consecutive minutes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    /// Start of the first minute.
    pub from_ms: i64,
    pub minutes: usize,
    /// Number of minutes at the end that may still receive events in time.
    pub open_minutes: usize,
    pub series: Vec<Series>,
    pub incomplete: Vec<IncompleteLook>,
}

impl Batch {
    /// The positions of the time ranges that may lack events for the minute that ends at `end_ms`.
    pub fn lacking_at(&self, end_ms: i64) -> Vec<usize> {
        self.incomplete.iter().filter(|of| of.ends.contains(&end_ms)).map(|of| of.look).collect()
    }
}

/// The current state of a rule and its groups.
#[derive(Clone, Debug)]
pub struct Watch<'a> {
    terms: &'a Terms,
    pub standing: Standing,
    /// Whether there is not enough past data to judge the last minute.
    pub is_young: bool,
    /// Set if uncounted time kept the last minute from being judged for some group. Of all that
    /// the rule needs, this ends last.
    pub waits_for: Option<IncompleteLook>,
    /// Like `waits_for`, but also if the last minute had a verdict that no events could change.
    pub lacks: Option<IncompleteLook>,
    groups: BTreeMap<Group, GroupState>,
    awaits_first: bool,
    /// Whether the minutes are from before the rule existed.
    looks_back: bool,
    /// Before this time, the events do not go back far enough to fill the rule's time window.
    whole_from_ms: i64,
}

impl<'a> Watch<'a> {
    /// Continues from the stored state of the rule.
    pub fn resume(terms: &'a Terms, standing: Standing) -> Self {
        let firing = standing.open.iter().flat_map(|incident| {
            incident.groups.iter().filter(|affected| affected.to_ms.is_none())
        });
        let mut groups: BTreeMap<Group, GroupState> = firing
            .map(|affected| (affected.group.clone(), GroupState::resumed(Some(affected.since_ms))))
            .collect();
        if terms.is_of_one() {
            groups.entry(Group::new()).or_default();
        }
        Self {
            terms,
            standing,
            is_young: false,
            waits_for: None,
            lacks: None,
            groups,
            awaits_first: false,
            looks_back: false,
            whole_from_ms: i64::MIN,
        }
    }

    /// Ends a round that began with the state `before`, and records a wait for uncounted time.
    /// Once that is an incident, it lasts while each minute lacks events: a verdict now and then
    /// would otherwise notify people again and again.
    pub fn finish(self, rule: &Rule, before: &Standing, at_ms: i64) -> Standing {
        let Self { terms, mut standing, waits_for, lacks, awaits_first, .. } = self;
        if awaits_first && terms.is_about_less() {
            // The first event may be in a minute that is still open. Later rounds do not wait for
            // it, and would miss events in the minutes before.
            standing.judged_ms = standing.judged_ms.max(Grain::Minute.floor(at_ms));
        }
        let Some(lacks) = lacks else { return standing };
        let has_waited = before.unjudged.as_ref().is_some_and(|unjudged| unjudged.is_uncounted);
        let goes_on = (has_waited || waits_for.is_some()) && standing.resumes_unknown(rule, before);
        if goes_on || waits_for.is_some() {
            standing.waits(&lacks, before.unknown_since_ms().unwrap_or(at_ms));
            standing.begins_unknown(rule, at_ms);
        }
        standing
    }

    /// Ignores the minutes before the first event, because nothing was missing then.
    #[must_use]
    pub fn from_first_event(self) -> Self {
        Self { awaits_first: true, looks_back: true, ..self }
    }

    /// Judges the minutes. Those that end at `decided_ms` or before only provide the history.
    /// `each` is called after each of the remaining minutes, with its end and the findings.
    pub fn pass(
        &mut self,
        batch: &Batch,
        decided_ms: i64,
        mut each: impl FnMut(&mut Standing, i64, &[(&Group, Finding)]),
    ) {
        let Self {
            terms,
            standing,
            is_young,
            waits_for,
            lacks,
            groups,
            awaits_first,
            looks_back,
            whole_from_ms,
        } = self;
        let looks = terms.looks().len();
        let read: BTreeMap<&Group, &[Seen]> =
            batch.series.iter().map(|series| (&series.group, series.seen.as_slice())).collect();
        for group in read.keys() {
            groups.entry((*group).clone()).or_default();
        }
        standing.unjudged = None;
        let nothing = vec![terms.nothing(); looks];
        // A group with other dimensions belongs to an earlier version of the rule. It is treated
        // like a group that has disappeared.
        let has_its_names = |group: &Group| {
            group.len() == terms.group_by.len()
                && terms.group_by.iter().all(|name| group.contains_key(name))
        };
        let is_of_rule = |group: &Group| terms.expression.is_some() || has_its_names(group);
        let start_of = |minute: usize| batch.from_ms + minute as i64 * MINUTE_MS;
        let lacking: Vec<Vec<usize>> =
            (0..batch.minutes).map(|minute| batch.lacking_at(start_of(minute + 1))).collect();
        let judge = |group: &Group, minute: usize| {
            let seen =
                read.get(group).and_then(|seen| seen.get(minute * looks..(minute + 1) * looks));
            if is_of_rule(group) {
                terms.judge_lacking(seen.unwrap_or(&nothing), &lacking[minute])
            } else {
                Finding { verdict: Verdict::Well, ..Finding::default() }
            }
        };
        let is_blind = |minute: usize| lacking[minute].iter().any(|look| terms.needs(*look));
        let closed = batch.minutes.saturating_sub(batch.open_minutes);
        if let Some(last) = closed.checked_sub(1) {
            let has_history = |seen: &&[Seen]| {
                seen.get(last * looks..(last + 1) * looks)
                    .is_some_and(|seen| terms.has_history(seen))
            };
            *is_young = terms.history_ms() > 0 && !read.values().any(has_history);
            let is_unjudged = |group: &Group| judge(group, last).verdict == Verdict::NotJudged;
            let needed = batch.incomplete.iter().filter(|of| terms.needs(of.look));
            *lacks = needed.max_by_key(|of| of.ends.end).filter(|_| is_blind(last)).cloned();
            *waits_for =
                lacks.clone().filter(|_| groups.is_empty() || groups.keys().any(is_unjudged));
        }
        for minute in 0..closed {
            let end_ms = start_of(minute + 1);
            let is_decided = end_ms <= decided_ms;
            let has_events = || {
                read.values().any(|seen| {
                    seen.iter().skip(minute * looks).take(looks).any(|seen| seen.number > 0.0)
                })
            };
            if *awaits_first && has_events() {
                *awaits_first = false;
                // Events in the very first minute may continue earlier ones that were not read.
                if minute > 0 {
                    *whole_from_ms = start_of(minute) + terms.grows_for_ms();
                }
            }
            if *awaits_first || end_ms < *whole_from_ms {
                standing.judged_ms = standing.judged_ms.max(end_ms);
                continue;
            }
            let mut found: Vec<(&Group, Finding)> = Vec::with_capacity(groups.len());
            let mut began = Vec::new();
            for (group, course) in groups.iter_mut() {
                let finding = judge(group, minute);
                // A new rule must not report yesterday's incident only because its end is not known.
                let lapses =
                    *looks_back && finding.verdict == Verdict::NotJudged && is_blind(minute);
                course.pass(start_of(minute), if lapses { Verdict::Well } else { finding.verdict });
                if !is_decided {
                    match course.decide(terms) {
                        Some(Transition::Began { since_ms }) => {
                            began.push((group, since_ms, finding))
                        }
                        Some(Transition::Ended) => standing.recovers(group, end_ms),
                        None if course.is_firing() => standing.goes_on(terms, group, finding),
                        None => {}
                    }
                }
                found.push((group, finding));
            }
            if !is_decided {
                // Groups that were not stored begin again in every round. They get the places of
                // those that have recovered, and keep the incident open.
                for (group, since_ms, finding) in began {
                    standing.begins(group, since_ms, finding);
                }
                standing.closes_if_over(end_ms);
                standing.judged_ms = end_ms;
                each(standing, end_ms, &found);
            }
        }
        if terms.can_only_rise() && batch.open_minutes > 0 {
            // These minutes may get more events, so only a condition that holds is certain.
            for (group, course) in groups.iter_mut().filter(|(_, course)| !course.is_firing()) {
                let mut ahead = *course;
                for minute in closed..batch.minutes {
                    let finding = judge(group, minute);
                    ahead.pass(
                        start_of(minute),
                        if finding.verdict == Verdict::Holds {
                            Verdict::Holds
                        } else {
                            Verdict::Between
                        },
                    );
                    if let Some(Transition::Began { since_ms }) = ahead.decide(terms) {
                        standing.begins(group, since_ms, finding);
                        *course = ahead;
                        break;
                    }
                }
            }
            each(standing, start_of(batch.minutes), &[]);
        }
        standing.pending_since_ms = groups.values().filter_map(GroupState::pending_since_ms).min();
    }
}
