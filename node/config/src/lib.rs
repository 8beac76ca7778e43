//! The node's configuration: merged from several layers, checked once when the node starts, and
//! trusted from then on.
//!
//! Later layers win: defaults, the file, `TALLYMESH_SECTION__KEY` in the environment, `--set
//! section.key=value`, then flags such as `--http`.
//!
//! Also here: how certificates for a cluster are made ([`certs`]), and limits that cannot be
//! configured ([`limits`]).

pub mod certs;
mod check;
mod layers;
pub mod limits;
pub mod mail;
pub mod network;
pub mod open_files;
mod sections;
pub mod shared;
pub mod tables;
pub mod units;

use std::path::PathBuf;
use std::sync::Arc;

use tallymesh_cluster::meta::settings::IntakeSettings;
use tallymesh_cluster::{ClusterOptions, DiskShares};
use tallymesh_protocol::cardinality::CardinalityBudget;
use tallymesh_protocol::shard_settings::ShardSettings;

use sections::retention;

pub use faults::Warning;
pub use layers::{ENV_PREFIX, Sources};
pub use sections::{
    Alerts, Audit, Auth, Backup, Bots, Cache, Cardinality, ClickHouse, Clients, Cluster, Config,
    DeadLetters, Dedup, Disk, HotEvents, Http, Ingest, Kafka, Lake, Live, Log, LogFormat, Logs,
    Node, NodeEntry, Peer, PeerCredentials, Profiles, Query, Retention, RetentionException,
    Sampling, Secret, Sql, Tail, Visitors, Windows, backup, data_dir, kafka,
};

/// Why a configuration was refused. Each message names the setting and says what to do.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration file {path}: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{origin} is not valid TOML: {detail}")]
    Syntax { origin: String, detail: String },
    #[error(
        "unknown setting `{key}` in {origin}{}",
        .guess.as_ref().map(|g| format!("; did you mean `{g}`?")).unwrap_or_default()
    )]
    Unknown { origin: String, key: String, guess: Option<String> },
    #[error("`{text}` is not `section.key=value`")]
    NotAnAssignment { text: String },
    #[error("{0}")]
    Value(String),
    #[error("`{key}` {problem}")]
    Invalid { key: &'static str, problem: String },
}

impl Config {
    /// Reads all layers and checks the result.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn load(sources: &Sources) -> Result<Self, ConfigError> {
        let config = layers::merge(sources)?;
        config.check()?;
        Ok(config)
    }

    /// Returns the number of replicas of each shard. `auto` is resolved here: three if the cluster
    /// has at least three initial members, otherwise one.
    pub fn replication(&self) -> u8 {
        match self.cluster.replication {
            units::OrAuto::Set(n) => n,
            units::OrAuto::Auto if self.initial_member_count() >= 3 => 3,
            units::OrAuto::Auto => 1,
        }
    }

    /// Returns the number of initial members of the cluster.
    fn initial_member_count(&self) -> usize {
        if self.cluster.bootstrap_expect > 0 {
            usize::from(self.cluster.bootstrap_expect)
        } else {
            self.cluster.join.len().max(1)
        }
    }

    /// The URL at which the node can be reached from this machine; `None` if the operating system
    /// chooses the port.
    pub fn local_url(&self) -> Option<String> {
        let address = match self.http.addr.rsplit_once(':') {
            Some((_, "0")) => return None,
            Some(("0.0.0.0", port)) => format!("127.0.0.1:{port}"),
            Some(("[::]", port)) => format!("[::1]:{port}"),
            _ => self.http.addr.clone(),
        };
        Some(format!("{}://{address}", self.http.scheme()))
    }

    pub fn shutdown_grace(&self) -> std::time::Duration {
        match self.node.shutdown_grace {
            units::OrAuto::Set(period) => period.duration(),
            units::OrAuto::Auto if self.peer.addr.is_empty() => std::time::Duration::ZERO,
            units::OrAuto::Auto => std::time::Duration::from_secs(2),
        }
    }

    /// How this node takes part in a cluster; `None` for a single node without a peer port.
    ///
    /// # Errors
    /// A secret cannot be read.
    pub fn cluster_options(&self) -> Result<Option<ClusterOptions>, ConfigError> {
        let Some(access) = self.peer.credentials()? else { return Ok(None) };
        let advertise = self.peer.advertised().to_owned();
        // A node with a peer port and no cluster to join starts a new cluster on its own.
        let join = if self.cluster.join.is_empty() {
            vec![advertise.clone()]
        } else {
            self.cluster.join.clone()
        };
        Ok(Some(ClusterOptions {
            name: self.node.name.clone(),
            cluster_name: self.cluster.name.clone(),
            listen: self.peer.addr.clone(),
            advertise,
            join,
            expect: Some(self.cluster.bootstrap_expect).filter(|number| *number > 0),
            http: self.http.shown(),
            cookie: access.cookie.0,
            tls: access.tls,
            replication: match self.cluster.replication {
                units::OrAuto::Set(copies) => Some(copies),
                units::OrAuto::Auto => None,
            },
            version: env!("CARGO_PKG_VERSION").to_owned(),
            lost_after: self.cluster.lost_after.duration(),
            replica_gc_delay: self.cluster.replica_gc_delay.duration(),
            bulk_bytes_per_second: self.peer.bulk_rate.0,
            disk: DiskShares {
                history: self.lake.url.is_empty().then_some(self.lake.disk_max.0),
                journeys: self.lake.journeys_max.0,
                thresholds: self.disk.thresholds(),
            },
        }))
    }

    /// The settings that determine a shard's state. They are replicated through its log, so that
    /// all replicas apply the same settings.
    pub fn shard_settings(&self) -> ShardSettings {
        // A shard serves all metrics and tenants, so it uses the longest of their retention
        // periods.
        retention::to_cluster(&self.retention).longest().put_into(ShardSettings {
            lateness_ms: self.windows.lateness.as_ms(),
            dedup_horizon_ms: self.dedup.horizon.as_ms(),
            retention_minute_ms: self.retention.minute.as_ms(),
            retention_hour_ms: self.retention.hour.as_ms(),
            retention_day_ms: self.retention.day.as_ms(),
            retention_raw_ms: self.retention.raw.as_ms(),
            journeys: retention::journeys(&self.retention),
            definitions_version: 1,
            definitions: self.metrics.clone(),
            cardinality: Some(CardinalityBudget::from(&self.cardinality).part(self.cluster.shards)),
            last_by_value: false,
            records_earliest: false,
            id_aging: Default::default(),
        })
    }

    /// The settings by which every node accepts, samples and spreads events.
    pub fn intake_settings(&self) -> IntakeSettings {
        IntakeSettings {
            future_tolerance_ms: self.ingest.future_tolerance.as_ms(),
            cardinality: CardinalityBudget::from(&self.cardinality),
            sampling: Arc::new((&self.sampling).into()),
            hot_events: Arc::new((&self.hot_events).into()),
            retention: Arc::new(
                Some(retention::to_cluster(&self.retention))
                    .filter(|own| !own.is_none())
                    .unwrap_or_default(),
            ),
        }
    }
}

mod faults;
#[cfg(test)]
mod tests;
