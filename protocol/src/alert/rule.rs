//! An alert rule as people write it (`Rule`), and how it is checked and parsed into `Terms`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::condition::{Condition, number, unusual};
use super::span::Span;
use super::watched::funnel::Followed;
use super::watched::{Watched, WatchedQueries, five_minutes, one_or_several};
use super::{Terms, bad};
use crate::error::Problem;
use crate::query::request::{Aggregate, MetricQuery};
use crate::time::{DAY_MS, MINUTE_MS};

/// Maximum for `over`, `for` and `keep`, in milliseconds. Evaluating each minute reads that much
/// data.
const STRETCH_MS_MAX: i64 = DAY_MS;
/// Minimum interval between two messages about the same incident.
const REPEAT_MS_MIN: i64 = 5 * MINUTE_MS;
/// Maximum length of each free-text field of a rule, in bytes.
const TEXT_BYTES_MAX: usize = 2_000;
/// Minutes that cannot be judged do not count for `for` and `keep`. If there may be any, the number
/// of minutes to read is multiplied by this factor, but grows by at most
/// `WARM_UP_MORE_MINUTES_MAX`.
const WARM_UP_TIMES: u32 = 4;
const WARM_UP_MORE_MINUTES_MAX: u32 = 240;
/// Maximum number of channels of a rule.
const CHANNELS_MAX: usize = 10;

/// Severity of the rule's incidents. It is passed on to the channels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Critical,
    Error,
    #[default]
    Warning,
    Info,
}

impl Severity {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Info => "info",
        }
    }
}

/// What to do when a rule's value cannot be determined, for example because a shard does not
/// respond. `keep`: keep the current state. `alert`: open an incident once the value has been
/// unknown for the `for` duration, and for at least five minutes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = AlertUnknown)]
pub enum Unknown {
    /// The state stays as it was, and the rule reports why.
    #[default]
    Keep,
    /// An incident begins once the numbers have been unknown for as long as `for` says, and for at
    /// least five minutes.
    Alert,
}

