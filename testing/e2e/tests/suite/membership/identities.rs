//! Which process counts as a member: copies, older disks, and new addresses.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::advice::Advice;
use e2e::follow::{Side, eventually, fails};
use e2e::lives::{copy_directory, relocate, start_copies};
use e2e::ports;
use e2e::server::Server;
use e2e::shell::{TIMEOUT, run};

use crate::tenants::quarantined_replicas::status;

const ROLLED_BACK: &str = "node m1 has returned with an older state";

fn three_nodes() -> Result<Side> {
    let mut side = Side::quorate(3, None)?;
    side.use_default();
    Ok(side)
}

/// Each node is paused in turn, for longer than its connections last. So one of them is the leader.
#[test]
#[ignore = "night: starts two clusters"]
fn a_copy_does_not_take_the_seat_of_a_paused_node() -> Result<()> {
    let mut side = three_nodes()?;
    side.kill()?;
    let copies = start_copies(&side.cluster.servers)?;
    side.restart()?;
    status(&side.endpoints[0], "a second process claims", true)?;
    eventually("a refused recovery", || {
        fails(run(&copies.endpoints(), "cluster recover"), "Do not recover here")
    })?;
    for (index, copy) in copies.servers.iter().enumerate() {
        side.pause(index)?;
        std::thread::sleep(Duration::from_secs(15));
        eventually("a write", || side.administer("put key value"))?;
        let read = run(&copy.settings.endpoint(), "get key --consistency=s")?;
        ensure!(read.is_empty() && !copy.is_healthy(), "a copy takes part: {read}");
    }
    Ok(())
}

#[test]
#[ignore = "ci: starts two clusters"]
fn a_separated_copy_has_its_own_tokens() -> Result<()> {
    let mut side = Side::quorate(1, None)?;
    side.use_default();
    side.enable_users()?;
    let root = side.connect(0, Some("root"))?;
    let revision = root.put("key")?;
    side.kill()?;
    relocate(&side.cluster.servers, &["--copy=one"])?;
    relocate(&side.cluster.servers, &["--copy=one"])?;
    side.restart()?;
    let copied = eventually("the copy", || side.connect(0, Some("root")))?;
    ensure!(copied.read_all(0)?.count == 1 && copied.revision()? > revision + 1_000_000_000);
    eventually("the end of the old token", || fails(root.put("key"), "invalid auth token"))?;
    side.kill()?;
    fails(relocate(&side.cluster.servers, &["--copy=one"]), "has already run with that token")
}

/// Stops the first node, whose disk then lacks 50 puts. Another node leads.
fn roll_back(side: &mut Side) -> Result<()> {
    let old = side.cluster.file("old");
    let data_dir = side.cluster.servers[0].settings.data_dir.clone();
    side.cluster.servers[0].terminate()?;
    copy_directory(&data_dir, &old)?;
    side.restart()?;
    let client = side.connect(0, None)?;
    for _ in 0..50 {
        eventually("a write", || client.put("key"))?;
    }
    side.cluster.servers[0].terminate()?;
    side.cluster.servers[0].wipe()?;
    Ok(std::fs::rename(old, data_dir)?)
}

#[test]
#[ignore = "ci: starts a cluster"]
fn an_older_disk_continues_only_by_force_and_removes_no_other_node() -> Result<()> {
    let mut side = three_nodes()?;
    roll_back(&mut side)?;
    start_and_expect_end(&mut side.cluster.servers[0])?;
    status(&side.urls(), ROLLED_BACK, true)?;
    // The node itself remembers, when no peer can tell it.
    side.cluster.servers[1..].iter_mut().try_for_each(Server::pause)?;
    start_and_expect_end(&mut side.cluster.servers[0])?;
    side.cluster.servers[0].settings.program.extra.push("--force-new-cluster".to_owned());
    side.restart()?;
    side.cluster.servers[0].wait_ready()?;
    side.cluster.servers[1..].iter_mut().try_for_each(Server::resume)?;
    side.cluster.wait_ready()?;
    ensure!(eventually("a write", || side.connect(0, None)?.put("key"))? > 1_000_000_000);
    // A removed node would end within this time.
    std::thread::sleep(Duration::from_secs(5));
    side.cluster.check_alive()
}

