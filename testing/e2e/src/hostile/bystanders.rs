//! A second tenant and the administrator. At each node, they use every kind of resource that they share with the hostile
//! tenant. Like the clients of etcd, they retry a call that has failed, but they stay with their node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use prost::Message;
use proto::etcdserverpb::request_op::Request as Op;
use proto::{etcdserverpb as pb, method};
use tokio::task::JoinSet;

use super::{Agent, CALL_TIMEOUT, Nodes, PASSWORD, requests, retry};
use crate::rpc::Client;
use crate::shell::TIMEOUT;

pub(super) const KEYSPACE: &str = "second";

/// So many keys that a list and a deletion are long-running work.
const KEYS: usize = 384;

const PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
enum Call {
    /// A put on a new connection.
    Put,
    List,
    /// A write that reads many keys.
    Count,
    Watch,
    Lease,
    Login,
    Snapshot,
    Keyspaces,
    /// Registers an instance through Consul's API, and waits for its check.
    Discover,
    /// Finds an instance in DNS.
    Resolve,
}

/// Writes the keys of the second tenant.
pub(super) async fn prepare(nodes: &Nodes) -> Result<()> {
    let client =
        nodes.connect(0, KEYSPACE)?.with_token(Some(&nodes.login(KEYSPACE, "root").await?));
    for first in (0..KEYS).step_by(128) {
        let put = |number| Op::RequestPut(requests::put(format!("key {number}"), vec![0; 1_000]));
        let txn = requests::txn((first..first + 128).map(put));
        retry(TIMEOUT, async |_| Ok(client.call::<_, ()>(method::kv::TXN, &txn).await?)).await?;
    }
    let register = async |node| {
        nodes.agent(node, KEYSPACE).call("PUT agent/service/register", r#"{"Name":"stable"}"#).await
    };
    retry(TIMEOUT, register).await.map(drop)
}

/// Acquires a lock, and renews its session until the end. Fails if it loses the lock.
async fn hold_lock(agent: Agent, must_stop: Arc<AtomicBool>) -> Result<(usize, Duration, String)> {
    let agent = &agent;
    let call = |line: String, body: &'static str| async move {
        retry(CALL_TIMEOUT, |_| agent.call(&line, body)).await.context(line.clone())
    };
    // A session ends after twice its TTL.
    let session = call("PUT session/create".into(), r#"{"TTL":"15s"}"#).await?;
    let id = session["ID"].as_str().context("no session")?;
    call(format!("PUT kv/{id}?acquire={id}"), "").await?;
    while !must_stop.load(SeqCst) {
        call(format!("PUT session/renew/{id}"), "").await?;
        tokio::time::sleep(5 * PAUSE).await;
    }
    ensure!(
        call(format!("GET kv/{id}"), "").await?[0]["Session"] == id,
        "the second tenant has lost its lock"
    );
    Ok(Default::default())
}

/// The running clients.
pub(super) struct Bystanders {
    /// Each returns its number of calls, and its slowest one.
    clients: JoinSet<Result<(usize, Duration, String)>>,
    must_stop: Arc<AtomicBool>,
    /// The number of failed attempts, by their call and their error.
    failures: Arc<Mutex<BTreeMap<String, usize>>>,
}

impl Bystanders {
    pub(super) async fn start(nodes: &Nodes) -> Result<Self> {
        use Call::{Count, Discover, Keyspaces, Lease, List, Login, Put, Resolve, Snapshot, Watch};
        let mut all =
            Self { clients: JoinSet::new(), must_stop: Arc::default(), failures: Arc::default() };
        all.clients.spawn(hold_lock(nodes.agent(1, KEYSPACE), Arc::clone(&all.must_stop)));
        let of_tenant = &[Put, List, Count, Watch, Lease, Login, Snapshot, Discover, Resolve][..];
        for (keyspace, calls) in
            [(KEYSPACE, of_tenant), ("default", &[Put, Login, Keyspaces, Snapshot])]
        {
            let token = nodes.login(keyspace, "root").await?;
            for node in 0..nodes.urls.len() {
                let client = nodes.connect(node, keyspace)?.with_token(Some(&token));
                let (must_stop, failures) = (Arc::clone(&all.must_stop), Arc::clone(&all.failures));
                let (calls, nodes, token) = (calls.to_vec(), nodes.clone(), token.clone());
                let agent = nodes.agent(node, keyspace);
                all.clients.spawn(async move {
                    let mut result = (0, Duration::ZERO, String::new());
                    // The last cycle begins after the attack, and finds work that has outlived its clients.
                    let mut is_last = false;
                    while !is_last {
                        is_last = must_stop.load(SeqCst);
                        for &call in &calls {
                            let (what, began) = (
                                format!("{call:?} in {keyspace} at node {}", node + 1),
                                Instant::now(),
                            );
                            let client = match call {
                                Put => nodes.connect(node, keyspace)?.with_token(Some(&token)),
                                _ => client.clone(),
                            };
                            let count = |error: &anyhow::Error| {
                                let kind = format!("{call:?}: {:.100}", format!("{error:#}"));
                                let mut failures = failures.lock().expect("no client panics");
                                *failures.entry(kind).or_default() += 1;
                            };
                            let attempt = |_| async {
                                execute(&client, &agent, call).await.inspect_err(count)
                            };
                            retry(CALL_TIMEOUT, attempt).await.context(what.clone())?;
                            let took = began.elapsed();
                            result = if took > result.1 {
                                (result.0 + 1, took, what)
                            } else {
                                (result.0 + 1, result.1, result.2)
                            };
                            tokio::time::sleep(PAUSE).await;
                        }
                    }
                    Ok(result)
                });
            }
        }
        Ok(all)
    }

    /// Stops the clients, and describes how they were served.
    pub(super) async fn finish(self) -> Result<String> {
        self.must_stop.store(true, SeqCst);
        let all = self.clients.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
        let calls: usize = all.iter().map(|(calls, ..)| calls).sum();
        let (_, slowest, what) =
            all.into_iter().max_by_key(|(_, took, _)| *took).context("no client")?;
        let failures = self.failures.lock().expect("no client panics");
        Ok(format!("{calls} calls, the slowest {slowest:.1?} ({what}), retries: {failures:?}"))
    }
}

async fn execute(client: &Client, agent: &Agent, call: Call) -> Result<()> {
    let all = || pb::RangeRequest { range_end: "kez".into(), ..requests::get("key") };
    let put = requests::put("written", "value");
    match call {
        Call::Put => client.call(method::kv::PUT, &put).await?,
        Call::List => {
            let found: pb::RangeResponse = client.call(method::kv::RANGE, &all()).await?;
            ensure!(found.kvs.len() == KEYS, "{} keys", found.kvs.len());
        }
        Call::Count => {
            let count = pb::RangeRequest { count_only: true, ..all() };
            client
                .call(
                    method::kv::TXN,
                    &requests::txn([Op::RequestRange(count), Op::RequestPut(put)]),
                )
                .await?
        }
        Call::Watch => {
            let written: pb::PutResponse = client.call(method::kv::PUT, &put).await?;
            let start_revision = written.header.context("no header")?.revision;
            let create =
                pb::WatchCreateRequest { key: put.key, start_revision, ..Default::default() };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            let (sender, receiver) = tokio::sync::mpsc::channel(1);
            sender.send(pb::WatchRequest { request_union }.encode_to_vec().into()).await?;
            let mut responses = client.stream(method::watch::WATCH, receiver).await?;
            while pb::WatchResponse::decode(responses.message().await?.context("no event")?)?
                .events
                .is_empty()
            {}
        }
        Call::Lease => {
            let grant = pb::LeaseGrantRequest { ttl: 60, id: 0 };
            let pb::LeaseGrantResponse { id, .. } =
                client.call(method::lease::GRANT, &grant).await?;
            ensure!(
                client.keep_alive(&pb::LeaseKeepAliveRequest { id }).await?.ttl > 0,
                "the lease has expired"
            );
        }
        Call::Login => drop(client.authenticate("root", PASSWORD).await?),
        Call::Snapshot => {
            let mut parts = client.server_stream(method::maintenance::SNAPSHOT, &()).await?;
            while parts.message().await?.is_some() {}
        }
        Call::Discover => agent.discover().await?,
        Call::Resolve => agent.resolve("stable").await?,
        Call::Keyspaces => client.call(method::keyspaces::LIST, &()).await?,
    }
    Ok(())
}
