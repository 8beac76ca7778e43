//! Settings that all nodes of a cluster share. The configuration that founds a cluster determines
//! them; after that, only `tallymesh cluster settings` changes them. A node whose configuration
//! differs logs a warning when it starts.

use std::collections::BTreeMap;

use serde::Deserialize;
use tallymesh_actors::Agreed;
use tallymesh_cluster::meta::MetaState;
use tallymesh_cluster::meta::settings::Copies;
use tallymesh_protocol::cardinality::CardinalityBudget;
use tallymesh_protocol::definition::DEFAULT_URL;
use toml::Table;

use super::layers::{assign, default_table, table_of};
use super::sections::retention;
use super::units::{OrAuto, Period};
use super::{Cardinality, Config, ConfigError, HotEvents, Retention, Sampling};

/// The name of each shared setting, and what it means. `cluster.replication` is left out: its valid
/// values depend on which nodes exist, so it is changed separately.
pub const SHARED: [(&str, &str); 18] = [
    (
        "windows.lateness",
        "how long after its end or its last write, whichever is later, a window closes",
    ),
    (
        "dedup.horizon",
        "how long event ids are remembered after arrival; a later repeat counts again",
    ),
    (
        "ingest.future_tolerance",
        "how far in the future an event's time may be, by the cluster's clock",
    ),
    (
        "retention.minute",
        "how long counts by minute are kept, by event time; a longer time brings back nothing \
         that was deleted",
    ),
    ("retention.hour", "the same for counts by hour"),
    ("retention.day", "the same for counts by day"),
    ("retention.raw", "how long raw events are kept, from their arrival; 0s keeps none"),
    (
        "retention.journeys",
        "how long the rows for funnels, sessions, retention and paths are kept, by event time; 0s \
         keeps none",
    ),
    ("retention.metrics", "exceptions for single metrics, by name"),
    ("retention.tenants", "exceptions for everything of a tenant, by name"),
    (
        "cardinality.keys_per_metric",
        "keys (combinations of dimension values) of one metric; further ones count as `__other__`",
    ),
    ("cardinality.keys", "keys of all metrics together"),
    ("cardinality.event_names", "event names that a shard distinguishes"),
    ("cardinality.metrics", "budgets of single metrics, by name"),
    (
        "sampling.events",
        "share of the events to keep, by name; those kept are weighted, so that counts stay right",
    ),
    ("sampling.people", "share of the people whose events of that name are all kept, by name"),
    (
        "hot_events.automatic",
        "whether an event name is spread over more shards when one shard gets far more events \
         than the others",
    ),
    (
        "hot_events.shards",
        "how many shards count an event name at least; the number never decreases",
    ),
];

impl Config {
    /// Creates a configuration from the cluster's shared settings. All other settings have their
    /// defaults.
    pub fn of_cluster(agreed: &Agreed) -> Self {
        let (settings, intake) = (agreed.settings(), agreed.intake());
        let mut config = Self::default();
        config.cluster.shards = agreed.state().placement.len() as u16;
        if let Copies::Fixed(copies) = agreed.state().asked_copies {
            config.cluster.replication = OrAuto::Set(copies);
        }
        config.windows.lateness = Period::ms(settings.lateness_ms);
        config.dedup.horizon = Period::ms(settings.dedup_horizon_ms);
        config.ingest.future_tolerance = Period::ms(intake.future_tolerance_ms);
        config.retention = retention::from_cluster(agreed.state());
        config.cardinality = Cardinality::from(&intake.cardinality);
        config.sampling = Sampling::from(&*intake.sampling);
        config.hot_events = HotEvents::from(&*intake.hot_events);
        config
    }

    /// A copy with some of the [`SHARED`] settings changed.
    ///
    /// # Errors
    /// A name is not among them, or a value is invalid, by itself or together with the others.
    pub fn with_shared(&self, set: &BTreeMap<String, String>) -> Result<Self, ConfigError> {
        let (mut table, known) = (table_of(self), default_table());
        for (name, text) in set {
            if !SHARED.iter().any(|(shared, _)| shared == name) {
                let names: Vec<&str> = SHARED.iter().map(|(name, _)| *name).collect();
                return Err(ConfigError::Value(format!(
                    "`{name}` is not a setting that all nodes share; those are replication, {}. \
                     Others are in each node's configuration",
                    names.join(", ")
                )));
            }
            assign(&mut table, &known, name, text, "the change")?;
        }
        let config = Self::deserialize(table)
            .map_err(|e| ConfigError::Value(e.to_string().trim().to_owned()))?;
        config.check_shared()?;
        if config.retention.raw != self.retention.raw {
            config.retention.check_new_raw()?;
        }
        Ok(config)
    }

    /// All [`SHARED`] settings with their values as text, in the same order.
    pub fn shared(&self) -> Vec<(&'static str, String)> {
        let table = table_of(self);
        SHARED.iter().map(|(name, _)| (*name, text_of(&table, name))).collect()
    }

