//! The steps that raise the cluster version.

use catalog::{NodeVersions, UnscopedAccess, Upgrade, UpgradeAction, UpgradeChange, UpgradeStage};
use cluster_version::{ClusterVersion, DirectoryVersion, Supported};

use super::*;

const OLD: ClusterVersion = ClusterVersion::new(5);
const NEW: ClusterVersion = ClusterVersion::new(6);
const OLD_RELEASE: Supported = Supported { oldest: OLD, newest: OLD };
const NEW_RELEASE: Supported = Supported { oldest: OLD, newest: NEW };

fn publish(leader: &mut Leader, node: u64, supported: Supported, directory: DirectoryVersion) {
    let versions =
        Some(NodeVersions::new(&format!("0.{}", supported.newest), supported, directory));
    let publish = Publish { node, name: format!("m{node}"), versions, ..Publish::default() };
    leader.request(publish).unwrap();
}

fn directory(leader: &Leader, node: u64) -> DirectoryVersion {
    leader.view().node_record(node).unwrap().unwrap().versions.unwrap().directory()
}

/// Lets a node with the new release do what the record asks for.
fn follow(leader: &mut Leader, node: u64) {
    let wanted = upgrade(leader).record.wanted_directory(directory(leader, node), NEW_RELEASE);
    publish(leader, node, NEW_RELEASE, wanted);
}

fn upgrade(leader: &Leader) -> Upgrade {
    Upgrade::of(&leader.view()).unwrap()
}

/// A cluster that has begun with the old release, and now runs the new one on all nodes.
fn upgraded() -> Leader {
    let mut leader = cluster(&THREE, Limits::default());
    for release in [OLD_RELEASE, NEW_RELEASE] {
        for node in THREE {
            publish(&mut leader, node, release, DirectoryVersion::new(OLD));
        }
    }
    leader
}

#[test]
fn a_version_is_active_only_after_all_nodes_have_confirmed_and_stored_it() {
    let mut leader = upgraded();
    assert_eq!(upgrade(&leader).stage(), UpgradeStage::Unfinalized);
    leader.request(UpgradeChange::propose(NEW)).unwrap();
    for stage in [UpgradeStage::Confirming, UpgradeStage::Storing] {
        for node in THREE {
            assert_eq!(upgrade(&leader).stage(), stage);
            assert_eq!(upgrade(&leader).record.require(NEW), Err(Error::UpgradeUnfinished));
            assert_eq!(
                leader.change(KeyspaceAction::Create, &format!("k{node}{}", stage.name())),
                Ok(())
            );
            follow(&mut leader, node);
        }
    }
    assert_eq!(upgrade(&leader).stage(), UpgradeStage::Current);
    assert_eq!(upgrade(&leader).record.require(NEW), Ok(()));
    assert_eq!(
        directory(&leader, LEADER),
        DirectoryVersion { stored: NEW, confirmed: None, attempt: 1 }
    );
}

#[test]
fn a_node_that_has_returned_to_the_old_release_cancels_the_finalization() {
    let mut leader = upgraded();
    leader.request(UpgradeChange::propose(NEW)).unwrap();
    follow(&mut leader, LEADER);
    publish(&mut leader, 9, OLD_RELEASE, DirectoryVersion::new(OLD));
    assert_eq!(upgrade(&leader).stage(), UpgradeStage::Mixed);
    assert!(upgrade(&leader).record.cancellation.contains("node m9 runs 0.5"));
    follow(&mut leader, LEADER);
    assert_eq!(directory(&leader, LEADER).confirmed, None);
    assert!(matches!(leader.request(UpgradeChange::propose(NEW)), Err(Error::Unsafe(_))));
}

