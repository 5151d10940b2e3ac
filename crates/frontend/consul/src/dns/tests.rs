//! The responder. An end-to-end test compares its answers with those of Consul.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use serde_json::json;
use simple_dns::TYPE::{A, AAAA, NS, SOA, SRV, TXT};
use simple_dns::rdata::RData;
use simple_dns::{Packet, RCODE, ResourceRecord, TYPE};

use super::fixture::{Fixture, query};
use super::message::Transport::{Tcp, Udp, UdpOverBudget};

fn text(record: &ResourceRecord<'_>) -> String {
    match &record.rdata {
        RData::A(data) => Ipv4Addr::from(data.address).to_string(),
        RData::AAAA(data) => Ipv6Addr::from(data.address).to_string(),
        RData::CNAME(data) => data.0.to_string(),
        RData::SRV(data) => format!("{}:{}*{}", data.target, data.port, data.weight),
        other => format!("{:?}", other.type_code()),
    }
}

/// The answers and the additional records over plain UDP, or else the code.
fn ask(fixture: &mut Fixture, name: &str, kind: TYPE) -> String {
    let reply = fixture.send(&query(name, kind, None), Udp).unwrap();
    let packet = Packet::parse(&reply.bytes).unwrap();
    assert_eq!(packet.questions[0].qname.to_string(), name);
    if packet.answers.is_empty() {
        let is_absent = matches!(packet.rcode(), RCODE::NoError | RCODE::NameError);
        assert_eq!(packet.name_servers.len(), usize::from(is_absent));
        return format!("{:?}", packet.rcode());
    }
    packet.answers.iter().chain(&packet.additional_records).map(text).collect::<Vec<_>>().join(" ")
}

fn with_instances(count: u16) -> Fixture {
    let fixture = Fixture::new();
    for port in 0..count {
        fixture.add("Web", &format!("10.1.{}.{}", port / 256, port % 256), port);
    }
    fixture
}

#[test]
fn each_form_of_name_has_its_records() {
    let mut fixture = with_instances(1);
    for (name, kind, expected) in [
        ("wEb.SerVice.DC.Consul", A, "10.1.0.0"),
        ("v1.web.service.consul", A, "10.1.0.0"),
        ("a.b.web.service.consul", A, "10.1.0.0"),
        ("_web._v1.dc.consul", A, "10.1.0.0"),
        ("_web._tcp.service.consul", SRV, "0a010000.addr.dc.consul:0*1 10.1.0.0"),
        ("0a010000.addr.dc.consul", A, "10.1.0.0"),
        ("fd000000000000000000000000000001.addr.consul", AAAA, "fd00::1"),
        ("10.0.0.1.node.consul", A, "10.0.0.1"),
        ("consul", SOA, "SOA"),
        ("consul", NS, "NS 127.0.0.1"),
        ("ns.consul", A, "127.0.0.1"),
        ("web.service.consul", AAAA, "NoError"),
        ("v2.web.service.consul", TXT, "NameError"),
        ("10.0.0.2.node.consul", A, "NameError"),
        ("+a010000.addr.consul", A, "NameError"),
        ("web.service.other.consul", A, "NameError"),
        ("web.service.loading.consul", A, "ServerFailure"),
        ("web.service.notconsul", A, "Refused"),
    ] {
        assert_eq!(ask(&mut fixture, name, kind), expected, "{name}");
    }
}

#[test]
fn the_parents_of_a_name_exist() {
    let mut fixture = with_instances(1);
    for mut name in [
        "_web._tcp.service.dc.consul",
        "_web._v1.consul",
        "10.0.0.1.node.consul",
        "0a010000.addr.dc.consul",
    ] {
        while let Some((_, parent)) = name.split_once('.') {
            assert_eq!(ask(&mut fixture, parent, A), "NoError", "{parent}");
            name = parent;
        }
    }
}

#[test]
fn a_check_of_the_node_changes_the_weight_and_removes_the_instance() {
    let mut fixture = Fixture::new();
    let service =
        json!({"ID": "1", "Name": "db", "Port": 1, "Weights": {"Passing": 7, "Warning": 3}});
    fixture.store(&json!({"Node": {"Name": "n"}, "Service": service}));
    for (status, expected) in
        [("passing", "host:1*7"), ("critical", "NameError"), ("warning", "host:1*3")]
    {
        fixture.store(&json!({"Node": {"Name": "n", "Address": "host"}, "Checks": [{"ID": "c", "Status": status}]}));
        fixture.now += Duration::from_millis(1);
        assert_eq!(ask(&mut fixture, "db.service.consul", SRV), expected);
    }
}

#[test]
fn aliases_are_followed_within_the_domain_and_invalid_ones_are_left_out() {
    let mut fixture = with_instances(1);
    for (name, address, expected) in [
        ("a", "DB.example.com.", "db.example.com"),
        ("b", "web.service.consul", "web.service.consul 10.1.0.0"),
        ("c", "c.service.consul", "c.service.consul"),
        ("d", &"x".repeat(64), "NameError"),
        ("web", "db.example.com", "10.1.0.0"),
    ] {
        fixture.add(name, address, 1);
        fixture.now += Duration::from_millis(1);
        assert_eq!(ask(&mut fixture, &format!("{name}.service.consul"), A), expected);
    }
}

