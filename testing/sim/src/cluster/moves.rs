//! Makes replicas and leaders of keyspaces move, and checks each move.
//!
//! The operator changes rules and localities, drains nodes, and lets nodes join, while the plan injects its faults.
//!
//! Caveat: A range with fewer than three replicas does not survive a lost disk, and a node cannot leave if no other one may
//! take its replicas. So the operator uses such rules only if the plan has no faults of these kinds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::{KeyspaceAction, KeyspaceChange, NodeAction, NodeChange, RangeMove};
use keyspace::{Error, Request};
use multiraft::{NodeId, RangeId, Replica};
use node_core::ShardId;
use node_core::Token;
use placement::{Placement, ReplicaState, Rules};
use raft::{LogIndex, Membership, ReplicaId};

use super::Cluster;
use super::catalog::Catalog;
use super::ranges::placed_replicas;
use crate::check::{Finding, in_range, is_quorum};
use crate::plan::{Event, Fault};

/// No node joins a cluster with this many machines.
const HOSTS_MAX: usize = 7;

/// What the simulator has observed of the replicas of one range.
#[derive(Default)]
struct Seen {
    /// The node of each replica that has ever existed.
    nodes: BTreeMap<ReplicaId, NodeId>,
    /// The last committed entry that each replica has had on disk.
    durable: BTreeMap<ReplicaId, LogIndex>,
    /// The highest index that any replica has delivered, and the membership there.
    latest: (LogIndex, Membership),
    /// When that membership lost each of its former replicas.
    removed_at: BTreeMap<ReplicaId, Duration>,
    /// The replicas that a placement has allowed to be erased.
    erasable: BTreeSet<ReplicaId>,
    /// The lowest number of replicas that any placement has wanted.
    wanted_min: Option<usize>,
}

/// What the simulator has observed of all moves.
#[derive(Default)]
pub(crate) struct Observed {
    ranges: BTreeMap<RangeId, Seen>,
    /// For each member: its process, and the applied index at which its list was last checked.
    lists: BTreeMap<NodeId, (u64, u64)>,
    /// The processes that are stopping as planned, or were asked for a transfer. They give their leaderships to any replica.
    pub(super) stopping: BTreeSet<(NodeId, u64)>,
    /// The requests that frontends have made when their process started: their replica, and that time.
    opens: BTreeMap<(NodeId, u64, Token), (RangeId, ReplicaId, Duration)>,
}

/// Tries all ways to divide the voters into two groups. Learners count for no quorum, and a sequencer can have dozens.
fn quorums_intersect(old: &Membership, new: &Membership) -> bool {
    let mut all: Vec<ReplicaId> = old.members().union(&new.members()).copied().collect();
    all.retain(|&id| old.is_voter(id) || new.is_voter(id));
    (0_u32..1 << all.len()).all(|side| {
        let is_left = |id: &ReplicaId| all.binary_search(id).is_ok_and(|at| side >> at & 1 == 1);
        !(is_quorum(old, is_left) && is_quorum(new, |id| !is_left(id)))
    })
}

impl Seen {
    fn placement(&mut self, placement: &Placement, rules: &Rules) -> Result<(), Finding> {
        for replica in &placement.replicas {
            let (id, node) =
                (ReplicaId::new(replica.id).expect("ids are not 0"), NodeId(replica.node));
            if *self.nodes.entry(id).or_insert(node) != node {
                return Err(("the id of a replica is never used again", format!("{placement:?}")));
            }
            self.erasable.extend((replica.state() == ReplicaState::Removed).then_some(id));
        }
        // As in etcd, the removal of a member does not wait until another one has its data.
        let removes_member = rules.replicated_on_all_members
            && placement.with(ReplicaState::Leaving).next().is_some();
        let voters = placement.wanted().filter(|one| !one.is_learner);
        let wanted =
            voters.filter(|one| !removes_member || one.state() == ReplicaState::Active).count();
        self.wanted_min = Some(self.wanted_min.map_or(wanted, |before| before.min(wanted)));
        self.check_erasable()
    }

