//! How clients reach a keyspace.
//!
//! 1. The node that a client calls looks up the keyspace in its own catalog, which may be outdated. If it does not serve
//!    the range, it forwards the call to a node that does (`routes`).
//! 2. That node *opens* the range: it asks its core, and then keeps the range awake. It has a [`Frontend`] for each open
//!    range.
//! 3. The node closes the range when the replica moves, when the keyspace is deleted, or when no client uses it. The
//!    watches of a closed range lose their connections.
//!
//! Caveat: The node that forwards a watch is not one of the simulated ones, so it never fails, and reaches all of them.

use std::time::Duration;

use keyspace::Error;
use multiraft::{NodeId, RangeId};
use node_core::Token;

use super::Cluster;
use super::catalog::{Catalog, Keyspace};
use super::watchers::Frontend;
use crate::check::Finding;

/// A node closes a range that no client has used for this time, so that the range can hibernate.
const CLOSE_AFTER: Duration = Duration::from_millis(100);

/// Of 16 planned requests and watches, so many use the busiest keyspace of a simulation, and so many the second. The others
/// use any. If they were spread evenly, few of them would conflict.
const BUSIEST_SHARES: (u64, u64) = (11, 4);

/// What waits until a range is open.
#[derive(Clone, Copy)]
pub(crate) enum Opener {
    Request(u64),
    Watch(usize),
}

impl Cluster {
    /// The name of a keyspace, for a number up to the profile's `ranges`.
    pub(super) fn keyspace_name(&self, number: u64) -> String {
        match number % (self.plan.profile.ranges + 1) {
            0 => catalog::DEFAULT_KEYSPACE.to_owned(),
            number => format!("k{}", number - 1),
        }
    }

    /// Draws the keyspace for an event of the plan. It is `default` if this node knows no keyspace with the drawn name.
    pub(super) fn draw_keyspace(&mut self, at: NodeId) -> Result<Keyspace, Finding> {
        let names = self.plan.profile.ranges + 1;
        if names == 1 {
            return Ok(Catalog::DEFAULT);
        }
        let busiest = random::SplitMix64::new(self.plan.seed ^ 0xb5_1e57).below(names);
        let busiest = self.split_keyspace_number().unwrap_or(busiest);
        let (first, second) = BUSIEST_SHARES;
        let number = match self.net.draw(16) {
            share if share < first => busiest,
            share if share < first + second => busiest + 1,
            _ => self.net.draw(names),
        };
        let Some(catalog) = self.catalog(at) else { return Ok(Catalog::DEFAULT) };
        Ok(catalog.by_name(&self.keyspace_name(number))?.unwrap_or(Catalog::DEFAULT))
    }

    /// The node that serves a watch which arrives at the node `at`.
    pub(super) fn forward(&mut self, at: NodeId, range: RangeId) -> Result<NodeId, Finding> {
        let placement =
            self.catalog(at).map(|catalog| catalog.placement(range)).transpose()?.flatten();
        let mut others = self.candidates(at, range)?;
        others.retain(|&id| self.core(NodeId(id)).is_some());
        if others.is_empty()
            || placement.is_some_and(|own| own.serving().any(|one| one.node == at.0))
        {
            return Ok(at);
        }
        Ok(NodeId(others[self.pick(others.len())]))
    }

    pub(super) fn frontend(&mut self, id: NodeId, range: RangeId) -> Option<&mut Frontend> {
        self.process(id)?.frontends.get_mut(&range)
    }

    /// Continues with a request or a watch as soon as the range is open on this node.
    pub(super) fn open(
        &mut self,
        id: NodeId,
        range: RangeId,
        opener: Opener,
    ) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        if process.frontends.contains_key(&range) {
            return self.resume(id, range, opener);
        }
        let token = process.next_token();
        process.opening.insert(token, (range, opener));
        self.step_open(id, range, token)
    }

    /// Processes the answer of the core, if the token belongs to a request to open a range.
    pub(super) fn opened(
        &mut self,
        id: NodeId,
        token: Token,
        answer: &Result<(), Error>,
    ) -> Result<(), Finding> {
        let (profile, seed) = (&self.plan.profile, self.plan.seed ^ token.0);
        let process = self.hosts.get_mut(&id).and_then(|host| host.process.as_mut());
        let Some(process) = process else { return Ok(()) };
        let Some((range, opener)) = process.opening.remove(&token) else { return Ok(()) };
        let is_open =
            answer.is_ok() && process.core.with_mut(range).keep_open(range, true).is_some();
        let Some(machine) = process.core.machine_of(range).filter(|_| is_open) else {
            self.tally.count("range not opened");
            self.refuse(opener);
            return Ok(());
        };
        let frontend = || Frontend::new(profile, id, seed, machine.view().revision());
        process.frontends.entry(range).or_insert_with(frontend);
        self.resume(id, range, opener)
    }

    fn resume(&mut self, id: NodeId, range: RangeId, opener: Opener) -> Result<(), Finding> {
        let now = self.now;
        self.frontend(id, range).into_iter().for_each(|frontend| frontend.used_at = now);
        match opener {
            Opener::Request(number) => self.execute_request(number),
            Opener::Watch(number) => self.create_stream(number, id),
        }
    }

    /// Ends a call that has not reached its range.
    pub(super) fn refuse(&mut self, opener: Opener) {
        match opener {
            Opener::Request(number) => self.answered(number, Err(Error::NoReplica)),
            Opener::Watch(number) => self.connect_later(number),
        }
    }

    /// Closes a range whose clients must now use other nodes.
    #[broken::variants]
    pub(super) fn close_moved(&mut self, id: NodeId, range: RangeId) {
        // broken WatchesMovedReplica: return;
        let watches = self.close(id, range);
        self.tally.add("watch: replica moved", watches);
    }

    /// Returns the number of watches that have lost their connections.
    pub(super) fn close(&mut self, id: NodeId, range: RangeId) -> u64 {
        let watches = self.disconnect_watches(id, Some(range));
        self.process(id).and_then(|process| process.frontends.remove(&range));
        watches
    }

    pub(super) fn close_unused(&mut self, id: NodeId) {
        let process = self.hosts.get_mut(&id).and_then(|host| host.process.as_deref_mut());
        let Some(process) = process else { return };
        process.frontends.retain(|&range, frontend| {
            let is_used = range == Catalog::RANGE
                || frontend.has_watches()
                || self.now < frontend.used_at + CLOSE_AFTER
                || process.waiting.values().any(|&op| self.clients.range_of(op) == Some(range));
            if !is_used {
                process.core.with_mut(range).keep_open(range, false);
            }
            is_used
        });
    }
}
