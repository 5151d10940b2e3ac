//! Computes the membership that results from a change.
//!
//! Two majorities that make independent decisions could elect two leaders. Raft therefore allows only changes after
//! which every quorum of the new membership shares a voter with every quorum of the old one (Raft §6, thesis §4.1):
//!
//! - *Direct*: one voter is added or removed. Any majority of the old voters and any majority of the new voters then
//!   overlap.
//! - *Joint*: the group first enters a joint configuration, in which decisions need a majority of the old voters and a
//!   majority of the new voters. Then it leaves this configuration for the new one.
//!
//! Learners have no vote, so any number of them can be added or removed directly.
//!
//! A voter that becomes a learner through a joint configuration still has its old vote there. It cannot be a voter and
//! a learner at the same time, so it is in `learners_next` until the group leaves the joint configuration.
//!
//! The steps work as in etcd's `ConfChangeV2`, with one difference. `Transition::Auto` counts the voters that change,
//! not the steps. Several learners can therefore be added without a joint configuration.

use crate::error::MembershipRefused;
use crate::types::{Membership, MembershipChange, MembershipStep, Transition};

/// Returns the membership after `change`.
///
/// # Errors
/// If the change is not possible in the current membership.
pub(crate) fn after(
    membership: &Membership,
    change: &MembershipChange,
) -> Result<Membership, MembershipRefused> {
    debug_assert_eq!(Ok(()), membership.check());
    let next = if change.transition == Transition::LeaveJoint {
        leave_joint(membership, change)?
    } else {
        if membership.is_joint() {
            return Err(MembershipRefused::Joint);
        }
        let direct = with_steps(membership.clone(), &change.steps)?;
        let changed_voters = membership.voters.symmetric_difference(&direct.voters).count();
        if change.transition == Transition::Auto && changed_voters <= 1 {
            direct
        } else {
            enter_joint(membership, change)?
        }
    };
    assert_eq!(Ok(()), next.check(), "a change preserves the invariant");
    Ok(next)
}

fn leave_joint(
    membership: &Membership,
    change: &MembershipChange,
) -> Result<Membership, MembershipRefused> {
    if !membership.is_joint() {
        return Err(MembershipRefused::NotJoint);
    }
    if !change.steps.is_empty() {
        return Err(MembershipRefused::StepsInLeave);
    }
    let mut learners = membership.learners.clone();
    learners.extend(&membership.learners_next);
    Ok(Membership { voters: membership.voters.clone(), learners, ..Membership::default() })
}

fn enter_joint(
    membership: &Membership,
    change: &MembershipChange,
) -> Result<Membership, MembershipRefused> {
    if membership.voters.is_empty() {
        return Err(MembershipRefused::NoVoters);
    }
    let mut joint = membership.clone();
    joint.voters_outgoing = membership.voters.clone();
    joint.auto_leave = change.transition != Transition::JointExplicit;
    with_steps(joint, &change.steps)
}

