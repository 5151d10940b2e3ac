//! A secret that an operator gives in the wrong place is not recorded.

use anyhow::{Result, ensure};
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::shell::run;
use e2e::tools::quorate;
use proto::etcdserverpb as pb;
use proto::method::{cluster, monitor};

const SECRET: &str = "planted-secret";

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_secret_in_place_of_a_path_a_name_or_an_address_is_not_recorded() -> Result<()> {
    let audit = tempfile::NamedTempFile::new()?;
    let flags = [
        "--bcrypt-cost=4",
        "--log-level=debug",
        &format!("--audit-log={}", audit.path().display()),
    ];
    let mut cluster = Cluster::start(&quorate()?.with(&flags), 1)?;
    let endpoint = cluster.endpoints();
    run(&endpoint, "user add root:pw; auth enable")?;
    let key = "5ec2e7a1".repeat(8);
    let target = format!("file://{}", cluster.file("backups").display());
    let mistakes = [
        format!("backup enable {target} --encryption-key {key}"),
        format!("backup enable {target} --encryption-key /{SECRET}"),
        format!("backup enable {target} --encryption-key {SECRET}"),
        format!(
            "keyspace follow copy --source http://{endpoint} --source-user root --source-password-file /{SECRET}"
        ),
    ];
    for line in &mistakes {
        ensure!(run(&endpoint, &format!("{line} --user root:pw")).is_err(), "{line}");
    }
    let bundle = block_on(async {
        let client = Client::new(&endpoint)?;
        ensure!(client.authenticate(&format!("root:{SECRET}"), "").await.is_err());
        let root = client.with_token(Some(&client.authenticate("root", "pw").await?));
        let peer_urls = vec![format!("http://root:{SECRET}@127.0.0.1:1")];
        let add = pb::MemberAddRequest { peer_urls, is_learner: true };
        ensure!(root.call::<_, ()>(cluster::ADD, &add).await.is_err());
        Ok(root.raw(monitor::BUNDLE, Default::default()).await?)
    })?;
    cluster.servers[0].terminate()?;

    let audited = std::fs::read_to_string(&audit)?;
    for method in ["BackupConfigure", "Follow", "MemberAdd"] {
        ensure!(audited.contains(method), "{method} is missing: {audited}");
    }
    for text in [
        audited,
        cluster.servers[0].log_with("").concat(),
        String::from_utf8_lossy(&bundle).into_owned(),
    ] {
        let leak = text.lines().find(|line| line.contains(SECRET) || line.contains(&key));
        ensure!(leak.is_none(), "{leak:?}");
    }
    Ok(())
}
