//! Remembers the clients that refuse the certificate of this node, such as an API server that has not loaded a new authority.
//!
//! Such a client is in no list of connections, and its only trace is the alert with which it ends the handshake.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// A client must keep trying for this long, so that one mistyped command is no problem.
const PERSISTS_FOR: Duration = Duration::from_secs(10);
/// A client is forgotten this long after its last attempt. gRPC clients pause for up to 144 s.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(150);
/// The attempts that a client needs, and the number of clients that are remembered.
const ATTEMPTS_MIN: u32 = 4;
const CLIENTS_MAX: usize = 256;

struct Attempts {
    first: Instant,
    last: Instant,
    count: u32,
}

/// The failed handshakes, by the address of the client.
#[derive(Default)]
pub(crate) struct Refusals(BTreeMap<IpAddr, Attempts>);

impl Refusals {
    pub(crate) fn add(&mut self, now: Instant, client: IpAddr) {
        if self.0.len() < CLIENTS_MAX || self.0.contains_key(&client) {
            let attempts =
                self.0.entry(client).or_insert(Attempts { first: now, last: now, count: 0 });
            attempts.last = now;
            attempts.count = attempts.count.saturating_add(1);
        }
    }

    /// The clients that keep refusing.
    pub(crate) fn lasting(&mut self, now: Instant) -> Vec<IpAddr> {
        self.0.retain(|_, attempts| now < attempts.last + FORGOTTEN_AFTER);
        let persists =
            |one: &Attempts| one.count >= ATTEMPTS_MIN && one.last >= one.first + PERSISTS_FOR;
        self.0
            .iter()
            .filter(|(_, attempts)| persists(attempts))
            .map(|(&client, _)| client)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_client_that_keeps_trying_is_reported_until_it_stops() {
        let (start, mut refusals) = (Instant::now(), Refusals::default());
        let at = |second| start + Duration::from_secs(second);
        let [burst, rare, steady] = [1, 2, 3].map(|host| IpAddr::from([127, 0, 0, host]));
        for (client, seconds) in
            [(burst, &[0, 0, 1, 1, 2][..]), (rare, &[0, 12]), (steady, &[0, 1, 4, 12])]
        {
            seconds.iter().for_each(|&second| refusals.add(at(second), client));
        }
        assert_eq!(refusals.lasting(at(100)), [steady]);
        assert!(refusals.lasting(at(200)).is_empty());
    }

    #[test]
    fn many_addresses_take_bounded_memory() {
        let mut refusals = Refusals::default();
        for host in 0..10_000_u32 {
            refusals.add(Instant::now(), IpAddr::from(host.to_be_bytes()));
        }
        assert_eq!(refusals.0.len(), CLIENTS_MAX);
    }
}
