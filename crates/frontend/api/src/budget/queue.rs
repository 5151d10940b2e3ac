//! Decides which reservation is granted next. It has no locks and no clock.
//!
//! The queue chooses the keyspace that would hold the least memory *after* the grant, and within that keyspace the address that would hold
//! the least (*max-min fairness*). The reservations of one address are granted in order.
//!
//! With only this rule, a client with many slightly smaller reservations would starve a larger one. So reservations age: if a keyspace or
//! an address holds nothing, the bytes granted to others since its last grant are subtracted from the size of its reservation.

use std::collections::{BTreeMap, VecDeque};

use super::{Address, Owner};

/// A reservation that waits.
pub(super) struct Waiting<T> {
    /// Identifies the reservation. Later reservations have higher numbers.
    pub(super) number: u64,
    pub(super) bytes: usize,
    pub(super) value: T,
}

struct Client<T> {
    reserved_bytes: usize,
    /// The value of [`Queue::granted_bytes`] after this client's last grant, or when it joined the queue.
    served_at: usize,
    waiting: VecDeque<Waiting<T>>,
}

struct Keyspace<T> {
    reserved_bytes: usize,
    served_at: usize,
    waiting: usize,
    clients: BTreeMap<Address, Client<T>>,
}

/// The memory that each owner holds and waits for. It contains only owners that hold or wait for memory.
pub(super) struct Queue<T> {
    pub(super) reserved_bytes: usize,
    pub(super) waiting: usize,
    keyspaces: BTreeMap<u64, Keyspace<T>>,
    last_number: u64,
    /// The sum of all reservations so far. It wraps around.
    granted_bytes: usize,
}

impl<T> Queue<T> {
    pub(super) fn new() -> Self {
        Self {
            reserved_bytes: 0,
            waiting: 0,
            keyspaces: BTreeMap::new(),
            last_number: 0,
            granted_bytes: 0,
        }
    }

    /// Returns the bytes that the owner's keyspace has reserved, and the bytes that the owner's address has reserved in that keyspace.
    pub(super) fn held(&self, owner: Owner) -> (usize, usize) {
        self.keyspaces.get(&owner.tenant).map_or((0, 0), |keyspace| {
            let client = keyspace.clients.get(&owner.address);
            (keyspace.reserved_bytes, client.map_or(0, |client| client.reserved_bytes))
        })
    }

    /// The number of reservations for which the keyspace of an owner waits.
    pub(super) fn waiting_of(&self, owner: Owner) -> usize {
        self.keyspaces.get(&owner.tenant).map_or(0, |keyspace| keyspace.waiting)
    }

    /// Changes the entry of an owner, and keeps the sums correct.
    fn change<R>(&mut self, owner: Owner, change: impl FnOnce(&mut Client<T>) -> R) -> R {
        let served_at = self.granted_bytes;
        let empty =
            || Keyspace { reserved_bytes: 0, served_at, waiting: 0, clients: BTreeMap::new() };
        let keyspace = self.keyspaces.entry(owner.tenant).or_insert_with(empty);
        let empty = || Client { reserved_bytes: 0, served_at, waiting: VecDeque::new() };
        let client = keyspace.clients.entry(owner.address).or_insert_with(empty);
        let bytes = client.reserved_bytes;
        let waiting = client.waiting.len();
        let result = change(client);
        if client.reserved_bytes > bytes {
            self.granted_bytes = served_at.wrapping_add(client.reserved_bytes - bytes);
            keyspace.served_at = self.granted_bytes;
            client.served_at = self.granted_bytes;
        }
        keyspace.reserved_bytes = keyspace.reserved_bytes + client.reserved_bytes - bytes;
        keyspace.waiting = keyspace.waiting + client.waiting.len() - waiting;
        self.reserved_bytes = self.reserved_bytes + client.reserved_bytes - bytes;
        self.waiting = self.waiting + client.waiting.len() - waiting;
        if client.reserved_bytes == 0 && client.waiting.is_empty() {
            keyspace.clients.remove(&owner.address);
            if keyspace.clients.is_empty() {
                self.keyspaces.remove(&owner.tenant);
            }
        }
        result
    }

    pub(super) fn reserve(&mut self, owner: Owner, bytes: usize) {
        self.change(owner, |client| client.reserved_bytes += bytes);
    }

    pub(super) fn release(&mut self, owner: Owner, bytes: usize) {
        self.change(owner, |client| client.reserved_bytes -= bytes);
    }

    /// Adds a reservation that waits, and returns its number.
    pub(super) fn push(&mut self, owner: Owner, bytes: usize, value: T) -> u64 {
        self.last_number += 1;
        let number = self.last_number;
        self.change(owner, |client| client.waiting.push_back(Waiting { number, bytes, value }));
        number
    }

