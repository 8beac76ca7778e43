//! The addresses that messages may be sent to, and the errors of a failed delivery.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::config::network::blocks;

/// Address blocks without public hosts, in addition to those that `private` stands for: "this
/// network", shared address space, protocol assignments, benchmarking, multicast and reserved
/// blocks.
const NOT_PUBLIC: [&str; 12] = [
    "0.0.0.0/8",
    "100.64.0.0/10",
    "192.0.0.0/24",
    "198.18.0.0/15",
    "224.0.0.0/4",
    "240.0.0.0/4",
    "::",
    "ff00::/8",
    "fec0::/10",
    "64:ff9b::/96",
    "64:ff9b:1::/48",
    "2002::/16",
];
pub(super) const HOW_TO_ALLOW: &str = "an address in a private network, which \
                                       `alerts.private_targets = true` in the node's \
                                       configuration allows";

/// Why a message was not delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveryError {
    /// Worth another attempt, after the time that the channel requested, if any.
    Retryable { why: String, after: Option<Duration> },
    /// Worth another attempt, although the message may have arrived.
    Unanswered(String),
    /// Some recipients have the message, and the others were put off.
    InPart(String),
    /// A retry would be refused as well.
    Permanent(String),
}

impl DeliveryError {
    /// The pause that the channel has asked for.
    pub fn pause(&self) -> Option<Duration> {
        if let Self::Retryable { after, .. } = self { *after } else { None }
    }

    pub fn why(&self) -> &str {
        match self {
            Self::Retryable { why, .. }
            | Self::Unanswered(why)
            | Self::InPart(why)
            | Self::Permanent(why) => why,
        }
    }
}

pub(super) fn is_public(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let mut known =
        std::iter::once("private").chain(NOT_PUBLIC).filter_map(|text| blocks(text).ok()).flatten();
    !known.any(|block| block.contains(address))
}

/// Resolves a host for connections that do not use the HTTP client.
///
/// # Errors
/// The host is unknown, or only has addresses that are not allowed.
pub(super) async fn addresses(
    host: &str,
    port: u16,
    may_be_private: bool,
) -> Result<Vec<SocketAddr>, DeliveryError> {
    let unknown = |e: std::io::Error| DeliveryError::Retryable {
        why: format!("{host} cannot be resolved: {e}"),
        after: None,
    };
    let found = tokio::net::lookup_host((host, port)).await.map_err(unknown)?;
    let found: Vec<SocketAddr> =
        found.filter(|address| may_be_private || is_public(address.ip())).collect();
    if found.is_empty() {
        Err(DeliveryError::Permanent(format!("{host} is {HOW_TO_ALLOW}")))
    } else {
        Ok(found)
    }
}
