//! What all keyspaces of a node share: threads, slots, caches and file descriptors. One client must not take it all.

use std::fs::Permissions;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::server::{Server, http_get, wait_for};
use e2e::shell::{TIMEOUT, add_node, check, converged, json, refused, run};
use e2e::tools::quorate;
use prost::Message as _;
use proto::etcdserverpb::request_op::Request as Op;
use proto::{etcdserverpb as pb, method};

/// One node with the keyspaces `a` and `b`.
fn two_tenants(flags: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::start(&quorate()?.with(&["--bcrypt-cost=4"]).with(flags), 1)?;
    run(&cluster.endpoints(), "keyspace create a b").map(|_| cluster)
}

/// The sum of the samples whose lines contain all `parts`.
fn metric(server: &Server, parts: &[&str]) -> f64 {
    let page = http_get(server.settings.client_port, "/metrics", TIMEOUT).unwrap_or_default();
    let lines = page.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
    lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
}

fn txn(operations: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = operations.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn put(key: impl ToString, bytes: usize) -> Op {
    let (key, value) = (key.to_string().into(), vec![7; bytes].into());
    Op::RequestPut(pb::PutRequest { key, value, ..Default::default() })
}

/// Writes so many hundreds of keys.
async fn fill(client: &Client, hundreds: usize, bytes: usize) -> Result<()> {
    for batch in 0..hundreds {
        let puts = (0..100).map(|number| put(100 * batch + number, bytes));
        client.call::<_, ()>(method::kv::TXN, &txn(puts)).await?;
    }
    Ok(())
}

async fn list(client: &Client) -> Result<usize> {
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    Ok(client.call::<_, pb::RangeResponse>(method::kv::RANGE, &all).await?.kvs.len())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn long_reads_delay_no_other_tenant_and_end_with_their_client() {
    check(block_on(async {
        const CALLS: u32 = 1000;
        let cluster = two_tenants(&[])?;
        let (server, client) = (&cluster.servers[0], Client::new(&cluster.endpoints())?);
        let (a, b) = (client.with_keyspace("a"), client.with_keyspace("b"));
        fill(&a, 200, 1).await?;
        fill(&b, 10, 1).await?;
        let compare = pb::Compare {
            key: "\0".into(),
            range_end: "\0".into(),
            result: pb::compare::CompareResult::Greater.into(),
            ..Default::default()
        };
        let long = pb::TxnRequest { compare: vec![compare; 128], ..Default::default() };
        let (greedy, mut calls) = (Client::new(&cluster.endpoints())?, tokio::task::JoinSet::new());
        let started = || metric(server, &["grpc_server_msg_received_total", "\"Txn\""]);
        let all = started() + f64::from(CALLS);
        for _ in 0..CALLS {
            let (greedy, long) = (greedy.with_keyspace("a"), long.clone());
            calls.spawn(async move { greedy.call::<_, ()>(method::kv::TXN, &long).await });
        }
        wait_for("the long reads", TIMEOUT, || (started() >= all).then_some(()))?;
        ensure!(list(&b).await? == 1000);
        let waiting = || metric(server, &["quorate_pool_waiting_calls", "reads"]);
        ensure!(waiting() > 0.0, "the list has waited for the reads of the other tenant");
        drop((calls, greedy));
        wait_for("an empty queue", TIMEOUT, || (waiting() == 0.0).then_some(()))?;
        ensure!(list(&a).await? == 20_000);
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn unread_snapshots_delay_neither_backups_nor_other_tenants() {
    check(block_on(async {
        let cluster = two_tenants(&["--limit=snapshot_stall_timeout=1h"])?;
        let (server, endpoint) = (&cluster.servers[0], cluster.endpoints());
        fill(&Client::new(&endpoint)?.with_keyspace("a"), 12, 12_000).await?;
        let mut unread = Vec::new();
        for _ in 0..10 {
            let client = Client::new(&endpoint)?.with_keyspace("a");
            let request = pb::SnapshotRequest {};
            unread.push(client.server_stream(method::maintenance::SNAPSHOT, &request).await?);
        }
        let waiting = || metric(server, &["quorate_pool_waiting_calls", "snapshots"]);
        wait_for("four running snapshots", TIMEOUT, || (waiting() == 6.0).then_some(()))?;
        run(&endpoint, &format!("backup save {}", cluster.file("backup").display()))?;
        run(&endpoint, &format!("snapshot save {} --keyspace b", cluster.file("b").display()))?;
        ensure!(waiting() == 6.0, "the snapshots of the tenant have ended");
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_costly_password_is_not_stored_imported_or_checked() {
    check(block_on(async {
        let mut cluster = two_tenants(&[])?;
        let endpoint = cluster.endpoints();
        run(&endpoint, "user add root:x --keyspace a; user grant-role root root --keyspace a")?;
        let client = Client::new(&endpoint)?.with_keyspace("a");
        // In base64: `$2a$31$` or `$2a$05$`, and 53 dots.
        let change = |start: &str| pb::AuthUserChangePasswordRequest {
            name: "root".into(),
            hashed_password: format!("{start}{}", "Li4u".repeat(17)),
            ..Default::default()
        };
        let path = method::auth::USER_CHANGE_PASSWORD;
        let stored = client.call::<_, ()>(path, &change("JDJhJDMxJC4u")).await;
        refused(stored.map(|()| String::new()).map_err(Into::into), "--bcrypt-cost-max")?;

        client.call::<_, ()>(path, &change("JDJhJDA1JC4u")).await?;
        let file = cluster.file("a.db").display().to_string();
        run(&endpoint, &format!("snapshot save {file} --keyspace a; auth enable --keyspace a"))?;
        let server = &mut cluster.servers[0];
        server.kill()?;
        server.settings.program.extra.push("--bcrypt-cost-max=4".into());
        server.restart()?;
        server.wait_ready()?;
        refused(run(&endpoint, "get k --keyspace a --user root:x"), "--bcrypt-cost-max")?;
        refused(run(&endpoint, &format!("backup restore c --from {file}")), "--bcrypt-cost-max")?;
        run(&endpoint, &format!("backup restore c --from {file} --root-password new"))?;
        let dir = cluster.file("restored");
        let restore = format!("snapshot restore {file} --data-dir {}", dir.display());
        refused(run(&endpoint, &format!("{restore} --bcrypt-cost-max=4")), "user root")?;
        run(&endpoint, &restore).map(drop)
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_token_has_one_spelling() {
    check(block_on(async {
        let secret = tempfile::NamedTempFile::new()?;
        std::fs::write(secret.path(), "secret")?;
        let jwt = format!("jwt,sign-method=HS256,priv-key={}", secret.path().display());
        for kind in ["simple", &jwt] {
            let cluster = two_tenants(&[&format!("--auth-token={kind}")])?;
            run(&cluster.endpoints(), "user add root:x; user grant-role root root; auth enable")?;
            let client = Client::new(&cluster.endpoints())?;
            let token = client.authenticate("root", "x").await?;
            list(&client.with_token(Some(&token))).await?;
            let (start, end) = token.rsplit_once('.').context("a token has parts")?;
            let zeros = "0".repeat(5000);
            let ends = [format!("{zeros}{end}"), format!("+{end}"), format!("{end}="), "0".into()];
            let mut others = Vec::from(ends.map(|end| format!("{start}.{end}")));
            // The last character of a signature has unused bits.
            let at = if kind == "simple" { start.len() } else { token.len() } - 1;
            let next = char::from(token.as_bytes()[at] + 1);
            others.push(format!("{}{next}{}", &token[..at], &token[at + 1..]));
            for other in others {
                let listed = list(&client.with_token(Some(&other))).await;
                refused(listed.map(|_| other), "invalid auth token")?;
            }
        }
        Ok(())
    }));
}

#[cfg(target_os = "linux")]
fn limit_descriptors(server: &Server, count: u64) -> Result<()> {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};
    let pid = Pid::from_raw(server.pid().context("the server has ended")?.try_into()?);
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(count), maximum: Some(count) })?;
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
#[cfg(target_os = "linux")]
fn idle_connections_to_the_peer_port_leave_enough_descriptors() {
    check((|| {
        let mut cluster = two_tenants(&[])?;
        let (server, endpoint) = (&cluster.servers[0], cluster.endpoints());
        limit_descriptors(server, 256)?;
        let connect = |_| TcpStream::connect(("127.0.0.1", server.settings.peer_port));
        let _idle = (0..400).map(connect).collect::<Result<Vec<_>, _>>()?;
        run(&endpoint, "put k v; defrag")?;
        ensure!(metric(server, &["quorate_peer_handshakes_dropped_total"]) > 0.0);
        ensure!(server.log_with("cannot accept").is_empty(), "{}", server.log_end());
        add_node(&mut cluster, "m2", &[])?;
        cluster.check_alive()
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
#[cfg(target_os = "linux")]
fn idle_clients_lock_out_neither_other_tenants_nor_the_administrator() {
    check(block_on(async {
        let mut cluster = two_tenants(&[])?;
        let (server, endpoint) = (&cluster.servers[0], cluster.endpoints());
        limit_descriptors(server, 256)?;
        let other = Client::new(&endpoint)?.with_keyspace("b");
        let snapshot = pb::SnapshotRequest {};
        fill(&other, 12, 12_000).await?;
        let mut unread = other.server_stream(method::maintenance::SNAPSHOT, &snapshot).await?;
        let (mut tenants, mut unauthenticated_clients) = (Vec::new(), Vec::new());
        for _ in 0..400 {
            tenants.push(Client::new(&endpoint)?.with_keyspace("a"));
            list(&tenants[tenants.len() - 1]).await?;
        }
        run(&endpoint, "put k v; put k v --keyspace b")?;
        for _ in 0..400 {
            unauthenticated_clients
                .push(TcpStream::connect(("127.0.0.1", server.settings.client_port))?);
        }
        // The node refuses connections until the displaced ones are closed. The client retries only a read by itself.
        run(&endpoint, "get k; put k v; put k v --keyspace b; defrag")?;
        while unread.message().await?.is_some() {}
        ensure!(metric(server, &["quorate_displaced_connections_total"]) > 0.0);
        cluster.check_alive()
    }));
}

/// Three nodes with a replica of the keyspace `a`, and the index of the fourth one.
fn four_nodes() -> Result<(Cluster, usize)> {
    let mut cluster = Cluster::start(&quorate()?, 3)?;
    add_node(&mut cluster, "m4", &["--locality=kind=new"])?;
    run(&cluster.endpoints(), "keyspace create a --constraint kind!=new")?;
    converged(&cluster.endpoints(), |_| true)?;
    Ok((cluster, 3))
}

#[test]
#[ignore = "ci: needs the server's binary"]
#[cfg(target_os = "linux")]
fn forwarded_clients_need_no_descriptors_of_a_replica() {
    check(block_on(async {
        let (mut cluster, other) = four_nodes()?;
        cluster.servers[..other].iter().try_for_each(|server| limit_descriptors(server, 128))?;
        let connect = |server: &Server| Client::new(&server.settings.endpoint());
        let admins = cluster.servers.iter().map(connect).collect::<Result<Vec<_>>>()?;
        for admin in &admins {
            list(admin).await?;
        }
        let mut clients = Vec::new();
        for _ in 0..200 {
            let client = connect(&cluster.servers[other])?.with_keyspace("a");
            list(&client).await?;
            clients.push(client);
        }
        ensure!(
            cluster.servers.iter().all(|one| one.log_with("too many files are open").is_empty())
        );
        for admin in &admins {
            admin.call::<_, ()>(method::kv::TXN, &txn([put("k", 1)])).await?;
            admin.call::<_, ()>(method::maintenance::DEFRAGMENT, &()).await?;
        }
        cluster.check_alive()
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_deepest_transaction_works_through_every_node() {
    check(block_on(async {
        let (cluster, _) = four_nodes()?;
        let deepest = (0..49).fold(txn([put("k", 1)]), |inner, _| txn([Op::RequestTxn(inner)]));
        for server in &cluster.servers {
            for keyspace in ["default", "a"] {
                let client = Client::new(&server.settings.endpoint())?.with_keyspace(keyspace);
                client.raw(method::kv::TXN, deepest.encode_to_vec().into()).await?;
            }
        }
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_tenant_cannot_flood_default_by_moving_its_leader() {
    check(block_on(async {
        let cluster = two_tenants(&[])?;
        let endpoint = cluster.endpoints();
        let status = || json(run(&endpoint, "endpoint status -w json"));
        let number = |field: &str| status()?[0]["Status"][field].as_u64().context("a number");
        let (before, target_id) = (number("raftIndex")?, number("leader")?);
        let client = Client::new(&endpoint)?.with_keyspace("a");
        list(&client).await?;
        for _ in 0..100 {
            let request = pb::MoveLeaderRequest { target_id };
            client.call::<_, ()>(method::maintenance::MOVE_LEADER, &request).await?;
        }
        let written = number("raftIndex")? - before;
        ensure!(written < 20, "{written} entries");
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_member_warns_about_an_open_data_directory() {
    check((|| {
        let mut cluster = Cluster::start(&quorate()?, 1)?;
        let server = &mut cluster.servers[0];
        for (mode, warnings) in [(0o700, 0), (0o777, 1)] {
            server.kill()?;
            std::fs::set_permissions(&server.settings.data_dir, Permissions::from_mode(mode))?;
            server.restart()?;
            server.wait_ready()?;
            ensure!(server.log_with("chmod 700").len() == warnings, "{}", server.log_end());
        }
        Ok(())
    })());
}
