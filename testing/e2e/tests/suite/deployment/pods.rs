//! The pods of the Helm chart form a cluster and repair it, with TLS and a password. [`e2e::pods`] stands in for Kubernetes.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use client::{Client, Get, Put};
use e2e::network::{call, in_own_network};
use e2e::pods::chart::{items, text};
use e2e::pods::{GATEWAY, StatefulSet};
use e2e::seaweed::Seaweed;
use e2e::shell::{json, output, refused};
use serde_json::Value;
use tokio::sync::watch;

/// Each command logs in.
const OPTIONS: &str = "--set extraArgs={--bcrypt-cost=4}";

/// A cluster with a key in each of two keyspaces.
fn cluster() -> Result<StatefulSet> {
    let mut set = StatefulSet::install(OPTIONS)?;
    set.start(&[0, 1, 2])?;
    set.start_init()?;
    settle(&mut set, 3)?;
    for line in ["put k kept", "keyspace create shop --anonymous", "put k kept --keyspace=shop"] {
        set.exec(0, line)?;
    }
    check_keys(&mut set, &[0, 1, 2])?;
    Ok(set)
}

fn check_keys(set: &mut StatefulSet, pods: &[usize]) -> Result<()> {
    for &number in pods {
        for line in ["get k", "get k --keyspace=shop"] {
            let found = set.wait_until(|set| set.exec(number, line))?;
            ensure!(found == "k\nkept", "{line} on pod {number}: {found}");
        }
    }
    Ok(())
}

/// Waits until the cluster consists of this number of voters, and has all replicas. Returns their ids by their names.
fn settle(set: &mut StatefulSet, count: usize) -> Result<BTreeMap<String, Value>> {
    set.wait_ready()?;
    set.wait_until(|set| {
        let top = json(set.exec(0, "top --once -w json"))?;
        let votes = |node: &Value| {
            node["health"] == "up" && node["duty"] == "serving" && node["is_voter"] == true
        };
        ensure!(items(&top["nodes"]).count() == count && items(&top["nodes"]).all(votes), "{top}");
        ensure!(top["moving"] == 0 && top["under_replicated"] == 0, "{top}");
        Ok(items(&top["nodes"])
            .map(|node| (text(&node["name"]).to_owned(), node["id"].clone()))
            .collect())
    })
}

#[test]
#[ignore = "night: needs root and Helm"]
fn the_first_start_works_in_any_order_and_never_serves_without_a_password() {
    in_own_network(|| {
        let mut set = StatefulSet::install(OPTIONS)?;
        for [first, second, last] in
            [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]]
        {
            for number in [first, second] {
                set.start(&[number])?;
                set.wait_for_reason(number, "a new cluster needs all 3 nodes")?;
            }
            // This client does not wait until the pod is ready.
            let door = format!("localhost:{}", 3000 + 10 * first + second);
            set.forward(&door, watch::channel(vec![format!("{}:2379", set.address(first))]).1)?;
            let mut config = client::Config::new([format!("https://{door}")])?;
            config.tls = set.client_config()?.tls;
            config.attempts_max = 1;
            let intruder = set.runtime.spawn(async move {
                loop {
                    match Client::new(config.clone()).get(Get::key("k").serializable()).await {
                        Ok(_) => anyhow::bail!("a client has read without a password"),
                        Err(error) if error.to_string().contains("user name is empty") => {
                            return Ok(());
                        }
                        Err(_) => tokio::time::sleep(std::time::Duration::from_millis(2)).await,
                    }
                }
            });
            set.start(&[last])?;
            set.wait_for_reason(0, "quorate init")?;
            set.start_init()?;
            settle(&mut set, 3)?;
            set.wait_until(|_| {
                intruder.is_finished().then_some(()).context("the intruder has no response")
            })?;
            set.runtime.block_on(intruder)??;
            set.exec(first, "put k v")?;
            ensure!(set.exec(last, "get k")? == "k\nv");
            (0..3).try_for_each(|number| set.lose_volume(number))?;
        }
        ensure!(set.restarts == 0);
        for secret in
            [set.secret("quorate-cluster", "secret")?, set.secret("quorate-root", "password")?]
        {
            ensure!((0..3).all(|number| !set.log(number).contains(&secret)));
        }
        Ok(())
    });
}

#[test]
#[ignore = "night: needs root and Helm"]
fn a_partition_delays_the_first_start() {
    in_own_network(|| {
        let mut set = StatefulSet::install(OPTIONS)?;
        set.start(&[2])?;
        set.start_init()?;
        set.set_connected(2, false);
        set.start(&[0, 1])?;
        set.wait_for_reason(0, "No answer from https://quorate-2.")?;
        set.wait_for_reason(2, "No answer from https://quorate-0.")?;
        // A waiting process ends at once, although it has the id 1.
        set.delete(1)?;
        set.start(&[1])?;
        set.wait_for_reason(1, "No answer from https://quorate-2.")?;

        // Only the link between the pods 1 and 2 remains broken. Pod 2 was the first to start.
        let route = format!("blackhole {}", set.address(1));
        call("ip", &format!("-n pod1 route add {route}"));
        set.set_connected(2, true);
        set.wait_for_reason(0, "has not reached all others yet")?;
        call("ip", &format!("-n pod1 route delete {route}"));
        settle(&mut set, 3)?;
        ensure!(set.restarts == 0);
        Ok(())
    });
}

