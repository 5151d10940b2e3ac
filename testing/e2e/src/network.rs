//! A network of its own for a test, in which it can cut the links between nodes. This needs root, `unshare`, `ip` and `iptables`.

use std::process::Command;

use anyhow::Result;

use crate::server::Settings;

/// This variable is set in the process that runs inside of the namespace.
pub(crate) const INSIDE: &str = "QUORATE_NETWORK_INSIDE";

/// Runs a scenario in a new network namespace. For this, it starts the test program again with only the calling test.
///
/// # Panics
/// If the scenario fails.
pub fn in_own_network(scenario: impl FnOnce() -> Result<()>) {
    if std::env::var_os(INSIDE).is_some() {
        call("ip", "link set lo up");
        return crate::shell::check(scenario());
    }
    // The test harness gives each test a thread with its name.
    let thread = std::thread::current();
    let name = thread.name().expect("the thread of a test");
    let program = std::env::current_exe().expect("the path of this program");
    let output = Command::new("unshare")
        .args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "--"])
        .arg(program)
        .args(["--exact", name, "--include-ignored", "--nocapture"])
        .env(INSIDE, "1")
        .output()
        .expect("unshare, from the package util-linux");
    let (text, errors) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    println!("{text}{errors}");
    assert!(output.status.success(), "{name}: {}", output.status);
    assert!(text.contains("1 passed"), "there is no test with the name {name}");
}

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

    fn new(one: &Settings, other: &Settings, filter: &str) -> Self {
        let rule = |(from, to): (&Settings, &Settings)| {
            let (group, port) = (from.peer_port, to.peer_port);
            format!("OUTPUT -p tcp{filter} -m owner --gid-owner {group} --dport {port} -j DROP")
        };
        let rules = [(one, other), (other, one)].map(rule).to_vec();
        rules.iter().for_each(|rule| call("iptables", &format!("-A {rule}")));
        Self(rules)
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        self.0.iter().for_each(|rule| call("iptables", &format!("-D {rule}")));
    }
}
