//! Rules about the cluster itself: a condition on what its nodes report, such as `disk_free < 10%`.

use std::fmt;

use super::condition::number;
use super::rule::Rule;
use super::span::Span;
use crate::error::{ErrorCode, Problem, nearest};

/// A quantity that nodes report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fact {
    /// Free share of the node's disk.
    DiskFree,
    /// Difference between the node's clock and those of the others, in seconds.
    ClockOff,
    /// Number of log entries that the most outdated replica has not applied yet.
    Lag,
    /// Time until the first of the node's certificates expires, in seconds.
    Certificate,
    /// Number of unreachable nodes.
    NodesDown,
    /// Number of shards without a majority. They accept no events and answer no queries.
    ShardsWithoutMajority,
}

impl Fact {
    const ALL: [Self; 6] = [
        Self::DiskFree,
        Self::ClockOff,
        Self::Lag,
        Self::Certificate,
        Self::NodesDown,
        Self::ShardsWithoutMajority,
    ];

    const fn as_str(self) -> &'static str {
        match self {
            Self::DiskFree => "disk_free",
            Self::ClockOff => "clock_off",
            Self::Lag => "lag",
            Self::Certificate => "certificate",
            Self::NodesDown => "nodes_down",
            Self::ShardsWithoutMajority => "shards_without_majority",
        }
    }

    /// Whether each node has its own value, or there is one for the whole cluster.
    pub const fn is_of_node(self) -> bool {
        !matches!(self, Self::NodesDown | Self::ShardsWithoutMajority)
    }

    fn read(self, text: &str) -> Option<f64> {
        match self {
            Self::ClockOff | Self::Certificate => {
                text.parse::<Span>().ok().map(|span| span.ms() as f64 / 1e3)
            }
            Self::DiskFree | Self::Lag | Self::NodesDown | Self::ShardsWithoutMajority => {
                number(text)
            }
        }
    }

    fn written(self, value: f64) -> String {
        match self {
            Self::DiskFree => format!("{:.1}%", value * 100.0),
            Self::Certificate => format!("{:.0} days", value / 86_400.0),
            Self::ClockOff => format!("{value:.1} s"),
            Self::Lag | Self::NodesDown | Self::ShardsWithoutMajority => format!("{value:.0}"),
        }
    }
}

impl fmt::Display for Fact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A parsed rule about the cluster itself.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FleetTerms {
    pub fact: Fact,
    is_above: bool,
    limit: f64,
    pub lasts_ms: i64,
    pub keep_ms: i64,
}

impl FleetTerms {
    pub fn holds(&self, value: f64) -> bool {
        if self.is_above { value > self.limit } else { value < self.limit }
    }

    pub fn says(&self, value: f64) -> String {
        format!("{} is {}", self.fact, self.fact.written(value))
    }
}

impl Rule {
    /// Parses the condition. `None` for a rule about events.
    ///
    /// # Errors
    /// 422 with the possible conditions.
    pub fn fleet_terms(&self) -> Result<Option<FleetTerms>, Problem> {
        if self.fleet.is_empty() {
            return Ok(None);
        }
        let bad = |detail: String| Problem::new(ErrorCode::BadParameter, detail).field("fleet");
        let names = || Fact::ALL.into_iter().map(Fact::as_str);
        let asked = [&self.query.metric, &self.query.formula, &self.query.promql, &self.when];
        if asked.into_iter().any(|text| !text.is_empty()) {
            return Err(bad("a rule observes either the cluster or events: leave out `fleet`, \
                            or `query` and `when`"
                .to_owned()));
        }
        let spaced = self.fleet.replace('<', " < ").replace('>', " > ");
        let words: Vec<&str> = spaced.split_whitespace().collect();
        let [name, sign @ ("<" | ">"), limit] = words.as_slice() else {
            return Err(bad(format!(
                "`{}` is not a condition; write for example `disk_free < 10%`, `certificate < \
                 14d` or `nodes_down > 0`",
                self.fleet
            )));
        };
        let fact = Fact::ALL.into_iter().find(|fact| fact.as_str() == *name).ok_or_else(|| {
            let detail = format!(
                "nodes do not report `{name}`; there are {}",
                names().collect::<Vec<_>>().join(", ")
            );
            bad(detail).did_you_mean(nearest(name, names()))
        })?;
        let limit = fact.read(limit).ok_or_else(|| {
            bad(format!(
                "`{limit}` is not a valid limit for `{name}`; write for example 10%, 1000 or 14d"
            ))
        })?;
        let (lasts_ms, keep_ms) = (self.lasts.ms(), self.keep.ms());
        Ok(Some(FleetTerms { fact, is_above: *sign == ">", limit, lasts_ms, keep_ms }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(fleet: &str) -> Result<FleetTerms, Problem> {
        Rule { fleet: fleet.to_owned(), ..Rule::default() }
            .fleet_terms()
            .map(|terms| terms.expect("about the fleet"))
    }

    #[test]
    fn conditions_on_nodes_are_parsed_with_their_units() {
        let disk = terms("disk_free < 10%").expect("good");
        assert!(disk.holds(0.09) && !disk.holds(0.1) && disk.says(0.091) == "disk_free is 9.1%");
        let certificate = terms("certificate<14d").expect("good");
        assert!(
            certificate.holds(13.0 * 86_400.0)
                && certificate.says(86_400.0) == "certificate is 1 days"
        );
        for (bad, hint) in [
            ("disk < 10%", "disk_free"),
            ("disk_free", "nodes_down"),
            ("lag > many", "1000"),
            ("certificate < 10%", "14d"),
        ] {
            let problem = terms(bad).expect_err(bad);
            assert!(problem.detail.contains(hint), "{problem:?}");
        }
        assert_eq!(Rule::default().fleet_terms(), Ok(None));
    }
}