/// An alert rule: what it monitors, when it fires, and which channels it notifies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = AlertRule)]
pub struct Rule {
    /// What the rule monitors. Omitted if the rule has `fleet`.
    #[serde(default)]
    #[schema(required = false)]
    pub query: Watched,
    /// The condition that triggers an incident: `> 100`, `< 2%`, `dropped > 20% hour` (also with
    /// `rose` or `changed`, and `day` or `week`), `unusual` or `absent`. Optional with `promql`, in
    /// which case the rule fires for every series that the expression returns.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = false, example = "dropped > 20% hour")]
    pub when: String,
    /// A condition on the cluster itself, used instead of `query` and `when`: `disk_free < 10%`,
    /// `shards_without_majority > 0`, `nodes_down > 0`, `lag > 1000`, `certificate < 14d` or
    /// `clock_off > 1s`. Requires a key that can administer the cluster.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    pub fleet: String,
    /// How long the condition must hold continuously before an incident is opened. At most `1d`.
    #[serde(default, rename = "for", skip_serializing_if = "Span::is_zero")]
    #[schema(value_type = String, required = false, default = "0s")]
    pub lasts: Span,
    /// Threshold at which an incident is resolved, such as `1%`. Defaults to the threshold in
    /// `when`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    pub clear: String,
    /// How long the value must be back to normal before the incident is resolved. At most `1d`.
    #[serde(default = "five_minutes")]
    #[schema(value_type = String, default = "5m")]
    pub keep: Span,
    /// Minimum number of events required to evaluate the rule. If the rule has `per`, this applies
    /// to the events of that metric. With fewer events, the state does not change.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[schema(required = false)]
    pub min_events: u64,
    /// What to do when the value cannot be determined: keep the current state (`keep`) or open an
    /// incident (`alert`).
    #[serde(default, skip_serializing_if = "is_kept")]
    #[schema(required = false)]
    pub unknown: Unknown,
    /// Severity of the rule's incidents. It is passed on to the channels.
    #[serde(default)]
    #[schema(required = false)]
    pub severity: Severity,
    /// Names of the channels to notify, at most 10.
    #[serde(default, deserialize_with = "one_or_several", skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub to: Vec<String>,
    /// Interval between repeat notifications while the incident is open. At least `5m`. If omitted,
    /// channels are notified once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = String, required = false, nullable = false, example = "4h")]
    pub repeat: Option<Span>,
    /// Text to include in notifications, such as what the incident means.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    pub description: String,
    /// URL of a runbook to include in notifications.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    pub runbook: String,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

fn is_kept(unknown: &Unknown) -> bool {
    *unknown == Unknown::Keep
}

/// Maximum length of the name of a formula or expression, in characters.
const CALLED_CHARS_MAX: usize = 80;

impl Rule {
    /// Parses the rule.
    ///
    /// # Errors
    /// 422 naming the field, and what to write instead.
    pub fn terms(&self) -> Result<Terms, Problem> {
        let condition = self.condition()?;
        let WatchedQueries { query, per, expression, followed } = self.query.asked(condition)?;
        let [aggregate] = query.aggregates.as_slice() else {
            return Err(bad(
                "agg",
                "a rule has one aggregate: create another rule for each further one",
            ));
        };
        if query.figures().iter().any(MetricQuery::counts_people) {
            return Err(bad(
                "agg",
                "rules cannot use `people`, which is not counted as events arrive: use `users`",
            ));
        }
        let is_one_metric = query.formula.is_none() && expression.is_none();
        let is_count = is_one_metric
            && matches!(
                aggregate,
                Aggregate::Count
                    | Aggregate::Events
                    | Aggregate::Users
                    | Aggregate::Unique
                    | Aggregate::Sessions
            );
        let is_total = expression.is_none()
            && query
                .figures()
                .iter()
                .flat_map(|figure| &figure.aggregates)
                .all(Aggregate::has_zero);
        if per.is_some() && !is_total {
            let detail = format!(
                "`{}` cannot be a share: with `per`, use count, events, users, sessions or sum",
                self.query.agg
            );
            return Err(bad("agg", detail));
        }
        if per.is_some() && !matches!(condition, Condition::Compare { .. }) {
            return Err(bad(
                "per",
                "a share is compared with a number, such as `> 2%`: leave out `per`, or write \
                 such a condition",
            ));
        }
        let is_percentage =
            matches!(condition, Condition::Compare { .. }) && self.when.contains('%');
        if is_percentage && per.is_none() && is_one_metric {
            return Err(bad(
                "when",
                "a percentage needs a denominator: add `per`, such as `per = \"page_view\"`",
            ));
        }
        if query.formula.is_some()
            && matches!(condition, Condition::Absent | Condition::Unusual { .. })
        {
            let detail = "that is about the events of one metric; a formula is compared, as in `< \
                          2`, `> 5%` or `dropped > 20% day`";
            return Err(bad("when", detail));
        }
        if expression.is_some() && self.min_events > 0 {
            return Err(bad(
                "min_events",
                "the number of events behind an expression is not known: leave out `min_events`",
            ));
        }
        self.check_unusual(condition, aggregate)?;
        let over = followed.as_ref().map_or(self.query.over, |followed| followed.over);
        for (name, span, least_ms) in
            [("over", over, MINUTE_MS), ("for", self.lasts, 0), ("keep", self.keep, 0)]
        {
            if !(least_ms..=STRETCH_MS_MAX).contains(&span.ms()) {
                return Err(bad(
                    name,
                    format!(
                        "`{name}` is {span}; choose {} to 1d",
                        if least_ms == 0 { "0s" } else { "1m" }
                    ),
                ));
            }
        }
        if self.repeat.is_some_and(|repeat| repeat.ms() < REPEAT_MS_MIN) {
            return Err(bad("repeat", "notifications can be repeated every 5m or less often"));
        }
        if self.to.len() > CHANNELS_MAX {
            return Err(bad("to", format!("a rule has at most {CHANNELS_MAX} channels"))
                .limit(CHANNELS_MAX as u64));
        }
        for (name, text) in [
            ("name", &self.query.name),
            ("description", &self.description),
            ("runbook", &self.runbook),
        ] {
            if text.len() > TEXT_BYTES_MAX {
                return Err(bad(
                    name,
                    format!(
                        "`{name}` has {} bytes, and at most {TEXT_BYTES_MAX} are allowed",
                        text.len()
                    ),
                ));
            }
        }
        if !self.runbook.is_empty()
            && !["http://", "https://"].iter().any(|scheme| self.runbook.starts_with(scheme))
        {
            return Err(bad(
                "runbook",
                "`runbook` must be a web address, such as https://wiki.example.com/checkout",
            ));
        }
        let minutes = |span: Span| u32::try_from(span.in_minutes()).unwrap_or(u32::MAX).max(1);
        let own_name = Some(self.query.name.trim()).filter(|name| !name.is_empty());
        let steps = followed.as_ref().map(Followed::called);
        let text = expression
            .as_deref()
            .or(query.formula.as_ref().map(|formula| formula.text.as_str()))
            .or(steps.as_deref());
        Ok(Terms {
            called: own_name.or(text).map(|name| name.chars().take(CALLED_CHARS_MAX).collect()),
            is_percentage: is_percentage || per.is_some(),
            clear: self.clear_of(condition)?,
            condition,
            group_by: query.group_by.clone(),
            over_ms: over.in_minutes() * MINUTE_MS,
            min_events: self.min_events as f64,
            is_total,
            is_count,
            lasts_minutes: minutes(self.lasts),
            keep_minutes: minutes(self.keep),
            query,
            per,
            expression,
            followed,
        })
    }

