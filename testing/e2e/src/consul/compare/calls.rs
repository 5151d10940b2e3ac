//! Random calls. They use few names, so that they often meet each other's results.
//!
//! A sequence does not depend on the answers, so any part of it can be sent again. For that, calls contain placeholders:
//!
//! | placeholder | value |
//! |---|---|
//! | `<round>` | the number of the sequence. It is part of each key, because a lock-delay outlasts a sequence |
//! | `<session:N>` | the ID of the Nth newest session of the sequence, or one that does not exist |
//! | `<index:KEY>` | the key's `ModifyIndex`, or 0 |

use std::fmt;

use serde_json::{Value, json};

use super::AGENT;
use crate::random::Rng;

const KEYS: &[&str] =
    &["a<round>", "a<round>", "a<round>/", "a<round>/b/c", "ab<round>", "c/%C3%A4%20+<round>"];
const PREFIXES: &[&str] = &["", "a", "a<round>", "a<round>/", "c/", "none"];
const SESSIONS: &[&str] = &["<session:0>", "<session:0>", "<session:1>", "<session:2>"];
const SERVICES: &[&str] = &["web", "web", "db"];
const INSTANCES: &[&str] = &["web", "web", "db", "i/1"];
const CHECKS: &[&str] = &["disk", "c/1", "service:web", "service:web:1", "service:i/1"];
/// An agent removes what others register for its node, so `catalog/register` uses these.
const OTHER_NODES: &[&str] = &["n1", "n1", "n2"];
const NODES: &[&str] = &[AGENT, AGENT, "n1", "n2"];
const STATES: &[&str] = &["passing", "passing", "warning", "critical"];
const VERBS: &[&str] = &[
    "set",
    "set",
    "cas",
    "lock",
    "unlock",
    "get",
    "get-tree",
    "check-index",
    "check-session",
    "check-not-exists",
    "delete",
    "delete-tree",
    "delete-cas",
];

/// The comparisons of filters. None concerns what an agent adds to its own node, such as the check `serfHealth`.
const NODE_TERMS: &[&str] = &[
    "Node == n1",
    "Node not contains \"2\"",
    "Address != `10.0.0.1`",
    "Meta.rack == 1",
    "Meta[\"rack\"] != \"2\"",
    "os in Meta",
    "nu not in Meta.os",
    "TaggedAddresses.wan == \"192.0.2.1\"",
];
const INSTANCE_TERMS: &[&str] = &[
    "ID == \"i/1\"",
    "Service != web",
    "Port == 80",
    "Port != 0",
    "v1 in Tags",
    "Tags not contains V2",
    "Tags is empty",
    "Meta is not empty",
    "Meta.version == 1",
    "Address == host.example",
    "Weights.Passing == 3",
    "EnableTagOverride == false",
    "TaggedAddresses.lan_ipv4.Port != 80",
    "Kind == \"\"",
];
const CHECK_TERMS: &[&str] = &[
    "Status == critical",
    "Status != passing",
    "CheckID == disk",
    "service in CheckID",
    "Notes contains note",
    "ServiceName == web",
    "ServiceID != \"\"",
    "v1 in ServiceTags",
    "Type == ttl",
];

/// Calls that are invalid or unusual, one on each line.
const ODD_CALLS: &str = include_str!("odd_calls.txt");

/// A request.
#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) method: &'static str,
    pub(super) path: String,
    pub(super) body: String,
}

impl Call {
    fn new(method: &'static str, path: impl Into<String>, body: impl fmt::Display) -> Self {
        Self { method, path: path.into(), body: body.to_string() }
    }

    pub(super) fn is_read(&self) -> bool {
        self.method == "GET"
    }

    pub(super) fn with_option(mut self, option: &str) -> Self {
        self.path.push(if self.path.contains('?') { '&' } else { '?' });
        self.path.push_str(option);
        self
    }
}

impl fmt::Display for Call {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {} {:.600}", self.method, self.path, self.body)
    }
}

