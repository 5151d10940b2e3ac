//! The JSON gateway answers like the one of a real etcd.

use std::io::Write as _;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::cluster::Cluster;
use e2e::tools::{oracle, subject};
use serde_json::Value;

/// Paths under `/v3/` and bodies. Streams end after a second.
const REQUESTS: &[(&str, &str)] = &[
    ("kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
    ("kv/range", r#"{"key":"Zm9v"}"#),
    ("kv/range", r#"{"key":"Zm9v","rangeEnd":"Zm9w","unknown":1,"limit":5}"#),
    ("kv/range", r#"{"key":"Zm9v","sort_order":"DESCEND","limit":"5"}"#),
    ("kv/range", r#"{"key":"Zm9v","sort_order":1,"sort_target":"NOPE"}"#),
    ("kv/range", r#"{"key":"#),
    ("kv/range", ""),
    ("kv/range", r#"{"key":"Zm9v"} more"#),
    ("kv/range", r#"{"key":"_-8"}"#),
    ("kv/range?x=1", r#"{"key":"Zm9v"}"#),
    ("kv/range/", r#"{"key":"Zm9v"}"#),
    ("kv/nothing", "{}"),
    ("", "{}"),
    ("kv/put", r#"{"key":"Zm9v","value":"YmFy","lease":"99"}"#),
    (
        "kv/txn",
        r#"{"compare":[{"key":"Zm9v","result":"EQUAL","target":"VALUE","value":"YmFy"}],
            "success":[{"requestPut":{"key":"Zm9v","value":"Ym\nFy\r\n"}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"key":"Zm9v","target":"VERSION","version":"9"}],
            "failure":[{"request_range":{"key":"Zm9v"}},
                       {"requestDeleteRange":{"key":"Zm9v","prev_kv":true}}]}"#,
    ),
    ("lease/grant", r#"{"TTL":"500","ID":"77"}"#),
    ("kv/put", r#"{"key":"Zm9v","value":"YmFy","lease":"77"}"#),
    ("lease/timetolive", r#"{"ID":"77","keys":true}"#),
    ("kv/lease/leases", ""),
    ("lease/keepalive", r#"{"ID":"5"}{"ID":"77"}"#),
    ("kv/lease/revoke", r#"{"ID":"77"}"#),
    ("lease/revoke", r#"{"ID":"77"}"#),
    ("watch", r#"{"create_request":{"key":"Zm9v","start_revision":"2","prev_kv":true}}"#),
    ("watch", r#"{"create_request":{"key":"Zm9v"}} {"cancel_request":{"watch_id":"0"}}"#),
    ("kv/compaction", r#"{"revision":"100"}"#),
    ("kv/compaction", r#"{"revision":"3"}"#),
    ("kv/range", r#"{"key":"Zm9v","revision":"2"}"#),
    ("watch", r#"{"create_request":{"key":"Zm9v","start_revision":"1"}}"#),
    ("kv/deleterange", r#"{"key":"AA==","range_end":"AA==","prevKv":true}"#),
    ("cluster/member/list", "{}"),
    ("cluster/member/promote", r#"{"ID":"1"}"#),
    ("maintenance/alarm", r#"{"action":"ACTIVATE","memberID":"1","alarm":"NOSPACE"}"#),
    ("kv/put", r#"{"key":"Zm9v"}"#),
    ("maintenance/alarm", r#"{"action":"DEACTIVATE","memberID":"1","alarm":"NOSPACE"}"#),
    ("maintenance/status", "{}"),
    ("maintenance/hashkv", "{}"),
    ("maintenance/transfer-leadership", r#"{"targetID":"5"}"#),
    ("maintenance/downgrade", r#"{"action":"VALIDATE","version":"3.6.0"}"#),
    ("maintenance/downgrade", r#"{"action":"VALIDATE","version":"3.5.0"}"#),
    ("maintenance/downgrade", r#"{"action":"CANCEL"}"#),
    ("auth/status", "{}"),
    ("auth/authenticate", r#"{"name":"a","password":"b"}"#),
    ("lock/lock", r#"{"name":"bA=="}"#),
    ("election/campaign", r#"{"name":"ZQ==","value":"dg=="}"#),
    ("election/leader", r#"{"name":"ZQ=="}"#),
    ("election/leader", r#"{"name":"eA=="}"#),
    ("election/observe", r#"{"name":"ZQ=="}"#),
];

/// Fields that differ between two clusters: ids, times and sizes.
const VARIABLE: [&str; 21] = [
    "ID",
    "TTL",
    "clientURLs",
    "cluster_id",
    "dbSize",
    "dbSizeInUse",
    "dbSizeQuota",
    "grantedTTL",
    "hash",
    "leader",
    "lease",
    "member_id",
    "peerURLs",
    "raftAppliedIndex",
    "raftIndex",
    "raftTerm",
    "raft_term",
    "storageVersion",
    "token",
    // A watch response reports how far the watch has received the changes. In etcd, it can be further.
    "revision",
    // With a key of 16 random digits.
    "name",
];

/// Removes the variable fields, and the keys of locks.
fn hide(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, value| {
                let is_long_key = name == "key" && value.as_str().is_some_and(|key| key.len() > 8);
                value.is_object() || !(is_long_key || VARIABLE.contains(&name.as_str()))
            });
            fields.values_mut().for_each(hide);
        }
        Value::Array(items) => items.iter_mut().for_each(hide),
        _ => {}
    }
}

/// Sends a request with curl. Returns the status, and the JSON objects of the response.
fn post(url: &str, path: &str, body: &str, options: &[&str]) -> Result<String> {
    let mut command = Command::new("curl");
    command.args(["--silent", "--max-time", "1", "--write-out", "\n%{http_code}"]).args(options);
    let output = command.args(["--data", body, &format!("{url}/v3/{path}")]).output()?;
    let text = String::from_utf8(output.stdout)?;
    let (body, status) = text.rsplit_once('\n').context("curl prints the status")?;
    let mut lines = vec![status.to_owned()];
    for value in serde_json::Deserializer::from_str(body).into_iter::<Value>() {
        let mut value = value.with_context(|| format!("{path}: {body}"))?;
        hide(&mut value);
        lines.push(value.to_string());
    }
    Ok(lines.join("\n"))
}

#[test]
#[ignore = "ci: needs the server's binary and a real etcd"]
fn the_json_gateway_answers_like_etcd() {
    let compare = || -> Result<Vec<String>> {
        let etcd = Cluster::start(&oracle()?, 1)?;
        let quorate = Cluster::start(&subject()?, 1)?;
        let urls = [&etcd, &quorate].map(|cluster| cluster.servers[0].settings.client_url());
        let mut differences = Vec::new();
        let timeouts = ["Grpc-Timeout: 5x", "Grpc-Timeout: 5S", "Grpc-Timeout;"];
        let timeouts =
            timeouts.map(|header| ("kv/range", r#"{"key":"Zm9v"}"#, vec!["--header", header]));
        let plain = REQUESTS.iter().map(|(path, body)| (*path, *body, Vec::new()));
        for (path, body, options) in plain.chain(timeouts) {
            let [expected, found] =
                [post(&urls[0], path, body, &options)?, post(&urls[1], path, body, &options)?];
            if expected != found {
                differences.push(format!("{path} {body}\netcd: {expected}\nquorate: {found}"));
            }
        }
        Ok(differences)
    };
    let differences = compare().expect("both servers respond");
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

/// Clients use HTTP/2 if the server has a certificate.
#[test]
#[ignore = "ci: needs the server's binary"]
fn http_2_and_http_1_have_the_same_json() {
    let check = || -> Result<()> {
        let cluster = Cluster::start(&subject()?, 1)?;
        let url = cluster.servers[0].settings.client_url();
        for (path, body) in [
            ("kv/range", r#"{"key":"Zm9v"}"#),
            ("kv/range", ""),
            ("watch", r#"{"create_request":{"key":"Zm9v","start_revision":"1"}}"#),
            ("lease/keepalive", r#"{"ID":"5"}{"ID":"6"}"#),
        ] {
            let http_1 = post(&url, path, body, &["--http1.1"])?;
            let http_2 = post(&url, path, body, &["--http2-prior-knowledge"])?;
            assert!(http_1.len() > 4, "{path}: {http_1}");
            assert_eq!(http_1, http_2, "{path}");
        }
        Ok(())
    };
    check().expect("the server responds");
}

/// The server must neither store the requests of this client without a limit, nor let other clients wait for it.
#[test]
#[ignore = "ci: needs the server's binary"]
fn a_client_that_never_reads_blocks_only_itself() -> Result<()> {
    let cluster = Cluster::start(&subject()?, 1)?;
    let settings = &cluster.servers[0].settings;
    let put = |value: &str| {
        let body = format!(r#"{{"key":"YQ==","value":"{value}"}}"#);
        post(&settings.client_url(), "kv/put", &body, &["--max-time", "60"])
    };
    assert!(put(&"A".repeat(100_000))?.starts_with("200"));
    let mut socket = TcpStream::connect(("127.0.0.1", settings.client_port))?;
    socket.set_write_timeout(Some(Duration::from_secs(3)))?;
    socket.write_all(b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: 999999999\r\n\r\n")?;
    // The events of the first watches fill all buffers. Each later one has an empty range, and causes a response.
    let with_event = r#"{"create_request":{"key":"YQ==","start_revision":1}}"#;
    socket.write_all(with_event.repeat(300).as_bytes())?;
    let empty =
        format!(r#"{{"create_request":{{"key":"{}","range_end":"AQ=="}}}}"#, "z".repeat(1000));
    let is_blocked = (0..200_000).any(|_| socket.write_all(empty.as_bytes()).is_err());
    assert!(is_blocked, "the server has accepted 200 MB");
    assert!(put("")?.starts_with("200"), "another client must wait");
    Ok(())
}
