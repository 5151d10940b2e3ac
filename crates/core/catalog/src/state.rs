//! The state of a keyspace: whether it serves reads and writes, and if not, why.
//!
//! The state follows from the records and from the conditions of the nodes. So every node derives it, also without a replica of the
//! keyspace and without a quorum. Problems, lists, health checks and metrics all show this state.

use placement::{Disk, Health, Node};

use crate::{KeyspacePhase, Placed};

/// What the clients of a range get. The variants are ordered from bad to good, and a keyspace has the worst state of its ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyspaceState {
    /// A copy or a restore is running, so no client can use the keyspace yet.
    Incomplete,
    /// No replica is left.
    Lost,
    /// Too few replicas run, and some are quarantined because they have crashed their nodes.
    Quarantined,
    /// Too few replicas run.
    NoQuorum,
    /// The alarm `CORRUPT` stops all writes.
    Corrupt,
    /// The keyspace has commit-wait, and its leader cannot assign commit times, so it refuses writes.
    NoCommitTime,
    /// Too few replicas have disk space for the keyspace, so it refuses writes that add data.
    NoSpace,
    /// The keyspace has reached its quota, so it refuses writes that add data.
    OverQuota,
    /// It serves reads and writes.
    Ready,
}

/// Why the leader of a keyspace refuses writes. Only that leader can find out, so it reports each change to the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Refusal {
    /// The leader accepts writes.
    None = 0,
    /// The keyspace has the size of its quota, or the alarm `NOSPACE`.
    OverQuota = 1,
    /// The keyspace has the alarm `CORRUPT`.
    Corrupt = 2,
    /// The keyspace has commit-wait, and the clock of its leader has no usable error bound.
    ClockUnbounded = 3,
    /// The keyspace has commit-wait, and its latest commit time is too far in the future.
    CommitTimeAhead = 4,
}

impl Refusal {
    /// Whether a clock is the cause. Such a refusal ends without any request, so the leader must stay awake to report the end.
    #[must_use]
    pub fn depends_on_clock(self) -> bool {
        matches!(self, Self::ClockUnbounded | Self::CommitTimeAhead)
    }
}

impl Placed {
    /// Returns the state of this range. `nodes` must not include removed nodes.
    ///
    /// A node that has just become silent still counts as running, because that may be a restart.
    #[must_use]
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn state(&self, nodes: &[Node]) -> KeyspaceState {
        let placement = &self.range.placement;
        if self.keyspace.phase() != KeyspacePhase::Ready {
            return KeyspaceState::Incomplete;
        }
        if placement.is_lost(nodes) || self.range.is_refilling {
            return KeyspaceState::Lost;
        }
        let runs = |node: &Node| node.health <= Health::Silent;
        let has_quorum = placement.has_quorum_where(nodes, runs);
        // broken AlarmsForOneDeadNode: let has_quorum = nodes.iter().all(runs);
        if !has_quorum {
            let is_quarantined = placement.has_quarantined();
            return if is_quarantined {
                KeyspaceState::Quarantined
            } else {
                KeyspaceState::NoQuorum
            };
        }
        let has_space = |node: &Node| {
            node.disk != Disk::Full && !node.refused_keyspaces.contains(&self.keyspace.id)
        };
        let can_grow = placement.has_quorum_where(nodes, |node| runs(node) && has_space(node));
        // broken HidesFullDisks: let can_grow = true;
        match self.range.refusal() {
            Refusal::Corrupt => KeyspaceState::Corrupt,
            Refusal::ClockUnbounded | Refusal::CommitTimeAhead => KeyspaceState::NoCommitTime,
            _ if !can_grow => KeyspaceState::NoSpace,
            Refusal::OverQuota => KeyspaceState::OverQuota,
            Refusal::None => KeyspaceState::Ready,
        }
    }

    /// Whether a job writes the data of this range, so that it has no replica yet.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.keyspace.phase() == KeyspacePhase::Loading || self.range.is_refilling
    }
}

#[cfg(test)]
mod tests {
    use placement::Placement;

    use super::KeyspaceState::{Lost, NoCommitTime, NoQuorum, NoSpace, OverQuota, Ready};
    use super::*;
    use crate::{Keyspace, RangeDescriptor};

    /// The state of keyspace 7 on the nodes 1 to 3.
    fn state(refusal: Refusal, nodes: &[Node]) -> KeyspaceState {
        let placement = Placement::bootstrapped(&[1, 2, 3]);
        let range = RangeDescriptor { placement, refusal: refusal.into(), ..Default::default() };
        let nodes: Vec<_> =
            (1..).zip(nodes).map(|(id, node)| Node { id, ..node.clone() }).collect();
        Placed { keyspace: Keyspace { id: 7, ..Keyspace::default() }, range }.state(&nodes)
    }

    #[test]
    fn a_keyspace_needs_a_quorum_of_nodes_that_run_and_have_space_for_it() {
        let up = Node::default;
        let down = || Node { health: Health::Down, ..up() };
        let silent = || Node { health: Health::Silent, ..up() };
        let full = || Node { disk: Disk::Full, ..up() };
        let refusing = |id| Node { refused_keyspaces: vec![id], ..up() };
        for (nodes, expected) in [
            ([up(), up(), down()], Ready),
            ([up(), silent(), down()], Ready),
            ([up(), down(), down()], NoQuorum),
            ([up(), up(), full()], Ready),
            ([up(), down(), full()], NoSpace),
            ([up(), refusing(7), full()], NoSpace),
            ([up(), refusing(8), full()], Ready),
        ] {
            assert_eq!(state(Refusal::None, &nodes), expected, "{nodes:?}");
        }
        assert_eq!(state(Refusal::OverQuota, &[up(), up(), up()]), OverQuota);
        assert_eq!(state(Refusal::CommitTimeAhead, &[up(), up(), up()]), NoCommitTime);
        assert_eq!(state(Refusal::None, &[]), Lost);
    }
}
