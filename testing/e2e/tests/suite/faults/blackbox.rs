//! Runs `e2e::blackbox` for a minute, and tests its checks: they must detect errors in a history, and disks that do
//! not sync.

use std::path::{Path, PathBuf};
use std::process::Command;

use e2e::blackbox::verdict::{check, read};
use history::record::{
    Answer, Call, Change, History, Outcome, Revision, WatchContent, WatchMessage,
};

const SEED: &str = "1";

/// Runs blackbox and returns the path of the recorded history.
fn run(minutes: &str, out: &Path) -> PathBuf {
    let seed = std::env::var("QUORATE_SEED").unwrap_or_else(|_| SEED.to_owned());
    let status = Command::new(env!("CARGO_BIN_EXE_blackbox"))
        .args(["--seed", &seed, "--minutes", minutes, "--keep", "yes", "--out"])
        .arg(out)
        .status()
        .expect("blackbox starts");
    assert!(status.success(), "blackbox: {status}");
    let mut histories = std::fs::read_dir(out)
        .expect("the directory exists")
        .map(|entry| entry.expect("the directory is readable").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "json"));
    histories.next().expect("the history is stored")
}

/// Changes a history as if the server had made a mistake. Returns false if the history contains no place for it.
type Mistake = fn(&mut History) -> bool;

/// Each mistake, and the rules that it may violate. The check reports the first one.
const MISTAKES: &[(&str, &[&str], Mistake)] = &[
    ("a successful write is lost", &["WriteLost"], lose_write),
    ("a read is stale", &["ReadStale"], return_stale_read),
    ("a read returns a wrong value", &["ReadWrong"], return_wrong_value),
    ("a watcher does not receive an event", &["WatchMissing"], omit_event),
    ("a watcher receives an event twice", &["WatchTwice"], repeat_event),
    // The revision at which the transaction claims to have written may belong to the write of another client.
    ("a transaction reports the wrong branch", &["BranchWrong", "RevisionShared"], swap_branch),
    ("a deletion returns a wrong count", &["CountWrong"], return_wrong_count),
    ("a commit is missing", &["RevisionGap"], omit_commit),
];

#[test]
#[ignore = "night: needs root and iptables"]
fn a_cluster_survives_faults_and_all_mistakes_are_detected() {
    let out = tempfile::tempdir().expect("a directory");
    let path = run("1", out.path());
    let original = read(&path).expect("the history is valid");
    let verdict = check(&original).expect("the history contains no violation");
    assert!(verdict.replay.seen.watch_resumed > 0, "no watcher had to resume");
    for (what, rules, mistake) in MISTAKES {
        let mut history = original.clone();
        assert!(mistake(&mut history), "the history contains no place for: {what}");
        let error = format!("{:#}", check(&history).expect_err(what));
        let named = rules.iter().any(|rule| error.contains(rule));
        assert!(error.contains("VIOLATION") && named, "{what}: {error}");
    }
    the_search_detects_a_wrong_value(original);
}

/// How a run on disks that do not sync can fail. Either the history violates a rule, or members that have lost
/// successful writes cannot continue.
const LOST_WRITES: &[&str] =
    &["verdict: VIOLATION", "does not serve", "ended unexpectedly", "cannot write again"];

/// Disks report success without syncing and then lose power, so successful writes are lost. A run may by chance lose
/// only writes that have not succeeded yet. Therefore one of three runs must detect the loss.
#[test]
#[ignore = "night: needs root and iptables"]
fn disks_that_do_not_sync_are_detected() {
    for seed in ["1", "2", "3"] {
        let Err(errors) = run_without_syncs(seed) else { continue };
        let end: Vec<&str> = errors.lines().rev().take(40).collect();
        let expected = LOST_WRITES.iter().any(|one| errors.contains(one));
        assert!(expected, "the run failed for another reason; its last lines, reversed: {end:#?}");
        return;
    }
    panic!("three runs on disks that do not sync have passed");
}

/// Returns the standard error of the run if it fails.
fn run_without_syncs(seed: &str) -> Result<(), String> {
    let out = tempfile::tempdir().expect("a directory");
    let output = Command::new(env!("CARGO_BIN_EXE_blackbox"))
        .args(["--seed", seed, "--minutes", "0.3", "--only", "power loss", "--lie", "yes", "--out"])
        .arg(out.path())
        .output()
        .expect("blackbox starts");
    let errors = || String::from_utf8_lossy(&output.stderr).into_owned();
    if output.status.success() { Ok(()) } else { Err(errors()) }
}

