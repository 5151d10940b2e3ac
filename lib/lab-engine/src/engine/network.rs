//! The network: links and messages in transit.

use std::collections::BTreeMap;

use super::{Chain, InFlight, Key};
use crate::process::NodeId;
use crate::rng::Rng;
use crate::script::Network;

/// A message in transit.
#[derive(Debug)]
pub(super) struct InTransit<M> {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) message: M,
    /// The chain of messages that led to this one, including it.
    pub(super) chain: Chain,
    /// The key of its arrival in the queue. `None` if the message is held back.
    pub(super) arrival: Option<Key>,
}

/// The connection from one process to another, in one direction.
#[derive(Debug)]
struct Link {
    cut: bool,
    rng: Rng,
    /// The time of the latest arrival. Used if messages must arrive in order.
    latest_us: u64,
}

/// What the network does with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fate {
    pub(super) lost: bool,
    pub(super) arrives_us: u64,
    pub(super) again_us: Option<u64>,
}

/// The links, and the messages in transit.
#[derive(Debug)]
pub(super) struct NetworkState<M> {
    pub(super) conditions: Network,
    links: Vec<Link>,
    all: usize,
    in_transit: BTreeMap<u64, InTransit<M>>,
    next_id: u64,
}

impl<M> NetworkState<M> {
    pub(super) fn new(all: usize, seed: u64, conditions: Network) -> Self {
        let link = |n: usize| Link {
            cut: false,
            rng: Rng::stream(seed, &[1, (n / all) as u64, (n % all) as u64]),
            latest_us: 0,
        };
        Self {
            conditions,
            links: (0..all * all).map(link).collect(),
            all,
            in_transit: BTreeMap::new(),
            next_id: 0,
        }
    }

    fn link(&mut self, from: NodeId, to: NodeId) -> &mut Link {
        &mut self.links[from.0 * self.all + to.0]
    }

    pub(super) fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.links[from.0 * self.all + to.0].cut
    }

    /// Cuts or restores a link. The link of a process to itself cannot be cut.
    pub(super) fn set_cut(&mut self, from: NodeId, to: NodeId, cut: bool) {
        if from != to {
            self.link(from, to).cut = cut;
        }
    }

    pub(super) fn heal(&mut self) {
        self.links.iter_mut().for_each(|link| link.cut = false);
    }

    pub(super) fn any_cut(&self) -> bool {
        self.links.iter().any(|link| link.cut)
    }

    /// Decides randomly what happens to a message. The number of random draws is always the same, so that a change of
    /// the network conditions does not affect later decisions.
    pub(super) fn fate(&mut self, from: NodeId, to: NodeId, now_us: u64) -> Fate {
        let conditions = self.conditions.clone();
        let way_us = conditions.map.one_way_us(from, to);
        let link = self.link(from, to);
        let arrival_us = |link: &mut Link| {
            let delay_us = link.rng.within(conditions.delay_us_min, conditions.delay_us_max);
            let slow = link.rng.chance(conditions.slow_per_mille);
            let times = link.rng.within(2, 10);
            let delay_us = if slow { delay_us.saturating_mul(times) } else { delay_us };
            let mut arrives_us = now_us.saturating_add(way_us).saturating_add(delay_us);
            if conditions.in_order {
                arrives_us = arrives_us.max(link.latest_us);
                link.latest_us = arrives_us;
            }
            arrives_us
        };
        let lost = link.rng.chance(conditions.drop_per_mille);
        let again = link.rng.chance(conditions.duplicate_per_mille);
        let arrives_us = arrival_us(link);
        let again_us = again.then(|| arrival_us(link));
        Fate { lost, arrives_us, again_us }
    }

    /// The mean delay of a message that is not slow. Used for responses that are not simulated as messages.
    pub(super) fn mean_delay_us(&self, from: NodeId, to: NodeId) -> u64 {
        let Network { delay_us_min, delay_us_max, map, .. } = &self.conditions;
        map.one_way_us(from, to).saturating_add(delay_us_min.midpoint(*delay_us_max))
    }

    /// The id of the next message.
    pub(super) fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id - 1
    }

    pub(super) fn insert(&mut self, id: u64, in_transit: InTransit<M>) {
        self.in_transit.insert(id, in_transit);
    }

    /// Removes a message that arrives.
    pub(super) fn take(&mut self, id: u64) -> InTransit<M> {
        self.in_transit.remove(&id).expect("what arrives was on its way")
    }

    /// Puts a message back without an arrival time.
    pub(super) fn hold(&mut self, id: u64, in_transit: InTransit<M>) {
        self.in_transit.insert(id, InTransit { arrival: None, ..in_transit });
    }

    /// Removes a message that was lost.
    pub(super) fn remove(&mut self, id: u64) {
        self.in_transit.remove(&id);
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut InTransit<M>> {
        self.in_transit.get_mut(&id)
    }

    pub(super) fn in_flight(&self) -> impl Iterator<Item = InFlight<'_, M>> {
        self.in_transit.iter().map(|(&id, in_transit)| show(id, in_transit))
    }

    pub(super) fn message(&self, id: u64) -> Option<InFlight<'_, M>> {
        self.in_transit.get(&id).map(|in_transit| show(id, in_transit))
    }
}

fn show<M>(id: u64, in_transit: &InTransit<M>) -> InFlight<'_, M> {
    InFlight {
        id,
        from: in_transit.from,
        to: in_transit.to,
        message: &in_transit.message,
        arrives_us: in_transit.arrival.map(|(at_us, _)| at_us),
    }
}