pub(super) fn odd_calls() -> Vec<Call> {
    let parse = |line: &'static str| {
        let (method, rest) = line.split_once(' ')?;
        let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
        Some(Call::new(method, path, body))
    };
    let mut calls: Vec<Call> = ODD_CALLS.lines().filter_map(parse).collect();
    for bytes in [512 * 1024, 512 * 1024 + 1] {
        calls.push(Call::new("PUT", "kv/large", "x".repeat(bytes)));
    }
    // Consul 1.7 allows 64 operations. Later versions and Quorate allow 128.
    for count in [64, 129] {
        let set = |number| json!({"KV": {"Verb": "set", "Key": format!("many/{number}")}});
        calls.push(Call::new("PUT", "txn", (0..count).map(set).collect::<Value>()));
    }
    calls
}

/// Reads that together show all data.
pub(super) fn final_reads() -> Vec<Call> {
    let paths = [
        "kv/?recurse",
        "session/list",
        "catalog/nodes",
        "catalog/services",
        "health/state/any",
        "health/service/web",
        "health/service/db",
        "health/service/odd",
    ];
    paths.map(|path| Call::new("GET", path, "")).into()
}

/// Returns the sequence of a seed. It uses only some kinds of calls, so that it builds deeper states with them.
pub(super) fn sequence(seed: u64, length: usize) -> Vec<Call> {
    type Kind = fn(&mut Generator) -> Call;
    use Generator as G;
    let keys: &[Kind] = &[G::write_key, G::write_key, G::txn, G::read_key, G::session];
    let agent: &[Kind] = &[G::register_instance, G::change_agent, G::change_agent, G::read_catalog];
    let catalog: &[Kind] = &[G::register_node, G::register_node, G::deregister, G::read_catalog];
    let sessions: &[Kind] = &[G::session_with_checks, G::lock];
    let mut generator = Generator { rng: Rng::new(seed, 0) };
    let kinds = match seed % 6 {
        0 | 1 => keys.to_vec(),
        2 => [agent, catalog].concat(),
        3 => [agent, sessions].concat(),
        4 => [catalog, sessions].concat(),
        _ => [keys, agent, catalog, sessions, &[G::odd]].concat(),
    };
    let mut calls: Vec<Call> = Vec::new();
    while calls.len() < length {
        // The rules for indexes compare the answers to equal calls.
        let call = if !calls.is_empty() && generator.rng.one_in(6) {
            generator.rng.choose(&calls)
        } else {
            let call = generator.rng.choose(&kinds)(&mut generator);
            generator.options(call, 12, &["dc=default", "pretty"])
        };
        calls.push(call);
    }
    calls
}

fn encoded(text: &str) -> String {
    let encode = |letter: char| match letter {
        ' ' => "+".to_owned(),
        '"' | '`' | '[' | ']' => format!("%{:02X}", u32::from(letter)),
        _ => letter.to_string(),
    };
    text.chars().map(encode).collect()
}

struct Generator {
    rng: Rng,
}

