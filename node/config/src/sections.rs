//! The sections of `cluster.toml`. Each default is stated here and, with an explanation for
//! operators, in that file; a test keeps the two equal. Larger sections have files of their own.

mod alerts;
mod auth;
pub mod backup;
mod clickhouse;
pub mod data_dir;
mod events;
pub mod kafka;
mod peer;
pub(super) mod retention;
mod sql;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::definition::MetricDefinition;
use tallymesh_protocol::limits::SHARDS_DEFAULT;
use tallymesh_storage::space::SpaceThresholds;

use super::units::{ByteSize, Keep, OrAuto, Period, Share};

pub use self::alerts::Alerts;
pub use self::auth::Auth;
pub use self::backup::Backup;
pub use self::clickhouse::ClickHouse;
pub use self::events::{Bots, Cardinality, Dedup, HotEvents, Ingest, Sampling, Visitors, Windows};
pub use self::kafka::Kafka;
pub use self::peer::{Peer, PeerCredentials, Secret};
pub use self::retention::{Retention, RetentionException};
pub use self::sql::Sql;

/// All settings of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    pub cluster: Cluster,
    pub node: Node,
    pub http: Http,
    pub auth: Auth,
    pub peer: Peer,
    pub clients: Clients,
    pub visitors: Visitors,
    pub kafka: Kafka,
    pub ingest: Ingest,
    pub windows: Windows,
    pub dedup: Dedup,
    pub retention: Retention,
    pub cardinality: Cardinality,
    pub sampling: Sampling,
    pub profiles: Profiles,
    pub hot_events: HotEvents,
    pub log: Log,
    pub query: Query,
    pub sql: Sql,
    pub cache: Cache,
    pub dead_letters: DeadLetters,
    pub disk: Disk,
    pub tail: Tail,
    pub live: Live,
    pub logs: Logs,
    pub alerts: Alerts,
    pub audit: Audit,
    pub backup: Backup,
    pub clickhouse: ClickHouse,
    pub lake: Lake,
    pub metrics: Vec<MetricDefinition>,
    /// All nodes of the cluster, if one file describes them.
    pub nodes: Vec<NodeEntry>,
}

/// Profiles of users.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Profiles {
    /// Memory for all profiles together; beyond it, new ones are rejected.
    pub memory: ByteSize,
}

impl Default for Profiles {
    fn default() -> Self {
        Self { memory: ByteSize::mib(1 << 10) }
    }
}

/// Storage for windows and raw events that no longer fit in memory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Lake {
    /// A directory that all nodes share, or `s3://bucket/prefix`. If empty, each node stores the
    /// files next to its shards.
    pub url: String,
    /// Total size of the windows, over all shards, that stay in memory and mapped files. The
    /// minutes of the current hour stay even if they take more.
    pub hot: ByteSize,
    /// Total size of the raw events, over all shards, that are kept in their original batches;
    /// older ones move to Parquet files.
    pub raw: ByteSize,
    /// Total size of the bucket's files that are cached on this machine.
    pub warm: ByteSize,
    /// Share of a disk that stored history may use.
    pub disk_max: Share,
    /// Share of a node's disk that journey rows may use, in addition.
    pub journeys_max: Share,
    /// How long a node that is far above one of these shares only warns, if its disk has room.
    pub disk_grace: Period,
    /// Storage classes in a bucket, by the age of the data in a file.
    pub storage_class: BTreeMap<Period, String>,
    /// Tables in an open format, for other programs, that are kept up to date even if no program
    /// reads them.
    pub tables: Vec<String>,
}

