//! The locks and elections of the Rust client, with Quorate and with a real etcd.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::{AcquireError, Client, Config, Delete, Get, Loss, Put, Reason, Txn};
use e2e::cluster::Cluster;
use e2e::relay::{Relay, RelayMode};
use e2e::rpc::block_on;
use e2e::server::Program;
use e2e::shell::{TIMEOUT, check, run};
use e2e::tools::{oracle, quorate};

/// Neither a renewal nor an expiry happens during a test.
const LONG_TTL: i64 = 3600;

fn connect(endpoint: &str) -> Result<Client> {
    Ok(Client::new(Config { request_timeout: Duration::from_secs(30), ..Config::new([endpoint])? }))
}

fn in_time(scenario: impl Future<Output = Result<()>>) -> Result<()> {
    block_on(async { tokio::time::timeout(TIMEOUT, scenario).await? })
}

fn holders_learn_of_each_loss(program: &Program) -> Result<()> {
    let cluster = Cluster::start(program, 1)?;
    let relay = Relay::start(&cluster)?;
    let client = connect(&cluster.endpoints())?;
    in_time(async {
        the_queue_advances(&client).await.context("the queue")?;
        deletions_are_reported(&client).await.context("deletions")?;

        let cut_off = connect(&relay.endpoints)?.lock("cut", 5).await?;
        let unrenewed = client.grant(6, None).await?.id;
        let put = client.put(Put::new("timer", "").lease(unrenewed)).await?;
        client.changed_after(client::Watch::key("timer"), put.header.unwrap().revision).await?;
        ensure!(cut_off.loss().is_none(), "the lock outlives its time to live");
        relay.set(RelayMode::Silent);
        let _next = client.lock("cut", LONG_TTL).await?;
        ensure!(cut_off.loss() == Some(Loss::Unconfirmed), "the old holder knows it first");
        ensure!(cut_off.lost().await == Loss::Unconfirmed);
        Ok(())
    })
}

async fn the_queue_advances(client: &Client) -> Result<()> {
    let first = client.campaign("seat", "a", LONG_TTL).await?;
    let mut observer = client.observe("seat").await?;
    ensure!(observer.next().await?.1.value == "a");
    ensure!(first.proclaim("a2").await? && observer.next().await?.1.value == "a2");

    let impatient = client.contend("seat", "b", LONG_TTL).await?;
    let patience = tokio::time::sleep(Duration::from_millis(200));
    ensure!(impatient.acquire_unless(patience).await?.is_none());
    ensure!(client.get(Get::prefix("seat/")).await?.count == 1);

    drop(client.contend("seat", "c", LONG_TTL).await?);
    let waiter = client.contend("seat", "d", LONG_TTL).await?;
    let first_token = first.fencing_token();
    drop(first);
    let second = waiter.acquire().await?;
    ensure!(second.fencing_token() > first_token && observer.next().await?.1.value == "d");
    second.release().await?;
    ensure!(client.leader("seat").await?.is_none() && client.leases().await?.leases.is_empty());
    Ok(())
}

async fn deletions_are_reported(client: &Client) -> Result<()> {
    let deleted = client.lock("lock", LONG_TTL).await?;
    let waiter = client.contend("lock", "", LONG_TTL).await?;
    let as_owner = Txn::new().when([deleted.is_owner()]);
    ensure!(deleted.loss().is_none() && client.txn(as_owner.clone()).await?.succeeded);
    client.delete(Delete::prefix("lock/")).await?;
    ensure!(deleted.lost().await == Loss::Ended && deleted.loss() == Some(Loss::Ended));
    ensure!(!client.txn(as_owner).await?.succeeded && !deleted.proclaim("late").await?);
    ensure!(matches!(waiter.acquire().await, Err(AcquireError::Lost(Loss::Ended))));

    let revoked = client.lock("lock", LONG_TTL).await?;
    client.revoke(revoked.lease()).await?;
    ensure!(revoked.lost().await == Loss::Ended);
    Ok(revoked.release().await?)
}

#[test]
#[ignore = "ci: needs a server"]
fn holders_learn_of_each_loss_with_quorate() {
    check(quorate().and_then(|program| holders_learn_of_each_loss(&program)));
}

#[test]
#[ignore = "night: needs a real etcd"]
fn holders_learn_of_each_loss_with_etcd() {
    check(oracle().and_then(|program| holders_learn_of_each_loss(&program)));
}

#[test]
#[ignore = "ci: needs a server"]
fn a_restore_that_brings_an_earlier_holder_back_ends_the_lock() {
    check(in_time(async {
        let cluster = Cluster::start(&quorate()?, 1)?;
        let endpoint = cluster.endpoints();
        run(&endpoint, "keyspace create shop")?;
        let client = connect(&endpoint)?.in_keyspace("shop");
        let earlier = client.lock("lock", LONG_TTL).await?;
        let waiter = client.contend("lock", "", LONG_TTL).await?;
        let file = cluster.file("shop.db").display().to_string();
        run(&endpoint, &format!("snapshot save {file} --keyspace=shop"))?;
        earlier.release().await?;
        let holder = waiter.acquire().await?;
        run(
            &endpoint,
            &format!("keyspace delete shop --yes; backup restore shop --from {file} --reuse-name"),
        )?;
        ensure!(holder.lost().await == Loss::Ended);
        ensure!(client.get(Get::key(holder.key().clone())).await?.count == 1, "it waits again");
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs a server"]
fn writes_carry_the_fencing_tokens_of_nested_locks() {
    check(in_time(async {
        let cluster = Cluster::start(&quorate()?, 1)?;
        let client = connect(&cluster.endpoints())?;
        client.guard_add("/a/", "outer").await?;
        client.guard_add("/b/", "inner").await?;
        let both = Txn::new().then([Put::new("/a/1", ""), Put::new("/b/1", "")]);
        let is_fenced = async |client: &Client| {
            client.txn(both.clone()).await.is_err_and(|error| error.reason() == Reason::Fenced)
        };
        let outer = client.lock("outer", LONG_TTL).await?;
        let inner = outer.client().lock("inner", LONG_TTL).await?;
        inner.client().txn(both.clone()).await?;
        ensure!(is_fenced(&client).await && is_fenced(outer.client()).await);
        outer.release().await?;
        ensure!(is_fenced(inner.client()).await);
        Ok(())
    }));
}
