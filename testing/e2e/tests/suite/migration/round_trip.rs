//! Moves a cluster with history, leases and users from etcd to Quorate and back, with snapshots.

use std::ops::RangeInclusive;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::tools::{Program, Version, etcd, etcd_tool, quorate};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::method::{auth, kv, lease, watch};

const KEYS: usize = 100_000;
const KEYS_PER_REVISION: usize = 100;
const USERS: [&str; 3] = ["root", "alice", "bob"];
/// The history begins here, in the middle of the first writes.
const COMPACTED: i64 = 500;

/// The ids of the leases; 0 is left out. etcd 3.5 loses leases with negative ids when it starts.
fn leases(version: Version) -> RangeInclusive<i64> {
    if version == Version::V35 { 0..=20 } else { -3..=17 }
}

fn run(program: &Path, line: &str) -> Result<()> {
    let output = Command::new(program).args(line.split(' ')).output()?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn ctl(version: Version, cluster: &Cluster, line: &str) -> Result<()> {
    // The login counts as a part of dialing.
    let options = format!("--endpoints {} --dial-timeout 2m", cluster.endpoints());
    run(&etcd_tool(version, "etcdctl")?, &format!("{options} {line}"))
}

/// Creates all keys, changes every fourth one, and deletes every tenth one. Returns the last revision.
async fn write_history(version: Version, client: &Client) -> Result<i64> {
    for id in leases(version).filter(|id| *id != 0) {
        client.call::<_, ()>(lease::GRANT, &pb::LeaseGrantRequest { id, ttl: 10_000 + id }).await?;
    }
    let key = |number: usize| Bytes::from(format!("key/{number:06}"));
    let put = |number: usize, value: &str| {
        let lease = leases(version).nth(number % 500).unwrap_or(0);
        let value = format!("{value} {number}").into();
        Op::RequestPut(pb::PutRequest { key: key(number), value, lease, ..Default::default() })
    };
    let delete = |number| pb::DeleteRangeRequest { key: key(number), ..Default::default() };
    let all: Vec<Op> = (0..KEYS)
        .map(|number| put(number, "first"))
        .chain((0..KEYS).step_by(4).map(|number| put(number, "second")))
        .chain((0..KEYS).step_by(10).map(|number| Op::RequestDeleteRange(delete(number))))
        .chain((0..KEYS).step_by(10).map(|number| put(number, "again")))
        .collect();
    let mut last = 0;
    for ops in all.chunks(KEYS_PER_REVISION) {
        let success = ops.iter().map(|op| pb::RequestOp { request: Some(op.clone()) }).collect();
        let txn = pb::TxnRequest { success, ..Default::default() };
        let response: pb::TxnResponse = client.call(kv::TXN, &txn).await?;
        last = response.header.context("no header")?.revision;
    }
    let compact = pb::CompactionRequest { revision: COMPACTED, physical: true };
    client.call::<_, ()>(kv::COMPACT, &compact).await?;
    Ok(last)
}

fn add_users(version: Version, cluster: &Cluster) -> Result<()> {
    let lines = [
        "user add root:root",
        "user add alice:alice",
        "user add bob:bob",
        "user add machine --no-password",
        "role add readers",
        "role grant-permission readers read key/ --prefix",
        "role add writers",
        "role grant-permission writers readwrite key/000001",
        "role grant-permission writers write z --from-key",
        "user grant-role alice readers",
        "user grant-role alice writers",
        "user grant-role machine readers",
        "auth enable",
    ];
    lines.iter().try_for_each(|line| ctl(version, cluster, line))
}

/// Describes all that clients can see, in one line for each key, event, lease, user and role.
async fn contents(version: Version, cluster: &Cluster, last: i64) -> Result<Vec<String>> {
    let anonymous = Client::new(&cluster.endpoints())?;
    let client = anonymous.with_token(Some(&anonymous.authenticate("root", "root").await?));
    let (key, range_end) = (Bytes::from("key/"), Bytes::from("key0"));
    let all = pb::RangeRequest { key, range_end, ..Default::default() };
    let mut lines = events(&client, &all, last).await?;
    for revision in [COMPACTED - 1, COMPACTED, last - 150, 0] {
        let range = pb::RangeRequest { revision, ..all.clone() };
        match client.call::<_, pb::RangeResponse>(kv::RANGE, &range).await {
            Ok(response) => {
                lines.extend(response.kvs.iter().map(|kv| format!("{revision} {kv:?}")))
            }
            Err(error) => lines.push(format!("{revision} {error}")),
        }
    }
    for id in leases(version).filter(|id| *id != 0) {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let mut lease: pb::LeaseTimeToLiveResponse =
            client.call(lease::TIME_TO_LIVE, &request).await?;
        lease.keys.sort();
        lines.push(format!("lease {id} {} {:?}", lease.granted_ttl, lease.keys));
    }
    let status: pb::AuthStatusResponse = client.call(auth::STATUS, &()).await?;
    let revision = status.header.context("no header")?.revision;
    lines.push(format!("{revision} {} {}", status.enabled, status.auth_revision));
    for name in client.call::<_, pb::AuthUserListResponse>(auth::USER_LIST, &()).await?.users {
        let get = pb::AuthUserGetRequest { name };
        let user: pb::AuthUserGetResponse = client.call(auth::USER_GET, &get).await?;
        lines.push(format!("{get:?} {:?}", user.roles));
    }
    for role in client.call::<_, pb::AuthRoleListResponse>(auth::ROLE_LIST, &()).await?.roles {
        let get = pb::AuthRoleGetRequest { role };
        let role: pb::AuthRoleGetResponse = client.call(auth::ROLE_GET, &get).await?;
        // etcd 3.5 does not show that root may do everything.
        lines.push(format!("{get:?} {:?}", (get.role != "root").then_some(role.perm)));
    }
    for user in USERS {
        let client = anonymous.with_token(Some(&anonymous.authenticate(user, user).await?));
        let count = pb::RangeRequest { count_only: true, ..all.clone() };
        lines.push(format!("{user} {:?}", client.call::<_, ()>(kv::RANGE, &count).await));
    }
    Ok(lines)
}

/// The changes of each revision since the compaction.
async fn events(client: &Client, all: &pb::RangeRequest, last: i64) -> Result<Vec<String>> {
    let create = pb::WatchCreateRequest {
        key: all.key.clone(),
        range_end: all.range_end.clone(),
        start_revision: COMPACTED + 1,
        prev_kv: true,
        ..Default::default()
    };
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    requests.send(request.encode_to_vec().into()).await?;
    let mut responses = client.stream(watch::WATCH, receiver).await?;
    let (mut lines, mut revision) = (Vec::new(), 0);
    while revision < last {
        let response = responses.message().await?.context("the watch has ended")?;
        let response = pb::WatchResponse::decode(response)?;
        ensure!(!response.canceled, "{response:?}");
        for event in response.events {
            lines.push(format!("{event:?}"));
            revision = event.kv.context("no key")?.mod_revision;
        }
    }
    Ok(lines)
}

/// Saves a snapshot of a cluster, and starts a new one from it. `tool` has the command `snapshot restore`.
fn moved(from: &Cluster, version: Version, tool: &Path, program: &Program) -> Result<Cluster> {
    let file = from.file("snapshot.db").display().to_string();
    ctl(version, from, &format!("--user root:root snapshot save {file}"))?;
    let mut cluster = Cluster::spawn_after(program, 1, |member| {
        let (name, dir, url) = (&member.name, member.data_dir.display(), member.peer_url());
        let options = format!("--initial-cluster {name}={url} --initial-advertise-peer-urls {url}");
        let history = if program.is_etcd() { "" } else { " --bump-revision 0" };
        run(
            tool,
            &format!("snapshot restore {file} --name {name} --data-dir {dir} {options}{history}"),
        )
    })?;
    cluster.wait_ready()?;
    Ok(cluster)
}

async fn there_and_back(version: Version) -> Result<()> {
    let (theirs, ours) = (etcd(version)?, quorate()?);
    let first = Cluster::start(&theirs, 1)?;
    let last = write_history(version, &Client::new(&first.endpoints())?).await?;
    add_users(version, &first)?;
    let expected = contents(version, &first, last).await?;
    ensure!(expected.len() > 3 * KEYS, "only {} lines", expected.len());

    let second = moved(&first, version, &ours.path, &ours)?;
    let third = moved(&second, version, &etcd_tool(version, "etcdutl")?, &theirs)?;
    for (name, cluster) in [("Quorate", second), ("etcd again", third)] {
        let found = contents(version, &cluster, last).await.context(name)?;
        let difference = expected.iter().zip(&found).find(|(expected, found)| expected != found);
        ensure!(difference.is_none() && found.len() == expected.len(), "{name}: {difference:#?}");
        println!("{name}: {} lines in {} revisions are equal", found.len(), last - COMPACTED + 1);
    }
    Ok(())
}

#[test]
#[ignore = "night: needs a real etcd"]
fn from_etcd_3_5_and_back() {
    block_on(there_and_back(Version::V35)).unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "night: needs a real etcd"]
fn from_etcd_3_7_and_back() {
    block_on(there_and_back(Version::V37)).unwrap_or_else(|error| panic!("{error:#}"));
}
