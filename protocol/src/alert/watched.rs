//! What an alert rule observes: a metric, a formula of several metrics, a PromQL expression, or the
//! conversion rate of a funnel.

pub(super) mod funnel;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;
use utoipa::ToSchema;

use super::bad;
use super::condition::Condition;
use super::span::Span;
use crate::error::Problem;
use crate::query::request::{Aggregate, MetricQuery, Period, QueryParams};
use funnel::Followed;

/// Maximum length of a rule's expression, in bytes. Messages contain the expression.
const EXPRESSION_BYTES_MAX: usize = 4 << 10;

/// What an alert rule monitors. Fields have the same meaning as in a query.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = AlertQuery)]
pub struct Watched {
    /// Name of an event or a defined metric, or `*` for all events.
    #[serde(default)]
    #[schema(required = false, example = "error_occurred")]
    pub metric: String,
    /// The aggregate, such as `count`, `users` or `p95`. A rule has only one.
    #[serde(default = "count")]
    #[schema(default = "count")]
    pub agg: String,
    /// A formula over several metrics, such as `(refund + chargeback) / purchase`. Use instead of
    /// `metric`, `agg` and `per`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    pub formula: String,
    /// A PromQL expression, used instead of all other fields. It is evaluated at the end of each
    /// minute, and its labels identify the groups. Without `when`, the rule fires for every series
    /// that the expression returns, as in Prometheus.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    pub promql: String,
    /// Funnel steps in the syntax of `/v1/funnel`, such as `signup_started,signup_completed`. Use
    /// instead of `metric`, `agg`, `per`, `formula` and `promql`. The value is the conversion rate
    /// of the people who entered the funnel within `over` (one day by default).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    pub funnel: String,
    /// How long people have to complete the `funnel`. Defaults to one hour. A person is evaluated
    /// only after this time has passed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = String, required = false, nullable = false, example = "1h")]
    pub window: Option<Span>,
    /// Name of the value in notifications. Defaults to the metric or the formula.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    pub name: String,
    /// The lookback window over which the value is computed each minute, from `1m` to `1d`.
    /// Conditions such as `dropped > 20% hour` define their own window.
    #[serde(default = "five_minutes")]
    #[schema(value_type = String, default = "5m")]
    pub over: Span,
    /// The denominator, if the value is a ratio. For example, `error_occurred` with `per` set to
    /// `page_view` monitors errors per page view.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "page_view")]
    pub per: Option<String>,
    /// Dimensions to group by. Each group is evaluated separately.
    #[serde(default, deserialize_with = "one_or_several", skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub group_by: Vec<String>,
    /// Filters in query syntax, such as `country_code:DE`. They also apply to the metrics in `per`
    /// and `formula`.
    #[serde(default, deserialize_with = "one_or_several", skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub filter: Vec<String>,
    /// IANA time zone for changes and for `unusual`, which compare against the same time of the
    /// week. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "Europe/Berlin")]
    pub tz: Option<String>,
}

const COUNT: &str = "count";

fn count() -> String {
    COUNT.to_owned()
}

pub(super) const fn five_minutes() -> Span {
    Span::minutes(5)
}

/// Deserialises a list of strings, or a single string in its place.
///
/// # Errors
/// The value is neither.
pub fn one_or_several<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a text or a list of texts")]
    enum Texts {
        One(String),
        Several(Vec<String>),
    }
    Ok(match Texts::deserialize(deserializer)? {
        Texts::One(text) => vec![text],
        Texts::Several(texts) => texts,
    })
}

/// The data that a rule observes, in the form of queries.
pub(super) struct WatchedQueries {
    pub query: MetricQuery,
    pub per: Option<MetricQuery>,
    pub expression: Option<String>,
    pub followed: Option<Followed>,
}

