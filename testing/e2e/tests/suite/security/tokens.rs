//! A new password ends the earlier tokens, wherever they were issued, and can always be set.

use std::process::Command;

use anyhow::{Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::rpc::{Client, RpcError, block_on};
use e2e::shell::{output, refused, run};
use e2e::tools::quorate;
use proto::etcdserverpb as pb;
use proto::method::{auth, keyspaces, kv};

async fn set_password(client: &Client, name: &str, password: &str) -> Result<(), RpcError> {
    let change = pb::AuthUserChangePasswordRequest {
        name: name.into(),
        password: password.into(),
        ..Default::default()
    };
    client.call(auth::USER_CHANGE_PASSWORD, &change).await
}

/// Makes calls as root: a write and a read in `default`, and one in the catalog.
async fn errors_of(client: &Client) -> Vec<Option<String>> {
    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    let outcomes: [Result<(), RpcError>; 3] = [
        client.call(kv::PUT, &put).await,
        client.call(auth::USER_LIST, &()).await,
        client.call(keyspaces::LIST, &()).await,
    ];
    outcomes.into_iter().map(|outcome| outcome.err().map(|error| error.message)).collect()
}

/// The copy has counted further than the original, so the auth revision of its tokens is in the future.
async fn tokens_of_a_copy_end(flags: &[&str]) -> Result<()> {
    let mut cluster = Cluster::start(&quorate()?.with(&["--bcrypt-cost=4"]).with(flags), 1)?;
    let endpoint = cluster.endpoints();
    run(&endpoint, "user add root:old; auth enable")?;
    let original = cluster.file("original");
    let node = &mut cluster.servers[0];
    node.terminate()?;
    output(Command::new("cp").arg("-a").arg(&node.settings.data_dir).arg(&original))?;
    node.restart()?;
    node.wait_ready()?;
    for number in 0..5 {
        run(&endpoint, &format!("role add r{number} --user root:old"))?;
    }
    let client = Client::new(&endpoint)?;
    let used = client.authenticate("root", "old").await?;
    run(&endpoint, "role add last --user root:old")?;
    let unused = client.authenticate("root", "old").await?;

    node.terminate()?;
    std::fs::remove_dir_all(&node.settings.data_dir)?;
    std::fs::rename(&original, &node.settings.data_dir)?;
    node.restart()?;
    node.wait_ready()?;
    let client = Client::new(&endpoint)?;
    let own = client.authenticate("root", "old").await?;
    // The node remembers this token of the copy, but has never seen the other one.
    client.with_token(Some(&used)).call::<_, ()>(keyspaces::LIST, &()).await?;
    set_password(&client.with_token(Some(&used)), "root", "new").await?;
    for token in [own, used, unused] {
        let errors = errors_of(&client.with_token(Some(&token))).await;
        let asks_for_login = |error: &Option<String>| {
            matches!(
                error.as_deref(),
                Some(
                    "etcdserver: invalid auth token" | "etcdserver: revision of auth store is old"
                )
            )
        };
        ensure!(errors.iter().all(asks_for_login), "{errors:?}");
    }
    let errors =
        errors_of(&client.with_token(Some(&client.authenticate("root", "new").await?))).await;
    ensure!(errors.iter().all(Option::is_none), "{errors:?}");
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_new_password_ends_the_simple_tokens_from_a_copy_of_the_disk() -> Result<()> {
    block_on(tokens_of_a_copy_end(&[]))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_new_password_ends_the_json_web_tokens_from_a_copy_of_the_disk() -> Result<()> {
    let files = Files::new()?;
    block_on(tokens_of_a_copy_end(&[
        &files.flags("--auth-token=jwt,sign-method=HS256,priv-key=@ca.key")[0]
    ]))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn users_change_without_space_and_no_refusal_has_an_unknown_outcome() -> Result<()> {
    let cluster = Cluster::start(&quorate()?.with(&["--bcrypt-cost=4"]), 1)?;
    let endpoint = cluster.endpoints();
    run(
        &endpoint,
        "keyspace create shop --quota 300kB; user add root:pw --keyspace shop; auth enable --keyspace shop",
    )?;
    let as_root = |line: &str| run(&endpoint, &format!("--keyspace shop --user root:pw {line}"));
    while as_root(&format!("put k {}", "x".repeat(100_000))).is_ok() {}
    run(&endpoint, "keyspace update shop --quota 100kB")?;
    refused(as_root("put k v"), "database space exceeded")?;
    for line in [
        "user add ann:old",
        "role add app",
        "role grant-permission app read k",
        "user grant-role ann app",
    ] {
        as_root(line)?;
    }
    block_on(async {
        let client = Client::new(&endpoint)?.with_keyspace("shop");
        let root = client.with_token(Some(&client.authenticate("root", "pw").await?));
        set_password(&root, "ann", "new").await?;
        Ok(client.authenticate("ann", "new").await.map(drop)?)
    })?;
    for (line, reason) in [
        (format!("user add ben:{}", "x".repeat(73)), "exceeds 72 bytes"),
        ("lock name true".to_owned(), "database space exceeded"),
    ] {
        let error = as_root(&line).map_or_else(|error| error.to_string(), |_| "success".to_owned());
        ensure!(error.contains(reason) && !error.contains("outcome unknown"), "{line}: {error}");
    }
    Ok(())
}