#[test]
fn builds_with_one_name_and_different_versions_are_mixed() {
    let mut leader = upgraded();
    let versions = Some(NodeVersions::new("0.6", OLD_RELEASE, DirectoryVersion::new(OLD)));
    leader.request(Publish { node: 9, name: "m9".into(), versions, ..Publish::default() }).unwrap();
    assert_eq!(upgrade(&leader).stage(), UpgradeStage::Mixed);
    assert!(upgrade(&leader).text().contains("0.6 with cluster version 5 on m9;"));
}

#[test]
fn a_finalization_can_be_cancelled_until_all_nodes_have_confirmed_it() {
    let mut leader = upgraded();
    let cancel = UpgradeChange::from(UpgradeAction::Cancel);
    leader.request(UpgradeChange::propose(NEW)).unwrap();
    let open = upgrade(&leader).record;
    follow(&mut leader, 9);
    leader.request(cancel.clone()).unwrap();
    let cancelled = upgrade(&leader).record;
    follow(&mut leader, 9);
    let withdrawn = directory(&leader, 9);
    assert_eq!(
        open.wanted_directory(withdrawn, NEW_RELEASE),
        withdrawn,
        "a replay changes nothing"
    );

    leader.request(UpgradeChange::propose(NEW)).unwrap();
    THREE.into_iter().for_each(|node| follow(&mut leader, node));
    let confirmed = directory(&leader, 9);
    assert_eq!(cancelled.wanted_directory(confirmed, NEW_RELEASE), confirmed, "nor here");
    assert!(matches!(leader.request(cancel), Err(Error::Unsafe(_))));
}

#[test]
fn continuing_alone_does_not_complete_a_finalization() {
    let mut leader = upgraded();
    leader.request(UpgradeChange::propose(NEW)).unwrap();
    follow(&mut leader, LEADER);
    let write = |txn: &mut keyspace::Transaction<'_>| catalog::continue_alone(txn, LEADER);
    let write_batch = keyspace::transact_alone(&leader.view(), TERM, write).unwrap();
    leader.machine.follow();
    leader.apply(&write_batch);
    assert_eq!(upgrade(&leader).stage(), UpgradeStage::Unfinalized);
}

#[test]
fn a_new_cluster_takes_the_newest_version_of_all_its_initial_members() {
    for (last, expected) in [(NEW_RELEASE, NEW), (OLD_RELEASE, OLD)] {
        let mut leader = cluster(&THREE, Limits::default());
        for (node, release) in THREE.into_iter().zip([NEW_RELEASE, NEW_RELEASE, last]) {
            assert_eq!(upgrade(&leader).record.proposed(), None);
            publish(&mut leader, node, release, DirectoryVersion::new(OLD));
        }
        // With an old initial member, this is an upgrade, which only an administrator may finalize.
        THREE.repeat(2).into_iter().for_each(|node| follow(&mut leader, node));
        let record = upgrade(&leader).record;
        assert_eq!((record.active(), record.finalized_ms), (expected, 0));
        assert!(!record.is_changing());
    }
}

