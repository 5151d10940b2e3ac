//! Plans the moves of replicas and leaders.
//!
//! The goals have a fixed order, and no move makes an earlier goal worse:
//!
//! 1. No replica is on a node that is dead, leaves, or violates a constraint. The range has enough replicas.
//! 2. The replicas have the best locations ([`Misfit`]).
//! 3. No replica is on a node whose disk is almost full.
//! 4. The nodes have similar amounts of data in large ranges, similar loads in the other data ranges of busy keyspaces, and
//!    similar numbers of replicas.
//!
//! A leader is on a node that is available, is not [suspect](Health::Suspect), and passes the best preference. Among these nodes, the
//! leaders of busy ranges are balanced by their load, and all others by their number. The module `split` adds the needs of split keyspaces.
//!
//! A move for balance needs a margin, so that the sum of the squares of all counts decreases. So the moves end as long as
//! nodes and load stay the same.

mod chain;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use crate::fit::{Misfit, exchange, mixed, spare};
use crate::split::{Role, plan_learners};
use crate::{Disk, Duty, Health, Node, Placement, Reason, Replica, ReplicaState, Rules};

/// The maximum number of replicas that join one node at the same time.
const JOINING_MAX: usize = 32;

/// The maximum number of ranges that one plan changes.
const CHANGES_MAX: usize = 512;

/// Two counts are balanced if they differ by at most 1 plus the higher count divided by this number.
const MARGIN_DIVISOR: usize = 20;
/// Below this size, a data range of a busy keyspace is balanced only by its load. Moves for its bytes would undo that.
const BUSY_RANGE_BYTES_MAX: u64 = 256 << 20;

/// A range, as the plan sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    /// Its id.
    pub id: u64,
    /// Its rules.
    pub rules: Rules,
    /// Its placement.
    pub placement: Placement,
    /// The requests per second that its leader receives, if the range is busy. Otherwise 0.
    pub load: u64,
    /// Its size, if the range is large. Otherwise 0.
    pub bytes: u64,
    /// Its part in its keyspace. A plan needs all ranges of a keyspace, or none.
    pub role: Role,
    /// Whether a split of it is queued. It then does not move for balance, because the split would wait for the move.
    pub awaits_split: bool,
}

impl Range {
    /// The range without the learners that it has as a sequencer.
    pub(crate) fn voting(&self) -> Cow<'_, Self> {
        match self.role {
            Role::Sequencer => {
                Cow::Owned(Self { placement: self.placement.voting(), ..self.clone() })
            }
            _ => Cow::Borrowed(self),
        }
    }

    /// The whole placement, given a new one for [`Self::voting`].
    pub(crate) fn with_voting(&self, planned: Placement) -> Placement {
        if self.role == Role::Sequencer { self.placement.with_voting(&planned) } else { planned }
    }
}

/// Chooses the nodes for a new range. Returns `None` if no node passes the constraints.
///
/// This function does not know the other ranges. Consecutive ids receive their leaders in turn, and their other replicas by
/// a hash, so the ranges of a failed node are spread over all others.
#[must_use]
pub fn first_placement(id: u64, rules: &Rules, nodes: &[Node]) -> Option<Placement> {
    let is_allowed = |node: &&Node| {
        matches!(node.duty, Duty::Serving | Duty::Draining) && rules.allow(&node.locality)
    };
    let mut left: Vec<&Node> = nodes.iter().filter(is_allowed).collect();
    let trouble =
        |node: &Node| (!node.is_up(), node.duty != Duty::Serving, node.disk == Disk::Full);
    let as_leader =
        |node: &Node| (trouble(node), is_suspect(node), rules.leader_rank(node), node.disk);
    let best = left.iter().map(|node| as_leader(node)).min()?;
    let leaders: Vec<&Node> = left.iter().copied().filter(|node| as_leader(node) == best).collect();
    let mut chosen = vec![leaders[usize::try_from(id % leaders.len() as u64).unwrap_or(0)]];
    while chosen.len() < rules.target() {
        left.retain(|node| chosen.iter().all(|other| other.id != node.id));
        let rate = |node: &&&Node| {
            let misfit = Misfit::of(rules, &exchange(&chosen, None, Some(node)));
            (trouble(node), misfit, is_suspect(node), node.disk, mixed(id, node.id))
        };
        let Some(next) = left.iter().min_by_key(rate) else { break };
        chosen.push(next);
    }
    Some(Placement::bootstrapped(&chosen.iter().map(|node| node.id).collect::<Vec<_>>()))
}

