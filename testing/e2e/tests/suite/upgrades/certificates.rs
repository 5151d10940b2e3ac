//! The upgrade to cluster version 2, from which on a certificate that names no keyspace needs the consent of a keyspace.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use anyhow::{Context as _, Result, anyhow, ensure};
use e2e::advice::Advice;
use e2e::certificates::Files;
use e2e::follow::{Connection, RUNTIME, Side, eventually, fails};
use e2e::rpc::Client;
use e2e::server::Program;
use e2e::shell::json;
use e2e::tools::quorate;
use net::tls::Connector;

use super::{first_release, install};

/// Connects with the certificate of `alice`, which names no keyspace.
fn connect(side: &Side, files: &Files, node: usize, keyspace: &str) -> Result<Connection> {
    let tls = Arc::new(Connector::new(&files.client(Some("alice")))?);
    let _entered = RUNTIME.enter();
    let client = Client::with_tls(&side.cluster.servers[node].settings.client_url(), tls)?;
    Ok(Connection { client: client.with_keyspace(keyspace) })
}

fn switch_all(side: &mut Side, release: &Program) -> Result<()> {
    for node in &mut side.cluster.servers {
        node.kill()?;
        install(node, release);
        node.restart()?;
    }
    eventually("the restarted nodes", || {
        let status = json(side.administer("upgrade status -w json"))?;
        let nodes = status["nodes"].as_array().context("no nodes")?;
        ensure!(status["stage"] != "mixed" && nodes.iter().all(|node| node["is_up"] == true));
        side.administer("put k v")
    })
    .map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_finalization_lists_the_affected_clients_and_locks_no_accepted_one_out() -> Result<()> {
    let files = Arc::new(Files::new()?);
    let mut side = Side::of_release(&first_release()?, 2, Some(&files))?;
    side.administer("keyspace create kept locked unused --replicas=1")?;
    switch_all(&mut side, &quorate()?)?;
    fails(
        side.administer("keyspace update kept --accept-unscoped-certificates"),
        "upgrade finalize",
    )?;

    // Each node knows only its own clients.
    let kept = connect(&side, &files, 0, "kept")?;
    let locked = connect(&side, &files, 1, "locked")?;
    for client in [&kept, &locked] {
        eventually("a write at version 1", || client.put("k"))?;
    }
    side.administer("put k v --keyspace=unused")?;
    let tls = files.flags("--cacert=@ca.crt --cert=@alice.crt --key=@alice.key").join(" ");
    let url = side.cluster.servers[0].settings.client_url();
    let advice = Advice::wait_with(&url, &tls, "upgrade", "use them in kept, locked")?;
    let status = side.administer(advice.command("upgrade status")?)?;
    ensure!(status.contains("--accept-unscoped-certificates-in=kept,locked`"), "{status}");
    ensure!(status.contains("alice") && !status.contains("unused"), "{status}");

    let finalize = "upgrade finalize --yes --accept-unscoped-certificates-in=kept";
    eventually("the refusal", || fails(side.administer(finalize), "clients of locked would lose"))?;
    let finalize = format!("{finalize} --refuse-other-unscoped-certificates");
    fails(
        side.administer(&format!("{finalize} --accept-unscoped-certificates-in=typo")),
        "typo does not exist",
    )?;
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            while !is_over.load(SeqCst) {
                if let Err(error) = kept.put("k") {
                    ensure!(!error.to_string().contains("certificate"), "{error}");
                }
            }
            kept.put("k")
        });
        let finalized = side.administer(&finalize);
        is_over.store(true, SeqCst);
        finalized.and(writer.join().map_err(|_| anyhow!("the writer has panicked"))?)
    })?;
    advice.wait_for_end()?;

    switch_all(&mut side, &quorate()?)?;
    for node in 0..2 {
        eventually("a write at version 2", || connect(&side, &files, node, "kept")?.put("k"))?;
        for keyspace in ["locked", "unused"] {
            eventually("a refusal", || {
                fails(connect(&side, &files, node, keyspace)?.put("k"), "names no keyspace")
            })?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_cancelled_finalization_leaves_no_setting_and_the_way_back_open() -> Result<()> {
    let files = Arc::new(Files::new()?);
    let mut side = Side::of_release(&first_release()?, 1, Some(&files))?;
    side.administer("keyspace create a")?;
    switch_all(&mut side, &quorate()?)?;

    // A directory in the place of its temporary file keeps the node from confirming.
    let obstacle = side.cluster.servers[0].settings.data_dir.join("identity.new");
    std::fs::create_dir(&obstacle)?;
    std::thread::scope(|scope| {
        let finalization = scope.spawn(|| {
            side.administer("upgrade finalize --yes --accept-unscoped-certificates-in=a")
        });
        eventually("the cancellation", || {
            let printed = side.administer("upgrade cancel")?;
            ensure!(printed.contains("is cancelled"), "{printed}");
            Ok(())
        })?;
        fails(
            finalization.join().map_err(|_| anyhow!("the command has panicked"))?,
            "was cancelled",
        )
    })?;
    std::fs::remove_dir(obstacle)?;

    switch_all(&mut side, &first_release()?)?;
    side.administer("keyspace update a --rate-limit=1000")?;
    eventually("a write", || connect(&side, &files, 0, "a")?.put("k"))?;
    switch_all(&mut side, &quorate()?)?;
    side.administer("upgrade finalize --yes")?;
    fails(connect(&side, &files, 0, "a")?.put("k"), "names no keyspace")
}
