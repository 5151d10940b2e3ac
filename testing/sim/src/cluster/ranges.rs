//! The keyspaces of a simulated cluster, other than `default`.
//!
//! Clients create them, write to them and delete them, while faults occur and replicas move (`moves`). Afterwards, the moves
//! must end, and all replicas must have the same data: every acknowledged write at its revision, no gaps, and nothing from
//! another keyspace. Other nodes must have none of it. Reads and watches are only simulated in `default`, with the same code.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etcd::{Error, KeyspaceAction, KeyspaceChange, Keyspaces, Request, Response};
use mvcc::engine::partition::Partition;
use mvcc::{Revision, View};
use node::core::{Core, Input, Token};
use placement::{Duty, ReplicaState};
use proto::etcdserverpb as pb;
use store::{NodeId, RangeId, Replica};

use super::host::Engine;
use super::{Action, Cluster};
use crate::check::Finding;

/// The average time between two requests.
const WRITE_EVERY_US: u64 = 100_000;

/// One in this many requests is followed by a pause that is this many times as long, so that ranges fall asleep.
const PAUSE_ONE_IN: u64 = 40;

/// One in this many requests deletes its keyspace. Two grant a lease, and eight come from the operator.
const DELETE_ONE_IN: u64 = 80;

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
    /// The ranges that were awake at the end of a member's last turn.
    awake: BTreeSet<(NodeId, RangeId)>,
}

impl Observed {
    fn acknowledged(&self, range: RangeId) -> impl Iterator<Item = (Revision, &Write)> {
        let all = (range, Revision(0))..=(range, Revision(i64::MAX));
        self.acknowledged.range(all).map(|(&(_, revision), write)| (revision, write))
    }
}

pub(super) fn keyspace_replicas(core: &Core<Engine>) -> impl Iterator<Item = (RangeId, &Replica)> {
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

pub(super) fn unreadable(error: impl std::fmt::Display) -> Finding {
    ("states can be read", error.to_string())
}

impl Cluster {
    pub(super) fn core(&self, id: NodeId) -> Option<&Core<Engine>> {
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
        self.start_added();
        let (range, request) = self.draw_request(id)?;
        // A frontend forwards the request if its node has no replica.
        let has_replica = |id: &&NodeId| {
            self.core(**id).is_some_and(|core| core.store().replica(range).is_some())
        };
        let id = *[id].iter().chain(&ready).find(has_replica).unwrap_or(&id);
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
        let change = |action, rules| {
            let change =
                KeyspaceChange { rules, reuse_name: true, ..KeyspaceChange::new(action, &name) };
            (RangeId::FIRST, Request::Keyspace(change.into()))
        };
        let view = self.core(id).expect("the member is running").machine().view();
        let Some(keyspace) = Keyspaces(&view).by_name(&name).map_err(unreadable)? else {
            return Ok(change(KeyspaceAction::Create, Some(self.draw_rules())));
        };
        let request = match self.net.draw(DELETE_ONE_IN) {
            0 => return Ok(change(KeyspaceAction::Delete, None)),
            3..=10 => return Ok((RangeId::FIRST, self.draw_change(&name))),
            1 | 2 => Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id: 0 }),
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
        for (range, _) in keyspace_replicas(&process.core) {
            let seen = &mut self.keyspaces;
            if process.core.machine_of(range).is_some() {
                seen.awake.insert((id, range));
            } else if seen.awake.remove(&(id, range)) {
                self.tally.count("range fell asleep");
            }
        }
        self.check_routes(id)?;
        if self.plan.profile.ranges > 0 { self.check_moves(id) } else { Ok(()) }
    }

    /// Checks that a member does not confuse the ids of replicas and nodes. That would only cause timeouts.
    fn check_routes(&self, id: NodeId) -> Result<(), Finding> {
        let Some(core) = self.core(id) else { return Ok(()) };
        for (range, own) in keyspace_replicas(core) {
            let is_it =
                |(_, target): &(NodeId, &Replica)| Some(target.raft().id()) == own.raft().leader();
            let all = self
                .hosts
                .keys()
                .filter_map(|&node| Some((node, self.core(node)?.store().replica(range)?)));
            if let Some(to) = core.leader_of(range)
                && all.into_iter().find(is_it).is_some_and(|(node, _)| node != to)
            {
                let what = format!("n{:x} names n{:x} for range {}", id.0, to.0, range.0);
                return Err(("requests go to the node of the leader", what));
            }
        }
        Ok(())
    }

    pub(super) fn pick(&mut self, count: usize) -> usize {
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
        let nodes = etcd::nodes(&system).map_err(unreadable)?;
        let keyspaces = Keyspaces(&system).all().map_err(unreadable)?;
        let range_of = |etcd::Keyspace { id, rules, placement, .. }| placement::Range {
            id,
            rules,
            placement,
            load: 0,
        };
        let mut ranges: Vec<_> = keyspaces.into_iter().map(range_of).collect();
        let leader = self.leader().map_or(0, |leader| leader.0);
        if nodes.iter().any(|node| node.duty == Duty::Leaving)
            || placement::plan_voters(&nodes, leader).is_some()
            || !placement::plan(&nodes, &mut ranges).is_empty()
            || !ranges.iter().all(|range| self.is_settled(range))
        {
            return Ok(false);
        }
        for core in &cores {
            let belongs = |id| {
                ranges.iter().any(|range| {
                    range.id == id && range.placement.on(core.store().node().0).is_some()
                })
            };
            let held = Partition::numbers(&**core.engine())
                .map_err(unreadable)?
                .into_iter()
                .map(|number| number / 2);
            if !held
                .chain(keyspace_replicas(core).map(|(range, _)| range.0))
                .all(|id| id == RangeId::FIRST.0 || belongs(id))
            {
                return Ok(false);
            }
        }
        for placement::Range { id, placement, .. } in ranges {
            let cores =
                placement.replicas.iter().filter_map(|replica| self.core(NodeId(replica.node)));
            let views =
                cores.map(|core| view_of(core, RangeId(id))).collect::<Result<Vec<_>, _>>()?;
            if !etcd::leases(&views[0]).map_err(unreadable)?.is_empty() {
                return Ok(false);
            }
            self.check_data(RangeId(id), &views)?;
        }
        Ok(true)
    }

    /// Whether the replicas and the leader are where the placement wants them, and have applied the whole log.
    fn is_settled(&self, placement::Range { id, placement, .. }: &placement::Range) -> bool {
        let raft = |node| Some(self.core(NodeId(node))?.store().replica(RangeId(*id))?.raft());
        let Some(leader) = raft(placement.leader).filter(|raft| raft.is_leader()) else {
            return false;
        };
        let voters =
            placement.replicas.iter().filter_map(|replica| raft::ReplicaId::new(replica.id));
        *leader.membership() == raft::Membership::of_voters(voters)
            && placement.replicas.iter().all(|replica| {
                let is_current =
                    raft(replica.node).is_some_and(|raft| raft.applied() == leader.last().index);
                is_current && replica.state() == ReplicaState::Active
            })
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
        let cores = self.hosts.keys().filter_map(|&id| Some((id, self.core(id)?)));
        let list = self
            .leader()
            .and_then(|id| self.core(id))
            .map(|core| Keyspaces(&core.machine().view()).all());
        format!("{}; {list:?}", cores.map(of_core).collect::<String>())
    }
}
