//! Checks that the problems which operators see are those which clients have.
//!
//! One fault begins in a cluster that has recovered, and then stays as it is: some nodes stop, some disks are full, or a keyspace is
//! beyond its quota. Clients and operators then use the same node. They may disagree for a while, but not for [`PATIENCE_TIMEOUTS`]:
//!
//! 1. If a keyspace refuses its clients, a critical problem names it.
//! 2. If a critical problem names a keyspace, some client fails.
//!
//! The same must hold after the fault has ended.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::{Catalog as _, KeyspaceAction, KeyspaceChange, KeyspaceId};
use multiraft::NodeId;
use node_core::ProblemKind;

use super::catalog::Keyspace;
use super::{CONVERGE_WITHIN, Cluster, PROBES};
use crate::check::{Finding, unreadable};
use crate::plan::ClientRequest;
use crate::profile::Support;

/// One in this many runs has an outage. These are not the runs with partial failures.
const OUTAGE_ONE_IN: u64 = 3;

/// A disagreement is a violation after this many election timeouts and rounds.
const PATIENCE_TIMEOUTS: u32 = 20;
const PATIENCE_ROUNDS: u32 = 5;

/// The nodes search for problems twice a second, and one may have to tell the others.
const NOTICED_WITHIN: Duration = Duration::from_secs(2);

/// Clients write this many different keys, which may be in different ranges.
const KEYS: u64 = 3;

/// The first id of the clients. Each request has a client of its own.
const FIRST_CLIENT: u64 = 0x100_0000;

/// A keyspace and its name.
type Named = (Keyspace, String);

impl Cluster {
    /// Lets some runs have an outage, and ends it again.
    pub(super) fn suffer_outage(&mut self) -> Result<(), Finding> {
        // Without heartbeats, a node hears only those with which it shares a range.
        if self.plan.seed % OUTAGE_ONE_IN != 1 || self.plan.profile.support == Support::Timers {
            return Ok(());
        }
        // This comes first, because an operator's request to delete a keyspace may still be on its way.
        self.fit_delays_to_timeouts()?;
        let Some(catalog) = self.leader().and_then(|id| self.catalog(id)) else { return Ok(()) };
        let mut keyspaces = Vec::new();
        for keyspace in catalog.keyspaces()? {
            let record = catalog.records().keyspace(KeyspaceId(keyspace.id)).map_err(unreadable)?;
            keyspaces.extend(record.map(|record| (keyspace, record.name)));
        }
        let mut nodes = self.running();
        let mut victims = Vec::new();
        for _ in 0..=self.pick(nodes.len()) {
            victims.push(nodes.swap_remove(self.pick(nodes.len())));
        }
        let mut limited = None;
        match self.net.draw(3) {
            0 => {
                victims.truncate(self.running().len() - 1);
                self.trace.story(self.now, format_args!("outage: {victims:?} stop"));
                victims.into_iter().for_each(|id| self.crash(id, false, None));
            }
            1 => {
                self.trace.story(self.now, format_args!("outage: {victims:?} are full"));
                for host in victims.iter().map(|id| &self.hosts[id]) {
                    host.disk.set_capacity_bytes(Some(host.disk.used_bytes()));
                }
            }
            _ => {
                let keyspace = keyspaces[self.pick(keyspaces.len())].clone();
                self.trace.story(self.now, format_args!("outage: {keyspace:?} has a tiny quota"));
                self.set_quota(&keyspace.1, 1)?;
                limited = Some(keyspace);
            }
        }
        self.check_health(&keyspaces)?;
        self.heal_all();
        if let Some(keyspace) = &limited {
            self.end_quota(keyspace)?;
        }
        self.converge()?;
        self.check_health(&keyspaces)
    }

    pub(super) fn running(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().filter(|&id| self.core(id).is_some()).collect()
    }

    /// Returns when all nodes know the new quota.
    fn set_quota(&mut self, name: &str, bytes: u64) -> Result<(), Finding> {
        let deadline = self.now + CONVERGE_WITHIN;
        let update = KeyspaceChange::new(KeyspaceAction::Update, name);
        let settings = catalog::KeyspaceSettings { quota_bytes: Some(bytes), ..Default::default() };
        let update = KeyspaceChange { settings, ..update };
        while self.now < deadline {
            let knows = |id| {
                let found = self.catalog(id).map(|catalog| catalog.records().keyspace_named(name));
                matches!(found, Some(Ok(Some(keyspace))) if keyspace.settings.quota_bytes() == bytes)
            };
            if self.running().into_iter().all(knows) {
                return Ok(());
            }
            if let Some(leader) = self.leader() {
                self.change_catalog(leader, update.clone().into())?;
            }
            self.run_until(self.now + self.plan.profile.election())?;
        }
        Err(("liveness", self.statuses()))
    }

