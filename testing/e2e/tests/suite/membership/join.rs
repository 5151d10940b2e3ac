//! New members that are not in the member list yet, and members that have lost their data.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::server::{Server, wait_for};
use e2e::shell::{TIMEOUT, check, output, run};
use e2e::tools::{quorate, subject};
use proto::etcdserverpb as pb;
use proto::method;

const SOON: Duration = Duration::from_secs(4);

/// A new member may connect to a member that has not applied `member add` yet. It must wait for a short time. In this
/// test the new member starts before `member add`.
#[test]
#[ignore = "night: needs the server's binary"]
fn a_new_member_waits_until_it_is_in_the_member_list() {
    // A real etcd does not wait.
    let program = quorate().expect("the server under test");
    let cluster = Cluster::start(&program, 1).expect("a member");
    let settings = cluster.joining("m2").expect("ports");
    let (url, log) = (settings.peer_url(), settings.data_dir.with_extension("log"));
    let mut second = Server::start(settings).expect("the process starts");
    let outcome: Result<()> = (|| {
        wait_for("the log says that the member waits", SOON, || {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            text.contains("waiting until the member list contains this member").then_some(())
        })?;
        block_on(async {
            let client = Client::new(&cluster.servers[0].settings.endpoint())?;
            let request = pb::MemberAddRequest { peer_urls: vec![url], is_learner: false };
            let _: pb::MemberAddResponse = client
                .call(method::cluster::ADD, &request)
                .await
                .map_err(|error| anyhow::anyhow!("{error:?}"))?;
            Ok(())
        })?;
        second.wait_ready().context("after `member add`")
    })();
    outcome.unwrap_or_else(|error| panic!("{error:#}\n{}", second.log_end()));
}

/// Without `member add`, a new member must end. Its error must name the missing command.
#[test]
#[ignore = "night: needs the server's binary"]
fn a_new_member_ends_without_member_add() {
    let program = subject().expect("the server under test");
    let cluster = Cluster::start(&program, 1).expect("a member");
    let mut second =
        Server::start(cluster.joining("m2").expect("ports")).expect("the process starts");
    let status = second.wait_exit(Duration::from_secs(20)).expect("the member ends");
    assert!(!status.success(), "{status}");
    let text = second.log_end();
    assert!(program.is_etcd() || text.contains("member add m2"), "{text}");
}

/// A member that has lost its data does not know its votes and the entries that it has acknowledged. The others still
/// rely on both. So it must not start again as an initial member of the cluster. etcd rejects this too.
#[test]
#[ignore = "night: needs the server's binary"]
fn an_initial_member_that_has_lost_its_data_cannot_start_again() {
    let program = subject().expect("the server under test");
    let mut cluster = Cluster::start(&program, 3).expect("members");
    let victim = &mut cluster.servers[2];
    victim.kill().expect("kill");
    victim.wipe().expect("the data directory exists");
    victim.restart().expect("the process starts");
    let status = victim.wait_exit(Duration::from_secs(20)).expect("the member ends");
    assert!(!status.success(), "{status}");
    let text = victim.log_end();
    assert!(text.contains("has already been bootstrapped"), "{text}");
    assert!(program.is_etcd() || text.contains("member remove"), "{text}");
}

/// If no other member runs, members without data cannot know that they have served before. They bootstrap the cluster again, and their new
/// log has other entries at the same positions.
#[test]
#[ignore = "ci: needs the server's binary"]
fn two_members_that_have_bootstrapped_again_end_when_the_third_reaches_them() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        let [first, third] = [0, 2].map(|at| cluster.servers[at].settings.endpoint());
        run(&third, "put k old")?;
        // The third member must have met both others. Its file has a line for each member, and four more.
        let met =
            || std::fs::read_to_string(cluster.servers[2].settings.data_dir.join("incarnations"));
        wait_for("both peers", TIMEOUT, || met().ok().filter(|text| text.lines().count() == 7))?;
        cluster.servers.iter_mut().try_for_each(Server::kill)?;
        for server in &mut cluster.servers[..2] {
            server.wipe()?;
            server.restart()?;
        }
        wait_for("the second cluster", TIMEOUT, || run(&first, "put k new").ok())?;

        cluster.servers[2].restart()?;
        for server in &mut cluster.servers[..2] {
            ensure!(!server.wait_exit(TIMEOUT)?.success(), "{}", server.log_end());
            ensure!(server.log_end().contains("was emptied"), "{}", server.log_end());
        }
        let mut get = Command::new(quorate()?.path);
        let read = output(get.args(["get", "k", "--command-timeout=3s", "--endpoints", &third]));
        ensure!(read.is_err(), "the third member takes part in the new cluster: {read:?}");

        cluster.servers.iter_mut().try_for_each(Server::kill)?;
        cluster.servers[2].settings.program.extra.push("--force-new-cluster".to_owned());
        cluster.servers[2].restart()?;
        wait_for("the old value", TIMEOUT, || {
            run(&third, "get k").ok().filter(|text| text == "k\nold")
        })
        .map(drop)
    })());
}

/// A leader sends heartbeats to a silent member only every eight election timeouts. The new member must not wait for that.
#[test]
#[ignore = "night, alone: measures time"]
fn a_member_that_starts_late_serves_at_once() {
    check((|| {
        let mut cluster = Cluster::start(&subject()?, 3)?;
        let settings = cluster.joining("m4")?;
        let add = format!("member add m4 --peer-urls={}", settings.peer_url());
        wait_for("the new member", TIMEOUT, || run(&cluster.endpoints(), &add).ok())?;
        std::thread::sleep(Duration::from_secs(3));
        let began = std::time::Instant::now();
        let endpoint = cluster.join(settings)?.settings.endpoint();
        wait_for("a read", TIMEOUT, || run(&endpoint, "get key").ok())?;
        println!("it serves after {:?}", began.elapsed());
        ensure!(began.elapsed() < SOON, "the member has waited for a slow heartbeat");
        Ok(())
    })());
}