impl Watched {
    /// Builds the queries.
    ///
    /// # Errors
    /// 422 naming the field, and what to write instead.
    pub(super) fn asked(&self, condition: Condition) -> Result<WatchedQueries, Problem> {
        let Self { metric, agg, formula, promql, per, group_by, filter, tz, .. } = self;
        if !self.funnel.is_empty() {
            let followed = Some(Followed::of(self, condition)?);
            // These queries are not sent; they only name the two numbers of the share.
            let [query, per] =
                ["*", "*"].map(|metric| MetricQuery::new(metric, Period::Since { from_ms: 0 }));
            return Ok(WatchedQueries { query, per: Some(per), expression: None, followed });
        }
        if self.window.is_some() {
            return Err(bad("window", "`window` is only for a `funnel`; use `over` instead"));
        }
        if !promql.is_empty() {
            return self.expression(condition);
        }
        let question = |what: &str, text: &str, agg: Option<&str>| {
            let asked = json!({
                what: text,
                "agg": agg,
                "group_by": group_by,
                "filter": filter,
                "tz": tz,
                "range": "1h"
            });
            MetricQuery::parse(&QueryParams::from_json(&asked)?)
        };
        if formula.is_empty() {
            let of = |metric: &str| question("metric", metric, Some(agg.as_str()));
            let query = of(metric)?;
            let per = per.as_deref().filter(|per| !per.is_empty()).map(of).transpose()?;
            if [Some(&query), per.as_ref()]
                .into_iter()
                .flatten()
                .any(|query| query.metric.contains(" / "))
            {
                let detail = "`metric` is the name of one metric: for a share use `per`, as in \
                              `metric = \"error_occurred\", per = \"page_view\"`, and for other \
                              combinations `formula`";
                return Err(bad("metric", detail));
            }
            return Ok(WatchedQueries { query, per, expression: None, followed: None });
        }
        let others = [
            ("metric", !metric.is_empty()),
            ("per", per.is_some()),
            ("agg", ![COUNT, ""].contains(&agg.as_str())),
        ];
        if let Some((field, _)) = others.into_iter().find(|(_, is_said)| *is_said) {
            let detail = format!(
                "a `formula` contains the metrics and their aggregates, as in `users(a) / \
                 users(b)`: leave out `{field}`"
            );
            return Err(bad(field, detail));
        }
        let query = question("formula", formula, None)?;
        if matches!(condition, Condition::Compare { .. })
            && query.formula.as_ref().is_some_and(|formula| formula.is_share())
        {
            // Treat a formula that is a plain ratio of counts as a share, because shares have the
            // best confidence interval.
            let figures = query.figures();
            if let [part, whole] = figures.as_slice()
                && figures
                    .iter()
                    .flat_map(|figure| &figure.aggregates)
                    .all(|aggregate| aggregate.has_zero() && *aggregate != Aggregate::Sum)
            {
                return Ok(WatchedQueries {
                    query: part.clone(),
                    per: Some(whole.clone()),
                    expression: None,
                    followed: None,
                });
            }
        }
        Ok(WatchedQueries { query, per: None, expression: None, followed: None })
    }

