//! The lie detector for the margin: it tries what a node promises about the failure of another.
//!
//! 1. A *grey* fault begins in a cluster that has recovered. It stops no client.
//! 2. Clients write large values, for as long as the nodes may take to notice the fault.
//! 3. The operator asks a node which others can stop, or reads in its status that any may fail. It stops one of them.
//! 4. Each keyspace that has taken writes before must take one again, while the fault remains.

use std::time::Duration;

use catalog::{Catalog as _, Dependents};
use multiraft::NodeId;

use super::Cluster;
use super::catalog::Keyspace;
use crate::check::{Finding, unreadable};
use crate::plan::ClientRequest;
use crate::profile::Support;

/// One in this many runs tries a promise. These are neither the runs with partial failures, nor those with an outage.
const PROMISE_ONE_IN: u64 = 3;

const CAN_STOP: &str = "a node that can stop is not needed";
const MAY_FAIL: &str = "the cluster survives what its status says";

/// The number of election timeouts within which a keyspace must take a write, and between two attempts.
const SERVED_WITHIN_TIMEOUTS: u32 = 40;
const ATTEMPT_EVERY_TIMEOUTS: u32 = 3;

/// The time in which a finding reaches all nodes. The report for a distant peer is the slowest part.
const REPORTED_WITHIN: Duration = Duration::from_secs(4);

/// The first id of the clients. Each request has a client of its own.
const FIRST_CLIENT: u64 = 0x200_0000;

impl Cluster {
    /// Returns whether this run has tried a promise. The fault and the stopped node remain afterwards.
    pub(super) fn try_promise(&mut self) -> Result<bool, Finding> {
        // Without heartbeats, a node hears only those with which it shares a range.
        if self.plan.seed % PROMISE_ONE_IN != 2 || self.plan.profile.support == Support::Timers {
            return Ok(false);
        }
        self.fit_delays_to_timeouts()?;
        let nodes = self.running();
        let Some(catalog) = self.leader().and_then(|id| self.catalog(id)) else { return Ok(false) };
        let keyspaces = catalog.keyspaces()?;
        if nodes.len() < 3 {
            return Ok(false);
        }
        let narrow = self.begin_grey_fault(&nodes);
        let timeout = self.plan.profile.election();
        let served = self.write_large_values(keyspaces)?;
        self.run_until(self.now + control::lag_patience(timeout) + 2 * timeout + REPORTED_WITHIN)?;
        // No node can know of the fault before it has sent a large frame to its victim. A leader receives only small ones.
        if narrow.is_some_and(|node| !served.iter().any(|one| self.lacks_entries(node, *one))) {
            self.tally.count("promise: the fault has left no trace");
            return Ok(true);
        }
        let Some((victim, rule)) = self.choose_dispensable()? else {
            self.tally.count("promise: no node may stop");
            return Ok(true);
        };
        self.trace.story(self.now, format_args!("n{:x} stops, because {rule}", victim.0));
        self.crash(victim, false, None);
        let still_served = self.write_large_values(served.clone())?;
        self.tally.count("promise tried");
        match served.iter().find(|keyspace| !still_served.contains(keyspace)) {
            None => Ok(true),
            Some(keyspace) => {
                Err((rule, format!("{keyspace:?} without {victim:?}{}", self.describe_keyspaces())))
            }
        }
    }

    /// Cuts one link, or lets the network drop the large frames for one node. Returns that node.
    fn begin_grey_fault(&mut self, nodes: &[NodeId]) -> Option<NodeId> {
        let mut nodes = nodes.to_vec();
        let one = nodes.swap_remove(self.pick(nodes.len()));
        if self.net.draw(2) == 0 {
            self.trace.story(self.now, format_args!("n{:x} gets no large frames", one.0));
            self.tally.count("large frames dropped");
            self.net.narrow(one);
            return Some(one);
        }
        let other = nodes[self.pick(nodes.len())];
        self.trace.story(self.now, format_args!("n{:x} and n{:x} lose their link", one.0, other.0));
        self.net.block(one, other);
        self.net.block(other, one);
        None
    }

    fn lacks_entries(&self, node: NodeId, keyspace: Keyspace) -> bool {
        self.ranges_of(keyspace.range).any(|range| {
            let raft_on = |id| self.hosts[&id].raft_of(range);
            let both = raft_on(node).zip(self.leader_of(range).and_then(raft_on));
            self.voters_of(range).contains(&node)
                && both.is_some_and(|(own, leader)| own.last().index < leader.committed())
        })
    }

    /// Asks a node, with the code of `quorate node can-stop` or of `quorate status`. Returns a node that is not needed, and the promise.
    fn choose_dispensable(&mut self) -> Result<Option<(NodeId, &'static str)>, Finding> {
        let mut candidates = self.running();
        let asked = candidates[self.pick(candidates.len())];
        let asks_status = self.net.draw(2) == 0;
        let Some((core, catalog)) = self.core(asked).zip(self.catalog(asked)) else {
            return Ok(None);
        };
        let nodes = &core.as_first().control().view().nodes.all;
        let dependents = Dependents::of(&catalog.records().all_placed().map_err(unreadable)?);
        let may_fail = dependents.margin(nodes).is_some_and(|margin| margin.nodes > 0);
        candidates.retain(|id| {
            if asks_status { may_fail } else { dependents.needing(nodes, id.0).is_empty() }
        });
        if candidates.is_empty() {
            return Ok(None);
        }
        let rule = if asks_status { MAY_FAIL } else { CAN_STOP };
        Ok(Some((candidates[self.pick(candidates.len())], rule)))
    }

    /// Returns the keyspaces that have taken a large value in time, through any node.
    fn write_large_values(&mut self, mut waiting: Vec<Keyspace>) -> Result<Vec<Keyspace>, Finding> {
        let timeout = self.plan.profile.election();
        let end = self.now + SERVED_WITHIN_TIMEOUTS * timeout;
        let bytes = super::net::NARROW_BYTES_MAX as u64 + 1;
        let mut sent = Vec::new();
        let mut served = Vec::new();
        while !waiting.is_empty() && self.now < end {
            for &keyspace in &waiting {
                for node in self.running() {
                    let put =
                        ClientRequest::Put { key: node.0 % 5, lease: None, prev: false, bytes };
                    let op =
                        self.call(FIRST_CLIENT + self.clients.count(), (node, keyspace), put)?;
                    sent.extend(op.map(|op| (keyspace, op)));
                }
            }
            self.run_until(self.now + ATTEMPT_EVERY_TIMEOUTS * timeout)?;
            served.extend(waiting.extract_if(.., |keyspace| {
                sent.iter().any(|&(of, op)| of == *keyspace && self.clients.succeeded(op))
            }));
        }
        Ok(served)
    }
}
