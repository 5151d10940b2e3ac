//! File systems as they really behave: full ones, those without a size, and files that disappear.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::disk::SmallDisk;
use e2e::rpc::{Client, block_on};
use e2e::server::POLL;
use e2e::shell::TIMEOUT;
use e2e::tools::quorate;

use super::disk::{check_keys, fill, put_until_success};

/// Another program takes all space. The node keeps running, can restart, and takes writes when there is space again.
fn survives_a_neighbor(kind: &str) -> Result<()> {
    let disk = SmallDisk::format(kind, 600)?;
    let mut cluster =
        Cluster::spawn_with(&quorate()?, 1, |node| node.data_dir = disk.path().join("m1"))?;
    cluster.wait_ready()?;
    let endpoint = cluster.endpoints();
    let result = block_on(async {
        let client = Client::new(&endpoint)?;
        put_until_success(&client, 0).await?;
        disk.take_all()?;
        let full = fill(&client, 1, 200).await?;
        cluster.servers[0].kill()?;
        cluster.servers[0].restart()?;
        let client = Client::new(&endpoint)?;
        let end = Instant::now() + TIMEOUT;
        while let Err(error) = check_keys(&client, full).await {
            ensure!(
                Instant::now() < end && cluster.servers[0].exited()?.is_none(),
                "after a restart: {error:#}"
            );
            tokio::time::sleep(POLL).await;
        }
        disk.free()?;
        put_until_success(&client, full).await?;
        check_keys(&client, full + 1).await
    });
    result.with_context(|| cluster.servers[0].log_end())
}

#[test]
#[ignore = "night: needs root"]
fn a_node_survives_a_full_xfs() -> Result<()> {
    survives_a_neighbor("xfs")
}

#[test]
#[ignore = "night: needs root"]
fn a_node_survives_a_full_btrfs() -> Result<()> {
    survives_a_neighbor("btrfs")
}

#[test]
#[ignore = "night: needs root"]
fn a_file_system_without_a_size_is_not_full() -> Result<()> {
    let disk = SmallDisk::mount(0)?;
    let mut cluster =
        Cluster::spawn_with(&quorate()?, 1, |node| node.data_dir = disk.path().join("m1"))?;
    cluster.wait_ready()?;
    let status = e2e::shell::run(&cluster.endpoints(), "put key value; status")?;
    ensure!(status.contains("No problems."), "{status}");
    Ok(())
}

#[test]
#[ignore = "ci: starts a server"]
fn a_node_does_not_start_with_an_older_log() -> Result<()> {
    let mut cluster = Cluster::start(&quorate()?, 1)?;
    let (endpoint, old) = (cluster.endpoints(), cluster.file("old"));
    let node = &mut cluster.servers[0];
    let log = node.settings.data_dir.join("log");
    e2e::lives::copy_directory(&log, &old)?;
    // The log continues in a second file.
    block_on(async {
        let client = Client::new(&endpoint)?;
        for number in 0..40 {
            put_until_success(&client, number).await?;
        }
        anyhow::Ok(())
    })?;
    node.kill()?;
    std::fs::remove_dir_all(&log)?;
    std::fs::rename(old, log)?;
    let mut inspect = Command::new(&node.settings.program.path);
    inspect.args(["debug", "inspect", "verify", "--data-dir"]).arg(&node.settings.data_dir);
    let report = inspect.output()?;
    ensure!(
        !report.status.success() && format!("{report:?}").contains("is an earlier copy"),
        "{report:?}"
    );
    node.restart()?;
    node.wait_exit(TIMEOUT)?;
    ensure!(node.log_end().contains("is an earlier copy"), "{}", node.log_end());
    Ok(())
}
