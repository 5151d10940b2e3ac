//! Operators and tenants see who causes the load, on all nodes, and a tenant sees no other one.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::server::wait_for;
use e2e::shell::{Running, TIMEOUT, check, command, json, output, refused, run};
use e2e::tools::quorate;
use proto::etcdserverpb as pb;
use proto::method::kv;
use serde_json::Value;

pub(super) const ADMINISTRATOR: &str = "--user=root:admin";
pub(super) const SHOP: &str = "--keyspace=shop --user=root:shop";

/// The keyspace `shop` has its only replica on m1, so m2 forwards its calls. Returns the endpoints of both.
pub(super) fn start(flags: &[&str]) -> Result<(Cluster, [String; 2])> {
    let program = quorate()?.with(&["--bcrypt-cost=4"]).with(flags);
    let mut cluster = Cluster::spawn_with(&program, 3, |node| {
        node.program.extra.push(format!("--locality=node={}", node.name));
    })?;
    cluster.wait_ready()?;
    let [near, far] = [0, 1].map(|at| cluster.servers[at].settings.endpoint());
    run(&near, "keyspace create shop --replicas=1 --constraint=node=m1; keyspace create bank")?;
    for (keyspace, password) in [("shop", "shop"), ("bank", "bank"), ("default", "admin")] {
        for line in
            [&format!("user add root:{password}"), "user grant-role root root", "auth enable"]
        {
            run(&near, &format!("{line} --keyspace={keyspace}"))?;
        }
    }
    for line in ["user add ann:pw", "user add bob:pw", "role add all"] {
        run(&near, &format!("{line} {SHOP}"))?;
    }
    run(&near, &format!("role grant-permission all readwrite / --prefix {SHOP}"))?;
    run(&near, &format!("user grant-role ann all {SHOP}; user grant-role bob all {SHOP}"))?;
    // The catalog copies the administrators.
    wait_for("the administrator", TIMEOUT, || run(&far, "client list").err())?;
    wait_for("a login", TIMEOUT, || run(&far, &format!("client list {ADMINISTRATOR}")).ok())?;
    Ok((cluster, [near, far]))
}

/// The entries of a list that a command prints.
fn entries(endpoint: &str, line: &str) -> Result<Vec<Value>> {
    let printed = json(run(endpoint, &format!("{line} -w json")))?;
    let list = printed.as_object().and_then(|fields| fields.values().next()?.as_array());
    list.cloned().context("no list")
}

/// Waits until the first entry of a list meets a condition.
fn first(endpoint: &str, line: &str, condition: impl Fn(&Value) -> bool) -> Result<Value> {
    let found = || entries(endpoint, line).ok()?.into_iter().next().filter(&condition);
    wait_for(line, TIMEOUT, found).with_context(|| format!("{:?}", run(endpoint, line)))
}

fn spawn(endpoint: &str, line: &str) -> Result<Running> {
    Ok(Running(command(endpoint, line)?.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?))
}

fn signal(process: &Running, name: &str) -> Result<()> {
    output(Command::new("kill").args([name, &process.0.id().to_string()])).map(drop)
}

/// Writes values of 1 MB as the user bob, and disconnects.
fn write_megabytes(endpoint: &str, count: usize) -> Result<()> {
    block_on(async {
        let client = Client::new(endpoint)?.with_keyspace("shop");
        let client = client.with_token(Some(&client.authenticate("bob", "pw").await?));
        let value = vec![7; 1_000_000].into();
        let put = pb::PutRequest { key: "/large".into(), value, ..Default::default() };
        for _ in 0..count {
            client.call::<_, ()>(kv::PUT, &put).await?;
        }
        Ok(())
    })
}

