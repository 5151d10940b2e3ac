//! The keyspaces of a simulated cluster, other than `default`.
//!
//! Clients create them, write to them and delete them, while faults occur and members join and leave. Afterwards, all
//! members must be voters of each keyspace and have the same data: every acknowledged write at its revision, no gaps, and
//! nothing from another keyspace. Reads and watches are only simulated in `default`, with the same code.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etcd::{Error, KeyspaceAction, KeyspaceChange, Keyspaces, MemberRole, Request, Response};
use mvcc::engine::partition::Partition;
use mvcc::{Revision, View};
use node::core::{Core, Input, Token};
use proto::etcdserverpb as pb;
use raft::LogIndex;
use store::{NodeId, RangeId, Replica};

use super::host::Engine;
use super::{Action, Cluster};
use crate::check::Finding;

/// The average time between two requests.
const WRITE_EVERY_US: u64 = 100_000;

/// One in this many requests is followed by a pause that is this many times as long, so that ranges fall asleep.
const PAUSE_ONE_IN: u64 = 40;

/// One in this many requests deletes its keyspace, and as many grant a lease.
const DELETE_ONE_IN: u64 = 30;

/// A put to a range.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    range: RangeId,
    key: Bytes,
    value: Bytes,
}

/// What the simulator has observed of all keyspaces.
#[derive(Default)]
pub(crate) struct Observed {
    /// The puts that a client knows to be successful, by range and revision.
    acknowledged: BTreeMap<(RangeId, Revision), Write>,
    /// The last committed entry that each replica has had on disk.
    durable: BTreeMap<(NodeId, RangeId), LogIndex>,
    /// The highest index that any replica of a range has applied, and the nodes of the voters there.
    voters: BTreeMap<RangeId, (LogIndex, BTreeSet<NodeId>)>,
    /// The ranges that were awake at the end of a member's last turn.
    awake: BTreeSet<(NodeId, RangeId)>,
}

impl Observed {
    fn acknowledged(&self, range: RangeId) -> impl Iterator<Item = (Revision, &Write)> {
        let all = (range, Revision(0))..=(range, Revision(i64::MAX));
        self.acknowledged.range(all).map(|(&(_, revision), write)| (revision, write))
    }
}

fn voters_of(replica: &Replica) -> BTreeSet<NodeId> {
    let voters = replica.raft().membership().voters.iter();
    voters.map(|&id| replica.node_of(id).unwrap_or(NodeId(id.get()))).collect()
}

fn keyspace_replicas(core: &Core<Engine>) -> impl Iterator<Item = (RangeId, &Replica)> {
    core.store().replicas().filter(|&(range, _)| range != RangeId::FIRST)
}

/// The state of a range, without waking it.
fn view_of(core: &Core<Engine>, range: RangeId) -> Result<View, Finding> {
    if let Some(machine) = core.machine_of(range) {
        return Ok(machine.view());
    }
    let limits = mvcc::Limits { memtable_root_bits: 1, ..mvcc::Limits::default() };
    node::boot::open_range(core.engine(), range, limits)
        .map(|state| state.view())
        .map_err(unreadable)
}

fn unreadable(error: impl std::fmt::Display) -> Finding {
    ("states can be read", error.to_string())
}

impl Cluster {
    fn core(&self, id: NodeId) -> Option<&Core<Engine>> {
        Some(&self.hosts.get(&id)?.process.as_ref()?.core)
    }

    /// Sends a request for a random keyspace to a random member, and schedules the next one.
    pub(super) fn write_to_range(&mut self) -> Result<(), Finding> {
        if self.healed || self.plan.profile.ranges == 0 {
            return Ok(());
        }
        let factor = if self.net.draw(PAUSE_ONE_IN) == 0 { PAUSE_ONE_IN } else { 1 };
        let next = self.now + self.draw_us(2 * WRITE_EVERY_US * factor);
        self.post(next, Action::WriteToRange);
        let is_ready =
            |id: &NodeId| self.hosts[id].is_up() && self.hosts[id].paused_until <= self.now;
        let ready: Vec<NodeId> = self.hosts.keys().copied().filter(is_ready).collect();
        let Some(&id) = ready.get(self.pick(ready.len())) else { return Ok(()) };
        let (range, request) = self.draw_request(id)?;
        let Some(process) = self.process(id) else { return Ok(()) };
        process.tokens += 1;
        let token = Token(process.tokens);
        if let Request::Put(pb::PutRequest { key, value, .. }) = request.clone() {
            process.range_writes.insert(token, Write { range, key, value });
        }
        self.step(id, Input::Client(range, token, request.into()))
    }

