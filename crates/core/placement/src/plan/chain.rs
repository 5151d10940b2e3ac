//! Moves two leaders together, where neither move helps alone.
//!
//! A leader can only move to a node with a replica. With about one busy range for each node, single moves often end like this:
//!
//! | node | leads | also has a replica of |
//! |---|---|---|
//! | a | 1, 2 | |
//! | b | 3 | 1 |
//! | c | | 3 |
//!
//! Node a limits the whole keyspace. So range 3 passes to c, and range 1 to b. All three nodes then have less load than a had, so
//! these moves end like all others.

use super::{Planner, Range, relieves};
use crate::Health;

/// Relieves the busiest node that leads data ranges of busy keyspaces. Returns the positions of the ranges that have changed.
pub(super) fn pass_leaders_on(planner: &mut Planner<'_>, ranges: &mut [Range]) -> Vec<usize> {
    let Some(chain) = find_chain(planner, ranges) else { return Vec::new() };
    for (at, leader) in chain {
        planner.count(&ranges[at], -1);
        ranges[at].placement.leader = leader;
        planner.count(&ranges[at], 1);
    }
    chain.map(|(at, _)| at).into()
}

/// The positions of two ranges, each with its new leader.
fn find_chain(planner: &Planner<'_>, ranges: &[Range]) -> Option<[(usize, u64); 2]> {
    let load = |node| planner.usage(node).load;
    let may_move = |(_, range): &(usize, &Range)| {
        planner.moves_for_load(range) && !range.placement.is_manual && !range.placement.is_moving()
    };
    let movable: Vec<_> = ranges.iter().enumerate().filter(may_move).collect();
    let led_by = |node| movable.iter().filter(move |(_, range)| range.placement.leader == node);
    let leaders = movable.iter().map(|(_, range)| range.placement.leader);
    let busiest = leaders.max_by_key(|&node| load(node))?;
    for &(first_at, first) in led_by(busiest) {
        for middle in successors(planner, first) {
            for &(second_at, second) in led_by(middle) {
                let helps = |&last: &u64| relieves(load(busiest), load(last) + second.load);
                if relieves(load(busiest), load(middle) + first.load - second.load)
                    && let Some(last) = successors(planner, second).into_iter().find(helps)
                {
                    return Some([(first_at, middle), (second_at, last)]);
                }
            }
        }
    }
    None
}

/// The other nodes that suit as the leader of a range as well as the planned one.
fn successors(planner: &Planner<'_>, range: &Range) -> Vec<u64> {
    let Some(old) = planner.node(range.placement.leader) else { return Vec::new() };
    let mut nodes = planner.wanted_nodes(range);
    nodes.retain(|node| {
        node.id != old.id
            && node.health == Health::Steady
            && planner.leader_rank(range, node) == planner.leader_rank(range, old)
    });
    nodes.iter().map(|node| node.id).collect()
}