/// A tenant may name a keyspace in its request, which the command line does only for administrators.
fn names_no_other_keyspace(endpoint: &str) -> Result<()> {
    use proto::method::clients;
    use proto::quorate::v1::{ClientListRequest, SlowCallListRequest};
    e2e::rpc::block_on(async {
        let client = e2e::rpc::Client::new(endpoint)?.with_keyspace("shop");
        let token = client.authenticate("root", "shop").await?;
        let client = client.with_token(Some(&token));
        let list = ClientListRequest { keyspace: "bank".into(), ..Default::default() };
        let slow = SlowCallListRequest { keyspace: "bank".into(), ..Default::default() };
        for outcome in [
            client.call::<_, ()>(clients::LIST, &list).await,
            client.call::<_, ()>(clients::SLOW_CALLS, &slow).await,
        ] {
            ensure!(outcome.is_err_and(|error| error.message.contains("whole cluster")));
        }
        Ok(())
    })
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_largest_writer_and_the_slowest_watcher_come_first() {
    check((|| {
        let (mut cluster, [near, far]) = start(&[])?;
        // The test does not read the output of these commands, so they stop reading their events.
        let _watchers = [&near, &far]
            .map(|node| spawn(node, "watch / --prefix --keyspace=shop --user=ann:pw"))
            .into_iter()
            .collect::<Result<Vec<_>>>()?;
        let of_shop = format!("client list --keyspace shop --by=lag {ADMINISTRATOR}");
        let watchers = |lag_min: u64| {
            let mut all = entries(&far, &of_shop).ok()?;
            all.retain(|one| one["watches"] == 1 && one["lag_revisions"].as_u64() >= Some(lag_min));
            (all.len() == 2).then_some(all)
        };
        wait_for("two watchers", TIMEOUT, || watchers(0))?;
        run(&far, "bench put --prefix=/n --total=500 --warm-up=0s --keyspace=shop --user=ann:pw")?;
        write_megabytes(&far, 60)?;
        let lagging = wait_for("their lags", TIMEOUT, || watchers(10))?;
        ensure!(lagging.iter().all(|one| one["user"] == "ann" && one["read_bytes"] != 0));

        run(&near, "put k v --keyspace=bank --user=root:bank")?;
        for (endpoint, caller) in [(&near, ADMINISTRATOR), (&far, SHOP)] {
            let writer = first(endpoint, &format!("client top --by=written {caller}"), |_| true)?;
            let megabytes = writer["written_bytes"].as_u64().unwrap_or(0) / 1_000_000;
            ensure!(writer["user"] == "bob" && megabytes == 60, "{writer}");
        }
        first(&far, &format!("client top {SHOP}"), |one| one["user"] == "ann")?;
        ensure!(run(&far, &format!("client top {ADMINISTRATOR}"))?.contains("bank"));
        for list in ["list", "top", "slow"] {
            let own = entries(&far, &format!("client {list} {SHOP}"))?;
            ensure!(own.iter().all(|one| one["keyspace"] == "shop"), "{own:?}");
            let of_other = format!("client {list} --keyspace=bank --user=root:shop");
            refused(run(&far, &of_other), "authentication failed")?;
            let of_user = format!("client {list} --keyspace=shop --user=ann:pw");
            refused(run(&far, &of_user), "permission denied")?;
        }
        names_no_other_keyspace(&far)?;

        let forwarded = lagging.iter().find(|one| one["node"] == "m2").context("no watcher")?;
        let close = format!("client close {}", forwarded["id"].as_str().context("no id")?);
        refused(run(&near, &format!("{close} {SHOP}")), "whole cluster")?;
        run(&near, &format!("{close} {ADMINISTRATOR}"))?;
        ensure!(entries(&near, &of_shop)?.iter().all(|one| one["id"] != forwarded["id"]));
        refused(run(&near, &format!("{close} {ADMINISTRATOR}")), "no node has connection")?;

        cluster.servers[1].kill()?;
        cluster.servers[2].pause()?;
        let partial = run(&near, &format!("client list {ADMINISTRATOR}"))?;
        ensure!(partial.contains("ann") && partial.contains("lacks the part of"), "{partial}");
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn locks_name_their_holders_and_slow_calls_their_keys() {
    check((|| {
        let (_cluster, [near, far]) = start(&["--warning-unary-request-duration=1us"])?;
        let who = format!("lock /deploy --who {SHOP}");
        let mut holder = spawn(&far, "lock /deploy --ttl=600 --keyspace=shop --user=ann:pw")?;
        let held = first(&near, &who, |one| one["user"] == "ann" && one["is_grant"] == false)?;
        let address = held["address"].as_str().context("no address")?;
        ensure!(run(&near, &format!("client list {SHOP}"))?.contains(address), "{held}");
        let lease = held["lease"].as_str().context("no lease")?;
        ensure!(run(&far, &format!("lease timetolive {lease} --who {SHOP}"))?.contains(address));

        let _waiter = spawn(&near, "lock /deploy --keyspace=shop --user=bob:pw")?;
        wait_for("the waiter", TIMEOUT, || entries(&far, &who).ok().filter(|all| all.len() == 2))?;
        signal(&holder, "-TERM")?;
        holder.0.wait()?;
        first(&far, &who, |one| one["user"] == "bob" && one["state"] == "holds")?;

        run(&far, "put /slow v --keyspace=shop --user=bob:pw")?;
        refused(run(&far, "put /planted v --keyspace=shop"), "user name is empty")?;
        let calls = entries(&near, &format!("client slow --limit=1000 {SHOP}"))?;
        for (node, phase) in [("m1", "commit"), ("m2", "other node")] {
            let is_put = |call: &&Value| call["node"] == node && call["keys"][0] == "\"/slow\"";
            let call = calls.iter().find(is_put).with_context(|| format!("{calls:?}"))?;
            ensure!(call["user"] == "bob" && call["phases"].to_string().contains(phase), "{call}");
        }
        ensure!(!format!("{calls:?}").contains("planted"));

        // The tenant's login does not depend on the users of the cluster.
        run(&near, &format!("auth disable {ADMINISTRATOR}"))?;
        wait_for("no administrators", TIMEOUT, || run(&far, "client list").ok())?;
        run(&far, &who)?;
        Ok(())
    })());
}
