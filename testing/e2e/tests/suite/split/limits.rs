//! The number of ranges multiplies no limit. The hostile tenant has further examples.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use client::{Client, Config, Delete, Get, Put, Txn};
use e2e::cluster::Cluster;
use e2e::rpc::block_on;
use e2e::shell::{TIMEOUT, check, run};
use e2e::tools::quorate;
use tokio::task::JoinSet;

/// One node with the keyspace `a`.
fn start(flags: &[&str], options: &str) -> Result<(Cluster, Client)> {
    let cluster = Cluster::start(&quorate()?.with(flags), 1)?;
    run(&cluster.endpoints(), &format!("keyspace create a {options}"))?;
    let (keyspace, defaults) = (Some("a".to_owned()), Config::new([cluster.endpoints()])?);
    Ok((cluster, Client::new(Config { keyspace, request_timeout: TIMEOUT, ..defaults })))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_deletion_that_returns_too_much_deletes_nothing() {
    check(block_on(async {
        // A response may have 24 MiB, and each range has 7 MB.
        let (_cluster, client) = start(&["--client-memory-bytes=67108864"], "--split-at k1,k2,k3")?;
        for number in 0..20 {
            client.put(Put::new(format!("k{}/{number}", number % 4), vec![1; 1_400_000])).await?;
        }
        let error =
            client.delete(Delete::prefix("k").prev_kv()).await.err().context("it succeeds")?;
        ensure!(error.to_string().contains("would return too much"), "{error}");
        ensure!(client.get(Get::prefix("k").count_only()).await?.count == 20);
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_rate_limit_charges_each_range_of_a_call() {
    check(block_on(async {
        let boundaries: Vec<String> = (0..64).map(|number| format!("k{number:02}")).collect();
        let (_cluster, client) =
            start(&[], &format!("--split-at {} --rate-limit 40", boundaries.join(",")))?;
        // Each costs 16 calls. As one call each, they would fit into the calls of the first second.
        let began = Instant::now();
        for _ in 0..12 {
            client.delete(Delete::prefix("k")).await?;
        }
        ensure!(began.elapsed().as_secs() >= 3, "{:?}", began.elapsed());
        Ok(())
    }));
}

#[test]
#[ignore = "night, alone: measures memory"]
fn the_first_split_of_many_leases_needs_little_memory() {
    check(block_on(async {
        // The engine may fill its cache, which has an eighth of this memory.
        let (cluster, client) = start(&["--memory-bytes=268435456"], "--split never")?;
        let mut writers = JoinSet::new();
        for first in (1..50_000).step_by(125) {
            let client = client.clone();
            writers.spawn(async move {
                for lease in first..first + 125 {
                    client.grant(3_600, Some(lease)).await?;
                }
                let put =
                    |lease| Put::new(format!("{lease:05}{}", "k".repeat(1_000)), "").lease(lease);
                client.txn(Txn::new().then((first..first + 125).map(put))).await.map(drop)
            });
        }
        writers.join_all().await.into_iter().collect::<Result<(), _>>()?;
        run(&cluster.endpoints(), "defrag")?;

        let pid = cluster.servers[0].pid().context("it runs")?;
        let peak_mib = || {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
            let line =
                status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no peak")?;
            anyhow::Ok(line.trim_end_matches("kB").trim().parse::<u64>()? >> 10)
        };
        // The allocator returns free memory after a moment. Then the peak becomes the present size.
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        std::fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
        let before = peak_mib()?;
        run(&cluster.endpoints(), "range split --yes 25 --keyspace a")?;
        let more = peak_mib()? - before;
        println!("the split has needed {more} MiB more than {before} MiB");
        ensure!(more < 100, "{more} MiB");
        Ok(())
    }));
}