    fn condition(&self) -> Result<Condition, Problem> {
        if !self.query.promql.is_empty() && self.when.trim().is_empty() {
            return Ok(Condition::Given);
        }
        Condition::parse(&self.when).map_err(|problem| bad("when", problem))
    }

    /// The condition as it was written.
    pub fn condition_text(&self) -> &str {
        [&self.fleet, &self.when, &self.query.promql]
            .into_iter()
            .find(|text| !text.is_empty())
            .map_or("", String::as_str)
    }

    /// Names of the metrics that the rule reads. Those in a PromQL expression are not included,
    /// because only a PromQL parser knows them.
    pub fn metrics(&self) -> Vec<String> {
        let Ok(Terms { query, per, expression: None, followed, .. }) = self.terms() else {
            return Vec::new();
        };
        if let Some(followed) = followed {
            return followed.metrics();
        }
        query.figures().into_iter().chain(per).map(|query| query.metric).collect()
    }

    /// Checks the fields that make no sense for `unusual`, which determines its limits itself.
    fn check_unusual(&self, condition: Condition, aggregate: &Aggregate) -> Result<(), Problem> {
        let is_unusual = matches!(condition, Condition::Unusual { .. });
        if !condition.follows_the_clock() && self.query.tz.is_some() {
            return Err(bad(
                "tz",
                "only changes and `unusual` depend on a time zone: leave out `tz`",
            ));
        }
        if is_unusual && !matches!(aggregate, Aggregate::Count | Aggregate::Events) {
            return Err(bad("agg", "`unusual` always counts events: leave out `agg`"));
        }
        if is_unusual && self.query.over.ms() != unusual::BUCKET_MS {
            return Err(bad("over", "`unusual` always uses five minutes: leave out `over`"));
        }
        Ok(())
    }

    fn clear_of(&self, condition: Condition) -> Result<Option<f64>, Problem> {
        if self.clear.is_empty() {
            return Ok(None);
        }
        let clear = number(self.clear.trim()).ok_or_else(|| {
            bad("clear", format!("`{}` is not a number; write for example `1%`", self.clear))
        })?;
        let is_well = match condition {
            Condition::Absent => {
                return Err(bad("clear", "`absent` ends with the next event: leave out `clear`"));
            }
            Condition::Given => {
                return Err(bad(
                    "clear",
                    "without `when`, the expression also decides when an incident ends: leave out \
                     `clear`",
                ));
            }
            Condition::Unusual { .. } => {
                return Err(bad(
                    "clear",
                    "`unusual` ends when the number is usual again: leave out `clear`",
                ));
            }
            Condition::Change { by, .. } => (0.0..=by).contains(&clear),
            Condition::Compare { is, limit } => is.is_well_at(clear, limit),
        };
        if is_well {
            Ok(Some(clear))
        } else {
            Err(bad(
                "clear",
                format!(
                    "an incident cannot end at {}, because one begins there (`{}`)",
                    self.clear, self.when
                ),
            ))
        }
    }
}

impl Terms {
    /// Returns the number of minutes to read before the first one that is evaluated. More are
    /// needed if some minutes may have no verdict, because those do not count towards `for` and
    /// `keep`.
    pub fn warm_up_minutes(&self) -> u32 {
        let counted = self.lasts_minutes.max(self.keep_minutes);
        let is_always_judged = match self.condition {
            Condition::Absent => true,
            Condition::Compare { .. } => {
                self.is_count && self.per.is_none() && self.min_events == 0.0
            }
            Condition::Change { .. } | Condition::Unusual { .. } | Condition::Given => false,
        };
        if is_always_judged {
            counted
        } else {
            counted.saturating_mul(WARM_UP_TIMES).min(counted + WARM_UP_MORE_MINUTES_MAX)
        }
    }
}
