//! Everything that clients can write can be restored: with snapshot files, as a copy, and as a snapshot for another replica.
//!
//! The commands run with a limit for their memory, which is lower than what the largest keyspaces would need in memory.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use client::{Client, Config, Delete, Get, Put, Safety, Txn};
use e2e::cluster::Cluster;
use e2e::rpc::block_on;
use e2e::server::wait_for;
use e2e::shell::{TIMEOUT, add_node, check, converged, json, output, run};
use e2e::tools::quorate;
use prost::Message;
use proto::method::{auth, maintenance};
use proto::{authpb, etcdserverpb as pb};

/// The highest value of `--max-request-bytes`.
const REQUEST_BYTES_MAX: usize = 15 << 20;
/// The memory of a command that converts a snapshot.
const COMMAND_BYTES_MAX: usize = 768 << 20;
const LEASE: i64 = -7;

fn connect(endpoint: &str, keyspace: &str) -> Result<Client> {
    let (request_timeout, read_attempt_timeout) = (5 * TIMEOUT, 5 * TIMEOUT);
    let keyspace = Some(keyspace.to_owned());
    let defaults = Config::new([endpoint])?;
    Ok(Client::new(Config { keyspace, request_timeout, read_attempt_timeout, ..defaults }))
}

async fn call(client: &Client, path: &'static str, request: impl Message) -> Result<()> {
    client.call(Safety::Write, path, &request).await.context(path)
}

/// A key of zero bytes, which the engine escapes, with a number at its end.
fn key(bytes: usize, number: u32) -> Bytes {
    [&vec![0; bytes - 4], &number.to_be_bytes()[..]].concat().into()
}

/// Puts many keys, in few requests.
async fn fill(client: &Client, count: u32, key_bytes: usize, lease: i64) -> Result<()> {
    let numbers: Vec<u32> = (0..count).collect();
    for numbers in numbers.chunks((1_400_000 / (key_bytes + 32)).max(1)) {
        let key = |number| format!("{number:08}{}", "k".repeat(key_bytes - 8));
        let puts = numbers.iter().map(|number| Put::new(key(number), "v").lease(lease));
        client.txn(Txn::new().then(puts)).await?;
    }
    Ok(())
}

/// A deletion that takes longer than the request timeout still completes.
async fn wait_until_empty(client: &Client) -> Result<()> {
    let began = std::time::Instant::now();
    while !client.get(Get::from_key("\0").count_only()).await.is_ok_and(|all| all.count == 0) {
        ensure!(began.elapsed() < 5 * TIMEOUT, "the keys were not deleted");
        tokio::time::sleep(e2e::server::POLL).await;
    }
    Ok(())
}

async fn delete_all(client: &Client) -> Result<()> {
    match client.delete(Delete::from_key("\0")).await {
        Ok(_) | Err(client::Error::Unknown(_)) => wait_until_empty(client).await,
        Err(error) => Err(error.into()),
    }
}

/// The hashes of the keys at the last two revisions, and all leases, users, roles and alarms.
async fn contents(client: &Client) -> Result<Vec<String>> {
    let pb::HashKvResponse { hash, hash_revision: last, .. } = client.hash_kv(0).await?;
    let before = client.hash_kv((last - 1).max(1)).await?.hash;
    let mut lines = vec![format!("revision {last}: {hash}, before: {before}")];
    for pb::LeaseStatus { id } in client.leases().await?.leases {
        lines.push(format!("lease {id}: {}", client.time_to_live(id, false).await?.granted_ttl));
    }
    let users: pb::AuthUserListResponse = client.call(Safety::Read, auth::USER_LIST, &()).await?;
    for name in users.users {
        let get = pb::AuthUserGetRequest { name };
        let user: pb::AuthUserGetResponse = client.call(Safety::Read, auth::USER_GET, &get).await?;
        lines.push(format!("user {}: {:?}", get.name, user.roles));
    }
    let roles: pb::AuthRoleListResponse = client.call(Safety::Read, auth::ROLE_LIST, &()).await?;
    for role in roles.roles {
        let get = pb::AuthRoleGetRequest { role };
        let role: pb::AuthRoleGetResponse = client.call(Safety::Read, auth::ROLE_GET, &get).await?;
        let permissions = pb::AuthRoleGetResponse { header: None, ..role }.encode_to_vec();
        lines.push(format!("role {}: {}", get.role, xxhash_rust::xxh3::xxh3_64(&permissions)));
    }
    lines.push(format!("{:?}", client.alarms().await?.alarms));
    Ok(lines)
}

