//! The content of a notification, independent of its channel.

use serde::{Deserialize, Serialize};

use super::condition::{Condition, Finding};
use super::rule::{Rule, Severity};
use super::standing::{Affected, Incident, Kind};
use super::{Terms, named};

/// Maximum number of groups that a message names. The others are only counted.
const NAMED_MAX: usize = 10;

/// A message for any channel. It contains everything that is needed to send it later.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Message {
    pub kind: Kind,
    pub tenant: String,
    pub rule: String,
    /// The condition as written in the rule.
    pub when: String,
    pub severity: Severity,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub runbook: String,
    /// Time of the message, UTC milliseconds.
    pub at_ms: i64,
    pub incident: Incident,
    /// A sentence for each group of the incident, with its worst value.
    pub says: Vec<String>,
}

impl Message {
    /// Creates a message. `says` returns the sentence that describes an affected group.
    pub fn new(
        kind: Kind,
        (tenant, name): (&str, &str),
        rule: &Rule,
        says: impl Fn(&Affected) -> String,
        mut incident: Incident,
        at_ms: i64,
    ) -> Self {
        let hidden = incident.groups.len().saturating_sub(NAMED_MAX);
        // The groups that are still affected come first, and in the end those that were reported.
        incident.groups.sort_by_key(|affected| match kind {
            Kind::Over => affected.is_untold,
            _ => affected.to_ms.is_some(),
        });
        incident.groups.truncate(NAMED_MAX);
        incident.more += hidden as u32;
        // The cause is only shown in the dashboard.
        incident.cause = None;
        let says = match &incident.unknown {
            Some(why) => vec![format!("it cannot be judged: {why}")],
            None => incident.groups.iter().map(says).filter(|said| !said.is_empty()).collect(),
        };
        Self {
            kind,
            tenant: tenant.to_owned(),
            rule: name.to_owned(),
            when: rule.condition_text().to_owned(),
            severity: rule.severity,
            description: rule.description.clone(),
            runbook: rule.runbook.clone(),
            at_ms,
            says,
            incident,
        }
    }

    /// The message with the severity that a channel was last told. Receivers find the alert that
    /// has ended by its labels, even if the rule has changed or is gone.
    #[must_use]
    pub fn for_channel(&self, channel: &str) -> Self {
        let told = self.incident.told.as_ref().and_then(|told| told.severities.get(channel));
        Self { severity: told.copied().unwrap_or(self.severity), ..self.clone() }
    }

    /// A test message for a channel.
    pub fn test(tenant: &str, channel: &str, at_ms: i64) -> Self {
        Self {
            kind: Kind::Test,
            tenant: tenant.to_owned(),
            rule: "test".to_owned(),
            when: String::new(),
            severity: Severity::Info,
            description: format!(
                "This is what an alert looks like in `{channel}`. Nothing is wrong."
            ),
            runbook: String::new(),
            at_ms,
            incident: Incident {
                id: format!("test-{at_ms}"),
                from_ms: at_ms,
                ..Incident::default()
            },
            says: Vec::new(),
        }
    }

    /// Id of the message for a channel. It is the same for every attempt to send it.
    pub fn id(&self, channel: &str) -> String {
        let number = self.incident.told.as_ref().map_or(0, |told| told.messages);
        format!("{}-{number}-{channel}", self.incident.id)
    }

    /// The sequence number of a message with this id. `None` if the id is from another incident or
    /// channel.
    pub fn number(id: &str, incident: &str, channel: &str) -> Option<u32> {
        let (number, to) = id.strip_prefix(incident)?.strip_prefix('-')?.split_once('-')?;
        number.parse().ok().filter(|_| to == channel)
    }

    /// The id of the first message about the same incident.
    pub fn first_id(&self, channel: &str) -> String {
        format!("{}-1-{channel}", self.incident.id)
    }

    pub fn is_over(&self) -> bool {
        self.kind == Kind::Over
    }

    /// A title of one line.
    pub fn title(&self) -> String {
        let first = self.says.first().map_or("a group that cannot be named", String::as_str);
        match self.kind {
            Kind::Begun if self.incident.group_count() <= 1 => format!("{}: {first}", self.rule),
            Kind::Begun => {
                format!("{}: {first}, and {} more", self.rule, self.incident.group_count() - 1)
            }
            Kind::More => {
                format!("{}: {} are affected by now", self.rule, self.incident.group_count())
            }
            Kind::Again => format!("{} still lasts: {first}", self.rule),
            Kind::Over => format!("{} is over", self.rule),
            Kind::Test => "A test message from Tallymesh".to_owned(),
        }
    }
}

/// Rounds to four significant digits. Integers are unchanged.
fn figure(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() < 1e15 {
        return format!("{number:.0}");
    }
    let digits = if number.abs() >= 100.0 {
        1
    } else if number.abs() >= 1.0 {
        2
    } else {
        4
    };
    let text = format!("{number:.digits$}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

impl Rule {
    /// Describes an affected group. Empty if the rule is invalid.
    pub fn says(&self, affected: &Affected) -> String {
        match (self.fleet_terms(), self.terms()) {
            (Ok(Some(terms)), _) => {
                let said = terms.says(affected.value.unwrap_or_default());
                if affected.group.is_empty() {
                    said
                } else {
                    format!("{}: {said}", named(&affected.group))
                }
            }
            (_, Ok(terms)) => terms.says(affected),
            _ => String::new(),
        }
    }
}

impl Terms {
    /// Describes an affected group in one sentence, such as `country_code = DE: error_occurred is
    /// 3.1% of page_view`.
    pub fn says(&self, affected: &Affected) -> String {
        let said = self.says_of(affected.value, affected.expected);
        if affected.group.is_empty() { said } else { format!("{}: {said}", named(&affected.group)) }
    }

    fn says_of(&self, value: Option<f64>, expected: Option<f64>) -> String {
        let metric = &self.query.metric;
        let label = self.query.aggregates.first().map_or("count", |aggregate| aggregate.label());
        let what = match &self.called {
            Some(called) => called.clone(),
            None if label == "count" => metric.clone(),
            None => format!("{label} of {metric}"),
        };
        let Some(value) = value else { return format!("{what} has no value") };
        match (self.condition, &self.per, expected) {
            (Condition::Absent, ..) => format!("no {metric} events any more"),
            (_, Some(per), _) if self.called.is_none() => {
                format!("{what} is {}% of {}", figure(value * 100.0), per.metric)
            }
            (_, None, Some(expected))
                if expected.round() != 0.0 || (self.query.formula.is_some() && expected != 0.0) =>
            {
                let off = (value / expected - 1.0) * 100.0;
                let way = if off < 0.0 { "less" } else { "more" };
                let expected =
                    if self.query.formula.is_some() { expected } else { expected.round() };
                format!(
                    "{what} is {}, {:.0}% {way} than the expected {}",
                    figure(value),
                    off.abs(),
                    figure(expected)
                )
            }
            _ if self.is_percentage => format!("{what} is {}%", figure(value * 100.0)),
            _ => format!("{what} is {}", figure(value)),
        }
    }

    /// Whether a finding is worse than the worst one so far.
    pub fn is_further_off(&self, finding: Finding, so_far: Finding) -> bool {
        let off = |value: Option<f64>, expected: Option<f64>| match (value, expected) {
            (Some(value), Some(expected)) if expected != 0.0 => {
                Some((value / expected - 1.0).abs())
            }
            (Some(value), _) if self.is_about_less() => Some(-value),
            (value, _) => value,
        };
        off(finding.value, finding.expected) > off(so_far.value, so_far.expected)
    }
}
