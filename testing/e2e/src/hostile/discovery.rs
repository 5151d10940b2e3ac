//! What the hostile tenant does with service discovery: through Consul's API, and with records that it writes through etcd's.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use http_body_util::BodyExt as _;
use launch::http::{self, Response, UnreadResponse};
use proto::etcdserverpb::request_op::Request as Op;
use proto::{etcdserverpb as pb, method};
use serde_json::{Value, json};
use simple_dns::{CLASS, Name, Packet, Question, TYPE};

use super::plan::{Action, LARGE_BYTES};
use super::tenant::Outcomes;
use super::{CALL_TIMEOUT, PASSWORD, requests};
use crate::rpc::Client;

/// The memory for the large requests of one action. Further calls send small ones.
const ACTION_BYTES: usize = 200 << 20;

/// The time for which the tenant lets its checks run, or leaves an answer unread.
const LINGER_TIME: Duration = Duration::from_secs(8);

/// What a call does in each of its operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Abuse {
    /// Puts a large value under a long key.
    Values,
    /// Writes many small entries through etcd's API, and sometimes deletes all.
    Entries,
    /// Reads all entries in each operation of a transaction.
    Trees,
    /// Lists entries or instances with options of its own, and does not read the answer.
    Lists,
    /// Waits in a blocking query. Every tenth call makes changes instead.
    Waits,
    /// Creates a short session, acquires a lock, and sometimes destroys the session.
    Sessions,
    /// Sends another wrong token.
    Tokens,
    /// Registers an instance with a long id, many tags and many short TTL checks.
    Instances,
    /// Registers an instance whose checks ask hostile servers as often as they can.
    Checks,
    /// Writes such instances through etcd's API, where no limit refuses them.
    RawChecks,
    /// Writes records that are malformed, or that need much more memory than bytes.
    RawRecords,
    /// Writes instances that all have the same check, and sessions that depend on it.
    Duplicates,
    /// Deletes all instances in one revision.
    Wipe,
    /// Overwrites or deletes the key of the checking node.
    CheckerKey,
    /// With a wrong password, registers an instance whose many checks repeat its very long name.
    LongNames,
    /// Writes sessions with a long node name and many checks through etcd's API.
    RawSessions,
    /// Reads all prefixes of a long key, writes thousands of keys below it, and deletes them in one revision.
    Prefixes,
}

/// A client of Consul's API at one node. Each request has its own connection.
#[derive(Clone)]
pub(super) struct Agent {
    pub(super) address: SocketAddr,
    pub(super) dns: SocketAddr,
    pub(super) keyspace: String,
    /// That of a [`Service`](crate::consul::Service).
    pub(super) service: SocketAddr,
}

impl Agent {
    /// `line` is the method and the path after `/v1/`. Fails unless the status is 200.
    async fn send(&self, line: &str, password: &str, body: &str) -> Result<UnreadResponse> {
        let (method, path) = line.split_once(' ').context("no path")?;
        let separator = if path.contains('?') { '&' } else { '?' };
        let Self { address, keyspace, .. } = self;
        let path = format!("/v1/{path}{separator}dc={keyspace}");
        let host = address.to_string();
        let token = format!("root:{password}");
        let headers = [("host", host.as_str()), ("x-consul-token", token.as_str())];
        let request = http::request(method, &path, &headers, body.as_bytes())?;
        let response = http::send(*address, request).await?;
        if response.status() != 200 {
            let Response { status, body, .. } = Response::read(response).await?;
            bail!("{} {}", status.as_u16(), String::from_utf8_lossy(&body));
        }
        Ok(response)
    }

    pub(super) async fn call(&self, line: &str, body: &str) -> Result<Value> {
        let response = Response::read(self.send(line, PASSWORD, body).await?).await?;
        Ok(serde_json::from_slice(&response.body).unwrap_or_default())
    }

