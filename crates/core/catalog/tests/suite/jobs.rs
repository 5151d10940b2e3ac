//! The limit for jobs, their ends, and the attempts of loads.

use catalog::{Job, JobAction, JobChange, JobState, Replacement, Work};
use multiraft::RangeId;
use placement::Placement;

use super::*;

pub(super) fn job(leader: &Leader, id: u64) -> Job {
    leader.view().job(id).unwrap().unwrap()
}

pub(super) fn advance(leader: &mut Leader) {
    leader.request(JobChange::new(JobAction::Advance, 0)).unwrap();
}

fn cancel(leader: &mut Leader, id: u64) -> Result<(), Error> {
    leader.request(JobChange::new(JobAction::Cancel, id)).map(drop)
}

fn load(leader: &Leader, id: u64) -> Load {
    let Some(Work::Load(load)) = job(leader, id).work else { panic!("job {id} loads nothing") };
    load
}

/// A process reports on the attempt with this range.
fn report(leader: &mut Leader, action: JobAction, job: u64, (range, process): (u64, u32)) {
    let change =
        JobChange { range, process, error: "why".to_owned(), ..JobChange::new(action, job) };
    leader.request(change).unwrap();
}

/// In a cluster of one, the keyspace is ready afterwards.
pub(super) fn complete_load(leader: &mut Leader, job: u64) {
    let attempt = (load(leader, job).range, 1);
    report(leader, JobAction::Claim, job, attempt);
    report(leader, JobAction::Loaded, job, attempt);
}

fn replace(old: u64, port: u64) -> JobChange {
    let replacement = Some(Replacement { old, peer_urls: url(port), ..Replacement::default() });
    JobChange { replacement, ..JobChange::new(JobAction::Replace, 0) }
}

#[test]
fn the_number_of_running_jobs_is_limited_except_for_repairs_and_recoveries() {
    let mut leader = cluster(&THREE, Limits { jobs_max: 2, ..Limits::default() });
    let first = leader.begin_load("a").unwrap();
    let second = leader.begin(replace(9, 50)).unwrap();
    assert_eq!(leader.begin_load("b"), Err(Error::TooManyJobs));
    assert_eq!(leader.begin(replace(8, 51)), Err(Error::TooManyJobs));
    assert_eq!(leader.begin(replace(9, 50)), Ok(second), "the command was retried");
    assert_eq!(leader.names(), ["a", "default"]);
    cancel(&mut leader, first).unwrap();
    leader.begin_load("b").unwrap();
    let default = leader.range("default");
    leader.step(&default, RangeStep::Corrupt(default.placement.replicas[1].id));
    observe(&mut leader, &[LEADER, 8]);
    leader.begin(JobChange { lost: vec![9], ..JobChange::new(JobAction::Recover, 0) }).unwrap();
    let kinds: Vec<_> = leader.view().running_jobs().unwrap().iter().map(Job::kind).collect();
    assert_eq!(kinds, ["replacement", "create", "repair", "recovery"]);
}

#[test]
fn a_cancelled_load_deletes_its_keyspace() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let id = leader.begin_load("a").unwrap();
    let range = leader.range("a").id();
    cancel(&mut leader, id).unwrap();
    complete_load(&mut leader, id);
    assert_eq!(job(&leader, id).state(), JobState::Cancelled, "late reports have no effect");
    assert_eq!(leader.names(), ["default"]);
    assert_eq!(leader.view().was_deleted(range), Ok(true));
    assert_eq!(cancel(&mut leader, id), Err(Error::JobHasEnded));
    assert_eq!(cancel(&mut leader, id + 1), Err(Error::JobNotFound));
}

#[test]
fn a_replacement_does_not_begin_without_a_place_for_its_learner() {
    let mut leader = cluster(&THREE, Limits { learners_max: 0, ..Limits::default() });
    assert_eq!(leader.begin(replace(9, 1234)), Err(Error::TooManyLearners));
}

#[test]
fn a_cancelled_replacement_keeps_the_members() {
    let mut leader = cluster(&THREE, Limits::default());
    let id = leader.begin(replace(0, 50)).unwrap();
    advance(&mut leader);
    let members = leader.view().members().unwrap();
    assert_eq!(members.iter().filter(|member| member.is_learner).count(), 1);
    cancel(&mut leader, id).unwrap();
    advance(&mut leader);
    assert_eq!(leader.view().members(), Ok(members));
}

#[test]
fn an_ended_job_keeps_its_result_but_no_password() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let [done, failed] = ["a", "b"].map(|name| leader.begin_load(name).unwrap());
    leader.facts.unix_time_s += 5;
    complete_load(&mut leader, done);
    let attempt = (load(&leader, failed).range, 1);
    report(&mut leader, JobAction::Claim, failed, attempt);
    report(&mut leader, JobAction::Fail, failed, attempt);
    for (id, state, status) in [(done, JobState::Done, ""), (failed, JobState::Failed, "why")] {
        let job = job(&leader, id);
        assert_eq!((job.state(), &job.status[..]), (state, status));
        assert_eq!((job.began_s, job.ended_s), (NOW_S, NOW_S + 5));
        assert_eq!(load(&leader, id).root_hash, "");
    }
    assert_eq!(leader.view().running_jobs(), Ok(vec![]));
    assert_eq!(leader.names(), ["a", "default"]);
}

