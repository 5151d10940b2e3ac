//! Creates and deletes keyspaces, and checks the replicas of their ranges.
//!
//! The clients of the plan concentrate on few keyspaces. So further clients use all of them, with pauses in which ranges
//! hibernate. Meanwhile faults occur and replicas move (`moves`). Afterwards, the moves must end, all replicas of a range must
//! have the same state, and other nodes must have none of it.

use std::collections::BTreeSet;

use catalog::{KeyspaceAction, KeyspaceChange};
use keyspace::Request;
use multiraft::{NodeId, RangeId, Replica};
use mvcc::View;
use mvcc::engine::partition::Partition;
use node_core::Input;
use node_core::ShardId;
use placement::{Duty, ReplicaState};

use super::catalog::Catalog;
use super::shards::Core;
use super::{Action, Cluster};
use crate::check::{Finding, Rules, unreadable};
use crate::plan::ClientRequest;

/// The average time between two requests.
const REQUEST_EVERY_US: u64 = 100_000;

/// One in this many requests is followed by a pause that is this many times as long, so that ranges hibernate.
const PAUSE_ONE_IN: u64 = 40;

/// One in this many requests deletes its keyspace. Two grant a lease, eight come from the operator, eight change users, and
/// twenty read.
const DELETE_ONE_IN: u64 = 80;

/// The clients that use all keyspaces: the first one, and their number.
pub(super) const CLIENTS: (u64, u64) = (0x100, 16);

/// The ranges that were awake at the end of a member's last turn.
pub(super) type Awake = BTreeSet<(NodeId, RangeId)>;

/// The replicas of the ranges that have a placement.
pub(super) fn placed_replicas(core: &Core) -> impl Iterator<Item = (RangeId, &Replica)> {
    core.replicas().filter(|&(range, _)| range != Catalog::RANGE)
}

/// The state of a range, without waking it.
pub(super) fn view_of(core: &Core, range: RangeId) -> Result<View, Finding> {
    if let Some(machine) = core.machine_of(range) {
        return Ok(machine.view());
    }
    let limits = mvcc::Limits { memtable_root_bits: 1, ..mvcc::Limits::default() };
    node_core::boot::open_range(core.first().engine(), range, limits)
        .map(|state| state.view())
        .map_err(unreadable)
}

/// After all moves, a sequencer has a replica on each node with one of its data ranges, and no other learner.
fn check_learners(ranges: &[placement::Range]) -> Result<(), Finding> {
    for sequencer in ranges.iter().filter(|range| range.role == placement::Role::Sequencer) {
        let data = ranges
            .iter()
            .filter(|one| one.role == placement::Role::Data { sequencer: sequencer.id });
        let voters = sequencer.placement.wanted().filter(|one| !one.is_learner);
        let needed = data.flat_map(|one| &one.placement.replicas).chain(voters);
        let needed: BTreeSet<u64> = needed.map(|one| one.node).collect();
        if needed != sequencer.placement.wanted().map(|one| one.node).collect() {
            return Err((
                "a sequencer follows its data ranges",
                format!("{needed:?}: {sequencer:?}"),
            ));
        }
    }
    Ok(())
}

impl Cluster {
    pub(super) fn core(&self, id: NodeId) -> Option<&Core> {
        Some(&self.hosts.get(&id)?.process.as_ref()?.core)
    }

    /// The records of the cluster on a node, if it is running.
    pub(super) fn catalog(&self, id: NodeId) -> Option<Catalog> {
        self.core(id).map(Catalog::of)
    }

    /// The state of a range on a node, if it is awake.
    pub(super) fn view(&self, id: NodeId, range: RangeId) -> Option<View> {
        Some(self.core(id)?.machine_of(range)?.view())
    }

    /// Sends a request for a random keyspace to a random member, and schedules the next one.
    pub(super) fn use_keyspace(&mut self) -> Result<(), Finding> {
        if self.healed || self.plan.profile.ranges == 0 {
            return Ok(());
        }
        let factor = if self.net.draw(PAUSE_ONE_IN) == 0 { PAUSE_ONE_IN } else { 1 };
        let next = self.now + self.draw_us(2 * REQUEST_EVERY_US * factor);
        self.post(next, Action::UseKeyspace);
        let is_ready =
            |id: &NodeId| self.hosts[id].is_up() && self.hosts[id].paused_until <= self.now;
        let ready: Vec<NodeId> = self.hosts.keys().copied().filter(is_ready).collect();
        let Some(&id) = ready.get(self.pick(ready.len())) else { return Ok(()) };
        self.start_added();
        if self.plan.profile.splits_default && self.net.draw(3) > 0 {
            if !self.split_default(id)? {
                self.send_drawn_request(id, catalog::DEFAULT_KEYSPACE)?;
            }
            return Ok(());
        }
        let number = 1 + self.net.draw(self.plan.profile.ranges);
        self.send_drawn_request(id, &self.keyspace_name(number))
    }