/// The linearizability search does not use revisions, so it must detect a wrong value without them.
fn the_search_detects_a_wrong_value(mut history: History) {
    use history::linear::keys::{Fault, Settings, check};
    let settings = Settings::default();
    check(&history.operations, &settings).expect("the history is linearizable");
    assert!(return_wrong_value(&mut history));
    let fault = check(&history.operations, &settings).expect_err("no client has put this value");
    assert!(matches!(fault, Fault::NotLinearizable { .. }), "{fault}");
}

/// The commit at the revision of the last successful put contains another value.
fn lose_write(history: &mut History) -> bool {
    for operation in history.operations.iter().rev() {
        let (Call::Put(put), Outcome::Ok { revision, .. }) = (&operation.call, &operation.outcome)
        else {
            continue;
        };
        for commit in &mut history.commits.list {
            if commit.revision != *revision {
                continue;
            }
            for event in &mut commit.events {
                if event.key == put.key
                    && let Change::Put { value, .. } = &mut event.change
                {
                    *value = "wrong".into();
                    return true;
                }
            }
        }
    }
    false
}

fn omit_commit(history: &mut History) -> bool {
    let middle = history.commits.list.len() / 2;
    if middle == 0 {
        return false;
    }
    history.commits.list.remove(middle);
    true
}

/// A linearizable read has an earlier revision than writes that had succeeded before.
fn return_stale_read(history: &mut History) -> bool {
    for operation in history.operations.iter_mut().rev() {
        if let Call::Get(get) = &operation.call
            && let Outcome::Ok { revision, .. } = &mut operation.outcome
            && get.revision.is_none()
            && !get.serializable
        {
            *revision = Revision(revision.0 / 2);
            return true;
        }
    }
    false
}

fn return_wrong_value(history: &mut History) -> bool {
    for operation in history.operations.iter_mut().rev() {
        if let Call::Get(get) = &operation.call
            && let Outcome::Ok { answer: Answer::Get { kvs, .. }, .. } = &mut operation.outcome
            && let Some(kv) = kvs.first_mut()
            && get.span.single().is_some_and(|key| key.starts_with(b"g"))
            && !(get.serializable || get.keys_only || get.revision.is_some())
        {
            kv.value = "wrong".into();
            return true;
        }
    }
    false
}

/// Returns the messages of a connection, and the index of one with events between two others.
fn message_with_events(history: &mut History) -> Option<(&mut Vec<WatchMessage>, usize)> {
    for watch in &mut history.watches {
        for connection in &mut watch.connections {
            let last = connection.told.len().saturating_sub(1);
            let index = (1..last).find(|index| {
                let has_events =
                    |message: &WatchMessage| matches!(message.said, WatchContent::Events { .. });
                has_events(&connection.told[*index]) && has_events(&connection.told[*index + 1])
            });
            if let Some(index) = index {
                return Some((&mut connection.told, index));
            }
        }
    }
    None
}

fn omit_event(history: &mut History) -> bool {
    message_with_events(history).map(|(messages, index)| messages.remove(index)).is_some()
}

fn repeat_event(history: &mut History) -> bool {
    message_with_events(history)
        .map(|(messages, index)| messages.insert(index, messages[index].clone()))
        .is_some()
}

/// The revision of an empty store.
const FIRST: Revision = Revision(1);

/// A transaction whose comparison has failed reports success, with the response to the operations of that branch.
fn swap_branch(history: &mut History) -> bool {
    for operation in &mut history.operations {
        if let Outcome::Ok { answer: Answer::Txn { succeeded, answers }, revision } =
            &mut operation.outcome
            && !*succeeded
            // In an empty store, this mistake would look like a lost write.
            && *revision > FIRST
            && let Call::Txn(txn) = &operation.call
            && !txn.compares.is_empty()
        {
            *succeeded = true;
            *answers = vec![Answer::Put { prev: None }];
            return true;
        }
    }
    false
}

fn return_wrong_count(history: &mut History) -> bool {
    for operation in &mut history.operations {
        if let Outcome::Ok { answer: Answer::Delete { deleted, prev }, .. } = &mut operation.outcome
            && *deleted > 0
            && prev.is_empty()
        {
            *deleted += 1;
            return true;
        }
    }
    false
}
