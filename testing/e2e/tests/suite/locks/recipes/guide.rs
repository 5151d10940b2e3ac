//! The guide shows the code that is tested, and its commands print what it says.

use std::process::Command;

use anyhow::ensure;
use e2e::cluster::Cluster;
use e2e::shell::check;
use e2e::tools::{Version, etcd_tool, quorate};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The blocks of the guide in this language: one for each recipe.
fn blocks(language: &str) -> Vec<String> {
    let guide = std::fs::read_to_string(format!("{ROOT}/docs/guides/recipes.md")).unwrap();
    let start = format!("```{language}\n");
    let rests = guide.split(&start).skip(1);
    let blocks: Vec<_> = rests.map(|rest| rest.split_once("```").unwrap().0.to_owned()).collect();
    assert_eq!(blocks.len(), super::properties::ALL.len());
    blocks
}

#[test]
#[ignore = "ci: belongs to the other tests of the recipes"]
fn the_code_is_that_of_the_examples() {
    for (block, (name, _)) in blocks("rust").iter().zip(super::properties::ALL) {
        let path = format!("{ROOT}/lib/client/examples/recipes/{name}.rs");
        assert!(
            std::fs::read_to_string(&path).unwrap().contains(block),
            "copy {path} into the guide"
        );
    }
}

#[test]
#[ignore = "ci: needs etcdctl"]
fn the_commands_print_what_the_guide_shows() {
    check((|| {
        let cluster = Cluster::start(&quorate()?, 1)?;
        let bin = tempfile::tempdir()?;
        for (name, path) in
            [("quorate", quorate()?.path), ("etcdctl", etcd_tool(Version::V37, "etcdctl")?)]
        {
            std::os::unix::fs::symlink(std::path::absolute(path)?, bin.path().join(name))?;
        }
        for block in blocks("console") {
            let mut script = String::new();
            let mut expected = Vec::new();
            for line in block.lines() {
                match line.split_at_checked(1) {
                    Some(("$" | ">", command)) => script += &format!("{}\n", command.trim()),
                    _ => expected.push(line),
                }
            }
            // `timeout` also ends the commands in the background.
            let output = Command::new("timeout")
                .args(["120", "bash", "-c", &format!("{script}wait")])
                .env("PATH", format!("{}:{}", bin.path().display(), std::env::var("PATH")?))
                .env("ETCDCTL_ENDPOINTS", cluster.endpoints())
                .env("ETCDCTL_COMMAND_TIMEOUT", "30s")
                .output()?;
            let printed = str::from_utf8(&output.stdout)?.lines().filter(|line| !line.is_empty());
            ensure!(output.status.success() && printed.eq(expected), "{block}{output:?}");
        }
        Ok(())
    })());
}
