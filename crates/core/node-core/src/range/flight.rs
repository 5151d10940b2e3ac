//! Limits the memory of the requests that were evaluated and not answered yet, for each keyspace and for the node.
//!
//! A request of a few bytes can cause megabytes: an entry with kept values, a response, or the sub-transactions of a transaction over many
//! ranges. Each range limits its own, but a keyspace can have a thousand ranges. So all this memory is *in flight* until the request is
//! answered, and counts here:
//!
//! | in flight | new requests for keys wait |
//! |---|---|
//! | the limit, in one keyspace; if it is split, each shard has an equal part | in this keyspace |
//! | [`NODE_FACTOR`] times the limit, in all keyspaces; each shard has an equal part | in each keyspace with more than a [small part](SPARED_FRACTION) of the limit |
//!
//! An intent of a transaction stays in flight until its other intents are committed. So the subrequests of transactions have room for one
//! largest transaction in addition. Otherwise its first intents could hold back the others for ever.

use crate::ShardCount;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use multiraft::RangeId;

const NODE_FACTOR: usize = 4;
const SPARED_FRACTION: usize = 32;

/// Less memory of a request does not count, because the number of requests is limited.
const COUNTED_BYTES_MIN: usize = 1 << 10;

/// A sum of bytes, to which each [`Charge`] contributes.
#[derive(Default)]
pub(crate) struct Total(Arc<AtomicUsize>);

impl Total {
    pub(super) fn bytes(&self) -> usize {
        self.0.load(Relaxed)
    }

    pub(super) fn charge(&self, bytes: usize) -> Charge {
        self.0.fetch_add(bytes, Relaxed);
        Charge { total: Arc::clone(&self.0), bytes }
    }
}

/// Bytes that count in a [`Total`] until this value is dropped.
pub(crate) struct Charge {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

/// The memory of one request, as it counts for its keyspace and for the node.
#[derive(Default)]
pub(crate) struct InFlightBytes {
    _charges: Option<Box<[Charge; 2]>>,
}

/// The requests that wait for the same condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class {
    /// The first range of their keyspace.
    pub(super) keyspace: RangeId,
    /// Whether they are subrequests of transactions.
    pub(super) are_subrequests: bool,
    pub(super) is_split: bool,
}

/// See the [module](self).
pub(crate) struct Flight {
    bytes_max: usize,
    /// The share of this shard in the limit of a split keyspace.
    split_bytes_max: usize,
    /// The share of this shard in the limit of the node.
    shard_bytes_max: usize,
    transaction_bytes_max: usize,
    node: Total,
    keyspaces: BTreeMap<RangeId, Total>,
    /// The ranges with waiting requests, in the order in which they have begun to wait. No queue is empty.
    waiting: BTreeMap<Class, VecDeque<RangeId>>,
}

impl Flight {
    /// `bytes_max` is the limit for a keyspace.
    pub(crate) fn new(bytes_max: usize, limits: &keyspace::Limits, shards: ShardCount) -> Self {
        // The response, the entries, and the sub-transactions in the coordinator.
        let transaction_bytes_max = limits
            .response_bytes_max
            .saturating_add(limits.write_batch_bytes_max.saturating_mul(4));
        Self {
            bytes_max,
            split_bytes_max: bytes_max.div_ceil(shards.get()),
            shard_bytes_max: bytes_max.saturating_mul(NODE_FACTOR) / shards.get(),
            transaction_bytes_max,
            node: Total::default(),
            keyspaces: BTreeMap::new(),
            waiting: BTreeMap::new(),
        }
    }

    pub(crate) fn charge(&mut self, keyspace: RangeId, bytes: usize) -> InFlightBytes {
        if bytes < COUNTED_BYTES_MIN {
            return InFlightBytes::default();
        }
        let own = self.keyspaces.entry(keyspace).or_default();
        InFlightBytes { _charges: Some(Box::new([own.charge(bytes), self.node.charge(bytes)])) }
    }

