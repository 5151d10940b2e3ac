//! The fuzz targets for requests and stored values. The crate `fuzz` explains them.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request;
use proto::mvccpb::event::EventType;
use proto::mvccpb::{Event, KeyValue};

use crate::kv::Entry;
use crate::query::{Query, QueryKind};
use crate::wire::{self, Call, RawRequest};
use crate::{Error, Host, Limits, State, layout, registry, sessions};

const SESSION: &str = "00000000-0000-0000-0000-000000000001";

/// A key of each kind, in the format of [`consul_records`].
const RECORDS: &str = r#"nodes/n {"Node":{"Name":"n","Address":"h","Meta":{"a":"b"}},"Checks":[{"ID":"c","Status":"passing"}]}
services/s/n/i {"Node":{"Name":"n"},"Service":{"ID":"i","Name":"s","Tags":["t"]},"Checks":[{"ID":"t","Kind":{"TTL":"9s"},"DeregisterAfter":"1m"}]}
services/s/n/i/t 1
sessions/ids/00000000-0000-0000-0000-000000000001 {"Node":"n","LockDelay":"15s","NodeChecks":["c","t"]}
sessions/locks/k {"Session":"00000000-0000-0000-0000-000000000001"}
sessions/locks/l {"Delay":"15s"}"#;

/// A host on which each transaction succeeds, and its puts go directly into the state.
struct DirectHost {
    state: RefCell<State>,
    limits: Limits,
}

impl Host for DirectHost {
    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        for operation in request.success {
            if let Some(Request::RequestPut(put)) = operation.request {
                write(&mut self.state.borrow_mut(), put.key, Some(put.value));
            }
        }
        Ok(pb::TxnResponse { succeeded: true, ..Default::default() })
    }

    async fn grant(&self, _: i64) -> Result<i64, Error> {
        Ok(1)
    }

    async fn renew(&self, _: i64) -> Result<bool, Error> {
        Ok(true)
    }

    async fn revoke(&self, _: i64) {}

    async fn catch_up(&self, _: i64) -> Result<(), Error> {
        Ok(())
    }

    fn state(&self) -> Ref<'_, State> {
        self.state.borrow()
    }

    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn limits(&self) -> &Limits {
        &self.limits
    }
}

/// A request as `METHOD PATH?QUERY BODY`, with a path below `/v1/`. Registrations and new sessions are then stored.
///
/// # Panics
/// If a request stores a value that nodes would ignore, or needs more memory than it is charged for.
#[must_use]
pub fn consul_request(data: &[u8]) -> bool {
    let mut parts = data.splitn(3, |byte| *byte == b' ');
    let method = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let target = format!("/v1/{}", String::from_utf8_lossy(parts.next().unwrap_or_default()));
    let body = Bytes::copy_from_slice(parts.next().unwrap_or_default());
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let limits = Limits::default();
    let raw =
        RawRequest { method: &method, path, query, body: &body, caller: "n", shares_node: false };
    let (request, usage) = bounded::measure(|| wire::parse(raw, &limits));
    // The connection is charged for the path, of which a call keeps a few copies.
    let charged_bytes = 2 * target.len() + wire::parsed_bytes(&body, &limits);
    bounded::assert_charged("a request", usage.peak_bytes, charged_bytes);
    let Ok(request) = request else { return false };

    let mut state = State::new(1, limits);
    for (key, value) in writes(RECORDS.as_bytes()) {
        write(&mut state, key, value);
    }
    let host = DirectHost { state: RefCell::new(state), limits };
    let outcome = match request.call {
        Call::AgentChange(change) | Call::CatalogChange(change) => {
            registry::change(&host, &change).now_or_never()
        }
        Call::CreateSession(mut session) => {
            session.id = sessions::uuid(2);
            sessions::create(&host, &session).now_or_never()
        }
        Call::Query(query) => {
            answer(&host.state(), &query);
            return true;
        }
        _ => return true,
    };
    let state = host.state();
    assert!(state.invalid().is_empty(), "a request has stored {:?}", state.invalid());
    answers(&state);
    outcome.expect("the host never waits").is_ok()
}

