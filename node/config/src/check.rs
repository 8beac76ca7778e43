//! Validates the settings, individually and in combination, once when the node starts. Each error
//! message says how to fix the problem.

use std::net::ToSocketAddrs;
use std::path::Path;

use tallymesh_cluster::bootstrap::INITIAL_MEMBERS_MAX;
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::limits::{ENTRY_BYTES_MAX, HOT_EVENTS_MAX, SHARDS_MAX};

use super::sections::{data_dir, retention};
use super::units::{ByteSize, OrAuto, Period};
use super::{Config, ConfigError};
use crate::faults::{Warning, at_least, between, invalid};
use crate::network::blocks;
use crate::tables::TableName;

/// With less memory, history would be written to files that are too small to be efficient.
const LAKE_MEMORY_MIN: ByteSize = ByteSize::mib(1);
const AMAZON_CLASSES: [&str; 7] = [
    "STANDARD",
    "STANDARD_IA",
    "ONEZONE_IA",
    "INTELLIGENT_TIERING",
    "GLACIER_IR",
    "GLACIER",
    "DEEP_ARCHIVE",
];
const EVENTS_PER_REQUEST_MAX: u32 = 1_000_000;
const PERIOD_MAX: Period = Period::days(366);
/// More replicas cost more than they add in safety.
const REPLICATION_MAX: u8 = 7;

