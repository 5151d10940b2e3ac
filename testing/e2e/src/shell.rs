//! Runs commands as an operator would, and adds nodes with them.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::server::wait_for;
use crate::tools::{Version, etcd_tool, quorate};

/// How long a test waits for a condition.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// A process that ends with the test.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _may_have_ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Panics with the causes of an error.
pub fn check(outcome: Result<()>) {
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

/// Runs a program, and returns all that it prints.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success(), "{command:?}: {text}");
    Ok(text.trim().to_owned())
}

/// A command of `quorate`, whose words are separated by spaces.
pub fn command(endpoint: &str, line: &str) -> Result<Command> {
    let mut command = Command::new(quorate()?.path);
    command.args(["--endpoints", endpoint, "--command-timeout=30s"]).args(line.split(' '));
    Ok(command)
}

/// Runs the commands of `quorate` that are separated by semicolons. Returns what the last one prints.
pub fn run(endpoint: &str, lines: &str) -> Result<String> {
    lines.split("; ").try_fold(String::new(), |_, line| output(&mut command(endpoint, line)?))
}

/// Runs a command of etcdctl.
pub fn etcdctl(endpoint: &str, line: &str) -> Result<String> {
    let mut command = Command::new(etcd_tool(Version::V37, "etcdctl")?);
    output(command.args(line.split(' ')).args(["--endpoints", endpoint, "--command-timeout=30s"]))
}

/// Parses what a command has printed.
pub fn json(outcome: Result<String>) -> Result<Value> {
    Ok(serde_json::from_str(&outcome?)?)
}

/// Parses the id of a node in the JSON of our own commands.
#[must_use]
pub fn id(value: &Value) -> Option<u64> {
    u64::from_str_radix(value.as_str()?, 16).ok()
}

/// Fails unless the outcome contains this reason.
pub fn refused(outcome: Result<String>, reason: &str) -> Result<()> {
    let error = outcome.map_or_else(|error| error.to_string(), |text| format!("success: {text}"));
    ensure!(error.contains(reason), "expected {reason:?}, found {error}");
    Ok(())
}

/// Starts a node that joins with a new token, and waits until it serves.
pub fn add_node(cluster: &mut Cluster, name: &str, flags: &[&str]) -> Result<()> {
    add_node_at(cluster, name, 1, flags)
}

/// Like [`add_node`], on the [host](crate::ports::host) with this number.
pub fn add_node_at(cluster: &mut Cluster, name: &str, host: u8, flags: &[&str]) -> Result<()> {
    let token = wait_for("a token", TIMEOUT, || run(&cluster.endpoints(), "node token").ok())?;
    let mut settings =
        cluster.joining_node(name, &[&[&*format!("--join-token={token}")], flags].concat())?;
    settings.use_host(host);
    cluster.join(settings)?.wait_ready()
}

/// Returns a number of each node that is up and serving, from the output of `top`.
#[must_use]
pub fn of_serving_nodes(top: &Value, field: &str) -> Vec<u64> {
    let nodes = top["nodes"].as_array().into_iter().flatten();
    let serving = nodes.filter(|node| node["health"] == "up" && node["duty"] == "serving");
    serving.filter_map(|node| node[field].as_u64()).collect()
}

/// Waits until no replica moves and the output of `top` meets a condition. Returns this output.
pub fn converged(endpoints: &str, condition: impl Fn(&Value) -> bool) -> Result<Value> {
    let top = || json(run(endpoints, "top --once -w json")).ok();
    let is_converged =
        |top: &Value| top["moving"] == 0 && top["under_replicated"] == 0 && condition(top);
    let slowly = || {
        top()
            .filter(is_converged)
            .ok_or_else(|| std::thread::sleep(Duration::from_millis(200)))
            .ok()
    };
    wait_for("the end of all moves", 3 * TIMEOUT, slowly)
        .with_context(|| run(endpoints, "top --once").unwrap_or_default())
}
