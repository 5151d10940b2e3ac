//! The calls and bytes of each client in each minute, for rankings. A client is a user at an IP address in a keyspace.
//!
//! The figures are exact until a minute has too many clients. It then keeps those with the largest *share* of the calls, the
//! written bytes or the read bytes, of the node or of their keyspace. So a ranking can lack small clients, but no large one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use catalog::KeyspaceId;
use net::Remote;
use proto::quorate::v1::{self as pb, ClientOrder, Traffic};

use super::{Requester, Scope};

const SLOT_S: u64 = 60;
/// The maximum number of clients in the current slot, and in an older one.
const CURRENT_CLIENTS_MAX: usize = 2048;
const OLD_CLIENTS_MAX: usize = 256;

const MEASURES: [ClientOrder; 3] =
    [ClientOrder::ByCalls, ClientOrder::ByWritten, ClientOrder::ByRead];

/// Identifies a client in a ranking.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientKey {
    keyspace: KeyspaceId,
    keyspace_name: Arc<str>,
    user: Arc<str>,
    /// `None` for a unix socket.
    address: Option<IpAddr>,
}

struct Slot {
    start_s: u64,
    clients: BTreeMap<ClientKey, Traffic>,
}

pub(super) struct Ledger {
    slots: VecDeque<Slot>,
    retention_s: u64,
}

impl Ledger {
    pub(super) fn new(retention: Duration) -> Self {
        Self { slots: VecDeque::new(), retention_s: retention.as_secs().max(SLOT_S) }
    }

    pub(super) fn add(&mut self, time_s: u64, requester: &Requester, traffic: Traffic) {
        let start_s = time_s / SLOT_S * SLOT_S;
        // Another thread may just have begun the next slot.
        let is_current = |slot: &Slot| slot.start_s == start_s || slot.start_s == start_s + SLOT_S;
        if !self.slots.back().is_some_and(is_current) {
            let kept = start_s.saturating_sub(self.retention_s)..start_s;
            self.slots.retain(|slot| kept.contains(&slot.start_s));
            if let Some(previous) = self.slots.back_mut() {
                previous.shrink_to(OLD_CLIENTS_MAX);
            }
            self.slots.push_back(Slot { start_s, clients: BTreeMap::new() });
        }
        let slot = self.slots.back_mut().expect("the slot exists");
        if slot.clients.len() >= CURRENT_CLIENTS_MAX {
            slot.shrink_to(CURRENT_CLIENTS_MAX / 2);
        }
        let client = ClientKey {
            keyspace: requester.keyspace,
            keyspace_name: Arc::clone(&requester.keyspace_name),
            user: Arc::clone(&requester.user),
            address: match requester.peer {
                Remote::Tcp(address) => Some(address.ip()),
                Remote::Unix => None,
            },
        };
        add_to(slot.clients.entry(client).or_default(), traffic);
    }

    /// The entries of all slots that end after `start_s`. The caller can [`rank`] them without holding a lock.
    pub(super) fn since(&self, scope: Scope, start_s: u64) -> Vec<(ClientKey, Traffic)> {
        let slots = self.slots.iter().filter(|slot| slot.start_s + SLOT_S > start_s);
        let entries = slots.flat_map(|slot| &slot.clients);
        let entries = entries.filter(|(client, _)| scope.includes(client.keyspace));
        entries.map(|(client, traffic)| (client.clone(), *traffic)).collect()
    }
}

impl Slot {
    fn shrink_to(&mut self, count: usize) {
        if self.clients.len() <= count {
            return;
        }
        let mut of_node = Traffic::default();
        let mut of_keyspaces = BTreeMap::<KeyspaceId, Traffic>::new();
        for (client, &traffic) in &self.clients {
            add_to(&mut of_node, traffic);
            add_to(of_keyspaces.entry(client.keyspace).or_default(), traffic);
        }
        // Divide by the number of keyspaces, so that the shares within keyspaces have the same total weight as the shares of the node.
        let keyspaces = of_keyspaces.len() as f64;
        let mut weighed = Vec::new();
        for (client, traffic) in std::mem::take(&mut self.clients) {
            let in_keyspace = share(traffic, of_keyspaces[&client.keyspace]);
            weighed.push((share(traffic, of_node) + in_keyspace / keyspaces, client, traffic));
        }
        weighed.sort_by(|one, other| other.0.total_cmp(&one.0));
        weighed.truncate(count);
        self.clients.extend(weighed.into_iter().map(|(_, client, traffic)| (client, traffic)));
    }
}

