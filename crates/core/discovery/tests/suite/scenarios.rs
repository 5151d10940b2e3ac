//! Times, limits, and what a client of etcd's API can do to the keys.

use std::time::Duration;

use discovery::ops::{self, Span};
use discovery::{Error, ErrorKind, Host as _, Limits, layout, sessions};

use crate::oracle::Author;
use crate::simulation::{complete, settle};
use crate::world::World;

fn try_call(world: &World, line: &str) -> Result<String, Error> {
    let result = complete(world.host(0, Author::Releaser).call(line));
    settle(world);
    result
}

fn call(world: &World, line: &str) -> String {
    try_call(world, line).unwrap()
}

fn wait_s(world: &World, seconds: u64) {
    world.wait(Duration::from_secs(seconds));
    settle(world);
}

fn put(world: &World, key: &str, value: &str) {
    let put = ops::put(key.to_owned().into(), value.replace('\'', "\"").into(), None);
    complete(world.host(0, Author::Releaser).txn(ops::txn(Vec::new(), vec![put]))).unwrap();
    settle(world);
}

#[test]
fn a_session_lives_twice_its_ttl_and_its_lock_delay_follows() {
    let world = &World::new(Limits::default());
    let first = call(world, "PUT session/create {'ttl':'10s'}");
    let acquire = format!("PUT kv/a?acquire={}", call(world, "PUT session/create"));
    assert_eq!(call(world, &format!("PUT kv/a?acquire={first}")), "true");
    wait_s(world, 19);
    call(world, &format!("PUT session/renew/{first}"));
    wait_s(world, 19);
    assert!(call(world, "GET kv/a").contains(&first));
    wait_s(world, 2);
    assert!(!call(world, "GET kv/a").contains(&first));
    wait_s(world, 14);
    assert_eq!(call(world, &acquire), "false");
    wait_s(world, 1);
    assert_eq!(call(world, &acquire), "true");
}

#[test]
fn more_locks_and_instances_than_fit_a_transaction_leave_no_key() {
    let world = &World::new(Limits::default());
    call(world, "PUT catalog/register {'Node':'n','Address':'a'}");
    let id = call(world, "PUT session/create {'Node':'n','Behavior':'delete'}");
    for number in 0..140 {
        call(world, &format!("PUT kv/{number}?acquire={id}"));
        call(
            world,
            &format!(
                "PUT agent/service/register?node=n {{'Name':'s{number}','Check':{{'TTL':'1h'}}}}"
            ),
        );
    }
    call(world, "DELETE kv/1?recurse");
    call(world, "PUT catalog/deregister {'Node':'n'}");
    wait_s(world, 15);
    assert_eq!(world.stored(Span::prefix(layout::ROOT)), []);
}

#[test]
fn only_a_new_result_is_a_write_and_a_critical_instance_is_deregistered() {
    let world = &World::new(Limits::default());
    let register = "PUT agent/service/register {'Name':'s','Check':{'TTL':'10s','DeregisterCriticalServiceAfter':'90s'}}";
    let calls = [register, "PUT agent/check/pass/service:s", "PUT kv/a?flags=1 v"];
    let revisions = [(); 4].map(|()| {
        wait_s(world, 9);
        for line in calls {
            call(world, line);
        }
        world.revision()
    });
    assert_eq!(revisions, [4; 4]);
    wait_s(world, 11);
    wait_s(world, 89);
    assert!(call(world, "GET health/state/critical").contains("TTL expired"));
    wait_s(world, 1);
    assert_eq!(call(world, "GET catalog/nodes"), "[]");
}