/// Changes the placements of some ranges, but not their generations. Returns the positions of these ranges.
///
/// `nodes` lacks the nodes that were removed from the cluster. Call the function again when placements or nodes have
/// changed.
pub fn plan(nodes: &[Node], ranges: &mut [Range]) -> Vec<usize> {
    let passes: [Pass; 3] =
        [|p, range| p.repair(range), |p, range| p.lead(range), |p, range| p.improve(range)];
    plan_with(nodes, ranges, &passes)
}

/// Like [`plan`], but moves no replica. Sequencers still receive the learners without which their data ranges cannot work.
pub fn plan_leaders(nodes: &[Node], ranges: &mut [Range]) -> Vec<usize> {
    plan_with(nodes, ranges, &[|p, range| p.lead(range)])
}

/// Returns the next placement of a range, if it should change.
type Pass = fn(&Planner<'_>, &Range) -> Option<Placement>;

fn is_suspect(node: &Node) -> bool {
    node.health == Health::Suspect
}

fn busy_sequencers(ranges: &[Range]) -> BTreeSet<u64> {
    let is_busy = |range: &&Range| {
        range.role == Role::Sequencer && range.placement.saturated_at_per_s.is_some()
    };
    ranges.iter().filter(is_busy).map(|sequencer| sequencer.id).collect()
}

fn plan_with(nodes: &[Node], ranges: &mut [Range], passes: &[Pass]) -> Vec<usize> {
    let mut planner = Planner {
        nodes,
        usage: BTreeMap::new(),
        sequencers: BTreeMap::new(),
        busy: busy_sequencers(ranges),
    };
    ranges.iter().for_each(|range| planner.count(range, 1));
    let mut changed = Vec::new();
    for pass in passes {
        for (at, range) in ranges.iter_mut().enumerate() {
            if changed.len() < CHANGES_MAX
                && let Some(placement) = planner.without_removed_nodes(range).or_else(|| {
                    let planned = (!range.rules.replicated_on_all_members)
                        .then(|| pass(&planner, &range.voting()));
                    Some(range.with_voting(planned??))
                })
            {
                planner.count(range, -1);
                range.placement = placement;
                if !range.rules.replicated_on_all_members {
                    range.placement.leader = planner.leader_of(&range.voting());
                }
                planner.count(range, 1);
                changed.push(at);
            }
        }
    }
    changed.extend(chain::pass_leaders_on(&mut planner, ranges));
    changed.extend(adapt_to_data_ranges(nodes, ranges).take(CHANGES_MAX));
    changed.sort_unstable();
    changed.dedup();
    changed
}

/// Adapts the learners of the sequencers, and yields the position of each sequencer that changes.
fn adapt_to_data_ranges(nodes: &[Node], ranges: &mut [Range]) -> impl Iterator<Item = usize> {
    let mut needed = BTreeMap::<u64, BTreeSet<u64>>::new();
    for Range { role, placement, .. } in &*ranges {
        if let Role::Data { sequencer } = *role {
            let listed =
                placement.replicas.iter().filter(|one| one.state() != ReplicaState::Removed);
            needed.entry(sequencer).or_default().extend(listed.map(|one| one.node));
        }
    }
    ranges.iter_mut().enumerate().filter_map(move |(at, sequencer)| {
        sequencer.placement =
            plan_learners(&sequencer.placement, needed.get(&sequencer.id)?, nodes)?;
        Some(at)
    })
}

/// What a node has, including the moves that are planned or running.
#[derive(Clone, Copy, Default)]
struct Usage {
    replicas: usize,
    joining: usize,
    /// The number of ranges that the node leads. Data ranges count only in `data_leaders`.
    leaders: usize,
    data_leaders: usize,
    /// The load of all ranges that it leads, and that of the sequencers among them.
    load: u64,
    sequencer_load: u64,
    /// The load of all ranges of which it has a replica.
    replicated_load: u64,
    bytes: u64,
}

impl Usage {
    /// Returns the leader count and the load by which the leader of a range with this role is balanced. For a sequencer, they exclude the
    /// data ranges, because their leaders would follow the sequencer from node to node.
    fn leading(self, role: Role) -> (usize, u64) {
        match role {
            Role::Whole => (self.leaders, self.load),
            Role::Sequencer => (self.leaders, self.sequencer_load),
            Role::Data { .. } => (self.leaders + self.data_leaders, self.load),
        }
    }
}

/// See [`Planner::leader_rank`]. An earlier field outweighs all later ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LeaderRank {
    /// The reasons for which the node cannot or must not lead, the gravest first.
    need: [bool; 4],
    is_suspect: bool,
    preference: usize,
    is_away_from_sequencer: bool,
}