#[test]
#[ignore = "night: needs root and Helm"]
fn each_pod_replaces_its_lost_volume() {
    in_own_network(|| {
        let mut set = cluster()?;
        for number in 0..3 {
            let before = settle(&mut set, 3)?;
            set.lose_volume(number)?;
            set.start(&[number])?;
            for (name, id) in settle(&mut set, 3)? {
                ensure!(
                    (id != before[&name]) == (name == format!("quorate-{number}")),
                    "the id of {name}"
                );
            }
        }
        ensure!(set.restarts == 0);
        check_keys(&mut set, &[0, 1, 2])
    });
}

#[test]
#[ignore = "night: needs root and Helm"]
fn a_new_pod_is_ready_only_when_the_next_volume_may_be_lost() {
    in_own_network(|| {
        let mut set = cluster()?;
        set.lose_volume(2)?;
        set.wait_until(|set| set.exec(0, "node decommission quorate-2 --force"))?;
        set.exec(0, "cluster update --placement paused")?;
        for _restart in 0..2 {
            set.start(&[2])?;
            set.wait_until(|set| refused(set.readiness(2), "awaits its replicas"))?;
            check_keys(&mut set, &[2])?;
            set.delete(2)?;
        }
        set.exec(0, "cluster update --placement running")?;
        set.start(&[2])?;
        for number in [1, 0] {
            set.wait_ready()?;
            set.lose_volume(number)?;
            set.start(&[number])?;
        }
        settle(&mut set, 3)?;
        check_keys(&mut set, &[0, 1, 2])
    });
}

#[test]
#[ignore = "night: needs root and Helm"]
fn two_lost_volumes_of_three_wait_for_a_recovery() {
    in_own_network(|| {
        let mut set = cluster()?;
        set.lose_volume(0)?;
        set.lose_volume(1)?;
        // With --initial-cluster, the two would bootstrap the cluster again while the third is down.
        set.delete(2)?;
        set.start(&[0, 1])?;
        set.wait_for_reason(0, "No answer from https://quorate-2.")?;
        set.start(&[2])?;
        for number in [0, 1] {
            set.wait_for_reason(number, "run `quorate cluster recover` on https://quorate-2.")?;
        }
        set.wait_until(|set| set.exec(2, "cluster recover --yes --lost quorate-0,quorate-1"))?;
        settle(&mut set, 3)?;
        check_keys(&mut set, &[0, 1, 2])?;

        // Now the survivor keeps running, and `default` is no longer replicated on all members.
        set.lose_volume(1)?;
        set.lose_volume(2)?;
        set.start(&[1, 2])?;
        set.wait_for_reason(1, "run `quorate cluster recover` on https://quorate-0.")?;
        set.wait_until(|set| set.exec(0, "cluster recover --yes --lost quorate-1,quorate-2"))?;
        settle(&mut set, 3)?;
        ensure!(set.restarts == 0);
        check_keys(&mut set, &[0, 1, 2])
    });
}

#[test]
#[ignore = "night: needs root and Helm"]
fn the_cluster_grows_to_five_shrinks_and_grows_with_the_old_volumes() {
    in_own_network(|| {
        let mut set = cluster()?;
        let five = format!("{OPTIONS} --set replicas=5");
        ensure!(!set.upgrade(&five)?, "growing restarts the pods");
        set.start(&[3, 4])?;
        let before = settle(&mut set, 5)?;

        set.exec(0, "node decommission quorate-4")?;
        set.wait_for_reason(4, "this node was removed")?;
        // This pod does not learn of its removal.
        set.kill(3);
        set.wait_until(|set| set.exec(0, "node decommission quorate-3"))?;
        set.upgrade(OPTIONS)?;
        set.delete(4)?;
        settle(&mut set, 3)?;
        check_keys(&mut set, &[0, 1, 2])?;
        ensure!(set.restarts == 0);

        set.upgrade(&five)?;
        set.start(&[3, 4])?;
        let after = settle(&mut set, 5)?;
        ensure!(["quorate-3", "quorate-4"].iter().all(|&name| after[name] != before[name]));
        check_keys(&mut set, &[3, 4])?;

        // Here other nodes can take the replicas of a lost volume.
        set.lose_volume(0)?;
        set.start(&[0])?;
        settle(&mut set, 5)?;
        check_keys(&mut set, &[0])
    });
}

