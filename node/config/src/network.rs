//! IP networks in settings, and client addresses in proxy headers.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

/// A network in CIDR notation, such as `10.0.0.0/8`; a single address is a network of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    prefix_bits: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not an address or a network; write 10.1.2.3, 10.0.0.0/8, or private for all private \
     networks"
)]
pub struct BadNetwork(String);

impl FromStr for Network {
    type Err = BadNetwork;

    fn from_str(text: &str) -> Result<Self, BadNetwork> {
        let bad = || BadNetwork(text.to_owned());
        let (address, prefix) = text.split_once('/').map_or((text, None), |(a, p)| (a, Some(p)));
        let address: IpAddr = address.parse().map_err(|_| bad())?;
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix_bits = prefix.map_or(Ok(bits), |p| p.parse().map_err(|_| bad()))?;
        if prefix_bits > bits {
            return Err(bad());
        }
        Ok(Self { address, prefix_bits })
    }
}

impl Network {
    pub fn contains(&self, address: IpAddr) -> bool {
        match (self.address, address) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                (a.to_bits() ^ b.to_bits()).leading_zeros() >= self.prefix_bits
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => {
                (a.to_bits() ^ b.to_bits()).leading_zeros() >= self.prefix_bits
            }
            _ => false,
        }
    }
}

/// Loopback, private and link-local networks.
const PRIVATE: [&str; 8] = [
    "127.0.0.0/8",
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "169.254.0.0/16",
    "::1",
    "fc00::/7",
    "fe80::/10",
];

/// Parses a setting into networks: a single network, or all private networks for the value
/// `private`.
///
/// # Errors
/// The text is neither an address nor a network.
pub fn blocks(text: &str) -> Result<Vec<Network>, BadNetwork> {
    if text == "private" {
        PRIVATE.into_iter().map(str::parse).collect()
    } else {
        text.parse().map(|block| vec![block])
    }
}

/// The client in one element of a `Forwarded` header (RFC 7239), such as
/// `for="[2001:db8::1]:99";proto=https`. Empty if the element names none.
pub fn forwarded_for(element: &str) -> &str {
    let named = element.split(';').find_map(|pair| {
        let (name, value) = pair.split_once('=')?;
        name.trim().eq_ignore_ascii_case("for").then(|| value.trim().trim_matches('"'))
    });
    named.unwrap_or_default()
}

/// Parses an address from a header, with or without a port.
pub fn address(text: &str) -> Option<IpAddr> {
    let text = text.trim();
    let bare = text.strip_prefix('[').and_then(|t| t.strip_suffix(']')).unwrap_or(text);
    bare.parse().ok().or_else(|| text.parse::<SocketAddr>().ok().map(|a| a.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contains(network: &str, address: &str) -> bool {
        network.parse::<Network>().expect(network).contains(address.parse().expect(address))
    }

    #[test]
    fn blocks_contain_their_addresses() {
        assert!(contains("10.0.0.0/8", "10.255.0.1") && !contains("10.0.0.0/8", "11.0.0.1"));
        assert!(contains("127.0.0.1", "127.0.0.1") && !contains("127.0.0.1", "127.0.0.2"));
        assert!(contains("0.0.0.0/0", "9.9.9.9") && !contains("0.0.0.0/0", "::1"));
        assert!(
            contains("2001:db8::/32", "2001:db8:1::2") && !contains("2001:db8::/32", "2001:db9::")
        );
        for bad in ["", "10.0.0.0/33", "host", "10.0.0.0/", "10.0.0/8", "::1/129"] {
            assert!(bad.parse::<Network>().is_err(), "{bad}");
        }
    }

    #[test]
    fn private_stands_for_this_machine_and_the_networks_around_it() {
        let private = blocks("private").expect("blocks");
        let is_in = |address: &str| {
            private.iter().any(|block| block.contains(address.parse().expect(address)))
        };
        assert!(
            ["127.0.0.1", "172.18.0.7", "192.168.1.1", "::1", "fd00::1"].into_iter().all(is_in)
        );
        assert!(!["172.32.0.1", "9.9.9.9", "2001:db8::1"].into_iter().any(is_in));
        assert_eq!(blocks("9.9.9.9").expect("a block"), ["9.9.9.9".parse().expect("a block")]);
        assert!(blocks("public").is_err());
    }

    #[test]
    fn the_standard_header_names_who_is_asked_for() {
        for (element, named) in [
            ("for=9.9.9.9", "9.9.9.9"),
            (" by=10.0.0.1; For=\"[2001:db8::7]:4711\" ;proto=https", "[2001:db8::7]:4711"),
            ("for=unknown", "unknown"),
            ("proto=https", ""),
        ] {
            assert_eq!(forwarded_for(element), named);
        }
    }

    #[test]
    fn addresses_come_with_and_without_ports() {
        for text in ["10.1.2.3", " 10.1.2.3:99 "] {
            assert_eq!(address(text), Some(IpAddr::from([10, 1, 2, 3])), "{text}");
        }
        for text in ["::1", "[::1]", "[::1]:99"] {
            assert_eq!(address(text), Some("::1".parse().expect("address")), "{text}");
        }
        assert_eq!(address("unknown"), None);
    }
}