impl Config {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        self.check_cluster()?;
        self.check_http()?;
        self.auth.check()?;
        self.peer.check()?;
        self.check_clients()?;
        self.kafka.check()?;
        self.alerts.check()?;
        self.check_ingest()?;
        self.check_storage()?;
        if self.audit.every > Period::ZERO {
            between("audit.every", self.audit.every, Period::hours(1), PERIOD_MAX)?;
        }
        self.backup.check()?;
        self.clickhouse.check()?;
        self.sql.check()?;
        self.check_lake()?;
        data_dir::check(self)?;
        self.check_shared()?;
        DefinitionSet::compile(1, self.metrics.clone())
            .map(drop)
            .map_err(|e| ConfigError::Invalid { key: "metrics", problem: e.to_string() })
    }

    fn check_lake(&self) -> Result<(), ConfigError> {
        self.lake_tables()?;
        let shares =
            [("lake.disk_max", self.lake.disk_max), ("lake.journeys_max", self.lake.journeys_max)];
        if let Some((key, _)) = shares.into_iter().find(|(_, share)| share.0 <= 0.0) {
            return invalid(key, "is 0%, which would delete nearly all data; 100% sets no limit");
        }
        if self.lake.url.starts_with("~/") {
            return invalid("lake.url", "begins with `~`, which only shells know; write the path");
        }
        self.check_storage_classes()?;
        between("lake.disk_grace", self.lake.disk_grace, Period::ZERO, PERIOD_MAX)?;
        at_least("lake.hot", self.lake.hot.0, LAKE_MEMORY_MIN.0)?;
        at_least("lake.raw", self.lake.raw.0, LAKE_MEMORY_MIN.0)
    }

    /// A mistake would otherwise show only when the first file is due, days later. Other stores than
    /// Amazon's have classes of their own, so unknown names pass.
    fn check_storage_classes(&self) -> Result<(), ConfigError> {
        for (age, class) in &self.lake.storage_class {
            let upper = class.to_ascii_uppercase();
            let problem = if *age > Period::ZERO && *age < Period::hours(1) {
                format!("has the age {age} (`m` means minutes); write months as days, such as 90d")
            } else if class.is_empty() || !class.bytes().all(|byte| byte.is_ascii_graphic()) {
                format!("has {class:?}, which is no class; write one such as STANDARD_IA")
            } else if upper != *class && AMAZON_CLASSES.contains(&upper.as_str()) {
                format!("has `{class}`; write {upper}")
            } else {
                continue;
            };
            return Err(ConfigError::Invalid { key: "lake.storage_class", problem });
        }
        Ok(())
    }

    /// Returns the open tables that are always kept up to date.
    ///
    /// # Errors
    /// A configured name is not the name of a table.
    pub fn lake_tables(&self) -> Result<Vec<TableName>, ConfigError> {
        let names = self.lake.tables.iter().map(|name| name.parse());
        names
            .collect::<Result<_, String>>()
            .map_err(|problem| ConfigError::Invalid { key: "lake.tables", problem })
    }

    /// Checks the settings that all nodes of a cluster share.
    pub(super) fn check_shared(&self) -> Result<(), ConfigError> {
        between("ingest.future_tolerance", self.ingest.future_tolerance, Period::ZERO, PERIOD_MAX)?;
        between("dedup.horizon", self.dedup.horizon, Period::minutes(1), PERIOD_MAX)?;
        between("windows.lateness", self.windows.lateness, Period::ZERO, Period::days(7))?;
        retention::check(&self.retention)?;
        self.check_sampling()?;
        self.check_hot_events()?;
        self.check_cardinality()
    }

    /// Returns the warnings to show to the operator when the node starts.
    pub fn warnings(&self) -> Vec<Warning> {
        self.peer.warnings()
    }

    fn check_cluster(&self) -> Result<(), ConfigError> {
        if self.cluster.name.is_empty() {
            return invalid("cluster.name", "is empty; give the cluster a name");
        }
        if self.node.name.is_empty() {
            return invalid("node.name", "is empty; give the node a name");
        }
        if self.node.data_dir.is_empty() {
            return invalid("node.data_dir", "is empty; name a directory");
        }
        if self.cluster.shards == 0 || usize::from(self.cluster.shards) > SHARDS_MAX {
            return invalid(
                "cluster.shards",
                format!("is {}; choose 1 to {SHARDS_MAX}", self.cluster.shards),
            );
        }
        if !self.cluster.shards.is_power_of_two() {
            let (below, above) =
                (1 << self.cluster.shards.ilog2(), self.cluster.shards.next_power_of_two());
            return invalid(
                "cluster.shards",
                format!(
                    "is {}, which is not a power of two; choose {below} or {above}",
                    self.cluster.shards
                ),
            );
        }
        let initial_members = &self.cluster.join;
        if !initial_members.is_empty() && self.peer.addr.is_empty() {
            return invalid(
                "peer.addr",
                "is empty, but there are nodes to join: give this node a peer port with --peer",
            );
        }
        if initial_members.len() > INITIAL_MEMBERS_MAX {
            return invalid(
                "cluster.join",
                format!(
                    "lists {} nodes; choose at most {INITIAL_MEMBERS_MAX}",
                    initial_members.len()
                ),
            );
        }
        let is_address = |text: &String| {
            text.rsplit_once(':')
                .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        if let Some(initial_member) =
            initial_members.iter().find(|initial_member| !is_address(initial_member))
        {
            return invalid(
                "cluster.join",
                format!(
                    "`{initial_member}` is not an address; write for example \"10.0.0.1:7071\""
                ),
            );
        }
        if self.cluster.bootstrap_expect > 0 && initial_members.is_empty() {
            return invalid(
                "cluster.bootstrap_expect",
                "is set, but cluster.join is empty: name the address of the other nodes with \
                 --join",
            );
        }
        if usize::from(self.cluster.bootstrap_expect) > INITIAL_MEMBERS_MAX {
            return invalid(
                "cluster.bootstrap_expect",
                format!(
                    "is {}; choose at most {INITIAL_MEMBERS_MAX}",
                    self.cluster.bootstrap_expect
                ),
            );
        }
        if let OrAuto::Set(copies) = self.cluster.replication {
            // A node that joins a cluster uses that cluster's replication factor, so the factor is
            // compared with the number of nodes only on initial members.
            let is_initial_member = self.cluster.bootstrap_expect > 0
                || initial_members.is_empty()
                || initial_members
                    .iter()
                    .any(|initial_member| initial_member == self.peer.advertised());
            let nodes = self.initial_member_count();
            if copies == 0
                || copies > REPLICATION_MAX
                || (is_initial_member && usize::from(copies) > nodes)
            {
                let most = nodes.min(usize::from(REPLICATION_MAX));
                return invalid(
                    "cluster.replication",
                    format!(
                        "is {copies}, but a cluster founded by {nodes} nodes can have at most \
                         {most} replicas"
                    ),
                );
            }
        }
        between("cluster.lost_after", self.cluster.lost_after, Period::seconds(10), PERIOD_MAX)?;
        between(
            "cluster.replica_gc_delay",
            self.cluster.replica_gc_delay,
            Period::ms(0),
            PERIOD_MAX,
        )?;
        between("node.drain_timeout", self.node.drain_timeout, Period::ms(100), Period::hours(1))?;
        if self.shutdown_grace() > Period::hours(1).duration() {
            return invalid("node.shutdown_grace", "is over 1h; choose less");
        }
        Ok(())
    }

    fn check_http(&self) -> Result<(), ConfigError> {
        match self.http.addr.to_socket_addrs() {
            Ok(_) => {}
            Err(e) => {
                return invalid(
                    "http.addr",
                    format!("`{}`: {e}; write for example \"127.0.0.1:7070\"", self.http.addr),
                );
            }
        }
        match (self.http.tls_cert.is_empty(), self.http.tls_key.is_empty()) {
            (true, false) => {
                return invalid(
                    "http.tls_cert",
                    "is empty, but http.tls_key is set: TLS needs both",
                );
            }
            (false, true) => {
                return invalid(
                    "http.tls_key",
                    "is empty, but http.tls_cert is set: TLS needs both",
                );
            }
            // Whether the files are valid is checked when the port is opened.
            (true, true) | (false, false) => {}
        }
        at_least("http.connections_max", self.http.connections_max as u64, 1)?;
        between(
            "http.header_timeout",
            self.http.header_timeout,
            Period::ms(100),
            Period::hours(1),
        )?;
        between("http.body_timeout", self.http.body_timeout, Period::ms(100), Period::hours(1))?;
        for origin in &self.http.cors_origins {
            // Origins are compared as browsers write them: no path, no pattern, lower case.
            let is_origin = origin.split_once("://").is_some_and(|(scheme, host)| {
                let is_odd = |c: char| matches!(c, '/' | '*' | '?') || c.is_uppercase();
                // Apps and extensions have schemes with rules of their own.
                !scheme.starts_with("http") || !(host.is_empty() || host.contains(is_odd))
            });
            let is_origin = is_origin && http::HeaderValue::from_str(origin).is_ok();
            if !is_origin && !["*", "null"].contains(&origin.as_str()) {
                return invalid(
                    "http.cors_origins",
                    format!(
                        "`{origin}` is not an origin; write \"*\" or \"https://example.com\", \
                         without a path or a pattern"
                    ),
                );
            }
        }
        Ok(())
    }

    fn check_clients(&self) -> Result<(), ConfigError> {
        for text in &self.clients.trusted_proxies {
            if let Err(e) = blocks(text) {
                return invalid("clients.trusted_proxies", e.to_string());
            }
        }
        Ok(())
    }

    fn check_ingest(&self) -> Result<(), ConfigError> {
        let ingest = &self.ingest;
        if ingest.events_per_request_max == 0
            || ingest.events_per_request_max > EVENTS_PER_REQUEST_MAX
        {
            return invalid(
                "ingest.events_per_request_max",
                format!("must be 1 to {EVENTS_PER_REQUEST_MAX}"),
            );
        }
        let size = |key, value: ByteSize, min: ByteSize| {
            if value < min {
                invalid(key, format!("is {value}; choose at least {min}"))
            } else {
                Ok(())
            }
        };
        size("ingest.event_bytes_max", ingest.event_bytes_max, ByteSize::kib(1))?;
        size("ingest.encoded_bytes_max", ingest.encoded_bytes_max, ingest.event_bytes_max)?;
        size("ingest.decoded_bytes_max", ingest.decoded_bytes_max, ingest.encoded_bytes_max)?;
        if ingest.decoded_bytes_max > ByteSize(u64::from(u32::MAX)) {
            return invalid(
                "ingest.decoded_bytes_max",
                format!("is {}; choose less than 4GiB", ingest.decoded_bytes_max),
            );
        }
        // A body and the batch encoded from it must both fit, or a request of the allowed size
        // would never be admitted.
        size(
            "ingest.inflight_bytes_max",
            ingest.inflight_bytes_max,
            ByteSize(2 * ingest.encoded_bytes_max.0),
        )?;
        size("ingest.shard_queue_bytes_max", ingest.shard_queue_bytes_max, ByteSize::mib(1))?;
        between("ingest.admission_wait", ingest.admission_wait, Period::ZERO, Period::minutes(1))?;
        between(
            "ingest.append_timeout",
            ingest.append_timeout,
            Period::ms(100),
            Period::minutes(10),
        )?;
        size("dead_letters.bytes_max", self.dead_letters.bytes_max, ByteSize::mib(1))?;
        // 0 keeps only the reasons, for those who must not store people's ids.
        if self.dead_letters.event_bytes_max != ByteSize(0) {
            size("dead_letters.event_bytes_max", self.dead_letters.event_bytes_max, ByteSize(256))?;
        }
        if self.dead_letters.event_bytes_max > ByteSize::mib(1) {
            return invalid("dead_letters.event_bytes_max", "is over 1MiB; choose less");
        }
        at_least("dead_letters.count_max", self.dead_letters.count_max, 1)?;
        at_least("tail.subscribers_max", self.tail.subscribers_max as u64, 1)?;
        if !(16..=1_000_000).contains(&self.tail.buffer_events) {
            return invalid("tail.buffer_events", "must be 16 to 1000000");
        }
        Ok(())
    }

    fn check_storage(&self) -> Result<(), ConfigError> {
        let log = &self.log;
        if log.segment < ByteSize::mib(1) || log.segment > ByteSize::mib(1_024) {
            return invalid("log.segment", format!("is {}; choose 1MiB to 1GiB", log.segment));
        }
        if log.max.0 < 2 * log.segment.0 {
            return invalid(
                "log.max",
                format!("is {}; choose at least twice log.segment ({})", log.max, log.segment),
            );
        }
        if log.max.0 < ENTRY_BYTES_MAX as u64 {
            return invalid(
                "log.max",
                format!("is {}; choose at least {}", log.max, ByteSize(ENTRY_BYTES_MAX as u64)),
            );
        }
        if self.dedup.memory < ByteSize::mib(1) {
            return invalid(
                "dedup.memory",
                format!("is {}; choose at least 1MiB", self.dedup.memory),
            );
        }
        between("windows.tick", self.windows.tick, Period::ms(50), Period::minutes(10))?;
        if !self.query.named_dir.is_empty() && !Path::new(&self.query.named_dir).is_dir() {
            return invalid(
                "query.named_dir",
                "is not a directory: create it, or remove the setting",
            );
        }
        between("query.timeout", self.query.timeout, Period::ms(10), Period::hours(1))?;
        at_least("query.concurrency", self.query.concurrency as u64, 1)?;
        between("cache.ttl", self.cache.ttl, Period::ms(10), Period::hours(1))?;
        between("cache.jitter", self.cache.jitter, Period::ZERO, self.cache.ttl)?;
        between(
            "disk.check_interval",
            self.disk.check_interval,
            Period::ms(10),
            Period::minutes(1),
        )?;
        if !(0.0..=50.0).contains(&self.disk.readonly_below_percent) {
            return invalid("disk.readonly_below_percent", "must be 0 to 50");
        }
        between("live.interval", self.live.interval, Period::ms(10), Period::minutes(1))?;
        between("live.heartbeat", self.live.heartbeat, Period::ms(100), Period::minutes(10))?;
        // The filter would take any other word for the name of a module, and log nothing else.
        let is_typo = |part: &str| {
            !part.contains(['=', '_', ':', '['])
                && !part.starts_with("tallymesh")
                && part.trim().parse::<tracing_subscriber::filter::LevelFilter>().is_err()
        };
        if tracing_subscriber::EnvFilter::try_new(&self.logs.level).is_err()
            || self.logs.level.split(',').all(is_typo)
        {
            return invalid(
                "logs.level",
                format!(
                    "`{}` is not a level; write error, warn, info, debug or trace",
                    self.logs.level
                ),
            );
        }
        Ok(())
    }

    fn check_sampling(&self) -> Result<(), ConfigError> {
        let sampling = &self.sampling;
        for (key, shares) in
            [("sampling.events", &sampling.events), ("sampling.people", &sampling.people)]
        {
            if shares.len() > SAMPLED_MAX {
                return invalid(
                    key,
                    format!("names {} events; choose at most {SAMPLED_MAX}", shares.len()),
                );
            }
            for (event, share) in shares {
                if !(1e-6..=1.0).contains(share) {
                    return invalid(
                        key,
                        format!("keeps {share} of `{event}`; choose 0.000001 to 1, which is all"),
                    );
                }
                let name = event.to_lowercase();
                if let Some(kind) = NEVER_SAMPLED.into_iter().find(|kind| name.starts_with(kind)) {
                    return invalid(
                        key,
                        format!(
                            "names `{event}`, but events that begin with `{kind}` are never \
                             sampled: each of them matters"
                        ),
                    );
                }
            }
        }
        match sampling.events.keys().find(|event| sampling.people.contains_key(*event)) {
            Some(event) => invalid(
                "sampling.people",
                format!("and sampling.events both name `{event}`; choose one"),
            ),
            None => Ok(()),
        }
    }

    fn check_hot_events(&self) -> Result<(), ConfigError> {
        const KEY: &str = "hot_events.shards";
        let asked = &self.hot_events.shards;
        if asked.len() > HOT_EVENTS_MAX {
            return invalid(
                KEY,
                format!("names {} events; choose at most {HOT_EVENTS_MAX}", asked.len()),
            );
        }
        for (event, &shards) in asked {
            if shards == 0 || shards > self.cluster.shards {
                return invalid(
                    KEY,
                    format!(
                        "spreads `{event}` over {shards} shards, but the cluster has only {}",
                        self.cluster.shards
                    ),
                );
            }
            if !shards.is_power_of_two() {
                let (below, above) = (1 << shards.ilog2(), shards.next_power_of_two());
                return invalid(
                    KEY,
                    format!(
                        "spreads `{event}` over {shards} shards, which is not a power of two; \
                         choose {below} or {above}"
                    ),
                );
            }
        }
        Ok(())
    }

    fn check_cardinality(&self) -> Result<(), ConfigError> {
        let c = &self.cardinality;
        for (key, value) in [
            ("cardinality.keys_per_metric", c.keys_per_metric),
            ("cardinality.keys", c.keys),
            ("cardinality.event_names", c.event_names),
        ] {
            at_least(key, u64::from(value), 1)?;
        }
        let largest = c.metrics.values().copied().max().unwrap_or(0).max(c.keys_per_metric);
        if c.keys < largest {
            return invalid(
                "cardinality.keys",
                format!(
                    "is {}, less than the budget of one metric; choose at least {largest}",
                    c.keys
                ),
            );
        }
        if let Some((metric, _)) = c.metrics.iter().find(|(_, keys)| **keys == 0) {
            return invalid(
                "cardinality.metrics",
                format!("allows `{metric}` no keys; choose at least 1"),
            );
        }
        if c.metrics.len() > OWN_BUDGETS_MAX {
            return invalid(
                "cardinality.metrics",
                format!("names {} metrics; choose at most {OWN_BUDGETS_MAX}", c.metrics.len()),
            );
        }
        Ok(())
    }
}

/// Maximum number of event names that may be sampled; every node keeps the list in memory.
const SAMPLED_MAX: usize = 1_000;
/// Name prefixes of events about money and accounts. These are never sampled, because every single
/// event matters.
const NEVER_SAMPLED: [&str; 6] =
    ["purchase", "signup", "payment", "checkout", "refund", "subscription"];

/// Maximum number of metrics with a budget of their own; each shard keeps the list in its settings.
const OWN_BUDGETS_MAX: usize = 1_000;
