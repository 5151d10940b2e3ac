//! Reports the processes that this node refuses, and the peers that refuse this node.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::NodeId;

use super::list::{Problem, ProblemKind};
use crate::{Nodes, Objection};

/// A refused process connects twice a second, but each attempt can wait for timeouts. Its problem ends after this time without one.
const LIFETIME: Duration = Duration::from_secs(10);

/// A refusal is only reported once it has recurred for this time, because the last connection of a process can arrive after the first one
/// of its successor.
const LASTS_MIN: Duration = Duration::from_secs(1);

struct Refusals {
    witness: NodeId,
    first: Duration,
    last: Duration,
}

/// The recent refusals of listed members.
#[derive(Default)]
pub(crate) struct Objections(BTreeMap<(NodeId, Objection), Refusals>);

impl Objections {
    pub(crate) fn add(&mut self, now: Duration, member: NodeId, witness: NodeId, why: Objection) {
        self.0.entry((member, why)).or_insert(Refusals { witness, first: now, last: now }).last =
            now;
    }

    pub(super) fn problems(&mut self, now: Duration, nodes: &Nodes) -> Vec<Problem> {
        // A node that learns of its rollback exits at once, so it is not refused again. Keep its problem until it is back, or removed.
        let is_final = |&(member, why): &(NodeId, Objection)| {
            why == Objection::RolledBack && nodes.get(member).is_some() && !nodes.is_up(member)
        };
        self.0.retain(|key, refusals| is_final(key) || now < refusals.last + LIFETIME);
        let lasting =
            self.0.iter().filter(|(key, one)| is_final(key) || one.last >= one.first + LASTS_MIN);
        lasting
            .filter_map(|(&(member, why), one)| problem(nodes, member, one.witness, why))
            .collect()
    }
}

/// See [`crate::Conflict::Report`].
fn older_cluster(member: &str) -> Problem {
    let text = format!(
        "the nodes of an older cluster still run, and expect their member at the address of node {member}"
    );
    let remedy = format!(
        "if {member} has lost its disk, its clients use a second store: stop it, and run `quorate node repair`. Otherwise stop the old nodes, \
         which its log names. See \"Members have lost their data\" in docs/guides/runbooks.md"
    );
    Problem::new(ProblemKind::LostData, member, text, remedy)
}

fn problem(nodes: &Nodes, member: NodeId, witness: NodeId, why: Objection) -> Option<Problem> {
    // The address is right again, or a third node relays.
    if why == Objection::Unreached && nodes.is_up(member) && nodes.is_up(witness) {
        return None;
    }
    let member = nodes.get(member)?.label();
    let Some(witness) = nodes.get(witness).map(|node| node.label()) else {
        return (why == Objection::NewDirectory).then(|| older_cluster(&member));
    };
    let (kind, advice, section) = match why {
        Objection::Unreached => (
            ProblemKind::WrongAddress,
            "if the node has moved, run `quorate member update`, or `quorate node relocate` without a quorum. Otherwise check the firewall, or stop the copy".to_owned(),
            "A node has the wrong address",
        ),
        Objection::SecondProcess => (
            ProblemKind::WrongAddress,
            format!("stop the copy, whose address is in the log of {witness}. `quorate node relocate --copy` makes copies a cluster of their own"),
            "A node has the wrong address",
        ),
        Objection::NewDirectory => (
            ProblemKind::LostData,
            format!("do not replace {witness}, which may have the only copy"),
            "Members have lost their data",
        ),
        Objection::RolledBack => (
            ProblemKind::LostData,
            format!("run `quorate node repair` on the machine of {member}"),
            "A disk was rolled back",
        ),
    };
    let text = format!("{}. Node {witness} runs, and refuses it", why.describe(&member));
    let remedy = format!("{advice}. See \"{section}\" in docs/guides/runbooks.md");
    Some(Problem::new(kind, &member, text, remedy))
}
