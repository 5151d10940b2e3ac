//! The simulated network between members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft::NodeId;
use random::SplitMix64;

use crate::profile::Profile;

/// The sender and the receiver.
pub(crate) type Link = (NodeId, NodeId);

/// The largest frame that reaches a node behind a narrow network, as behind a tunnel that hides its MTU.
pub(crate) const NARROW_BYTES_MAX: usize = 1_400;

/// The links between members, separately for each direction.
pub(crate) struct Network {
    seed: u64,
    blocked: BTreeSet<Link>,
    /// The node that gets no large frames, and no snapshots.
    narrow: Option<NodeId>,
    /// For each link, its random numbers and the arrival time of its last message.
    links: BTreeMap<Link, (SplitMix64, Duration)>,
    rng: SplitMix64,
}

/// The result of sending a message: its arrival times. It may be lost or duplicated.
pub(crate) struct Fate {
    pub(crate) arrivals: Vec<Duration>,
    /// The time at which a lost message would have arrived.
    pub(crate) due: Duration,
    pub(crate) lost: bool,
    pub(crate) late: bool,
}

impl Network {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            blocked: BTreeSet::new(),
            narrow: None,
            links: BTreeMap::new(),
            rng: SplitMix64::new(seed ^ 0x2e7),
        }
    }

    pub(crate) fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        !self.blocked.contains(&(from, to))
    }

    pub(crate) fn block(&mut self, from: NodeId, to: NodeId) {
        if from != to {
            self.blocked.insert((from, to));
        }
    }

    /// Removes all partitions of one member.
    pub(crate) fn rejoin(&mut self, id: NodeId) {
        self.blocked.retain(|&(from, to)| from != id && to != id);
    }

    pub(crate) fn heal(&mut self) {
        self.blocked.clear();
        self.narrow = None;
    }

    pub(crate) fn narrow(&mut self, id: NodeId) {
        self.narrow = Some(id);
    }

    /// Whether a message of this size can reach a node.
    pub(crate) fn carries(&self, to: NodeId, bytes: usize) -> bool {
        bytes <= NARROW_BYTES_MAX || self.narrow != Some(to)
    }

    /// The links on which all messages are lost.
    pub(crate) fn blocked(&self) -> &BTreeSet<Link> {
        &self.blocked
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.blocked.is_empty()
    }

    /// Draws a random number that does not belong to a link.
    pub(crate) fn draw(&mut self, below: u64) -> u64 {
        if below == 0 { 0 } else { self.rng.below(below) }
    }

    /// Decides what happens to a message. With `once` it is never duplicated.
    pub(crate) fn send(
        &mut self,
        now: Duration,
        (from, to): Link,
        profile: &Profile,
        once: bool,
    ) -> Fate {
        let seed = self.seed ^ from.0.rotate_left(17) ^ to.0.rotate_left(43);
        let (rng, last) =
            self.links.entry((from, to)).or_insert_with(|| (SplitMix64::new(seed), Duration::ZERO));
        let mut one_in = |chance: u64| chance > 0 && rng.below(chance) == 0;
        let (lost, twice, late) = (
            one_in(profile.loss_one_in),
            one_in(profile.duplicate_one_in),
            one_in(profile.late_one_in),
        );
        let (least, more) = profile.delay_us;
        let mut arrival = |late: bool| {
            let mut delay = least + rng.below(more + 1);
            if late {
                delay += rng.below(10_000_000);
            }
            now + Duration::from_micros(delay)
        };
        let mut arrivals = vec![arrival(late)];
        if twice && !once {
            arrivals.push(arrival(true));
        }
        if profile.in_order && !late {
            arrivals[0] = arrivals[0].max(*last + Duration::from_nanos(1));
            *last = arrivals[0];
        }
        let lost = lost || self.blocked.contains(&(from, to));
        let due = arrivals[0];
        if lost {
            arrivals.clear();
        }
        Fate { arrivals, due, lost, late: late && !lost }
    }
}
