//! `[kafka]`: a port for Kafka producers.

use std::net::ToSocketAddrs;

use serde::{Deserialize, Serialize};

use crate::ConfigError;
use crate::faults::{at_least, invalid};

/// Maximum number of partitions per topic; producers have no use for more.
const PARTITIONS_MAX: u16 = 1_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Kafka {
    /// Address to listen on; empty means no such port.
    pub addr: String,
    /// Address that producers are told to send to. Empty means the address at which they reached
    /// this node or, with TLS, the node's host name.
    pub advertise: String,
    /// All nodes with a Kafka port, so that producers can fail over to another node.
    pub brokers: Vec<String>,
    /// The number of partitions that each topic appears to have.
    pub partitions: u16,
    pub connections_max: usize,
}

impl Default for Kafka {
    fn default() -> Self {
        Self {
            addr: String::new(),
            advertise: String::new(),
            brokers: Vec::new(),
            partitions: 1,
            connections_max: 1_000,
        }
    }
}

impl Kafka {
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        if !self.addr.is_empty()
            && let Err(e) = self.addr.to_socket_addrs()
        {
            return invalid(
                "kafka.addr",
                format!("`{}`: {e}; write for example \"127.0.0.1:9092\"", self.addr),
            );
        }
        let is_bad = |address: &str| host_and_port(address).is_none();
        if !self.advertise.is_empty() && is_bad(&self.advertise) {
            return invalid(
                "kafka.advertise",
                format!(
                    "`{}` is not an address; write for example \"events.example.com:9092\"",
                    self.advertise
                ),
            );
        }
        if let Some(address) = self.brokers.iter().find(|address| is_bad(address)) {
            return invalid(
                "kafka.brokers",
                format!(
                    "`{address}` is not an address; write for example \"events.example.com:9092\""
                ),
            );
        }
        if !(1..=PARTITIONS_MAX).contains(&self.partitions) {
            return invalid(
                "kafka.partitions",
                format!("is {}; choose 1 to {PARTITIONS_MAX}", self.partitions),
            );
        }
        at_least("kafka.connections_max", self.connections_max as u64, 1)
    }
}

/// Splits `host:port`; an IPv6 host may be in brackets.
pub fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.trim().rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    port.parse().ok().filter(|port| *port > 0 && !host.is_empty()).map(|port| (host, port))
}
