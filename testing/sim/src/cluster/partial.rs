//! Checks that a cluster works *during* partial failures: broken links, and a slow disk or a stalled shard.
//!
//! The faults begin in a cluster that has recovered, and then stay as they are.
//!
//! 1. Each client that a [working majority](Cluster::can_be_served) can serve gets a write and a read within
//!    [`SERVED_WITHIN_TIMEOUTS`].
//! 2. Elections and moves in the ranges of these clients end, although the clients continue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft::{NodeId, RangeId};
use node_core::ShardId;

use super::catalog::Keyspace;
use super::{CONVERGE_WITHIN, Cluster};
use crate::check::Finding;
use crate::plan::ClientRequest;
use crate::profile::Support;

/// One in this many runs ends with partial failures.
const PARTIAL_ONE_IN: u64 = 3;

/// The maximum number of broken links. Each is broken in one direction, or in both.
const BROKEN_LINKS_MAX: u64 = 3;

/// The number of election timeouts within which a client must be served, and for which the ranges must then be calm.
const SERVED_WITHIN_TIMEOUTS: u32 = 20;

/// The first id of the clients. Each request has a client of its own, because a client may give up and try again.
const FIRST_CLIENT: u64 = 0x1_0000;

/// The number of election timeouts between two attempts of a client.
const ATTEMPT_EVERY_TIMEOUTS: u32 = 3;

/// The write and the read of a node's clients. On one key, so many at once would be too much for the linearizability search.
fn requests(node: NodeId) -> [ClientRequest; 2] {
    let key = node.0 % 5;
    [
        ClientRequest::Put { key, lease: None, prev: false, bytes: 0 },
        ClientRequest::Get { key, serializable: false },
    ]
}

impl Cluster {
    /// Returns whether this run has partial failures. They remain afterwards.
    pub(super) fn fail_partially(&mut self) -> Result<bool, Finding> {
        let has_heartbeats = self.plan.profile.support != Support::Timers;
        let mut nodes: Vec<_> =
            self.hosts.keys().copied().filter(|&id| self.core(id).is_some()).collect();
        let keyspaces =
            self.leader().and_then(|id| self.catalog(id)).map(|catalog| catalog.keyspaces());
        let keyspaces = keyspaces.transpose()?.unwrap_or_default();
        if !self.plan.seed.is_multiple_of(PARTIAL_ONE_IN) || !has_heartbeats || nodes.len() < 3 {
            return Ok(false);
        }
        self.fit_delays_to_timeouts()?;
        // A removed member may have ended meanwhile.
        nodes.retain(|&id| self.core(id).is_some());
        let slow = self.inject_partial_failures(&nodes);
        let all =
            nodes.iter().flat_map(|&node| keyspaces.iter().map(move |&keyspace| (node, keyspace)));
        let clients: Vec<_> = all.filter(|&client| self.can_be_served(client, slow)).collect();
        self.check_served(&clients, slow)?;
        let served = clients.into_iter().filter(|&client| self.can_be_served(client, slow));
        self.check_calm(served.map(|(node, keyspace)| (keyspace, node)).collect(), slow)
            .map(|()| true)
    }

    /// Shortens the delays of the network and the disks, because the timeouts of a cluster must suit them.
    pub(super) fn fit_delays_to_timeouts(&mut self) -> Result<(), Finding> {
        let profile = &mut self.plan.profile;
        let most_us = profile.election_us / 40;
        let limited = |(least, more): (u64, u64)| (least.min(most_us), more.min(most_us));
        profile.delay_us = limited(profile.delay_us);
        profile.sync_us = limited(profile.sync_us);
        profile.snapshot_us = profile.snapshot_us.min(profile.election_us);
        self.run_until(self.now + 4 * self.plan.profile.election())
    }

    /// Returns the node with the slow disk or the stalled shard.
    fn inject_partial_failures(&mut self, nodes: &[NodeId]) -> Option<NodeId> {
        if let Some((node, shard)) = self.choose_stalled_shard(nodes) {
            self.tally.count("shard stays stalled");
            self.stall(node, shard);
            return Some(node);
        }
        for _ in 0..self.net.draw(BROKEN_LINKS_MAX + 1) {
            let (from, to) = (nodes[self.pick(nodes.len())], nodes[self.pick(nodes.len())]);
            self.net.block(from, to);
            if self.net.draw(3) > 0 {
                self.net.block(to, from);
            }
        }
        let candidate = nodes[self.pick(nodes.len())];
        let slow = (self.net.is_whole() || self.net.draw(2) == 0).then_some(candidate);
        let sync_us = self.plan.profile.election_us * [4, 4, 20][self.pick(3)] / 10;
        slow.and_then(|id| self.hosts.get_mut(&id))
            .into_iter()
            .for_each(|host| host.slow_disk = (Duration::MAX, sync_us));
        let line = format_args!(
            "partial failures: links {:?}, disk {slow:?} with {sync_us} us",
            self.net.blocked()
        );
        self.trace.story(self.now, line);
        self.tally.count("partial failures");
        slow
    }