#[test]
fn a_forged_lock_does_not_make_the_reconciliation_change_an_entry() {
    let world = &World::new(Limits::default());
    let id = call(world, "PUT session/create {'Behavior':'delete'}");
    call(world, &format!("PUT kv/held?acquire={id} v"));
    call(world, "PUT kv/free v");
    let before = call(world, "GET kv/?recurse");
    for key in ["held", "free"] {
        put(
            world,
            &format!("{}{key}", layout::LOCKS),
            &format!("{{'Session':'{}'}}", sessions::uuid(99)),
        );
    }
    assert_eq!(call(world, "GET kv/?recurse"), before);
    call(world, &format!("PUT session/destroy/{id}"));
    assert_eq!(call(world, "GET kv/?keys"), r#"["free"]"#);
}

#[test]
fn a_record_under_the_key_of_another_service_is_ignored() {
    let world = &World::new(Limits::default());
    let record = "{'Node':{'Name':'10.0.0.1'},'Service':{'ID':'web','Name':'bank'}}";
    put(world, "/consul/services/web/10.0.0.1/web", record);
    assert_eq!(call(world, "GET catalog/services"), "{}");
    assert_eq!(world.states[0].borrow().invalid().len(), 1);
    call(world, "PUT agent/service/register {'Name':'web'}");
    put(world, "/consul/services/bank/10.0.0.1/web", record);
    assert_eq!(call(world, "GET catalog/services"), r#"{"bank":[],"web":[]}"#);
    call(world, "PUT agent/service/deregister/web");
    assert_eq!(call(world, "GET catalog/services"), "{}");
}

#[test]
fn a_full_keyspace_refuses_additions_but_its_instances_go_on() {
    let world = &World::new(Limits { state_bytes_max: 1, ..Limits::default() });
    let register = "PUT agent/service/register {'Name':'s','Check':{'TTL':'10s'}}";
    call(world, register);
    let other = "PUT agent/service/register {'Name':'t'}";
    for refused in [other, "PUT session/create"] {
        assert_eq!(try_call(world, refused).unwrap_err().kind, ErrorKind::Exhausted);
    }
    assert_eq!(world.revision(), 2);
    for line in [
        "PUT agent/check/pass/service:s?note=fine",
        register,
        "PUT agent/service/deregister/s",
        other,
    ] {
        call(world, line);
    }
}

#[test]
fn neither_outputs_nor_invalid_values_multiply_the_memory() {
    let state_bytes_max = 40_000;
    let world = &World::new(Limits { state_bytes_max, ..Limits::default() });
    let checks = ["{'TTL':'1h'}"; 30].join(",");
    call(world, &format!("PUT agent/service/register {{'Name':'s','Checks':[{checks}]}}"));
    let braces = "{".repeat(100_000);
    put(world, "/consul/nodes/n", &braces);
    for number in 1..=30 {
        call(world, &format!("PUT agent/check/pass/service:s:{number}?note={}", &braces[..4096]));
    }
    assert!(world.states[0].borrow().bytes() < 2 * state_bytes_max);
}

#[test]
fn an_entry_whose_lock_is_lost_is_released_for_the_next_session() {
    let world = &World::new(Limits::default());
    call(world, &format!("PUT kv/a?acquire={}", call(world, "PUT session/create {'LockDelay':0}")));
    let host = world.host(0, Author::Client);
    complete(host.txn(ops::txn(Vec::new(), vec![ops::delete(Span::prefix("/consul/sessions/"))])))
        .unwrap();
    let acquire =
        format!("PUT kv/a?acquire={}", complete(host.call("PUT session/create")).unwrap());
    assert_eq!([call(world, &acquire), call(world, &acquire)], ["false", "true"]);
}

#[test]
fn a_transaction_whose_answer_would_be_too_large_has_no_effect() {
    let world = &World::new(Limits { answer_bytes_max: 10_000, ..Limits::default() });
    put(world, "/consul/kv/a", &"v".repeat(9000));
    for verb in ["get", "get-tree"] {
        let line = "PUT txn [{'KV':{'Verb':'set','Key':'b'}},{'KV':{'Verb':'%','Key':'a'}}]"
            .replace('%', verb);
        assert_eq!(try_call(world, &line).unwrap_err().kind, ErrorKind::TooLarge);
    }
    assert_eq!(world.revision(), 2);
}

/// The fields of `github.com/hashicorp/consul/api` 1.34 that Consul 1.7 lacks.
#[test]
fn each_field_of_the_current_client_is_served_or_refused() {
    let world = &World::new(Limits::default());
    let register = |fields: &str| {
        try_call(world, &format!("PUT agent/service/register {{'Name':'s',{fields}}}"))
    };
    let usual = "'Namespace':'default','Partition':'default'";
    let locality = "'Locality':{'Region':'r','Zone':'z'}";
    register(&format!("{usual},{locality},'Check':{{'TTL':'1h','OutputMaxSize':2}}")).unwrap();
    call(world, "PUT agent/check/pass/service:s?note=long");
    let found = call(world, "GET health/service/s?near=_agent&cached&merge-central-config");
    assert!(found.contains(&locality.replace('\'', "\"")) && found.contains(r#""Output":"lo""#));
    for line in [
        format!(
            "catalog/register {{'Node':'n','Address':'a',{usual},{locality},'Checks':[{{'Name':'c',{usual}}}]}}"
        ),
        format!("catalog/deregister {{'Node':'n',{usual}}}"),
        format!("agent/check/register {{'Name':'c','TTL':'1h',{usual}}}"),
        format!("session/create {{{usual},'ServiceChecks':[{{'ID':'service:s',{usual}}}]}}"),
        format!("txn [{{'KV':{{'Verb':'set','Key':'k',{usual}}}}}]"),
    ] {
        call(world, &format!("PUT {line}"));
    }
    for fields in [
        "'Namespace':'other'",
        "'SocketPath':'/run/s'",
        "'Ports':[{'Name':'a','Port':1}]",
        "'Check':{'TTL':'1h','UDP':'h:1'}",
        "'Check':{'Interval':'1h','H2PING':'h:1'}",
    ] {
        assert_eq!(register(fields).unwrap_err().kind, ErrorKind::Unsupported, "{fields}");
    }
}

#[test]
fn a_filter_is_refused_before_it_takes_too_long() {
    let world = &World::new(Limits { filter_work_bytes_max: 500, ..Limits::default() });
    call(world, "PUT agent/service/register {'Name':'s','Tags':['a']}");
    assert_eq!(call(world, "GET catalog/services?filter=a+in+ServiceTags"), r#"{"s":["a"]}"#);
    assert_eq!(call(world, "GET catalog/services?filter=b+in+ServiceTags"), "{}");
    let longer = try_call(world, "GET catalog/services?filter=a+in+ServiceTags+or+ServicePort==1");
    assert!(longer.unwrap_err().message.contains("filter_work_bytes_max"));
}

#[test]
fn a_request_is_refused_if_dropping_a_part_would_change_its_result() {
    use ErrorKind::{Invalid, Unsupported};
    let world = &World::new(Limits::default());
    let register = |fields: &str| format!("PUT agent/service/register {{'Name':'s',{fields}}}");
    let in_catalog = "PUT catalog/register {'Node':'n','Address':'a','Service':{'Service':'s',%}}";
    for (line, kind) in [
        (register("'Connect':{'SidecarService':{}}"), Unsupported),
        (register("'connect':{'sidecar_service':{'Port':0}}"), Unsupported),
        (in_catalog.replace('%', "'Connect':{'SidecarService':{}}"), Unsupported),
        (register("'Connect':{'Native':true}"), Unsupported),
        (register("'Kind':'connect-proxy'"), Unsupported),
        (register("'Proxy':{'Expose':{'Checks':true}}"), Unsupported),
        (register("'Port':1,'port':2"), Invalid),
        (register("'TaggedAddresses':{'wan':{'Host':'a'}}"), Invalid),
        ("GET health/service/s?ingress".to_owned(), Unsupported),
        ("GET health/service/s?sg=group".to_owned(), Unsupported),
        ("GET kv/?keys&separator=%FF".to_owned(), Invalid),
    ] {
        assert_eq!(try_call(world, &line).unwrap_err().kind, kind, "{line}");
    }
    assert_eq!(world.revision(), 1);

    let empty = "'Kind':'','Proxy':{'MeshGateway':{},'Expose':{}},'Connect':{'Native':false,'SidecarService':null}";
    call(world, &in_catalog.replace('%', empty));
    call(world, &register(&format!("{empty},'Port':0,'port':2,'Check':{{'TTL':'1h'}}")));
    call(world, "PUT agent/check/pass/service:s?note=%FF");
    call(world, &register("'ID':'t','TaggedAddresses':{'Wan':{'ADDRESS':'far'}}"));
    let found = call(world, "GET health/service/s?ingress=false");
    assert!(found.contains(r#""Wan":{"Address":"far""#), "{found}");
    assert!(found.contains(r#""Port":2"#), "{found}");
}

/// Runs a transaction. Each operation is a verb, a key and further fields. Returns the results.
fn txn(world: &World, operations: &[(&str, String, &str)]) -> Vec<serde_json::Value> {
    let encode = |(verb, key, fields): &(&str, String, &str)| {
        format!("{{'KV':{{{fields}'Verb':'{verb}','Key':'{key}'}}}}")
    };
    let list: Vec<_> = operations.iter().map(encode).collect();
    let answer = call(world, &format!("PUT txn [{}]", list.join(",")));
    let answer: serde_json::Value = serde_json::from_str(&answer).unwrap();
    answer["Results"].as_array().unwrap().iter().map(|result| result["KV"].clone()).collect()
}

#[test]
fn get_or_empty_returns_a_missing_key_without_a_value() {
    let world = &World::new(Limits::default());
    let get = || ("get-or-empty", "a".to_owned(), "");
    let missing = serde_json::json!({
        "LockIndex": 0, "Key": "a", "Flags": 0, "Value": null, "CreateIndex": 0, "ModifyIndex": 0,
    });
    // Vault sends this to learn whether it may use transactions.
    assert_eq!(txn(world, &vec![get(); 128]), vec![missing.clone(); 128]);
    let results = txn(world, &[get(), ("set", "a".to_owned(), r"'Value':'/wCA\nQQ==',"), get()]);
    assert_eq!(results[0], missing);
    assert_eq!(results[2]["Value"], "/wCAQQ==");
    assert_eq!(txn(world, &[get()])[0], results[2]);
}

#[test]
fn large_transactions_fit_the_limits_of_the_keyspace() {
    let world = &World::new(Limits::default());
    let each = |verb, count, fields| -> Vec<_> {
        (0..count).map(|number| (verb, format!("t/{number:03}"), fields)).collect()
    };
    let session = format!("'Session':'{}',", call(world, "PUT session/create"));
    let delete_tree = [("delete-tree", "t/".to_owned(), "")];
    let mut partly_unchanged = each("set", 128, "");
    partly_unchanged[0].2 = "'Flags':1,";
    for (operations, keys) in [
        (each("set", 128, ""), 128),
        (partly_unchanged, 128),
        ([each("get-or-empty", 64, ""), each("delete", 64, "")].concat(), 64),
        ([&delete_tree[..], &each("set", 125, "")].concat(), 125),
        (each("lock", 63, &session), 125),
        (each("unlock", 63, &session), 125),
    ] {
        let before = world.revision();
        txn(world, &operations);
        assert_eq!(world.revision(), before + 1);
        assert_eq!(world.stored(Span::prefix(layout::KV)).len(), keys);
    }
}
