//! Clients that stay with one node and retry nothing. So they notice every failure that the cluster does not hide.
//!
//! Each writes and reads in a loop, keeps a lease alive on one stream, and watches the whole keyspace on another.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::{etcdserverpb as pb, method};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tonic::Streaming;

use crate::rpc::{Client, RpcError};
use crate::server::wait_for;
use crate::shell::TIMEOUT;

const PAUSE: Duration = Duration::from_millis(10);

/// One client.
#[derive(Default)]
struct Progress {
    name: String,
    puts: AtomicU64,
    /// The highest revision that was acknowledged, and the last one that the watch has received.
    written: AtomicI64,
    watched: AtomicI64,
    failed_calls: Mutex<Vec<String>>,
    ended_streams: Mutex<Vec<String>>,
}

impl Progress {
    fn note(&self, list: &Mutex<Vec<String>>, what: &str, error: &dyn std::fmt::Display) {
        list.lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(format!("{}: {what}: {error}", self.name));
    }
}

/// Running clients. They end when this value is dropped.
pub struct Traffic {
    _runtime: Runtime,
    clients: Vec<Arc<Progress>>,
}

/// Opens a watch of all keys, and waits until it is created. Returns its requests, its responses and its revision.
pub async fn watch_all(client: &Client) -> Result<(mpsc::Sender<Bytes>, Streaming<Bytes>, i64)> {
    let (sender, requests) = mpsc::channel(1);
    let all = Bytes::from_static(&[0]);
    let create = pb::WatchCreateRequest {
        key: all.clone(),
        range_end: all,
        progress_notify: true,
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    sender.send(request.encode_to_vec().into()).await?;
    let mut responses = client.stream(method::watch::WATCH, requests).await?;
    let created = next_response(&mut responses).await?;
    ensure!(created.created && !created.canceled, "{created:?}");
    Ok((sender, responses, created.header.unwrap_or_default().revision))
}

/// The next response of a watch stream.
pub async fn next_response(responses: &mut Streaming<Bytes>) -> Result<pb::WatchResponse> {
    let response =
        responses.message().await.map_err(RpcError::from)?.context("the stream has ended")?;
    Ok(pb::WatchResponse::decode(response)?)
}

async fn follow(mut responses: Streaming<Bytes>, progress: &Progress) -> Result<()> {
    loop {
        let response = next_response(&mut responses).await?;
        ensure!(!response.canceled && !response.created && response.watch_id == 0, "{response:?}");
        for event in response.events {
            let revision = event.kv.unwrap_or_default().mod_revision;
            let last = progress.watched.swap(revision, Relaxed);
            ensure!(revision == last + 1, "revision {revision} follows {last}");
        }
    }
}

async fn keep_alive(client: Client, id: i64) -> Result<()> {
    let (sender, requests) = mpsc::channel(1);
    let request = Bytes::from(pb::LeaseKeepAliveRequest { id }.encode_to_vec());
    sender.send(request.clone()).await?;
    let mut responses = client.stream(method::lease::KEEP_ALIVE, requests).await?;
    while let Some(response) = responses.message().await.map_err(RpcError::from)? {
        ensure!(pb::LeaseKeepAliveResponse::decode(response)?.ttl > 0, "the lease has expired");
        tokio::time::sleep(10 * PAUSE).await;
        sender.send(request.clone()).await?;
    }
    bail!("the stream has ended")
}

async fn write(client: Client, progress: Arc<Progress>) {
    let key = Bytes::from(progress.name.clone());
    loop {
        let put = pb::PutRequest { key: key.clone(), value: "v".into(), ..Default::default() };
        match client.call::<_, pb::PutResponse>(method::kv::PUT, &put).await {
            Ok(response) => {
                progress.written.store(response.header.unwrap_or_default().revision, Relaxed);
                progress.puts.fetch_add(1, Relaxed);
            }
            Err(error) => progress.note(&progress.failed_calls, "put", &error),
        }
        let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
        match client.call::<_, pb::RangeResponse>(method::kv::RANGE, &get).await {
            Ok(got)
                if got.header.unwrap_or_default().revision >= progress.written.load(Relaxed) => {}
            Ok(got) => {
                progress.note(&progress.ended_streams, "a stale read", &format_args!("{got:?}"))
            }
            Err(error) => progress.note(&progress.failed_calls, "get", &error),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl Traffic {
    /// Starts a client for each of these keyspaces at each of these endpoints.
    pub fn start(endpoints: &[String], keyspaces: &[&str]) -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let mut clients = Vec::new();
        for (endpoint, keyspace) in
            endpoints.iter().flat_map(|one| keyspaces.iter().map(move |name| (one, name)))
        {
            let progress = Arc::new(Progress {
                name: format!("{keyspace} at {endpoint}"),
                ..Progress::default()
            });
            let start = async {
                let client = Client::new(endpoint)?.with_keyspace(keyspace);
                let (requests, responses, revision) = watch_all(&client).await?;
                progress.watched.store(revision, Relaxed);
                let grant = pb::LeaseGrantRequest { ttl: 60, id: 0 };
                let lease: pb::LeaseGrantResponse =
                    client.call(method::lease::GRANT, &grant).await?;
                let (own, renewing) = (Arc::clone(&progress), keep_alive(client.clone(), lease.id));
                tokio::spawn(async move {
                    let _requests = requests;
                    let watch = async {
                        let _ignored = follow(responses, &own)
                            .await
                            .map_err(|error| own.note(&own.ended_streams, "watch", &error));
                    };
                    let renew = async {
                        let _ignored = renewing
                            .await
                            .map_err(|error| own.note(&own.failed_calls, "keep-alive", &error));
                    };
                    tokio::join!(watch, renew);
                });
                tokio::spawn(write(client, Arc::clone(&progress)));
                anyhow::Ok(())
            };
            runtime.block_on(start).with_context(|| progress.name.clone())?;
            clients.push(progress);
        }
        Ok(Self { _runtime: runtime, clients })
    }

    /// Waits until each client has made this many further puts, and each watch has received those of its client.
    pub fn advance(&self, puts: u64) -> Result<()> {
        let goals: Vec<_> =
            self.clients.iter().map(|client| client.puts.load(Relaxed) + puts).collect();
        for (client, goal) in self.clients.iter().zip(goals) {
            let has_written =
                || (client.puts.load(Relaxed) >= goal).then(|| client.written.load(Relaxed));
            let written = wait_for("puts", TIMEOUT, has_written);
            let written = written
                .with_context(|| format!("{}: {:?}", client.name, self.take_failed_calls()))?;
            let has_watched = || {
                let ended = client.ended_streams.lock().unwrap_or_else(PoisonError::into_inner);
                (client.watched.load(Relaxed) >= written || !ended.is_empty())
                    .then(|| ended.clone())
            };
            let ended =
                wait_for("events", TIMEOUT, has_watched).with_context(|| client.name.clone())?;
            ensure!(ended.is_empty(), "{ended:#?}");
        }
        Ok(())
    }

    /// The calls that have failed since the last use of this function.
    #[must_use]
    pub fn take_failed_calls(&self) -> Vec<String> {
        let take = |client: &Arc<Progress>| {
            std::mem::take(&mut *client.failed_calls.lock().unwrap_or_else(PoisonError::into_inner))
        };
        self.clients.iter().flat_map(take).collect()
    }

    /// Like [`Traffic::advance`], and fails if any call has failed since the last check.
    pub fn check(&self, when: &str) -> Result<()> {
        self.advance(10).with_context(|| when.to_owned())?;
        let failed = self.take_failed_calls();
        ensure!(failed.is_empty(), "{when}: {failed:#?}");
        Ok(())
    }
}