struct Planner<'a> {
    nodes: &'a [Node],
    usage: BTreeMap<u64, Usage>,
    /// The placements of the sequencers, by their ids.
    sequencers: BTreeMap<u64, Placement>,
    /// The sequencers of the busy keyspaces.
    busy: BTreeSet<u64>,
}

#[cfg_attr(feature = "broken", broken::variants)]
fn is_unbalanced(more: usize, fewer: usize) -> bool {
    // broken BalancesWithoutMargin: return more > fewer;
    more > fewer + 1 + more / MARGIN_DIVISOR
}

/// Whether it pays to move a leader away from a node with the load `before`, if the new node then has the load `after`. Measurements
/// vary, so a move must gain a fifth.
fn relieves(before: u64, after: u64) -> bool {
    5 * after < 4 * before
}

impl<'a> Planner<'a> {
    fn node(&self, id: u64) -> Option<&'a Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    fn usage(&self, node: u64) -> Usage {
        self.usage.get(&node).copied().unwrap_or_default()
    }

    /// Adds a range to the usage if `sign` is 1, and subtracts it if `sign` is -1.
    fn count(&mut self, range: &Range, sign: isize) {
        let add = |sum: &mut u64, amount: u64| {
            *sum = sum.saturating_add_signed(sign as i64 * amount.cast_signed())
        };
        let count = |sum: &mut usize| *sum = sum.saturating_add_signed(sign);
        // A range without a quorum cannot move, and must not keep others waiting.
        let (can_move, leader) = (self.has_quorum(range), range.placement.leader);
        let bytes = self.balanced_bytes(range);
        for replica in range.voting().placement.wanted() {
            let usage = self.usage.entry(replica.node).or_default();
            count(&mut usage.replicas);
            add(&mut usage.bytes, bytes);
            add(&mut usage.replicated_load, range.load);
            if can_move && replica.state() == ReplicaState::Joining {
                count(&mut usage.joining);
            }
        }
        let usage = self.usage.entry(leader).or_default();
        add(&mut usage.load, range.load);
        match range.role {
            Role::Whole => count(&mut usage.leaders),
            Role::Sequencer => {
                count(&mut usage.leaders);
                add(&mut usage.sequencer_load, range.load);
                self.sequencers.entry(range.id).or_default().clone_from(&range.placement);
            }
            Role::Data { .. } => count(&mut usage.data_leaders),
        }
    }

    /// `None` unless this is a data range.
    fn sequencer_of(&self, range: &Range) -> Option<&Placement> {
        let Role::Data { sequencer } = range.role else { return None };
        self.sequencers.get(&sequencer)
    }

    fn is_in_busy_keyspace(&self, range: &Range) -> bool {
        matches!(range.role, Role::Data { sequencer } if self.busy.contains(&sequencer))
    }

    fn moves_for_load(&self, range: &Range) -> bool {
        range.load > 0 && self.is_in_busy_keyspace(range)
    }

    fn balanced_bytes(&self, range: &Range) -> u64 {
        if self.moves_for_load(range) && range.bytes < BUSY_RANGE_BYTES_MAX {
            0
        } else {
            range.bytes
        }
    }

    fn has_quorum(&self, range: &Range) -> bool {
        range.placement.has_quorum(self.nodes)
    }

    /// The nodes of the wanted replicas, without removed nodes.
    fn wanted_nodes(&self, range: &Range) -> Vec<&'a Node> {
        range.placement.wanted().filter_map(|replica| self.node(replica.node)).collect()
    }

    /// The nodes that could receive a replica, now or soon.
    fn candidates(&self, range: &Range) -> impl Iterator<Item = &'a Node> {
        self.nodes.iter().filter(|node| {
            node.duty == Duty::Serving
                && node.health < Health::Overdue
                && !range.placement.on(node.id).is_some_and(Replica::is_wanted)
                && range.rules.allow(&node.locality)
        })
    }

    /// Whether a node may soon be able to take a replica of the range. Any starting node counts, because its locality is not known yet.
    fn expects_new_node(&self, range: &Range) -> bool {
        self.candidates(range).next().is_some() || self.nodes.iter().any(Node::is_starting)
    }

    /// Returns the best node that passes the filter `may`, for a new replica that replaces the one on `old`. Returns `None` if there is no
    /// such node, or if it cannot take the replica yet. The range then waits, because a worse choice would cause a second move.
    fn best_node(
        &self,
        range: &Range,
        old: Option<u64>,
        may: impl Fn(&Node) -> bool,
    ) -> Option<(Misfit, &'a Node)> {
        let wanted = self.wanted_nodes(range);
        let state_on = |node: &Node| range.placement.on(node.id).map(Replica::state);
        let is_busy = |node: &Node| {
            state_on(node) == Some(ReplicaState::Removed)
                || self.usage(node.id).joining >= JOINING_MAX
        };
        let rate = |node| (Misfit::of(&range.rules, &exchange(&wanted, old, Some(node))), node);
        let is_corrupt =
            |node: &Node| range.placement.on(node.id).is_some_and(|own| own.is_corrupt);
        let usable =
            |node: &&Node| node.is_up() && node.disk < Disk::Full && !is_corrupt(node) && may(node);
        let best = self.candidates(range).filter(usable).map(rate).min_by_key(|&(misfit, node)| {
            let lacks_data = state_on(node) != Some(ReplicaState::Leaving);
            let (trouble, hash) = ((is_suspect(node), node.disk), mixed(range.id, node.id));
            (misfit, lacks_data, trouble, self.fullness(range, node), hash)
        });
        best.filter(|(_, node)| !is_busy(node))
    }

    /// Returns the node's usage in the measure that balances this range: bytes for a large range, load for a busy data range, and the
    /// number of replicas for others.
    fn fullness(&self, range: &Range, node: &Node) -> u64 {
        let usage = self.usage(node.id);
        match self.balanced_bytes(range) {
            0 if self.moves_for_load(range) => usage.replicated_load,
            0 => usage.replicas as u64,
            _ => usage.bytes,
        }
    }

    /// Returns the reason for a move from `old` to `new`, if that move improves the balance by more than the margin.
    fn balances(&self, range: &Range, old: &Node, new: &Node) -> Option<Reason> {
        let (from, to) = (self.usage(old.id), self.usage(new.id));
        match self.balanced_bytes(range) {
            // A sequencer is small, and its nodes usually need a learner anyway.
            _ if range.placement.is_manual || range.role == Role::Sequencer => None,
            _ if range.awaits_split => None,
            // The range is idle, or its load is not measured yet. A move that balances the replica counts could undo one that balanced the
            // load.
            0 if self.is_in_busy_keyspace(range) && range.load == 0 => None,
            0 if self.moves_for_load(range) => {
                // Measurements vary. But with three equal ranges for each node, a node with four must give one to a node with two.
                let margin = (range.load / 2).max(from.replicated_load / 10);
                // A count of n random requests varies by about the square root of n. At low rates, that alone would keep a range moving.
                let noise = (from.replicated_load + to.replicated_load).isqrt();
                (to.replicated_load + range.load + margin + noise < from.replicated_load)
                    .then_some(Reason::Load)
            }
            // The range would only take most of the load to another node, and its new leader would have to measure it again.
            0 if range.role == Role::Whole && 2 * range.load > from.replicated_load => None,
            0 => is_unbalanced(from.replicas, to.replicas).then_some(Reason::Balance),
            // Sizes vary, so a move must gain a fifth.
            bytes => (to.bytes.saturating_add(bytes) < from.bytes / 5 * 4).then_some(Reason::Size),
        }
    }

    /// Why a wanted replica cannot stay.
    fn must_go(&self, range: &Range, replica: &Replica) -> Option<Reason> {
        let Some(node) = self.node(replica.node).filter(|node| node.duty != Duty::Leaving) else {
            return Some(Reason::NodeLeaves);
        };
        let is_lost = match node.health {
            Health::Dead => true,
            Health::Down | Health::Overdue if replica.state() == ReplicaState::Joining => true,
            Health::Overdue if node.duty != Duty::Draining => {
                let down = self.wanted_nodes(range).iter().filter(|node| !node.is_up()).count();
                down >= spare(range.placement.wanted().count())
            }
            _ => false,
        };
        if is_lost {
            return Some(Reason::NodeDown);
        }
        if replica.state() == ReplicaState::Joining && node.disk == Disk::Full {
            return Some(Reason::DiskSpace);
        }
        if replica.state() == ReplicaState::Joining && replica.is_stalled {
            return Some(Reason::Stalled);
        }
        // Clients keep their other replicas while one moves.
        let may_begin = !range.placement.is_moving() || replica.state() == ReplicaState::Joining;
        (may_begin && !range.rules.allow(&node.locality)).then_some(Reason::Constraint)
    }

    /// Drops the removed replicas of removed nodes from the placement, because such a node never reports that it has erased its replica.
    /// Returns `None` if there are none.
    fn without_removed_nodes(&self, Range { placement, .. }: &Range) -> Option<Placement> {
        let is_gone = |replica: &Replica| {
            replica.state() == ReplicaState::Removed && self.node(replica.node).is_none()
        };
        placement.replicas.iter().any(is_gone).then(|| {
            let replicas = placement.replicas.iter().copied().filter(|one| !is_gone(one)).collect();
            Placement { replicas, ..placement.clone() }
        })
    }

    /// Plans a change for goal 1 of the module's list: the range has enough replicas, and each of them can stay on its node.
    fn repair(&self, range: &Range) -> Option<Placement> {
        let placement = &range.placement;
        // A new replica would hide that the range needs a backup.
        if placement.is_lost(self.nodes) {
            return None;
        }
        let (count, target) = (placement.wanted().count(), range.rules.target());
        let replaced = placement.wanted().find_map(|old| self.replace(range, old, count));
        if replaced.is_some() || !self.has_quorum(range) {
            return replaced;
        }
        if count < target {
            let (_, new) = self.best_node(range, None, |_| true)?;
            return Some(changed(range, None, Some(new), Reason::TooFew));
        }
        if count == target || placement.is_moving() {
            return None;
        }
        let wanted = self.wanted_nodes(range);
        let old = wanted.iter().min_by_key(|old| {
            let misfit = Misfit::of(&range.rules, &exchange(&wanted, Some(old.id), None));
            (
                old.is_up() && !placement.is_quarantined_on(old.id),
                misfit,
                std::cmp::Reverse(self.usage(old.id).replicas),
            )
        })?;
        Some(changed(range, Some(old.id), None, Reason::TooMany))
    }

    /// Replaces a replica that cannot stay. If the cluster has no other node, the range continues without a replica that
    /// has no data yet, or whose node leaves.
    fn replace(&self, range: &Range, old: &Replica, count: usize) -> Option<Placement> {
        let reason = self.must_go(range, old)?;
        let is_joining = old.state() == ReplicaState::Joining;
        if !is_joining && !self.has_quorum(range) {
            return None;
        }
        let is_surplus = count > range.rules.target();
        let new = self.best_node(range, Some(old.node), |_| !is_surplus).map(|(_, node)| node);
        let new = new.or_else(|| self.leaving_survivor(range));
        // The only candidate may have a corrupt replica, which it cannot erase while the range wants a removed node.
        let is_final = self.node(old.node).is_none()
            || (reason == Reason::NodeLeaves && !self.expects_new_node(range));
        let may_shrink =
            count > 1 && (is_surplus || (is_joining && reason != Reason::Stalled) || is_final);
        (new.is_some() || may_shrink).then(|| changed(range, Some(old.node), new, reason))
    }

    /// Returns a node that should keep its leaving replica, although it drains, is full, or violates a constraint. Such a node usually
    /// receives no replicas. But if a recovery has removed the nodes of all wanted replicas, the move could never end.
    fn leaving_survivor(&self, range: &Range) -> Option<&'a Node> {
        if !self.wanted_nodes(range).is_empty() {
            return None;
        }
        let intact = range.placement.with(ReplicaState::Leaving).filter(|one| !one.is_corrupt);
        intact
            .filter_map(|one| self.node(one.node))
            .find(|node| node.duty != Duty::Leaving && node.is_up())
    }

    /// Plans a change for goals 2 to 4 of the module's list. Plans none while a node of the range is unavailable.
    fn improve(&self, range: &Range) -> Option<Placement> {
        let wanted = self.wanted_nodes(range);
        let is_calm = |node: &&Node| node.health <= Health::Suspect && node.duty != Duty::Leaving;
        if wanted.len() != range.placement.wanted().count() || !wanted.iter().all(is_calm) {
            return None;
        }
        let is_erasing = |old: &Replica| self.node(old.node).is_some_and(Node::is_up);
        // A move could carry the cause of a crash to another node.
        if range.placement.is_moving()
            || range.placement.has_quarantined()
            || range.placement.with(ReplicaState::Removed).any(is_erasing)
        {
            return None;
        }
        let before = Misfit::of(&range.rules, &wanted);
        let moves = wanted.iter().filter_map(|old| {
            let is_steady = |node: &Node| node.health == Health::Steady;
            let (after, new) = self.best_node(range, Some(old.id), is_steady)?;
            let order = match range.placement.is_manual {
                true => after.of_rules().cmp(&before.of_rules()),
                false => after.cmp(&before),
            };
            let reason = match order {
                std::cmp::Ordering::Less => Reason::Locality,
                std::cmp::Ordering::Greater => return None,
                _ if new.disk != Disk::Ample => return None,
                _ if old.disk >= Disk::AlmostFull => Reason::DiskSpace,
                _ => self.balances(range, old, new)?,
            };
            Some((after, reason, *old, new))
        });
        let (_, reason, old, new) = moves.min_by_key(|&(after, reason, old, _)| {
            (after, reason as i32, std::cmp::Reverse(self.fullness(range, old)))
        })?;
        Some(changed(range, Some(old.id), Some(new), reason))
    }

    fn lead(&self, range: &Range) -> Option<Placement> {
        let leader = self.better_leader(range, 1)?;
        Some(Placement { leader, ..range.placement.clone() })
    }

    /// The leader of a range that the usage does not include.
    fn leader_of(&self, range: &Range) -> u64 {
        self.better_leader(range, 0).unwrap_or(range.placement.leader)
    }

    /// How well a node suits as the leader of a range, apart from its load. Less is better. A joining replica leads only if all
    /// others leave.
    fn leader_rank(&self, range: &Range, node: &Node) -> LeaderRank {
        let Range { rules, placement, .. } = range;
        let sequencer = self.sequencer_of(range);
        let lacks_sequencer = sequencer.is_some_and(|sequencer| !sequencer.is_active_on(node.id));
        let is_unfit = node.duty != Duty::Serving || node.disk == Disk::Full;
        let need = [
            node.health >= Health::Down || placement.is_quarantined_on(node.id),
            is_unfit,
            !placement.is_active_on(node.id),
            lacks_sequencer,
        ];
        let is_home = sequencer.is_some_and(|sequencer| sequencer.leader == node.id)
            && !self.is_in_busy_keyspace(range)
            && (node.health == Health::Steady || node.id == placement.leader);
        LeaderRank {
            need,
            is_suspect: is_suspect(node),
            preference: rules.leader_rank(node),
            is_away_from_sequencer: placement.is_manual || !is_home,
        }
    }

    /// The node that should lead instead of the current one. `counted` is how often the usage includes the range.
    fn better_leader(&self, range: &Range, counted: usize) -> Option<u64> {
        let placement = &range.placement;
        let uncounted = range.load - counted as u64 * range.load;
        let rank = |node: &Node| self.leader_rank(range, node);
        let leading = |node: &Node| self.usage(node.id).leading(range.role);
        let cost = |node: &Node| match range.load {
            0 => (leading(node).0 as u64, mixed(range.id, node.id)),
            _ => (leading(node).1, mixed(range.id, node.id)),
        };
        let wanted = placement.wanted().filter_map(|replica| self.node(replica.node));
        let new = wanted.clone().min_by_key(|node| (rank(node), node.health, cost(node)))?;
        let Some(old) = wanted.clone().find(|node| node.id == placement.leader) else {
            return Some(new.id);
        };
        let ((from_count, from_load), (to_count, to_load)) = (leading(old), leading(new));
        let is_overloaded = match range.load {
            _ if placement.is_manual => false,
            0 => is_unbalanced(from_count + 1 - counted, to_count),
            load => relieves(from_load + uncounted, to_load + load),
        };
        let is_better = rank(new) < rank(old) || (rank(new) == rank(old) && is_overloaded);
        let is_ready = match new.health {
            Health::Steady => true,
            Health::Suspect => rank(new).need < rank(old).need,
            _ => new.is_up() && old.health >= Health::Down,
        };
        (new.id != old.id && is_better && is_ready).then_some(new.id)
    }
}

fn changed(range: &Range, old: Option<u64>, new: Option<&Node>, reason: Reason) -> Placement {
    let mut placement = range.placement.clone();
    old.into_iter().for_each(|old| placement.remove(old));
    new.into_iter().for_each(|new| placement.add(new.id));
    assert!(placement.wanted().next().is_some(), "a range keeps a replica");
    placement.set_reason(reason);
    placement
}
