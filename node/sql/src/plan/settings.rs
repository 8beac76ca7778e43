//! The settings of a statement: `tallymesh.metric_engine` and `tallymesh.remote_aggregation`. Each
//! can turn off an optimisation.

use std::collections::BTreeMap;

use datafusion::common::config::{ConfigExtension, ConfigOptions};
use datafusion::common::{Result, extensions_options, plan_err};
use serde_json::Value;
use tallymesh_protocol::sql::{METRIC_ENGINE, REMOTE_AGGREGATION};

extensions_options! {
    /// Settings of a session, such as `tallymesh.metric_engine`.
    pub struct Settings {
        /// Whether to use the metric engine where possible. Otherwise, everything is read from
        /// files.
        pub metric_engine: bool, default = true
        /// Whether other nodes aggregate the files that they have. Otherwise, they send them.
        pub remote_aggregation: bool, default = true
    }
}

impl ConfigExtension for Settings {
    const PREFIX: &'static str = "tallymesh";
}

impl Settings {
    pub fn of(options: &ConfigOptions) -> Self {
        options.extensions.get::<Self>().cloned().unwrap_or_default()
    }

    pub fn without_fragments(self) -> Self {
        Self { remote_aggregation: false, ..self }
    }

    /// Parses settings from their names and values.
    ///
    /// # Errors
    /// Fails if a setting does not exist, or its value has the wrong type.
    pub fn parse(asked: &BTreeMap<String, Value>) -> Result<Self> {
        let mut settings = Self::default();
        for (name, value) in asked {
            match (name.as_str(), value.as_bool()) {
                (METRIC_ENGINE, Some(is_on)) => settings.metric_engine = is_on,
                (REMOTE_AGGREGATION, Some(is_on)) => settings.remote_aggregation = is_on,
                _ => {
                    return plan_err!(
                        "`settings` has {name}: {value}; there are `{METRIC_ENGINE}` and \
                         `{REMOTE_AGGREGATION}`, which are true or false"
                    );
                }
            }
        }
        Ok(settings)
    }
}
