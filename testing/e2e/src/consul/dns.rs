//! Builds DNS queries for services.

use anyhow::Result;
use simple_dns::rdata::OPT;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE};

/// A query for a name below `consul.`.
pub fn query(name: &str, kind: TYPE, edns_bytes: Option<u16>) -> Result<Vec<u8>> {
    let name = format!("{name}.consul");
    let mut packet = Packet::new_query(7);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(
        Name::new_unchecked(&name),
        kind.into(),
        CLASS::IN.into(),
        false,
    ));
    *packet.opt_mut() = edns_bytes.map(|udp_packet_size| OPT {
        opt_codes: Vec::new(),
        udp_packet_size,
        version: 0,
    });
    Ok(packet.build_bytes_vec()?)
}