impl Generator {
    fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        self.rng.choose(choices)
    }

    /// Adds each option with a probability of 1 in `n`.
    fn options(&mut self, mut call: Call, n: u64, options: &[&str]) -> Call {
        for option in options {
            if self.rng.one_in(n) {
                call = call.with_option(option);
            }
        }
        call
    }

    /// Adds each field of `optional` with a probability of 1 in 2, and with one of the values that it lists.
    fn fields(&mut self, mut object: Value, optional: Value) -> Value {
        for (name, choices) in optional.as_object().into_iter().flatten() {
            if let Some(choices) = choices.as_array()
                && self.rng.one_in(2)
            {
                object[name] = self.rng.choose(choices);
            }
        }
        object
    }

    /// Some clients send the names of fields in lower case.
    fn put(&mut self, path: &str, body: &Value) -> Call {
        let text = body.to_string();
        let is_lower = self.rng.one_in(5) && !text.contains("serfHealth");
        Call::new("PUT", path, if is_lower { text.to_lowercase() } else { text })
    }

    fn get(&mut self, path: String) -> Call {
        let mode = self.pick(&["stale", "consistent"]);
        self.options(Call::new("GET", path, ""), 5, &[mode])
    }

    fn odd(&mut self) -> Call {
        // The result of an active check would move indexes at any time.
        let mut calls = odd_calls();
        calls.retain(|call| !call.body.contains("Interval"));
        self.rng.choose(&calls)
    }

    fn index(&mut self, key: &str) -> String {
        match self.rng.below(4) {
            0 => "0".to_owned(),
            1 => "999999999999999999".to_owned(),
            _ => format!("<index:{key}>"),
        }
    }

    fn lock(&mut self) -> Call {
        let path = format!("kv/{}?acquire={}", self.pick(KEYS), self.pick(SESSIONS));
        Call::new("PUT", path, self.pick(&["", "x"]))
    }

    fn write_key(&mut self) -> Call {
        let key = self.pick(KEYS);
        let put = Call::new("PUT", format!("kv/{key}"), self.pick(&["", "x", "x", "\0ÿ\n"]));
        let flags = self.pick(&["flags=7", "flags=18446744073709551615"]);
        let put = self.options(put, 4, &[flags]);
        match self.rng.below(14) {
            0 => Call::new("DELETE", format!("kv/{key}"), ""),
            1 => Call::new("DELETE", format!("kv/{key}?cas={}", self.index(key)), ""),
            2 => Call::new("DELETE", format!("kv/{}?recurse", self.pick(PREFIXES)), ""),
            3..=4 => put.with_option(&format!("cas={}", self.index(key))),
            5..=8 => put.with_option(&format!("acquire={}", self.pick(SESSIONS))),
            9..=10 => put.with_option(&format!("release={}", self.pick(SESSIONS))),
            _ => put,
        }
    }

    fn read_key(&mut self) -> Call {
        let path = if self.rng.one_in(2) {
            format!("kv/{}{}", self.pick(KEYS), self.pick(&["", "", "?raw"]))
        } else {
            let options = [
                "recurse",
                "recurse",
                "recurse&raw",
                "keys",
                "keys&separator=/",
                "keys&separator=b/",
            ];
            format!("kv/{}?{}", self.pick(PREFIXES), self.pick(&options))
        };
        self.get(path)
    }

    fn txn(&mut self) -> Call {
        let mut operations = Vec::new();
        for _ in 0..=self.rng.below(4) {
            let verb = self.pick(VERBS);
            // The last key is encoded for a URL.
            let key =
                self.pick(if verb.ends_with("tree") { PREFIXES } else { &KEYS[..KEYS.len() - 1] });
            // Consul 1.7.3 panics after a transaction that writes a key and then deletes all keys. Reading all is an odd call.
            if key.is_empty() && (verb == "get-tree" || !operations.is_empty()) {
                continue;
            }
            let mut fields = format!(r#""Verb":"{verb}","Key":"{key}""#);
            match verb {
                "cas" | "check-index" | "delete-cas" => {
                    fields += &format!(r#","Index":{}"#, self.index(key))
                }
                "lock" | "unlock" | "check-session" => {
                    fields += &format!(r#","Session":"{}""#, self.pick(SESSIONS))
                }
                _ => {}
            }
            fields += self.pick(&["", r#","Value":"eA==""#, r#","Value":"/w==","Flags":7"#]);
            operations.push(format!(r#"{{"KV":{{{fields}}}}}"#));
        }
        Call::new("PUT", "txn", format!("[{}]", operations.join(",")))
    }

    fn session_fields(&mut self) -> Value {
        let optional = json!({
            "Name": ["job"], "TTL": ["", "0s", "90s", "1h30m"], "Behavior": ["release", "delete"],
            "LockDelay": ["0s", 0, "1m", 30, 20_000_000_000_u64],
        });
        self.fields(json!({}), optional)
    }

    fn session(&mut self) -> Call {
        let session = self.pick(SESSIONS);
        let node = self.pick(NODES);
        match self.rng.below(10) {
            0..=1 => Call::new("PUT", format!("session/destroy/{session}"), ""),
            2 => Call::new("PUT", format!("session/renew/{session}"), ""),
            3 => self.get(format!("session/info/{session}")),
            4 => self.get(format!("session/node/{node}")),
            5 => self.get("session/list".to_owned()),
            _ => {
                let body = self.session_fields();
                self.put("session/create", &body)
            }
        }
    }

    fn session_with_checks(&mut self) -> Call {
        if self.rng.one_in(3) {
            return self.session();
        }
        let mut body = self.session_fields();
        let node = self.pick(NODES);
        let check = self.pick(CHECKS);
        body["Node"] = json!(node);
        // In Consul, only a node with an agent has the default check.
        if node != AGENT {
            body["NodeChecks"] = json!([]);
        }
        match self.rng.below(5) {
            0 => body["Checks"] = json!([]),
            1 if node == AGENT => body["Checks"] = json!([check]),
            2 => body["NodeChecks"] = json!([check]),
            3 => body["ServiceChecks"] = json!([{"ID": check}]),
            _ => {}
        }
        self.put("session/create", &body)
    }

    /// In Consul, a check keeps the old service and tags of its instance. So only an instance without checks changes these.
    fn instance(&mut self, name_field: &str) -> Value {
        let tags = self.rng.choose(&[json!([]), json!(["v1"]), json!(["V2"]), Value::Null]);
        let required = match self.rng.below(8) {
            0 => {
                json!({name_field: self.pick(&["odd", "other"]), "ID": "unchecked1", "Tags": tags})
            }
            1 => json!({name_field: "web", "ID": "unchecked2", "Tags": tags}),
            2 => json!({name_field: "db"}),
            3..=4 => json!({name_field: "web", "ID": "i/1", "Tags": ["v2", "v1"]}),
            _ => json!({name_field: "web", "Tags": ["v1"]}),
        };
        let optional = json!({
            "Port": [80, 81], "Address": ["", "10.1.0.1", "fd00::1", "host.example"], "Meta": [{}, {"version": "1"}],
            "Weights": [{"Passing": 3, "Warning": 0}], "EnableTagOverride": [false],
        });
        self.fields(required, optional)
    }

    /// Consul runs an active check at a random time, so these are all TTL checks.
    /// They have one definition, because only Quorate has its changes in an index.
    fn check(&mut self) -> Value {
        let definition = json!({"TTL": "1h", "DeregisterCriticalServiceAfter": "2h"});
        self.fields(definition, json!({"Status": STATES, "Notes": ["a note"]}))
    }

    fn register_instance(&mut self) -> Call {
        let mut body = self.instance("Name");
        let check = self.check();
        let check = self.fields(check, json!({"CheckID": ["c/1"], "Name": ["ready"]}));
        match self.rng.below(6) {
            _ if body["ID"].as_str().is_some_and(|id| id.starts_with("unchecked")) => {}
            0..=2 => body["Check"] = check,
            3 => body["Checks"] = json!([check]),
            4 => body["Checks"] = json!([self.check(), check]),
            _ => {}
        }
        let call = self.put("agent/service/register", &body);
        self.options(call, 4, &["replace-existing-checks=true"])
    }

    fn change_agent(&mut self) -> Call {
        let instance = self.pick(INSTANCES);
        let check = self.pick(CHECKS);
        let put = |path| Call::new("PUT", format!("agent/{path}"), "");
        match self.rng.below(12) {
            0 => put(format!("service/deregister/{instance}")),
            1 => put(format!("check/deregister/{check}")),
            2..=3 => {
                let enable = self.pick(&["true", "false", "true&reason=new+disk"]);
                if self.rng.one_in(4) {
                    return put(format!("maintenance?enable={enable}"));
                }
                put(format!("service/maintenance/{instance}?enable={enable}"))
            }
            4..=6 => {
                let mut body = self.check();
                body["Name"] = json!("disk");
                let body = self.fields(body, json!({"ID": [check], "ServiceID": [instance]}));
                self.put("agent/check/register", &body)
            }
            7 => {
                let body = json!({"Status": self.pick(STATES), "Output": self.pick(&["", "ok"])});
                self.put(&format!("agent/check/update/{check}"), &body)
            }
            _ => {
                let verb = self.pick(&["pass", "pass", "warn", "fail"]);
                self.options(put(format!("check/{verb}/{check}")), 2, &["note=a%20note"])
            }
        }
    }

    fn reported_check(&mut self) -> Value {
        let optional = json!({"CheckID": CHECKS, "ServiceID": INSTANCES, "Status": STATES, "Notes": ["a note"], "Output": ["ok"]});
        self.fields(json!({"Name": "disk"}), optional)
    }

    fn register_node(&mut self) -> Call {
        let required = json!({"Node": self.pick(OTHER_NODES), "Address": self.pick(&["10.0.0.1", "10.0.0.2"])});
        let optional = json!({
            "NodeMeta": [{"rack": "1"}, {"rack": "2", "os": "linux"}], "TaggedAddresses": [{"wan": "192.0.2.1"}],
            "SkipNodeUpdate": [true, false], "Datacenter": ["default"], "Service": [self.instance("Service")],
        });
        let mut body = self.fields(required, optional);
        match self.rng.below(5) {
            0..=1 => body["Check"] = self.reported_check(),
            2 => body["Checks"] = json!([self.reported_check(), self.reported_check()]),
            _ => {}
        }
        self.put("catalog/register", &body)
    }

    fn deregister(&mut self) -> Call {
        let required = json!({"Node": self.pick(OTHER_NODES)});
        let body = self.fields(required, json!({"ServiceID": INSTANCES, "CheckID": CHECKS}));
        self.put("catalog/deregister", &body)
    }

    /// A comparison for the answer to this call. `None` if Consul 1.7 has no filter for it.
    fn term(&mut self, path: &str) -> Option<String> {
        let [node, instance, check] =
            [NODE_TERMS, INSTANCE_TERMS, CHECK_TERMS].map(|all| self.pick(all));
        // The selector is the last word after `in`, and otherwise the first.
        let with = |prefix: &str, term: &str| match term.split_once(" in ") {
            Some((value, selector)) => format!("{value} in {prefix}{selector}"),
            None => format!("{prefix}{term}"),
        };
        let mut parts = path.split(['/', '?']);
        let choices = match (parts.next()?, parts.next()?) {
            ("catalog", "nodes") => vec![node.to_owned()],
            ("catalog", "node") | ("agent", "services") => vec![instance.to_owned()],
            ("catalog", "service") => vec![
                node.replace("Meta", "NodeMeta"),
                with("Service", instance).replace("ServiceService", "ServiceName"),
            ],
            ("health", "service") => {
                vec![with("Node.", node), with("Service.", instance), with("Checks.", check)]
            }
            ("health", _) | ("agent", "checks") => vec![check.to_owned()],
            _ => return None,
        };
        Some(self.rng.choose(&choices))
    }

    fn filter(&mut self, path: &str, depth: usize) -> Option<String> {
        let shape = if depth == 0 { 0 } else { self.rng.below(6) };
        if shape < 2 {
            return self.term(path);
        }
        let (left, right) = (self.filter(path, depth - 1)?, self.filter(path, depth - 1)?);
        Some(match shape {
            2 => format!("not {left}"),
            3 => format!("{left} and {right}"),
            4 => format!("{left} or {right}"),
            _ => format!("({left}) and not ({right})"),
        })
    }

    fn read_catalog(&mut self) -> Call {
        const META: &[&str] = &["node-meta=rack:2", "node-meta=os:linux"];
        let service = self.pick(SERVICES);
        let node = self.pick(NODES);
        let passing = self.pick(&["passing", "passing=1", "passing=false"]);
        let (path, options): (String, &[&str]) = match self.rng.below(12) {
            0 => (
                self.pick(&["agent/services", "agent/checks", "agent/service/web"]).to_owned(),
                &[],
            ),
            1 => ("catalog/services".to_owned(), META),
            2 => ("catalog/nodes".to_owned(), META),
            3 => (format!("catalog/node/{node}"), &[]),
            4 => (format!("health/node/{node}"), &[]),
            5 => (format!("health/checks/{service}"), META),
            6 => (format!("health/state/{}", self.pick(STATES)), META),
            7 => ("health/state/any".to_owned(), META),
            8 => (format!("catalog/service/{service}"), &["tag=v1", "tag=v2", "node-meta=rack:1"]),
            _ => (
                format!("health/service/{service}"),
                &[passing, passing, "tag=v1", "tag=v2", "node-meta=rack:1"],
            ),
        };
        let mut call = self.get(path);
        if self.rng.one_in(2)
            && let Some(filter) = self.filter(&call.path.clone(), 2)
        {
            call = call.with_option(&format!("filter={}", encoded(&filter)));
        }
        self.options(call, 5, options)
    }
}
