//! Converts `[retention]` to and from the settings that a cluster has agreed on.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use tallymesh_cluster::meta::MetaState;
use tallymesh_protocol::retention::{self, FOREVER, OwnTimes, Times};
use tallymesh_protocol::shard_settings::{JourneySettings, ShardSettings};
use tallymesh_storage::raw::own_rows_kept_ms;

use crate::ConfigError;
use crate::units::{Keep, Period};

/// Maximum number of metrics or tenants with a retention of their own. Every query consults this
/// list.
const EXCEPTIONS_MAX: usize = 1_000;
/// Maximum number of shortened retentions that are described.
const SHORTENED_MAX: usize = 100;
const RAW_MIN: Keep = Keep::For(Period::hours(1));

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Retention {
    /// Retention of raw events, measured from their arrival. The other retentions are measured from
    /// the event's time.
    pub raw: Keep,
    /// Retention of the rows for funnels, sessions, retention and paths.
    pub journeys: Keep,
    pub minute: Keep,
    pub hour: Keep,
    pub day: Keep,
    /// Exceptions for single metrics, by name.
    pub metrics: BTreeMap<String, RetentionException>,
    /// Exceptions for all data of a tenant.
    pub tenants: BTreeMap<String, RetentionException>,
}

/// An exception to `[retention]`. Omitted values fall back to the general settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RetentionException {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raw: Option<Keep>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub minute: Option<Keep>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hour: Option<Keep>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub day: Option<Keep>,
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            raw: Keep::For(Period::days(30)),
            journeys: Keep::For(Period::days(400)),
            minute: Keep::For(Period::days(2 * 365)),
            hour: Keep::For(Period::days(7 * 365)),
            day: Keep::For(Period::days(7 * 365)),
            metrics: BTreeMap::new(),
            tenants: BTreeMap::new(),
        }
    }
}

impl Retention {
    /// Checks a `raw` that is about to take effect. Clusters that already have it keep working.
    ///
    /// # Errors
    /// It is `1m` to `59m`, which was probably meant as months. A time such as `40s` is no slip.
    pub fn check_new_raw(&self) -> Result<(), ConfigError> {
        if self.raw >= RAW_MIN || !self.raw.to_string().ends_with('m') {
            return Ok(());
        }
        let problem = format!(
            "is {} (`m` means minutes; write months as days, such as 180d); choose at least \
             {RAW_MIN}, or 0s to keep none",
            self.raw.in_words()
        );
        Err(ConfigError::Invalid { key: "retention.raw", problem })
    }

    /// Describes what is kept for a shorter time than `before`, such as "raw events of the metric
    /// `buy` are kept for 30 days instead of 1 year". That includes exceptions that were left out,
    /// and journey rows that an exception limits once the general `raw` is raised above it.
    pub fn shortened_since(&self, before: &Self) -> Vec<String> {
        let told = |what: &str, (before, after): (u64, u64)| {
            let (from, to) = (keep(before).in_words(), keep(after).in_words());
            (after < before).then(|| format!("{what} are kept for {to} instead of {from}"))
        };
        let (old, new) = (to_cluster(before), to_cluster(self));
        let changes = |tenant: &str, metric: &str| {
            let rows = [(before, &old), (self, &new)].map(|(config, own)| {
                own_rows_kept_ms(own, tenant, metric).unwrap_or(FOREVER).min(ms(config.journeys))
            });
            let (old, new) = (old.of(tenant, metric), new.of(tenant, metric));
            [
                (old.raw, new.raw),
                (old.minute, new.minute),
                (old.hour, new.hour),
                (old.day, new.day),
                (rows[0], rows[1]),
            ]
        };
        let kinds =
            ["raw events", "counts by minute", "counts by hour", "counts by day", "journey rows"];
        let general = changes("", "");
        let mut lines =
            Vec::from_iter(kinds.iter().zip(general).filter_map(|(of, ms)| told(of, ms)));
        let tenants = BTreeSet::from_iter(old.tenants.keys().chain(new.tenants.keys()));
        let metrics = BTreeSet::from_iter(old.metrics.keys().chain(new.metrics.keys()));
        let mut add =
            |whose: fmt::Arguments<'_>, own: [(u64, u64); 5], wider: &[[(u64, u64); 5]]| {
                for at in (0..kinds.len()).filter(|at| wider.iter().all(|of| of[*at] != own[*at])) {
                    if lines.len() < SHORTENED_MAX {
                        lines.extend(told(&format!("{} of {whose}", kinds[at]), own[at]));
                    }
                }
            };
        for metric in &metrics {
            add(format_args!("the metric `{metric}`"), changes("", metric), &[general]);
        }
        for tenant in &tenants {
            let of_tenant = changes(tenant, "");
            add(format_args!("the tenant `{tenant}`"), of_tenant, &[general]);
            for metric in &metrics {
                let (own, mut wider) = (changes(tenant, metric), [of_tenant, changes("", metric)]);
                if new.of(tenant, metric).raw > new.of(tenant, "").raw {
                    // The metric looks exempt from the line about its tenant's rows, but is not.
                    let rows = kinds.len() - 1;
                    wider[0][rows] = general[rows];
                }
                add(format_args!("the metric `{metric}` in `{tenant}`"), own, &wider);
            }
        }
        lines
    }
}

