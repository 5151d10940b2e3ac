//! The clients of the hostile tenant.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine as _;
use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::request_op::Request as Op;
use proto::{authpb, etcdserverpb as pb, method};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::plan::{Action, Call, Data, LARGE_BYTES, Plan, Watches};
use super::requests::{self, END, FIRST, LEASE};
use super::source::PATHS;
use super::{Nodes, PASSWORD, retry};
use crate::rpc::{Client, RpcError};
use crate::shell::TIMEOUT;

const USER: &str = "user";

/// The number of transactions that write the data at the same time.
const WRITERS: usize = 4;
const GRANTS_AT_ONCE: i64 = 64;

/// The time for which the tenant waits for its watches, or keeps a stream open without reading it.
const STREAM_TIME: Duration = Duration::from_secs(5);

/// The length up to which the texts of errors are counted separately.
const ERROR_CHARS: usize = 50;

/// How often each outcome has occurred.
#[derive(Clone, Default)]
pub(super) struct Outcomes(Arc<Mutex<BTreeMap<String, usize>>>);

impl Outcomes {
    pub(super) fn add(&self, text: &str, count: usize) {
        let mut counts = self.0.lock().expect("no count panics");
        *counts.entry(text.chars().take(ERROR_CHARS).collect()).or_default() += count;
    }
}

/// A keyspace with its data, and the tokens of its users.
pub(super) struct Tenant {
    nodes: Nodes,
    name: String,
    data: Data,
    root: String,
    user: String,
}

