//! The networks that the health checks of a keyspace may reach.
//!
//! A connection to `::ffff:10.0.0.1` reaches `10.0.0.1`. So such an address, or such a network, counts only as its IPv4 form.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};

/// Each node has the records of all keyspaces, so the setting must be short.
const TEXT_BYTES_MAX: usize = 2048;

/// The length of the prefix `::ffff:0:0/96`, which contains the IPv4-mapped IPv6 addresses.
const MAPPED_PREFIX_BITS: u8 = 96;

/// A list of networks and addresses, such as `10.0.0.0/8,fd00::1`. The empty text is the empty list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks(Vec<IpNet>);

/// Why a text is not a valid list of [`Networks`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworksError {
    /// The text exceeds its limit.
    #[error(
        "a list of networks has at most {TEXT_BYTES_MAX} bytes: name fewer and larger networks"
    )]
    TooLong,
    /// This item is neither a network nor an address.
    #[error("{0:?} is no network: write it like 10.0.0.0/8, fd00::/8 or 192.0.2.1")]
    Invalid(String),
}

impl Networks {
    /// Whether it contains no address.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one of the networks has this address.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|network| network.contains(&address))
    }
}

impl FromStr for Networks {
    type Err = NetworksError;

    fn from_str(text: &str) -> Result<Self, NetworksError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(NetworksError::TooLong);
        }
        if text.is_empty() {
            return Ok(Self::default());
        }
        text.split(',').map(|one| parse_network(one.trim())).collect::<Result<_, _>>().map(Self)
    }
}

fn parse_network(text: &str) -> Result<IpNet, NetworksError> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let network = network.map_err(|_| NetworksError::Invalid(text.to_owned()))?;
    if let IpNet::V6(network) = network
        && let Some(address) = network.addr().to_ipv4_mapped()
        && let Some(bits) = network.prefix_len().checked_sub(MAPPED_PREFIX_BITS)
    {
        return Ok(Ipv4Net::new(address, bits).expect("at most 32 bits remain").into());
    }
    Ok(network)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contains(networks: &str, address: &str) -> bool {
        networks.parse::<Networks>().unwrap().contains(address.parse().unwrap())
    }

    #[test]
    fn a_list_has_networks_and_single_addresses() {
        let list = "10.0.0.0/8, 192.0.2.1,fd00::/8";
        for address in ["10.255.0.1", "192.0.2.1", "fd12::1"] {
            assert!(contains(list, address), "{address}");
            assert!(!contains("", address), "{address}");
        }
        for address in ["11.0.0.0", "192.0.2.2", "::1"] {
            assert!(!contains(list, address), "{address}");
        }
    }

    #[test]
    fn a_mapped_address_counts_only_as_ipv4() {
        assert!(contains("10.0.0.0/8", "::ffff:10.0.0.1"));
        assert!(contains("::ffff:10.0.0.0/104", "10.1.0.1"));
        assert!(!contains("::ffff:10.0.0.0/104", "11.0.0.1"));
        assert!(!contains("::/0", "::ffff:127.0.0.1"));
    }

    #[test]
    fn invalid_and_long_lists_are_refused() {
        let long = ["10.0.0.1"; 300].join(",");
        for text in [" ", "localhost", "10.0.0.0/33", "10.0.0.0/8,", &long] {
            assert!(text.parse::<Networks>().is_err(), "{text}");
        }
    }
}
