//! Turns a query into a reply, without I/O or a clock.

use std::cell::Ref;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use discovery::{Limits, State};
use random::SplitMix64;
use simple_dns::{CLASS, QCLASS, QTYPE, RCODE, TYPE};

use super::message::{Query, Records, Reply, Transport};
use super::names::{self, Subject};
use super::roster::{Host, RecordKind, Rosters};

/// The length of a chain of aliases that a reply follows. Aliases may form a cycle.
const ALIASES_MAX: usize = 3;

/// The owner of a state. It never replaces the state by another one.
pub(super) trait ZoneData {
    fn state(&self) -> Ref<'_, State>;
}

/// A published keyspace.
#[derive(Clone)]
pub(super) struct Zone {
    pub(super) name: Rc<str>,
    pub(super) data: Rc<dyn ZoneData>,
}

/// The published keyspaces.
pub(super) trait Zones {
    /// The keyspace with this name, or the default one. The error is the code of the reply.
    fn find(&self, datacenter: Option<&str>) -> Result<Zone, RCODE>;
}

/// The circumstances of a query.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub(super) now: Duration,
    pub(super) transport: Transport,
    /// The address to which the client has sent it.
    pub(super) local: IpAddr,
}

pub(super) struct Responder<Z> {
    pub(super) zones: Z,
    rosters: Rosters,
    random: SplitMix64,
    udp_bytes_max: usize,
    /// See [`ConsulConfig::truncates_dns`](crate::ConsulConfig::truncates_dns).
    pub(super) truncates: bool,
}

impl<Z: Zones> Responder<Z> {
    pub(super) fn new(zones: Z, limits: &Limits, truncates: bool, seed: u64) -> Self {
        Self {
            zones,
            rosters: Rosters::new(limits.dns_cache_bytes),
            random: SplitMix64::new(seed),
            udp_bytes_max: limits.dns_udp_bytes_max,
            truncates,
        }
    }

    /// The reply to any bytes, unless they must be ignored.
    pub(super) fn respond(&mut self, bytes: &[u8], arrival: Arrival) -> Option<Reply> {
        let query = match Query::parse(bytes, arrival.transport, self.udp_bytes_max) {
            Ok(query) => query,
            Err(reply) => return reply,
        };
        if arrival.transport == Transport::UdpOverBudget {
            // The question grows if the client has compressed its name.
            return Some(query.truncated()).filter(|reply| reply.bytes.len() <= bytes.len());
        }
        Some(match self.resolve(&query, arrival) {
            Ok(records) => {
                query.answer(&records, self.truncates && arrival.transport == Transport::Udp)
            }
            Err(code) => query.failure(code),
        })
    }

    /// Follows aliases within the domain, because stub resolvers do not.
    fn resolve(&mut self, query: &Query<'_>, arrival: Arrival) -> Result<Records, RCODE> {
        let question = &query.question;
        if question.qclass != QCLASS::CLASS(CLASS::IN)
            || matches!(question.qtype, QTYPE::AXFR | QTYPE::IXFR)
        {
            return Err(RCODE::Refused);
        }
        let records = self.look_up(&names::lower_case(&question.qname), query, arrival)?;
        let Records::Hosts(mut hosts) = records else { return Ok(records) };
        while let Some(Host::Alias(alias)) = hosts.last()
            && hosts.len() <= ALIASES_MAX
            && let Ok(Records::Hosts(next)) = self.look_up(alias, query, arrival)
            && !next.iter().any(|host| hosts.contains(host))
        {
            hosts.extend(next);
        }
        Ok(Records::Hosts(hosts))
    }

    fn look_up(
        &mut self,
        name: &str,
        query: &Query<'_>,
        arrival: Arrival,
    ) -> Result<Records, RCODE> {
        let qtype = query.question.qtype;
        let host = match Subject::of(name) {
            Subject::Foreign => return Err(RCODE::Refused),
            Subject::Invalid => return Err(RCODE::NameError),
            Subject::Apex if qtype == TYPE::SOA.into() => return Ok(Records::Soa),
            Subject::Apex if qtype == TYPE::NS.into() => return Ok(Records::Ns(arrival.local)),
            Subject::Apex | Subject::Parent => None,
            Subject::Server => Some(Host::Address(arrival.local)),
            Subject::Address(address) => Some(Host::Address(address)),
            Subject::Node { datacenter, name } => {
                match self.zones.find(datacenter)?.data.state().directory().node(name) {
                    Some(record) => Host::parse(&record.node.address),
                    None if names::is_end_of_address(name) => None,
                    None => return Err(RCODE::NameError),
                }
            }
            Subject::Service { datacenter, name, tag } => {
                let zone = self.zones.find(datacenter)?;
                return self.look_up_service(arrival.now, zone, name, tag, query);
            }
        };
        let host = host.filter(|host| kinds(qtype).contains(&host.kind()));
        Ok(host.map_or(Records::None, |host| Records::Hosts(vec![host])))
    }

    fn look_up_service(
        &mut self,
        now: Duration,
        zone: Zone,
        name: &str,
        tag: &str,
        query: &Query<'_>,
    ) -> Result<Records, RCODE> {
        let roster = self.rosters.get(now, &zone, name).ok_or(RCODE::NameError)?;
        for &kind in kinds(query.question.qtype) {
            let targets = roster.sample(tag, kind, query.records_wanted(kind), &mut self.random);
            if targets.is_empty() {
                continue;
            }
            if kind == RecordKind::Srv {
                return Ok(Records::Targets { datacenter: zone.name, targets });
            }
            return Ok(Records::Hosts(targets.into_iter().map(|target| target.host).collect()));
        }
        // Each healthy instance has an SRV record.
        if roster.sample(tag, RecordKind::Srv, 1, &mut self.random).is_empty() {
            return Err(RCODE::NameError);
        }
        Ok(Records::None)
    }
}

/// The kinds of records that can answer a question. A reply has the first kind that exists, also for ANY (RFC 8482 §4.1).
fn kinds(qtype: QTYPE) -> &'static [RecordKind] {
    use RecordKind::{A, Aaaa, Cname, Srv};
    match qtype {
        QTYPE::TYPE(TYPE::A) => &[A, Cname],
        QTYPE::TYPE(TYPE::AAAA) => &[Aaaa, Cname],
        QTYPE::TYPE(TYPE::CNAME) => &[Cname],
        QTYPE::TYPE(TYPE::SRV) => &[Srv],
        QTYPE::ANY => &[A, Aaaa, Cname],
        _ => &[],
    }
}
