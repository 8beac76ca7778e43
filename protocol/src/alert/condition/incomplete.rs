//! Judges minutes that read time in which a metric was not defined yet, or that a recovery has
//! lost. Its events are missing from the values, which must not look like a drop.

use std::ops::Range;

use super::{Comparison, Condition, Finding, Look, Seen, Verdict, unusual};
use crate::alert::Terms;
use crate::query::request::Aggregate;

/// The minutes for which one of a rule's time ranges may lack events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IncompleteLook {
    /// The metric that was not defined yet. `None` if the events have expired, or were lost with
    /// nodes.
    pub metric: Option<String>,
    /// The position of the time range in [`Terms::looks`].
    pub look: usize,
    /// The ends of the minutes, in UTC milliseconds. Up to `i64::MAX` if the last is not known yet.
    pub ends: Range<i64>,
}

impl Look {
    /// The ends of the minutes for which this time range overlaps `times`.
    pub fn ends_that_read(&self, times: &Range<i64>) -> Range<i64> {
        times.start.saturating_add(self.to_ms + 1)..times.end.saturating_add(self.from_ms.max(0))
    }
}

/// Removes the values at some positions. The number of events stays, because it still shows that
/// there were some.
fn without(seen: &[Seen], looks: &[usize]) -> Vec<Seen> {
    let mut seen = seen.to_vec();
    looks.iter().for_each(|look| seen[*look].value = None);
    seen
}

impl Terms {
    /// Like [`Self::off`], where the time ranges at the positions in `lacking` may lack events.
    /// Deviations that they cause would raise the rule's limit, and hide real ones.
    pub fn off_lacking(&self, seen: &[Seen], lacking: &[usize]) -> f64 {
        match lacking {
            [] => self.off(seen),
            _ => self.off(&without(seen, &unusual::unusable(lacking))),
        }
    }

    /// Whether the rule may have to wait while the time range at this position lacks events. The
    /// others only improve a verdict, or show that there were events.
    pub fn needs(&self, look: usize) -> bool {
        match self.condition {
            // The last of the earlier periods is the most recent one.
            Condition::Change { against, .. } => {
                let periods = against.usual().len();
                look < 2 || (periods > 0 && (3 * periods - 1..=3 * periods).contains(&look))
            }
            Condition::Unusual { .. } => unusual::PRESENT.contains(&look),
            _ => look <= usize::from(self.per.is_some()),
        }
    }

