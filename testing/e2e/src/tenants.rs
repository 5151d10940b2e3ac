//! A writer and a watcher in each of many keyspaces. Like the clients of etcd, they use the next node after an error.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use proto::{etcdserverpb as pb, method};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::rpc::Client;
use crate::server::wait_for;
use crate::shell::TIMEOUT;

const KEY: &str = "counter";
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// The number of keyspaces whose clients share a connection.
const KEYSPACES_PER_CONNECTION: usize = 50;

/// The clients of one keyspace.
#[derive(Default)]
struct Tenant {
    name: String,
    nodes: Vec<Client>,
    /// The values of acknowledged puts, by revision.
    written: Mutex<BTreeMap<i64, Bytes>>,
    /// The revisions and values of all events, in the order of their arrival.
    watched: Mutex<Vec<(i64, Bytes)>>,
    /// The longest time that a put has needed with all its attempts, in microseconds.
    slowest_us: AtomicU64,
    must_stop: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Tenant {
    async fn write(self: Arc<Self>, mut node: usize, first: Duration, interval: Duration) {
        sleep(first).await;
        let mut attempts = 0_u64;
        while !self.must_stop.load(Ordering::SeqCst) {
            let began = Instant::now();
            loop {
                attempts += 1;
                let value = Bytes::from(format!("{} {attempts}", self.name));
                let put =
                    pb::PutRequest { key: KEY.into(), value: value.clone(), ..Default::default() };
                let client = &self.nodes[node % self.nodes.len()];
                if let Ok(pb::PutResponse { header: Some(header), .. }) =
                    client.call(method::kv::PUT, &put).await
                {
                    let earlier = lock(&self.written).insert(header.revision, value);
                    assert_eq!(earlier, None, "{} has used a revision twice", self.name);
                    break;
                }
                node += 1;
                sleep(RETRY_PAUSE).await;
            }
            self.slowest_us.fetch_max(
                began.elapsed().as_micros().try_into().unwrap_or(u64::MAX),
                Ordering::SeqCst,
            );
            sleep(interval).await;
        }
    }

    async fn watch(self: Arc<Self>, first: usize) {
        for client in self.nodes.iter().cycle().skip(first) {
            let _resumes = self.watch_through(client).await;
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn watch_through(&self, client: &Client) -> Result<()> {
        let start_revision = lock(&self.watched).last().map_or(1, |(revision, _)| revision + 1);
        let create =
            pb::WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        let (sender, receiver) = tokio::sync::mpsc::channel(1);
        sender.send(request.encode_to_vec().into()).await?;
        let mut responses = client.stream(method::watch::WATCH, receiver).await?;
        while let Some(response) = responses.message().await? {
            let kvs = pb::WatchResponse::decode(response)?
                .events
                .into_iter()
                .filter_map(|event| event.kv);
            lock(&self.watched).extend(kvs.map(|kv| (kv.mod_revision, kv.value)));
        }
        Ok(())
    }

    /// Returns the number of acknowledged puts.
    fn check(&self) -> Result<usize> {
        let (name, written) = (&self.name, lock(&self.written));
        let last = *written.keys().last().with_context(|| format!("{name} has written nothing"))?;
        let is_complete =
            || lock(&self.watched).last().filter(|(revision, _)| *revision >= last).map(drop);
        wait_for(&format!("the last event of {name}"), TIMEOUT, is_complete)?;
        let watched = lock(&self.watched);
        for (expected, (revision, value)) in (2..).zip(watched.iter()) {
            ensure!(
                *revision == expected,
                "the watch of {name} has received revision {revision} instead of {expected}"
            );
            ensure!(value.starts_with(format!("{name} ").as_bytes()), "{name} contains {value:?}");
            ensure!(
                written.get(revision).is_none_or(|put| put == value),
                "{name} has lost the put at revision {revision}"
            );
        }
        Ok(written.len())
    }
}

/// Clients that use many keyspaces. Dropping it stops the clients.
pub struct Tenants {
    all: Vec<Arc<Tenant>>,
    writers: Vec<JoinHandle<()>>,
    runtime: Runtime,
}

impl Tenants {
    /// Starts the clients. Each writer pauses for `interval` after a put. The endpoints need not exist yet.
    pub fn start(endpoints: &[String], keyspaces: &[String], interval: Duration) -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let (mut all, mut writers) = (Vec::new(), Vec::new());
        let entered = runtime.enter();
        for names in keyspaces.chunks(KEYSPACES_PER_CONNECTION) {
            let connections = endpoints
                .iter()
                .map(|endpoint| Client::new(endpoint))
                .collect::<Result<Vec<_>>>()?;
            for name in names {
                let nodes = connections.iter().map(|client| client.with_keyspace(name)).collect();
                let tenant = Arc::new(Tenant { name: name.clone(), nodes, ..Tenant::default() });
                let first = interval.mul_f64(all.len() as f64 / keyspaces.len() as f64);
                writers.push(tokio::spawn(Arc::clone(&tenant).write(all.len(), first, interval)));
                tokio::spawn(Arc::clone(&tenant).watch(all.len() / endpoints.len()));
                all.push(tenant);
            }
        }
        drop(entered);
        Ok(Self { all, writers, runtime })
    }

    /// Waits for another put in each keyspace. Returns the slowest put of each since the last call, in ascending order.
    pub fn outages(&self) -> Result<Vec<Duration>> {
        let counts: Vec<usize> =
            self.all.iter().map(|tenant| lock(&tenant.written).len()).collect();
        for (tenant, before) in self.all.iter().zip(counts) {
            wait_for(&format!("a put in {}", tenant.name), TIMEOUT, || {
                (lock(&tenant.written).len() > before).then_some(())
            })?;
        }
        let slowest = |tenant: &Arc<Tenant>| {
            Duration::from_micros(tenant.slowest_us.swap(0, Ordering::SeqCst))
        };
        let mut outages: Vec<Duration> = self.all.iter().map(slowest).collect();
        outages.sort();
        Ok(outages)
    }

    /// Stops the writers, and checks that each watch has received every acknowledged put, in order and without gaps.
    /// Returns the number of these puts.
    pub fn finish(self) -> Result<usize> {
        for tenant in &self.all {
            tenant.must_stop.store(true, Ordering::SeqCst);
        }
        for writer in self.writers {
            self.runtime
                .block_on(async { timeout(TIMEOUT, writer).await })
                .context("a put never succeeds")??;
        }
        self.all.iter().map(|tenant| tenant.check()).sum()
    }
}