    fn check_erasable(&self) -> Result<(), Finding> {
        match self.erasable.iter().find(|&&id| self.latest.1.contains(id)) {
            Some(id) => {
                Err(("only a removed replica is erased", format!("{id} in {}", self.latest.1)))
            }
            None => Ok(()),
        }
    }

    /// Returns whether the voters have changed.
    fn replica(&mut self, now: Duration, replica: &Replica) -> Result<bool, Finding> {
        let raft = replica.raft();
        let durable = self.durable.entry(raft.id()).or_default();
        if raft.last().index < *durable {
            let what = format!("replica {} had entry {durable}", raft.id());
            return Err(("a replica keeps its committed entries", what));
        }
        *durable = raft.committed().min(raft.durable()).max(*durable);
        if raft.delivered() <= self.latest.0 {
            return Ok(false);
        }
        let new = raft.membership();
        let (_, old) = std::mem::replace(&mut self.latest, (raft.delivered(), new.clone()));
        if old == *new || old.voters.is_empty() {
            return Ok(false);
        }
        if !quorums_intersect(&old, new) {
            return Err((
                "quorums before and after a change intersect",
                format!("{old}, then {new}"),
            ));
        }
        if new.voters.len() < old.voters.len() && Some(new.voters.len()) < self.wanted_min {
            return Err((
                "a range keeps as many voters as it should have",
                format!("{old}, then {new}"),
            ));
        }
        self.removed_at.extend(old.members().into_iter().map(|id| (id, now)));
        self.removed_at.retain(|&id, _| !new.contains(id));
        self.check_erasable().map(|()| old.voters != new.voters)
    }

    fn voters(&self) -> impl Iterator<Item = NodeId> {
        let membership = &self.latest.1;
        self.nodes.iter().filter(|(id, _)| membership.is_voter(**id)).map(|(_, &node)| node)
    }
}

impl Cluster {
    pub(super) fn plan_has(&self, is_it: fn(&Fault) -> bool) -> bool {
        self.plan.events.iter().any(|one| matches!(&one.event, Event::Fault(fault) if is_it(fault)))
    }

    pub(super) fn loses_disks(&self) -> bool {
        self.plan_has(|fault| matches!(fault, Fault::Wipe { .. } | Fault::Rot { .. }))
    }

    pub(super) fn removes_nodes(&self) -> bool {
        self.loses_disks() || self.plan_has(|fault| matches!(fault, Fault::Remove { .. }))
    }

    pub(super) fn draw_rules(&mut self) -> Rules {
        let counts: &[u32] = if self.loses_disks() { &[0, 3, 5] } else { &[0, 1, 1, 2, 3, 5] };
        let replicas = counts[self.pick(counts.len())];
        let mut filter = |sign| {
            let zone = self.net.draw(6);
            (zone < 3).then(|| format!("zone{sign}{zone}")).into_iter().collect()
        };
        let leader_preferences = filter("=");
        let constraints: Vec<String> = filter("!=");
        let constraints = if self.removes_nodes() { Vec::new() } else { constraints };
        Rules { replicas, constraints, leader_preferences, ..Rules::default() }
    }

    /// A request of the operator that may cause moves.
    pub(super) fn draw_change(&mut self, keyspace: &str) -> Request {
        let ids: Vec<NodeId> = self.hosts.keys().copied().collect();
        let node = ids[self.pick(ids.len())].0;
        let change = |action| KeyspaceChange { node, ..KeyspaceChange::new(action, keyspace) };
        let with_token = |action| NodeChange {
            token: "t".into(),
            ttl_s: u64::MAX,
            ..NodeChange::new(action, node)
        };
        if let Some(request) = self.draw_manual_move(keyspace, NodeId(node)) {
            return request.into();
        }
        let may_join = !self.removes_nodes() && ids.len() < HOSTS_MAX;
        match self.net.draw(12) {
            0 => change(KeyspaceAction::SetLeader).into(),
            1 if !self.removes_nodes() => NodeChange {
                force: self.net.draw(4) > 0,
                seen_revision: self.catalog(NodeId(node)).map_or(0, |of| of.records().revision().0),
                ..NodeChange::new(NodeAction::Drain, node)
            }
            .into(),
            2 => NodeChange::new(NodeAction::Resume, node).into(),
            3 if may_join => with_token(NodeAction::AddToken).into(),
            4 if may_join => {
                let peer_urls = vec![format!("http://j{}:1", ids.len())];
                NodeChange { peer_urls, ..with_token(NodeAction::Join) }.into()
            }
            5 | 6 if self.hosts[&NodeId(node)].is_up() => {
                let locality = vec![format!("zone={}", self.net.draw(3))];
                catalog::Publish { locality, ..self.hosts[&NodeId(node)].description() }.into()
            }
            kind => {
                let name = if kind == 7 { catalog::DEFAULT_KEYSPACE } else { keyspace };
                let rules = Some(self.draw_rules());
                KeyspaceChange { rules, ..KeyspaceChange::new(KeyspaceAction::Update, name) }.into()
            }
        }
    }

