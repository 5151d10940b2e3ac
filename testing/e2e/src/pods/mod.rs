//! Runs the StatefulSet of the Helm chart without Kubernetes. It needs root, and [a network of its own](crate::network::in_own_network).
//!
//! The commands, variables, Secrets, users and probes are those that Helm has rendered. The test decides when pods start and end.
//!
//! | in Kubernetes | here |
//! |---|---|
//! | the image | a read-only directory with the binary |
//! | the network of pods | a bridge. Each new pod has a new address |
//! | the headless Service | a file `/etc/hosts` that all pods share. The record of a deleted pod remains until it has a successor |
//! | the Service for clients | a proxy at [`SERVICE`], which sends each connection to the next ready pod |
//! | the kubelet | restarts containers and runs their probes while the test [waits](StatefulSet::wait_until) |

pub mod chart;
mod pod;

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use self::chart::{NAMESPACE, Objects, text};
use self::pod::{Pod, secret};
use crate::namespaces::{self, BRIDGE};
use crate::network::call;
use crate::proxy::{Proxy, Route};
use crate::server::wait_for;
use crate::shell::{TIMEOUT, output};

/// Where the test reaches the Service for clients.
pub const SERVICE: &str = "localhost:2379";
/// The address at which pods reach the test.
pub const GATEWAY: &str = "10.77.0.254";

const NAME: &str = "quorate";
const PROBE_PAUSE: Duration = Duration::from_millis(200);
/// All lines of the file `hosts` have this length, so that one can be replaced while pods read the others.
const RECORD_BYTES: usize = 128;

/// A release of the chart, and its pods.
pub struct StatefulSet {
    pods: BTreeMap<usize, Pod>,
    init: Option<Pod>,
    objects: Objects,
    /// The addresses behind the Service.
    ready: watch::Sender<Vec<String>>,
    last_host: u8,
    /// How often a container has ended by itself.
    pub restarts: usize,
    proxies: Vec<Proxy>,
    /// Runs the clients of the test.
    pub runtime: Runtime,
    directory: TempDir,
}

impl StatefulSet {
    /// Renders the chart with these options of Helm. No pod runs yet.
    pub fn install(options: &str) -> Result<Self> {
        namespaces::create_bridge(GATEWAY)?;
        let mut set = Self {
            pods: BTreeMap::new(),
            init: None,
            objects: Objects::render(options)?,
            ready: watch::Sender::default(),
            last_host: 0,
            restarts: 0,
            proxies: Vec::new(),
            runtime: tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()?,
            directory: tempfile::tempdir()?,
        };
        fs::write(set.directory.path().join("hosts"), "\n".repeat(8 * RECORD_BYTES))?;
        set.forward(SERVICE, set.ready.subscribe())?;
        // The test starts pods that are not ready at the same time, and gives them names.
        let spec = set.spec()?;
        ensure!(spec["podManagementPolicy"] == "Parallel");
        ensure!(
            set.objects.get("Service", text(&spec["serviceName"]))?["spec"]["publishNotReadyAddresses"]
                == true
        );
        Ok(set)
    }

    /// Renders the chart again, and keeps the Secrets. Returns whether Kubernetes would replace the pods.
    pub fn upgrade(&mut self, options: &str) -> Result<bool> {
        let before = self.spec()?["template"].clone();
        self.objects.0.retain(|object| object["kind"] == "Secret");
        self.objects.0.extend(Objects::render(&format!("--is-upgrade {options}"))?.0);
        Ok(self.spec()?["template"] != before)
    }

    fn spec(&self) -> Result<&Value> {
        Ok(&self.objects.get("StatefulSet", NAME)?["spec"])
    }

    /// Creates or replaces a Secret with one key, for the pods that start later.
    pub fn set_secret(&mut self, name: &str, key: &str, value: &str) {
        let data = json!({ key: BASE64_STANDARD.encode(value) });
        self.objects
            .0
            .insert(0, json!({ "kind": "Secret", "metadata": { "name": name }, "data": data }));
    }

    /// A value of a Secret.
    pub fn secret(&self, name: &str, key: &str) -> Result<String> {
        secret(&self.objects, name, key)
    }