#[test]
fn an_address_with_several_ports_appears_once() {
    let mut fixture = with_instances(1);
    fixture.add("web", "10.1.0.0", 1);
    assert_eq!(ask(&mut fixture, "web.service.consul", A), "10.1.0.0");
    assert_eq!(ask(&mut fixture, "web.service.consul", SRV).split(' ').count(), 3);
}

#[test]
fn plain_udp_gets_any_three_instances_in_any_order() {
    let mut fixture = with_instances(4);
    let seen: BTreeSet<_> = (0..300).map(|_| ask(&mut fixture, "web.service.consul", A)).collect();
    assert_eq!(seen.len(), 4 * 3 * 2);
    assert!(seen.iter().all(|answer| answer.split(' ').count() == 3));
}

#[test]
fn a_large_service_fills_the_allowed_size() {
    let mut fixture = with_instances(1100);
    for (transport, edns_bytes, bytes_max) in
        [(Udp, 0, 512), (Udp, 1232, 1232), (Udp, 65_000, 8192), (Tcp, 512, 65_535)]
    {
        let reply =
            fixture.send(&query("web.service.consul", SRV, Some(edns_bytes)), transport).unwrap();
        assert!(
            (bytes_max * 4 / 5..=bytes_max).contains(&reply.bytes.len()),
            "{}",
            reply.bytes.len()
        );
        let packet = Packet::parse(&reply.bytes).unwrap();
        assert_eq!(packet.answers.len(), packet.additional_records.len());
        assert!(packet.opt().is_some() && !reply.is_truncated);
    }
}

#[test]
fn a_large_service_is_not_rebuilt_for_each_change() {
    let mut fixture = with_instances(200);
    assert_eq!(ask(&mut fixture, "web.service.consul", AAAA), "NoError");
    fixture.add("web", "fd00::1", 0);
    for (now_ms, expected) in [(1, "NoError"), (10, "fd00::1")] {
        fixture.now = Duration::from_millis(now_ms);
        assert_eq!(ask(&mut fixture, "web.service.consul", AAAA), expected);
    }
}

#[test]
fn a_new_keyspace_with_the_same_name_and_index_has_its_own_instances() {
    let mut fixture = with_instances(1);
    assert_eq!(ask(&mut fixture, "web.service.consul", A), "10.1.0.0");
    fixture.responder.zones = Fixture::new().responder.zones;
    fixture.add("web", "10.2.0.0", 0);
    assert_eq!(ask(&mut fixture, "web.service.consul", A), "10.2.0.0");
}

#[test]
fn an_unknown_type_has_no_records() {
    let query = query("web.service.consul", TYPE::Unknown(999), None);
    let reply = with_instances(1).send(&query, Udp).unwrap();
    assert_eq!(reply.code, RCODE::NoError);
    assert!(reply.bytes[12..].starts_with(&query[12..]));
}

#[test]
fn each_other_operation_is_refused_with_its_own_code() {
    let mut fixture = Fixture::new();
    for operation in 1..16 {
        let mut bytes = query("web.service.consul", A, None);
        bytes[2] |= operation << 3;
        let reply = fixture.send(&bytes, Udp).expect("a reply");
        assert_eq!((reply.code, reply.bytes[2] >> 3 & 15), (RCODE::NotImplemented, operation));
    }
}

#[test]
fn responses_and_invalid_or_excess_queries_are_not_amplified() {
    let mut fixture = with_instances(10);
    let query = query("web.service.consul", SRV, Some(4096));
    let reply = fixture.send(&query, UdpOverBudget).unwrap();
    assert!(reply.is_truncated && reply.bytes.len() == query.len());
    assert!(fixture.send(&reply.bytes, Udp).is_none());
    for len in 0..query.len() {
        let reply = fixture.send(&query[..len], Udp).map(|reply| (reply.code, reply.bytes.len()));
        assert_eq!(reply, (len >= 12).then_some((RCODE::FormatError, 12)));
    }
}

#[test]
fn the_flag_tc_marks_exactly_the_incomplete_replies_if_that_is_wanted() {
    for (instances, kind, edns_bytes, transport, lacks_some) in [
        (3, A, None, Udp, false),
        (4, A, None, Udp, true),
        (40, A, Some(1232), Udp, false),
        (40, SRV, Some(1232), Udp, true),
        (100, A, Some(1232), Udp, true),
        (2000, A, None, Tcp, false),
    ] {
        let mut fixture = with_instances(instances);
        for truncates in [false, true] {
            fixture.responder.truncates = truncates;
            let reply = fixture.send(&query("web.service.consul", kind, edns_bytes), transport);
            assert_eq!(
                reply.unwrap().is_truncated,
                truncates && lacks_some,
                "{instances} {kind:?}"
            );
        }
    }
}
