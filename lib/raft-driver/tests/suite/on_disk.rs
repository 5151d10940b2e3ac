//! The state machine of the example `on_disk`, on real replicas.

#[path = "../../examples/on_disk/store.rs"]
mod store;

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use quorate_raft_driver::{CommandId, Config, Error, Replica};
use store::{Append, Store};

use crate::replicas::{addresses, eventually, until};

fn start(root: &Path, config: Config) -> io::Result<Replica<Store>> {
    let store = Store::open(&root.join(format!("{}.redb", config.id))).unwrap();
    let directory = root.join(config.id.to_string());
    Replica::start(config, directory, store)
}

fn append(key: impl ToString, text: &str, times: usize) -> Append {
    Append { key: key.to_string(), text: text.to_owned(), times }
}

fn get(replica: &Replica<Store>, key: impl ToString) -> String {
    eventually(|| {
        let key = key.to_string();
        replica.read(move |store| store.get(&key).unwrap())
    })
}

#[test]
fn a_restart_repeats_no_command_and_notices_a_lost_half() {
    let root = tempfile::tempdir().unwrap();
    let mut config = Config::new(1, "127.0.0.1:0");
    config.request_timeout = Duration::from_secs(600);
    let replica = start(root.path(), config.clone()).unwrap();
    replica.bootstrap().wait().unwrap();
    until(|| fs::read_dir(root.path().join("1/snapshots")).unwrap().count() == 0);
    let id = CommandId { session: replica.open_session().wait().unwrap(), serial: 1 };
    for _ in 0..2 {
        assert_eq!(replica.propose_once(id, &append("k", "ab", 2)).wait(), Ok(Ok(4)));
    }
    drop(replica);

    let replica = start(root.path(), config.clone()).unwrap();
    assert_eq!(replica.propose_once(id, &append("k", "ab", 2)).wait(), Err(Error::OutputLost));
    assert_eq!(get(&replica, "k"), "abab");
    drop(replica);

    for half in ["1", "1.redb"] {
        let other = tempfile::tempdir().unwrap();
        fs::rename(root.path().join(half), other.path().join(half)).unwrap();
        let error = start(other.path(), config.clone()).err().unwrap();
        assert!(error.to_string().contains("do not belong together"), "{error}");
    }
}

#[test]
fn a_start_refuses_the_state_of_another_group_and_an_earlier_log() {
    let mut config = Config::new(1, "127.0.0.1:0");
    config.request_timeout = Duration::from_secs(600);
    let [ours, theirs] = ["ours", "theirs"].map(|text| {
        let root = tempfile::tempdir().unwrap();
        let replica = start(root.path(), config.clone()).unwrap();
        replica.bootstrap().wait().unwrap();
        until(|| fs::read_dir(root.path().join("1/snapshots")).unwrap().count() == 0);
        replica.propose(&append("k", text, 1)).wait().unwrap().unwrap();
        root
    });
    fs::copy(ours.path().join("1.redb"), theirs.path().join("1.redb")).unwrap();
    let error = start(theirs.path(), config.clone()).err().unwrap();
    assert!(error.to_string().contains("do not belong together"), "{error}");

    let segment = ours.path().join("1/log/00000001.log");
    let earlier = fs::read(&segment).unwrap();
    let replica = start(ours.path(), config.clone()).unwrap();
    replica.propose(&append("k", "later", 1)).wait().unwrap().unwrap();
    drop(replica);
    fs::write(&segment, earlier).unwrap();
    let error = start(ours.path(), config).err().unwrap();
    assert!(error.to_string().contains("has lost acknowledged writes"), "{error}");
}

#[test]
#[ignore = "ci: takes several seconds"]
fn a_replica_on_disk_catches_up_by_snapshot() {
    // A busy machine must not cause an election.
    catch_up(9_430, 200, Duration::from_secs(10));
}

#[test]
#[ignore = "night, alone: writes 6 GB, and allows no election"]
fn a_gigabyte_needs_little_memory_and_no_election() {
    catch_up(9_440, 18_000, Config::new(1, "").election_timeout);
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let peak_mib = peak.trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 10;
    println!("the three replicas together have needed {peak_mib} MiB");
    assert!(peak_mib < 300);
}

/// A voter is down while the others write `keys` values of 60 kB. It then catches up, while they continue.
fn catch_up(first_port: u16, keys: usize, election_timeout: Duration) {
    let root = tempfile::tempdir().unwrap();
    let addresses: Vec<_> = addresses(first_port).take(3).collect();
    let start = |id: usize| {
        let mut config = Config::new(id as u64, &addresses[id - 1]);
        config.election_timeout = election_timeout;
        config.request_timeout = Duration::from_secs(600);
        // The commands are much smaller than their values.
        config.checkpoint_after_bytes = 4_000;
        start(root.path(), config).unwrap()
    };
    let [first, second, third] = [1, 2, 3].map(start);
    first.bootstrap().wait().unwrap();
    for (id, address) in (2..).zip(&addresses[1..]) {
        first.add_learner(id, address).wait().unwrap();
        first.promote(id).wait().unwrap();
    }
    drop(third);
    let text = |key: usize| format!("{key:06}");
    for batch in Vec::from_iter(0..keys).chunks(10) {
        let pending: Vec<_> =
            batch.iter().map(|&key| first.propose(&append(key, &text(key), 10_000))).collect();
        for one in pending {
            assert_eq!(one.wait(), Ok(Ok(60_000)));
        }
    }

    let before = first.status();
    let began = Instant::now();
    let third = start(3);
    let mut snapshot_bytes = None;
    let mut latencies = Vec::new();
    until(|| {
        let sent = Instant::now();
        second.propose(&append("meanwhile", "x", 1)).wait().unwrap().unwrap();
        latencies.push(sent.elapsed());
        let progress = [&first, &second].iter().find_map(|one| one.status().members[&3].snapshot);
        snapshot_bytes = progress.and_then(|one| one.total_bytes).or(snapshot_bytes);
        third.status().applied >= before.applied
    });
    println!(
        "{snapshot_bytes:?} bytes in {:.1?}; the slowest of {} commands meanwhile took {:.0?}",
        began.elapsed(),
        latencies.len(),
        latencies.iter().max().unwrap()
    );
    assert_eq!(get(&third, "meanwhile").len(), latencies.len());
    for key in 0..keys {
        let value = third.read_local(move |store| store.get(&key.to_string()).unwrap()).wait();
        assert!(value == Ok(text(key).repeat(10_000)), "key {key} differs");
    }
    let files = |id| fs::read_dir(root.path().join(id).join("snapshots")).unwrap().count();
    until(|| ["1", "2", "3"].map(files) == [0; 3]);
    assert_eq!([&first, &second, &third].map(|one| one.status().term), [before.term; 3]);
}