    /// In a third of the runs: a shard that leads a range. The first shard cannot hide its failure, because it sends the heartbeats.
    /// But the data ranges in the other shards must notice that they have lost its sequencers.
    fn choose_stalled_shard(&mut self, nodes: &[NodeId]) -> Option<(NodeId, ShardId)> {
        let skipped = usize::from(self.plan.profile.boundaries == 0);
        let others = nodes
            .iter()
            .flat_map(|&node| self.shards_of(node).skip(skipped).map(move |shard| (node, shard)));
        let leading: Vec<_> = others
            .filter(|&(node, shard)| {
                self.core(node).is_some_and(|core| core.shard(shard).counts().ranges_led > 0)
            })
            .collect();
        if leading.is_empty() || self.net.draw(3) > 0 {
            return None;
        }
        Some(leading[self.pick(leading.len())])
    }

    pub(super) fn run_until(&mut self, end: Duration) -> Result<(), Finding> {
        while self.now < end {
            self.next_event()?;
        }
        Ok(())
    }

    /// Whether a node and a majority of each range's voters all reach each other, and these voters have healthy disks.
    fn can_be_served(&self, (node, keyspace): (NodeId, Keyspace), slow: Option<NodeId>) -> bool {
        let is_stalled = self
            .core(node)
            .is_some_and(|core| core.is_stalled_for(::catalog::KeyspaceId(keyspace.id)));
        !is_stalled
            && self.ranges_of(keyspace.range).all(|range| self.reaches_majority(node, range, slow))
    }

    fn reaches_majority(&self, node: NodeId, range: RangeId, slow: Option<NodeId>) -> bool {
        let voters = self.voters_of(range);
        let is_linked = |one, other| self.net.reaches(one, other) && self.net.reaches(other, one);
        (0_u32..1 << voters.len()).any(|chosen| {
            let is_chosen = |(at, _): &(usize, _)| chosen >> at & 1 == 1;
            let group: Vec<NodeId> =
                voters.iter().copied().enumerate().filter(is_chosen).map(|one| one.1).collect();
            let reaches_group = |&one: &NodeId| group.iter().all(|&other| is_linked(one, other));
            self.is_quorum_of(range, &group)
                && group.iter().all(|&one| Some(one) != slow && self.core(one).is_some())
                && group.iter().chain([&node]).all(reaches_group)
        })
    }

    fn attempt(
        &mut self,
        client: (NodeId, Keyspace),
        request: ClientRequest,
    ) -> Result<Option<u64>, Finding> {
        self.call(FIRST_CLIENT + self.clients.count(), client, request)
    }

    fn check_served(
        &mut self,
        clients: &[(NodeId, Keyspace)],
        slow: Option<NodeId>,
    ) -> Result<(), Finding> {
        let timeout = self.plan.profile.election();
        let end = self.now + SERVED_WITHIN_TIMEOUTS * timeout;
        let with_requests =
            |&client: &(NodeId, _)| requests(client.0).map(|request| (client, request, Vec::new()));
        let mut waiting: Vec<_> = clients.iter().flat_map(with_requests).collect();
        while !waiting.is_empty() && self.now < end {
            for (client, request, attempts) in &mut waiting {
                attempts.extend(self.attempt(*client, *request)?);
            }
            self.run_until(end.min(self.now + ATTEMPT_EVERY_TIMEOUTS * timeout))?;
            waiting
                .retain(|(_, _, attempts)| !attempts.iter().any(|&op| self.clients.succeeded(op)));
        }
        self.tally.add("client served during partial failures", clients.len() as u64);
        match waiting.iter().find(|(client, ..)| self.can_be_served(*client, slow)) {
            None => Ok(()),
            Some((client, request, attempts)) => {
                let what = format!(
                    "{request:?} of {client:?} (#{attempts:?}){}",
                    self.describe_keyspaces()
                );
                Err(("a working majority serves its clients", what))
            }
        }
    }

    fn check_calm(
        &mut self,
        mut clients: BTreeMap<Keyspace, NodeId>,
        slow: Option<NodeId>,
    ) -> Result<(), Finding> {
        let timeout = self.plan.profile.election();
        let (end, mut calm_since, mut before) = (self.now + CONVERGE_WITHIN, self.now, Vec::new());
        while self.now < calm_since + SERVED_WITHIN_TIMEOUTS * timeout {
            clients.retain(|&keyspace, &mut node| self.can_be_served((node, keyspace), slow));
            let states: Vec<_> = clients
                .keys()
                .flat_map(|keyspace| self.ranges_of(keyspace.range))
                .map(|range| self.term_and_voters(range))
                .collect();
            if states != before {
                (calm_since, before) = (self.now, states);
            }
            if calm_since > end {
                return Err((
                    "elections and moves end",
                    format!("{before:?}{}", self.describe_keyspaces()),
                ));
            }
            for (&keyspace, &node) in &clients {
                self.attempt((node, keyspace), requests(node)[0])?;
            }
            self.run_until(self.now + ATTEMPT_EVERY_TIMEOUTS * timeout)?;
        }
        Ok(())
    }

    fn term_and_voters(
        &self,
        range: RangeId,
    ) -> Option<(RangeId, raft::Term, BTreeSet<raft::ReplicaId>)> {
        let raft = self.hosts[&self.leader_of(range)?].raft_of(range)?;
        Some((range, raft.term(), raft.membership().members()))
    }
}