/// The largest share that `part` has of any measure.
fn share(part: Traffic, all: Traffic) -> f64 {
    let of_measure = |order| amount(part, order) as f64 / amount(all, order).max(1) as f64;
    MEASURES.map(of_measure).into_iter().fold(0.0, f64::max)
}

fn add_to(sum: &mut Traffic, more: Traffic) {
    sum.calls = sum.calls.saturating_add(more.calls);
    sum.written_bytes = sum.written_bytes.saturating_add(more.written_bytes);
    sum.read_bytes = sum.read_bytes.saturating_add(more.read_bytes);
}

/// The number by which a ranking is sorted.
pub(super) fn amount(traffic: Traffic, order: ClientOrder) -> u64 {
    match order {
        ClientOrder::ByWritten => traffic.written_bytes,
        ClientOrder::ByRead => traffic.read_bytes,
        _ => traffic.calls,
    }
}

/// Adds the entries of equal clients, and returns the `limit` largest sums.
fn largest<K: Ord>(
    entries: impl IntoIterator<Item = (K, Traffic)>,
    order: ClientOrder,
    limit: usize,
) -> impl Iterator<Item = (K, Traffic)> {
    let mut sums = BTreeMap::new();
    for (client, traffic) in entries {
        add_to(sums.entry(client).or_default(), traffic);
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|&(_, traffic)| Reverse((amount(traffic, order), traffic.calls)));
    sums.into_iter().take(limit)
}

/// The ranking of one node.
pub fn rank(
    entries: Vec<(ClientKey, Traffic)>,
    order: ClientOrder,
    limit: usize,
) -> Vec<pb::RankedClient> {
    let describe = |(client, traffic): (ClientKey, Traffic)| {
        let requester = pb::Requester {
            keyspace: client.keyspace_name.to_string(),
            user: client.user.to_string(),
            address: client.address.map_or_else(|| Remote::Unix.to_string(), |ip| ip.to_string()),
        };
        pb::RankedClient { requester: Some(requester), traffic: Some(traffic) }
    };
    largest(entries, order, limit).map(describe).collect()
}

/// Combines the rankings of several nodes.
pub fn merge(
    rankings: Vec<pb::RankedClient>,
    order: ClientOrder,
    limit: usize,
) -> Vec<pb::RankedClient> {
    let entries = rankings.into_iter().map(|one| {
        let pb::Requester { keyspace, user, address } = one.requester.unwrap_or_default();
        ((keyspace, user, address), one.traffic.unwrap_or_default())
    });
    let describe = |((keyspace, user, address), traffic)| pb::RankedClient {
        requester: Some(pb::Requester { keyspace, user, address }),
        traffic: Some(traffic),
    };
    largest(entries, order, limit).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn traffic(calls: u64, written_bytes: u64) -> Traffic {
        Traffic { calls, written_bytes, read_bytes: 0 }
    }

    fn first(ledger: &Ledger, keyspace: u64, start_s: u64, order: ClientOrder) -> (String, u64) {
        let entries = ledger.since(Scope::Only(KeyspaceId(keyspace)), start_s);
        let first = rank(entries, order, 1).remove(0);
        (first.requester.unwrap().user, amount(first.traffic.unwrap(), order))
    }

    #[test]
    fn a_crowd_displaces_neither_a_large_writer_nor_another_keyspace() {
        let mut ledger = Ledger::new(Duration::from_secs(3 * SLOT_S));
        for time_s in (0..6).map(|slot| slot * SLOT_S) {
            ledger.add(time_s, &Requester::of_test(1, "writer"), traffic(1, 1 << 30));
            ledger.add(time_s, &Requester::of_test(2, "quiet"), traffic(1, 1));
            for number in 0..5000 {
                ledger.add(time_s, &Requester::of_test(1, &format!("u{number}")), traffic(50, 50));
            }
        }
        assert!(ledger.since(Scope::All, 0).len() <= CURRENT_CLIENTS_MAX + 3 * OLD_CLIENTS_MAX);
        assert_eq!(first(&ledger, 1, 0, ClientOrder::ByWritten), ("writer".into(), 4 << 30));
        assert_eq!(first(&ledger, 2, 4 * SLOT_S + 1, ClientOrder::ByCalls), ("quiet".into(), 2));
    }
}
