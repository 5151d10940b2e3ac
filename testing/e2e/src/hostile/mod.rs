//! A hostile tenant on nodes with hard limits for memory and open files, with TLS and users.
//!
//! Each round creates a keyspace and executes a [`Plan`]: data, watches and calls, whose counts and sizes are extreme and
//! multiply each other. The tenant's own calls may fail in any way. A round fails unless:
//!
//! 1. no node stops, holds much more memory than it counts, or computes for seconds on a shared thread (`auditor`);
//! 2. each call of a second tenant and of the administrator succeeds within [`CALL_TIMEOUT`], and that tenant keeps its lock (`bystanders`);
//! 3. the keyspace stays within its quota, and no write bypasses a guard;
//! 4. all nodes start again after they were killed, and then serve writes of the second tenant. They serve the hostile tenant's keyspace,
//!    too, at the latest when they have repeated its memtable flush.
//!
//! The tenant may also call without a password, run a source, or forge a backup (`imports`). Its calls ask for spans, which no collector
//! accepts.
//!
//! The tenant connects either to nodes with a replica, or only to nodes without one. The second tenant then shares their
//! connections to the replica.

mod auditor;
mod bystanders;
mod discovery;
mod factors;
mod guards;
mod imports;
mod plan;
mod requests;
mod source;
mod store;
mod tenant;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use net::tls::Connector;
use proto::{etcdserverpb as pb, method, quorate::v1};
use tokio::runtime::Runtime;

use crate::certificates::Files;
use crate::cluster::Cluster;
use crate::consul::{Service, free_address};
use crate::rpc::Client;
use crate::server::wait_for;
use crate::shell::{self, TIMEOUT};
use crate::tools::quorate;
use auditor::Auditor;
use bystanders::Bystanders;
pub use discovery::Abuse;
use discovery::Agent;
pub use factors::{FACTORS, Factor};
pub use plan::{Action, Call, Data, Leases, Plan, Watches};
pub use source::Flood;
pub use store::Forgery;
use tenant::Tenant;

/// The time for each call of a second tenant and of the administrator, with all its attempts.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The time for the hostile tenant's own calls after a restart. Its writes wait for its memtable flush, which begins anew. If the tenant has
/// deleted a whole quota of long keys, each of the three nodes writes several GB, and that takes more than a minute on two idle cores.
const MEMTABLE_FLUSH_TIMEOUT: Duration = Duration::from_secs(900);

/// What a node is told about its memory, and what the kernel allows.
const MEMORY_BYTES: u64 = 1 << 30;
const DATA_BYTES_MAX: u64 = MEMORY_BYTES + MEMORY_BYTES / 4;

const QUIET_TIME: Duration = Duration::from_secs(3);
const QUOTA_BYTES: i64 = 2 << 30;
const PASSWORD: &str = "secret";

/// Opens connections to the nodes.
#[derive(Clone)]
struct Nodes {
    urls: Vec<String>,
    tls: Arc<Connector>,
    /// That of the first node.
    peer_port: u16,
    /// Where each node serves Consul's API and DNS, and the server for their checks.
    consul: Vec<SocketAddr>,
    dns: Vec<SocketAddr>,
    service: SocketAddr,
}

impl Nodes {
    /// A new connection to a node, without a token.
    fn connect(&self, node: usize, keyspace: &str) -> Result<Client> {
        let url = &self.urls[node % self.urls.len()];
        Ok(Client::with_tls(url, Arc::clone(&self.tls))?.with_keyspace(keyspace))
    }

    fn agent(&self, node: usize, keyspace: &str) -> Agent {
        Agent {
            address: self.consul[node % self.consul.len()],
            dns: self.dns[node % self.dns.len()],
            keyspace: keyspace.into(),
            service: self.service,
        }
    }

    /// A token, from the first node that issues one.
    async fn login(&self, keyspace: &str, user: &str) -> Result<String> {
        let attempt =
            async |node| Ok(self.connect(node, keyspace)?.authenticate(user, PASSWORD).await?);
        retry(TIMEOUT, attempt).await.with_context(|| format!("a login to {keyspace}"))
    }
}

