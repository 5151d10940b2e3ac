//! Runs active health checks. [`discovery::checker`] makes all decisions, and this module does the I/O.
//!
//! A check makes the node send a request for a tenant, who chooses the address and may own the server and its name. So `dial`
//! compares each address with the networks that an administrator has allowed, and bounds what it reads. There is no proxy, no
//! pool of connections, and no client certificate.

mod dial;
mod grpc;
mod http;
mod lookup;
mod report;
mod target;

use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api::Dispatcher;
use discovery::checker::{
    Checker, Done, Job, LEASE_TTL, Outcome, POLL_INTERVAL, Reach, Share, Task, Verdict,
};
use discovery::ops::{self, Span};
use discovery::records::{Node, Protocol, Status};
use discovery::registry::{Action, Change};
use discovery::{Consistency, Error, ErrorKind, Host as _, Limits, Topic, authorize, layout};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use proto::etcdserverpb as pb;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use self::dial::{Dialer, Failure, TlsClients};
use self::lookup::Lookups;
pub(crate) use self::report::CheckMetrics;
use self::report::Reporter;
use self::target::{Allowance, Target};
use crate::Consul;
use crate::caller::Caller;
use crate::datacenter::Datacenter;
use crate::mirror::Mirror;
use crate::pace::Pace;

/// How long a node that stops tries to give up its keyspaces. Without a quorum it cannot.
const RESIGN_TIME_MAX: Duration = Duration::from_secs(2);

/// What the checks of all keyspaces share.
pub(crate) struct Checks {
    /// The limits of the node, lowered to fit the limit for open files.
    limits: Limits,
    /// The number of keyspaces that this node checks.
    keyspaces: Cell<usize>,
    /// Limits the running checks of the node. The shares of the keyspaces alone can exceed that limit while the number of keyspaces grows.
    runs: Semaphore,
    /// Connectivity probes have their own connections, because they are needed when all runs wait for their timeouts.
    connectivity_probe_connections: Semaphore,
    lookups: Arc<Semaphore>,
    tls: TlsClients,
}

impl Checks {
    pub(crate) fn new(mut limits: Limits) -> Self {
        let permits = |count: usize| count.clamp(1, Semaphore::MAX_PERMITS);
        limits.running_checks_max = permits(node::running_checks_max(limits.running_checks_max));
        limits.check_lookups_max = permits(limits.check_lookups_max);
        Self {
            limits,
            keyspaces: Cell::new(0),
            runs: Semaphore::new(limits.running_checks_max),
            connectivity_probe_connections: Semaphore::new(limits.running_checks_max.div_ceil(2)),
            lookups: Arc::new(Semaphore::new(limits.check_lookups_max)),
            tls: TlsClients::default(),
        }
    }
}

impl Consul {
    /// Once the node drains, lets other nodes take over its checks.
    pub async fn resign(&self) {
        let datacenters = self.datacenters.all();
        let revocations =
            datacenters.iter().filter_map(|one| Some(revoke(self, one, one.checker_lease.take()?)));
        let _or_the_leases_expire = timeout(RESIGN_TIME_MAX, join_all(revocations)).await;
    }
}

async fn revoke(consul: &Consul, datacenter: &Datacenter, id: i64) {
    let keyspace = Dispatcher::of_node(&consul.api, &datacenter.name);
    let _it_expires_otherwise =
        Box::pin(keyspace.lease_revoke(&pb::LeaseRevokeRequest { id })).await;
}

fn allowance_of(datacenter: &Datacenter) -> Allowance {
    let networks = datacenter.settings().check_networks().parse().unwrap_or_default();
    Allowance { keyspace: datacenter.name.clone(), networks }
}

/// Refuses a registration whose checks could never pass. This only helps the client: each run compares its address again.
pub(crate) async fn admit(caller: &Caller<'_>, change: &Change) -> Result<(), Error> {
    let Action::Register(registration) = &change.action else { return Ok(()) };
    let probes: Vec<_> =
        registration.checks.iter().filter_map(|(_, check)| check.probe()).collect();
    if probes.is_empty() {
        return Ok(());
    }
    // An unauthenticated client must not learn the networks.
    let key = layout::node(&change.node);
    caller
        .catch_up(authorize(caller, vec![Span::key(key.clone())], Consistency::Linearizable).await?)
        .await?;
    let allowance = allowance_of(caller.datacenter()?);
    // As in Consul, a malformed target is accepted. The output of its check has the reason.
    let targets: Vec<_> =
        caller.datacenter()?.pace.run(|| probes.into_iter().flat_map(Target::of).collect()).await;
    let state = caller.state();
    let stored = state.directory().record(&key).map(|record| &record.node);
    let given = registration.node.as_ref();
    let implied = Node::implied(&change.node);
    let node = if registration.keeps_node { stored.or(given) } else { given.or(stored) };
    let local_host = match (&node.unwrap_or(&implied).address, &registration.service) {
        (address, Some(service)) if address.is_empty() => &service.address,
        (address, _) => address,
    };
    for target in targets {
        if let Ok(host) = target.host_from(local_host) {
            allowance
                .check_host(host)
                .map_err(|reason| ErrorKind::Invalid.because(format!("Invalid check: {reason}")))?;
        }
    }
    Ok(())
}