    /// Like [`Self::judge`], where the time ranges at the positions in `lacking` may lack events.
    pub(in crate::alert) fn judge_lacking(&self, seen: &[Seen], lacking: &[usize]) -> Finding {
        if lacking.is_empty() {
            return self.judge(seen);
        }
        // The verdict that more events could not change.
        let certain = match self.condition {
            Condition::Change { .. } => return self.judge(&without(seen, lacking)),
            Condition::Unusual { .. } => {
                return self.judge(&without(seen, &unusual::unusable(lacking)));
            }
            _ if self.per.is_some() && lacking.contains(&1) => None,
            _ if !lacking.contains(&0) => return self.judge(seen),
            Condition::Given => None,
            Condition::Absent => Some(Verdict::Well),
            _ if self.expression.is_some() || self.query.formula.is_some() => None,
            Condition::Compare { is, .. } => {
                let is_too_low = match self.query.aggregates.first() {
                    Some(Aggregate::Min) => false,
                    Some(Aggregate::Max) => true,
                    _ if self.is_total => true,
                    // A mean or a percentile errs in no direction, and to wait would hide faults.
                    _ => return self.judge(seen),
                };
                let is_above = matches!(is, Comparison::Above | Comparison::AtLeast);
                Some(if is_above == is_too_low { Verdict::Holds } else { Verdict::Well })
            }
        };
        let found = self.judge(seen);
        let is_certain = Some(found.verdict) == certain && found.value.is_some();
        if is_certain { found } else { Finding::default() }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::alert::tests::{batch, looked, rule, seen, terms};
    use crate::alert::{Batch, Part, Standing, Watch};
    use crate::time::{DAY_MS, HOUR_MS, MINUTE_MS};

    const NOW_MS: i64 = 100 * DAY_MS;

    #[test]
    fn a_range_that_only_touches_uncounted_time_is_whole() {
        let ends = Look { of: Part::Metric, from_ms: 30, to_ms: 10 }.ends_that_read(&(100..200));
        assert_eq!([110, 111, 229, 230].map(|end| ends.contains(&end)), [false, true, true, false]);
    }

    #[test]
    fn only_what_missing_events_cannot_change_is_judged() {
        use Verdict::{Holds, NotJudged, Well};
        let check = |query: &Value, when: &str, numbers: &[f64], lacking: usize, expected| {
            let seen: Vec<Seen> = numbers.iter().copied().map(seen).collect();
            let found =
                terms(json!({"query": query, "when": when})).judge_lacking(&seen, &[lacking]);
            assert_eq!(found.verdict, expected, "{query} {when} {numbers:?} {lacking}");
        };
        let count = json!({"metric": "a"});
        check(&count, "< 100", &[5.0], 0, NotJudged);
        check(&count, "< 100", &[500.0], 0, Well);
        check(&count, "> 100", &[5.0], 0, NotJudged);
        check(&count, "> 100", &[500.0], 0, Holds);
        check(&count, "absent", &[0.0], 0, NotJudged);
        check(&count, "absent", &[1.0], 0, Well);
        let share = json!({"metric": "a", "per": "b"});
        check(&share, "> 2%", &[500.0, 1e3], 0, Holds);
        check(&share, "> 2%", &[500.0, 1e3], 1, NotJudged);
        let grouped = json!({"metric": "a", "group_by": "source"});
        check(&grouped, "< 100", &[5.0, 0.0], 1, Holds);
        check(&grouped, "< 100", &[0.0, 0.0], 0, NotJudged);
        check(&json!({"metric": "a", "agg": "p95"}), "< 100", &[50.0], 0, Holds);
        check(&json!({"metric": "a", "agg": "max"}), "< 100", &[50.0], 0, NotJudged);
        check(&json!({"metric": "a", "agg": "min"}), "< 100", &[50.0], 0, Holds);
        check(&json!({"metric": "a", "agg": "min"}), "> 10", &[50.0], 0, NotJudged);
        check(&json!({"formula": "a - b"}), "> 100", &[500.0], 0, NotJudged);
        check(&json!({"promql": "sum(a)"}), "> 100", &[500.0], 0, NotJudged);
    }

    /// Adds what a rule does not know if its metric has not counted these times.
    fn missing(terms: &Terms, times: &Range<i64>, batch: Batch) -> Batch {
        let one = |(look, of): (usize, &Look)| IncompleteLook {
            metric: Some("a".to_owned()),
            look,
            ends: of.ends_that_read(times),
        };
        Batch { incomplete: terms.looks().iter().enumerate().map(one).collect(), ..batch }
    }

    #[test]
    fn a_rule_waits_only_for_the_ranges_that_it_needs() {
        for (rule, hours) in [
            (json!({"query": {"metric": "a", "over": "2h", "group_by": "source"}}), 2),
            (json!({"when": "dropped > 20% hour"}), 26),
            (json!({"when": "dropped > 20% day"}), 9 * 24),
            (json!({"when": "dropped > 20% week"}), 14 * 24),
            (json!({"when": "unusual"}), 1),
        ] {
            let terms = terms(rule);
            let mut watch = Watch::resume(&terms, Standing::new("t/r"));
            let empty = Batch { from_ms: NOW_MS, minutes: 1, ..Batch::default() };
            watch.pass(&missing(&terms, &(i64::MIN..NOW_MS), empty), 0, |_, _, _| {});
            assert_eq!(watch.waits_for.map(|of| of.ends.end), Some(NOW_MS + hours * HOUR_MS));
        }
    }

    #[test]
    fn an_incident_stays_open_in_uncounted_time_unless_it_was_found_in_the_past() {
        let terms = terms(json!({}));
        let minutes = missing(&terms, &(MINUTE_MS..DAY_MS), batch(0, &[50.0, 0.0, 0.0]));
        let live = Watch::resume(&terms, Standing::new("t/r"));
        for (mut watch, is_open) in [(live.clone().from_first_event(), false), (live, true)] {
            watch.pass(&minutes, 0, |_, _, _| {});
            assert_eq!(watch.standing.open.is_some(), is_open);
        }
    }

    #[test]
    fn uncounted_time_is_no_deviation_to_learn_a_limit_from() {
        let (terms, missed) = (terms(json!({"when": "unusual"})), NOW_MS - HOUR_MS..NOW_MS);
        let seen = looked(&terms, NOW_MS, |ms| if missed.contains(&ms) { 0.0 } else { 60_000.0 });
        let lacking = missing(&terms, &missed, Batch::default()).lacking_at(NOW_MS);
        assert!(terms.off_lacking(&seen, &[]) < -1.0);
        assert_eq!(terms.off_lacking(&seen, &lacking), 0.0);
    }

    /// The minutes in which a rule sends a message if it lacks events until the minute `until`.
    /// `number` gives the count of a minute, or `None` if the round fails to read it.
    fn told(settings: Value, until: i64, number: impl Fn(i64) -> Option<f64>) -> Vec<i64> {
        let (rule, terms) = (rule(settings.clone()), terms(settings));
        let (mut standing, mut told) = (Standing::new("t/r"), Vec::new());
        for minute in 1..70 {
            let (at_ms, before) = (minute * MINUTE_MS, standing.clone());
            if let Some(number) = number(minute) {
                standing.ends_unknown(at_ms);
                let mut watch = Watch::resume(&terms, standing);
                let ends = 0..until * MINUTE_MS;
                let incomplete =
                    vec![IncompleteLook { metric: Some("a".to_owned()), look: 0, ends }];
                let from_ms = at_ms - MINUTE_MS;
                watch.pass(&Batch { from_ms, incomplete, ..batch(0, &[number]) }, 0, |_, _, _| {});
                standing = watch.finish(&rule, &before, at_ms);
            } else {
                standing.cannot_be_judged(at_ms, "a shard does not answer");
                standing.begins_unknown(&rule, at_ms);
            }
            told.extend(standing.tell(&rule, at_ms, |_| false).iter().map(|_| minute));
        }
        told
    }

    #[test]
    fn a_long_wait_is_an_incident_if_the_rule_says_so() {
        let rule = |unknown| json!({"when": "> 10", "unknown": unknown});
        assert_eq!(told(rule("alert"), 50, |_| Some(1.0)), [6, 50]);
        assert!(told(rule("keep"), 50, |_| Some(1.0)).is_empty());
        assert!(told(rule("alert"), 8, |_| Some(1.0)).is_empty(), "it is nearly over");
        assert!(told(rule("alert"), 8, |minute| (minute != 7).then_some(1.0)).is_empty());
        assert_eq!(told(rule("alert"), 8, |minute| (minute < 7).then_some(1.0)), [13], "an outage");
        let rises = |minute| Some(if minute < 20 { 1.0 } else { 99.0 });
        assert_eq!(told(rule("alert"), 50, rises), [6, 20, 20], "it hides no real incident");
    }

    #[test]
    fn neither_verdicts_nor_failed_reads_interrupt_a_wait() {
        let rule = || json!({"when": "< 10", "unknown": "alert"});
        let count = |minute: i64| if minute % 10 == 9 || minute >= 50 { 99.0 } else { 1.0 };
        assert_eq!(told(rule(), 50, |minute| Some(count(minute))), [6, 50]);
        assert_eq!(told(rule(), 50, |minute| (minute % 4 > 0).then(|| count(minute))), [6, 50]);
        let outage = |minute| (minute >= 10).then_some(99.0);
        assert_eq!(told(rule(), 50, outage), [6, 10], "a rule that is judged does not wait");
    }

    /// The verdict on steady traffic of which a tenth was counted in `missed`, and which really
    /// stopped at `stop_ms`.
    fn verdict(when: &str, missed: &Range<i64>, stop_ms: i64) -> Verdict {
        let terms = terms(json!({"when": when}));
        let seen = looked(&terms, NOW_MS, |ms| match ms {
            _ if ms >= stop_ms => 0.0,
            _ if missed.contains(&ms) => 6_000.0,
            _ => 60_000.0,
        });
        let looks = terms.looks();
        let lacks = |at: &usize| looks[*at].ends_that_read(missed).contains(&NOW_MS);
        terms.judge_lacking(&seen, &(0..looks.len()).filter(lacks).collect::<Vec<_>>()).verdict
    }

    #[test]
    fn comparisons_with_the_past_leave_out_uncounted_time() {
        for when in ["changed > 20% hour", "changed > 20% day", "unusual"] {
            for hours in [0, 1, 2, 12, 24, 25, 48, 168, 169, 192] {
                let to_ms = NOW_MS - hours * HOUR_MS;
                for from_ms in [i64::MIN, to_ms - DAY_MS, to_ms - 5 * DAY_MS] {
                    let found = verdict(when, &(from_ms..to_ms), NOW_MS);
                    assert_ne!(found, Verdict::Holds, "{when}, {hours} h ago, from {from_ms}");
                }
            }
        }
        for when in ["changed > 20% hour", "unusual"] {
            let found = verdict(when, &(i64::MIN..NOW_MS - 27 * HOUR_MS), NOW_MS - HOUR_MS);
            assert_eq!(found, Verdict::Holds, "{when} notices an outage on the second day");
        }
    }
}
