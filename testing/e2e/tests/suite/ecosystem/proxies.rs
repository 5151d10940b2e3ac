//! etcd's own programs in front of the members: `etcd gateway`, `etcd grpc-proxy` and `etcdctl make-mirror`.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::ports;
use e2e::server::wait_for;
use e2e::tools::{Version, etcd_tool, oracle, subject};

/// A program that runs until this is dropped.
struct Background(Child);

impl Background {
    fn start(tool: &str, arguments: &str) -> Result<Self> {
        let mut command = Command::new(etcd_tool(Version::V37, tool)?);
        command.args(arguments.split(' ')).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self(command.spawn()?))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ended_already = self.0.kill();
        let _reaped = self.0.wait();
    }
}

/// Runs etcdctl for at most a minute. Returns its output if it succeeds.
fn ctl(endpoints: &str, arguments: &str) -> Result<String> {
    let output = Command::new("timeout")
        .arg("60")
        .arg(etcd_tool(Version::V37, "etcdctl")?)
        .args(["--endpoints", endpoints])
        .args(arguments.split(' '))
        .output()?;
    let text = String::from_utf8(output.stdout)?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "etcdctl {arguments}: {text}{error}");
    Ok(text)
}

fn until_key_has(endpoints: &str, key: &str, value: &str) {
    let get = format!("get --print-value-only {key}");
    wait_for(&format!("{key} = {value}"), Duration::from_secs(60), || {
        (ctl(endpoints, &get).ok()?.trim_end() == value).then_some(())
    })
    .expect("the key arrives");
}

/// Uses the members through a proxy, and restarts one of them meanwhile.
fn use_through(proxy: &str, cluster: &mut Cluster) -> Result<()> {
    wait_for("the proxy", Duration::from_secs(60), || ctl(proxy, "get x").ok())?;
    for index in 0..cluster.servers.len() {
        let value = format!("value{index}");
        ctl(proxy, &format!("put key {value}"))?;
        until_key_has(proxy, "key", &value);
        let lease = ctl(proxy, "lease grant 600")?;
        let lease = lease.split(' ').nth(1).context("an id")?;
        ctl(proxy, &format!("put --lease {lease} leased {value}"))?;
        ensure!(ctl(proxy, &format!("lease timetolive --keys {lease}"))?.contains("[leased]"));
        ensure!(ctl(proxy, "lock name echo locked")?.contains("locked"));
        ctl(proxy, &format!("lease revoke {lease}"))?;
        // etcdctl ends when the command that it runs for an event fails.
        let event = ctl(proxy, "watch --rev 1 key -- false").expect_err("the command fails");
        ensure!(event.to_string().contains("exit status 1"), "no event: {event}");
        cluster.servers[index].terminate()?;
        cluster.servers[index].restart()?;
        cluster.wait_ready()?;
    }
    Ok(())
}

#[test]
#[ignore = "night: needs the server's binary and a real etcd"]
fn etcds_proxies_work_with_our_members() {
    let run = || -> Result<()> {
        let mut cluster = Cluster::start(&subject()?, 3)?;
        let members = cluster.endpoints();
        let proxy = format!("127.0.0.1:{}", ports::free()?);
        let gateway = format!("gateway start --endpoints={members} --listen-addr={proxy}");
        let _gateway = Background::start("etcd", &gateway)?;
        use_through(&proxy, &mut cluster).context("etcd gateway")?;
        let proxy = format!("127.0.0.1:{}", ports::free()?);
        let grpc_proxy = format!("grpc-proxy start --endpoints={members} --listen-addr={proxy}");
        let _grpc_proxy = Background::start("etcd", &grpc_proxy)?;
        use_through(&proxy, &mut cluster).context("etcd grpc-proxy")
    };
    run().unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "night: needs the server's binary and a real etcd"]
fn a_mirror_copies_from_and_to_etcd() {
    let ours = Cluster::start(&subject().expect("the server under test"), 1).expect("a member");
    let etcd = Cluster::start(&oracle().expect("etcd 3.7"), 1).expect("an etcd");
    for (from, to) in [(&ours, &etcd), (&etcd, &ours)] {
        let (from, to) = (from.endpoints(), to.endpoints());
        ctl(&from, "put early 1").expect("a put");
        let _mirror = Background::start("etcdctl", &format!("--endpoints {from} make-mirror {to}"))
            .expect("make-mirror");
        until_key_has(&to, "early", "1");
        ctl(&from, "put late 2").expect("a put");
        until_key_has(&to, "late", "2");
        ctl(&from, "del --prefix ").expect("a deletion");
        until_key_has(&to, "early", "");
        until_key_has(&to, "late", "");
    }
}
