//! The moves that an operator asks for. A move that the planner would take back is refused.

use crate::fit::{Misfit, exchange};
use crate::{Disk, Duty, Health, Node, Placement, Range, Reason};

/// The placement after the replica on `from`, or else the leadership, begins to move to the node `to`.
///
/// # Errors
/// A sentence about the reason why the move is impossible, or would violate a rule.
pub fn move_manually(
    range: &Range,
    from: Option<&Node>,
    to: &Node,
    nodes: &[Node],
) -> Result<Placement, String> {
    let (rules, mut next, name) = (&range.rules, range.voting().placement.clone(), to.label());
    let require = |holds: bool, problem: &str| if holds { Ok(()) } else { Err(problem.to_owned()) };
    require(
        !rules.replicated_on_all_members,
        "the range has a replica on each member: use `quorate move-leader`, or give its keyspace rules",
    )?;
    require(next.has_quorum(nodes), "the range has no quorum")?;
    require(!next.is_moving(), "the range is moving already")?;
    let is_fit = |node: &Node| node.is_up() && node.duty == Duty::Serving && node.disk < Disk::Full;
    require(is_fit(to), &format!("node {name} is down, drained, leaving or full"))?;
    let voters: Vec<&Node> = nodes.iter().filter(|node| next.is_active_on(node.id)).collect();
    let voter = from.unwrap_or(to);
    require(
        next.is_active_on(voter.id),
        &format!("node {} has no voter of the range", voter.label()),
    )?;
    if let Some(from) = from {
        require(
            next.on(to.id).is_none(),
            &format!("node {name} has a replica, or still erases one"),
        )?;
        require(rules.allow(&to.locality), &format!("node {name} violates the constraints"))?;
        require(to.disk < Disk::AlmostFull, &format!("the disk of node {name} is almost full"))?;
        let after = Misfit::of(rules, &exchange(&voters, Some(from.id), Some(to)));
        let keeps_rules = after.of_rules() <= Misfit::of(rules, &voters).of_rules();
        require(keeps_rules, "the move would violate --survive or --prefer-leader")?;
        next.remove(from.id);
        next.add(to.id);
        next.set_reason(Reason::Operator);
    } else {
        require(
            to.health != Health::Suspect,
            &format!("node {name} is slow, or has failed repeatedly"),
        )?;
        let is_preferred =
            |node: &&Node| is_fit(node) && rules.leader_rank(node) < rules.leader_rank(to);
        require(!voters.iter().any(is_preferred), "the move would violate --prefer-leader")?;
        next.leader = to.id;
    }
    Ok(range.with_voting(Placement { is_manual: true, ..next }))
}