    /// Removes a reservation, if it still waits.
    pub(super) fn remove(&mut self, owner: Owner, number: u64) -> Option<Waiting<T>> {
        self.change(owner, |client| {
            let at = client.waiting.binary_search_by_key(&number, |one| one.number).ok()?;
            client.waiting.remove(at)
        })
    }

    /// Returns the rank of a reservation of `bytes`. The lowest rank is granted next. If the owner holds nothing, the rank falls by the
    /// bytes granted to others since `served_at`.
    fn rank(&self, reserved_bytes: usize, served_at: usize, bytes: usize) -> usize {
        match reserved_bytes {
            0 => bytes.saturating_sub(self.granted_bytes.wrapping_sub(served_at)),
            _ => reserved_bytes + bytes,
        }
    }

    /// Whether `owner` may reserve `bytes` more without overtaking a waiting reservation that has priority.
    pub(super) fn is_first(&self, owner: Owner, bytes: usize) -> bool {
        let Some((next, waiting)) = self.next() else { return true };
        let own = self.held(owner);
        let keyspace = &self.keyspaces[&next.tenant];
        if owner.tenant != next.tenant {
            return own.0 + bytes
                < self.rank(keyspace.reserved_bytes, keyspace.served_at, waiting.bytes);
        }
        let client = &keyspace.clients[&next.address];
        owner != next
            && own.1 + bytes < self.rank(client.reserved_bytes, client.served_at, waiting.bytes)
    }

    /// The reservation that must be granted next.
    pub(super) fn next(&self) -> Option<(Owner, &Waiting<T>)> {
        if self.waiting == 0 {
            return None;
        }
        let keyspaces = self.keyspaces.iter().filter(|(_, keyspace)| keyspace.waiting > 0);
        let firsts = keyspaces.filter_map(|(&tenant, keyspace)| {
            let firsts = keyspace.clients.iter().filter_map(|(&address, client)| {
                let first = client.waiting.front()?;
                let rank = self.rank(client.reserved_bytes, client.served_at, first.bytes);
                Some((rank, Owner { tenant, address }, first))
            });
            let (_, owner, first) =
                firsts.min_by_key(|(bytes, _, first)| (*bytes, first.number))?;
            Some((
                self.rank(keyspace.reserved_bytes, keyspace.served_at, first.bytes),
                owner,
                first,
            ))
        });
        let (_, owner, first) = firsts.min_by_key(|(bytes, _, first)| (*bytes, first.number))?;
        Some((owner, first))
    }

    /// Whether `owner` with `bytes` more would hold less than `other` with `other_bytes` more. It compares keyspaces if they
    /// differ, and otherwise addresses.
    pub(super) fn holds_less(
        &self,
        (owner, bytes): (Owner, usize),
        (other, other_bytes): (Owner, usize),
    ) -> bool {
        let own = self.held(owner);
        let others = self.held(other);
        if owner.tenant == other.tenant {
            owner != other && own.1 + bytes < others.1 + other_bytes
        } else {
            own.0 + bytes < others.0 + other_bytes
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_smaller_reservations_of_another_owner_do_not_starve_one() {
        let owner = |tenant, host| Owner { tenant, address: Some([10, 0, 0, host].into()) };
        for modest in [owner(1, 2), owner(2, 1)] {
            let (mut queue, greedy) = (Queue::new(), owner(1, 1));
            for _ in 0..100 {
                queue.push(greedy, 99, ());
            }
            queue.push(modest, 100, ());
            queue.remove(greedy, 1).unwrap();
            queue.reserve(greedy, 99);
            queue.release(greedy, 99);
            assert_eq!(queue.next().unwrap().0, modest);
            assert!(!queue.is_first(greedy, 2));
        }
    }

    #[test]
    fn keyspaces_come_before_addresses() {
        let owner = |tenant, host| Owner { tenant, address: Some([10, 0, 0, host].into()) };
        let mut queue = Queue::new();
        queue.reserve(owner(1, 1), 50);
        queue.reserve(owner(2, 1), 10);
        queue.push(owner(1, 1), 1, "the largest address");
        queue.push(owner(1, 2), 5, "a new address of the largest keyspace");
        queue.push(owner(2, 1), 20, "first of the other keyspace");
        queue.push(owner(2, 1), 1, "second of the other keyspace");
        let mut order = Vec::new();
        while let Some((owner, number)) = queue.next().map(|(owner, next)| (owner, next.number)) {
            let granted = queue.remove(owner, number).unwrap();
            queue.reserve(owner, granted.bytes);
            order.push(granted.number);
        }
        assert_eq!(order, [3, 4, 2, 1]);
        assert_eq!(
            (queue.reserved_bytes, queue.waiting, queue.held(owner(1, 2))),
            (87, 0, (56, 5))
        );
    }
}