/// Calls `attempt` with 0, 1, 2 and so on until it succeeds.
async fn retry<T, F: Future<Output = Result<T>>>(
    timeout: Duration,
    attempt: impl Fn(usize) -> F,
) -> Result<T> {
    let end = tokio::time::Instant::now() + timeout;
    let mut error = anyhow::anyhow!("no response");
    for number in 0.. {
        match tokio::time::timeout_at(end, attempt(number)).await {
            Ok(Ok(result)) => return Ok(result),
            Ok(Err(last)) => error = last,
            Err(_) => break,
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
        if tokio::time::Instant::now() >= end {
            break;
        }
    }
    Err(error.context(format!("no success within {} s", timeout.as_secs())))
}

fn run_until_success(endpoints: &str, line: &str) -> Result<()> {
    let run = || shell::run(endpoints, line).map(drop);
    wait_for(line, TIMEOUT, || run().ok()).or_else(|_| run())
}

/// Three nodes, an administrator and a second tenant.
pub struct Testbed {
    runtime: Runtime,
    cluster: Cluster,
    files: Files,
    _service: Service,
    nodes: Nodes,
    metrics: Vec<SocketAddr>,
    rounds: usize,
    is_forwarded: bool,
}

impl Testbed {
    /// Starts the nodes, enables authentication, and creates the keyspace of the second tenant. If `is_forwarded`, only the first
    /// node has replicas of the tenants.
    pub fn start(is_forwarded: bool) -> Result<Self> {
        let files = Files::new()?;
        let flags = files.flags(&format!(
            "--memory-bytes={MEMORY_BYTES} --bcrypt-cost=4 --cert-file=@server.crt --key-file=@server.key \
             --peer-cert-file=@server.crt --peer-key-file=@server.key --peer-trusted-ca-file=@ca.crt \
             --enable-distributed-tracing --distributed-tracing-address=127.0.0.1:1"
        ));
        let program = quorate()?.with(&flags.iter().map(String::as_str).collect::<Vec<_>>());
        let data = format!("--data={DATA_BYTES_MAX}");
        let program = program.under(&["prlimit", &data, "--nofile=1024", "--core=0", "--"]);
        let addresses = || (0..3).map(|_| free_address()).collect::<Result<Vec<_>>>();
        let [consul, dns, metrics] = [addresses()?, addresses()?, addresses()?];
        let mut flags = (0..3).map(|node| {
            [
                format!("--listen-consul-urls=http://{}", consul[node]),
                format!("--listen-dns={}", dns[node]),
                format!("--listen-metrics-urls=http://{}", metrics[node]),
            ]
        });
        let cluster = Cluster::spawn_with(&program, 3, |settings| {
            settings.tls = true;
            settings.program.extra.extend(flags.next().into_iter().flatten());
            settings.program.extra.push(format!("--locality=node={}", settings.name));
        })?;

        let urls = cluster.servers.iter().map(|server| server.settings.client_url()).collect();
        let peer_port = cluster.servers[0].settings.peer_port;
        let service = Service::start("127.0.0.1:0")?;
        let tls = Arc::new(Connector::new(&files.client(None))?);
        let nodes = Nodes { urls, tls, peer_port, consul, dns, service: service.address };
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let testbed = Self {
            runtime,
            cluster,
            files,
            _service: service,
            nodes,
            metrics,
            rounds: 0,
            is_forwarded,
        };
        let add = format!("user add root:{PASSWORD}");
        for line in [&add, "user grant-role root root", "auth enable"] {
            testbed.administer(line, false)?;
        }
        testbed.create(bystanders::KEYSPACE, " --publish-dns")?;
        testbed.runtime.block_on(bystanders::prepare(&testbed.nodes))?;
        Ok(testbed)
    }

    /// Runs a command of the administrator until it succeeds.
    fn administer(&self, line: &str, has_users: bool) -> Result<()> {
        self.administer_at(&self.nodes.urls.join(","), line, has_users)
    }

    fn administer_at(&self, endpoints: &str, line: &str, has_users: bool) -> Result<()> {
        run_until_success(endpoints, &self.with_options(line, has_users))
    }

    fn administer_at_once(&self, lines: impl Iterator<Item = String>) -> Result<()> {
        let endpoints = &self.nodes.urls.join(",");
        let lines = lines.map(|line| self.with_options(&line, true));
        std::thread::scope(|scope| {
            let threads: Vec<_> = lines
                .map(|line| scope.spawn(move || run_until_success(endpoints, &line)))
                .collect();
            threads
                .into_iter()
                .try_for_each(|one| one.join().ok().context("a thread has panicked")?)
        })
    }

    fn with_options(&self, line: &str, has_users: bool) -> String {
        let user = if has_users { format!(" --user=root:{PASSWORD}") } else { String::new() };
        format!("{line} --cacert={}{user}", self.files.path("ca.crt").display())
    }

    fn create(&self, name: &str, options: &str) -> Result<()> {
        let rules = if self.is_forwarded { " --replicas=1 --constraint=node=m1" } else { "" };
        let line = format!(
            "keyspace create {name} --quota={QUOTA_BYTES} --root-password={PASSWORD} --check-networks=127.0.0.1{rules}{options}"
        );
        self.administer(&line, true)
    }

    /// Executes one round, and prints its figures.
    pub fn run(&mut self, plan: &Plan) -> Result<()> {
        self.rounds += 1;
        let (name, began) = (format!("hostile-{}", self.rounds), Instant::now());
        // One argument of a program may have only 128 KiB.
        let boundaries = plan.data.boundaries();
        let split = boundaries.chunks(100).map(|part| format!(" --split-at={}", part.join(",")));
        self.create(&name, &split.collect::<String>())?;
        let bystanders = self.runtime.block_on(Bystanders::start(&self.nodes))?;
        let pids = self.cluster.servers.iter().filter_map(|server| server.pid());
        let auditor = Auditor::start(pids.zip(self.metrics.iter().map(SocketAddr::port)));
        let attacked = self.attack(&name, plan);
        if !plan.is_killed_early {
            self.wait_for_background_work();
        }
        let served = self.runtime.block_on(bystanders.finish());
        let audited = auditor.finish()?;
        self.cluster.check_alive()?;
        let (served, outcomes) = (served?, attacked?);
        let peak_mib = self.peak_mib()?;
        let restarted = self.restart(&name);
        let restarted = self.cluster.check_alive().and(restarted).context("after a restart")?;
        let peak_mib = peak_mib.max(self.peak_mib()?);
        let seconds = began.elapsed().as_secs();
        println!(
            "{seconds} s, up to {peak_mib} MiB in a node, {audited}; others: {served}; the tenant: {outcomes}; {restarted}"
        );
        self.administer(&format!("keyspace delete {name} --yes"), true)
    }

    /// Returns how the tenant's calls have ended.
    fn attack(&mut self, name: &str, plan: &Plan) -> Result<String> {
        let urls = self.nodes.urls[self.is_forwarded.into()..].to_vec();
        let consul = self.nodes.consul[self.is_forwarded.into()..].to_vec();
        let nodes = Nodes { urls, consul, ..self.nodes.clone() };
        let backups = self.cluster.file(&format!("{name}.backups"));
        let enable = format!(
            "backup enable file://{} --keyspace={name} --interval=200ms",
            backups.display()
        );
        if let Some(bytes) = plan.backup_backlog_bytes {
            std::fs::create_dir(&backups)?;
            self.administer(&format!("{enable} --max-backlog={bytes}"), true)?;
        }
        let tenant = self.runtime.block_on(Tenant::new(&nodes, name, plan.data))?;
        self.runtime.block_on(self.queue_splits_and_merges(name, plan))?;
        let mut quota_bytes = QUOTA_BYTES;
        if plan.is_near_quota {
            // Long keys need more space in the files than in memory, so a memtable flush would enlarge the keyspace without a write.
            self.administer("defrag", true)?;
            quota_bytes = self.size_bytes(name, TIMEOUT)? + 20_000;
            self.administer(&format!("keyspace update {name} --quota={quota_bytes}"), true)?;
        }
        self.administer(&format!("keyspace update {name} --rate-limit={}", plan.rate_limit), true)?;
        let outcomes = self.runtime.block_on(tenant.attack(plan))?;
        self.cluster.check_alive()?;
        self.administer(&format!("keyspace update {name} --rate-limit=0"), true)?;
        if plan.data.leases != Leases::None {
            self.administer(&format!("keyspace locks {name}"), true)?;
        }
        // A deletion needs space for its history until it is compacted.
        if !plan.actions.iter().any(|action| action.call.deletes()) {
            let size_bytes = self.size_bytes(name, TIMEOUT)?;
            let bytes_max = quota_bytes + quota_bytes / 4 + (4 << 20);
            ensure!(size_bytes <= bytes_max, "{size_bytes} bytes in a quota of {quota_bytes}");
        }
        if plan.backup_backlog_bytes.is_some() {
            // This waits for a new base if the attack has caused a gap.
            self.administer(&enable, true)?;
            self.administer(&format!("backup restore {name} --as=from-{name}"), true)?;
            self.administer(&format!("keyspace delete from-{name} --yes"), true)?;
        }
        if let Some(flood) = plan.flood {
            self.follow_hostile_source(name, flood)?;
        }
        if let Some(forgery) = plan.forgery {
            self.restore_forgery(name, forgery)?;
        }
        if plan.is_restored {
            let file = self.cluster.file(&format!("{name}.db")).display().to_string();
            let save = format!("snapshot save {file} --keyspace={name}");
            self.administer_at(&self.nodes.urls[0], &save, true)?;
            self.administer(&format!("backup restore of-{name} --from {file}"), true)?;
            self.administer(&format!("keyspace delete of-{name} --yes"), true)?;
            std::fs::remove_file(file)?;
        }
        Ok(outcomes)
    }

    /// Asks for the rules, splits and merges of a plan, which then run during the attack. The cluster may refuse any of them.
    async fn queue_splits_and_merges(&self, name: &str, plan: &Plan) -> Result<()> {
        let token = self.nodes.login("default", "root").await?;
        let client = self.nodes.connect(0, "default")?.with_token(Some(&token));
        let with_rules = |number| v1::PrefixRules {
            prefix: format!("p{number:0510}").into(),
            rules: Some(v1::Rules::default()),
        };
        if plan.prefixes > 0 {
            let prefix_rules = (0..plan.prefixes).map(with_rules).collect();
            let update =
                v1::KeyspaceUpdateRequest { name: name.into(), prefix_rules, ..Default::default() };
            client.call::<_, ()>(method::keyspaces::UPDATE, &update).await?;
        }
        let split_at = (0..plan.splits_and_merges)
            .map(|n| plan.data.prefix((n + 1) * plan.data.keys / (plan.splits_and_merges + 1)));
        let splits = split_at.map(|key| (method::keyspaces::RANGE_SPLIT, key));
        let merges = plan.data.boundaries().into_iter().take(plan.splits_and_merges);
        for (method, key) in splits.chain(merges.map(|key| (method::keyspaces::RANGE_MERGE, key))) {
            let request = v1::BoundaryRequest { name: name.into(), key: key.into() };
            let _may_be_refused = client.call::<_, ()>(method, &request).await;
        }
        Ok(())
    }

    /// Waits until the keyspace has decided a write. It may refuse it for its quota.
    fn write(&self, name: &str, timeout: Duration) -> Result<()> {
        self.runtime.block_on(async {
            let token = self.nodes.login(name, "root").await?;
            let put = async |node| {
                let client = self.nodes.connect(node, name)?.with_token(Some(&token));
                match client.call(method::kv::PUT, &requests::put("x", "")).await {
                    Err(error) if error.message.contains("space exceeded") => Ok(()),
                    result => Ok(result?),
                }
            };
            retry(timeout, put).await.with_context(|| format!("a write to {name}"))
        })
    }

    /// The largest size that a replica reports.
    fn size_bytes(&self, name: &str, timeout: Duration) -> Result<i64> {
        self.runtime.block_on(async {
            let token = self.nodes.login(name, "root").await?;
            let mut largest = 0;
            for node in 0..self.nodes.urls.len() {
                let client = self.nodes.connect(node, name)?.with_token(Some(&token));
                // A linearizable read waits until the replica has applied all writes.
                let size = async |_| {
                    client.call::<_, ()>(method::kv::RANGE, &requests::get("none")).await?;
                    let status: pb::StatusResponse =
                        client.call(method::maintenance::STATUS, &()).await?;
                    Ok(status.db_size_in_use)
                };
                largest =
                    largest.max(retry(timeout, size).await.context("the size of the keyspace")?);
            }
            Ok(largest)
        })
    }

    /// Kills all nodes, starts them, and waits until each has applied the whole log of the keyspace. Returns how long the tenants have waited.
    fn restart(&mut self, name: &str) -> Result<String> {
        self.cluster.servers.iter_mut().try_for_each(|server| server.kill())?;
        let began = Instant::now();
        self.cluster.servers.iter_mut().try_for_each(|server| server.restart())?;
        // The memtable flush of the hostile tenant must not hold up the second one.
        self.write(bystanders::KEYSPACE, TIMEOUT)?;
        let others = began.elapsed().as_secs();
        self.write(name, MEMTABLE_FLUSH_TIMEOUT)?;
        let own = began.elapsed().as_secs();
        self.size_bytes(name, MEMTABLE_FLUSH_TIMEOUT)?;
        self.wait_for_background_work();
        Ok(format!("after a restart, others wrote in {others} s and the tenant in {own} s"))
    }

    /// Waits until the files of the states have hardly changed for some time, because a memtable flush or an LSM compaction can need more
    /// memory than the request that has caused it.
    fn wait_for_background_work(&self) {
        let bytes = || -> u64 {
            let states =
                self.cluster.servers.iter().map(|server| server.settings.data_dir.join("tables"));
            let files = states.flat_map(std::fs::read_dir).flatten().flatten();
            files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
        };
        let mut last = (bytes(), Instant::now());
        let _goes_on = wait_for("the end of background work", TIMEOUT / 2, || {
            let now = bytes();
            // The other clients keep writing a little.
            if now.abs_diff(last.0) > 1 << 20 {
                last = (now, Instant::now());
            }
            (last.1.elapsed() >= QUIET_TIME).then_some(())
        });
    }

    /// The most memory that a node has used since its start.
    fn peak_mib(&self) -> Result<u64> {
        let mut peak_kib = 0;
        for pid in self.cluster.servers.iter().filter_map(|server| server.pid()) {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
            let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
            let kib = line.and_then(|line| line.trim_end_matches("kB").trim().parse().ok());
            peak_kib = peak_kib.max(kib.context("a node has ended")?);
        }
        Ok(peak_kib >> 10)
    }
}