    /// What a modest tenant does: it registers an instance, waits until its check has passed, and deregisters it.
    pub(super) async fn discover(&self) -> Result<()> {
        let name = format!("web-{}", self.address.port());
        let check = json!({"HTTP": format!("http://{}/200", self.service), "Interval": "1s"});
        self.call("PUT agent/service/register", &json!({"Name": name, "Check": check}).to_string())
            .await?;
        let registered = Instant::now();
        while self.call(&format!("GET health/service/{name}?passing"), "").await?[0].is_null() {
            // The caller tries again, and reports this error if its time is over.
            if registered.elapsed() > CALL_TIMEOUT / 2 {
                let checks = self.call(&format!("GET health/checks/{name}"), "").await?;
                bail!("the check has not passed: {checks}");
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        self.call(&format!("PUT agent/service/deregister/{name}"), "").await.map(drop)
    }

    /// Executes call `number` of an action. It goes on after a refusal, and counts the outcome of each operation.
    pub(super) async fn abuse(
        &self,
        root: &Client,
        abuse: Abuse,
        action: Action,
        number: usize,
        outcomes: &Outcomes,
    ) {
        let bytes = LARGE_BYTES.min(ACTION_BYTES / action.calls);
        for serial in (number..).step_by(action.calls).take(action.operations) {
            let result = self.operate(root, abuse, serial, bytes).await;
            outcomes
                .add(&result.map_or_else(|error| error.to_string(), |()| format!("{abuse:?}")), 1);
        }
        if matches!(abuse, Abuse::Checks | Abuse::RawChecks) {
            tokio::time::sleep(LINGER_TIME).await;
        }
    }

    async fn operate(
        &self,
        root: &Client,
        abuse: Abuse,
        serial: usize,
        bytes: usize,
    ) -> Result<()> {
        let (line, body) = match abuse {
            Abuse::Values => {
                (format!("PUT kv/{:02000}", serial % 300), "v".repeat(bytes.min(512 << 10)))
            }
            Abuse::Trees => {
                let read = json!({"KV": {"Verb": "get-tree", "Key": "0"}});
                ("PUT txn".into(), json!(vec![read; [1, 128, 129][serial % 3]]).to_string())
            }
            Abuse::Lists => {
                let tags = "&tag=".repeat(serial % 40);
                let line = match serial % 5 {
                    0 => format!("GET kv/{}?recurse", "0".repeat(serial % 1_900)),
                    1 => format!("GET health/service/web?stale{tags}"),
                    2 => format!("GET kv/?keys&separator=-{serial}"),
                    3 => {
                        let term =
                            format!("{}{serial}+in+Checks.ServiceTags", "t".repeat(serial % 110));
                        let terms = vec![term; [1, 32, 33][serial % 3]];
                        format!("GET health/service/web?filter={}", terms.join("+or+"))
                    }
                    _ => "GET health/state/any".into(),
                };
                let _unread = self.send(&line, PASSWORD, "").await?;
                tokio::time::sleep(LINGER_TIME).await;
                return Ok(());
            }
            Abuse::Waits if serial.is_multiple_of(10) => {
                (format!("PUT kv/{:02000}", 0), serial.to_string())
            }
            Abuse::Waits => {
                let prefix = "0".repeat(serial % 1_900);
                (format!("GET kv/{prefix}?recurse&index={}&wait=9999h", i64::MAX), String::new())
            }
            Abuse::Prefixes => return self.delete_below_prefixes(root).await,
            Abuse::LongNames => {
                let body = json!({"Name": "n".repeat(bytes.min(750_000)), "Checks": vec![json!({"TTL": "1s"}); 32]});
                return self
                    .send("PUT agent/service/register", &serial.to_string(), &body.to_string())
                    .await
                    .map(drop);
            }
            Abuse::Sessions => return self.lock(serial).await,
            Abuse::Tokens => {
                return self
                    .send("GET catalog/services", &format!("{serial:04000}"), "")
                    .await
                    .map(drop);
            }
            Abuse::Instances | Abuse::Checks => {
                ("PUT agent/service/register".into(), self.registration(abuse, serial))
            }
            Abuse::Entries
            | Abuse::RawChecks
            | Abuse::RawRecords
            | Abuse::RawSessions
            | Abuse::CheckerKey
            | Abuse::Duplicates
            | Abuse::Wipe => {
                let txn = requests::txn(self.raw_writes(abuse, serial, bytes));
                return Ok(root.call(method::kv::TXN, &txn).await?);
            }
        };
        // The test keeps no large answer in its memory.
        let mut answer = self.send(&line, PASSWORD, &body).await?.into_body();
        while answer.frame().await.transpose()?.is_some() {}
        Ok(())
    }

    async fn delete_below_prefixes(&self, root: &Client) -> Result<()> {
        let longest = "a".repeat(2_000);
        for first in (0..4_000).step_by(100) {
            let put = |number| {
                Op::RequestPut(requests::put(format!("/consul/kv/{longest}/{number}"), ""))
            };
            root.call::<_, ()>(method::kv::TXN, &requests::txn((first..first + 100).map(put)))
                .await?;
            if first == 0 {
                for len in 1..=longest.len() {
                    self.call(&format!("GET kv/{}?keys&stale&separator=a", &longest[..len]), "")
                        .await?;
                }
            }
        }
        self.call("DELETE kv/a?recurse", "").await.map(drop)
    }

    /// Requires an address for a service in DNS.
    pub(super) async fn resolve(&self, service: &str) -> Result<()> {
        let name = format!("{service}.service.{}.consul", self.keyspace);
        let mut query = Packet::new_query(1);
        query.questions.push(Question::new(
            Name::new(&name)?,
            TYPE::A.into(),
            CLASS::IN.into(),
            false,
        ));
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await?;
        socket.send_to(&query.build_bytes_vec()?, self.dns).await?;
        let mut reply = [0; 512];
        let len = tokio::time::timeout(LINGER_TIME, socket.recv(&mut reply)).await??;
        ensure!(!Packet::parse(&reply[..len])?.answers.is_empty(), "{name} has no address");
        Ok(())
    }

    async fn lock(&self, serial: usize) -> Result<()> {
        let ttl = ["10s", "10s", "24h", "1ns"][serial % 4];
        let session = self
            .call("PUT session/create", &json!({"TTL": ttl, "LockDelay": "1ms"}).to_string())
            .await?;
        let id = session["ID"].as_str().context("no session")?;
        for key in [0, serial] {
            self.call(&format!("PUT kv/{key:02000}?acquire={id}"), "").await?;
        }
        if serial.is_multiple_of(3) {
            self.call(&format!("PUT session/destroy/{id}"), "").await?;
        }
        Ok(())
    }

    fn target(&self, number: usize) -> String {
        let paths =
            ["flap", "flap", "flap", "loop", "endless", "endless-head", "302?http://192.0.2.1/"];
        match number % 100 {
            // Each of these holds a connection until its timeout, so more would soon stop the others.
            98 => format!("http://{}/silent", self.service),
            99 => format!("https://{}/", self.service),
            90.. => format!("http://host-{number}.invalid/"),
            _ => format!("http://{}/{}", self.service, paths[number % paths.len()]),
        }
    }

    fn registration(&self, abuse: Abuse, serial: usize) -> String {
        let check = |number: usize| match abuse {
            Abuse::Checks => {
                json!({"HTTP": self.target(32 * serial + number), "Interval": "1ns", "Timeout": "999h"})
            }
            _ => {
                json!({"TTL": "1ns", "Status": "passing", "DeregisterCriticalServiceAfter": "1ns"})
            }
        };
        let checks: Value = (0..32).map(check).collect();
        let tags = list("\"\"", if abuse == Abuse::Checks { 0 } else { 30_000 });
        format!(r#"{{"Name":"web","ID":"{serial:0490}","Tags":{tags},"Checks":{checks}}}"#)
    }

    fn raw_writes(&self, abuse: Abuse, serial: usize, bytes: usize) -> Vec<Op> {
        let put = |key: String, value: String| {
            Op::RequestPut(requests::put(format!("/consul/{key}"), value))
        };
        let delete = |key: &'static str, end: &'static str| {
            vec![Op::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key.into(),
                range_end: end.into(),
                prev_kv: false,
            })]
        };
        match abuse {
            Abuse::Entries if serial % 2_500 == 2_499 => delete("/consul/kv/", "/consul/kv0"),
            Abuse::Entries => (0..128)
                .map(|number| put(format!("kv/0{serial}/{number}"), String::new()))
                .collect(),
            Abuse::CheckerKey if serial.is_multiple_of(2) => delete("/consul/checker", ""),
            Abuse::CheckerKey => vec![put("checker".into(), "[".repeat(bytes / 100))],
            Abuse::Wipe => delete("/consul/services/", "/consul/services0"),
            Abuse::RawSessions => {
                let checks: Vec<_> = (0..32).map(|check| check.to_string()).collect();
                let session = json!({"Node": "n".repeat(512), "NodeChecks": checks}).to_string();
                (100 * serial..)
                    .take(100)
                    .map(|serial| put(session_key(serial), session.clone()))
                    .collect()
            }
            Abuse::Duplicates => {
                let pair = |serial| {
                    let (key, value) = instance(serial, "[]", r#"[{"ID":"a","Status":"passing"}]"#);
                    let session = r#"{"Node":"127.0.0.1","NodeChecks":["a"]}"#;
                    [put(key, value), put(session_key(serial), session.into())]
                };
                (8 * serial..).take(8).flat_map(pair).collect()
            }
            Abuse::RawChecks => {
                let check = |number: usize| {
                    let time = ["1ns", "1ns", "2562047h"][number % 3];
                    let probe = json!({"Target": self.target(32 * serial + number), "Interval": time, "Timeout": "2562047h"});
                    json!({"ID": number.to_string(), "Status": "passing", "Kind": {"Active": probe}, "DeregisterAfter": time})
                };
                let (key, value) =
                    instance(serial, "[]", &(0..32).map(check).collect::<Value>().to_string());
                vec![put(key, value)]
            }
            _ => {
                let (key, value) = raw_record(serial, bytes);
                vec![put(key, value)]
            }
        }
    }
}

/// A JSON list of about this size.
fn list(item: &str, bytes: usize) -> String {
    format!("[{}{item}]", format!("{item},").repeat(bytes / (item.len() + 1)))
}

/// The key below `/consul/`, and the value.
fn instance(serial: usize, tags: &str, checks: &str) -> (String, String) {
    let service = format!(r#"{{"ID":"{serial}","Name":"web","Tags":{tags}}}"#);
    let value =
        format!(r#"{{"Node":{{"Name":"127.0.0.1"}},"Service":{service},"Checks":{checks}}}"#);
    (format!("services/web/127.0.0.1/{serial}"), value)
}

fn session_key(serial: usize) -> String {
    format!("sessions/ids/00000000-0000-0000-0000-{serial:012}")
}

fn raw_record(serial: usize, bytes: usize) -> (String, String) {
    let session = session_key(serial);
    match serial % 10 {
        0 => instance(serial, "[]", &list("[]", bytes)),
        1 => instance(serial, &list("\"\"", 60_000), r#"[{"ID":"a","Kind":{"TTL":"1ns"}}]"#),
        2 => instance(serial, "[]", r#"[{"ID":"a","DeregisterAfter":"18446744073709551615s","Indexes":{"ModifyIndex":-1}}]"#),
        3 => (format!("nodes/{serial}"), format!(r#"{{"Other":{}"#, "[".repeat(bytes))),
        4 => (format!("nodes/{serial}{}", "/".repeat(bytes / 10)), String::new()),
        // An answer repeats this node for each of its instances.
        5 => ("nodes/127.0.0.1".into(), json!({"Node": {"Name": "127.0.0.1", "Address": "127.0.0.1", "ID": format!("{serial:060000}")}}).to_string()),
        6 => (session, format!(r#"{{"Node":"127.0.0.1","NodeChecks":{}}}"#, list("\"a\"", bytes / 10))),
        7 => (session, r#"{"Node":"missing","LockDelay":"2562047h","TTL":"-1"}"#.into()),
        8 => (format!("sessions/locks/{serial}{}", "k".repeat(bytes / 2)), r#"{"Session":"none"}"#.into()),
        _ => (format!("sessions/locks/{serial}"), r#"{"Delay":"2562047h"}"#.into()),
    }
}