fn start_and_expect_end(node: &mut Server) -> Result<()> {
    node.restart()?;
    ensure!(
        !node.wait_exit(TIMEOUT)?.success() && node.log_end().contains("A disk was rolled back"),
        "{}",
        node.log_end()
    );
    Ok(())
}

#[test]
#[ignore = "ci: starts a cluster"]
fn an_initial_member_whose_disk_knows_no_peer_ends() -> Result<()> {
    let mut cluster = e2e::cluster::Cluster::start(&e2e::tools::quorate()?, 1)?;
    let old = cluster.file("old");
    let data_dir = cluster.servers[0].settings.data_dir.clone();
    cluster.servers[0].terminate()?;
    copy_directory(&data_dir, &old)?;
    cluster.servers[0].restart()?;
    cluster.wait_ready()?;
    let token = format!("--join-token={}", run(&cluster.endpoints(), "node token")?);
    cluster.join(cluster.joining_node("m2", &[&token])?)?.wait_ready()?;
    cluster.servers[0].kill()?;
    cluster.servers[0].wipe()?;
    std::fs::rename(old, data_dir)?;
    start_and_expect_end(&mut cluster.servers[0])
}

/// With its usual options, the first node bootstraps a second cluster, whose clients would see no data and no problem.
#[test]
#[ignore = "ci: starts a cluster"]
fn a_first_node_that_has_lost_its_disk_ends_and_is_repaired() -> Result<()> {
    let mut cluster = e2e::cluster::Cluster::start(&e2e::tools::quorate()?, 1)?;
    let first = cluster.endpoints();
    let token = format!("--join-token={}", run(&first, "node token")?);
    for name in ["m2", "m3"] {
        cluster.join(cluster.joining_node(name, &[&token])?)?.wait_ready()?;
    }
    run(&first, "put key old")?;
    eventually("three replicas", || run(&first, "node can-stop m1"))?;
    let second = cluster.servers[1].settings.endpoint();
    let node = &mut cluster.servers[0];
    node.kill()?;
    node.wipe()?;
    start_and_expect_end(node)?;
    start_and_expect_end(node)?;

    let (directory, url) = (node.settings.data_dir.display(), node.settings.peer_url());
    let repair = format!(
        "node repair --name=m1 --data-dir={directory} --listen-peer-urls={url} --initial-advertise-peer-urls={url}"
    );
    eventually("the repair", || run(&second, &repair))?;
    node.restart()?;
    ensure!(eventually("the repaired node", || run(&first, "get key"))? == "key\nold");

    // Now its peers know it by another id than the one that its options give it.
    node.kill()?;
    node.wipe()?;
    start_and_expect_end(node)
}

/// Only the operator can say that the old cluster is given up.
#[test]
#[ignore = "ci: starts a cluster"]
fn a_first_node_that_has_served_again_ends_for_its_old_peer_until_it_is_forced() -> Result<()> {
    let mut cluster = e2e::cluster::Cluster::start(&e2e::tools::quorate()?, 1)?;
    let first = cluster.endpoints();
    let token = format!("--join-token={}", run(&first, "node token")?);
    cluster.join(cluster.joining_node("m2", &[&token])?)?.wait_ready()?;
    cluster.servers.iter_mut().try_for_each(Server::kill)?;
    let [node, old] = &mut cluster.servers[..] else { unreachable!("there are two nodes") };
    node.wipe()?;
    node.restart()?;
    eventually("a write", || run(&first, "put key new"))?;
    node.terminate()?;
    node.restart()?;
    old.restart()?;
    ensure!(!node.wait_exit(TIMEOUT)?.success(), "{}", node.log_end());
    node.settings.program.extra.push("--force-new-cluster".to_owned());
    node.restart()?;
    status(&first, "the nodes of an older cluster still run", true)?;
    old.kill()?;
    status(&first, "older cluster", false)?;
    ensure!(run(&first, "get key")? == "key\nnew");
    Ok(())
}

/// Otherwise its clients would write to another cluster than its options name. No node of that cluster has to answer.
#[test]
#[ignore = "ci: starts a server"]
fn a_node_that_has_started_alone_does_not_ignore_join() -> Result<()> {
    let mut alone = e2e::cluster::Cluster::start(&e2e::tools::quorate()?, 1)?;
    run(&alone.endpoints(), "member add never --learner --peer-urls=http://127.0.0.1:2")?;
    refuses_to_join(&mut alone.servers[0], "http://127.0.0.1:1")
}

