//! The nodes of a node set, which join with ids of their own.

use catalog::{Catalog as _, Limits, NodeAction, NodeChange};
use keyspace::Error;

use super::{LEADER, Leader, THREE, cluster, observe, url};

fn admit(leader: &mut Leader, id: u64, port: u64) -> Result<(), Error> {
    leader
        .request(NodeChange { peer_urls: url(port), ..NodeChange::new(NodeAction::Admit, id) })
        .map(drop)
}

#[test]
fn a_node_replaces_the_previous_one_after_its_removal() {
    let mut leader = cluster(&[LEADER, 8, 9, 10, 11], Limits::default());
    assert!(admit(&mut leader, 99, 9).unwrap_err().to_string().contains("m9 still responds"));
    observe(&mut leader, &[LEADER, 8, 10, 11]);
    admit(&mut leader, 99, 9).unwrap();
    assert!(admit(&mut leader, 99, 9).unwrap_err().to_string().contains("m9 is being removed"));
    assert_eq!(leader.view().node_record(99), Ok(None));

    leader.facts.survey.empty.insert(9);
    leader.request(NodeChange::new(NodeAction::Remove, 9)).unwrap();
    for _repetition in 0..2 {
        admit(&mut leader, 99, 9).unwrap();
        let new = leader.view().node_record(99).unwrap().unwrap();
        assert!(!new.votes && !new.is_leaving);
    }
    assert_eq!(admit(&mut leader, 9, 9), Err(Error::MemberNotFound), "the old id has voted");
    assert_eq!(leader.view().keyspace_named("default").unwrap().unwrap().rules.target(), 5);
}

#[test]
fn only_a_recovery_removes_a_node_of_a_keyspace_without_a_quorum() {
    let mut leader = cluster(&THREE, Limits::default());
    observe(&mut leader, &[LEADER, 8]);
    leader.facts.survey.stuck.insert(9);
    assert_eq!(admit(&mut leader, 99, 9), Err(Error::KeyspaceWithoutQuorum));
}