fn ms(keep: Keep) -> u64 {
    keep.as_ms().unwrap_or(FOREVER)
}

fn keep(kept_ms: u64) -> Keep {
    if kept_ms == FOREVER { Keep::Forever } else { Keep::For(Period::ms(kept_ms)) }
}

pub fn to_cluster(config: &Retention) -> retention::OwnRetention {
    let of = |(name, own): (&String, &RetentionException)| {
        let RetentionException { raw, minute, hour, day } = *own;
        (
            name.clone(),
            OwnTimes {
                raw: raw.map(ms),
                minute: minute.map(ms),
                hour: hour.map(ms),
                day: day.map(ms),
            },
        )
    };
    retention::OwnRetention {
        others: Times {
            raw: ms(config.raw),
            minute: ms(config.minute),
            hour: ms(config.hour),
            day: ms(config.day),
        },
        metrics: config.metrics.iter().map(of).collect(),
        tenants: config.tenants.iter().map(of).collect(),
    }
}

/// How shards store journey rows; `None` if they store none.
pub fn journeys(config: &Retention) -> Option<JourneySettings> {
    let kept_ms = config.journeys.as_ms();
    (kept_ms != Some(0)).then_some(JourneySettings { kept_ms, generation: 0 })
}

/// Returns the cluster's agreed retention as a `[retention]` section.
pub fn from_cluster(state: &MetaState) -> Retention {
    let retention::OwnRetention { others, metrics, tenants } = state.own_retention();
    let journeys_ms = state.settings.as_ref().map_or(Some(0), ShardSettings::retention_journeys_ms);
    let of = |(name, own): (String, OwnTimes)| {
        let OwnTimes { raw, minute, hour, day } = own;
        (
            name,
            RetentionException {
                raw: raw.map(keep),
                minute: minute.map(keep),
                hour: hour.map(keep),
                day: day.map(keep),
            },
        )
    };
    Retention {
        raw: keep(others.raw),
        journeys: keep(journeys_ms.unwrap_or(FOREVER)),
        minute: keep(others.minute),
        hour: keep(others.hour),
        day: keep(others.day),
        metrics: metrics.into_iter().map(of).collect(),
        tenants: tenants.into_iter().map(of).collect(),
    }
}

/// Validates the `[retention]` section.
///
/// # Errors
/// A value is too short, or finer windows would be kept longer than coarser ones.
pub fn check(config: &Retention) -> Result<(), ConfigError> {
    let invalid = |key: &'static str, problem: String| Err(ConfigError::Invalid { key, problem });
    check_order(
        "retention.minute",
        "retention.hour",
        "retention.minute",
        config.minute,
        config.hour,
    )?;
    check_order("retention.hour", "retention.day", "retention.hour", config.hour, config.day)?;
    if config.minute < Keep::For(Period::hours(1)) {
        return invalid("retention.minute", format!("is {}; choose at least 1h", config.minute));
    }
    if journeys(config).is_some() && config.journeys < Keep::For(Period::days(1)) {
        let problem = format!("is {}; choose at least 1d, or 0s to keep none", config.journeys);
        return invalid("retention.journeys", problem);
    }
    for (key, own) in
        [("retention.metrics", &config.metrics), ("retention.tenants", &config.tenants)]
    {
        if own.len() > EXCEPTIONS_MAX {
            return invalid(
                key,
                format!("has {} entries; at most {EXCEPTIONS_MAX} are allowed", own.len()),
            );
        }
        check_exceptions(key, own)?;
    }
    Ok(())
}

