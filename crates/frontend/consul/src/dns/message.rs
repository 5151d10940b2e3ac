//! Parses queries, and encodes replies within their size.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::Rc;

use simple_dns::rdata::{CNAME, NS, OPT, RData, SOA, SRV};
use simple_dns::{
    CLASS, Name, OPCODE, Packet, PacketFlag, Question, RCODE, ResourceRecord, header_buffer,
};

use super::names::{self, DOMAIN, SERVER};
use super::roster::{Host, RecordKind, Target};

/// The size of a message without EDNS (RFC 1035 §4.2.1). Queries need no more, also with padding (RFC 8467).
pub(super) const PLAIN_BYTES_MAX: u16 = 512;
const HEADER_BYTES: usize = 12;

/// Consul's number of answers over UDP without EDNS.
const PLAIN_ANSWERS_MAX: usize = 3;

/// The most answers in a reply. This bounds the time to build one.
const ANSWERS_MAX: usize = 1024;

/// How a query has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Tcp,
    Udp,
    /// UDP from a network that has used up its budget. The reply must not be larger than the query.
    UdpOverBudget,
}

/// An encoded reply.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) bytes: Vec<u8>,
    pub(super) code: RCODE,
    pub(super) is_truncated: bool,
}

/// The records for a question.
#[derive(Debug)]
pub(super) enum Records {
    /// The name exists, but not with this type.
    None,
    Soa,
    /// With the address of the server.
    Ns(IpAddr),
    /// Any number of aliases, each of which is the owner of the following records, and then addresses.
    Hosts(Vec<Host>),
    Targets {
        datacenter: Rc<str>,
        targets: Vec<Target>,
    },
}

/// A standard query with one question.
#[derive(Debug)]
pub(super) struct Query<'a> {
    pub(super) question: Question<'a>,
    /// The header of the reply, with EDNS if the query has it.
    header: Packet<'static>,
    bytes_max: usize,
    answers_max: usize,
}

impl<'a> Query<'a> {
    /// Parses a query. For an invalid message, the error contains the reply. A message that is itself a response gets no reply, so that two
    /// servers cannot answer each other forever.
    pub(super) fn parse(
        bytes: &'a [u8],
        transport: Transport,
        udp_bytes_max: usize,
    ) -> Result<Self, Option<Reply>> {
        if bytes.len() < HEADER_BYTES
            || header_buffer::has_flags_unchecked(bytes, PacketFlag::RESPONSE)
        {
            return Err(None);
        }
        let mut header = Packet::new_reply(header_buffer::id_unchecked(bytes));
        *header.opcode_mut() = header_buffer::opcode_unchecked(bytes);
        for flag in [PacketFlag::RECURSION_DESIRED, PacketFlag::CHECKING_DISABLED] {
            if header_buffer::has_flags_unchecked(bytes, flag) {
                header.set_flags(flag);
            }
        }
        if header.opcode() != OPCODE::StandardQuery {
            return Err(Some(encode(header, RCODE::NotImplemented)));
        }
        let Some((question, edns_bytes)) = parse_question(bytes) else {
            return Err(Some(encode(header, RCODE::FormatError)));
        };
        if edns_bytes.is_some() {
            *header.opt_mut() = Some(OPT {
                opt_codes: Vec::new(),
                udp_packet_size: PLAIN_BYTES_MAX,
                version: 0,
                flags: 0,
            });
        }
        let plain = usize::from(PLAIN_BYTES_MAX);
        let (bytes_max, answers_max) = match (transport, edns_bytes) {
            (Transport::Tcp, _) => (u16::MAX.into(), ANSWERS_MAX),
            (_, Some(wanted)) => (udp_bytes_max.min(wanted.into()).max(plain), ANSWERS_MAX),
            (_, None) => (plain, PLAIN_ANSWERS_MAX),
        };
        Ok(Self { question, header, bytes_max, answers_max })
    }

    /// The number of records that would fit if each had the least size of its kind, and one more, which shows that the answer lacks some.
    pub(super) fn records_wanted(&self, kind: RecordKind) -> usize {
        let least_bytes = match kind {
            RecordKind::A => 16,
            RecordKind::Aaaa => 28,
            RecordKind::Srv => 21,
            // A name has at most one alias (RFC 2181 §10.1).
            RecordKind::Cname => return 1,
        };
        self.answers_max.min(self.bytes_max / least_bytes) + 1
    }

    /// The reply that tells the client to use TCP.
    pub(super) fn truncated(&self) -> Reply {
        let mut packet = self.empty();
        packet.set_flags(PacketFlag::TRUNCATION);
        encode(packet, RCODE::NoError)
    }

    pub(super) fn failure(&self, code: RCODE) -> Reply {
        if code == RCODE::NameError {
            return encode(self.with(&Records::None, 0), code);
        }
        encode(self.empty(), code)
    }

