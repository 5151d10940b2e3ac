//! The order in which connections are closed when memory or file descriptors run out.
//!
//! The next connection to close belongs to the keyspace that uses the most, and within that keyspace to the IP address that uses the most.
//! So a keyspace that uses less than an equal share is never affected, however many connections other keyspaces open.
//!
//! Source: *longest queue drop* (Suter, Lakshman, Stiliadis and Choudhury, INFOCOM 1998, §3).

use std::collections::{BTreeMap, BinaryHeap};

use super::{Address, Owner};

/// One connection, with the amount of memory or file descriptors that it uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder {
    /// Among the connections of one owner, the one with the highest rank is closed first. The highest index breaks ties.
    pub(super) rank: u64,
    pub(super) index: usize,
    pub(super) amount: u64,
}

/// Items with the sum of their amounts. Groups are ordered by this sum.
type Group<T> = (u64, T);

/// Yields the indexes of connections, and assumes that each is closed before the next one is chosen.
pub(super) struct Largest {
    /// The sum of each tenant, and its index in `addresses`.
    tenants: BinaryHeap<Group<usize>>,
    addresses: Vec<BinaryHeap<Group<Vec<Holder>>>>,
}

impl FromIterator<(Owner, Holder)> for Largest {
    fn from_iter<I: IntoIterator<Item = (Owner, Holder)>>(all: I) -> Self {
        let mut tenants = BTreeMap::<u64, BTreeMap<Address, Vec<Holder>>>::new();
        for (Owner { tenant, address }, holder) in all {
            tenants.entry(tenant).or_default().entry(address).or_default().push(holder);
        }
        let group = |mut holders: Vec<Holder>| {
            holders.sort_unstable();
            (holders.iter().map(|holder| holder.amount).sum::<u64>(), holders)
        };
        let addresses: Vec<BinaryHeap<_>> =
            tenants.into_values().map(|all| all.into_values().map(group).collect()).collect();
        let sums = addresses.iter().map(|all| all.iter().map(|(sum, _)| sum).sum());
        Self { tenants: sums.zip(0..).collect(), addresses }
    }
}

impl Iterator for Largest {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        loop {
            let (of_tenant, tenant) = self.tenants.pop()?;
            let addresses = &mut self.addresses[tenant];
            let Some((of_address, mut holders)) = addresses.pop() else { continue };
            let holder = holders.pop().expect("no group is empty");
            if !holders.is_empty() {
                addresses.push((of_address - holder.amount, holders));
            }
            self.tenants.push((of_tenant - holder.amount, tenant));
            return Some(holder.index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_tenant_then_its_largest_address_then_the_highest_rank() {
        // The tenant, the address, the rank and the amount.
        let all = [(1, 1, 0, 5), (2, 1, 1, 2), (2, 1, 0, 4), (2, 2, 0, 3), (3, 1, 0, 0)];
        let holders = all.into_iter().enumerate().map(|(index, (tenant, host, rank, amount))| {
            let address = Some([10, 0, 0, host].into());
            (Owner { tenant, address }, Holder { rank, index, amount })
        });
        assert_eq!(holders.collect::<Largest>().collect::<Vec<_>>(), [1, 2, 0, 3, 4]);
    }
}
