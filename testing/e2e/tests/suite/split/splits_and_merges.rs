//! Ranges split and merge while clients run: by command, by rule, and by themselves.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::server::wait_for;
use e2e::shell::{TIMEOUT, check, command, converged, json, refused, run};
use e2e::tools::quorate;
use e2e::traffic::Traffic;
use prost::Message;
use proto::etcdserverpb as pb;
use proto::method::kv;
use serde_json::Value;

/// Runs commands in the keyspace `big`.
fn big(cluster: &Cluster, lines: &str) -> Result<String> {
    let running = cluster.servers.iter().filter(|server| server.is_running());
    let endpoints = running.map(|server| server.settings.endpoint()).collect::<Vec<_>>().join(",");
    lines
        .split("; ")
        .try_fold(String::new(), |_, line| run(&endpoints, &format!("{line} --keyspace=big")))
}

fn data_ranges(cluster: &Cluster) -> Result<Vec<Value>> {
    Ok(json(big(cluster, "range list -w json"))?["ranges"].as_array().context("no ranges")?[1..]
        .to_vec())
}

fn wait_for_ranges(
    cluster: &Cluster,
    is_expected: impl Fn(&[Value]) -> bool,
) -> Result<Vec<Value>> {
    let found = || {
        data_ranges(cluster)
            .ok()
            .filter(|all| is_expected(all))
            .ok_or_else(|| std::thread::sleep(Duration::from_millis(200)))
            .ok()
    };
    wait_for("the ranges", 5 * TIMEOUT, found)
        .with_context(|| big(cluster, "range list").unwrap_or_default())
}

fn fill(cluster: &Cluster, prefix: &str, keys: u64, value_bytes: u64) -> Result<Value> {
    let load = format!(
        "--prefix={prefix} --dist=sequential --key-space={keys} --total={keys} --value-size={value_bytes}"
    );
    let report =
        json(big(cluster, &format!("bench put {load} --clients=32 --warm-up=0s --quiet -w json")))?;
    ensure!(report["failures"] == 0, "{report}");
    Ok(report)
}

