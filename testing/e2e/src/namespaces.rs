//! Linux namespaces for tests. This needs root, `unshare`, `nsenter` and `ip`.
//!
//! A test [starts itself again](this_program) in its own network, mount and process namespaces. Several tests can therefore run at the
//! same time without name conflicts. A test also leaves nothing behind, even if it is killed: when its first process ends, the kernel
//! ends all other processes, unmounts the file systems, and removes the networks and their rules.
//!
//! Inside, a test can [create a bridge](create_bridge), and [connect hosts](add_host) to it. Each host is a further network namespace.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::shell::output;

/// This variable is set in the process that runs inside of the namespaces.
const INSIDE: &str = "QUORATE_NAMESPACES_INSIDE";

/// The name of the bridge.
pub const BRIDGE: &str = "hub";

/// Whether [`this_program`] has started this process.
#[must_use]
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Returns the command that runs this program again, in new namespaces. The caller adds the arguments.
pub fn this_program() -> Result<Command> {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--"]);
    command.arg(std::env::current_exe()?).env(INSIDE, "1");
    Ok(command)
}

/// Runs a scenario in new namespaces. For this, it starts the test program again with only the calling test.
///
/// # Panics
/// If the scenario fails.
pub fn in_own_network(scenario: impl FnOnce() -> Result<()>) {
    let outcome =
        if is_inside() { ip("link set lo up").and_then(|()| scenario()) } else { run_this_test() };
    crate::shell::check(outcome);
}

fn run_this_test() -> Result<()> {
    // The test harness gives each test a thread with its name.
    let thread = std::thread::current();
    let name = thread.name().context("this is not the thread of a test")?;
    let ended = this_program()?
        .args(["--exact", name, "--include-ignored", "--nocapture"])
        .output()
        .context("unshare, from the package util-linux")?;
    let text = String::from_utf8_lossy(&ended.stdout);
    println!("{text}{}", String::from_utf8_lossy(&ended.stderr));
    ensure!(ended.status.success(), "{name}: {}", ended.status);
    ensure!(text.contains("1 passed"), "there is no test with the name {name}");
    Ok(())
}

/// Runs `ip` with arguments that are separated by spaces.
pub fn ip(line: &str) -> Result<()> {
    output(Command::new("ip").args(line.split(' '))).map(drop)
}

/// Creates the bridge. This process has the given address on it, in a network with 256 addresses.
pub fn create_bridge(address: &str) -> Result<()> {
    ensure!(is_inside(), "a bridge would change the network of the machine: use in_own_network");
    // `ip netns` stores the names of hosts as files in this directory, which other tests must not see.
    std::fs::create_dir_all("/run/netns")?;
    output(Command::new("mount").args("-t tmpfs -o mode=755 quorate-netns /run/netns".split(' ')))?;
    ip("link set lo up")?;
    // Without a fixed hardware address, that of the bridge would change with its hosts.
    ip(&format!("link add {BRIDGE} address 02:00:00:00:00:01 type bridge"))?;
    ip(&format!("addr add {address}/24 dev {BRIDGE}"))?;
    ip(&format!("link set {BRIDGE} up"))
}

/// Creates a host with this address. Its namespace and its link at the bridge get the name, which has at most 15 bytes.
pub fn add_host(name: &str, address: &str) -> Result<()> {
    ip(&format!("netns add {name}"))?;
    ip(&format!("link add {name} type veth peer name eth0 netns {name}"))?;
    ip(&format!("link set {name} master {BRIDGE} up"))?;
    ip(&format!("-n {name} link set lo up"))?;
    ip(&format!("-n {name} addr add {address}/24 dev eth0"))?;
    ip(&format!("-n {name} link set eth0 up"))
}

/// Returns the option with which `nsenter` runs a program on a host.
#[must_use]
pub fn nsenter_option(host: &str) -> String {
    format!("--net=/run/netns/{host}")
}