    fn expression(&self, condition: Condition) -> Result<WatchedQueries, Problem> {
        let Self { metric, agg, formula, promql, over, per, group_by, filter, tz, .. } = self;
        let others = [
            ("metric", !metric.is_empty()),
            ("formula", !formula.is_empty()),
            ("agg", ![COUNT, ""].contains(&agg.as_str())),
            ("over", *over != five_minutes()),
            ("per", per.is_some()),
            ("group_by", !group_by.is_empty()),
            ("filter", !filter.is_empty()),
            ("tz", tz.is_some()),
        ];
        if let Some((field, _)) = others.into_iter().find(|(_, is_said)| *is_said) {
            return Err(bad(
                field,
                format!("a PromQL expression replaces all other fields: leave out `{field}`"),
            ));
        }
        if promql.len() > EXPRESSION_BYTES_MAX {
            return Err(bad(
                "promql",
                format!("an expression has at most {EXPRESSION_BYTES_MAX} bytes"),
            )
            .limit(EXPRESSION_BYTES_MAX as u64));
        }
        if !matches!(condition, Condition::Compare { .. } | Condition::Given) {
            let detail = "the value of an expression is compared with a number, such as `> 5`; \
                          without `when`, every series that it returns is an incident";
            return Err(bad("when", detail));
        }
        // This query is not sent.
        let query = MetricQuery::new("*", Period::Since { from_ms: 0 });
        Ok(WatchedQueries { query, per: None, expression: Some(promql.clone()), followed: None })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::{Affected, Rule, Seen, Terms, Verdict};

    fn rule(query: &Value, more: &Value) -> Rule {
        let mut rule = json!({"query": query});
        rule.as_object_mut()
            .into_iter()
            .for_each(|fields| fields.extend(more.as_object().cloned().unwrap_or_default()));
        serde_json::from_value(rule).expect("a rule")
    }

    fn terms(query: Value, when: &str) -> Terms {
        rule(&query, &json!({"when": when})).terms().expect("good terms")
    }

    fn seen(number: f64) -> Seen {
        Seen { value: Some(number), number, ..Seen::default() }
    }

    #[test]
    fn a_formula_is_an_incident_only_if_chance_does_not_explain_it() {
        let terms = terms(json!({"formula": "(refund + chargeback) / purchase"}), "> 2%");
        let judged = |figures: [f64; 3]| terms.judge(&[terms.reckoned(&figures.map(seen))]);
        let verdicts = [[1.0, 0.0, 3.0], [60.0, 40.0, 1_000.0], [5.0, 5.0, 1_000.0], [0.0; 3]]
            .map(|figures| judged(figures).verdict);
        assert_eq!(verdicts, [Verdict::Between, Verdict::Holds, Verdict::Well, Verdict::NotJudged]);
        let affected =
            Affected { value: judged([60.0, 40.0, 1_000.0]).value, ..Affected::default() };
        assert_eq!(terms.says(&affected), "(refund + chargeback) / purchase is 10%");
    }

    #[test]
    fn a_formula_for_a_share_is_judged_like_a_share() {
        let (written, share) = (
            terms(json!({"formula": "error / view"}), "> 2%"),
            terms(json!({"metric": "error", "per": "view"}), "> 2%"),
        );
        for figures in [[1.0, 3.0], [30.0, 1_000.0], [21.0, 1_000.0]] {
            assert_eq!(
                written.judge(&figures.map(seen)),
                share.judge(&figures.map(seen)),
                "{figures:?}"
            );
        }
        // A change is not a share, even if its formula is one.
        assert!(terms(json!({"formula": "error / view"}), "rose > 50% day").per.is_none());
    }

    #[test]
    fn an_expression_is_an_incident_if_it_returns_a_series() {
        let verdicts = |terms: &Terms| {
            let (nothing, no_number) = (Seen::default(), Seen { number: 1.0, ..Seen::default() });
            [nothing, no_number, seen(3.0), seen(7.0)].map(|seen| terms.judge(&[seen]).verdict)
        };
        let said = terms(json!({"promql": "sum by (plan) (increase(refund[5m])) > 5"}), "");
        assert_eq!(
            verdicts(&said),
            [Verdict::Well, Verdict::NotJudged, Verdict::Holds, Verdict::Holds]
        );
        let compared = terms(json!({"promql": "sum(refund)", "name": "refunds"}), "> 5");
        assert_eq!(
            verdicts(&compared),
            [Verdict::Well, Verdict::NotJudged, Verdict::Well, Verdict::Holds]
        );
        assert_eq!(
            compared.says(&Affected { value: Some(7.0), ..Affected::default() }),
            "refunds is 7"
        );
    }

    #[test]
    fn settings_that_a_formula_or_an_expression_contains_are_not_repeated() {
        let over = |when: &str| json!({"when": when});
        for (query, more, field, hint) in [
            (json!({"formula": "a / b", "metric": "a"}), over("> 1"), "metric", "leave out"),
            (json!({"formula": "a / b", "agg": "users"}), over("> 1"), "agg", "users(a)"),
            (json!({"formula": "a /"}), over("> 1"), "formula", "ends"),
            (json!({"formula": "(a + b) / c"}), over("absent"), "when", "one metric"),
            (json!({"promql": "sum(a)", "group_by": "plan"}), over("> 1"), "group_by", "replaces"),
            (json!({"promql": "sum(a)", "over": "1h"}), over("> 1"), "over", "replaces"),
            (json!({"promql": "sum(a)"}), over("dropped > 20% day"), "when", "compared"),
            (
                json!({"promql": "sum(a)"}),
                json!({"when": "> 1", "min_events": 5}),
                "min_events",
                "leave out",
            ),
            (json!({"promql": "sum(a)"}), json!({"clear": "1"}), "clear", "leave out"),
            (json!({}), over("> 1"), "metric", "missing"),
        ] {
            let problem = rule(&query, &more).terms().expect_err(&query.to_string());
            assert!(
                problem.field.as_deref() == Some(field) && problem.detail.contains(hint),
                "{query}: {problem:?}"
            );
        }
    }
}
