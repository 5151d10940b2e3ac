//! How the job that follows a source changes the records of its keyspace.

use catalog::{JobAction, JobChange, JobState, Keyspace};
use migration::{Action, Change, Follow};

use super::jobs::{advance, complete_load, job};
use super::*;

fn follow(leader: &mut Leader, name: &str, endpoint: &str) -> Result<u64, Error> {
    let mut record = Follow::default();
    record.source.endpoints.push(endpoint.to_owned());
    let split_at = vec![Bytes::from_static(b"m")];
    leader.begin(KeyspaceChange {
        follow: Some(record.into()),
        split_at,
        ..KeyspaceChange::new(KeyspaceAction::Follow, name)
    })
}

fn record(leader: &Leader, id: u64) -> Follow {
    job(leader, id).follow().unwrap().record.clone()
}

fn keyspace(leader: &Leader, name: &str) -> Keyspace {
    leader.view().keyspace_named(name).unwrap().unwrap()
}

fn act(leader: &mut Leader, id: u64, actions: &[Action]) -> Result<(), Error> {
    for &action in actions {
        let follow = Some(Change { epoch: record(leader, id).epoch, ..action.into() });
        leader.request(JobChange { follow, ..JobChange::new(JobAction::Follow, id) })?;
    }
    Ok(())
}

fn reload(leader: &mut Leader, follow_job: u64, epoch: u64) -> Result<u64, Error> {
    let load = Some(Load { is_streamed: true, node: LEADER, ..Load::default() });
    let change = KeyspaceChange::new(KeyspaceAction::Reload, &job(leader, follow_job).keyspace);
    leader.begin(KeyspaceChange { load, follow_job, epoch, ..change })
}

/// A cluster of one, in which a keyspace has caught up.
fn following(name: &str) -> (Leader, u64) {
    let mut leader = cluster(&[LEADER], Limits::default());
    let id = follow(&mut leader, name, "a:1").unwrap();
    let load = reload(&mut leader, id, 1).unwrap();
    complete_load(&mut leader, load);
    act(&mut leader, id, &[Action::Progress]).unwrap();
    (leader, id)
}

#[test]
fn a_failed_load_keeps_the_keyspace_but_cannot_be_promoted() {
    let (mut leader, id) = following("prod");
    assert_eq!(reload(&mut leader, id, 0), Err(Error::ReplayDeposed));
    let load = reload(&mut leader, id, 1).unwrap();
    leader.request(JobChange::new(JobAction::Cancel, load)).unwrap();
    let prod = keyspace(&leader, "prod");
    assert_eq!((prod.ranges().len(), prod.splits_and_merges.queue.len()), (0, 1));
    assert_eq!(act(&mut leader, id, &[Action::Force]), Err(Error::KeyspaceNotReady));
}

#[test]
fn a_keyspace_is_deleted_only_after_its_freeze_is_lifted() {
    let (mut leader, id) = following("prod");
    act(&mut leader, id, &[Action::Promote, Action::Freeze, Action::Withdraw]).unwrap();
    assert!(matches!(leader.change(KeyspaceAction::Delete, "prod"), Err(Error::Unsafe(_))));
    act(&mut leader, id, &[Action::Lifted]).unwrap();
    leader.change(KeyspaceAction::Delete, "prod").unwrap();
    assert_eq!(job(&leader, id).state(), JobState::Cancelled);
    assert_eq!(follow(&mut leader, "prod", "a:1"), Err(Error::KeyspaceNameUsed));
}

#[test]
fn a_promoted_keyspace_outlives_its_job_and_may_split() {
    let (mut leader, id) = following("prod");
    let waits_for = |leader: &Leader| {
        keyspace(leader, "prod")
            .split_or_merge_waits_for(&leader.view(), &leader.view().nodes().unwrap())
            .unwrap()
    };
    act(&mut leader, id, &[Action::Promote, Action::Freeze, Action::Cutover]).unwrap();
    assert_eq!(waits_for(&leader).unwrap(), "the promotion of the keyspace");
    act(&mut leader, id, &[Action::Serve]).unwrap();
    leader.request(JobChange::new(JobAction::Abandon, id)).unwrap();
    assert_eq!((job(&leader, id).state(), waits_for(&leader)), (JobState::Done, None));
}

#[test]
fn default_keeps_its_range_until_the_first_load_and_can_be_created_again() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let id = follow(&mut leader, "default", "a:1").unwrap();
    leader.request(JobChange::new(JobAction::Cancel, id)).unwrap();
    assert_eq!(leader.range("default").id(), catalog::FIRST_DEFAULT_RANGE);

    let (mut leader, id) = following("default");
    leader.request(JobChange::new(JobAction::Cancel, id)).unwrap();
    assert_eq!(keyspace(&leader, "default").ranges().len(), 0);
    leader.change(KeyspaceAction::Create, "default").unwrap();
}

#[test]
fn a_retried_request_finds_its_job_unless_it_names_another_source() {
    let (mut leader, id) = following("prod");
    assert_eq!(follow(&mut leader, "prod", "a:1"), Ok(id));
    assert!(matches!(follow(&mut leader, "prod", "b:1"), Err(Error::Unsafe(_))));
}

#[test]
fn another_node_takes_the_job_of_one_that_is_down() {
    let mut leader = cluster(&THREE, Limits::default());
    let id = follow(&mut leader, "prod", "a:1").unwrap();
    let before = record(&leader, id);
    leader.facts.conditions.insert(before.node, (Health::Down, Disk::Ample));
    advance(&mut leader);
    let after = record(&leader, id);
    assert!(after.node != before.node && after.epoch > before.epoch);
}