/// Takes part in the checks of a keyspace.
pub(crate) async fn run(
    consul: &Rc<Consul>,
    datacenter: &Datacenter,
    mirror: &Rc<Mirror>,
) -> Infallible {
    let checks = &consul.checks;
    // The checker of an earlier mirror may have left its key.
    if let Some(lease) = datacenter.checker_lease.take() {
        revoke(consul, datacenter, lease).await;
    }
    let lookups = Lookups::new(Arc::clone(&checks.lookups), checks.limits.check_lookups_max);
    let runner = Runner { consul, datacenter, mirror, lookups };
    let mut checker = Checker::new(consul.node().label(), checks.limits);
    tokio::select! {
        biased;
        () = consul.draining() => std::future::pending().await,
        never = runner.drive(&mut checker) => never,
    }
}

/// Executes the tasks of one keyspace.
struct Runner<'a> {
    consul: &'a Rc<Consul>,
    datacenter: &'a Datacenter,
    mirror: &'a Rc<Mirror>,
    lookups: Lookups,
}

impl Runner<'_> {
    async fn drive(&self, checker: &mut Checker) -> Infallible {
        let checks = &self.consul.checks;
        let now = || self.consul.node().now();
        let changes = self.mirror.subscribe(Topic::Checks);
        let pace = Pace::default();
        let mut reporter = Reporter::new(self.consul, self.datacenter);
        let mut tasks = FuturesUnordered::new();
        loop {
            let share = Share::among(checks.keyspaces.get(), &checks.limits);
            for task in pace.run(|| checker.poll(now(), &self.mirror.state(), share)).await {
                tasks.push(self.execute(task));
            }
            self.datacenter.checker_lease.set(checker.lease());
            // An ended mirror reports a change at once, so waiting for one would spin.
            let is_idle = checker.is_idle(&self.mirror.state()) && self.mirror.check().is_ok();
            reporter.update(checker, is_idle);
            tokio::select! {
                Some(done) = pace.measure(tasks.next()) => checker.finish(now(), &self.mirror.state(), done),
                () = changes.change_after(self.mirror.revision()), if is_idle => {}
                () = sleep(POLL_INTERVAL), if !is_idle => {}
            }
        }
    }

    fn caller(&self) -> Caller<'_> {
        Caller::of_node(self.consul, &self.datacenter.name, self.mirror)
    }

    async fn execute(&self, task: Task) -> Done {
        match task {
            Task::Grant => {
                Done::Grant(self.caller().grant(LEASE_TTL.as_secs().cast_signed()).await)
            }
            Task::Renew(lease) => Done::Renew(self.caller().renew(lease).await),
            Task::Revoke(lease) => {
                revoke(self.consul, self.datacenter, lease).await;
                Done::Revoke
            }
            Task::Claim(txn) => Done::Claim(self.write(txn).await),
            Task::Write(txn) => {
                self.consul.metrics.checks.writes.inc();
                Done::Write(self.write(txn).await)
            }
            Task::Run(job) => {
                let outcome = Box::pin(self.check(&job)).await;
                self.consul.metrics.checks.count_run(outcome.verdict);
                Done::Run(job, outcome)
            }
            Task::ConnectivityProbe(jobs) => {
                self.consul.metrics.checks.connectivity_probes.inc();
                let answers = join_all(jobs.iter().map(|job| self.reaches(job))).await;
                let reached = answers.into_iter().filter(|&is_reached| is_reached).count();
                Done::ConnectivityProbe(Reach { tried: jobs.len(), reached })
            }
        }
    }

    async fn write(&self, txn: pb::TxnRequest) -> Result<i64, Error> {
        let caller = self.caller();
        let revision = ops::revision(&caller.txn(txn).await?);
        // After a failed comparison there may be no event of this revision, so the mirror must ask for its progress.
        let _the_checker_waits = caller.catch_up(revision).await;
        Ok(revision)
    }

    fn dialer<'a>(&'a self, job: &'a Job, time: Duration) -> Dialer<'a> {
        self.consul.datacenters.refresh_settings(self.consul, self.datacenter);
        Dialer {
            job,
            deadline: Instant::now() + time,
            allowance: allowance_of(self.datacenter),
            lookups: &self.lookups,
            tls: &self.consul.checks.tls,
        }
    }

    async fn check(&self, job: &Job) -> Outcome {
        let checks = &self.consul.checks;
        let _permit = checks.runs.acquire().await;
        let dialer = self.dialer(job, job.timeout);
        let result = match job.probe().protocol {
            Protocol::Http => {
                return http::check(&dialer, job.output_bytes_max(checks.limits.output_bytes_max))
                    .await;
            }
            Protocol::Tcp => check_tcp(&dialer).await,
            Protocol::Grpc => grpc::check(&dialer).await,
        };
        match result {
            Ok(output) => {
                Outcome { verdict: Verdict::Found(Status::Passing), output, redirects: 0 }
            }
            Err(Failure { verdict, reason }) => Outcome { verdict, output: reason, redirects: 0 },
        }
    }

    /// Whether the host of a check accepts or refuses a connection. Returns false for a malformed or forbidden check, because it does not
    /// show that the network works.
    async fn reaches(&self, job: &Job) -> bool {
        let _permit = self.consul.checks.connectivity_probe_connections.acquire().await;
        let target = Target::of(job.probe()).ok();
        let Some(target) = target.filter(|target| target.host_from(job.node_address()).is_ok())
        else {
            return false;
        };
        let connected = self.dialer(job, job.connect_timeout).connect(&target).await;
        matches!(connected, Ok(_) | Err(Failure { verdict: Verdict::Found(_), .. }))
    }
}

async fn check_tcp(dialer: &Dialer<'_>) -> Result<String, Failure> {
    let probe = dialer.job.probe();
    // The handshake offers no protocol.
    let tls_protocol = probe.uses_tls.then_some("");
    dialer.open(&Target::of(probe).map_err(Failure::critical)?, tls_protocol).await?;
    Ok(format!("TCP connect {}: Success", probe.target))
}