impl Tenant {
    /// Creates the user, and writes the data.
    pub(super) async fn new(nodes: &Nodes, name: &str, data: Data) -> Result<Self> {
        let root = nodes.login(name, "root").await?;
        let mut tenant =
            Self { nodes: nodes.clone(), name: name.into(), data, root, user: String::new() };
        let clients = tenant.connect(true)?;
        let must = async |method, request| create(&clients, method, request).await;
        let add = pb::AuthUserAddRequest {
            name: USER.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        must(method::auth::USER_ADD, add.encode_to_vec()).await?;
        for (method, request) in role(USER, &[("\x01".into(), END.into())]) {
            must(method, request).await?;
        }
        let mut grants = JoinSet::new();
        for first in LEASE..LEASE + GRANTS_AT_ONCE {
            let ids =
                (first..=LEASE + data.lease_count()).step_by(usize::try_from(GRANTS_AT_ONCE)?);
            grants.spawn(grant(clients.clone(), ids.collect()));
        }
        grants.join_all().await.into_iter().collect::<Result<()>>()?;
        let large = requests::put(requests::LARGE_KEY, requests::filler(LARGE_BYTES, false, 0));
        for put in
            [large, pb::PutRequest { lease: LEASE, ..requests::put(requests::LEASED_KEY, "") }]
        {
            must(method::kv::PUT, put.encode_to_vec()).await?;
        }
        write(clients, data).await.context("the tenant cannot write its data")?;
        // The writes can take longer than an unused token lives.
        tenant.user = nodes.login(name, USER).await?;
        Ok(tenant)
    }

    /// Opens a connection to each node.
    fn connect(&self, is_root: bool) -> Result<Vec<Client>> {
        (0..self.nodes.urls.len()).map(|node| self.connect_to(node, is_root)).collect()
    }

    fn connect_to(&self, node: usize, is_root: bool) -> Result<Client> {
        let token = Some(if is_root { &self.root[..] } else { &self.user });
        let sampled = format!("00-{:032x}-{:016x}-01", 1, 1);
        Ok(self.nodes.connect(node, &self.name)?.with_token(token).with_trace_parent(&sampled))
    }

    /// Creates the watches, and executes the actions. Returns how often each outcome has occurred.
    pub(super) async fn attack(&self, plan: &Plan) -> Result<String> {
        let (mut streams, (created, mut all_created)) = (JoinSet::new(), mpsc::channel(1));
        for client in self.connect(false)? {
            for stream in 0..plan.watches.streams.max(1).min(plan.watches.count) {
                streams.spawn(watch(client.clone(), plan.watches, stream, created.clone()));
            }
        }
        drop(created);
        let _late = tokio::time::timeout(4 * STREAM_TIME, all_created.recv()).await;
        let outcomes = Outcomes::default();
        for action in &plan.actions {
            let (mut calls, clients) = (JoinSet::new(), self.connect(action.is_root)?);
            let roots = Arc::new(self.connect(true)?);
            let mut last = None;
            for number in 0..action.calls {
                // Equal requests share their memory.
                if last.is_none() || matches!(action.call, Call::DeleteSome | Call::Revoke) {
                    last = Some(requests::unary(action, &self.data, number));
                }
                let client = match action.call {
                    Call::Connect => self.connect_to(0, action.is_root)?,
                    _ => clients[number % clients.len()].clone(),
                };
                let roots = Arc::clone(&roots);
                let (action, unary) = (*action, last.clone().flatten());
                let peer_port = self.nodes.peer_port;
                if let Call::Discovery(abuse) = action.call {
                    let agent = self.nodes.agent(number, &self.name);
                    let outcomes = outcomes.clone();
                    calls.spawn(async move {
                        agent
                            .abuse(&roots[number % roots.len()], abuse, action, number, &outcomes)
                            .await;
                        Ok(())
                    });
                    continue;
                }
                calls.spawn(async move {
                    match unary {
                        None if action.call == Call::ConnectAsPeer => {
                            let _held =
                                tokio::net::TcpStream::connect(("127.0.0.1", peer_port)).await;
                            std::future::pending().await
                        }
                        None if action.call == Call::Unauthenticated => {
                            send_empty_items(&client, number).await
                        }
                        Some((method, request)) => client.raw(method, request).await.map(drop),
                        None => {
                            several(&client, &roots[number % roots.len()], action, number).await
                        }
                    }
                });
            }
            let end = tokio::time::Instant::now() + action.patience;
            while let Ok(Some(outcome)) = tokio::time::timeout_at(end, calls.join_next()).await {
                let text = outcome?.map_or_else(|error| error.message, |()| "OK".into());
                outcomes.add(&text, 1);
            }
            outcomes.add("abandoned", calls.len());
        }
        Ok(format!("{:?}", outcomes.0.lock().expect("no count panics")))
    }
}

/// See [`Call::Outlast`].
async fn outlast(client: &Client, root: &Client, puts: usize) -> Result<(), RpcError> {
    static WRITER: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let turn = WRITER.lock().await;
    let large = requests::put("large value", vec![0; LARGE_BYTES]);
    for _ in 0..puts.min(40) {
        root.call::<_, ()>(method::kv::PUT, &large).await?;
    }
    drop(turn);
    client.call(method::kv::TXN, &requests::endless_read()).await
}

/// See [`Call::Unauthenticated`]. The number of the call selects the method and the field.
async fn send_empty_items(client: &Client, number: usize) -> Result<(), RpcError> {
    static LISTS: LazyLock<Vec<Bytes>> = LazyLock::new(|| {
        (1..16).map(|field| [field << 3 | 2, 0].repeat(LARGE_BYTES / 2).into()).collect()
    });
    // If all came at once, the node would close their connections before it decodes any.
    tokio::time::sleep(Duration::from_millis(20 * number as u64)).await;
    let path = &PATHS[number % PATHS.len()];
    let list = LISTS[(number / PATHS.len() + number % PATHS.len()) % LISTS.len()].clone();
    // The methods for the cluster refuse other keyspaces without a look at the request.
    client.with_token(None).with_keyspace("default").raw_server_stream(path, list).await.map(drop)
}

/// Retries a call until it succeeds. An attempt with an unknown outcome may have created its object already.
async fn create(clients: &[Client], method: &'static str, request: Vec<u8>) -> Result<()> {
    let request = Bytes::from(request);
    let attempt = |node: usize| {
        let (client, request) = (clients[node % clients.len()].clone(), request.clone());
        async move {
            match client.raw(method, request).await {
                Err(error) if !error.message.contains("already exists") => Err(error.into()),
                _ => Ok(()),
            }
        }
    };
    retry(TIMEOUT, attempt).await.context(method)
}

async fn grant(clients: Vec<Client>, ids: Vec<i64>) -> Result<()> {
    for id in ids {
        let request = pb::LeaseGrantRequest { ttl: 3_600, id };
        create(&clients, method::lease::GRANT, request.encode_to_vec()).await?;
    }
    Ok(())
}

async fn write(clients: Vec<Client>, data: Data) -> Result<()> {
    let per_txn = (LARGE_BYTES / (data.key_bytes + data.value_bytes).max(1)).clamp(1, 128);
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let clients = clients.clone();
        writers.spawn(async move {
            for first in (writer * per_txn..data.keys).step_by(WRITERS * per_txn) {
                let puts =
                    (first..data.keys).take(per_txn).map(|number| Op::RequestPut(data.put(number)));
                let request = Bytes::from(requests::txn(puts).encode_to_vec());
                let attempt = |node: usize| {
                    let (client, request) =
                        (clients[(writer + node) % clients.len()].clone(), request.clone());
                    async move { Ok(client.raw(method::kv::TXN, request).await?) }
                };
                retry(TIMEOUT, attempt).await?;
            }
            Ok(())
        });
    }
    writers.join_all().await.into_iter().collect()
}

