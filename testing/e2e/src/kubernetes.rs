//! A real API server of Kubernetes, clients that change and list pods, and the check of what they have seen.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::certificates::Files;
use crate::ports;
use crate::server::wait_for;
use crate::shell::{Running, TIMEOUT, json, output};
use crate::tools::kube_apiserver;

/// The namespaces of the pods.
pub const NAMESPACES: [&str; 4] = ["a", "b", "c", "d"];

/// The revision of each pod, by namespace and name.
pub type Pods = BTreeMap<String, u64>;

/// Returns the `resourceVersion` of an object or a list.
pub fn revision(object: &Value) -> Result<u64> {
    let text = object["metadata"]["resourceVersion"].as_str();
    Ok(text.with_context(|| format!("no resourceVersion: {object}"))?.parse()?)
}

fn name(pod: &Value) -> String {
    format!("{}/{}", pod["metadata"]["namespace"], pod["metadata"]["name"])
}

/// The process of an API server.
pub struct ApiServer {
    _process: Running,
    /// Its port on loopback.
    pub port: u16,
    /// The file with its log.
    pub log: PathBuf,
}

impl ApiServer {
    /// Starts a server with the certificate `apiserver` and the file `tokens`, and waits until it is ready.
    pub fn start(files: &Files, endpoints: &str, has_cache: bool) -> Result<Self> {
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
        let errors = File::options().create(true).append(true).open(&log)?;
        let process = command.args(flags).stdin(Stdio::null()).stderr(errors).spawn()?;
        let server = Self { _process: Running(process), port, log };
        let is_ready = || {
            std::thread::sleep(Duration::from_millis(200));
            output(&mut server.curl("/readyz")).ok()
        };
        wait_for("the API server", 2 * TIMEOUT, is_ready).with_context(|| server.log())?;
        Ok(server)
    }

    /// Returns its log.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns the metrics that say how often it has built each cache.
    pub fn cache_initializations(&self) -> Result<Vec<String>> {
        let metrics = output(&mut self.curl("/metrics"))?;
        let is_wanted =
            |line: &&str| line.starts_with("apiserver_watch_cache_initializations_total");
        Ok(metrics.lines().filter(is_wanted).map(str::to_owned).collect())
    }

    /// Creates the [`NAMESPACES`].
    pub fn create_namespaces(&self) -> Result<()> {
        for name in NAMESPACES {
            self.send("POST", "/api/v1/namespaces", &json!({ "metadata": { "name": name } }))?;
        }
        Ok(())
    }

    /// Returns the metrics of the caches that it has built again since [`ApiServer::cache_initializations`].
    pub fn caches_rebuilt_since(&self, initializations: &[String]) -> Result<Vec<String>> {
        let mut rebuilt = self.cache_initializations()?;
        // A cache may be slow to begin, and service accounts have two.
        rebuilt.retain(|line| !line.ends_with(" 1") && !initializations.contains(line));
        Ok(rebuilt)
    }