fn with_little_memory(endpoint: &str, line: &str) -> Result<()> {
    let mut command = Command::new("prlimit");
    command.arg(format!("--data={COMMAND_BYTES_MAX}")).arg(quorate()?.path);
    output(command.args(["--endpoints", endpoint]).args(line.split(' '))).map(drop)
}

/// Lets `write` fill a keyspace, and transfers it in all ways. Then calls `verify` for each result.
fn transfer(
    flags: &[&str],
    write: impl AsyncFnOnce(&Client) -> Result<()>,
    verify: impl AsyncFn(&Client) -> Result<()>,
) {
    check(block_on(async {
        // The timeout of requests is twice the election timeout, and these requests are slow.
        let program =
            quorate()?.with(&["--max-txn-ops=100000", "--election-timeout=30000"]).with(flags);
        let mut cluster = Cluster::start(&program.clone().with(&["--locality=node=first"]), 1)?;
        let first = cluster.endpoints();
        run(&first, "keyspace create a --replicas 1")?;
        write(&connect(&first, "a")?).await?;
        let expected = contents(&connect(&first, "a")?).await?;
        let compare = async |endpoint: &str, keyspace: &str| {
            let client = connect(endpoint, keyspace)?;
            let found = contents(&client).await.context(keyspace.to_owned())?;
            let mut expected = expected.clone();
            if ["restored", "copied"].contains(&keyspace) {
                // A new keyspace has no alarms, so that the copy of a frozen one takes writes.
                *expected.last_mut().context("no alarms")? = "[]".to_owned();
            }
            ensure!(found == expected, "{keyspace}: {found:.100?} instead of {expected:.100?}");
            verify(&client).await.context(keyspace.to_owned())
        };

        let file = cluster.file("a.db").display().to_string();
        run(&first, &format!("snapshot save {file} --keyspace a"))?;
        with_little_memory(&first, &format!("snapshot status {file}"))?;
        with_little_memory(&first, &format!("backup restore restored --from {file} --replicas 1"))?;
        compare(&first, "restored").await?;
        run(&first, "keyspace delete restored --yes; keyspace copy a copied")?;
        compare(&first, "copied").await?;
        run(&first, "keyspace delete copied --yes")?;

        let restored = Cluster::spawn_after(&program, 1, |member| {
            let (dir, url, all) =
                (member.data_dir.display(), member.peer_url(), &member.initial_cluster);
            let options = format!("--initial-cluster {all} --initial-advertise-peer-urls {url}");
            with_little_memory(
                &first,
                &format!(
                    "snapshot restore {file} --name m1 --data-dir {dir} {options} --bump-revision 0"
                ),
            )
        })?;
        // The health check fails while an alarm is active.
        wait_for("the restored member", TIMEOUT, || run(&restored.endpoints(), "get k").ok())?;
        compare(&restored.endpoints(), "default").await?;
        drop(restored);

        add_node(&mut cluster, "second", &["--locality=node=second"])?;
        let second = cluster.servers[1].settings.endpoint();
        run(&first, "keyspace update a --constraint node=second")?;
        let has_moved = || {
            let problems = json(run(&first, "keyspace show a -w json")).ok()?["problems"].take();
            problems.as_array()?.is_empty().then_some(())
        };
        wait_for("the move", 3 * TIMEOUT, has_moved)
            .with_context(|| cluster.servers[1].log_end())?;
        converged(&first, |_| true)?;
        compare(&second, "a").await?;
        cluster.check_alive()
    }));
}

#[test]
#[ignore = "night: needs the server's binary"]
fn the_longest_keys_and_values() {
    let bytes = REQUEST_BYTES_MAX - 64;
    let write = async |client: &Client| {
        client.put(Put::new("large", vec![1; bytes])).await?;
        client.put(Put::new("large", vec![2; bytes])).await?;
        for value in ["first", "second"] {
            client.put(Put::new(key(bytes, 1), value)).await?;
        }
        client.delete(Delete::key(key(bytes, 1))).await?;
        client.put(Put::new(key(bytes, 1), "third")).await?;
        // The write batch has such a key twice.
        client.grant(9_000_000_000, Some(LEASE)).await?;
        client.put(Put::new(key(bytes / 2, 2), "").lease(LEASE)).await?;
        Ok(())
    };
    let verify = async |client: &Client| {
        client.revoke(LEASE).await?;
        ensure!(client.delete(Delete::key(key(bytes, 1))).await?.deleted == 1);
        ensure!(client.get(Get::from_key("\0").count_only()).await?.count == 1);
        Ok(())
    };
    transfer(&[&format!("--max-request-bytes={REQUEST_BYTES_MAX}")], write, verify);
}