/// The last node of a cluster may still have the option with which it has joined.
#[test]
#[ignore = "ci: starts two clusters"]
fn a_node_that_has_had_a_peer_ignores_join_unless_it_names_another_cluster() -> Result<()> {
    let start = || e2e::cluster::Cluster::start(&e2e::tools::quorate()?, 1);
    let (mut own, other) = (start()?, start()?);
    let first = own.endpoints();
    let token = format!("--join-token={}", run(&first, "node token")?);
    own.join(own.joining_node("m2", &[&token])?)?.wait_ready()?;
    eventually("the removal", || run(&first, "node decommission m2 --force"))?;
    let removed = own.servers[1].settings.peer_url();
    let node = &mut own.servers[0];
    refuses_to_join(node, &other.servers[0].settings.peer_url())?;

    node.terminate()?;
    node.settings.program.extra.push(format!("--join={removed}"));
    node.restart()?;
    node.wait_ready()
}

/// Checks that a running node does not start again with `--join`, but does without it.
fn refuses_to_join(node: &mut Server, url: &str) -> Result<()> {
    node.terminate()?;
    node.settings.initial_cluster.clear();
    node.settings.program.extra.push(format!("--join={url}"));
    node.restart()?;
    ensure!(!node.wait_exit(TIMEOUT)?.success(), "{}", node.log_end());
    ensure!(node.log_end().contains("has a cluster of its own"), "{}", node.log_end());

    node.settings.program.extra.pop();
    node.restart()?;
    node.wait_ready()
}

/// The log of an idle node grows, so its position no longer shows the rollback.
#[test]
#[ignore = "night: starts a cluster"]
fn a_leader_notices_an_older_disk_that_has_run_alone() -> Result<()> {
    let mut side = three_nodes()?;
    roll_back(&mut side)?;
    let node = &mut side.cluster.servers[0];
    let listed = std::mem::replace(&mut node.settings.peer_port, ports::free()?);
    node.restart()?;
    std::thread::sleep(Duration::from_secs(60));
    node.kill()?;
    node.settings.peer_port = listed;
    node.restart()?;
    run(&side.endpoints[1], "put key value")?;
    status(&side.endpoints[1], ROLLED_BACK, true)
}

#[test]
#[ignore = "ci: starts a cluster"]
fn a_node_that_has_moved_is_down_until_the_list_has_its_address() -> Result<()> {
    let mut side = three_nodes()?;
    let node = &mut side.cluster.servers[0];
    node.terminate()?;
    node.settings.peer_port = ports::free()?;
    node.restart()?;
    let url = node.settings.peer_url();
    status(&side.endpoints[1], "claims to be node m1, but does not answer at its peer URL", true)?;
    ensure!(!side.cluster.servers[0].is_healthy(), "an announced address counts");
    let member = format!("{:x}", side.id_of(0));
    let listed = run(&side.endpoints[1], "member list")?;
    ensure!(listed.contains(&member) && !listed.contains(&url), "{listed}");
    Advice::wait(&side.endpoints[1], "wrong_address", "node m1")?
        .follow("member update", &[&member, "--peer-urls", &url])?;
    side.cluster.wait_ready()?;
    status(&side.endpoints[1], "No problems", true).map(drop)
}

/// The second voter needs the first for a quorum, and only a learner can tell it where that is.
#[test]
#[ignore = "ci: starts a cluster"]
fn a_node_takes_a_newer_list_from_a_peer() -> Result<()> {
    let mut cluster = e2e::cluster::Cluster::start(&e2e::tools::quorate()?, 2)?;
    let learner = cluster.joining("learner")?;
    eventually("a learner", || {
        run(
            &cluster.endpoints(),
            &format!("member add learner --learner --peer-urls={}", learner.peer_url()),
        )
    })?;
    cluster.join(learner.clone())?;
    eventually("its start", || {
        ensure!(!cluster.servers[2].log_with("ready to serve").is_empty());
        Ok(())
    })?;
    cluster.servers.iter_mut().try_for_each(Server::terminate)?;
    cluster.servers[0].settings.peer_port = ports::free()?;
    let url = cluster.servers[0].settings.peer_url();
    run(
        &cluster.endpoints(),
        &format!("node relocate m1={url} --data-dir={}", learner.data_dir.display()),
    )?;
    cluster.servers.iter_mut().try_for_each(Server::restart)?;
    cluster.servers[1].wait_ready()
}
