//! The creation and the deletion of keyspaces.

use catalog::KeyspaceAction::{Abort, Create, Delete};

use super::*;

#[test]
fn a_failed_creation_deletes_only_an_incomplete_keyspace() {
    let mut leader = cluster(&[LEADER], Limits::default());
    leader.begin_load("a").unwrap();
    let job = leader.begin_load("b").unwrap();
    jobs::complete_load(&mut leader, job);
    for name in ["a", "b"] {
        leader.change(Abort, name).unwrap();
    }
    assert_eq!(leader.names(), ["b", "default"]);
}

#[test]
fn only_a_keyspace_that_was_ready_uses_up_its_name() {
    let mut leader = cluster(&[LEADER], Limits::default());
    for action in [Abort, Delete] {
        leader.begin_load("a").unwrap();
        leader.change(action, "a").unwrap();
    }
    for action in [Create, Delete] {
        leader.change(action, "a").unwrap();
    }
    for load in [Some(Load::default()), None] {
        let change = KeyspaceChange { load, ..KeyspaceChange::new(Create, "a") };
        assert_eq!(leader.request(change.clone()), Err(Error::KeyspaceNameUsed));
        leader.request(KeyspaceChange { reuse_name: true, ..change }).unwrap();
        leader.change(Delete, "a").unwrap();
    }
    let names = |prefix| (0..2000).map(move |number| format!("{prefix}{number}"));
    for name in names("used") {
        for action in [Create, Delete] {
            // Without the check of all records, which would take long.
            let (_, write_batch) = leader.propose(KeyspaceChange::new(action, &name)).unwrap();
            leader.apply(&write_batch.unwrap());
        }
    }
    let view = leader.view();
    assert!(names("used").all(|name| view.was_used(&name).unwrap()));
    assert!(!names("new").any(|name| view.was_used(&name).unwrap()));
}

#[test]
fn the_reserved_keyspaces_are_neither_deleted_nor_created() {
    let mut leader = cluster(&[LEADER], Limits::default());
    assert_eq!(leader.change(Delete, "default"), Err(Error::KeyspaceIsDefault));
    assert_eq!(leader.change(Create, "default"), Err(Error::KeyspaceExists));
    for action in [Create, Delete] {
        assert_eq!(leader.change(action, "system"), Err(Error::CatalogIsReadOnly));
    }
}

#[test]
fn records_that_contradict_each_other_are_found() {
    for key in ["counts", "names/a", "keyspaces/0000000000000002"] {
        for value in [None, Some([0xff])] {
            let mut leader = cluster(&[LEADER], Limits::default());
            leader.change(Create, "a").unwrap();
            let command = Request::from(Publish::default()).into();
            let corrupt = leader.machine.transact(&command, |txn| match value {
                Some(garbage) => txn.put(&key.into(), &garbage),
                None => txn.delete(key.as_bytes()),
            });
            leader.apply(&corrupt.unwrap().1.unwrap());
            assert!(catalog::check_records(&leader.view()).is_err(), "{key}: {value:?}");
        }
    }
}