fn hash(cluster: &Cluster) -> Result<Value> {
    let found = json(run(
        &cluster.servers[0].settings.endpoint(),
        "get k --keyspace=big; endpoint hashkv -w json --keyspace=big --command-timeout=600s",
    ))?;
    Some(found[0]["HashKV"]["hash"].clone()).filter(Value::is_number).context("no hash")
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn clients_notice_neither_splits_nor_merges() {
    check((|| {
        let cluster = Cluster::start(&quorate()?, 4)?;
        run(&cluster.endpoints(), "keyspace create big")?;
        big(&cluster, "put ~/old v")?;
        let traffic = Traffic::start(
            &Vec::from_iter(cluster.endpoints().split(',').map(str::to_owned)),
            &["big"],
        )?;
        for key in ["~/", "!", "#", "big", "big"] {
            traffic.advance(50)?;
            big(&cluster, &format!("range split --yes {key}"))?;
        }
        refused(big(&cluster, "range merge ~/"), "still has history")?;
        refused(big(&cluster, "range merge x"), "no range begins")?;
        let bundle = tempfile::NamedTempFile::new()?;
        run(&cluster.endpoints(), &format!("debug bundle {}", bundle.path().display()))?;
        let bundle = std::fs::read_to_string(bundle.path())?;
        ensure!(
            bundle.contains("splits at") && !bundle.contains("~/"),
            "a boundary may be a client's key"
        );
        big(&cluster, "compaction 3")?;
        wait_for("the merge", TIMEOUT, || big(&cluster, "range merge ~/").ok())?;
        big(&cluster, "range merge !")?;
        run(&cluster.endpoints(), "keyspace rule set big ~/ --replicas 1")?;
        refused(big(&cluster, "range merge ~/"), "need this boundary")?;
        wait_for_ranges(&cluster, |all| all.len() == 5 && all[3]["voters"][1].is_null())?;
        ensure!(big(&cluster, "get ~/old")?.ends_with('v'));
        traffic.advance(50)?;
        traffic.check("after splits and merges")?;
        let (failed, events) =
            (traffic.take_failed_calls(), run(&cluster.endpoints(), "events --last 1000")?);
        ensure!(
            failed.is_empty() && events.contains("(rule for a prefix)"),
            "{failed:?}\n{events}"
        );
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_stream_continues_through_the_first_split() {
    check(block_on(async {
        let cluster = Cluster::start(&quorate()?, 1)?;
        run(&cluster.endpoints(), "keyspace create big")?;
        for prefix in ["a", "b", "c"] {
            fill(&cluster, prefix, 150, 100_000)?;
        }
        let client = Client::new(&cluster.endpoints())?.with_keyspace("big");
        let request = pb::RangeRequest {
            key: "a".into(),
            range_end: "d".into(),
            limit: 440,
            ..Default::default()
        };
        let expected: pb::RangeResponse = client.call(kv::RANGE, &request).await?;
        let (mut parts, mut all) = (
            client.server_stream(kv::RANGE_STREAM, &request).await?,
            pb::RangeStreamResponse::default(),
        );
        for number in 0.. {
            let Some(part) = parts.message().await? else { break };
            all.merge(part)?;
            if let Some((_, key)) = [(0, "b"), (15, "c")].iter().find(|(at, _)| *at == number) {
                big(&cluster, &format!("range split --yes {key}; put c later"))?;
            }
        }
        ensure!(all.range_response == Some(expected));
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_queue_keeps_few_ranges_and_the_boundary_of_its_operator() {
    check((|| {
        let cluster = Cluster::start(&quorate()?.with(&["--auto-compaction-retention=2s"]), 3)?;
        run(&cluster.endpoints(), "keyspace create big --split=always --range-bytes=256KiB")?;
        big(&cluster, "range split --yes p")?;
        for round in 0..3 {
            fill(&cluster, &format!("q{round}/"), 100, 8000)?;
            wait_for_ranges(&cluster, |all| all.len() >= 5)?;
            big(&cluster, &format!("del q{round}/ --prefix; put head {round}"))?;
            wait_for_ranges(&cluster, |all| all.len() == 2)?;
        }
        let events = run(&cluster.endpoints(), "events --last 1000")?;
        ensure!(events.contains("(size)") && events.contains("(small and idle)"), "{events}");
        ensure!(big(&cluster, "range locate \\x71")?.contains("\"p\".."));
        let port = cluster.servers[0].settings.client_port;
        let metrics = e2e::server::http_get(port, "/metrics", TIMEOUT)?;
        let count = metrics
            .lines()
            .find_map(|line| line.strip_prefix("quorate_range_splits_and_merges_total "));
        ensure!(count.is_some_and(|count| count != "0"), "{count:?}");
        Ok(())
    })());
}

/// Seven ranges of more than 4 MiB lose eleven of twelve keys. They then merge until no two neighbours fit into a quarter of `--range-bytes`.
#[test]
#[ignore = "ci: needs the server's binary"]
fn ranges_that_have_lost_most_keys_merge() {
    check((|| {
        let cluster = Cluster::start(&quorate()?, 3)?;
        run(&cluster.endpoints(), "keyspace create big --split=always --range-bytes=8MiB")?;
        // Each group of 768 KiB has its own keys to keep and to delete.
        let mut groups = 0;
        while data_ranges(&cluster).map_or(true, |all| all.len() < 7) {
            ensure!(groups < 200, "the ranges do not split");
            fill(&cluster, &format!("k{groups:03}/keep"), 4, 16 << 10)?;
            fill(&cluster, &format!("k{groups:03}/old"), 44, 16 << 10)?;
            groups += 1;
        }
        big(&cluster, "range split --yes z")?;
        for group in 0..groups {
            big(&cluster, &format!("del k{group:03}/old --prefix"))?;
        }
        compact_after_a_put(&cluster)?;
        let expected = hash(&cluster)?;

        let size = |range: &Value| range["size_bytes"].as_u64().unwrap_or(0);
        let ranges = wait_for_ranges(&cluster, |all| {
            let Some((_, automatic)) = all.split_last() else { return false };
            // Until the compaction has freed the deleted keys, no two ranges fit.
            automatic.iter().map(size).sum::<u64>() < groups * (96 << 10)
                && automatic.windows(2).all(|two| size(&two[0]) + size(&two[1]) >= 2 << 20)
        })?;
        // Splits can lag behind the writes, so the number of ranges does not show that any have merged.
        wait_for("a merge", TIMEOUT, || {
            let events = run(&cluster.endpoints(), "events --last 1000").ok()?;
            events.contains("(small and idle)").then_some(())
        })?;
        println!("{:?}", ranges.iter().map(size).collect::<Vec<_>>());
        ensure!(hash(&cluster)? == expected);
        ensure!(big(&cluster, "range locate z")?.contains("\"z\".."), "the operator's boundary");
        Ok(())
    })());
}

/// Compacts all writes to the keys before `z`.
fn compact_after_a_put(cluster: &Cluster) -> Result<()> {
    let revision = json(big(cluster, "put z 1 -w json"))?["header"]["revision"].clone();
    big(cluster, &format!("compaction {revision}")).map(drop)
}

/// `QUORATE_DATA_MIB` is the size of the merged range (default: 16).
#[test]
#[ignore = "ci: needs the server's binary"]
fn an_operator_merges_a_range_of_many_steps() {
    check((|| {
        let mib: u64 = std::env::var("QUORATE_DATA_MIB").map_or(Ok(16), |text| text.parse())?;
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        run(&cluster.endpoints(), "keyspace create big --split-at=k,z")?;
        fill(&cluster, "k/", mib * 256, 4 << 10)?;
        fill(&cluster, "larger-than-a-step/", 2, 1_400_000)?;
        compact_after_a_put(&cluster)?;
        let expected = hash(&cluster)?;
        wait_for("the merge", 5 * TIMEOUT, || {
            let began_at = std::time::Instant::now();
            let result =
                command(&cluster.endpoints(), "range merge k --keyspace=big").ok()?.output();
            let result = result.ok()?;
            println!("{}{:?}", String::from_utf8_lossy(&result.stderr), began_at.elapsed());
            (data_ranges(&cluster).ok()?.len() == 2).then_some(())
        })?;
        ensure!(hash(&cluster)? == expected);

        cluster.servers.iter_mut().try_for_each(|server| server.kill())?;
        cluster.servers.iter_mut().try_for_each(|server| server.restart())?;
        wait_for("the same keys", TIMEOUT, || hash(&cluster).ok().filter(|one| *one == expected))
            .map(drop)
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn one_node_continues_alone_after_splits() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 3)?;
        run(&cluster.endpoints(), "keyspace create big")?;
        big(&cluster, "put a 1; put k 2; put z 3; range split --yes g")?;
        run(&cluster.servers[0].settings.endpoint(), "range split --yes n --keyspace=big")?;
        let before = hash(&cluster)?;
        cluster.servers.iter_mut().try_for_each(|server| server.kill())?;
        cluster.servers[0].settings.program.extra.push("--force-new-cluster".to_owned());
        cluster.servers[0].restart()?;
        wait_for("the same keys", TIMEOUT, || {
            hash(&cluster).ok().filter(|after| *after == before)
        })?;
        big(&cluster, "range split --yes t; put z 4").map(drop)
    })());
}

/// `QUORATE_DATA_MIB` is the size (default: 1,000). The test needs ten times as much disk space.
#[test]
#[ignore = "night, alone: takes minutes"]
fn a_keyspace_grows_over_six_nodes_by_itself() {
    check((|| {
        let mib: u64 = std::env::var("QUORATE_DATA_MIB").map_or(Ok(1_000), |text| text.parse())?;
        let (cluster, backup) = (Cluster::start(&quorate()?, 6)?, tempfile::tempdir()?);
        run(&cluster.endpoints(), "keyspace create big --split=always --range-bytes=64MiB")?;
        println!("{}", fill(&cluster, "k/", mib * 64, 16 << 10)?);
        let size = |range: &Value| range["size_bytes"].as_u64().unwrap_or(0);
        wait_for_ranges(&cluster, |all| {
            !all.is_empty() && all.iter().all(|range| size(range) < 80 << 20)
        })?;
        converged(&cluster.endpoints(), |_| true)?;
        let (ranges, mut shares) =
            (data_ranges(&cluster)?, std::collections::BTreeMap::<_, u64>::new());
        for range in &ranges {
            range["voters"]
                .as_array()
                .into_iter()
                .flatten()
                .for_each(|node| *shares.entry(node.to_string()).or_default() += size(range));
        }
        let bytes: u64 = ranges.iter().map(size).sum();
        let percent: Vec<_> = shares.values().map(|share| 100 * share / bytes).collect();
        println!("{bytes} bytes in {} ranges; the nodes have {percent:?} %", ranges.len());
        ensure!(percent.len() == 6);
        let expected = hash(&cluster)?;
        run(&cluster.endpoints(), &format!("backup save {}", backup.path().display()))
            .with_context(|| cluster.servers.iter().map(|one| one.log_end()).collect::<String>())?;
        drop(cluster);
        let other = Cluster::start(&quorate()?, 1)?;
        run(
            &other.endpoints(),
            &format!("backup restore --all --from {}", backup.path().display()),
        )?;
        ensure!(hash(&other)? == expected && data_ranges(&other)?.len() >= ranges.len());
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_demo_splits_its_keyspace_and_gives_ranges_to_a_new_member() {
    check((|| {
        let mut demo = command("unused:1", "demo --no-tour --writers=0 --add-after=5s --for=600s")?;
        let mut demo = demo.stdout(std::process::Stdio::piped()).spawn()?;
        let lines = std::io::BufRead::lines(std::io::BufReader::new(
            demo.stdout.take().context("no pipe")?,
        ));
        let has_ranges =
            |line: String| line.contains(" n6 ") && line.matches(['●', '○']).count() > 1;
        let is_shown = lines.map_while(Result::ok).any(has_ranges);
        // The demo ends when it cannot print.
        demo.wait()?;
        ensure!(is_shown);
        Ok(())
    })());
}