/// Applies the steps in order.
fn with_steps(
    mut next: Membership,
    steps: &[MembershipStep],
) -> Result<Membership, MembershipRefused> {
    for &step in steps {
        match step {
            MembershipStep::AddVoter(id) => {
                next.learners.remove(&id);
                next.learners_next.remove(&id);
                next.voters.insert(id);
            }
            MembershipStep::AddLearner(id) => {
                next.voters.remove(&id);
                if next.voters_outgoing.contains(&id) {
                    next.learners_next.insert(id);
                } else {
                    next.learners.insert(id);
                }
            }
            MembershipStep::Remove(id) => {
                next.voters.remove(&id);
                next.learners.remove(&id);
                next.learners_next.remove(&id);
            }
        }
    }
    if next.voters.is_empty() {
        return Err(MembershipRefused::NoVoters);
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ReplicaId;

    fn id(n: u64) -> ReplicaId {
        ReplicaId::new(n).expect("not zero")
    }

    fn change(transition: Transition, words: &str) -> MembershipChange {
        let step = |word: &str| {
            let n = id(word[1..].parse().expect("a number"));
            match &word[..1] {
                "+" => MembershipStep::AddVoter(n),
                "~" => MembershipStep::AddLearner(n),
                _ => MembershipStep::Remove(n),
            }
        };
        let steps = words.split_whitespace().map(step).collect();
        MembershipChange { transition, steps, ..MembershipChange::default() }
    }

    /// Applies changes one after the other. Returns the last membership as text, or the reason why a change was
    /// refused.
    fn result_of(voters: &[u64], changes: &[(Transition, &str)]) -> String {
        let mut membership = Membership::of_voters(voters.iter().map(|&n| id(n)));
        for &(transition, words) in changes {
            match after(&membership, &change(transition, words)) {
                Ok(next) => membership = next,
                Err(refused) => return refused.to_string(),
            }
        }
        membership.to_string()
    }

    /// The voters, the changes, and the expected result.
    type Case = (&'static [u64], &'static [(Transition, &'static str)], &'static str);

    #[test]
    fn changes_have_the_expected_results() {
        use Transition::{Auto, JointExplicit, JointImplicit};
        const LEAVE: (Transition, &str) = (Transition::LeaveJoint, "");
        let cases: &[Case] = &[
            (&[1], &[(Auto, "+2")], "voters=(1 2)"),
            (&[1], &[(Auto, "~2")], "voters=(1) learners=(2)"),
            (&[1], &[(Auto, "~2"), (Auto, "+2")], "voters=(1 2)"),
            (&[1, 2], &[(Auto, "~2")], "voters=(1) learners=(2)"),
            (&[1, 2], &[(Auto, "-2")], "voters=(1)"),
            (&[1], &[(Auto, "~2"), (Auto, "-2")], "voters=(1)"),
            // Steps without an effect are allowed.
            (&[1, 2], &[(Auto, "-3 +2")], "voters=(1 2)"),
            (&[1], &[(Auto, "~2"), (Auto, "~2")], "voters=(1) learners=(2)"),
            // If several steps concern the same replica, the last one decides.
            (&[1], &[(Auto, "+2 -2 ~2")], "voters=(1) learners=(2)"),
            // Learners do not need a joint configuration. Two changed voters do.
            (&[1], &[(Auto, "~2 ~3 +4")], "voters=(1 4) learners=(2 3)"),
            (&[1], &[(Auto, "+2 +3")], "voters=(1 2 3)&&(1) auto_leave"),
            (&[1], &[(Auto, "+2 +3"), LEAVE], "voters=(1 2 3)"),
            (&[1], &[(JointImplicit, "+2")], "voters=(1 2)&&(1) auto_leave"),
            (&[1], &[(JointExplicit, "+2")], "voters=(1 2)&&(1)"),
            // A demoted voter remains a voter of the old configuration until the group leaves the joint one.
            (&[1, 2], &[(JointExplicit, "~2")], "voters=(1)&&(1 2) learners_next=(2)"),
            (&[1, 2], &[(JointExplicit, "~2"), LEAVE], "voters=(1) learners=(2)"),
            (&[1, 2], &[(JointExplicit, "~2 -2")], "voters=(1)&&(1 2)"),
            (&[1, 2], &[(JointExplicit, "~2 +2")], "voters=(1 2)&&(1 2)"),
            (&[1, 2, 3], &[(Auto, "-2 -3 +4"), LEAVE], "voters=(1 4)"),
            // Refused changes.
            (&[1], &[(Auto, "-1")], "no voter would remain"),
            (&[1], &[(Auto, "~1")], "no voter would remain"),
            (&[1], &[LEAVE], "the configuration is not joint"),
            (
                &[1],
                &[(JointExplicit, "+2"), (Auto, "+3")],
                "the configuration is joint and has to be left first",
            ),
            (
                &[1],
                &[(JointExplicit, "+2"), (Transition::LeaveJoint, "+3")],
                "a change that leaves a joint configuration cannot have steps",
            ),
        ];
        for (voters, changes, expected) in cases {
            assert_eq!(*expected, result_of(voters, changes), "{voters:?} {changes:?}");
        }
    }

    /// Whether these replicas (a bit for each id) are a quorum of the membership, counted without the code under test.
    fn is_quorum(membership: &Membership, members: u32) -> bool {
        let holds = |id: &&ReplicaId| members & (1 << id.get()) != 0;
        [&membership.voters, &membership.voters_outgoing]
            .into_iter()
            .all(|set| set.is_empty() || set.iter().filter(holds).count() * 2 > set.len())
    }

    fn quorums_overlap(one: &Membership, other: &Membership) -> bool {
        let all = 0..1u32 << 6;
        let of = |membership: &Membership| -> Vec<u32> {
            all.clone().filter(|&members| is_quorum(membership, members)).collect()
        };
        let others = of(other);
        of(one).iter().all(|a| others.iter().all(|b| a & b != 0))
    }

    /// Safety depends on this property: any quorum of a membership and any quorum of the next one share a member.
    ///
    /// The test tries all memberships within two changes from (1 2 3), and all changes of up to two steps with five
    /// replicas. It compares all subsets that are quorums.
    #[test]
    fn consecutive_memberships_have_overlapping_quorums() {
        let ids = (1..=5).map(id);
        let kinds = [MembershipStep::AddVoter, MembershipStep::AddLearner, MembershipStep::Remove];
        let single: Vec<MembershipStep> =
            ids.flat_map(|id| kinds.iter().map(move |kind| kind(id))).collect();
        let mut lists: Vec<Vec<MembershipStep>> = single.iter().map(|&step| vec![step]).collect();
        for &one in &single {
            lists.extend(single.iter().map(|&other| vec![one, other]));
        }
        let transitions = [Transition::Auto, Transition::JointImplicit, Transition::JointExplicit];
        let mut frontier = vec![Membership::of_voters((1..=3).map(id))];
        let mut pairs = 0;
        for _ in 0..2 {
            let mut reached: Vec<Membership> = Vec::new();
            for membership in &frontier {
                let mut changes = vec![MembershipChange::leave_joint()];
                for steps in &lists {
                    changes.extend(transitions.map(|transition| MembershipChange {
                        transition,
                        steps: steps.clone(),
                        ..MembershipChange::default()
                    }));
                }
                let next = changes.iter().filter_map(|change| after(membership, change).ok());
                for next in next {
                    if !reached.contains(&next) {
                        assert!(quorums_overlap(membership, &next), "{membership} to {next}");
                        pairs += 1;
                        reached.push(next);
                    }
                }
            }
            frontier = reached;
        }
        assert!(pairs > 300, "only {pairs} pairs were tried");
    }
}