    /// Removes the quota, which must end the alarm, and waits until a put succeeds.
    fn end_quota(&mut self, (keyspace, name): &Named) -> Result<(), Finding> {
        self.set_quota(name, 0)?;
        let deadline = self.now + CONVERGE_WITHIN;
        while self.now < deadline {
            self.run_until(self.now + self.plan.profile.election())?;
            let put = self.probe(*keyspace, PROBES[0])?;
            self.wait_for_all(put.as_slice())?;
            if put.is_some_and(|put| self.clients.succeeded(put)) {
                return Ok(());
            }
        }
        Err(("liveness", self.statuses()))
    }

    pub(super) fn wait_for_all(&mut self, ops: &[u64]) -> Result<(), Finding> {
        while !ops.iter().all(|&op| self.clients.is_over(op)) {
            self.next_event()?;
        }
        Ok(())
    }

    /// Runs rounds of requests until clients and operators have agreed about each keyspace.
    fn check_health(&mut self, keyspaces: &[Named]) -> Result<(), Finding> {
        let timeout = self.plan.profile.election();
        self.run_until(self.now + 4 * timeout + NOTICED_WITHIN)?;
        let violated_at = self.now + PATIENCE_TIMEOUTS * timeout + NOTICED_WITHIN;
        let mut open: BTreeMap<Keyspace, &str> =
            keyspaces.iter().map(|(keyspace, name)| (*keyspace, name.as_str())).collect();
        for round in 1.. {
            let Some(node) = self.draw_witness() else { break };
            let mut sent = BTreeMap::<Keyspace, Vec<u64>>::new();
            for &keyspace in open.keys() {
                let put = |key| ClientRequest::Put { key, lease: None, prev: false, bytes: 0 };
                for request in (0..KEYS).map(put).chain([PROBES[1]]) {
                    let client = FIRST_CLIENT + self.clients.count();
                    let op = self.call(client, (node, keyspace), request)?;
                    sent.entry(keyspace).or_default().extend(op);
                }
            }
            self.wait_for_all(&sent.values().flatten().copied().collect::<Vec<_>>())?;
            for (keyspace, ops) in sent {
                let fails = !ops.iter().all(|&op| self.clients.succeeded(op));
                let Some(rule) = self.disagreement(node, (keyspace, open[&keyspace]), fails) else {
                    self.tally.count(if fails { "outage reported" } else { "health confirmed" });
                    open.remove(&keyspace);
                    continue;
                };
                if round >= PATIENCE_ROUNDS && self.now >= violated_at {
                    let problems = self
                        .core(node)
                        .map(|core| Vec::from_iter(core.as_first().control().problems()));
                    return Err((
                        rule,
                        format!("{keyspace:?} at {node:?} (#{ops:?}): {problems:?}"),
                    ));
                }
            }
            if open.is_empty() {
                break;
            }
            self.run_until(self.now + 3 * timeout)?;
        }
        Ok(())
    }

    /// A node with a full disk may fail its own clients while the keyspace works, so this prefers others.
    fn draw_witness(&mut self) -> Option<NodeId> {
        let mut nodes = self.running();
        let has_space = |id: &NodeId| self.hosts[id].disk_space().log_bytes > 1 << 20;
        if nodes.iter().any(has_space) {
            nodes.retain(has_space);
        }
        (!nodes.is_empty()).then(|| nodes[self.pick(nodes.len())])
    }

    /// The rule that the problems of a node violate, given whether its clients have just failed.
    fn disagreement(
        &self,
        node: NodeId,
        (keyspace, name): (Keyspace, &str),
        fails: bool,
    ) -> Option<&'static str> {
        let mut problems = self.core(node)?.as_first().control().problems();
        let named = problems.find(|one| one.kind.is_critical() && one.keyspaces.contains(name));
        let is_split = self.ranges_of(keyspace.range).nth(1).is_some();
        let lacks_quorum = |range| {
            let voters = self.voters_of(range);
            2 * voters.iter().filter(|&&id| self.core(id).is_some()).count() <= voters.len()
        };
        let has_lost_part = is_split && self.ranges_of(keyspace.range).any(lacks_quorum);
        match named {
            None if fails => Some("a problem names each keyspace that refuses its clients"),
            // The clients write only to some ranges.
            Some(problem) if problem.kind == ProblemKind::NoSpace && is_split => None,
            Some(problem) if problem.kind == ProblemKind::NoQuorum && has_lost_part => None,
            Some(_) if !fails => Some("a critical problem means that some client fails"),
            _ => None,
        }
    }
}
