//! The targets of backups, and what the leaders of keyspaces learn from them.

use backup::Assignment;
use backup::store::Location;
use catalog::BackupAction::{Disable, Enable, Full};
use catalog::{BackupAction, BackupChange, Backups, Keyspace, PrefixRules};
use cluster_version::{ClusterVersion, DirectoryVersion};
use placement::Rules;

use super::*;

const CLUSTER: &str = "s3://cluster";
const OWN: &str = "s3://own";

fn change(action: BackupAction, keyspace: Option<&str>, url: Option<&str>) -> BackupChange {
    BackupChange {
        action: action.into(),
        keyspace: keyspace.map(str::to_owned),
        location: url.map(|url| Location { url: url.to_owned(), ..Location::default() }),
        nonce: 5,
        ..BackupChange::default()
    }
}

/// A cluster with a target, and with the keyspace `shop`.
fn protected() -> Leader {
    let mut leader = cluster(&THREE, Limits::default());
    leader.request(change(Enable, None, Some(CLUSTER))).unwrap();
    leader.change(KeyspaceAction::Create, "shop").unwrap();
    leader
}

fn record(leader: &Leader, name: &str) -> Keyspace {
    leader.view().keyspace_named(name).unwrap().unwrap()
}

fn assignment(leader: &Leader, keyspace: &Keyspace) -> Option<Assignment> {
    Backups::of(&leader.view()).unwrap().assignment(&leader.view(), keyspace).unwrap()
}

fn url_of(leader: &Leader, name: &str) -> Option<String> {
    Some(assignment(leader, &record(leader, name))?.target.location.url.clone())
}

fn targets(leader: &Leader) -> usize {
    Backups::of(&leader.view()).unwrap().targets.len()
}

#[test]
fn a_change_for_one_keyspace_keeps_the_policy_of_the_others() {
    let mut leader = protected();
    let shorter = |keyspace, url| {
        let mut change = change(Enable, keyspace, Some(url));
        change.policy.retention_s = 60;
        change
    };
    let error = leader.request(shorter(Some("shop"), CLUSTER)).unwrap_err();
    assert!(error.to_string().contains("other keyspaces use"), "{error}");
    leader.request(change(Enable, Some("shop"), Some(OWN))).unwrap();
    leader.request(shorter(Some("shop"), OWN)).unwrap();
    leader.request(shorter(None, CLUSTER)).unwrap();
}

#[test]
fn a_keyspace_has_its_own_target_or_none_or_that_of_the_cluster() {
    let mut leader = protected();
    for (action, url, wanted, count) in [
        (Enable, Some(OWN), Some(OWN), 2),
        (Disable, None, None, 1),
        (Enable, None, Some(CLUSTER), 1),
    ] {
        leader.request(change(action, Some("shop"), url)).unwrap();
        assert_eq!(url_of(&leader, "shop").as_deref(), wanted);
        assert_eq!(url_of(&leader, "default").as_deref(), Some(CLUSTER));
        assert_eq!(targets(&leader), count);
    }
}

#[test]
fn a_constrained_prefix_needs_its_own_target_or_a_permission() {
    let mut permission = change(Enable, None, Some(CLUSTER));
    permission.policy.allows_constrained = Some(true);
    let is_assigned = |leader: &Leader| {
        let rules = Rules { constraints: vec!["region=eu".to_owned()], ..Rules::default() };
        let prefix_rules = vec![PrefixRules { prefix: "eu/".into(), rules: Some(rules) }];
        let mut keyspace = record(leader, "shop");
        keyspace.prefix_rules = prefix_rules;
        assignment(leader, &keyspace).is_some()
    };
    for remedy in [permission, change(Enable, Some("shop"), Some(OWN))] {
        let mut leader = protected();
        assert!(!is_assigned(&leader));
        leader.request(remedy).unwrap();
        assert!(is_assigned(&leader));
    }
}

#[test]
fn only_a_restart_or_an_interruption_begins_a_new_chain() {
    let mut leader = protected();
    let epoch = |leader: &Leader| assignment(leader, &record(leader, "shop")).unwrap().epoch;
    for (changes, is_new) in [
        (vec![change(Enable, None, Some(CLUSTER))], false),
        (vec![change(Full, Some("default"), None)], false),
        (vec![change(Full, Some("shop"), None)], true),
        (vec![change(Full, None, None)], true),
        (vec![change(Disable, Some("shop"), None), change(Enable, Some("shop"), None)], true),
        (vec![change(Disable, None, None), change(Enable, None, Some(CLUSTER))], true),
    ] {
        let before = epoch(&leader);
        for change in changes.clone() {
            leader.request(change).unwrap();
        }
        assert_eq!(epoch(&leader) != before, is_new, "{changes:?}");
    }
}

#[test]
fn the_target_of_a_deleted_keyspace_remains_until_it_is_removed() {
    let mut leader = protected();
    leader.request(change(Enable, Some("shop"), Some(OWN))).unwrap();
    assert!(matches!(leader.request(change(Disable, None, Some(OWN))), Err(Error::Unsafe(_))));
    leader.change(KeyspaceAction::Delete, "shop").unwrap();
    assert_eq!(targets(&leader), 2);
    leader.request(change(Disable, None, Some(OWN))).unwrap();
    assert_eq!(targets(&leader), 1);
}