    /// Whether a request must wait. If so, [`Flight::next_resumed`] returns its range later.
    pub(super) fn holds_back(&mut self, range: RangeId, class: Class) -> bool {
        if self.has_room(class) {
            return false;
        }
        let queue = self.waiting.entry(class).or_default();
        if !queue.iter().rev().any(|&other| other == range) {
            queue.push_back(range);
        }
        true
    }

    fn has_room(&self, Class { keyspace, are_subrequests, is_split }: Class) -> bool {
        let bytes_max = if is_split { self.split_bytes_max } else { self.bytes_max };
        let own = self.keyspaces.get(&keyspace).map_or(0, Total::bytes);
        let extra = if are_subrequests { self.transaction_bytes_max } else { 0 };
        let node_bytes_max = self.shard_bytes_max.saturating_add(extra);
        let is_spared = own <= bytes_max / SPARED_FRACTION;
        own < bytes_max.saturating_add(extra) && (is_spared || self.node.bytes() < node_bytes_max)
    }

    fn class_with_room(&self) -> Option<Class> {
        self.waiting.keys().copied().find(|&class| self.has_room(class))
    }

    /// Whether [`Flight::next_resumed`] has a result.
    pub(crate) fn can_resume(&self) -> bool {
        self.class_with_room().is_some()
    }

    /// A range whose waiting requests can continue.
    pub(crate) fn next_resumed(&mut self) -> Option<RangeId> {
        let class = self.class_with_room()?;
        let mut queue = self.waiting.remove(&class).expect("the class waits");
        let range = queue.pop_front();
        if !queue.is_empty() {
            self.waiting.insert(class, queue);
        }
        range
    }

    /// Frees the records of the keyspaces that have nothing in flight.
    pub(crate) fn forget_idle(&mut self) {
        self.keyspaces.retain(|_, total| total.bytes() > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 1 << 20;

    fn flight() -> Flight {
        let limits = keyspace::Limits {
            response_bytes_max: LIMIT,
            write_batch_bytes_max: 0,
            ..Default::default()
        };
        Flight::new(LIMIT, &limits, ShardCount::ONE)
    }

    fn requests(keyspace: u64) -> Class {
        Class { keyspace: RangeId(keyspace), are_subrequests: false, is_split: false }
    }

    #[test]
    fn a_split_keyspace_has_a_part_of_its_limit_in_each_shard() {
        let mut flight =
            Flight::new(4 << 20, &keyspace::Limits::default(), ShardCount::new(4).unwrap());
        let _held = flight.charge(RangeId(1), 1 << 20);
        assert!(flight.has_room(requests(1)));
        assert!(!flight.has_room(Class { is_split: true, ..requests(1) }));
    }

    #[test]
    fn the_ranges_of_a_keyspace_share_the_limit_and_continue_in_order() {
        let mut flight = flight();
        let mut charges =
            vec![flight.charge(RangeId(1), LIMIT / 2), flight.charge(RangeId(1), LIMIT / 2)];
        assert!([7, 5, 7].into_iter().all(|range| flight.holds_back(RangeId(range), requests(1))));
        assert!(!flight.holds_back(RangeId(9), requests(2)));
        assert!(!flight.holds_back(RangeId(5), Class { are_subrequests: true, ..requests(1) }));
        assert!(!flight.can_resume());
        charges.pop();
        let resumed: Vec<_> = std::iter::from_fn(|| flight.next_resumed()).collect();
        assert_eq!(resumed, [RangeId(7), RangeId(5)]);
    }

    #[test]
    fn a_full_node_spares_the_keyspaces_with_little_in_flight() {
        let mut flight = flight();
        let mut charges: Vec<_> =
            (1..=8).map(|keyspace| flight.charge(RangeId(keyspace), LIMIT / 2)).collect();
        charges.push(flight.charge(RangeId(9), LIMIT / SPARED_FRACTION));
        assert!(flight.holds_back(RangeId(1), requests(1)));
        assert!(!flight.holds_back(RangeId(9), requests(9)));
        charges.clear();
        flight.forget_idle();
        assert_eq!((flight.next_resumed(), flight.keyspaces.len()), (Some(RangeId(1)), 0));
    }
}