fn check_order(
    key: &'static str,
    coarser: &str,
    name: &str,
    finer_kept: Keep,
    coarser_kept: Keep,
) -> Result<(), ConfigError> {
    if finer_kept <= coarser_kept {
        return Ok(());
    }
    let problem = if key == name {
        format!("({finer_kept}) must not be longer than {coarser} ({coarser_kept})")
    } else {
        format!(
            "keeps finer windows of `{name}` for longer ({finer_kept}) than {coarser} \
             ({coarser_kept})"
        )
    };
    Err(ConfigError::Invalid { key, problem })
}

fn check_exceptions(
    key: &'static str,
    all: &BTreeMap<String, RetentionException>,
) -> Result<(), ConfigError> {
    for (name, own) in all {
        let shown: String = name.chars().take(100).collect();
        let pairs = [
            (own.minute, own.hour, "hours"),
            (own.hour, own.day, "days"),
            (own.minute, own.day, "days"),
        ];
        for (finer, coarser, what) in pairs {
            if let (Some(finer), Some(coarser)) = (finer, coarser) {
                check_order(key, what, &shown, finer, coarser)?;
            }
        }
        let least = [own.minute, own.hour, own.day, own.raw].into_iter().flatten().min();
        let problem = match least {
            None => format!(
                "has an empty entry for `{shown}`; write for example {{ minute = \"7d\", raw = \
                 \"1d\" }}"
            ),
            Some(least) if least < RAW_MIN => {
                format!(
                    "keeps something of `{shown}` for {least}; choose at least 1h (`retention.raw \
                     = \"0s\"` keeps no raw events at all)"
                )
            }
            Some(_) => continue,
        };
        return Err(ConfigError::Invalid { key, problem });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::Config;

    #[test]
    fn a_metric_that_falls_back_to_its_tenant_is_kept_for_less_time() {
        let of = |text: &str| toml::from_str::<super::Retention>(text).expect("valid");
        let tenants = r#"tenants = { trial = { day = "3y" } }"#;
        let before = of(&format!("{tenants}\nmetrics = {{ buy = {{ day = \"7y\" }} }}"));
        let told = |grain| {
            format!(
                "counts by {grain} of the metric `buy` in `trial` are kept for 3 years instead of \
                 7 years"
            )
        };
        assert_eq!(of(tenants).shortened_since(&before), ["hour", "day"].map(told));
    }

    #[test]
    fn journey_rows_that_an_exception_limits_are_listed() {
        let of = |text: &str| toml::from_str::<super::Retention>(text).expect("valid");
        let adding = |before: &str, added: &str| {
            let mut lines = of(&format!("{before}\n{added}")).shortened_since(&of(before));
            lines.retain(|line| !line.starts_with("raw events"));
            lines
        };
        let told = |whose: &str, days: u32| {
            format!("journey rows{whose} are kept for {days} days instead of 400 days")
        };
        let (buy, trial) = ("metrics.buy.raw = '60d'", "tenants.trial.raw = '29d'");
        assert_eq!(adding(buy, "raw = '90d'"), [told(" of the metric `buy`", 60)]);
        assert_eq!(adding(buy, "raw = '60d'"), [""; 0]);
        assert_eq!(adding(buy, "journeys = '90d'"), [told("", 90)]);
        assert_eq!(adding("", trial), [told(" of the tenant `trial`", 29)]);
        assert_eq!(adding("journeys = '0s'", trial), [""; 0]);
        assert_eq!(
            adding(buy, trial),
            [told(" of the tenant `trial`", 29), told(" of the metric `buy` in `trial`", 29)]
        );
    }

    #[test]
    fn own_times_are_checked_and_raise_what_shards_keep() {
        let set = |text: &str| {
            Config::default()
                .with_shared(&[("retention.metrics".to_owned(), text.to_owned())].into())
        };
        let config =
            set("{ debug = { minute = \"7d\", raw = \"1d\" }, buy = { minute = \"forever\" } }")
                .expect("valid");
        let (shards, intake) = (config.shard_settings(), config.intake_settings());
        assert_eq!((shards.retention_minute_ms, shards.retention_day_ms), (None, None));
        assert_eq!(intake.retention.of("default", "debug").minute, 7 * 86_400_000);
        for (text, says) in [
            (
                "{ debug = { minute = \"9d\", day = \"8d\" } }",
                "finer windows of `debug` for longer (9d) than days (8d)",
            ),
            ("{ debug = { raw = \"0s\" } }", "at least 1h"),
            ("{ debug = {} }", "empty entry for `debug`"),
            ("{ debug = { minutes = \"1d\" } }", "minutes"),
            ("{ debug = \"1d\" }", "1d"),
        ] {
            let message = set(text).expect_err(text).to_string();
            assert!(message.contains(says), "{text}: {message}");
        }
    }
}
