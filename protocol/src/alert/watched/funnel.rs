//! Rules about the conversion rate of a funnel. Users are only evaluated once their time to
//! complete the funnel has run out, so that nobody who may still convert counts as lost.

use super::{Watched, five_minutes};
use crate::alert::bad;
use crate::alert::condition::Condition;
use crate::alert::span::Span;
use crate::error::Problem;
use crate::filter::Filter;
use crate::query::journeys::{FunnelQuery, Step};
use crate::query::request::{StepWidth, TimeRange};
use crate::time::{DAY_MS, Grain, MINUTE_MS, rfc3339};

/// Users are grouped by when they entered, in steps of a quarter hour. Rules are not judged more
/// often.
pub const QUARTER_MS: i64 = 15 * MINUTE_MS;
/// The default and the maximum time for completing the funnel.
const WINDOW: Span = Span::minutes(60);
const WINDOW_MS_MAX: i64 = 7 * DAY_MS;
/// Default length of the period whose entering users are evaluated together.
const OVER: Span = Span::minutes(24 * 60);
/// Time that events may take to arrive.
const SETTLED_MS: i64 = 2 * MINUTE_MS;

/// The funnel of a rule.
#[derive(Clone, Debug, PartialEq)]
pub struct Followed {
    /// Parameters of `/v1/funnel`, without the time range.
    pairs: Vec<(String, String)>,
    steps: Vec<Step>,
    /// The time that people have for all steps.
    pub window_ms: i64,
    /// Length of the period whose entering users are evaluated together.
    pub(crate) over: Span,
}

impl Followed {
    /// Creates the funnel of a rule.
    ///
    /// # Errors
    /// 422 naming the field, and what to write instead.
    pub(crate) fn of(watched: &Watched, condition: Condition) -> Result<Self, Problem> {
        let Watched {
            metric,
            agg,
            formula,
            promql,
            funnel,
            window,
            name: _,
            over,
            per,
            group_by,
            filter,
            tz,
        } = watched;
        let others = [
            ("metric", !metric.is_empty()),
            ("formula", !formula.is_empty()),
            ("promql", !promql.is_empty()),
            ("agg", !["count", ""].contains(&agg.as_str())),
            ("per", per.is_some()),
            ("group_by", !group_by.is_empty()),
            ("tz", tz.is_some()),
        ];
        if let Some((field, _)) = others.into_iter().find(|(_, is_said)| *is_said) {
            let detail = format!(
                "a funnel is evaluated for all people, or for those that match `filter`: leave \
                 out `{field}`"
            );
            return Err(bad(field, detail));
        }
        if !matches!(condition, Condition::Compare { limit, .. } if limit <= 1.0) {
            return Err(bad(
                "when",
                "the value of a funnel is a share: compare it with a percentage, such as `< 30%`",
            ));
        }
        let window = window.unwrap_or(WINDOW);
        if !(MINUTE_MS..=WINDOW_MS_MAX).contains(&window.ms()) {
            return Err(bad("window", format!("`window` is {window}; choose 1m to 7d")));
        }
        let over = if *over == five_minutes() { OVER } else { *over };
        if over.ms() < QUARTER_MS {
            return Err(bad(
                "over",
                "people are grouped by the quarter hour in which they began: choose 15m to 1d for \
                 `over`",
            ));
        }
        let own = [("steps", funnel.clone()), ("window", format!("{}s", window.ms() / 1_000))];
        let filters = filter.iter().map(|filter| ("filter", filter.clone()));
        let pairs: Vec<(String, String)> =
            own.into_iter().chain(filters).map(|(name, text)| (name.to_owned(), text)).collect();
        let query = FunnelQuery::parse(pairs.clone()).map_err(|problem| {
            if problem.field.as_deref() == Some("steps") {
                problem.field("funnel")
            } else {
                problem
            }
        })?;
        Ok(Self { pairs, steps: query.steps, window_ms: window.ms(), over })
    }

    /// The event names as readable text: `signup_started → signup_completed`.
    pub fn called(&self) -> String {
        self.steps.iter().map(Step::name).collect::<Vec<_>>().join(" → ")
    }

    /// Returns the names of the funnel's events. The last step comes first, because its events are
    /// the ones missing if the conversion drops.
    pub fn metrics(&self) -> Vec<String> {
        self.steps
            .iter()
            .rev()
            .flat_map(|step| step.events.iter().map(|event| event.name.clone()))
            .collect()
    }

    /// The event of the last step, with its filters.
    pub fn last(&self) -> Option<(&str, &[Filter])> {
        let event = self.steps.last()?.events.first()?;
        Some((&event.name, &event.filters))
    }

