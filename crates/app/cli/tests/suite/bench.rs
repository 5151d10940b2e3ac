//! Runs `quorate bench` on a server, and checks that each benchmark sends what its name says.

use serde_json::Value;

use crate::server::Server;

impl Server {
    /// Runs a benchmark without failures, and returns its report.
    fn bench(&self, line: &str) -> Value {
        let output = self.run(&format!("bench {line} --warm-up 0 --quiet"));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(report["failures"], 0, "{line}: {report}");
        report
    }

    fn revision(&self) -> i64 {
        let response: Value = serde_json::from_slice(&self.run("get none").stdout).unwrap();
        response["header"]["revision"].as_i64().unwrap()
    }
}

#[test]
fn each_benchmark_does_what_its_name_says() {
    let server = Server::start();

    // Every update changes a key, and few updates must be retried.
    server.bench("put --key-space 1000 --dist sequential --total 1000");
    let before = server.revision();
    let report = server.bench("txn --key-space 1000 --no-fill --clients 16 --total 2000");
    assert_eq!(report["operations"], 2000);
    assert_eq!(server.revision() - before, 2000, "{report}");
    assert!(report["conflicts"].as_u64().unwrap() < 200, "{report}");

    // Updates of a single key conflict, and still succeed.
    let report = server.bench("txn --key-space 1 --clients 16 --total 200");
    assert_eq!(report["operations"], 200);
    assert!(report["conflicts"].as_u64().unwrap() > 0, "{report}");

    // Lists have the stated length, even if it is not a multiple of the page.
    let report = server.bench("list --key-space 1000 --list-keys 70 --page 50 --total 10");
    assert_eq!(report["keys"], 700);
    let report = server.bench("range --key-space 1000 --range-keys 70 --total 10");
    assert_eq!(report["keys"], 700);

    // All watchers receive all writes.
    let report = server.bench("watch --watchers 20 --streams 3 --total 50");
    assert_eq!(report["operations"], 1000);

    // An API server writes 180 objects, and then receives an event for each of its writes.
    let before = server.revision();
    let output = server
        .run("bench kubernetes --nodes 20 --pods-per-node 5 --duration 4s --no-search --quiet");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let step = &report["steps"][0];
    let writes = step["writes"]["operations"].as_i64().unwrap();
    assert!(writes > 10, "{report}");
    assert_eq!(server.revision() - before, 180 + writes, "{report}");
    assert_eq!(step["events"]["operations"], writes, "{report}");
    assert_eq!(step["reads"]["errors"], serde_json::json!({}), "{report}");

    // Reading keys that do not exist is a failure.
    let missing =
        server.run("bench get --prefix missing/ --no-fill --total 10 --warm-up 0 --quiet");
    assert!(!missing.status.success(), "{missing:?}");
    assert!(String::from_utf8_lossy(&missing.stdout).contains("keys are missing"), "{missing:?}");
}