#[test]
fn only_the_last_ended_jobs_keep_their_records() {
    let mut leader = cluster(&[LEADER], Limits { jobs_max: 3, ..Limits::default() });
    for _ in 0..10 {
        let id = leader.begin_load("a").unwrap();
        cancel(&mut leader, id).unwrap();
        let kept: Vec<_> = leader.view().ended_jobs().unwrap().iter().map(|job| job.id).collect();
        assert!(
            kept.len() <= 3 && kept.ends_with(&[id - 1, id][usize::from(id == 1)..]),
            "{kept:?}"
        );
    }
    assert_eq!(leader.view().job(1), Ok(None));
}

#[test]
fn only_the_process_that_has_claimed_the_current_attempt_completes_a_load() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let id = leader.begin_load("a").unwrap();
    let first = load(&leader, id).range;
    for action in [JobAction::Claim, JobAction::Retry] {
        report(&mut leader, action, id, (first, 1));
    }
    advance(&mut leader);
    let second = load(&leader, id).range;
    assert_eq!(leader.view().was_deleted(RangeId(first)), Ok(true));
    report(&mut leader, JobAction::Claim, id, (second, 2));
    for stale in [(first, 1), (first, 2), (second, 1)] {
        report(&mut leader, JobAction::Claim, id, stale);
        report(&mut leader, JobAction::Loaded, id, stale);
        assert!(!load(&leader, id).is_loaded, "{stale:?}");
    }
    report(&mut leader, JobAction::Loaded, id, (second, 2));
    assert_eq!(job(&leader, id).state(), JobState::Done);
}

fn begin_split_load(leader: &mut Leader, load: Load) -> u64 {
    let (load, split_at) = (Some(load), ["e", "j", "o", "t", "y"].map(Bytes::from).into());
    leader
        .begin(KeyspaceChange {
            load,
            split_at,
            ..KeyspaceChange::new(KeyspaceAction::Create, "a")
        })
        .unwrap()
}

#[test]
fn the_ranges_of_a_split_keyspace_are_loaded_in_order_on_different_nodes() {
    let mut leader = cluster(&THREE, Limits::default());
    let id = begin_split_load(&mut leader, Load::default());
    let keyspace = |leader: &Leader| leader.view().keyspace_named("a").unwrap().unwrap();
    let mut nodes = Vec::new();
    for range in leader.view().ranges_of(&keyspace(&leader)).unwrap() {
        assert_eq!(keyspace(&leader).phase(), catalog::KeyspacePhase::Loading);
        let current = load(&leader, id);
        assert_eq!((current.range, current.process), (range.id().0, None));
        assert!(range.placement.on(current.node).is_some());
        nodes.extend(range.sequencer().map(|_| current.node));
        complete_load(&mut leader, id);
        // The node resends its report, or restarts and sees the old record.
        report(&mut leader, JobAction::Loaded, id, (current.range, 1));
        report(&mut leader, JobAction::Retry, id, (current.range, 2));
    }
    assert_eq!(keyspace(&leader).phase(), catalog::KeyspacePhase::Replicating);
    assert_eq!(THREE.map(|id| nodes.iter().filter(|&&node| node == id).count()), [2, 2, 2]);
}

#[test]
fn a_split_load_begins_again_if_the_node_of_any_range_fails() {
    for written in 0..=7 {
        let mut leader = cluster(&THREE, Limits::default());
        let id = begin_split_load(&mut leader, Load::default());
        (0..written).for_each(|_| complete_load(&mut leader, id));
        leader.facts.conditions.insert(9, (Health::Down, Disk::Ample));
        advance(&mut leader);
        advance(&mut leader);
        let next = load(&leader, id);
        assert_eq!((next.attempts, next.written, next.loaders.len()), (2, 0, 7), "{written}");
        assert!(!next.loaders.contains(&9));
    }
}

/// The range gets its voters one by one. With two of them, the loss of either costs its quorum, and the node could not even be removed.
#[test]
fn a_load_begins_again_if_the_node_of_its_second_voter_fails() {
    let mut leader = cluster(&THREE, Limits::default());
    let id = leader.begin_load("a").unwrap();
    complete_load(&mut leader, id);
    let loader = load(&leader, id).node;
    let second = THREE.into_iter().find(|&node| node != loader && node != LEADER).unwrap();
    let range = leader.range("a");
    let replicas = Placement::bootstrapped(&[loader, second]).replicas;
    let with_second = Placement { created: 2, replicas, ..range.placement.clone() };
    leader.step(&range, RangeStep::Plan(with_second));
    assert_eq!(leader.range("a").placement.serving().count(), 2);

    for (health, attempts) in [(Health::Silent, 1), (Health::Down, 2)] {
        leader.facts.conditions.insert(second, (health, Disk::Ample));
        advance(&mut leader);
        advance(&mut leader);
        assert_eq!(load(&leader, id).attempts, attempts, "{health:?}");
    }
    assert!(leader.range("a").placement.on(second).is_none());
}