#[test]
#[ignore = "night, alone: needs root and Helm, and a stalled node would fail requests"]
fn a_rolling_restart_fails_no_request() {
    in_own_network(|| {
        let mut set = cluster()?;
        let is_over = watch::Sender::new(false);
        let mut clients = Vec::new();
        for key in ["a", "b", "c"] {
            let config = set.client_config()?;
            let is_over = is_over.subscribe();
            clients.push(set.runtime.spawn(async move {
                let client = Client::new(config);
                let mut puts = 0;
                while !*is_over.borrow() {
                    client.put(Put::new(key, "v")).await?;
                    puts += 1;
                    ensure!(client.get(Get::key(key)).await?.kvs[0].version == puts);
                }
                Ok(puts)
            }));
        }
        ensure!(set.upgrade(&format!("{OPTIONS} --set image.tag=next"))?);
        set.roll()?;
        // After a replacement, the readiness of a pod no longer depends on `default`. Rules have the same effect.
        set.exec(0, "keyspace update default --replicas 3")?;
        set.roll()?;
        is_over.send_replace(true);
        for client in clients {
            let puts = set.runtime.block_on(client)??;
            println!("{puts} puts");
            ensure!(puts > 0);
        }
        ensure!(set.restarts == 0);
        Ok(())
    });
}

#[test]
#[ignore = "night: needs root, Helm and SeaweedFS"]
fn the_backups_of_the_values_survive_the_loss_of_all_volumes() {
    in_own_network(|| {
        let mut store = Seaweed::start()?;
        store.wait_writable()?;
        let local_url = store.url("prod");
        let (bucket, address) = local_url.split_once("http://").context("an endpoint")?;
        let url = format!("{bucket}http://{GATEWAY}:9000");
        let secrets =
            format!("{OPTIONS} --set backup.credentialsSecret=s3,backup.encryptionKeySecret=key");
        let mut set = StatefulSet::install(&format!(
            "{secrets} --set backup.url={url},backup.retention=30d"
        ))?;
        set.set_secret("s3", "credentials", &std::fs::read_to_string(store.credentials_file())?);
        set.set_secret("key", "key", &"7".repeat(64));
        set.start(&[0, 1, 2])?;
        set.start_init()?;
        // The store may have the backups of a lost cluster.
        set.wait_until(|set| refused(set.exec(0, "status"), "cannot look for earlier backups"))?;
        refused(set.readiness(0), "waits for")?;
        set.forward(&format!("{GATEWAY}:9000"), watch::channel(vec![address.to_owned()]).1)?;
        settle(&mut set, 3)?;
        for line in ["put k kept", "keyspace create shop --anonymous", "put k kept --keyspace=shop"]
        {
            set.exec(0, line)?;
        }
        set.wait_until(|set| {
            let report = set.exec(0, "backup verify")?;
            ensure!(report.matches("1 key at").count() == 2, "{report}");
            Ok(())
        })?;
        let status = set.exec(0, "backup status")?;
        ensure!(status.contains("30d"), "{status}");

        (0..3).try_for_each(|number| set.lose_volume(number))?;
        set.start(&[0, 1, 2])?;
        set.wait_for_reason(0, "quorate init --data-dir /data/quorate")?;
        set.exec(0, "init --data-dir /data/quorate")?;
        let all_wait = |set: &mut StatefulSet| {
            (0..3)
                .try_for_each(|number| set.wait_for_reason(number, "quorate backup restore --all"))
        };
        all_wait(&mut set)?;
        set.lose_volume(2)?;
        set.start(&[2])?;
        all_wait(&mut set)?;
        refused(set.exec(1, "get k --command-timeout=3s"), "waits for")?;
        let status = set.exec(0, "status").err().context("the status is fine")?.to_string();
        let advice = status.split('`').find_map(|text| text.strip_prefix("quorate backup restore"));
        let arguments = advice.with_context(|| status.clone())?.replace('\'', "");
        set.exec(0, &format!("backup restore{arguments}"))?;
        settle(&mut set, 3)?;
        check_keys(&mut set, &[0, 1, 2])
    });
}

#[test]
#[ignore = "night: needs root and Helm"]
fn the_values_for_discovery_open_its_ports() {
    in_own_network(|| {
        let values = "discovery.http=true,discovery.dns=true,discovery.dnsTruncate=true,tls.enabled=false,auth.existingSecret=a,auth.existingSecretKey=b";
        let mut set = StatefulSet::install(&format!("{OPTIONS} --set {values}"))?;
        set.set_secret("a", "b", "secret");
        set.start(&[0, 1, 2])?;
        set.start_init()?;
        settle(&mut set, 3)?;
        set.exec(0, "keyspace update default --publish-dns")?;
        let mut client = e2e::consul::Client::new(format!("{}:8500", set.address(1)).parse()?)
            .with_token("root:secret");
        client.write("agent/service/register", r#"{"Name": "web"}"#)?;
        set.wait_until(|set| {
            let server = format!("@{}", set.address(2));
            let found = output(Command::new("dig").args([
                &server,
                "-p",
                "8600",
                "+short",
                "web.service.consul",
            ]))?;
            ensure!(found == GATEWAY, "{found}");
            Ok(())
        })
    });
}
