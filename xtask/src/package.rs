//! Packages the libraries, and uses them as an outside user would. It publishes nothing.
//!
//! A new project outside the repository gets only the packaged crates, and its program is the one in the README of the driver.
//! Three of its processes must then keep every acknowledged write while they are killed.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use crate::metadata::workspace;
use crate::run::{cargo, program, root, target_dir};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const ROUNDS: usize = 20;
/// Each round writes this many bytes ten times, so that there are several snapshots.
const FILLER_BYTES: usize = 300_000;

pub(crate) fn run() -> Result<()> {
    let project = std::env::temp_dir().join(format!("quorate-package-{}", std::process::id()));
    fs::create_dir_all(project.join("src"))?;
    let result = build(&project).and_then(|binary| kill_and_check(&project, &binary));
    fs::remove_dir_all(&project)?;
    result
}

fn names() -> Result<Vec<String>> {
    Ok(workspace()?.into_iter().filter_map(|package| package.published).collect())
}

fn archive_of(name: &str) -> PathBuf {
    target_dir().join(format!("package/{name}-{VERSION}.crate"))
}

/// The files that [`run`] writes.
pub(crate) fn archives() -> Result<Vec<PathBuf>> {
    Ok(names()?.iter().map(|name| archive_of(name)).collect())
}

fn build(project: &Path) -> Result<PathBuf> {
    let names = names()?;
    let selection: Vec<String> = names.iter().map(|name| format!("--package={name}")).collect();
    // The build below verifies all packages at once.
    cargo(&["package", "--quiet", "--allow-dirty", "--no-verify", "--exclude-lockfile"])
        .args(&selection)
        .run()?;
    let (mut dependencies, mut patches) = (String::new(), String::new());
    for name in &names {
        let archive = archive_of(name);
        program("tar", &["-xzmf", &archive.to_string_lossy(), "-C", &project.to_string_lossy()])
            .output()?;
        for file in ["README.md", "LICENSE"] {
            ensure!(
                project.join(format!("{name}-{VERSION}/{file}")).is_file(),
                "{name} has no {file}"
            );
        }
        let features: &[&str] = if name == "quorate-raft-driver" { &["json"] } else { &[] };
        dependencies +=
            &format!("{name} = {{ version = \"{VERSION}\", features = {features:?} }}\n");
        patches += &format!("{name} = {{ path = \"{name}-{VERSION}\" }}\n");
    }
    let readme =
        fs::read_to_string(project.join(format!("quorate-raft-driver-{VERSION}/README.md")))?;
    let code = readme
        .split("```")
        .find_map(|part| part.strip_prefix("rust,no_run\n"))
        .context("the README has no program")?;
    fs::write(project.join("src/main.rs"), code)?;
    let manifest = project.join("Cargo.toml");
    let head = "[package]\nname = \"kv\"\nedition = \"2024\"\n[profile.dev]\ndebug = false\nincremental = false";
    fs::write(
        &manifest,
        format!(
            "{head}\n[dependencies]\nserde_json = \"1\"\n{dependencies}[patch.crates-io]\n{patches}"
        ),
    )?;
    fs::copy(root().join("Cargo.lock"), project.join("Cargo.lock"))?;
    cargo(&["build", "--quiet", "--manifest-path", &manifest.to_string_lossy()]).run()?;
    // Every other build has the features `engine` of the storage and `json` of the driver.
    cargo(&[
        "clippy",
        "--quiet",
        "--locked",
        "--package=quorate-raft-driver",
        "--",
        "--deny=warnings",
    ])
    .run()?;
    println!("{} packages, and a store of {} lines", names.len(), code.lines().count());
    Ok(target_dir().join("debug/kv"))
}

/// Dropping it sends SIGKILL.
struct Process(Child);

impl Process {
    fn send(&mut self, line: &str) -> Result<()> {
        Ok(writeln!(self.0.stdin.as_ref().context("no pipe")?, "{line}")?)
    }

    /// Retries a request until it succeeds.
    fn ask(&mut self, line: &str) -> Result<String> {
        let mut answer = String::new();
        for _ in 0..20 {
            answer.clear();
            self.send(line)?;
            BufReader::new(self.0.stdout.as_mut().context("no pipe")?).read_line(&mut answer)?;
            if let Some(value) = answer.strip_prefix("ok ") {
                return Ok(value.trim_end().to_owned());
            }
        }
        bail!("the store does not recover: {answer}")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _may_have_ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn kill_and_check(project: &Path, binary: &Path) -> Result<()> {
    let addresses = (9_450..u16::MAX).map(|port| format!("127.0.0.1:{port}"));
    let addresses: Vec<_> =
        addresses.filter(|address| TcpListener::bind(address).is_ok()).take(3).collect();
    let start = |id: usize| {
        let mut command = Command::new(binary);
        command
            .arg(id.to_string())
            .arg(&addresses[id - 1])
            .current_dir(project)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        command.spawn().map(|child| (id, Process(child)))
    };
    let mut running = vec![start(1)?, start(2)?, start(3)?];
    running[0].1.ask("bootstrap")?;
    for id in [2, 3] {
        running[0].1.ask(&format!("add {id} {}", addresses[id - 1]))?;
    }
    let filler = format!("put filler {}", "x".repeat(FILLER_BYTES));
    for round in 0..ROUNDS {
        for key in 10 * round..10 * (round + 1) {
            running[key % 3].1.ask(&filler)?;
            running[key % 3].1.ask(&format!("put {key} value {key}"))?;
        }
        // One, two or all processes die, each with a write under way.
        running.rotate_left(round / 3 % 3);
        let mut victims = running.split_off(round % 3);
        victims.iter_mut().try_for_each(|(_, process)| process.send(&filler))?;
        std::thread::sleep(Duration::from_micros(500 * round as u64));
        for id in victims.into_iter().map(|(id, _)| id).collect::<Vec<_>>() {
            running.push(start(id)?);
        }
    }
    for (id, process) in &mut running {
        for key in 0..10 * ROUNDS {
            ensure!(
                process.ask(&format!("get {key}"))? == format!("value {key}"),
                "replica {id} has lost key {key}"
            );
        }
        let files = fs::read_dir(project.join(format!("kv-{id}/snapshots")))?;
        let mut sizes = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
        ensure!(sizes.any(|bytes| bytes > FILLER_BYTES as u64), "replica {id} has no new snapshot");
    }
    println!("{ROUNDS} rounds of SIGKILL: all replicas have all {} acknowledged keys", 10 * ROUNDS);
    Ok(())
}
