//! Nodes with the same arguments on loopback. The module `pods` has the long scenarios, which need root.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::ports;
use e2e::server::{http_get, wait_for};
use e2e::shell::{Running, TIMEOUT, refused, run};
use e2e::tools::quorate;

#[test]
#[ignore = "ci: needs the server's binary"]
fn nodes_found_a_cluster_and_replace_a_lost_directory_only_with_the_secret() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = |name: &str| directory.path().join(name);
    fs::write(file("secret"), "the secret of this cluster\n")?;
    fs::write(file("wrong"), "the secret of another cluster\n")?;
    fs::write(file("password"), "admin\n")?;
    let clients = [ports::free()?, ports::free()?, ports::free()?];
    let probes = [ports::free()?, ports::free()?, ports::free()?];
    let start = |number: usize, secret: &str| {
        let line = format!(
            "start --name=n{number} --data-dir=n{number} --peers=unix://n{{}}:1 --listen-peer-urls=unix://n{number}:1 --expected-nodes=3 \
             --cluster-secret-file={secret} --root-password-file=password --bcrypt-cost=4 --listen-client-urls=http://127.0.0.1:{} \
             --listen-metrics-urls=http://127.0.0.1:{}",
            clients[number], probes[number]
        );
        anyhow::Ok(Running(
            Command::new(quorate()?.path).args(line.split(' ')).current_dir(&directory).spawn()?,
        ))
    };
    let waits = |reason: &str| {
        wait_for(reason, TIMEOUT, || refused(http_get(probes[0], "/readyz", TIMEOUT), reason).ok())
    };
    let endpoint = format!("127.0.0.1:{}", clients[0]);
    let as_root = |line: &str| {
        wait_for(line, TIMEOUT, || run(&endpoint, &format!("{line} --user=root:admin")).ok())
    };

    let first = start(0, "secret")?;
    let _second = start(1, "secret")?;
    waits("No answer from unix://n2:1")?;
    let _third = start(2, "secret")?;
    as_root("put k v")?;
    refused(run(&endpoint, "get k"), "user name is empty")?;

    drop(first);
    let identity = fs::read(file("n0/identity"))?;
    fs::remove_dir_all(file("n0"))?;
    let unauthenticated = start(0, "wrong")?;
    waits("different secrets")?;
    drop(unauthenticated);
    let _first = start(0, "secret")?;
    ensure!(as_root("get k")? == "k\nv");
    ensure!(fs::read(file("n0/identity"))? != identity);
    Ok(())
}