    /// Sometimes moves one range of a split keyspace to a node, so that the sequencer needs other learners.
    fn draw_manual_move(&mut self, keyspace: &str, to: NodeId) -> Option<RangeMove> {
        let mut all = self.catalog(to)?.placed().ok()?;
        all.retain(|one| one.keyspace.is_split() && one.keyspace.name == keyspace);
        if all.is_empty() || self.net.draw(3) != 0 {
            return None;
        }
        let placed = &all[self.pick(all.len())];
        let voters = placed.ruled();
        let from = voters.replicas.get(self.pick(voters.replicas.len()))?.node;
        let from = if voters.on(to.0).is_some() { 0 } else { from };
        Some(RangeMove { range: placed.range.id().0, from, to: to.0 })
    }

    /// Checks the list and the replicas of a member after a flush.
    pub(super) fn check_moves(&mut self, id: NodeId, shard: ShardId) -> Result<(), Finding> {
        let Some((host, process)) =
            self.hosts.get(&id).and_then(|host| Some((host, host.process.as_ref()?)))
        else {
            return Ok(());
        };
        let (core, seen) = (&process.core, &mut self.moves);
        let catalog = Catalog::of(core);
        let list = (host.incarnation, catalog.applied());
        let before = seen.lists.insert(id, list);
        let mut is_between_groups = false;
        if before != Some(list) {
            for placed in catalog.placed_ranges()? {
                is_between_groups |=
                    placed.rules.replicated_on_all_members && placed.placement.is_moving();
                let range = RangeId(placed.id);
                seen.ranges
                    .entry(range)
                    .or_default()
                    .placement(&placed.placement, &placed.rules)
                    .map_err(in_range(id, range))?;
            }
        }
        for (range, replica) in core.placed_in(shard) {
            let changed = seen.ranges.entry(range).or_default().replica(self.now, replica);
            self.tally
                .add("voters of a keyspace changed", changed.map_err(in_range(id, range))?.into());
            // Other transfers, because of a full disk, begin only when the leader serves.
            let raft = replica.raft();
            let is_blind = raft
                .peers()
                .any(|peer| Some(peer.id) == raft.transfer_target() && peer.matched.0 == 0);
            if is_blind
                && !raft.is_term_committed()
                && !seen.stopping.contains(&(id, host.incarnation))
            {
                return Err(in_range(id, range)((
                    "leaders move only to replicas that have caught up",
                    String::new(),
                )));
            }
        }
        if is_between_groups {
            self.maybe_target(
                8,
                id,
                "targeted: power failure between the two groups of a member change",
            );
        }
        if before.is_none_or(|(incarnation, _)| incarnation != list.0) {
            self.open_all(id)
        } else {
            Ok(())
        }
    }

