//! Two real API servers of Kubernetes use a split keyspace with TLS and a user, while its nodes are killed or its ranges split.
//!
//! The first server answers lists and watches from its cache. The second has no cache, and passes them to the nodes. Clients change
//! pods in four namespaces, each of which has its own range. In the end, the test requires:
//!
//! - Both servers have sent the same events, in the order of their revisions, and among them each acknowledged write.
//! - Each list is at least as new as the writes that were acknowledged before it, and equals the events up to its revision.
//!
//! `QUORATE_ROUNDS` is the number of kills or splits. During splits, no call may fail, and no cache may be rebuilt.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::{Cluster, own_hosts};
use e2e::ports;
use e2e::server::{Server, wait_for};
use e2e::shell::{Running, TIMEOUT, check, json, output, run};
use e2e::tools::{kube_apiserver, quorate};
use serde_json::{Value, json};

const NODES: usize = 5;
pub(crate) const NAMESPACES: [&str; 4] = ["a", "b", "c", "d"];
/// The last one divides a namespace.
const BOUNDARIES: &str = "/registry/leases/,/registry/namespaces/,/registry/pods/,/registry/secrets/,\
                          /registry/pods/b/,/registry/pods/c/,/registry/pods/d/,/registry/pods/d/p2";
/// The number of acknowledged writes that a round waits for: with the node down, and again after its restart.
const WRITES_PER_STEP: usize = 60;

/// The revision of each pod, by namespace and name.
type Pods = BTreeMap<String, u64>;

pub(crate) fn revision(object: &Value) -> Result<u64> {
    let text = object["metadata"]["resourceVersion"].as_str();
    Ok(text.with_context(|| format!("no resourceVersion: {object}"))?.parse()?)
}

fn name(pod: &Value) -> String {
    format!("{}/{}", pod["metadata"]["namespace"], pod["metadata"]["name"])
}

pub(crate) struct ApiServer {
    _process: Running,
    pub(crate) port: u16,
    log: PathBuf,
}