/// Each value fills the memory of the sort that a snapshot needs.
#[test]
#[ignore = "night: needs the server's binary"]
fn more_large_values_than_fit_into_memory() {
    let write = async |client: &Client| {
        for number in 0..COMMAND_BYTES_MAX / (12 << 20) + 8 {
            client.put(Put::new(number.to_string(), vec![1; 12 << 20])).await?;
        }
        Ok(())
    };
    transfer(&[&format!("--max-request-bytes={REQUEST_BYTES_MAX}")], write, async |_| Ok(()));
}

#[test]
#[ignore = "night: needs the server's binary"]
fn the_longest_names_and_permissions_and_unusual_alarms() {
    let write = async |client: &Client| {
        let (user, role) = ("\0".repeat(4096), "r".repeat(4096));
        let options = Some(authpb::UserAddOptions { no_password: true });
        let add = pb::AuthUserAddRequest { name: user.clone(), options, ..Default::default() };
        call(client, auth::USER_ADD, add).await?;
        call(client, auth::ROLE_ADD, pb::AuthRoleAddRequest { name: role.clone() }).await?;
        for number in 0.. {
            let perm =
                Some(authpb::Permission { key: key(1_400_000, number), ..Default::default() });
            let grant = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm };
            if let Err(error) = call(client, auth::ROLE_GRANT_PERMISSION, grant).await {
                ensure!(number > 0, error);
                break;
            }
        }
        call(client, auth::USER_GRANT_ROLE, pb::AuthUserGrantRoleRequest { user, role }).await?;
        for (alarm, member_id) in [(-1, 0), (i32::MIN, u64::MAX), (i32::MAX, 1)] {
            let action = pb::alarm_request::AlarmAction::Activate.into();
            call(client, maintenance::ALARM, pb::AlarmRequest { action, member_id, alarm }).await?;
        }
        Ok(())
    };
    transfer(&[], write, async |_| Ok(()));
}

#[test]
#[ignore = "night: needs the server's binary"]
fn the_largest_transactions_and_one_that_leaves_nothing() {
    let write = async |client: &Client| {
        let keys = || (0..11).map(|number| key(5, number));
        for key in keys() {
            client.put(Put::new(key, vec![1; 1_500_000])).await?;
        }
        client.txn(Txn::new().then(keys().map(|key| Put::new(key, "").ignore_value()))).await?;
        client.txn(Txn::new().then((0..10_000).map(|number| Put::new(key(4, number), "")))).await?;
        for key in ["\0\0\0\0", "only in this transaction"] {
            let put = Txn::new().then([Put::new(key, "v")]);
            client.txn(Txn::new().then([put, Txn::new().then([Delete::key(key)])])).await?;
        }
        Ok(())
    };
    transfer(&[], write, async |_| Ok(()));
}

#[test]
#[ignore = "night: needs the server's binary"]
fn a_lease_with_300_000_keys() {
    let write = async |client: &Client| {
        client.grant(100_000, Some(LEASE)).await?;
        fill(client, 300_000, 100, LEASE).await
    };
    let verify = async |client: &Client| match client.revoke(LEASE).await {
        Ok(_) | Err(client::Error::Unknown(_)) => wait_until_empty(client).await,
        Err(error) => Err(error.into()),
    };
    transfer(&[], write, verify);
}

#[test]
#[ignore = "night: needs the server's binary"]
fn a_deletion_of_700_000_keys() {
    let write = async |client: &Client| {
        fill(client, 700_000, 100, 0).await?;
        delete_all(client).await
    };
    transfer(&[], write, async |_| Ok(()));
}

#[test]
#[ignore = "night: needs the server's binary"]
fn a_deletion_of_150_long_keys() {
    let write = async |client: &Client| {
        fill(client, 150, 1_400_000, 0).await?;
        delete_all(client).await
    };
    transfer(&[], write, async |_| Ok(()));
}