    /// Returns a warning if this configuration differs from the cluster's settings, including the
    /// command that would change the cluster's settings. `None` if they match.
    pub fn drift(&self, agreed: &Agreed) -> Option<String> {
        let theirs = Self::of_cluster(agreed);
        let replication = |config: &Self| ("replication", config.cluster.replication.to_string());
        let both = self.shared().into_iter().zip(theirs.shared());
        // With `auto`, any number of replicas is what the operator asked for.
        let copies = matches!(self.cluster.replication, OrAuto::Set(_))
            .then(|| (replication(self), replication(&theirs)));
        let differ: Vec<_> =
            both.chain(copies).filter(|((_, mine), (_, theirs))| mine != theirs).collect();
        if differ.is_empty() {
            return None;
        }
        let told: Vec<String> = differ
            .iter()
            .map(|((name, mine), (_, theirs))| format!("{name} is {theirs}, not {mine}"))
            .collect();
        let set: Vec<String> =
            differ.iter().map(|((name, mine), _)| quoted(&format!("{name}={mine}"))).collect();
        let url = self
            .local_url()
            .filter(|url| url != DEFAULT_URL)
            .map(|url| format!(" --url {url}"))
            .unwrap_or_default();
        Some(format!(
            "this node's configuration, or a default of its version, differs from the cluster's \
             settings, which apply: {}. To change them for all nodes: tallymesh cluster \
             settings{url} {}",
            told.join(", "),
            set.join(" ")
        ))
    }
}

fn text_of(table: &Table, name: &str) -> String {
    let value = name.split_once('.').and_then(|(section, key)| table.get(section)?.get(key));
    value.map_or_else(String::new, |value| {
        value.as_str().map_or_else(|| value.to_string(), str::to_owned)
    })
}

/// Quotes a word for the shell if necessary.
fn quoted(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "._=-".contains(c));
    if is_plain { text.to_owned() } else { format!("'{text}'") }
}

impl Retention {
    /// The retention that a cluster has agreed on.
    pub fn of_cluster(state: &MetaState) -> Self {
        retention::from_cluster(state)
    }
}

impl From<&CardinalityBudget> for Cardinality {
    fn from(budget: &CardinalityBudget) -> Self {
        let keys = |keys: u64| u32::try_from(keys).unwrap_or(u32::MAX);
        Self {
            keys_per_metric: keys(budget.keys_per_metric),
            keys: keys(budget.keys),
            event_names: keys(budget.event_names),
            metrics: budget
                .metrics
                .iter()
                .map(|(name, &number)| (name.clone(), keys(number)))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::units::Keep;
    use super::*;

    fn set(values: &[(&str, &str)]) -> BTreeMap<String, String> {
        values.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn every_shared_setting_can_be_written_as_it_is_shown() {
        let config = Config::default();
        for (name, text) in config.shared() {
            assert!(!text.is_empty(), "{name}");
            assert_eq!(config.with_shared(&set(&[(name, &text)])).expect(name), config, "{name}");
        }
        let changed = [
            ("retention.day", "forever"),
            ("cardinality.metrics", "{ page_view = 250000 }"),
            ("sampling.events", "{ mouse_move = 0.01 }"),
        ];
        let config = config.with_shared(&set(&changed)).expect("valid");
        assert_eq!(
            (config.retention.day, config.cardinality.metrics["page_view"]),
            (Keep::Forever, 250_000)
        );
        let shown: BTreeMap<&str, String> = config.shared().into_iter().collect();
        assert!(changed.iter().all(|(name, text)| shown[name] == *text), "{shown:?}");
    }

    #[test]
    fn a_table_may_be_written_in_json() {
        let with = |text| Config::default().with_shared(&set(&[("retention.metrics", text)]));
        let in_json = with(r#"{"buy":{"raw":"1y"}}"#).expect("valid");
        assert_eq!(in_json, with(r#"{ buy = { raw = "1y" } }"#).expect("valid"));
    }

    #[test]
    fn a_few_minutes_of_raw_events_are_refused_unless_the_cluster_has_them() {
        let mut config = Config::default();
        config.retention.raw = Keep::For(Period::minutes(6));
        config.check().expect("its nodes start");
        config.with_shared(&set(&[("retention.day", "forever")])).expect("another setting");
        for text in ["6m", "0s", "40s", "1h", "90m", "forever"] {
            config.with_shared(&set(&[("retention.raw", text)])).expect(text);
        }
        let refused = config.with_shared(&set(&[("retention.raw", "3m")])).expect_err("a slip");
        assert!(refused.to_string().contains("is 3 minutes (`m` means minutes"), "{refused}");
    }

    #[test]
    fn what_does_not_fit_is_refused_with_the_way_out() {
        for (name, text, says) in [
            ("retention.minute", "8y", "retention.hour"),
            ("retention.minute", "soon", "not a duration"),
            ("windows.lateness", "30d", "choose 0s to"),
            ("dedup.horizon", "1s", "choose 1m to"),
            ("cardinality.keys", "7", "at least 100000"),
            ("sampling.events", "{ mouse_move = 0 }", "0.000001 to 1"),
            ("sampling.people", "{ \"Purchase done\" = 0.5 }", "never sampled"),
            ("hot_events.shards", "{ page_view = 12 }", "not a power of two; choose 8 or 16"),
            ("hot_events.shards", "{ page_view = 32 }", "has only 16"),
            ("http.addr", "x", "each node's configuration"),
            ("retention.minutes", "1d", "those are replication, windows.lateness"),
        ] {
            let message =
                Config::default().with_shared(&set(&[(name, text)])).expect_err(name).to_string();
            assert!(message.contains(says), "{name}={text}: {message}");
        }
    }
}
