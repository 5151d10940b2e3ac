//! Two real API servers of Kubernetes use a split keyspace with TLS and a user, while its nodes are killed or its ranges split.
//!
//! The first server answers lists and watches from its cache. The second has no cache, and passes them to the nodes. Clients change
//! pods in four namespaces, each of which has its own range. In the end, the test requires:
//!
//! - Both servers have sent the same events, in the order of their revisions, and among them each acknowledged write.
//! - Each list is at least as new as the writes that were acknowledged before it, and equals the events up to its revision.
//!
//! `QUORATE_ROUNDS` is the number of kills or splits. During splits, no call may fail, and no cache may be rebuilt.

use std::fs;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::{Cluster, own_hosts};
use e2e::kubernetes::{
    ApiServer, NAMESPACES, Seen, Watch, judge, new_pod, revision, write_and_list,
};
use e2e::ports;
use e2e::server::{Server, wait_for};
use e2e::shell::{TIMEOUT, check, json, output, run};
use e2e::tools::quorate;
use serde_json::json;

const NODES: usize = 5;
/// The last one divides a namespace.
const BOUNDARIES: &str = "/registry/leases/,/registry/namespaces/,/registry/pods/,/registry/secrets/,\
                          /registry/pods/b/,/registry/pods/c/,/registry/pods/d/,/registry/pods/d/p2";
/// The number of acknowledged writes that a round waits for: with the node down, and again after its restart.
const WRITES_PER_STEP: usize = 60;

fn work(servers: &[ApiServer], namespace: &str, seen: &Mutex<Seen>, is_over: &AtomicBool) {
    for step in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
        write_and_list(servers, namespace, step, seen);
    }
}

/// The nodes, with the keyspace `prod` on a port of its own.
struct Store {
    files: Files,
    cluster: Cluster,
    endpoints: String,
}

impl Store {
    fn start(options: &str) -> Result<Self> {
        let files = Files::new()?;
        files.issue("root", &[])?;
        files.issue_for_keyspace("apiserver", "prod")?;
        fs::write(files.path("tokens"), "admin,admin,1,system:masters\n")?;
        let mut use_own_host = own_hosts(1);
        let cluster = Cluster::spawn_with(&quorate()?, NODES, |settings| {
            use_own_host(settings);
            settings.tls = true;
            settings.program.extra.extend(files.flags(
                "--cert-file=@server.crt --key-file=@server.key --trusted-ca-file=@ca.crt --client-cert-auth --peer-auto-tls \
                 --bcrypt-cost=4",
            ));
        })?;
        let port = ports::free()?;
        let url = |node: &Server| format!("https://{}", node.settings.keyspace_endpoint(port));
        let endpoints = Vec::from_iter(cluster.servers.iter().map(url)).join(",");
        let store = Self { files, cluster, endpoints };
        wait_for("the cluster", TIMEOUT, || store.administer("put k v").ok())?;
        store.administer(&format!(
            "user add root:admin; user grant-role root root; auth enable; keyspace create prod --port={port} --anonymous {options}"
        ))?;
        for line in [
            "user add root:owner",
            "user add apiserver:x",
            "user grant-role root root",
            "user grant-role apiserver root",
            "auth enable",
        ] {
            store.administer(&format!("{line} --keyspace=prod"))?;
        }
        Ok(store)
    }

    fn administer(&self, lines: &str) -> Result<String> {
        let running = self.cluster.servers.iter().filter(|server| server.is_running());
        let endpoints =
            running.map(|server| server.settings.client_url()).collect::<Vec<_>>().join(",");
        let root = self.files.for_keyspace("root", "prod")?;
        let tls = format!("--cacert=@ca.crt --cert=@{root}.crt --key=@{root}.key");
        let tls = self.files.flags(&tls).join(" ");
        lines
            .split("; ")
            .try_fold(String::new(), |_, line| run(&endpoints, &format!("{line} {tls}")))
    }

    /// In even rounds the leader of the sequencer, and otherwise each node in turn.
    fn victim(&self, round: usize) -> Result<usize> {
        let leader = || {
            let list = self.administer("range list --keyspace=prod").ok()?;
            let name = list.lines().nth(1)?.split_whitespace().nth(2)?;
            self.cluster.servers.iter().position(|server| server.settings.name == name)
        };
        if round.is_multiple_of(2) {
            wait_for("a leader", TIMEOUT, leader)
        } else {
            Ok(round / 2 % NODES)
        }
    }

    /// Most splits move pods that clients are changing to the new range.
    fn split_ranges(&self, rounds: usize, seen: &Mutex<Seen>) -> Result<()> {
        let count = || seen.lock().expect("no client panics").writes.len();
        for round in 0..rounds {
            let goal = count() + NAMESPACES.len();
            wait_for("writes", TIMEOUT, || (count() >= goal).then_some(()))?;
            let (namespace, pod, suffix) = (NAMESPACES[round % 4], round / 4 % 5, round / 20);
            self.administer(&format!(
                "range split --yes /registry/pods/{namespace}/p{pod}{suffix} --keyspace=prod"
            ))?;
        }
        Ok(())
    }

