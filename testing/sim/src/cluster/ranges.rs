//! The additional ranges of a simulated cluster.
//!
//! Clients write to them while faults occur. Afterwards, all members must have the same data in each range, and every
//! acknowledged write at its revision. Reads, watches and leases are only simulated in the first range, with the same
//! code.

use std::collections::BTreeMap;

use bytes::Bytes;
use etcd::{Error, Request, Response};
use mvcc::{Revision, View};
use node::core::{Input, Token};
use proto::etcdserverpb as pb;
use store::{NodeId, RangeId};

use super::{Action, Cluster};
use crate::check::Finding;

/// The average time between two writes.
const WRITE_EVERY_US: u64 = 100_000;

/// A put to a range.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    range: RangeId,
    key: Bytes,
    value: Bytes,
}

/// The writes to all ranges that a client knows to be successful, by range and revision.
#[derive(Default)]
pub(crate) struct Acknowledged(BTreeMap<(RangeId, Revision), Write>);

impl Acknowledged {
    fn of(&self, range: RangeId) -> impl Iterator<Item = (Revision, &Write)> {
        let all = (range, Revision(0))..=(range, Revision(i64::MAX));
        self.0.range(all).map(|(&(_, revision), write)| (revision, write))
    }
}

impl Cluster {
    fn ranges(&self) -> impl Iterator<Item = RangeId> + use<> {
        (1..=self.plan.profile.ranges).map(|nth| RangeId(RangeId::FIRST.0 + nth))
    }

    /// Sends a put to a random range through a random member, and schedules the next one.
    pub(super) fn write_to_range(&mut self) -> Result<(), Finding> {
        let ranges: Vec<RangeId> = self.ranges().collect();
        if self.healed || ranges.is_empty() {
            return Ok(());
        }
        let next = self.now + self.draw_us(2 * WRITE_EVERY_US);
        self.post(next, Action::WriteToRange);
        let is_ready =
            |id: &NodeId| self.hosts[id].is_up() && self.hosts[id].paused_until <= self.now;
        let ready: Vec<NodeId> = self.hosts.keys().copied().filter(is_ready).collect();
        let range = ranges[self.pick(ranges.len())];
        let (key, number) = (self.net.draw(5), self.net.draw(u64::MAX));
        let Some(&id) = ready.get(self.pick(ready.len())) else { return Ok(()) };
        let write = Write {
            range,
            key: format!("key {key}").into(),
            value: format!("{number:x}").repeat(4).into(),
        };
        let Some(process) = self.process(id) else { return Ok(()) };
        process.tokens += 1;
        let token = Token(process.tokens);
        process.range_writes.insert(token, write.clone());
        let put = pb::PutRequest { key: write.key, value: write.value, ..Default::default() };
        self.step(id, Input::Client(range, token, Request::Put(put).into()))
    }

    /// Checks after a flush that a member does not confuse the ids of replicas and nodes. That would only cause timeouts.
    pub(super) fn check_routes(&self, id: NodeId) -> Result<(), Finding> {
        let core = |id: NodeId| Some(&self.hosts.get(&id)?.process.as_ref()?.core);
        for range in self.ranges() {
            let raft = |id| Some(core(id)?.store().replica(range)?.raft());
            if let Some(to) = core(id).and_then(|core| core.leader_of(range))
                && let Some((own, target)) = raft(id).zip(raft(to))
                && own.leader() != Some(target.id())
            {
                let what = format!("n{:x} names n{:x} for range {}", id.0, to.0, range.0);
                return Err(("requests go to the node of the leader", what));
            }
        }
        Ok(())
    }

    fn pick(&mut self, count: usize) -> usize {
        usize::try_from(self.net.draw(count as u64)).unwrap_or(0)
    }

    /// Records the response to a write to a range.
    pub(super) fn wrote_to_range(
        &mut self,
        write: Write,
        reply: Result<Response, Error>,
    ) -> Result<(), Finding> {
        let Ok(mut response) = reply else { return Ok(()) };
        self.tally.count("write to an additional range");
        let revision = Revision(response.header_mut().map_or(0, |header| header.revision));
        match self.acknowledged.0.insert((write.range, revision), write) {
            None => Ok(()),
            Some(other) => {
                Err(("each revision of a range has one write", format!("{revision}: {other:?}")))
            }
        }
    }

    /// Whether all members have applied the same entries in each range.
    pub(super) fn have_ranges_converged(&self) -> bool {
        self.ranges().all(|range| self.converged_views(range).is_some())
    }

    /// The state of a range on each member that has opened it, or `None` if they have not applied the same entries.
    fn converged_views(&self, range: RangeId) -> Option<Vec<(NodeId, View)>> {
        let mut views = Vec::new();
        for host in self.hosts.values() {
            let Some(process) = &host.process else { continue };
            match process.core.machine_of(range) {
                Some(machine) => views.push((host.id, machine.view())),
                // A member opens the state when it receives the first write.
                None if self.acknowledged.of(range).next().is_none() => {}
                None => return None,
            }
        }
        let mut indexes = views.iter().map(|(_, view)| view.applied().index);
        let first = indexes.next();
        indexes.all(|index| Some(index) == first).then_some(views)
    }

    /// After all members have applied the same entries, their states must be identical and contain all acknowledged
    /// writes.
    pub(super) fn check_ranges(&self) -> Result<(), Finding> {
        for range in self.ranges() {
            let views = self.converged_views(range).unwrap_or_default();
            let Some(((_, first), rest)) = views.split_first() else { continue };
            let expected = first.hash().ok();
            if let Some((id, _)) = rest.iter().find(|(_, view)| view.hash().ok() != expected) {
                return Err(("identical states", format!("range {} of n{:x}", range.0, id.0)));
            }
            for (revision, write) in self.acknowledged.of(range) {
                let found = first.get(&write.key, revision).ok().flatten();
                if found.is_none_or(|found| found.value() != write.value) {
                    let what = format!("{write:?} at {revision}");
                    return Err(("acknowledged writes to ranges survive", what));
                }
            }
        }
        Ok(())
    }
}
