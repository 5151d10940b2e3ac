//! Members whose data directory was created from a backup.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::support::{configs, data, run, serves};
use bytes::Bytes;
use keyspace::{Request, Response};
use mvcc::{LeaseId, Record, Revision, version_place};
use node::FirstStart::KeepsRevisions;
use node::{Config, Handle, Node, Restore, RestoreError, RestoredRevisions, restore};
use proto::etcdserverpb as pb;

const AT: RestoredRevisions = RestoredRevisions { revision: Revision(5), compacted: Revision(2) };

/// The key `k` is written at revisions 2, 3 and 5, the last time with a lease. `gone` is written at 3 and deleted at 4.
fn history(restore: &mut Restore) -> Result<(), RestoreError> {
    restore.lease(LeaseId(7), 500)?;
    let record = |key: &[u8], create, revision, version, lease: Option<i64>| {
        let (create, revision) = (Revision(create), Revision(revision));
        let record = Record::new(key, create, revision, version, b"v", lease.map(LeaseId));
        (version_place(key, revision), Some(record.encoded))
    };
    let mut versions = vec![
        record(b"k", 2, 2, 1, None),
        record(b"k", 2, 3, 2, None),
        record(b"gone", 3, 3, 1, None),
        (version_place(b"gone", Revision(4)), None),
        record(b"k", 2, 5, 3, Some(7)),
        record(b"lost", 5, 5, 1, Some(8)),
    ];
    let change = |key: &'static str, deleted| (Bytes::from(key), deleted);
    restore.commit(Revision(2), vec![change("k", false)])?;
    restore.commit(Revision(3), vec![change("k", false), change("gone", false)])?;
    restore.commit(Revision(4), vec![change("gone", true)])?;
    restore.commit(Revision(5), vec![change("k", false), change("lost", false)])?;
    versions.sort();
    versions.into_iter().try_for_each(|(place, encoded)| restore.version(place, encoded))
}

async fn range(handle: &Handle, key: &str, revision: i64) -> Vec<proto::mvccpb::KeyValue> {
    let request = pb::RangeRequest { key: key.to_owned().into(), revision, ..Default::default() };
    match handle.execute(Request::Range(request)).await.unwrap() {
        Response::Range(range) => {
            range.kvs.iter().map(|kv| prost::Message::decode(kv.clone()).unwrap()).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_restored_member_serves_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let config = configs(dir.path(), 1).remove(0);
    let identity = restore(&config, AT, KeepsRevisions, history).unwrap();
    let node = Node::start(&config).unwrap();
    let handle = &data(&node);
    assert_eq!(
        (handle.cluster_id(), handle.member_id()),
        (identity.cluster_id, identity.member_id)
    );
    run(async {
        serves(handle).await;
        let version = |kvs: Vec<proto::mvccpb::KeyValue>| kvs.first().map(|kv| kv.version);
        for (key, at, expected) in [
            ("k", 0, Some(3)),
            ("k", 2, Some(1)),
            ("k", 4, Some(2)),
            ("gone", 3, Some(1)),
            ("gone", 4, None),
        ] {
            assert_eq!(version(range(handle, key, at).await), expected, "{key} at {at}");
        }
        assert_eq!(handle.view().revision(), Revision(5));
        assert_eq!(handle.view().live_keys(), 2);
        // Revoking the lease deletes its key, and no other.
        let revoke = pb::LeaseRevokeRequest { id: 7 };
        handle.execute(Request::LeaseRevoke(revoke)).await.unwrap();
        assert_eq!(version(range(handle, "k", 0).await), None);
        assert_eq!(version(range(handle, "lost", 0).await), Some(1));
        assert_eq!(handle.view().revision(), Revision(6));
        // A key whose lease was missing belongs to the next lease with this id.
        handle
            .execute(Request::LeaseGrant(pb::LeaseGrantRequest { id: 8, ttl: 500 }))
            .await
            .unwrap();
        handle.execute(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 8 })).await.unwrap();
        assert_eq!(version(range(handle, "lost", 0).await), None);
    });
    node.stop();
}

#[test]
fn an_interrupted_restore_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let config = configs(dir.path(), 1).remove(0);
    let cut_off = catch_unwind(AssertUnwindSafe(|| {
        restore(&config, AT, KeepsRevisions, |restore| -> Result<(), RestoreError> {
            history(restore)?;
            panic!("simulated power loss");
        })
    }));
    assert!(cut_off.is_err());
    let refused = Node::start(&config).err().map(|error| error.to_string());
    assert!(refused.is_some_and(|why| why.contains("interrupted restore")));
    let again = restore(&config, AT, KeepsRevisions, history).unwrap_err().to_string();
    assert!(again.contains("interrupted restore"), "{again}");
    std::fs::remove_dir_all(&config.data_dir).unwrap();
    restore(&config, AT, KeepsRevisions, history).unwrap();
}

#[test]
fn a_failed_restore_deletes_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = configs(dir.path(), 1).remove(0);
    config.log_dir = Some(dir.path().join("log"));
    let fails = |restore: &mut Restore| {
        history(restore)?;
        restore.commit(Revision(4), vec![])
    };
    assert!(matches!(restore(&config, AT, KeepsRevisions, fails), Err(RestoreError::History(_))));
    assert!(!config.data_dir.exists());
    std::fs::create_dir(&config.data_dir).unwrap();
    assert!(restore(&config, AT, KeepsRevisions, fails).is_err());
    assert_eq!(std::fs::read_dir(&config.data_dir).unwrap().count(), 0);
    std::fs::create_dir(config.data_dir.join("lost+found")).unwrap();
    restore(&config, AT, KeepsRevisions, history).unwrap();
    let before = std::fs::read(config.data_dir.join("identity")).unwrap();
    assert!(matches!(
        restore(&config, AT, KeepsRevisions, history),
        Err(RestoreError::Occupied { .. })
    ));
    assert_eq!(std::fs::read(config.data_dir.join("identity")).unwrap(), before);
    let elsewhere = Config { data_dir: dir.path().join("other"), ..config.clone() };
    let refused = restore(&elsewhere, AT, KeepsRevisions, history).unwrap_err().to_string();
    assert!(refused.contains("directory of the log is not empty"), "{refused}");
    assert!(!elsewhere.data_dir.exists());
    Node::start(&config).unwrap().stop();
}

/// A member of the old cluster has the ids of the flags, like one that was not restored.
#[test]
fn only_members_with_the_same_backup_form_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 4);
    let later = RestoredRevisions { revision: Revision(6), ..AT };
    for (config, revisions) in configs.iter().zip([AT, AT, later]) {
        restore(config, revisions, KeepsRevisions, history).unwrap();
    }
    let nodes: Vec<Node> = configs.iter().map(|config| Node::start(config).unwrap()).collect();
    let ids: Vec<u64> = nodes.iter().map(|node| node.handle().cluster_id()).collect();
    assert!(ids[0] == ids[1] && ids[1] != ids[2] && !ids[..3].contains(&ids[3]), "{ids:?}");
    for node in &nodes {
        node.stop();
    }
}