    fn draw_request(&mut self, id: NodeId) -> Result<(RangeId, Request), Finding> {
        let name = format!("k{}", self.net.draw(self.plan.profile.ranges));
        let change =
            |action| (RangeId::FIRST, Request::Keyspace(KeyspaceChange::new(action, &name)));
        let view = self.core(id).expect("the member is running").machine().view();
        let Some(keyspace) = Keyspaces(&view).by_name(&name).map_err(unreadable)? else {
            return Ok(change(KeyspaceAction::Create));
        };
        let request = match self.net.draw(DELETE_ONE_IN) {
            0 => return Ok(change(KeyspaceAction::Delete)),
            1 => Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id: 0 }),
            _ => Request::Put(pb::PutRequest {
                key: format!("key {}", self.net.draw(5)).into(),
                value: format!("{} {:x} ", keyspace.id, self.net.draw(u64::MAX)).repeat(4).into(),
                ..Default::default()
            }),
        };
        Ok((RangeId(keyspace.id), request))
    }

    /// Checks the replicas of a member after a flush.
    pub(super) fn check_replicas(&mut self, id: NodeId) -> Result<(), Finding> {
        let Some(process) = self.hosts.get(&id).and_then(|host| host.process.as_ref()) else {
            return Ok(());
        };
        for (range, replica) in keyspace_replicas(&process.core) {
            let (raft, seen) = (replica.raft(), &mut self.keyspaces);
            let durable = seen.durable.entry((id, range)).or_default();
            if raft.last().index < *durable {
                let what = format!("n{:x} had entry {durable} of range {}", id.0, range.0);
                return Err(("a replica keeps its committed entries", what));
            }
            *durable = raft.committed().min(raft.durable()).max(*durable);
            let (index, voters) = seen.voters.entry(range).or_default();
            if raft.delivered() > *index {
                let now = voters_of(replica);
                self.tally.add(
                    "voters of a keyspace changed",
                    u64::from(!voters.is_empty() && *voters != now),
                );
                (*index, *voters) = (raft.delivered(), now);
            }
            if process.core.machine_of(range).is_some() {
                seen.awake.insert((id, range));
            } else if seen.awake.remove(&(id, range)) {
                self.tally.count("range fell asleep");
            }
        }
        self.check_routes(id)
    }

    /// Checks that a member does not confuse the ids of replicas and nodes. That would only cause timeouts.
    fn check_routes(&self, id: NodeId) -> Result<(), Finding> {
        let Some(core) = self.core(id) else { return Ok(()) };
        for (range, own) in keyspace_replicas(core) {
            if let Some(to) = core.leader_of(range)
                && let Some(target) = self.core(to).and_then(|core| core.store().replica(range))
                && own.raft().leader() != Some(target.raft().id())
            {
                let what = format!("n{:x} names n{:x} for range {}", id.0, to.0, range.0);
                return Err(("requests go to the node of the leader", what));
            }
        }
        Ok(())
    }

    /// A member ends because it was removed, so no keyspace may need its vote.
    pub(super) fn check_drained(&self, id: NodeId) -> Result<(), Finding> {
        let Some(core) = self.core(id) else { return Ok(()) };
        let is_voter =
            |range| self.keyspaces.voters.get(&range).is_some_and(|(_, all)| all.contains(&id));
        match keyspace_replicas(core).find(|&(range, _)| is_voter(range)) {
            None => Ok(()),
            Some((range, _)) => {
                Err(("a removed member is no voter", format!("n{:x} in range {}", id.0, range.0)))
            }
        }
    }

    /// Whether all voters of the cluster are voters of each keyspace, as far as this member knows.
    pub(super) fn are_keyspaces_replicated(&self, id: NodeId) -> bool {
        let Some(core) = self.core(id) else { return false };
        let all = core.store().replica(RangeId::FIRST).map(voters_of);
        keyspace_replicas(core).all(|(_, replica)| Some(voters_of(replica)) == all)
    }

    fn pick(&mut self, count: usize) -> usize {
        usize::try_from(self.net.draw(count as u64)).unwrap_or(0)
    }

    /// Records the response to a put.
    pub(super) fn wrote_to_range(
        &mut self,
        write: Write,
        reply: Result<Response, Error>,
    ) -> Result<(), Finding> {
        let Ok(mut response) = reply else { return Ok(()) };
        self.tally.count("write to a keyspace");
        let revision = Revision(response.header_mut().map_or(0, |header| header.revision));
        match self.keyspaces.acknowledged.insert((write.range, revision), write) {
            None => Ok(()),
            Some(other) => {
                Err(("each revision of a range has one write", format!("{revision}: {other:?}")))
            }
        }
    }

    /// Whether the keyspaces need no further work on these members, which have the same list. If so, checks their data.
    pub(super) fn have_keyspaces_converged(&self, members: &[NodeId]) -> Result<bool, Finding> {
        let cores: Vec<_> = members.iter().filter_map(|&id| self.core(id)).collect();
        let system = cores[0].machine().view();
        let roles = etcd::member_roles(&system).map_err(unreadable)?;
        if roles.values().any(|&role| role == MemberRole::Leaving)
            || !members.iter().all(|&id| self.are_keyspaces_replicated(id))
        {
            return Ok(false);
        }
        let keyspaces = Keyspaces(&system).all().map_err(unreadable)?;
        let ranges: Vec<RangeId> = keyspaces.iter().map(|keyspace| RangeId(keyspace.id)).collect();
        for &range in &ranges {
            // A member that has just installed a snapshot of the list creates the replicas in its next turn.
            let Some(first) = cores[0].store().replica(range) else { return Ok(false) };
            let applied =
                |core: &&Core<Engine>| Some(core.store().replica(range)?.raft().applied());
            if cores.iter().any(|core| applied(core) != Some(first.raft().last().index))
                || first.raft().leader().is_none()
                || !etcd::leases(&view_of(cores[0], range)?).map_err(unreadable)?.is_empty()
            {
                return Ok(false);
            }
        }
        for core in &cores {
            for number in Partition::numbers(&**core.engine()).map_err(unreadable)? {
                if Keyspaces(&system).was_deleted(number / 2).map_err(unreadable)? {
                    return Ok(false);
                }
            }
        }
        for range in ranges {
            let views: Result<Vec<_>, _> = cores.iter().map(|core| view_of(core, range)).collect();
            self.check_data(range, &views?)?;
        }
        Ok(true)
    }

    fn check_data(&self, range: RangeId, views: &[View]) -> Result<(), Finding> {
        let first = &views[0];
        // A replica that has never woken lacks even the row of its membership.
        let hashes =
            views.iter().filter(|view| view.applied().index > 0).map(|view| view.hash().ok());
        let hashes: Vec<_> = hashes.collect();
        if hashes.windows(2).any(|pair| pair[0] != pair[1])
            || views.iter().any(|view| view.revision() != first.revision())
        {
            let state = |view: &View| (view.applied(), view.revision(), view.hash().ok());
            let states: Vec<_> = views.iter().map(state).collect();
            return Err(("identical states", format!("range {}: {states:?}", range.0)));
        }
        let mut revisions = BTreeSet::new();
        for record in first.versions().map_err(unreadable)? {
            let record = record.map_err(unreadable)?;
            revisions.insert(record.mod_revision.0);
            if !record.value().starts_with(format!("{} ", range.0).as_bytes()) {
                return Err((
                    "no data crosses keyspaces",
                    format!("{record:?} in range {}", range.0),
                ));
            }
        }
        if !revisions.iter().copied().eq(2..=first.revision().0) {
            return Err(("revisions have no gaps", format!("{revisions:?} in range {}", range.0)));
        }
        for (revision, write) in self.keyspaces.acknowledged(range) {
            let found = first.get(&write.key, revision).ok().flatten();
            if found.is_none_or(|found| found.value() != write.value) {
                let what = format!("{write:?} at {revision}");
                return Err(("acknowledged writes to ranges survive", what));
            }
        }
        Ok(())
    }

    /// The state of all replicas of keyspaces, for a report.
    pub(super) fn describe_keyspaces(&self) -> String {
        let of_core = |(id, core): (NodeId, &Core<Engine>)| {
            let of_replica = |(range, replica): (RangeId, &Replica)| {
                let raft = replica.raft();
                let (role, applied, members) = (raft.role(), raft.applied(), raft.membership());
                format!("; n{:x} range {}: {role:?}, applied {applied}, {members}", id.0, range.0)
            };
            keyspace_replicas(core).map(of_replica).collect::<String>()
        };
        self.hosts.keys().filter_map(|&id| Some((id, self.core(id)?))).map(of_core).collect()
    }
}
