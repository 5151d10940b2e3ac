//! What builds from before the first release have written. The script `make` beside these files creates them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::follow::eventually;
use e2e::lives::copy_directory;
use e2e::shell::{json, output, refused, run};
use e2e::tools::quorate;

use super::targets::Site;

const CAUSE: &str = "a development build from before Quorate 0.1.0 has written";

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/development-build").join(name)
}

#[test]
#[ignore = "ci: starts a server"]
fn their_directories_and_archives_are_named_and_left_unchanged() -> Result<()> {
    let site = Site::start(&[])?;
    for name in ["data", "store"] {
        copy_directory(&example(name), &site.0.file(name))?;
    }
    let [client, peer] = [e2e::ports::free()?, e2e::ports::free()?];
    let mut start = Command::new(quorate()?.path);
    start.arg("start").arg("--data-dir").arg(site.0.file("data"));
    for option in ["listen-client-urls", "advertise-client-urls"] {
        start.arg(format!("--{option}=http://127.0.0.1:{client}"));
    }
    refused(output(start.arg(format!("--listen-peer-urls=http://127.0.0.1:{peer}"))), CAUSE)?;
    for line in [
        "debug inspect --data-dir=@data",
        "backup list --from=@store",
        "backup verify --from=@store",
        "backup restore --all --from=@store",
        "backup restore shop --from=@store",
        "backup export shop @shop.db --from=@store",
        "backup delete shop --from=@store --force --yes",
    ] {
        refused(site.run(line), CAUSE)?;
    }
    for name in ["data", "store"] {
        output(Command::new("diff").arg("-r").args([example(name), site.0.file(name)]))?;
    }
    Ok(())
}

#[test]
#[ignore = "ci: starts a cluster"]
fn their_single_backup_brings_all_data_over() -> Result<()> {
    let cluster = Cluster::start(&quorate()?, 3)?;
    let endpoints = cluster.endpoints();
    let saved = example("saved");
    let restored = run(
        &endpoints,
        &format!("backup restore --all --from={} --accept-privileges", saved.display()),
    )?;
    ensure!(restored.starts_with("Keyspaces restored: 2,"), "{restored}");
    for name in ["default", "shop"] {
        let run_as = |user: &str, line: &str| {
            run(&endpoints, &format!("{line} --keyspace={name} --user={user}"))
        };
        let root = |line: &str| run_as(&format!("root:{name}"), line);
        assert_eq!(
            eventually("the users", || run_as("app:secret", "get k --print-value-only"))?,
            name
        );
        refused(run_as("app:secret", "put k v"), "permission denied")?;
        refused(root("put jobs/a v"), "fenced")?;
        ensure!(root("service list")?.contains("web"));
        let leases = root("lease list")?;
        let lease = leases.lines().nth(1).context("no lease")?;
        assert_eq!(root("get z")?, "z\nleased");
        root(&format!("lease revoke {lease}"))?;
        assert_eq!(root("get z")?, "");
    }
    let show =
        |name| json(run(&endpoints, &format!("keyspace show {name} -w json --user=root:default")));
    let default = show("default")?;
    assert_eq!(default["rate_limit"], 800);
    assert_eq!(default["voters"].as_array().map(Vec::len), Some(3), "{default}");
    let shop = show("shop")?;
    let numbers = [
        &shop["quota_bytes"],
        &shop["rate_limit"],
        &shop["data_ranges"],
        &shop["rules"]["replicas"],
    ];
    assert_eq!(numbers, [5_000_000, 900, 2, 1]);
    assert_eq!(shop["check_networks"], "10.0.0.0/8");
    Ok(())
}
