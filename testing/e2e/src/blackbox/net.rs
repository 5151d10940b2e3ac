//! The network of a run. Each member has its own network namespace. A bridge connects them, and iptables drops
//! packets.
//!
//! | address | used by |
//! |---|---|
//! | 10.77.0.200 | the clients, in the run's own namespace |
//! | 10.77.0.I | member I, from 1 on |
//! | 10.77.0.(100 + I) | the proxy of member I |
//!
//! All traffic between members passes through the proxies. A member advertises the address of its proxy to its peers,
//! and its connections to peers also come from that address. A rule for the address of a proxy therefore applies to
//! all traffic with that member, in connections that either side has opened.

use anyhow::{Context, Result};

use super::host::call;
use crate::namespaces::{self, BRIDGE};

/// The address of the run's own namespace.
pub const OWN_ADDRESS: &str = "10.77.0.200";
/// The port for clients.
pub const CLIENT_PORT: u16 = 2379;
/// The keyspace of the clients in a run with nodes, and its port.
pub const KEYSPACE: &str = "tenant";
/// See [`KEYSPACE`].
pub const KEYSPACE_PORT: u16 = 2381;
/// The port for peers, of the members and of their proxies.
pub const PEER_PORT: u16 = 2380;

/// The position of a member in the cluster, from 1 on. When a member is replaced, the new one gets the same slot.
pub type Slot = usize;

/// Returns the address of a member.
#[must_use]
pub fn address(slot: Slot) -> String {
    format!("10.77.0.{slot}")
}

/// Returns the address of a member's proxy.
#[must_use]
pub fn proxy_address(slot: Slot) -> String {
    format!("10.77.0.{}", 100 + slot)
}

/// Returns the address and port at which a member serves clients.
#[must_use]
pub fn endpoint(slot: Slot) -> String {
    format!("{}:{CLIENT_PORT}", address(slot))
}

/// Returns the peer URL that a member advertises.
#[must_use]
pub fn peer_url(slot: Slot, has_tls: bool) -> String {
    let scheme = if has_tls { "https" } else { "http" };
    format!("{scheme}://{}:{PEER_PORT}", proxy_address(slot))
}

/// Returns the option with which `nsenter` runs a program in the network namespace of a member.
#[must_use]
pub fn nsenter_option(slot: Slot) -> String {
    namespaces::nsenter_option(&host(slot))
}

fn host(slot: Slot) -> String {
    format!("member{slot}")
}

/// Creates the network for `members` members.
pub fn build(members: usize) -> Result<()> {
    namespaces::create_bridge(OWN_ADDRESS)?;
    for slot in 1..=members {
        namespaces::ip(&format!("addr add {}/24 dev {BRIDGE}", proxy_address(slot)))?;
        namespaces::add_host(&host(slot), &address(slot))?;
    }
    Ok(())
}

/// Drops all packets from one member to another from now on.
pub fn drop_packets(from: Slot, to: Slot) -> Result<()> {
    iptables(from, &["-A", "OUTPUT", "-d", &proxy_address(to), "-j", "DROP"])?;
    iptables(to, &["-A", "INPUT", "-s", &proxy_address(from), "-j", "DROP"])?;
    Ok(())
}

/// Returns how many packets the current rules of a member have dropped.
pub fn dropped_packets(slot: Slot) -> Result<u64> {
    let list = iptables(slot, &["-L", "-v", "-n", "-x"])?;
    let mut packets = 0;
    for line in list.lines() {
        let mut fields = line.split_whitespace();
        if let (Some(count), Some(_), Some("DROP")) = (fields.next(), fields.next(), fields.next())
        {
            packets += count.parse::<u64>().with_context(|| line.to_owned())?;
        }
    }
    Ok(packets)
}

/// Removes all rules of a member.
pub fn heal(slot: Slot) -> Result<()> {
    iptables(slot, &["-F"]).map(drop)
}

fn iptables(slot: Slot, args: &[&str]) -> Result<String> {
    let space = nsenter_option(slot);
    call("nsenter", [space.as_str(), "iptables", "-w"].iter().chain(args))
}