impl ApiServer {
    pub(crate) fn start(files: &Files, endpoints: &str, has_cache: bool) -> Result<Self> {
        let port = ports::free()?;
        let flags = files.flags(&format!(
            "--etcd-servers={endpoints} --etcd-cafile=@ca.crt --etcd-certfile=@apiserver.crt --etcd-keyfile=@apiserver.key \
             --etcd-compaction-interval=30s --watch-cache={has_cache} --bind-address=127.0.0.1 --secure-port={port} \
             --advertise-address=192.0.2.1 --service-cluster-ip-range=10.0.0.0/24 --tls-cert-file=@server.crt \
             --tls-private-key-file=@server.key --token-auth-file=@tokens --service-account-issuer=test \
             --service-account-key-file=@server.crt --service-account-signing-key-file=@server.key \
             --disable-admission-plugins=ServiceAccount"
        ));
        let log = files.path(&format!("apiserver-{port}.log"));
        let mut command = Command::new(kube_apiserver()?);
        let process =
            command.args(flags).stdin(Stdio::null()).stderr(File::create(&log)?).spawn()?;
        let server = Self { _process: Running(process), port, log };
        let is_ready = || {
            std::thread::sleep(Duration::from_millis(200));
            output(&mut server.curl("/readyz")).ok()
        };
        wait_for("the API server", 2 * TIMEOUT, is_ready).with_context(|| server.log())?;
        Ok(server)
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub(crate) fn cache_initializations(&self) -> Result<Vec<String>> {
        let metrics = output(&mut self.curl("/metrics"))?;
        let is_wanted =
            |line: &&str| line.starts_with("apiserver_watch_cache_initializations_total");
        Ok(metrics.lines().filter(is_wanted).map(str::to_owned).collect())
    }

    pub(crate) fn create_namespaces(&self) -> Result<()> {
        for name in NAMESPACES {
            self.send("POST", "/api/v1/namespaces", &json!({ "metadata": { "name": name } }))?;
        }
        Ok(())
    }

    pub(crate) fn caches_rebuilt_since(&self, initializations: &[String]) -> Result<Vec<String>> {
        let mut rebuilt = self.cache_initializations()?;
        // A cache may be slow to begin, and service accounts have two.
        rebuilt.retain(|line| !line.ends_with(" 1") && !initializations.contains(line));
        Ok(rebuilt)
    }

    pub(crate) fn curl(&self, path: &str) -> Command {
        let mut command = Command::new("curl");
        command.args([
            "--silent",
            "--insecure",
            "--no-buffer",
            "--fail-with-body",
            "--noproxy",
            "*",
        ]);
        command.args(["--header", "Authorization: Bearer admin"]);
        command.arg(format!("https://127.0.0.1:{}{path}", self.port));
        command
    }

    pub(crate) fn send(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let kind = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let header = format!("Content-Type: application/{kind}");
        let arguments = ["--request", method, "--header", &header, "--data", &body.to_string()];
        json(output(self.curl(path).args(arguments)))
    }

    /// Lists all pods in pages of this size, or with 0 at once.
    pub(crate) fn list(&self, limit: usize) -> Result<(u64, Pods)> {
        let (mut pods, mut next) = (Pods::new(), String::new());
        loop {
            let path = format!("/api/v1/pods?limit={limit}&continue={next}");
            let page = json(output(&mut self.curl(&path)))?;
            for pod in page["items"].as_array().context("no items")? {
                pods.insert(name(pod), revision(pod)?);
            }
            match page["metadata"]["continue"].as_str() {
                Some(token) => token.clone_into(&mut next),
                None => return Ok((revision(&page)?, pods)),
            }
        }
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct Event {
    pub(crate) revision: u64,
    pod: String,
    is_deletion: bool,
}

/// One watch of all pods. The test fails if the API server ends it.
pub(crate) struct Watch {
    _process: Running,
    file: PathBuf,
}

impl Watch {
    pub(crate) fn start(server: &ApiServer, after: u64) -> Result<Self> {
        let file = server.log.with_extension("events");
        let mut curl = server.curl(&format!("/api/v1/pods?watch=1&resourceVersion={after}"));
        let process = curl.stdin(Stdio::null()).stdout(File::create(&file)?).spawn()?;
        Ok(Self { _process: Running(process), file })
    }

    fn events(&self) -> Result<Vec<Event>> {
        let text = fs::read_to_string(&self.file)?;
        let parse = |line| {
            let event: Value = serde_json::from_str(line)?;
            let (pod, is_deletion) = (name(&event["object"]), event["type"] == "DELETED");
            Ok(Event { revision: revision(&event["object"])?, pod, is_deletion })
        };
        text.split_inclusive('\n').filter(|line| line.ends_with('\n')).map(parse).collect()
    }

    pub(crate) fn events_up_to(&self, last: u64) -> Result<Vec<Event>> {
        let is_complete =
            |events: &Vec<Event>| events.last().is_some_and(|event| event.revision >= last);
        wait_for("the last event", TIMEOUT, || self.events().ok().filter(is_complete))
            .with_context(|| format!("{:?}", self.events().map(|mut events| events.pop())))
    }
}

/// What the clients have seen.
#[derive(Default)]
pub(crate) struct Seen {
    /// The revisions of the acknowledged writes.
    pub(crate) writes: Vec<u64>,
    /// The highest of them at the beginning of each list, its revision, and its pods.
    lists: Vec<(u64, u64, Pods)>,
    pub(crate) failures: Vec<String>,
}

fn work(servers: &[ApiServer], namespace: &str, seen: &Mutex<Seen>, is_over: &AtomicBool) {
    for step in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
        write_and_list(servers, namespace, step, seen);
    }
}

/// Consecutive steps create, change and delete five pods in turn. Each lists all pods after its write.
pub(crate) fn write_and_list(
    servers: &[ApiServer],
    namespace: &str,
    step: usize,
    seen: &Mutex<Seen>,
) {
    let all = format!("/api/v1/namespaces/{namespace}/pods");
    let seen = || seen.lock().expect("no client panics");
    let (pod, writer) = (format!("p{}", step % 5), &servers[step % 2]);
    let written = match step / 5 % 4 {
        0 => writer.send("POST", &all, &new_pod(&pod)),
        3 => writer.send("DELETE", &format!("{all}/{pod}"), &json!({ "gracePeriodSeconds": 0 })),
        _ => {
            let change = json!({ "metadata": { "labels": { "step": step.to_string() } } });
            writer.send("PATCH", &format!("{all}/{pod}"), &change)
        }
    };
    match written.and_then(|pod| revision(&pod)) {
        Ok(revision) => seen().writes.push(revision),
        Err(error) => seen().failures.push(error.to_string()),
    }
    let acknowledged = seen().writes.iter().copied().max().unwrap_or(0);
    match servers[step / 2 % 2].list([0, 0, 7][step % 3]) {
        Ok((revision, pods)) => seen().lists.push((acknowledged, revision, pods)),
        Err(error) => seen().failures.push(error.to_string()),
    }
}

pub(crate) fn new_pod(name: &str) -> Value {
    json!({ "metadata": { "name": name }, "spec": { "containers": [{ "name": "c", "image": "i" }] } })
}

pub(crate) fn judge(seen: &Seen, events: &[Event]) -> Result<()> {
    ensure!(
        events.is_sorted_by(|one, next| one.revision < next.revision),
        "events are out of order"
    );
    for write in &seen.writes {
        ensure!(events.iter().any(|event| event.revision == *write), "the event {write} is lost");
    }
    for (acknowledged, revision, pods) in &seen.lists {
        ensure!(revision >= acknowledged, "a list has {revision}, after a write at {acknowledged}");
        let mut expected = Pods::new();
        for event in events.iter().take_while(|event| event.revision <= *revision) {
            match event.is_deletion {
                true => expected.remove(&event.pod),
                false => expected.insert(event.pod.clone(), event.revision),
            };
        }
        ensure!(*pods == expected, "the list at {revision} has {pods:?} instead of {expected:?}");
    }
    Ok(())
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
        let tls = self.files.flags("--cacert=@ca.crt --cert=@root.crt --key=@root.key").join(" ");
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

#[test]
fn the_judge_notices_lost_events_and_stale_lists() {
    let event = |revision| Event { revision, pod: "p".into(), is_deletion: false };
    let judged = |list: (u64, u64), events: &[Event]| {
        let lists = vec![(3, list.0, Pods::from([("p".into(), list.1)]))];
        judge(&Seen { writes: vec![3], lists, failures: Vec::new() }, events).is_ok()
    };
    assert!(judged((3, 3), &[event(2), event(3)]));
    assert!(!judged((3, 3), &[event(3), event(2)]) && !judged((3, 2), &[event(2)]));
    assert!(!judged((2, 2), &[event(2), event(3)]) && !judged((3, 2), &[event(2), event(3)]));
}
