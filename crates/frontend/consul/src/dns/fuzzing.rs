//! The fuzz targets of DNS. The crate `fuzz` explains them.

use simple_dns::{Packet, RCODE, TYPE};

use super::fixture::{Fixture, query};
use super::message::Transport;

/// A query over each transport.
///
/// # Panics
/// If a reply is malformed or too large, or would get a reply itself.
#[must_use]
pub fn dns_query(data: &[u8]) -> bool {
    let mut fixture = Fixture::new();
    let long = vec!["x".repeat(62); 4].join(".");
    for (port, address) in (1..).zip(["", "fd00::1", &long, &long, &long]) {
        fixture.add("web", address, port);
    }
    fixture.add("db", "web.service.consul", 1);
    check_replies(&mut fixture, data).is_some_and(|code| code != RCODE::FormatError)
}

/// Queries for each form of name.
#[must_use]
pub fn dns_query_samples() -> Vec<Vec<u8>> {
    vec![
        query("v1.web.service.dc.consul", TYPE::A, None),
        query("_web._tcp.service.consul", TYPE::SRV, Some(600)),
        query("db.service.consul", TYPE::AAAA, Some(4096)),
        query("10.0.0.1.node.consul", TYPE::Unknown(999), None),
        query("0a000001.addr.dc.consul", TYPE::A, None),
        query("consul", TYPE::NS, None),
    ]
}

/// The address of an instance, which replies then contain.
///
/// # Panics
/// Like [`dns_query`].
#[must_use]
pub fn dns_address(data: &[u8]) -> bool {
    let mut fixture = Fixture::new();
    fixture.add("web", &String::from_utf8_lossy(data), 1);
    let ask = |kind| check_replies(&mut fixture, &query("web.service.consul", kind, None));
    [TYPE::A, TYPE::AAAA, TYPE::SRV].map(ask) == [Some(RCODE::NoError); 3]
}

/// Each form of address.
#[must_use]
pub fn dns_address_samples() -> Vec<Vec<u8>> {
    let long = vec!["x".repeat(62); 4].join(".");
    ["10.0.0.2", "fd00::1", "db.example.com.", "v1.web.service.consul", &long]
        .map(Vec::from)
        .to_vec()
}

fn check_replies(fixture: &mut Fixture, query: &[u8]) -> Option<RCODE> {
    let udp_bytes_max = match Packet::parse(query) {
        Ok(packet) => packet.opt().map_or(512, |opt| opt.udp_packet_size.max(512)).into(),
        Err(_) => 512,
    };
    let mut code = None;
    for (transport, bytes_max) in [
        (Transport::UdpOverBudget, query.len()),
        (Transport::Udp, udp_bytes_max),
        (Transport::Tcp, 65_535),
    ] {
        let Some(reply) = fixture.send(query, transport) else { continue };
        assert!(reply.bytes.len() <= bytes_max, "a reply is too large for {transport:?}");
        assert_eq!(reply.bytes[..2], query[..2], "a reply has the id of its query");
        let parsed = Packet::parse(&reply.bytes);
        assert!(parsed.is_ok(), "{parsed:?}");
        assert!(fixture.send(&reply.bytes, transport).is_none(), "a reply gets no reply");
        code = Some(reply.code);
    }
    code
}
