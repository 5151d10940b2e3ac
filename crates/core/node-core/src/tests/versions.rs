//! A cluster with members of several versions.

use super::*;
use crate::next::later;

/// A member of a future version.
const LATER: u64 = 1;

impl Cluster {
    /// Delivers all frames, translated into the version of the sender.
    fn deliver_translated(&mut self) {
        while !self.frames.is_empty() {
            for (from, to, mut frame) in std::mem::take(&mut self.frames) {
                if from == LATER {
                    frame = later(frame);
                }
                self.handle(to, Input::Frame(NodeId(from), frame));
            }
        }
    }

    fn elect_among_versions(&mut self, node: u64) {
        for _ in 0..3 {
            self.now += Duration::from_secs(3);
            self.handle(node, Input::Tick);
            self.deliver_translated();
            if self.cores[&node].status().serving {
                return;
            }
        }
        panic!("{node} is not elected");
    }
}

/// Writes and linearizable reads work on every member, and with every member as the leader.
#[test]
fn members_of_two_versions_form_a_cluster() {
    let mut cluster = Cluster::new();
    for (leader, token) in NODES.into_iter().zip([10, 20, 30]) {
        cluster.elect_among_versions(leader);
        for (token, node) in (token..).zip(NODES) {
            cluster.put(node, token, "k");
            cluster.deliver_translated();
            assert!(is_put(cluster.replies.get(&token)), "led by {leader}, at {node}");
            cluster.handle(node, Input::ReadIndex(DEFAULT.into(), Token(token)));
            cluster.deliver_translated();
            assert_eq!(cluster.ready.get(&token), Some(&Ok(())), "led by {leader}, at {node}");
        }
    }
    let states = NODES.map(|node| cluster.cores[&node].data().view().hash().unwrap());
    assert!(states.iter().all(|state| *state == states[0]));
}