#[test]
fn no_step_of_a_finalization_refuses_the_certificates_of_an_accepting_keyspace() {
    use UnscopedAccess::{Accepted, Refused, Tolerated};
    const FIRST: ClusterVersion = ClusterVersion::FIRST;
    const SECOND: ClusterVersion = ClusterVersion::SECOND;
    let release = |newest| Supported { oldest: FIRST, newest };
    let access = |leader: &Leader, needed| {
        ["default", "kept", "other"]
            .map(|name| UnscopedAccess::of(&leader.view(), name, needed).unwrap().unwrap())
    };
    let mut leader = cluster(&THREE, Limits::default());
    for newest in [FIRST, SECOND] {
        for node in THREE {
            publish(&mut leader, node, release(newest), DirectoryVersion::new(FIRST));
        }
    }
    for name in ["kept", "other", "deleted"] {
        leader.change(KeyspaceAction::Create, name).unwrap();
    }
    let propose = |names: &[&str]| UpgradeChange {
        accepting: names.iter().map(|&name| name.to_owned()).collect(),
        ..UpgradeChange::propose(SECOND)
    };
    leader.request(propose(&["other"])).unwrap();
    leader.request(UpgradeChange::from(UpgradeAction::Cancel)).unwrap();
    leader.request(propose(&["kept", "deleted"])).unwrap();
    leader.change(KeyspaceAction::Delete, "deleted").unwrap();
    assert_eq!(access(&leader, FIRST), [Accepted, Tolerated, Tolerated]);

    let settings =
        |leader: &Leader| leader.view().keyspace_named("kept").unwrap().unwrap().settings;
    for node in THREE.repeat(2) {
        assert_eq!(access(&leader, SECOND), [Accepted, Accepted, Refused]);
        assert_eq!(settings(&leader).accept_unscoped_certificates, None, "version 1 lacks it");
        let record = upgrade(&leader).record;
        let wanted = record.wanted_directory(directory(&leader, node), release(SECOND));
        publish(&mut leader, node, release(SECOND), wanted);
    }
    assert_eq!(access(&leader, FIRST), [Accepted, Accepted, Refused]);
    assert!(settings(&leader).accept_unscoped_certificates());
}

#[test]
fn a_new_cluster_tolerates_no_unscoped_certificate_while_an_initial_member_is_missing() {
    let mut leader = cluster(&THREE, Limits::default());
    let release = Supported { oldest: ClusterVersion::FIRST, newest: ClusterVersion::SECOND };
    publish(&mut leader, LEADER, release, DirectoryVersion::default());
    leader.change(KeyspaceAction::Create, "a").unwrap();
    let access = UnscopedAccess::of(&leader.view(), "a", ClusterVersion::FIRST);
    assert_eq!(access, Ok(Some(UnscopedAccess::Refused)));
}

/// The catalog is the one that a recovery has kept. It lacks the finalization that node 9 has seen.
fn a_recovery_takes_the_highest_version_of_any_survivor() {
    let mut leader = upgraded();
    publish(
        &mut leader,
        9,
        NEW_RELEASE,
        DirectoryVersion { attempt: 1, ..DirectoryVersion::new(NEW) },
    );
    THREE.into_iter().for_each(|node| follow(&mut leader, node));
    assert_eq!(upgrade(&leader).record.active(), NEW);
}

#[test]
fn a_recovery_keeps_the_version_and_ends_lost_confirmations() {
    a_recovery_takes_the_highest_version_of_any_survivor();
    let mut leader = upgraded();
    publish(
        &mut leader,
        9,
        NEW_RELEASE,
        DirectoryVersion { stored: OLD, confirmed: Some(NEW), attempt: 4 },
    );
    follow(&mut leader, 9);
    assert_eq!(directory(&leader, 9).confirmed, None);
}

#[test]
fn unknown_fields_are_refused_in_requests_and_in_records() {
    let mut leader = upgraded();
    let Request::Catalog(known) = UpgradeChange::propose(NEW).into() else { panic!() };
    let unknown = [&known[..], &[0xc0, 0x3e, 1]].concat();
    assert_eq!(leader.request(Request::Catalog(unknown.into())), Err(Error::UpgradeUnfinished));

    // An unknown field, and an unknown value of the enum in the field 12.
    for record in [&[0xf8, 0x3f, 1][..], &[12 << 3, 99]] {
        let mut leader = upgraded();
        let write = |txn: &mut keyspace::Transaction<'_>| txn.put(&"settings".into(), record);
        let write_batch = keyspace::transact_alone(&leader.view(), TERM, write).unwrap();
        leader.machine.follow();
        leader.apply(&write_batch);
        let error = leader.view().settings().unwrap_err().to_string();
        assert!(error.contains("has a field of a later release"), "{error}");
    }
}

#[test]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("upgrades");
    search.variant("RecoversEarlierVersion", None, [0], |_| {
        a_recovery_takes_the_highest_version_of_any_survivor();
        Ok(())
    });
    search.end();
}
