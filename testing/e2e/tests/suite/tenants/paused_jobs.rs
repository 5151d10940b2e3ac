//! A job or a mirror that crashes nodes is paused in the whole cluster, and a stuck thread is a problem.

use anyhow::{Result, ensure};
use e2e::advice::Advice;
use e2e::consul::Site;
use e2e::follow::{Migration, eventually, fails};
use e2e::server::Server;
use e2e::shell::json;

use crate::tenants::quarantined_replicas::status;
use crate::tenants::shards::Frozen;

/// Restarts a node with the record that a failed allocation would leave. `owner` is `job ID` or `mirror ID`.
pub(crate) fn crash(node: &mut Server, owner: &str) -> Result<()> {
    node.kill()?;
    std::fs::write(node.settings.data_dir.join("crashes"), format!("crashed {owner}\n"))?;
    node.restart()?;
    node.wait_ready()?;
    eventually("the report of the crash", || {
        ensure!(
            !std::fs::read_to_string(node.settings.data_dir.join("crashes"))?.contains("incident")
        );
        Ok(())
    })
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_mirror_is_paused_on_all_nodes_until_a_retry() -> Result<()> {
    let mut site = Site::start(3, &[])?;
    let third = site.cluster.servers[2].settings.endpoint();
    site.run("keyspace create shop --publish-dns")?;
    let owner = format!("mirror {}", json(site.run("keyspace show shop -w json"))?["id"]);
    site.client(2).write("agent/service/register?dc=shop", r#"{"Name":"web"}"#)?;
    let list = |site: &Site, node| site.client(node).read("catalog/service/web?dc=shop");

    crash(&mut site.cluster.servers[0], &owner)?;
    eventually("the services after one crash", || list(&site, 0))?;
    crash(&mut site.cluster.servers[1], &owner)?;
    status(
        &third,
        "service discovery of keyspace shop is paused: it has crashed node m1, and then crashed node m2",
        true,
    )?;
    site.cluster.servers[0].kill()?;
    site.cluster.servers[0].restart()?;
    for node in 0..3 {
        eventually("the pause", || fails(list(&site, node), "is paused"))?;
        eventually("another keyspace", || site.client(node).read("catalog/services"))?;
    }
    eventually("etcd's API", || site.run("put --keyspace shop key value"))?;

    Advice::wait(&third, "job_paused", "keyspace shop")?.follow("keyspace retry", &[])?;
    for node in 0..3 {
        ensure!(eventually("the services", || list(&site, node))?[0]["ServiceName"] == "web");
    }
    Ok(())
}

#[test]
#[ignore = "ci: needs etcd"]
fn a_paused_job_copies_nothing_but_can_still_take_over() -> Result<()> {
    Migration::start(1)?.test(|both| {
        both.source.run(None, "put key first")?;
        both.follow("")?;
        let third = both.target.cluster.servers[2].settings.endpoint();
        let owner = format!("job {}", both.job()?["id"]);
        let pause = |both: &mut Migration| {
            for node in &mut both.target.cluster.servers[..2] {
                crash(node, &owner)?;
            }
            status(
                &third,
                &format!("{owner} (follow) of keyspace {} is paused", both.target.keyspace),
                true,
            )
        };
        pause(both)?;
        ensure!(both.job()?["state"] == "paused");
        fails(both.promote(""), "keyspace retry")?;
        both.target.run(None, "put key second")?;
        Advice::wait(&third, "job_paused", &owner)?.follow("keyspace retry", &[])?;
        both.wait_for_copy(3)?;

        pause(both)?;
        both.source.run(None, "put key third")?;
        both.source.kill()?;
        both.promote("--yes --force")?;
        ensure!(both.target.run(None, "get key --print-value-only")? == "second");
        Ok(())
    })
}

#[test]
#[ignore = "night: needs root"]
fn a_stuck_thread_is_a_problem_at_all_nodes() -> Result<()> {
    let site = Site::start(3, &[])?;
    let second = site.cluster.servers[1].settings.endpoint();
    for (thread, problem) in [
        ("discovery", "the thread discovery of node m1 is stuck"),
        ("frontend-0", "node m1 runs, but does not answer calls"),
    ] {
        let frozen = Frozen::new(site.cluster.servers[0].thread(thread)?)?;
        status(&second, problem, true)?;
        drop(frozen);
        status(&second, problem, false)?;
    }
    eventually("the event", || {
        ensure!(e2e::shell::run(&second, "events")?.contains("discovery of node m1 is stuck"));
        Ok(())
    })
}