    /// The entry period that is judged at the end of a minute.
    pub fn began(&self, end_ms: i64) -> TimeRange {
        let to_ms = floor(end_ms - self.window_ms - SETTLED_MS);
        TimeRange { from_ms: to_ms - self.over.ms() / QUARTER_MS * QUARTER_MS, to_ms }
    }

    /// Returns the end of the first minute that evaluates the same entry period as `end_ms`. The
    /// result of the rule does not change until the next period.
    pub fn judged_from(&self, end_ms: i64) -> i64 {
        Grain::Minute.ceil(self.began(end_ms).to_ms + self.window_ms + SETTLED_MS)
    }

    /// The query for all entry periods within a range. It has a point for each quarter hour, with
    /// the users of the period that ends with it.
    ///
    /// # Errors
    /// 422 for a time outside of the calendar.
    pub fn query(&self, range: TimeRange) -> Result<FunnelQuery, Problem> {
        let time = [
            ("from", rfc3339(range.from_ms)),
            ("to", rfc3339(range.to_ms)),
            ("step", StepWidth::QuarterHour.as_str().to_owned()),
        ];
        let pairs =
            self.pairs.iter().cloned().chain(time.map(|(name, text)| (name.to_owned(), text)));
        Ok(FunnelQuery::parse(pairs.collect())?.sliding((self.over.ms() / QUARTER_MS) as usize))
    }
}

/// The start of the quarter hour that contains a moment.
const fn floor(time_ms: i64) -> i64 {
    time_ms - time_ms.rem_euclid(QUARTER_MS)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::alert::{Affected, Rule, Seen, Verdict};
    use crate::time::HOUR_MS;

    fn rule(query: Value, when: &str) -> Rule {
        serde_json::from_value(json!({"query": query, "when": when})).expect("a rule")
    }

    #[test]
    fn users_are_judged_once_their_time_to_convert_has_passed() {
        let rule = rule(
            json!({
                "funnel": "begun,done{plan:pro}",
                "window": "2h",
                "over": "6h",
                "filter": "country_code:DE"
            }),
            "< 30%",
        );
        let terms = rule.terms().expect("good terms");
        let followed = terms.followed.as_ref().expect("a funnel");
        let end_ms = 100 * HOUR_MS + 20 * MINUTE_MS;
        let began = followed.began(end_ms);
        assert_eq!(
            (began.from_ms, began.to_ms),
            (92 * HOUR_MS + QUARTER_MS, 98 * HOUR_MS + QUARTER_MS)
        );
        assert_eq!(
            (followed.judged_from(end_ms), followed.began(followed.judged_from(end_ms))),
            (end_ms - 3 * MINUTE_MS, began)
        );
        assert!(
            followed.query(began).is_ok()
                && followed
                    .last()
                    .is_some_and(|(name, filters)| name == "done" && filters.len() == 1)
        );
        assert_eq!(rule.metrics(), ["done", "begun"]);
        let seen = |people: f64| Seen { value: Some(people), number: people, ..Seen::default() };
        let judged = |came: f64, began: f64| terms.judge(&[seen(came), seen(began)]);
        let verdicts = [(100.0, 1_000.0), (400.0, 1_000.0), (1.0, 5.0), (0.0, 0.0)]
            .map(|(came, began)| judged(came, began).verdict);
        assert_eq!(verdicts, [Verdict::Holds, Verdict::Well, Verdict::Between, Verdict::NotJudged]);
        let affected = Affected { value: judged(100.0, 1_000.0).value, ..Affected::default() };
        assert_eq!(terms.says(&affected), "begun → done is 10%");
    }

    #[test]
    fn invalid_funnel_rules_are_refused_with_a_correction() {
        for (query, when, field, hint) in [
            (json!({"funnel": "a"}), "< 30%", "funnel", "2 to 20"),
            (json!({"funnel": "a,b"}), "dropped > 20% day", "when", "< 30%"),
            (json!({"funnel": "a,b"}), "< 30", "when", "percentage"),
            (json!({"funnel": "a,b", "metric": "a"}), "< 30%", "metric", "leave out"),
            (json!({"funnel": "a,b", "group_by": "plan"}), "< 30%", "group_by", "filter"),
            (json!({"funnel": "a,b", "window": "30d"}), "< 30%", "window", "7d"),
            (json!({"funnel": "a,b", "over": "10m"}), "< 30%", "over", "15m"),
            (json!({"metric": "a", "window": "1h"}), "> 1", "window", "funnel"),
        ] {
            let problem = rule(query.clone(), when).terms().expect_err(&query.to_string());
            assert!(
                problem.field.as_deref() == Some(field) && problem.detail.contains(hint),
                "{query}: {problem:?}"
            );
        }
    }
}