    /// Passes each connection to `address` on to the next of the `targets`.
    pub fn forward(&mut self, address: &str, targets: watch::Receiver<Vec<String>>) -> Result<()> {
        let turns = AtomicUsize::new(1);
        self.proxies.push(Proxy::start(address, move |_| {
            let turn = turns.fetch_add(1, Ordering::Relaxed);
            let target = targets.borrow().iter().cycle().nth(turn).cloned();
            Ok(Route::to(TcpStream::connect(target.context("no target is ready")?)?))
        })?);
        Ok(())
    }

    /// The settings for a client of the Service, with the user `root`.
    pub fn client_config(&self) -> Result<client::Config> {
        let authority = self.directory.path().join("ca.crt");
        fs::write(&authority, self.secret("quorate-server-tls", "ca.crt")?)?;
        let tls = net::tls::Settings { trusted_ca_file: Some(authority), ..Default::default() };
        let mut config = client::Config::new([format!("https://{SERVICE}")])?;
        config.tls = Some(Arc::new(net::tls::Connector::new(&tls)?));
        config.user = Some(client::User {
            name: "root".to_owned(),
            password: self.secret("quorate-root", "password")?,
        });
        Ok(config)
    }

    /// Creates these pods. Each uses its previous volume, if that exists.
    pub fn start(&mut self, numbers: &[usize]) -> Result<()> {
        for &number in numbers {
            self.last_host += 1;
            let spec = self.spec()?;
            ensure!(
                Some(number as u64) < spec["replicas"].as_u64() && !self.pods.contains_key(&number)
            );
            let directory = self.directory.path();
            let mut pod = Pod::new(
                format!("{NAME}-{number}"),
                self.last_host,
                &spec["template"]["spec"],
                &self.objects,
                directory,
            )?;
            let record = format!(
                "{} {}.{}.{NAMESPACE}.svc.cluster.local",
                pod.address,
                pod.name,
                text(&spec["serviceName"])
            );
            let hosts = fs::File::options().write(true).open(directory.join("hosts"))?;
            hosts.write_all_at(
                format!("{record:\n<RECORD_BYTES$}").as_bytes(),
                (number * RECORD_BYTES) as u64,
            )?;
            pod.start_container()?;
            self.pods.insert(number, pod);
        }
        Ok(())
    }

    /// Starts the Job that permits the pods to found their cluster. The test does this where Helm would install the release.
    pub fn start_init(&mut self) -> Result<()> {
        self.last_host += 1;
        let job = self.objects.get("Job", &format!("{NAME}-init"))?;
        let spec = &job["spec"]["template"]["spec"];
        let directory = self.directory.path();
        let mut pod = Pod::new("init".to_owned(), self.last_host, spec, &self.objects, directory)?;
        pod.start_container()?;
        self.init = Some(pod);
        Ok(())
    }

    /// The address of a pod.
    #[must_use]
    pub fn address(&self, number: usize) -> &str {
        &self.pods[&number].address
    }

    /// Deletes a pod as Kubernetes does. Fails unless its process ends in time and without an error.
    pub fn delete(&mut self, number: usize) -> Result<()> {
        let mut pod = self.pods.remove(&number).context("no such pod")?;
        let delay = seconds(&pod.container()["lifecycle"]["preStop"]["sleep"]["seconds"]);
        self.run_for(delay)?;
        pod.signal(Signal::TERM)?;
        let grace = seconds(&pod.spec["terminationGracePeriodSeconds"]).saturating_sub(delay);
        let status = wait_for("the end of the container", grace, || {
            pod.process.as_mut()?.0.try_wait().ok()?
        })?;
        ensure!(status.success(), "{}: {status}", pod.name);
        Ok(())
    }

    /// Ends a pod like the failure of its machine, without a last packet.
    pub fn kill(&mut self, number: usize) {
        self.set_connected(number, false);
        self.pods.remove(&number);
    }

    /// Kills a pod, and deletes its volume.
    pub fn lose_volume(&mut self, number: usize) -> Result<()> {
        self.kill(number);
        Ok(fs::remove_dir_all(self.directory.path().join(format!("data-{NAME}-{number}")))?)
    }