impl Default for Lake {
    fn default() -> Self {
        let four_gib = ByteSize::mib(4 << 10);
        Self {
            url: String::new(),
            hot: four_gib,
            raw: four_gib,
            warm: four_gib,
            disk_max: Share(0.5),
            journeys_max: Share(0.2),
            disk_grace: Period::days(1),
            storage_class: BTreeMap::new(),
            tables: Vec::new(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Cluster {
    pub name: String,
    /// A power of two, fixed when the data directory is created.
    pub shards: u16,
    pub replication: OrAuto<u8>,
    /// Peer addresses: either of all initial members, or of any members of an existing cluster.
    pub join: Vec<String>,
    /// Number of initial members, for when one name in `join` stands for several; 0 means as many
    /// as `join` lists.
    pub bootstrap_expect: u16,
    /// The shards of a node that has been silent for this long are copied to other nodes.
    pub lost_after: Period,
    /// How long the files of a replica are kept after it has moved to another node. If it moves
    /// back within this time, only newer data has to be transferred.
    pub replica_gc_delay: Period,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            name: "tallymesh".to_owned(),
            shards: SHARDS_DEFAULT,
            replication: OrAuto::Auto,
            join: Vec::new(),
            bootstrap_expect: 0,
            lost_after: Period::minutes(10),
            replica_gc_delay: Period::minutes(10),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Node {
    pub name: String,
    pub data_dir: String,
    /// How long connections are still accepted after `/ready` starts returning 503; `auto` means 0
    /// s on a single node.
    pub shutdown_grace: OrAuto<Period>,
    /// Maximum wait for running requests at shutdown.
    pub drain_timeout: Period,
    /// A single node refuses to start if its clock says that it was stopped for longer.
    pub downtime_max: Keep,
}

impl Default for Node {
    fn default() -> Self {
        Self {
            name: "node-1".to_owned(),
            data_dir: "./tallymesh-data".to_owned(),
            shutdown_grace: OrAuto::Auto,
            drain_timeout: Period::seconds(20),
            downtime_max: Keep::For(Period::days(365)),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Http {
    pub addr: String,
    pub connections_max: usize,
    /// Maximum wait for the headers of a request, including the next request on an idle connection.
    pub header_timeout: Period,
    /// Maximum time for a request body to arrive.
    pub body_timeout: Period,
    /// Minimum speed of a request body in bytes per second, over any five seconds; 0 means no
    /// limit.
    pub body_rate_min: ByteSize,
    /// Minimum speed of a request body in bytes per second, over any one second, while other
    /// requests are waiting for memory.
    pub body_rate_min_busy: ByteSize,
    /// `*`, or the origins whose pages may send events. Origins named explicitly may also read.
    pub cors_origins: Vec<String>,
    /// The certificate for clients, followed by any intermediate ones; PEM, like its key. Empty
    /// means no TLS.
    pub tls_cert: String,
    pub tls_key: String,
}

impl Default for Http {
    fn default() -> Self {
        Self {
            addr: "127.0.0.1:7070".to_owned(),
            connections_max: 12_000,
            header_timeout: Period::seconds(60),
            body_timeout: Period::seconds(30),
            body_rate_min: ByteSize::kib(1),
            body_rate_min_busy: ByteSize::kib(256),
            cors_origins: vec!["*".to_owned()],
            tls_cert: String::new(),
            tls_key: String::new(),
        }
    }
}

impl Http {
    pub fn scheme(&self) -> &'static str {
        if self.tls_cert.is_empty() { "http" } else { "https" }
    }

    /// Returns the address that is shown to users and other nodes. An address without a scheme
    /// means `http`.
    pub fn shown(&self) -> String {
        if self.tls_cert.is_empty() { self.addr.clone() } else { format!("https://{}", self.addr) }
    }
}

/// Limits of each client address; 0 means no limit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Clients {
    pub connections_max: usize,
    /// Maximum number of queries running or waiting at the same time.
    pub queries_max: usize,
    /// Queries per second.
    pub query_rate: u32,
    /// Bytes of events per second, decompressed.
    pub ingest_rate: ByteSize,
    /// Addresses or networks whose `X-Forwarded-For` header is trusted.
    pub trusted_proxies: Vec<String>,
}

impl Default for Clients {
    fn default() -> Self {
        Self {
            connections_max: 8_000,
            queries_max: 192,
            query_rate: 0,
            ingest_rate: ByteSize(0),
            trusted_proxies: Vec::new(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Log {
    pub segment: ByteSize,
    /// Log size at which the shards that keep the log from being truncated write a snapshot.
    pub max: ByteSize,
    /// Disk space, beyond `max`, for entries that followers still lack.
    pub catch_up: ByteSize,
}

impl Default for Log {
    fn default() -> Self {
        Self { segment: ByteSize::mib(16), max: ByteSize::mib(128), catch_up: ByteSize::mib(1_024) }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Query {
    pub timeout: Period,
    /// Maximum number of queries that run at the same time; others wait until their timeout.
    pub concurrency: usize,
    /// Maximum number of a tenant's queries that may wait.
    pub waiters_max: usize,
    /// A folder of `.sql` files, each of which is a named query; empty means none.
    pub named_dir: String,
    /// Memory for events ordered by person, from which funnels, sessions, retention and paths are
    /// computed.
    pub people_memory: ByteSize,
    /// How long before and after the range of a journey query a login still says whose device it
    /// is.
    pub login_reach: Period,
}

impl Default for Query {
    fn default() -> Self {
        Self {
            timeout: Period::seconds(30),
            concurrency: 16,
            waiters_max: 256,
            named_dir: String::new(),
            people_memory: ByteSize::mib(512),
            login_reach: Period::days(90),
        }
    }
}

/// Cached answers, for queries with `cache=on`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Cache {
    /// Maximum age of a cached answer ...
    pub ttl: Period,
    /// ... varied by up to this much, so that answers cached together do not all expire together.
    pub jitter: Period,
    pub bytes_max: ByteSize,
}

impl Default for Cache {
    fn default() -> Self {
        Self { ttl: Period::seconds(60), jitter: Period::seconds(10), bytes_max: ByteSize::mib(64) }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DeadLetters {
    /// Disk space for rejected events; the oldest are deleted first.
    pub bytes_max: ByteSize,
    pub count_max: u64,
    /// How much of one rejected event is kept.
    pub event_bytes_max: ByteSize,
}

impl Default for DeadLetters {
    fn default() -> Self {
        Self {
            bytes_max: ByteSize::mib(64),
            count_max: 100_000,
            event_bytes_max: ByteSize::kib(16),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Disk {
    /// Writes are refused while less than this is free ...
    pub readonly_below: ByteSize,
    /// ... or less than this share of the disk, if that is the smaller of the two.
    pub readonly_below_percent: f64,
    pub check_interval: Period,
}

impl Disk {
    pub fn thresholds(&self) -> SpaceThresholds {
        SpaceThresholds {
            free_bytes_min: self.readonly_below.0,
            free_permille_min: (self.readonly_below_percent * 10.0) as u64,
        }
    }
}

impl Default for Disk {
    fn default() -> Self {
        Self {
            readonly_below: ByteSize::mib(512),
            readonly_below_percent: 10.0,
            check_interval: Period::seconds(1),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Tail {
    pub subscribers_max: usize,
    /// Events buffered for a slow subscriber, who is told how many were missed.
    pub buffer_events: usize,
}

impl Default for Tail {
    fn default() -> Self {
        Self { subscribers_max: 64, buffer_events: 4_096 }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Audit {
    /// How often all copies of the data on all nodes are compared; zero means only on request.
    pub every: Period,
}

impl Default for Audit {
    fn default() -> Self {
        Self { every: Period::days(7) }
    }
}

/// Live queries: `/v1/live` and `/v1/ws`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Live {
    /// Minimum time between two evaluations of a live query.
    pub interval: Period,
    /// A stream that has been idle for this long sends a heartbeat.
    pub heartbeat: Period,
    /// Maximum number of streams and WebSockets.
    pub subscribers_max: usize,
    /// Maximum number of distinct live queries.
    pub queries_max: usize,
    /// Memory for the answers of live queries. The same amount again is allowed for data on its way
    /// to subscribers.
    pub memory: ByteSize,
}

impl Default for Live {
    fn default() -> Self {
        Self {
            interval: Period::ms(250),
            heartbeat: Period::seconds(15),
            subscribers_max: 10_000,
            queries_max: 1_000,
            memory: ByteSize::mib(64),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Logs {
    pub format: LogFormat,
    /// `error`, `warn`, `info`, `debug`, `trace`, or directives such as
    /// `info,tallymesh_node=debug`.
    pub level: String,
}

impl Default for Logs {
    fn default() -> Self {
        Self { format: LogFormat::Text, level: "info".to_owned() }
    }
}

/// One node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NodeEntry {
    pub name: String,
    /// Address for clients; [`http.addr`](crate::Http::addr) if empty.
    pub http: String,
    /// Address for other nodes. Without one, this is a single node that no other can join.
    pub peer: String,
    /// Data directory; [`node.data_dir`](crate::Node::data_dir) if empty.
    pub data_dir: String,
}