    fn kill_nodes(&mut self, rounds: usize, seen: &Mutex<Seen>) -> Result<()> {
        let count = || seen.lock().expect("no client panics").writes.len();
        let progress = || {
            let goal = count() + WRITES_PER_STEP;
            wait_for("writes", TIMEOUT, || (count() >= goal).then_some(()))
        };
        for round in 0..rounds {
            progress()?;
            self.cluster.check_alive()?;
            let victim = self.victim(round)?;
            self.cluster.servers[victim].kill()?;
            progress()?;
            self.cluster.servers[victim].restart()?;
        }
        progress()
    }
}

#[test]
#[ignore = "night: needs kube-apiserver"]
fn no_event_is_lost_and_no_list_is_stale_while_nodes_are_killed() {
    check(run_clients(false));
}

#[test]
#[ignore = "night: needs kube-apiserver"]
fn no_call_fails_and_no_cache_is_rebuilt_while_ranges_split() {
    check(run_clients(true));
}

/// The cache has a pod that the backup lacks. It must drop that pod, although the API server keeps running.
#[test]
#[ignore = "night: needs kube-apiserver"]
fn a_cache_follows_the_restore_of_a_destroyed_cluster() {
    let scenario = || {
        let mut s3 = e2e::seaweed::Seaweed::start()?;
        let mut store = Store::start(&format!("--split-at={BOUNDARIES}"))?;
        let access = format!("{} --credentials={}", s3.https_url("backups"), s3.credentials_file());
        s3.wait_writable()?;
        store.administer(&format!("backup enable {access}"))?;
        let server = ApiServer::start(&store.files, &store.endpoints, true)?;
        server.send("POST", "/api/v1/namespaces", &json!({ "metadata": { "name": "a" } }))?;
        let create = |pod| server.send("POST", "/api/v1/namespaces/a/pods", &new_pod(pod));
        let cache_has = |expected: &[&str]| {
            let cached = || {
                let list = json(output(&mut server.curl("/api/v1/pods?resourceVersion=0"))).ok()?;
                let names = list["items"].as_array()?.iter().map(|pod| &pod["metadata"]["name"]);
                if names.eq(expected) { revision(&list).ok() } else { None }
            };
            wait_for(&format!("a cache with {expected:?}"), 3 * TIMEOUT, cached)
                .with_context(|| server.log())
        };
        let kept = revision(&create("kept")?)?;
        let uploaded = || {
            json(store.administer("keyspace show prod -w json")).ok()?["backup"]["revision"]
                .as_u64()
        };
        wait_for("the upload", TIMEOUT, || uploaded().filter(|&revision| revision >= kept))?;
        s3.kill()?;
        create("lost")?;
        cache_has(&["kept", "lost"])?;

        for node in &mut store.cluster.servers {
            node.kill()?;
            node.wipe()?;
        }
        s3.restart()?;
        for node in &mut store.cluster.servers {
            node.restart()?;
        }
        wait_for("the new cluster", TIMEOUT, || store.administer("get k").ok())?;
        store.administer(&format!("backup restore --all --from={access} --accept-privileges"))?;

        let watch = Watch::start(&server, cache_has(&["kept"])?)?;
        let new = revision(&create("new")?)?;
        ensure!(watch.events_up_to(new)?.len() == 1, "the watch has other events");
        cache_has(&["kept", "new"]).map(drop)
    };
    check(scenario());
}

fn run_clients(splits: bool) -> Result<()> {
    let (what, rounds, options) = match splits {
        true => ("splits", 100, "--split=never".to_owned()),
        false => ("kills", 10, format!("--split-at={BOUNDARIES}")),
    };
    let rounds = std::env::var("QUORATE_ROUNDS").map_or(Ok(rounds), |text| text.parse())?;
    let mut store = Store::start(&options)?;
    let start = |has_cache| ApiServer::start(&store.files, &store.endpoints, has_cache);
    let servers = [start(true)?, start(false)?];
    servers[0].create_namespaces()?;
    let caches = servers[0].cache_initializations()?;
    let (first, _) = servers[0].list(0)?;
    let watches = [Watch::start(&servers[0], first)?, Watch::start(&servers[1], first)?];
    let (seen, is_over) = (Mutex::default(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for namespace in NAMESPACES {
            scope.spawn(|| work(&servers, namespace, &seen, &is_over));
        }
        let done = if splits {
            store.split_ranges(rounds, &seen)
        } else {
            store.kill_nodes(rounds, &seen)
        };
        is_over.store(true, Ordering::Relaxed);
        done
    })?;

    let last =
        revision(&servers[0].send("POST", "/api/v1/namespaces/a/pods", &new_pod("last"))?)?;
    let events = watches[0].events_up_to(last).with_context(|| servers[0].log())?;
    let uncached = watches[1].events_up_to(last).with_context(|| servers[1].log())?;
    ensure!(events == uncached, "the API servers have sent different events");
    let seen = seen.into_inner()?;
    judge(&seen, &events)?;
    println!("{}", store.administer("range list --keyspace=prod")?);
    let (writes, lists, failures) = (seen.writes.len(), seen.lists.len(), seen.failures.len());
    println!(
        "{rounds} {what}, {writes} writes, {} events, {lists} lists, {failures} failed calls",
        events.len()
    );
    let rebuilt = servers[0].caches_rebuilt_since(&caches)?;
    let is_undisturbed = failures == 0 && !caches.is_empty() && rebuilt.is_empty();
    ensure!(is_undisturbed || !splits, "{rebuilt:#?}\n{}", servers[0].log());
    Ok(())
}