/// The calls that add a role with these spans, and grant it to the user.
fn role(name: &str, spans: &[(String, String)]) -> Vec<(&'static str, Vec<u8>)> {
    let mut calls = vec![(
        method::auth::ROLE_ADD,
        pb::AuthRoleAddRequest { name: name.into() }.encode_to_vec(),
    )];
    for (key, end) in spans.iter().cloned() {
        let perm_type = authpb::permission::Type::Readwrite.into();
        let perm = Some(authpb::Permission { perm_type, key: key.into(), range_end: end.into() });
        let request = pb::AuthRoleGrantPermissionRequest { name: name.into(), perm };
        calls.push((method::auth::ROLE_GRANT_PERMISSION, request.encode_to_vec()));
    }
    let grant = pb::AuthUserGrantRoleRequest { user: USER.into(), role: name.into() };
    calls.push((method::auth::USER_GRANT_ROLE, grant.encode_to_vec()));
    calls
}

/// Runs one stream of watches until it is dropped. Drops `created` when the server has answered all of its requests.
async fn watch(
    client: Client,
    watches: Watches,
    stream: usize,
    created: mpsc::Sender<()>,
) -> Result<()> {
    let numbers: Vec<_> = (stream..watches.count).step_by(watches.streams.max(1)).collect();
    let (sender, receiver) = mpsc::channel(numbers.len());
    for number in &numbers {
        let create = pb::WatchCreateRequest {
            key: FIRST.into(),
            range_end: format!("y{}", if watches.are_distinct { *number } else { 0 }).into(),
            start_revision: i64::from(watches.from_start),
            prev_kv: watches.prev_kv,
            fragment: watches.fragment,
            ..Default::default()
        };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        sender.send(pb::WatchRequest { request_union }.encode_to_vec().into()).await?;
    }
    let mut responses = client.stream(method::watch::WATCH, receiver).await?;
    for _ in numbers {
        responses.message().await?;
    }
    drop(created);
    while watches.are_read && responses.message().await?.is_some() {}
    std::future::pending().await
}