#[test]
fn a_split_keyspace_pauses_from_a_recovery_to_its_bump() {
    let mut leader = protected();
    let create = KeyspaceChange::new(KeyspaceAction::Create, "split");
    leader.request(KeyspaceChange { split_at: vec!["m".into()], ..create }).unwrap();
    let is_paused = |(recoveries, bumped_recoveries)| {
        let mut keyspace = record(&leader, "split");
        keyspace.recoveries = recoveries;
        keyspace.bumped_recoveries = bumped_recoveries;
        Backups::is_paused(&leader.view(), &keyspace).unwrap()
    };
    assert_eq!([(0, 0), (1, 0), (1, 1)].map(is_paused), [false, true, false]);
}

/// A cluster without a target, in which this cluster version is active.
fn with_version(version: ClusterVersion) -> Leader {
    let mut leader = cluster(&THREE, Limits::default());
    let supported = cluster_version::Supported { oldest: ClusterVersion::FIRST, newest: version };
    let mut directories = [DirectoryVersion::new(ClusterVersion::FIRST); 3];
    for _ in 0..3 {
        for (node, directory) in THREE.into_iter().zip(&mut directories) {
            *directory =
                leader.view().version_record().unwrap().wanted_directory(*directory, supported);
            let versions = Some(catalog::NodeVersions::new("0.1", supported, *directory));
            leader
                .request(Publish { node, name: format!("m{node}"), versions, ..Publish::default() })
                .unwrap();
        }
    }
    assert_eq!(leader.view().version_record().unwrap().active(), version);
    leader
}

/// The archive and the epoch of `default` after the cluster has got this URL.
fn enable(leader: &mut Leader, url: &str) -> (u64, u64) {
    leader.request(change(Enable, None, Some(url))).unwrap();
    let assigned = assignment(leader, &record(leader, "default")).unwrap();
    (assigned.target.archive.0, assigned.epoch)
}

fn former_archives(leader: &Leader) -> Vec<u64> {
    let former = Backups::of(&leader.view()).unwrap().former_targets(&leader.view()).unwrap();
    former.iter().map(|target| target.archive).collect()
}

#[test]
fn a_spelling_changes_nothing_and_another_store_hides_nothing() {
    for version in [ClusterVersion::FIRST, ClusterVersion::SECOND] {
        let mut leader = with_version(version);
        let stored = "s3://b/p/?region=eu&endpoint=https://h";
        let first = enable(&mut leader, stored);
        assert_eq!(enable(&mut leader, "S3://b/./p?endpoint=https://h/&region=eu"), first);
        // The previous release derives the archive from the URL.
        assert_eq!(url_of(&leader, "default").unwrap(), stored);
        let other = enable(&mut leader, OWN);
        assert!(former_archives(&leader).contains(&first.0));
        let again = enable(&mut leader, "s3://b/p?endpoint=https://h&region=eu");
        assert!(again.0 == first.0 && again.1 != first.1);
        assert!(
            former_archives(&leader).contains(&other.0)
                && !former_archives(&leader).contains(&first.0)
        );
        leader.request(change(Disable, None, Some("s3://own/"))).unwrap();
        assert!(!former_archives(&leader).contains(&other.0));

        // Only the second version can store a target whose id is not the hash of its URL.
        let moved = enable(&mut leader, "s3://b/p?endpoint=https://h&ca_file=/ca.crt");
        assert_eq!(moved == again, version == ClusterVersion::SECOND);
        assert_eq!(former_archives(&leader).contains(&first.0), version == ClusterVersion::FIRST);
    }
}

#[test]
fn an_archive_that_was_left_for_a_final_slash_is_found() {
    // The first version forgets a disabled target, as release 0.1.0 forgets a replaced one.
    let mut leader = with_version(ClusterVersion::FIRST);
    let (hidden, _) = enable(&mut leader, "file:///b");
    leader.request(change(Disable, None, None)).unwrap();
    assert_ne!(enable(&mut leader, "file:///b/").0, hidden);
    assert_eq!(former_archives(&leader), [hidden]);
}

#[test]
fn the_return_to_a_target_keeps_its_longer_retention() {
    let mut leader = with_version(ClusterVersion::SECOND);
    for (url, retention_s) in [(CLUSTER, 9_000_000), (OWN, 60), (CLUSTER, 0)] {
        let mut change = change(Enable, None, Some(url));
        change.policy.retention_s = retention_s;
        leader.request(change).unwrap();
    }
    let assigned = assignment(&leader, &record(&leader, "default")).unwrap();
    assert_eq!(assigned.target.retention.as_secs(), 9_000_000);
}

#[test]
fn only_a_disabled_backup_loses_its_encryption() {
    let mut leader = protected();
    leader.request(change(Enable, Some("default"), Some(OWN))).unwrap();
    let mut encrypted = change(Enable, None, None);
    let key_file = "/key".to_owned();
    encrypted.location =
        Some(Location { url: CLUSTER.to_owned(), key_file, key_id: 1, ..Location::default() });
    leader.request(encrypted).unwrap();
    for (keyspace, url) in [(None, OWN), (Some("shop"), OWN), (Some("default"), "s3://cluster/")] {
        let error = leader.request(change(Enable, keyspace, Some(url))).unwrap_err();
        assert!(error.to_string().contains("add --encryption-key"), "{error}");
    }
    leader.request(change(Disable, Some("shop"), None)).unwrap();
    leader.request(change(Enable, Some("shop"), Some(OWN))).unwrap();
}
