//! `[clickhouse]`: the export to ClickHouse.

use serde::{Deserialize, Serialize};
use tallymesh_clickhouse::schema::{Place, is_cluster_name, is_plain_name};
use tallymesh_clickhouse::server::Target;

use crate::ConfigError;
use crate::faults::{between, invalid};
use crate::units::{Keep, Period};

/// A larger file is not a password file, and must have been named by mistake.
const PASSWORD_BYTES_MAX: usize = 4 << 10;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClickHouse {
    /// URL of ClickHouse's HTTP port; empty turns the export off.
    pub url: String,
    /// The database, which is created if it does not exist. Only one Tallymesh cluster may write to
    /// it.
    pub database: String,
    pub user: String,
    pub password_file: String,
    /// Name of a ClickHouse cluster in `system.clusters`; empty for a single server and for
    /// ClickHouse Cloud.
    pub cluster: String,
    /// Whether to export counts by minute, too; those by hour and day always are.
    pub minutes: bool,
    /// Whether to export raw events, too, for as long as `retention.raw` keeps them.
    pub events: bool,
    /// How often a changed window is written while it is still open. Closed windows are written at
    /// once.
    pub open_every: Period,
    /// How often everything in ClickHouse is compared with the cluster's counts.
    pub compare_every: Period,
    /// For how long after their arrival raw events are sent again if ClickHouse loses them.
    pub repair_events: Keep,
}

impl Default for ClickHouse {
    fn default() -> Self {
        Self {
            url: String::new(),
            database: "analytics".to_owned(),
            user: "default".to_owned(),
            password_file: String::new(),
            cluster: String::new(),
            minutes: false,
            events: false,
            open_every: Period::minutes(5),
            compare_every: Period::hours(1),
            repair_events: Keep::For(Period::days(30)),
        }
    }
}

impl ClickHouse {
    /// The server to write to; `None` if no export is configured.
    ///
    /// # Errors
    /// The password file cannot be read.
    pub fn target(&self) -> Result<Option<Target>, ConfigError> {
        if self.url.is_empty() {
            return Ok(None);
        }
        Ok(Some(Target {
            url: self.url.clone(),
            place: self.place(),
            user: self.user.clone(),
            password: self.password()?,
        }))
    }

    pub fn place(&self) -> Place {
        Place {
            database: self.database.clone(),
            cluster: Some(self.cluster.clone()).filter(|cluster| !cluster.is_empty()),
        }
    }

    fn password(&self) -> Result<String, ConfigError> {
        if self.password_file.is_empty() {
            return Ok(String::new());
        }
        match std::fs::read_to_string(&self.password_file) {
            Ok(text) if text.len() <= PASSWORD_BYTES_MAX => {
                Ok(text.trim_end_matches(['\r', '\n']).to_owned())
            }
            Ok(text) => invalid(
                "clickhouse.password_file",
                format!("is not a password: {} has {} bytes", self.password_file, text.len()),
            ),
            Err(error) => invalid(
                "clickhouse.password_file",
                format!("cannot be read: {}: {error}", self.password_file),
            ),
        }
    }

    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        if self.url.contains(['@', '?']) {
            // The message must not repeat the URL: there may be a password in it.
            return invalid(
                "clickhouse.url",
                "must not contain a user, a password or settings; use clickhouse.user and \
                 clickhouse.password_file",
            );
        }
        if !self.url.is_empty()
            && !["http://", "https://"].iter().any(|scheme| self.url.starts_with(scheme))
        {
            return invalid(
                "clickhouse.url",
                format!(
                    "`{}` is not the URL of ClickHouse's HTTP port; write for example \
                     \"http://10.0.0.9:8123\"",
                    self.url
                ),
            );
        }
        if !is_plain_name(&self.database) {
            return invalid(
                "clickhouse.database",
                format!("`{}` would need quotes; choose letters, digits and _", self.database),
            );
        }
        if !self.cluster.is_empty() && !is_cluster_name(&self.cluster) {
            return invalid(
                "clickhouse.cluster",
                format!(
                    "`{}` must be a name from system.clusters, of letters, digits, - and _",
                    self.cluster
                ),
            );
        }
        between("clickhouse.open_every", self.open_every, Period::seconds(1), Period::days(1))?;
        between(
            "clickhouse.compare_every",
            self.compare_every,
            Period::minutes(1),
            Period::days(30),
        )?;
        let is_too_short = |ms| (1..self.compare_every.as_ms()).contains(&ms);
        if self.events && self.repair_events.as_ms().is_some_and(is_too_short) {
            return invalid(
                "clickhouse.repair_events",
                "is shorter than clickhouse.compare_every, so some events would never be compared; \
                 lengthen it, or write \"0s\" for no repairs",
            );
        }
        self.target().map(drop)
    }
}
