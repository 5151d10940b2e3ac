//! Builds and sends DNS queries for services.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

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
        flags: 0,
    });
    Ok(packet.build_bytes_vec()?)
}

/// Sends a query from the address `source`, and returns the reply. The socket is connected, so it ignores a reply from another address.
pub fn ask_over_udp(
    source: &str,
    server: SocketAddr,
    query: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>> {
    let socket = UdpSocket::bind((source, 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.send(query)?;
    let mut reply = vec![0; 65_536];
    let len = socket.recv(&mut reply)?;
    reply.truncate(len);
    Ok(reply)
}