    fn send_drawn_request(&mut self, id: NodeId, name: &str) -> Result<(), Finding> {
        let change = |action, rules| KeyspaceChange {
            rules,
            reuse_name: true,
            // The judge expects a fresh store, and no client would end the alarm of a quota.
            bump_revision: Some(0),
            settings: catalog::KeyspaceSettings { quota_bytes: Some(0), ..Default::default() },
            ..KeyspaceChange::new(action, name)
        };
        let Some(keyspace) = self.catalog(id).expect("the member is running").by_name(name)? else {
            let rules = self.draw_rules();
            return self.create_keyspace(id, change(KeyspaceAction::Create, Some(rules)));
        };
        if self.plan.profile.merge_step_bytes.is_some() && self.net.draw(2) == 0 {
            self.merge_cold_keys(id, keyspace)?;
        }
        if self.plan.profile.splits_and_merges && self.net.draw(3) == 0 {
            return self.split_or_merge(id, keyspace);
        }
        let key = self.net.draw(self.plan.profile.keys.min(5));
        let request = match self.net.draw(DELETE_ONE_IN) {
            // A split keyspace needs longer to spread over the nodes.
            0 if self.plan.profile.boundaries == 0 || self.net.draw(4) == 0 => {
                return self.change_catalog(id, change(KeyspaceAction::Delete, None).into());
            }
            39 | 40 => return self.report_wrong_hash(id, keyspace),
            1 | 2 => ClientRequest::Grant { lease: key, ttl_s: 5 },
            3..=10 => {
                let request = self.draw_change(name);
                return self.change_catalog(id, request);
            }
            11..=18 => {
                ClientRequest::draw_users(&mut random::SplitMix64::new(self.net.draw(u64::MAX)))
            }
            19..=38 => ClientRequest::Get { key, serializable: false },
            _ => ClientRequest::Put { key, lease: None, prev: false, bytes: 64 },
        };
        let client = CLIENTS.0 + self.net.draw(CLIENTS.1);
        self.call(client, (id, keyspace), request).map(drop)
    }