/// Requests with all kinds of options and bodies.
#[must_use]
pub fn consul_request_samples() -> Vec<Vec<u8>> {
    let samples = [
        "GET health/service/s?passing&tag=t&node-meta=a:b&index=7&wait=1m30.5s&max_stale=5s&dc=d&pretty",
        r#"GET health/service/s?filter=not+(t+in+Service.Tags+or+Node.Meta["a"]==`b`)and+Checks.Status!=passing"#,
        r#"GET catalog/service/s?filter=ServicePort==80+or+ServiceMeta+is+not+empty+or+Node+not+contains+"n""#,
        r#"PUT agent/service/register {"Name":"l","Locality":{"Zone":"z"},"Namespace":"default","Check":{"TTL":"1s","OutputMaxSize":1}}"#,
        "GET kv/a%2Fb?keys&separator=/&consistent&token=u:p",
        "PUT kv/k?flags=18446744073709551615&cas=3 value",
        "DELETE kv/k?recurse",
        "PUT agent/check/warn/t?note=slow",
        "PUT agent/service/maintenance/i?enable=true&reason=r&node=N",
        r#"PUT agent/check/update/t {"Status":"passing","Output":"\u00e4"}"#,
        r#"PUT agent/check/register {"Name":"c","ServiceID":"i","TTL":"1.5h","DeregisterCriticalServiceAfter":"2m"}"#,
        r#"PUT agent/service/register {"name":"s","Port":80,"Tags":["a"],"Meta":{"k":"v"},"Weights":{"Passing":2,"Warning":1}}"#,
        r#"PUT agent/service/register {"Name":"w","Checks":[{"HTTP":"http://h/","Header":{"a":["b"]},"Interval":"5s"},{"TTL":9000000000}]}"#,
        r#"PUT agent/service/register {"Name":"x","Checks":[{"TTL":"1s"},{"TTL":"2s"}]}"#,
        r#"PUT catalog/register {"Node":"m","Address":"::1","Service":{"Service":"s"},"Check":{"Name":"c","Definition":{"TCP":"h:1","Interval":"5s"}}}"#,
        r#"PUT catalog/deregister {"Node":"n","CheckID":"c"}"#,
        r#"PUT session/create {"TTL":"10s","LockDelay":15,"Behavior":"delete","Checks":["c"]}"#,
        r#"PUT txn [{"KV":{"Verb":"cas","Key":"k","Value":"dg==","Index":1}},{"KV":{"Verb":"get-tree","Key":""}}]"#,
    ];
    samples.map(Vec::from).to_vec()
}

/// Writes through etcd's API, one on each line: `KEY VALUE`, or only `KEY` for a deletion. The keys are below `/consul/`.
///
/// # Panics
/// If an answer changes without its index, if a node that starts afterwards gives other answers, or if it counts too little memory.
#[must_use]
pub fn consul_records(data: &[u8]) -> bool {
    let mut state = State::new(1, Limits::default());
    let mut stored = BTreeMap::new();
    let mut last = answers(&state);
    for (key, value) in writes(data).take(16) {
        stored.insert(key.clone(), write(&mut state, key, value));
        let next = answers(&state);
        for (old, new) in last.iter().zip(&next) {
            assert!(
                old.body == new.body || old.index < new.index,
                "a change moves the index: {old:?}, {new:?}"
            );
        }
        last = next;
    }
    let mut loaded = State::new(state.revision(), Limits::default());
    let ((), usage) = bounded::measure(|| {
        for one in stored.values().flatten() {
            loaded.load(Duration::ZERO, one);
        }
    });
    bounded::assert_charged("a mirror", usage.held_bytes, loaded.bytes());
    check_memory_of_many(stored.values().flatten());
    for (watched, loaded) in last.iter().zip(answers(&loaded)) {
        assert_eq!(watched.body, loaded.body, "answers depend only on the stored keys");
    }
    state.invalid().is_empty()
}

/// A tenant repeats its most expensive key. So this function compares the memory that each key adds to a state, for a thousand of them.
fn check_memory_of_many<'a>(stored: impl Iterator<Item = &'a KeyValue>) {
    /// A single key may have to allocate a node in each of its maps.
    const NODES_BYTES: usize = 4 << 10;
    let mut state = State::new(1, Limits::default());
    for one in stored {
        let before = state.bytes();
        let ((), usage) = bounded::measure(|| state.load(Duration::ZERO, one));
        let held_bytes = usage.held_bytes.saturating_sub(NODES_BYTES);
        bounded::assert_charged(
            "a mirror of 1,000 such keys",
            1000 * held_bytes,
            1000 * (state.bytes() - before),
        );
    }
}

