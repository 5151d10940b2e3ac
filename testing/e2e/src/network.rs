//! Cuts the links between nodes, in a test with [a network of its own](in_own_network). This needs root and `iptables`.

use std::process::Command;

pub use crate::namespaces::in_own_network;
use crate::server::Settings;

/// Runs a program, such as `tc`.
///
/// # Panics
/// If it fails.
pub fn call(program: &str, args: &str) {
    let status = Command::new(program).args(args.split(' ')).status();
    let status = status.unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(status.success(), "{program} {args}: {status}");
}

/// Lets a node run in a group with the number of its peer port, by which the firewall recognizes its packets.
pub fn mark(node: &mut Settings) {
    let group = format!("--regid={}", node.peer_port);
    let wrapper = ["setpriv", &group, "--clear-groups", "--pdeathsig", "KILL", "--"];
    node.program.wrapper.extend(wrapper.map(str::to_owned));
}

/// Drops packets between two [marked](mark) nodes, until this value is dropped.
pub struct Cut(Vec<String>);

impl Cut {
    /// Drops all packets.
    #[must_use]
    pub fn link(one: &Settings, other: &Settings) -> Self {
        Self::new(one, other, "")
    }

    /// Prevents only new connections.
    #[must_use]
    pub fn new_connections(one: &Settings, other: &Settings) -> Self {
        Self::new(one, other, " --syn")
    }

    /// Drops the packets above 1,400 bytes that peers send to a node, like a tunnel that hides its MTU. The loopback device then has
    /// an MTU of 1,500 bytes.
    #[must_use]
    pub fn large_packets(node: &Settings) -> Self {
        call("ip", "link set lo mtu 1500");
        Self::add(vec![format!(
            "OUTPUT -p tcp --dport {} -m length --length 1401:65535 -j DROP",
            node.peer_port
        )])
    }

    fn new(one: &Settings, other: &Settings, filter: &str) -> Self {
        let rule = |(from, to): (&Settings, &Settings)| {
            let (group, port) = (from.peer_port, to.peer_port);
            format!("OUTPUT -p tcp{filter} -m owner --gid-owner {group} --dport {port} -j DROP")
        };
        Self::add([(one, other), (other, one)].map(rule).to_vec())
    }

    fn add(rules: Vec<String>) -> Self {
        rules.iter().for_each(|rule| call("iptables", &format!("-A {rule}")));
        Self(rules)
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        self.0.iter().for_each(|rule| call("iptables", &format!("-D {rule}")));
    }
}