    /// Returns the command that requests a path as an administrator.
    pub fn curl(&self, path: &str) -> Command {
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

    /// Sends a request with a body, and returns the response.
    pub fn send(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let kind = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let header = format!("Content-Type: application/{kind}");
        let arguments = ["--request", method, "--header", &header, "--data", &body.to_string()];
        json(output(self.curl(path).args(arguments)))
    }

    /// Lists all pods in pages of this size, or with 0 at once.
    pub fn list(&self, limit: usize) -> Result<(u64, Pods)> {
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

/// A change of a pod.
#[derive(Debug, PartialEq)]
pub struct Event {
    /// The revision of the change.
    pub revision: u64,
    /// The namespace and the name of the pod.
    pub pod: String,
    /// Whether the pod was deleted.
    pub is_deletion: bool,
}

/// What a watch has received.
#[derive(Debug, Default)]
pub struct Received {
    /// The events.
    pub events: Vec<Event>,
    /// The `Status` with which the API server has ended the watch.
    pub error: Option<Value>,
}

/// One watch of all pods. It does not continue by itself if the API server ends it.
pub struct Watch {
    process: Running,
    file: PathBuf,
}

impl Watch {
    /// Watches from the next revision on. An API server can have one watch at a time.
    pub fn start(server: &ApiServer, after: u64) -> Result<Self> {
        let file = server.log.with_extension("events");
        let mut curl = server.curl(&format!("/api/v1/pods?watch=1&resourceVersion={after}"));
        let process = curl.stdin(Stdio::null()).stdout(File::create(&file)?).spawn()?;
        Ok(Self { process: Running(process), file })
    }

    /// Returns whether the API server has ended the watch.
    pub fn has_ended(&mut self) -> Result<bool> {
        Ok(self.process.0.try_wait()?.is_some())
    }

    /// Returns what the API server has sent so far.
    pub fn received(&self) -> Result<Received> {
        let text = fs::read_to_string(&self.file)?;
        let mut received = Received::default();
        for event in serde_json::Deserializer::from_str(&text).into_iter::<Value>() {
            let event = match event {
                Err(error) if error.is_eof() => break,
                event => event?,
            };
            // An error is an event, or the whole response, which then has several lines.
            let object = event.get("object").unwrap_or(&event);
            if object["kind"] == "Status" {
                received.error = Some(object.clone());
                break;
            }
            let is_deletion = event["type"] == "DELETED";
            received.events.push(Event {
                revision: revision(object)?,
                pod: name(object),
                is_deletion,
            });
        }
        Ok(received)
    }

    fn events(&self) -> Result<Vec<Event>> {
        let Received { events, error } = self.received()?;
        ensure!(error.is_none(), "the watch has failed: {error:?}");
        Ok(events)
    }

    /// Waits for the event with this revision, and returns all events.
    pub fn events_up_to(&self, last: u64) -> Result<Vec<Event>> {
        let is_complete =
            |events: &Vec<Event>| events.last().is_some_and(|event| event.revision >= last);
        wait_for("the last event", TIMEOUT, || self.events().ok().filter(is_complete))
            .with_context(|| format!("{:?}", self.events().map(|mut events| events.pop())))
    }
}

/// What the clients have seen.
#[derive(Default)]
pub struct Seen {
    /// The pods before the first event.
    pub initial: Pods,
    /// The revisions of the acknowledged writes.
    pub writes: Vec<u64>,
    /// The highest of them at the beginning of each list, its revision, and its pods.
    pub lists: Vec<(u64, u64, Pods)>,
    /// The errors of the calls that have failed.
    pub failures: Vec<String>,
}

/// Consecutive steps create, change and delete five pods in turn. Each lists all pods after its write.
pub fn write_and_list(servers: &[ApiServer], namespace: &str, step: usize, seen: &Mutex<Seen>) {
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

/// Returns the description of a pod.
pub fn new_pod(name: &str) -> Value {
    json!({ "metadata": { "name": name }, "spec": { "containers": [{ "name": "c", "image": "i" }] } })
}

/// Checks that the events contain each acknowledged write, and that each list is current and equals the events up to its revision.
pub fn judge(seen: &Seen, events: &[Event]) -> Result<()> {
    ensure!(
        events.is_sorted_by(|one, next| one.revision < next.revision),
        "events are out of order"
    );
    for write in &seen.writes {
        // A deletion that has failed halfway leaves a marked pod. The next patch deletes that pod, and returns its old revision.
        let is_initial = seen.initial.values().any(|revision| revision == write);
        ensure!(
            is_initial || events.iter().any(|event| event.revision == *write),
            "the event {write} is lost"
        );
    }
    for (acknowledged, revision, pods) in &seen.lists {
        ensure!(revision >= acknowledged, "a list has {revision}, after a write at {acknowledged}");
        let expected = pods_at(&seen.initial, events, *revision);
        ensure!(*pods == expected, "the list at {revision} has {pods:?} instead of {expected:?}");
    }
    Ok(())
}

/// Applies the events up to a revision.
#[must_use]
pub fn pods_at(initial: &Pods, events: &[Event], revision: u64) -> Pods {
    let mut pods = initial.clone();
    for event in events.iter().take_while(|event| event.revision <= revision) {
        if event.is_deletion {
            pods.remove(&event.pod);
        } else {
            pods.insert(event.pod.clone(), event.revision);
        }
    }
    pods
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_revision_of_an_initial_pod_needs_no_event() {
        let initial = Pods::from([("p".into(), 3)]);
        let judged = |write| {
            judge(&Seen { initial: initial.clone(), writes: vec![write], ..Seen::default() }, &[])
        };
        assert!(judged(3).is_ok() && judged(2).is_err() && judged(4).is_err());
    }

    #[test]
    fn the_judge_notices_lost_events_and_stale_lists() {
        let event = |revision| Event { revision, pod: "p".into(), is_deletion: false };
        let judged = |list: (u64, u64), events: &[Event]| {
            let lists = vec![(3, list.0, Pods::from([("p".into(), list.1)]))];
            judge(&Seen { writes: vec![3], lists, ..Seen::default() }, events).is_ok()
        };
        assert!(judged((3, 3), &[event(2), event(3)]));
        assert!(!judged((3, 3), &[event(3), event(2)]) && !judged((3, 2), &[event(2)]));
        assert!(!judged((2, 2), &[event(2), event(3)]) && !judged((3, 2), &[event(2), event(3)]));
    }
}
