//! Instances of a service come and go. HTTP must show each change at once, and the DNS of each member after some time.
//!
//! Each instance has a new port, which identifies it. Its health check calls the standby, so DNS has it only if the members run checks.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use simple_dns::rdata::RData;
use simple_dns::{Packet, RCODE, TYPE};

use super::progress::{DEREGISTRATIONS, REGISTRATIONS};
use super::site::{CONSUL_PORT, DNS_PORT, HEALTH_PORT, NO_USER, Site};
use crate::blackbox::net::{self, OWN_ADDRESS, Slot};
use crate::consul::{Client, ask_over_udp, query};

/// The number of instances after which each round also deregisters one.
const INSTANCES: usize = 3;
const PACE: Duration = Duration::from_secs(2);
const DNS_TIMEOUT: Duration = Duration::from_secs(2);

type Ports = BTreeSet<u16>;

/// What the client knows about the service.
#[derive(Debug, Default)]
struct Expected {
    /// The instances whose registration was acknowledged, and that were not deregistered.
    registered: Ports,
    /// The instances whose registration has failed. It can still have its effect at any time.
    uncertain: Ports,
}

impl Expected {
    fn check(&self, found: &Ports) -> Result<()> {
        let missing: Vec<_> = self.registered.difference(found).collect();
        ensure!(missing.is_empty(), "the registered instances {missing:?} are missing");
        let extra: Vec<_> = found
            .difference(&self.registered)
            .filter(|port| !self.uncertain.contains(port))
            .collect();
        ensure!(extra.is_empty(), "the deregistered instances {extra:?} are found");
        Ok(())
    }
}

struct Service<'a> {
    site: &'a Site,
    /// Selects the member of the next call.
    turn: usize,
    expected: Expected,
}

/// Each round registers an instance, and deregisters the oldest.
pub fn work(site: &Site) -> Result<()> {
    let mut service = Service { site, turn: 0, expected: Expected::default() };
    for port in (1..=u16::MAX).take_while(|_| !site.is_over()) {
        site.pause(PACE);
        if let Err(error) = service.register(port) {
            site.note(&format!("the instance {port} is uncertain: {error:#}"));
            service.expected.uncertain.insert(port);
            continue;
        }
        service.expected.registered.insert(port);
        let mut gone = 0;
        if service.expected.registered.len() > INSTANCES
            && let Some(oldest) = service.expected.registered.pop_first()
        {
            service.deregister(oldest)?;
            gone += 1;
        }
        service.check()?;
        site.progress.add(REGISTRATIONS, 1);
        site.progress.add(DEREGISTRATIONS, gone);
    }
    Ok(())
}

impl Service<'_> {
    /// Returns a client of the next member.
    fn client(&mut self) -> Result<Client> {
        self.turn += 1;
        let slot = 1 + self.turn % self.site.slots().count();
        let identity = self.site.files.client(Some(NO_USER)).identity.context("no certificate")?;
        let client =
            Client::new(address(slot, CONSUL_PORT)?).with_tls(self.site.files.path("ca.crt"));
        Ok(client.with_identity(identity).with_token("app:secret"))
    }

    fn register(&mut self, port: u16) -> Result<Value> {
        let check = json!({ "HTTP": format!("http://{OWN_ADDRESS}:{HEALTH_PORT}/livez"), "Interval": "2s" });
        let instance =
            json!({ "Name": "web", "ID": format!("web-{port}"), "Port": port, "Check": check });
        self.client()?.write("agent/service/register", instance)
    }

    fn deregister(&mut self, port: u16) -> Result<()> {
        let path = format!("agent/service/deregister/web-{port}");
        self.site.persist(&path, || self.client()?.write(&path, "").map(drop))
    }

    fn check(&mut self) -> Result<()> {
        let site = self.site;
        let instances =
            site.persist("the list of instances", || self.client()?.read("catalog/service/web"))?;
        let port = |instance: &Value| u16::try_from(instance["ServicePort"].as_u64()?).ok();
        let found: Option<Ports> =
            instances.as_array().and_then(|all| all.iter().map(port).collect());
        let found = found.with_context(|| format!("no list of instances: {instances}"))?;
        self.expected.check(&found).context("VIOLATION in a consistent read over HTTP")?;
        for port in found.difference(&self.expected.registered.clone()) {
            self.deregister(*port)?;
        }
        // A new instance is critical until its first check has passed.
        site.pause(PACE);
        for slot in site.slots() {
            site.persist(&format!("DNS at m{slot}"), || self.expected.check(&resolve(slot)?))?;
        }
        Ok(())
    }
}

fn address(slot: Slot, port: u16) -> Result<SocketAddr> {
    Ok(SocketAddr::new(net::address(slot).parse()?, port))
}

/// Returns the ports in the SRV records of a member.
fn resolve(slot: Slot) -> Result<Ports> {
    let query = query("web.service", TYPE::SRV, Some(4_096))?;
    let reply = ask_over_udp(OWN_ADDRESS, address(slot, DNS_PORT)?, &query, DNS_TIMEOUT)?;
    let reply = Packet::parse(&reply)?;
    ensure!(reply.rcode() == RCODE::NoError, "{:?}", reply.rcode());
    let ports = reply.answers.iter().filter_map(|record| match &record.rdata {
        RData::SRV(service) => Some(service.port),
        _ => None,
    });
    Ok(ports.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_uncertain_instance_may_be_found_or_missing() {
        let expected = Expected { registered: [3, 4].into(), uncertain: [2].into() };
        expected.check(&[3, 4].into()).unwrap();
        expected.check(&[2, 3, 4].into()).unwrap();
        assert!(expected.check(&[2, 3].into()).is_err());
        assert!(expected.check(&[1, 3, 4].into()).is_err());
    }
}
