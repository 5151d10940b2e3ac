//! The tour of the demo. The test does not rely on its report, but asks the cluster what has happened.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");
const TIMEOUT: Duration = Duration::from_secs(120);

/// Dropping this ends the demo, and its members then stop by themselves.
struct Demo(Child);

impl Drop for Demo {
    fn drop(&mut self) {
        let _may_be_gone = self.0.kill();
        let _reaped = self.0.wait();
    }
}

/// Repeats a command until it succeeds, because the member may be the one that has just restarted.
fn run(endpoint: &str, line: &str) -> String {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut command = Command::new(QUORATE);
        let output =
            command.args(["--endpoints", endpoint]).args(line.split(' ')).output().unwrap();
        if output.status.success() {
            return String::from_utf8(output.stdout).unwrap();
        }
        assert!(Instant::now() < deadline, "{line}: {output:?}");
    }
}

fn orders(endpoint: &str, revision: i64) -> Vec<Value> {
    let line = format!("--keyspace shop get /orders/ --prefix --rev {revision} -w json");
    let response: Value = serde_json::from_str(&run(endpoint, &line)).unwrap();
    response["kvs"].as_array().cloned().unwrap_or_default()
}

#[test]
#[ignore = "ci: runs five members for a minute"]
fn the_tour_creates_keyspaces_survives_a_failure_and_undoes_a_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(QUORATE);
    command.args(["demo", "--for=15m"]).env("TMPDIR", dir.path());
    // Its nodes must not take the settings of a real one.
    command.env("ETCD_CONFIG_FILE", "/no/such/file");
    let mut demo = Demo(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    let mut hints = BufReader::new(demo.0.stderr.as_mut().unwrap()).lines().map(Result::unwrap);
    let hint = hints.find(|line| line.starts_with("quorate --endpoints")).unwrap();
    let endpoint = hint.split(' ').nth(2).unwrap();
    let mut report = String::new();
    for line in BufReader::new(demo.0.stdout.as_mut().unwrap()).lines().map(Result::unwrap) {
        report += &format!("{line}\n");
        if line.contains("from the backup") {
            break;
        }
    }
    for fact in [
        "Created 100 keyspaces",
        "100 returned their own value",
        "shop acknowledged 50 orders",
        "Of all 100 acknowledged orders, 0 are lost",
        "mistake: 0 orders are left",
        "100 orders are back, 0 are lost",
    ] {
        assert!(report.contains(fact), "{fact}:\n{report}");
    }

    // 1. The keyspaces exist.
    assert_eq!(run(endpoint, "keyspace list").matches("team-").count(), 99);
    assert_eq!(run(endpoint, "--keyspace team-42 get owner"), "owner\nteam-42\n");

    // 2. The named member has started twice.
    let killed = report.split_once("Killed ").unwrap().1.split_once(',').unwrap().0;
    let demo_dir = std::fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap().path();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let log = std::fs::read_to_string(demo_dir.join(format!("{killed}.log"))).unwrap();
        if log.matches("ready to serve client requests").count() == 2 {
            break;
        }
        assert!(Instant::now() < deadline, "{killed} has not restarted:\n{log}");
        std::thread::sleep(Duration::from_millis(100));
    }

    // 3. The history of shop has the orders, then none, and then the same ones again. The backup has them, too.
    let restored = orders(endpoint, 0);
    let created = restored.iter().map(|order| order["create_revision"].as_i64().unwrap());
    let deletion = created.min().unwrap() - 1;
    assert_eq!(orders(endpoint, deletion).len(), 0);
    let contents = |orders: &[Value]| -> Vec<_> {
        orders.iter().map(|order| (order["key"].clone(), order["value"].clone())).collect()
    };
    assert_eq!(restored.len(), 100);
    assert_eq!(contents(&restored), contents(&orders(endpoint, deletion - 1)));
    assert!(run(endpoint, "backup verify --keyspace shop").contains("shop is intact"));
}
