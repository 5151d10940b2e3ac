//! Finds the certificates of nodes that their peers refuse, before a restart shows it.
//!
//! A connection between two nodes outlasts any change of their files. So a wrong certificate, or a trust bundle without the authority
//! of a peer, does no harm until the next restart. Only a peer knows what it accepts. So each node regularly opens a new connection to
//! some of its peers, which tests the certificates of both ends. A peer that seems down may run, and be refused since its restart.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use net::tls::Rejection;
use node::{Handle, Problem, ProblemKind};

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The number of peers that a round tries in turn. It also tries those whose last attempt was rejected.
const PEERS_PER_ROUND: usize = 2;

/// Reports the problems of the kind [`ProblemKind::RefusedCertificate`], for ever.
pub(crate) async fn follow(node: Handle) {
    let mut rejections = BTreeMap::new();
    let mut reported = Vec::new();
    let mut next = 0;
    loop {
        tokio::time::sleep(ROUND_INTERVAL).await;
        let nodes = node.nodes();
        let others = nodes.iter().filter(|one| one.id != node.member_id());
        let peers: BTreeMap<_, _> = others.map(|one| (one.id, one.label())).collect();
        rejections.retain(|id, _| peers.contains_key(id));

        let mut due: BTreeSet<_> = rejections.keys().copied().collect();
        for (&id, _) in peers.range(next..).chain(peers.range(..next)).take(PEERS_PER_ROUND) {
            due.insert(id);
            next = id.wrapping_add(1);
        }
        for id in due {
            match node.try_certificates(id).await {
                Ok(Some(rejection)) => drop(rejections.insert(id, rejection)),
                Ok(None) => drop(rejections.remove(&id)),
                // A broken link says nothing about the certificates.
                Err(_) if nodes.iter().any(|one| one.id == id && one.is_up()) => {}
                Err(_) => drop(rejections.remove(&id)),
            }
        }

        let found = problems(&node.label(), rejections.iter().map(|(id, why)| (&*peers[id], why)));
        if found != reported {
            reported.clone_from(&found);
            node.set_problems(ProblemKind::RefusedCertificate, found);
        }
    }
}

/// One problem for each node whose certificate is refused. `rejections` has the names of peers.
fn problems<'a>(
    own: &'a str,
    rejections: impl Iterator<Item = (&'a str, &'a Rejection)>,
) -> Vec<Problem> {
    let mut by_owner = BTreeMap::new();
    for (peer, rejection) in rejections {
        let (owner, witness, reason) = match rejection {
            Rejection::Here(reason) => (peer, own, reason),
            Rejection::There(reason) => (own, peer, reason),
        };
        by_owner.entry(owner).or_insert((witness, reason));
    }
    let problem = |(owner, (witness, reason)): (&str, (&str, &String))| {
        let text = format!(
            "node {witness} will refuse the certificate of node {owner} when one of them restarts: {reason}"
        );
        let remedy = format!(
            "restart no node now. Replace the certificate of {owner}, for example with `quorate cert node`, or add its authority \
             to the trust bundle of {witness}. See \"A certificate is refused\" in docs/guides/runbooks.md"
        );
        Problem::new(ProblemKind::RefusedCertificate, owner, text, remedy)
    };
    by_owner.into_iter().map(problem).collect()
}