    /// Sends a request of the operator, and ignores its response.
    pub(super) fn change_catalog(&mut self, id: NodeId, request: Request) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        let token = process.next_token();
        self.step(id, Input::Client(Catalog::RANGE.into(), token, request.into()))
    }

    /// Checks the replicas of a shard after its flush.
    pub(super) fn check_replicas(&mut self, id: NodeId, shard: ShardId) -> Result<(), Finding> {
        let Some(process) = self.hosts.get(&id).and_then(|host| host.process.as_ref()) else {
            return Ok(());
        };
        for (range, _) in process.core.placed_in(shard) {
            if process.core.machine_of(range).is_some() {
                self.awake.insert((id, range));
            } else if self.awake.remove(&(id, range)) {
                self.tally.count("range hibernated");
            }
        }
        self.check_routes(id, shard)?;
        if self.is_after_disaster { Ok(()) } else { self.check_moves(id, shard) }
    }

    /// Checks that a member does not confuse the ids of replicas and nodes. That would only cause timeouts.
    fn check_routes(&self, id: NodeId, shard: ShardId) -> Result<(), Finding> {
        let Some(core) = self.core(id) else { return Ok(()) };
        for (range, own) in core.placed_in(shard) {
            let Some(to) = core.with(range).leader_of(range) else { continue };
            let has_leader = |node: &NodeId| {
                let replica = self.hosts.get(node).and_then(|host| host.raft_of(range));
                replica.is_some_and(|raft| Some(raft.id()) == own.raft().leader())
            };
            if !has_leader(&to) && self.hosts.keys().any(has_leader) {
                let what = format!("n{:x} names n{:x} for range {}", id.0, to.0, range.0);
                return Err(("requests go to the node of the leader", what));
            }
        }
        Ok(())
    }

    pub(super) fn pick(&mut self, count: usize) -> usize {
        usize::try_from(self.net.draw(count as u64)).unwrap_or(0)
    }

    /// Whether the ranges need no further work on these members, which have the same catalog. If so, compares their states.
    pub(super) fn have_ranges_converged(&self, members: &[NodeId]) -> Result<bool, Finding> {
        let cores: Vec<_> = members.iter().filter_map(|&id| self.core(id)).collect();
        let catalog = Catalog::of(cores[0]);
        let (nodes, mut ranges) = (catalog.nodes()?, catalog.placed_ranges()?);
        let leader = self.leader().map_or(0, |leader| leader.0);
        let tiers = ranges.iter().map(|range| range.rules.survive.clone()).collect();
        if nodes.iter().any(|node| node.duty == Duty::Leaving)
            || placement::plan_voters(&nodes, leader, &tiers).is_some()
            || !catalog.running_jobs()?.is_empty()
            || !self.have_spans_converged(&catalog)?
            || !placement::plan(&nodes, &mut ranges).is_empty()
            || !ranges.iter().all(|range| self.is_converged(range, &nodes))
        {
            return Ok(false);
        }
        for core in &cores {
            let belongs = |id| {
                ranges.iter().any(|range| {
                    range.id == id && range.placement.on(core.first().store().node().0).is_some()
                })
            };
            let held = Partition::numbers(&**core.first().engine())
                .map_err(unreadable)?
                .into_iter()
                .map(|number| number / 2);
            if !held
                .chain(placed_replicas(core).map(|(range, _)| range.0))
                .all(|id| id == Catalog::RANGE.0 || belongs(id))
            {
                return Ok(false);
            }
        }
        check_learners(&ranges)?;
        self.check_identical(Catalog::RANGE, &cores)?;
        for placement::Range { id, placement, .. } in ranges {
            let nodes = placement.replicas.iter().map(|replica| NodeId(replica.node));
            let cores: Vec<_> = nodes.filter_map(|node| self.core(node)).collect();
            // A commit is visible in the state before the flush that publishes it.
            let published = self.rules.get(&RangeId(id)).map_or(i64::MAX, Rules::revision);
            for core in &cores {
                if view_of(core, RangeId(id))?.revision().0 > published && !self.is_after_disaster {
                    return Ok(false);
                }
            }
            self.check_identical(RangeId(id), &cores)?;
        }
        Ok(true)
    }

    /// Whether a keyspace has leases according to its leader, or has no leader.
    pub(super) fn may_have_leases(&self) -> Result<bool, Finding> {
        let Some(catalog) = self.leader().and_then(|id| self.catalog(id)) else { return Ok(true) };
        for keyspace in catalog.keyspaces()? {
            let leader = self.leader_of(keyspace.range).and_then(|id| self.core(id));
            let Some(core) = leader else { return Ok(true) };
            if !keyspace::leases(&view_of(core, keyspace.range)?).map_err(unreadable)?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the replicas and the leader are where the placement wants them, and have applied the whole log.
    fn is_converged(&self, range: &placement::Range, nodes: &[placement::Node]) -> bool {
        let placement::Range { id, placement, rules, .. } = range;
        let raft = |node| Some(self.core(NodeId(node))?.replica(RangeId(*id))?.raft());
        let elected = || self.leader_of(RangeId(*id)).map_or(0, |leader| leader.0);
        let leader =
            raft(if rules.replicated_on_all_members { elected() } else { placement.leader });
        let Some(leader) = leader.filter(|raft| raft.is_leader()) else { return false };
        let with_role = |is_learner| {
            let replicas =
                placement.replicas.iter().filter(move |one| one.is_learner == is_learner);
            replicas.filter_map(|replica| raft::ReplicaId::new(replica.id))
        };
        let wanted = raft::Membership {
            learners: with_role(true).collect(),
            ..raft::Membership::of_voters(with_role(false))
        };
        let has_its_role = |node: &placement::Node| {
            placement.on(node.id).is_some_and(|own| own.is_learner == node.is_learner)
        };
        *leader.membership() == wanted
            && !placement.is_moving()
            && (!rules.replicated_on_all_members || nodes.iter().all(has_its_role))
            && placement.replicas.iter().all(|replica| {
                let is_current =
                    raft(replica.node).is_some_and(|raft| raft.applied() == leader.last().index);
                is_current && replica.state() == ReplicaState::Active
            })
    }

    /// All replicas of a converged range have the same keys, leases and users, and every revision that was ever applied.
    fn check_identical(&self, range: RangeId, cores: &[&Core]) -> Result<(), Finding> {
        let revision = self.rules.get(&range).map_or(0, Rules::revision);
        let (mut states, mut hashes) = (Vec::new(), BTreeSet::new());
        for core in cores {
            let view = view_of(core, range)?;
            let hash = view.hash().map_err(unreadable)?;
            // A replica that has never woken lacks even the row of its membership.
            hashes.extend((view.applied().index > 0).then_some(hash));
            states.push((core.first().store().node(), view.applied(), view.revision().0, hash));
        }
        if hashes.len() > 1
            || states.iter().any(|state| {
                state.2 != revision && !self.is_after_disaster && range != Catalog::RANGE
            })
        {
            let what = format!("range {} at revision {revision}: {states:?}", range.0);
            return Err(("identical states", what));
        }
        Ok(())
    }

    /// The state of all replicas of keyspaces, for a report.
    pub(super) fn describe_keyspaces(&self) -> String {
        let of_core = |(id, core): (NodeId, &Core)| {
            let of_replica = |(range, replica): (RangeId, &Replica)| {
                let raft = replica.raft();
                let (role, applied, members) = (raft.role(), raft.applied(), raft.membership());
                format!("; n{:x} range {}: {role:?}, applied {applied}, {members}", id.0, range.0)
            };
            placed_replicas(core).map(of_replica).collect::<String>()
        };
        let cores = self.hosts.keys().filter_map(|&id| Some((id, self.core(id)?)));
        let catalog = self.leader().and_then(|id| self.catalog(id));
        let list = catalog.map(|one| (one.placed_ranges(), one.running_jobs(), one.nodes()));
        format!("{}; {list:?}", cores.map(of_core).collect::<String>())
    }
}