    /// Leaves out the records that do not fit. The rest is a valid answer, which has the flag TC only with `marks_omissions`.
    pub(super) fn answer(&self, records: &Records, marks_omissions: bool) -> Reply {
        let (aliases, all) = match records {
            Records::Hosts(hosts) => {
                (hosts.iter().filter(|host| host.kind() == RecordKind::Cname).count(), hosts.len())
            }
            Records::Targets { targets, .. } => (0, targets.len()),
            Records::None | Records::Soa | Records::Ns(_) => (0, 0),
        };
        let mut count = aliases + self.answers_max;
        while count > 0 {
            let mut packet = self.with(records, count);
            count = count.min(packet.answers.len());
            if marks_omissions && count < all {
                packet.set_flags(PacketFlag::TRUNCATION);
            }
            let reply = encode(packet, RCODE::NoError);
            if reply.bytes.len() <= self.bytes_max {
                return reply;
            }
            count = count * self.bytes_max / reply.bytes.len();
        }
        self.truncated()
    }

    fn empty(&self) -> Packet<'_> {
        let mut packet = self.header.clone();
        packet.questions.push(self.question.clone());
        packet
    }

    fn with<'r>(&'r self, records: &'r Records, count: usize) -> Packet<'r> {
        let mut packet = self.empty();
        packet.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
        let mut owner = self.question.qname.clone();
        match records {
            // Without the SOA record, a resolver would choose for how long it remembers the absence (RFC 2308).
            Records::None => packet.name_servers.push(soa()),
            Records::Soa => packet.answers.push(soa()),
            Records::Ns(address) => {
                let server = Name::new_unchecked(SERVER);
                packet.answers.push(record(owner, RData::NS(NS(server.clone()))));
                packet.additional_records.push(address_record(server, *address));
            }
            Records::Hosts(hosts) => {
                for host in hosts.iter().take(count) {
                    match host {
                        Host::Address(address) => {
                            packet.answers.push(address_record(owner.clone(), *address))
                        }
                        Host::Alias(alias) => {
                            let alias = Name::new_unchecked(alias);
                            packet.answers.push(record(owner, RData::CNAME(CNAME(alias.clone()))));
                            owner = alias;
                        }
                    }
                }
            }
            Records::Targets { datacenter, targets } => {
                let mut added = BTreeSet::new();
                for Target { host, port, weight } in targets.iter().take(count) {
                    let target = match host {
                        Host::Address(address) => names::of_address(*address, datacenter),
                        Host::Alias(alias) => Name::new_unchecked(alias),
                    };
                    if let Host::Address(address) = host
                        && added.insert(address)
                    {
                        packet.additional_records.push(address_record(target.clone(), *address));
                    }
                    let data = SRV { priority: 1, weight: *weight, port: *port, target };
                    packet.answers.push(record(owner.clone(), RData::SRV(data)));
                }
            }
        }
        packet
    }
}

/// Returns the only question, and the size of replies that the client accepts with EDNS.
fn parse_question(bytes: &[u8]) -> Option<(Question<'_>, Option<u16>)> {
    // The counts are checked first, because many compressed names take long to parse.
    if bytes.len() > PLAIN_BYTES_MAX.into()
        || header_buffer::questions_unchecked(bytes) != 1
        || header_buffer::answers_unchecked(bytes) != 0
        || header_buffer::name_servers_unchecked(bytes) != 0
        || header_buffer::additional_records_unchecked(bytes) > 1
    {
        return None;
    }
    let mut packet = Packet::parse(bytes).ok()?;
    Some((packet.questions.pop()?, packet.opt().map(|opt| opt.udp_packet_size)))
}

fn encode(mut packet: Packet<'_>, code: RCODE) -> Reply {
    *packet.rcode_mut() = code;
    let bytes = packet.build_bytes_vec_compressed().expect("writing to memory cannot fail");
    Reply { bytes, code, is_truncated: packet.has_flags(PacketFlag::TRUNCATION) }
}

/// The TTL is 0, so that no cache hides the failure of an instance.
fn record<'a>(owner: Name<'a>, data: RData<'a>) -> ResourceRecord<'a> {
    ResourceRecord::new(owner, CLASS::IN, 0, data)
}

fn address_record(owner: Name<'_>, address: IpAddr) -> ResourceRecord<'_> {
    match address {
        IpAddr::V4(address) => record(owner, RData::A(address.into())),
        IpAddr::V6(address) => record(owner, RData::AAAA(address.into())),
    }
}

/// There are no zone transfers, so only `minimum` has an effect.
fn soa() -> ResourceRecord<'static> {
    let data = SOA {
        mname: Name::new_unchecked(SERVER),
        rname: Name::new_unchecked("hostmaster.consul"),
        serial: 1,
        refresh: 3600,
        retry: 600,
        expire: 86_400,
        minimum: 0,
    };
    record(Name::new_unchecked(DOMAIN), RData::SOA(data))
}
