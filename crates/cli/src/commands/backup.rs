//! `quorate keyspace backup`: saves all keyspaces into a directory.
//!
//! The directory has the file `NAME.db` for each keyspace, and a script that restores them with their settings. The script
//! is written last, so it shows that the backup is complete.

use std::fmt::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use client::Client;
use proto::quoratepb as pb;

use super::keyspace::for_each;
use super::snapshot;
use crate::exit::{Exit, Result};
use crate::print::print_text;

/// The number of snapshots that the command receives at the same time.
const SNAPSHOTS_AT_ONCE: usize = 4;

/// How often it tries each keyspace. A snapshot fails if its replica moves meanwhile.
const ATTEMPTS: u32 = 3;

const SCRIPT: &str = "restore.sh";
const SCRIPT_HEAD: &str = r#"#!/bin/sh
# Restores the keyspaces of this backup into a running cluster. Arguments, such as --endpoints, are passed to quorate.
# It skips keyspaces that exist, so it also restores only the deleted ones, or continues after an error.
# For the keyspace default, create that cluster with `quorate snapshot restore default.db`.
set -eu
dir=$(dirname "$0")
quorate=${QUORATE:-quorate}
existing=$("$quorate" "$@" keyspace list --write-out simple)
exists() { printf '%s\n' "$existing" | grep -q "^$1 " && echo "Keyspace $1 exists, and is not restored"; }
"#;

pub(super) async fn run(client: &Client, dir: &Path) -> Result<()> {
    let failed = |error: std::io::Error| Exit::io(format!("{}: {error}", dir.display()));
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
    if std::fs::read_dir(dir).map_err(failed)?.next().is_some() {
        return Err(Exit::bad_args(format!("{} is not empty", dir.display())));
    }
    let mut keyspaces = client.keyspaces().await?;
    keyspaces.retain(|keyspace| keyspace.is_ready);
    let save = |name: String| {
        let (client, path) = (client.clone(), dir.join(format!("{name}.db")));
        async move { Ok(save(&client, &name, &path).await.err().map(|error| (name, error))) }
    };
    let names = keyspaces.iter().map(|keyspace| keyspace.name.clone()).collect();
    let failures: Vec<(String, Exit)> =
        for_each(names, SNAPSHOTS_AT_ONCE, save).await?.into_iter().flatten().collect();
    for (name, error) in &failures {
        eprintln!("{name}: {error}");
    }
    keyspaces.retain(|keyspace| failures.iter().all(|(name, _)| *name != keyspace.name));
    let (saved, script) =
        (keyspaces.len(), if failures.is_empty() { SCRIPT } else { "restore-incomplete.sh" });
    std::fs::write(dir.join(script), script_for(&keyspaces)).map_err(failed)?;
    for path in [&dir.join(script), dir] {
        std::fs::File::open(path).and_then(|file| file.sync_all()).map_err(failed)?;
    }
    if !failures.is_empty() {
        return Err(Exit::failed(format!(
            "saved {saved} keyspaces, but not {} others",
            failures.len()
        )));
    }
    print_text(&format!(
        "Saved {saved} keyspaces. `sh {}` restores them\n",
        dir.join(SCRIPT).display()
    ))
}

async fn save(client: &Client, name: &str, path: &Path) -> Result<()> {
    let attempt = async || snapshot::write(client.keyspace_snapshot(name).await?, path).await;
    for _ in 1..ATTEMPTS {
        if attempt().await.is_ok() {
            return Ok(());
        }
    }
    attempt().await
}

/// Names and rules contain no quotes, because the cluster has checked them. Each keyspace keeps its users, or their absence.
fn script_for(keyspaces: &[pb::Keyspace]) -> String {
    let mut script = SCRIPT_HEAD.to_owned();
    for keyspace in keyspaces.iter().filter(|keyspace| keyspace.name != etcd::DEFAULT_KEYSPACE) {
        let (name, rules) = (&keyspace.name, keyspace.rules.clone().unwrap_or_default());
        let options = [
            ("quota", keyspace.quota_bytes.to_string()),
            ("rate-limit", keyspace.rate_limit.to_string()),
            ("replicas", rules.replicas.to_string()),
            ("constraint", rules.constraints.join(",")),
            ("prefer-leader", rules.leader_preferences.join(",")),
            ("survive", rules.survive),
        ];
        // Writing to a string cannot fail.
        let _ = write!(
            script,
            r#"exists {name} || "$quorate" "$@" keyspace restore {name} "$dir/{name}.db" ${{REUSE_NAMES:+--reuse-name}} --anonymous"#
        );
        for (option, value) in
            options.iter().filter(|(_, value)| !["", "0"].contains(&value.as_str()))
        {
            let _ = write!(script, " --{option}='{}'", value.replace('\'', ""));
        }
        script.push('\n');
    }
    script
}