    /// Frontends ask for all keyspaces of a process that has just started.
    fn open_all(&mut self, id: NodeId) -> Result<(), Finding> {
        let placed = self
            .catalog(id)
            .map(|catalog| catalog.placed_ranges())
            .transpose()?
            .unwrap_or_default();
        // As in etcd, a member serves its old data.
        let may_move = |range: RangeId| {
            !placed.iter().any(|one| one.id == range.0 && one.rules.replicated_on_all_members)
        };
        let replicas = self
            .core(id)
            .into_iter()
            .flat_map(placed_replicas)
            .filter(|&(range, _)| may_move(range));
        for (range, replica) in
            replicas.map(|(range, own)| (range, own.raft().id())).collect::<Vec<_>>()
        {
            let Some(process) = self.process(id) else { break };
            let token = process.next_token();
            self.moves
                .opens
                .insert((id, self.hosts[&id].incarnation, token), (range, replica, self.now));
            self.step_open(id, range, token)?;
        }
        Ok(())
    }

    /// Checks the answer to such a request, if the token belongs to one.
    pub(super) fn check_opened(
        &mut self,
        id: NodeId,
        token: Token,
        answer: &Result<(), Error>,
    ) -> Result<(), Finding> {
        let asked = self.moves.opens.remove(&(id, self.hosts[&id].incarnation, token));
        let Some((range, replica, started)) = asked else { return Ok(()) };
        let Some(seen) = self.moves.ranges.get(&range) else { return Ok(()) };
        let is_replaced = seen.removed_at.get(&replica).is_some_and(|&at| at < started);
        self.tally.add("restart with a replaced replica", is_replaced.into());
        if is_replaced && answer.is_ok() {
            return Err(in_range(id, range)((
                "a replaced replica serves no client",
                format!("{replica}"),
            )));
        }
        Ok(())
    }

    /// A member ends because it was removed, so no keyspace may need its vote.
    pub(super) fn check_empty(&self, id: NodeId) -> Result<(), Finding> {
        let Some(core) = self.core(id) else { return Ok(()) };
        let is_voter = |range: &RangeId| {
            self.moves.ranges.get(range).is_some_and(|seen| seen.voters().any(|node| node == id))
        };
        let ranges = placed_replicas(core).map(|(range, _)| range);
        match ranges.filter(|&range| !self.was_deleted(range)).find(is_voter) {
            None => Ok(()),
            Some(range) => {
                Err(in_range(id, range)(("a removed member is no voter", String::new())))
            }
        }
    }

    /// The nodes of the voters in the latest membership of a range.
    pub(super) fn voters_of(&self, range: RangeId) -> Vec<NodeId> {
        self.moves.ranges.get(&range).into_iter().flat_map(Seen::voters).collect()
    }

    /// Whether these nodes can commit in a range. A joint configuration needs a majority of both halves, not of their union.
    pub(super) fn is_quorum_of(&self, range: RangeId, group: &[NodeId]) -> bool {
        let Some(Seen { nodes, latest: (_, membership), .. }) = self.moves.ranges.get(&range)
        else {
            return false;
        };
        let is_majority = |voters: &BTreeSet<ReplicaId>| {
            2 * voters
                .iter()
                .filter_map(|id| nodes.get(id))
                .filter(|node| group.contains(node))
                .count()
                > voters.len()
        };
        is_majority(&membership.voters)
            && (!membership.is_joint() || is_majority(&membership.voters_outgoing))
    }

    fn was_deleted(&self, range: RangeId) -> bool {
        self.hosts
            .keys()
            .filter_map(|&id| self.catalog(id))
            .any(|catalog| catalog.was_deleted(range))
    }

    /// Whether all present and future keyspaces have three voters, as far as this member knows.
    pub(super) fn are_keyspaces_replicated(&self, id: NodeId) -> bool {
        let Some(catalog) = self.catalog(id) else { return false };
        let nodes = catalog.nodes().unwrap_or_default();
        let is_safe = |range: &placement::Range| {
            let seen = self.moves.ranges.get(&RangeId(range.id)).map(|seen| &seen.latest.1);
            range.placement.voting().serving().count() >= 3
                && !(range.rules.replicated_on_all_members && range.placement.is_moving())
                && seen.is_some_and(|latest| latest.voters.len() >= 3)
        };
        nodes.iter().filter(|node| node.duty == placement::Duty::Serving).count() >= 3
            && catalog.running_jobs().is_ok_and(|jobs| jobs.is_empty())
            && catalog.placed_ranges().is_ok_and(|all| all.iter().all(is_safe))
    }
}