/// Executes call `number` of an action that needs several requests or a stream.
async fn several(
    client: &Client,
    root: &Client,
    action: Action,
    number: usize,
) -> Result<(), RpcError> {
    let send = async |client: &Client, method, request: Vec<u8>| {
        client.raw(method, request.into()).await.map(drop)
    };
    let _unread = match action.call {
        Call::Stream => client.server_stream(method::kv::RANGE_STREAM, &requests::list()).await?,
        Call::Snapshot => root.server_stream(method::maintenance::SNAPSHOT, &()).await?,
        Call::KeepAlives => {
            let (sender, receiver) = mpsc::channel(action.operations);
            let request = Bytes::from(pb::LeaseKeepAliveRequest { id: LEASE + 1 }.encode_to_vec());
            while sender.try_send(request.clone()).is_ok() {}
            client.stream(method::lease::KEEP_ALIVE, receiver).await?
        }
        Call::Leases => {
            for _ in 0..action.operations {
                let grant = pb::LeaseGrantRequest { ttl: [2, 3_600][number % 2], id: 0 };
                send(client, method::lease::GRANT, grant.encode_to_vec()).await?;
            }
            send(client, method::lease::LEASES, Vec::new()).await?;
            let keys = pb::LeaseTimeToLiveRequest { id: LEASE + 1, keys: true };
            return send(client, method::lease::TIME_TO_LIVE, keys.encode_to_vec()).await;
        }
        Call::Roles => {
            let padding = "-".repeat(if action.is_nested { 100_000 } else { 0 });
            let key = |n: usize| format!("{FIRST}{:09}{padding}", n * action.calls + number);
            for n in 0..action.operations.div_ceil(100) {
                let spans: Vec<_> = (n * 100..action.operations)
                    .take(if action.is_nested { 1 } else { 100 })
                    .map(|n| (key(n), key(n + 1)))
                    .collect();
                for (method, request) in role(
                    &format!("role {number} {n}{}", &padding[..padding.len().min(4_000)]),
                    &spans,
                ) {
                    send(root, method, request).await?;
                }
            }
            let count = pb::RangeRequest { count_only: true, ..requests::list() };
            return send(client, method::kv::RANGE, count.encode_to_vec()).await;
        }
        Call::Logins => {
            let hash = format!("$2a${}${}", if action.is_nested { 31 } else { 12 }, ".".repeat(53));
            let hashed_password = base64::prelude::BASE64_STANDARD.encode(hash);
            let name = format!("costly {number}");
            let add = pb::AuthUserAddRequest {
                name: name.clone(),
                hashed_password,
                ..Default::default()
            };
            send(root, method::auth::USER_ADD, add.encode_to_vec()).await?;
            return client.authenticate(&name, PASSWORD).await.map(drop);
        }
        Call::Outlast => return outlast(client, root, action.operations).await,
        Call::Guards => return super::guards::attack(client, root, action, number).await,
        Call::Connect => {
            send(client, method::kv::RANGE, requests::get("none").encode_to_vec()).await?;
            return std::future::pending().await;
        }
        Call::Tokens | Call::MoveLeader | Call::Alarms => {
            return administer(root, action.call, number).await;
        }
        Call::Compact => {
            let found: pb::RangeResponse =
                root.call(method::kv::RANGE, &requests::get("none")).await?;
            let revision = found.header.map_or(0, |header| header.revision);
            let compact = pb::CompactionRequest { revision, physical: true };
            return send(root, method::kv::COMPACT, compact.encode_to_vec()).await;
        }
        _ => unreachable!("it is one unary call"),
    };
    tokio::time::sleep(STREAM_TIME).await;
    Ok(())
}

/// Executes call `number` of an action that concerns no keys.
async fn administer(root: &Client, call: Call, number: usize) -> Result<(), RpcError> {
    match call {
        Call::Tokens => {
            let token = root.authenticate(USER, PASSWORD).await?;
            root.clone()
                .with_token(Some(&token))
                .call(method::kv::RANGE, &requests::get("none"))
                .await
        }
        Call::MoveLeader => {
            let list: pb::MemberListResponse = root.call(method::cluster::LIST, &()).await?;
            let target_id = list.members.iter().cycle().nth(number % 7).map_or(0, |one| one.id);
            root.call(method::maintenance::MOVE_LEADER, &pb::MoveLeaderRequest { target_id }).await
        }
        _ => {
            let (action, alarm) =
                (pb::alarm_request::AlarmAction::Activate.into(), pb::AlarmType::Nospace.into());
            let request = pb::AlarmRequest { action, member_id: number as u64, alarm };
            root.call(method::maintenance::ALARM, &request).await
        }
    }
}