    /// Connects a pod to the others, or drops all its packets. Its probes still work.
    pub fn set_connected(&self, number: usize, is_connected: bool) {
        let master = if is_connected { &format!("master {BRIDGE}") } else { "nomaster" };
        call("ip", &format!("link set {} {master}", self.pods[&number].link));
    }

    /// Replaces one pod after the other, as Kubernetes does after a change of their template.
    pub fn roll(&mut self) -> Result<()> {
        for number in (0..self.pods.len()).rev() {
            self.delete(number)?;
            self.start(&[number])?;
            self.wait_ready()?;
            self.run_for(seconds(&self.spec()?["minReadySeconds"]))?;
        }
        Ok(())
    }

    /// Runs a command of `quorate` in a pod, like `kubectl exec`.
    pub fn exec(&self, number: usize, line: &str) -> Result<String> {
        let mut command = self.pods[&number].command();
        let ended =
            command.args(["/quorate", "--command-timeout=30s"]).args(line.split(' ')).output()?;
        let printed = String::from_utf8([ended.stdout, ended.stderr].concat())?;
        ensure!(ended.status.success(), "{line}: {printed}");
        Ok(printed.trim().to_owned())
    }

    /// The logs of all pods that have had this number.
    #[must_use]
    pub fn log(&self, number: usize) -> String {
        fs::read_to_string(self.directory.path().join(format!("{NAME}-{number}.log")))
            .unwrap_or_default()
    }

    /// Does the work of the kubelet until `condition` succeeds.
    pub fn wait_until<T>(&mut self, condition: impl Fn(&Self) -> Result<T>) -> Result<T> {
        let began = Instant::now();
        loop {
            let mut ready = Vec::new();
            for pod in self.pods.values_mut() {
                if pod.process.as_mut().context("no container")?.0.try_wait()?.is_some() {
                    self.restarts += 1;
                    pod.start_container()?;
                } else if pod.probe("readinessProbe").is_ok() {
                    ready.push(format!("{}:2379", pod.address));
                }
            }
            self.ready.send_replace(ready);
            match condition(self) {
                Err(_) if began.elapsed() < TIMEOUT => std::thread::sleep(PROBE_PAUSE),
                outcome => return outcome,
            }
        }
    }

    /// Lets a time pass that the chart prescribes.
    fn run_for(&mut self, time: Duration) -> Result<()> {
        let began = Instant::now();
        self.wait_until(|_| began.elapsed().checked_sub(time).map(drop).context("too early"))
    }

    /// Runs the readiness probe of a pod. The error contains the response.
    pub fn readiness(&self, number: usize) -> Result<String> {
        self.pods[&number].probe("readinessProbe")
    }

    /// Waits until all pods are ready and alive.
    pub fn wait_ready(&mut self) -> Result<()> {
        self.wait_until(|set| {
            for pod in set.pods.values() {
                pod.probe("readinessProbe")?;
                pod.probe("livenessProbe")?;
            }
            ensure!(set.ready.borrow().len() == set.pods.len());
            Ok(())
        })
    }

    /// Waits until the readiness probe and the log of a pod give this reason. All pods must be alive then.
    pub fn wait_for_reason(&mut self, number: usize, reason: &str) -> Result<()> {
        self.wait_until(|set| {
            crate::shell::refused(set.readiness(number), reason)?;
            ensure!(set.log(number).contains(reason), "the log lacks {reason:?}");
            set.pods.values().try_for_each(|pod| pod.probe("livenessProbe").map(drop))
        })
    }
}

impl Drop for StatefulSet {
    /// The test runner shows this after a failure.
    fn drop(&mut self) {
        let mut tail = std::process::Command::new("sh");
        tail.args(["-c", "tail -n 60 *.log"]).current_dir(self.directory.path());
        println!("{}", output(&mut tail).unwrap_or_default());
    }
}

fn seconds(value: &Value) -> Duration {
    Duration::from_secs(value.as_u64().unwrap_or(0))
}