/// All kinds of keys, and their deletions.
#[must_use]
pub fn consul_records_samples() -> Vec<Vec<u8>> {
    let probe = r#"nodes/n {"Node":{"Name":"N"},"Checks":[{"ID":"c","ShowsProbe":true,"Kind":{"Active":{"Target":"h","Interval":"1s"}}}]}"#;
    let ends = [
        "nodes/n\nservices/s/n/i/t\nservices/s/n/i\nkv/k",
        &format!("sessions/ids/{SESSION}"),
        probe,
    ];
    let whole = ends.map(|end| format!("{RECORDS}\n{end}").into_bytes());
    RECORDS.lines().map(Vec::from).chain(whole).collect()
}

/// The stored value of an entry. Any value is valid, so the result tells whether it has a header.
///
/// # Panics
/// If the entry changes when it is stored again.
#[must_use]
pub fn consul_entry(data: &[u8]) -> bool {
    let decode =
        |value| Entry::decode(&KeyValue { key: layout::entry("k"), value, ..KeyValue::default() });
    let entry = decode(Bytes::copy_from_slice(data)).expect("any value is an entry");
    assert_eq!(decode(entry.encode()).as_ref(), Some(&entry), "decoding returns the encoded entry");
    entry.value != data
}

/// An entry with flags, and a locked one.
#[must_use]
pub fn consul_entry_samples() -> Vec<Vec<u8>> {
    let locked = format!(
        r#"{{"Session":{{"ID":"{SESSION}","Behavior":"delete","LockDelay":"1.5s"}},"LockIndex":2}}"#
    );
    [r#"{"Flags":7}"#, &locked]
        .map(|header| [b"\xFF", header.as_bytes(), b"\nvalue"].concat())
        .to_vec()
}

fn writes(data: &[u8]) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
    data.split(|byte| *byte == b'\n').map(|line| {
        let mut parts = line.splitn(2, |byte| *byte == b' ');
        let key = [layout::ROOT.as_bytes(), parts.next().unwrap_or_default()].concat();
        (key.into(), parts.next().map(Bytes::copy_from_slice))
    })
}

/// Applies a put or a deletion as the next revision. Returns what is stored now.
fn write(state: &mut State, key: Bytes, value: Option<Bytes>) -> Option<KeyValue> {
    let kind = if value.is_some() { EventType::Put } else { EventType::Delete };
    let stored = KeyValue {
        key,
        value: value.unwrap_or_default(),
        mod_revision: state.revision() + 1,
        ..KeyValue::default()
    };
    state.apply(
        Duration::from_secs(1),
        &[Event { r#type: kind.into(), kv: Some(stored.clone()), prev_kv: None }],
    );
    (kind == EventType::Put).then_some(stored)
}

#[derive(Debug)]
struct Answer {
    index: i64,
    body: String,
}

fn answer(state: &State, query: &Query) -> Answer {
    let selection = query.select(state);
    let mut body = Vec::new();
    if !selection.is_missing() {
        selection.write("dc", &mut body).expect("each selection can be encoded");
        serde_json::from_slice::<serde::de::IgnoredAny>(&body).expect("an answer is JSON");
    }
    Answer { index: selection.index, body: String::from_utf8(body).expect("an answer is UTF-8") }
}

fn answers(state: &State) -> Vec<Answer> {
    let queries = [
        (QueryKind::Session, SESSION),
        (QueryKind::Sessions, ""),
        (QueryKind::Services, ""),
        (QueryKind::Service, "s"),
        (QueryKind::Health, "s"),
        (QueryKind::ServiceChecks, "s"),
        (QueryKind::Checks, "any"),
        (QueryKind::Nodes, ""),
        (QueryKind::Node, "n"),
        (QueryKind::NodeChecks, "n"),
        (QueryKind::AgentServices, "n"),
        (QueryKind::AgentChecks, "n"),
    ];
    queries.into_iter().map(|(kind, subject)| answer(state, &Query::new(kind, subject))).collect()
}
