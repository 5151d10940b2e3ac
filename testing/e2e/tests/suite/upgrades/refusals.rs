//! What a release refuses, and how an operator gets out of an upgrade that is stuck.

use std::fs;

use anyhow::{Result, ensure};
use bytes::Bytes;
use e2e::advice::Advice;
use e2e::cluster::Cluster;
use e2e::follow::{RUNTIME, eventually, fails};
use e2e::rpc::Client;
use e2e::server::Program;
use e2e::shell::{Running, TIMEOUT, command, json, run};
use e2e::tools::quorate;
use prost::Message as _;
use proto::method;
use proto::quorate::v1 as pb;

use super::{NEXT, first_release, install, next_release, old_release, refuses_to_start};

fn switch(cluster: &mut Cluster, node: usize, release: &Program) -> Result<()> {
    let node = &mut cluster.servers[node];
    node.kill()?;
    install(node, release);
    node.restart()?;
    node.wait_ready()
}

fn wait_for_stage(endpoints: &str, stage: &str) -> Result<()> {
    eventually(stage, || {
        let status = json(run(endpoints, "upgrade status -w json"))?;
        ensure!(status["stage"] == stage, "{status}");
        Ok(())
    })
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn finalization_needs_all_nodes_and_then_shuts_the_old_release_out() -> Result<()> {
    let [old, next] = [old_release()?, next_release()?];
    let mut cluster = Cluster::start(&old, 3)?;
    let all = cluster.endpoints();
    wait_for_stage(&all, "current")?;
    ensure!(run(&all, "put k v; upgrade finalize")?.starts_with("Nothing has changed"));

    switch(&mut cluster, 0, &next)?;
    switch(&mut cluster, 1, &next)?;
    wait_for_stage(&all, "mixed")?;
    fails(run(&all, "upgrade finalize --yes"), "m3")?;

    // A dead node of the old release does not block the upgrade for ever.
    cluster.servers[2].kill()?;
    eventually("the removal", || run(&all, "node decommission m3 --force"))?;
    cluster.servers.truncate(2);
    wait_for_stage(&all, "unfinalized")?;
    fails(run(&all, "upgrade finalize"), "no node can return")?;
    let printed = eventually("the finalization", || run(&all, "upgrade finalize --yes"))?;
    ensure!(printed.contains(&format!("to {NEXT}. This adds")), "{printed}");
    wait_for_stage(&all, "current")?;

    let needs_next = format!("has cluster version {NEXT}");
    let token = format!("--join-token={}", run(&all, "node token")?);
    let newcomer = cluster.joining_node("old", &[&token])?;
    let newcomer = cluster.join(newcomer)?;
    newcomer.wait_exit(TIMEOUT)?;
    ensure!(newcomer.log_end().contains(&needs_next), "{}", newcomer.log_end());
    ensure!(!run(&all, "node list")?.contains("old"), "the refused node is a member");

    let node = &mut cluster.servers[0];
    node.kill()?;
    install(node, &old);
    refuses_to_start(node, &needs_next)?;
    switch(&mut cluster, 0, &next)?;
    fails(
        eventually("a read", || run(&all, "get k")).and_then(|_| run(&all, "upgrade cancel")),
        "is final",
    )?;

    // An empty directory says nothing about the version, so a repair must ask the cluster before it removes the member.
    let members = run(&all, "member list")?;
    let empty = cluster.file("empty");
    fs::create_dir(&empty)?;
    fails(
        run(&all, &format!("node repair --name=m2 --data-dir={}", empty.display())),
        &needs_next,
    )?;
    ensure!(run(&all, "member list")? == members);
    ensure!(eventually("a read", || run(&all, "get k"))? == "k\nv");
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_new_cluster_begins_with_the_newest_version_of_all_its_initial_members() -> Result<()> {
    let needs_second = "keyspace update default --advertise-client-urls=";
    let cluster = Cluster::start(&quorate()?, 3)?;
    let all = cluster.endpoints();
    eventually("a setting of version 2", || run(&all, needs_second))?;
    let status = json(run(&all, "upgrade status -w json"))?;
    ensure!(status["active_version"] == NEXT - 1 && status["finalized_ms"] == 0, "{status}");
    let events = run(&all, "events")?;
    ensure!(!events.contains("version"), "{events}");
    drop(cluster);

    let first = first_release()?;
    let mut cluster = Cluster::spawn_with(&quorate()?, 2, |settings| {
        if settings.name == "m2" {
            settings.program = first.clone();
        }
    })?;
    cluster.wait_ready()?;
    let newer = cluster.servers[0].settings.endpoint();
    wait_for_stage(&newer, "mixed")?;
    fails(run(&newer, needs_second), "upgrade finalize")?;
    ensure!(json(run(&newer, "upgrade status -w json"))?["active_version"] == 1);
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_cancelled_finalization_opens_the_way_back() -> Result<()> {
    let [old, next] = [old_release()?, next_release()?];
    let mut cluster = Cluster::start(&old, 3)?;
    wait_for_stage(&cluster.endpoints(), "current")?;
    (0..3).try_for_each(|node| switch(&mut cluster, node, &next))?;
    let first = cluster.servers[0].settings.endpoint();
    wait_for_stage(&first, "unfinalized")?;

    // A directory in the place of its temporary file keeps one node from confirming.
    let obstacle = cluster.servers[2].settings.data_dir.join("identity.new");
    fs::create_dir(&obstacle)?;
    let finalization = Running(command(&first, "upgrade finalize --yes")?.spawn()?);
    let advice = Advice::wait(&first, "upgrade", "waits for the confirmation of m3")?;
    drop(finalization);
    let node = &mut cluster.servers[1];
    node.kill()?;
    install(node, &old);
    refuses_to_start(node, "quorate upgrade cancel")?;
    switch(&mut cluster, 1, &next)?;

    advice.follow("upgrade cancel", &[])?;
    fs::remove_dir(obstacle)?;
    (0..3).try_for_each(|node| switch(&mut cluster, node, &old))?;
    wait_for_stage(&first, "current")?;
    run(&first, "put k v").map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn each_release_refuses_a_later_directory_by_name() -> Result<()> {
    let mut cluster = Cluster::start(&next_release()?, 1)?;
    wait_for_stage(&cluster.endpoints(), "current")?;
    let node = &mut cluster.servers[0];
    node.terminate()?;
    // Only the first three lines of this file and its checksum have the same layout in all releases.
    let identity = node.settings.data_dir.join("identity");
    let text = "quorate identity\nversion 99\nrelease 7.0.0\nanything else\n";
    fs::write(identity, format!("{text}checksum {:08x}\n", crc32c::crc32c(text.as_bytes())))?;
    for release in [old_release()?, next_release()?] {
        install(node, &release);
        refuses_to_start(node, "has cluster version 99")?;
        ensure!(node.log_end().contains("use Quorate 7.0.0"), "{}", node.log_end());
    }
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn only_etcds_calls_ignore_a_field_of_a_later_release() -> Result<()> {
    /// The field 1000 with the value `true`, which could ask for a dry run.
    const UNKNOWN: [u8; 3] = [0xc0, 0x3e, 1];
    let cluster = Cluster::start(&old_release()?, 1)?;
    let endpoint = cluster.endpoints();
    run(&endpoint, "keyspace create a")?;
    let call = |path, request: Vec<u8>| {
        let request = Bytes::from([&request[..], &UNKNOWN].concat());
        RUNTIME.block_on(async { Ok(Client::new(&endpoint)?.raw(path, request).await?) })
    };
    let delete = pb::KeyspaceRequest { name: "a".to_owned() };
    fails(call(method::keyspaces::DELETE, delete.encode_to_vec()), "1000")?;
    run(&endpoint, "keyspace show a")?;
    let put = proto::etcdserverpb::PutRequest { key: "k".into(), ..Default::default() };
    call(method::kv::PUT, put.encode_to_vec()).map(drop)
}
