//! Real replicas with threads, files and sockets. The test kit covers faults.

use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use net::tls::{Authority, Purpose};
use quorate_raft_driver::{
    Config, Error, FileLog, Json, Pending, Raw, Reason, Replica, Snapshot, StateMachine, Tls,
};

/// The command `wait` takes as long as a test holds this lock.
static GATE: Mutex<()> = Mutex::new(());

#[derive(Default)]
struct Text(Vec<u8>);

impl Text {
    fn length(&self) -> u64 {
        self.0.len() as u64
    }
}

impl StateMachine for Text {
    type Command = Vec<u8>;
    type Output = u64;
    type Encoding = Raw;

    fn apply(&mut self, _: u64, command: Vec<u8>) -> io::Result<u64> {
        assert_ne!(command, b"panic", "as ordered");
        if command == b"wait" {
            drop(GATE.lock());
        }
        self.0.extend(command);
        Ok(self.length())
    }

    fn snapshot(&self) -> io::Result<Snapshot> {
        Ok(self.0.clone().into())
    }

    fn restore(&mut self, _: u64, snapshot: &mut dyn Read) -> io::Result<()> {
        self.0.clear();
        snapshot.read_to_end(&mut self.0).map(drop)
    }
}

/// Free addresses below the ports that the system assigns by itself. Each test begins at another port.
pub(crate) fn addresses(first: u16) -> impl Iterator<Item = String> {
    (first..)
        .map(|port| format!("127.0.0.1:{port}"))
        .filter(|address| TcpListener::bind(address).is_ok())
}

fn certificates(directory: &Path, name: &str) -> Tls {
    let day = Duration::from_secs(86_400);
    let (authority, root) = Authority::create(name, day).unwrap();
    let own = authority.issue("replica", &["127.0.0.1".to_owned()], Purpose::Member, day).unwrap();
    let [root, certificate, key] =
        [("ca", root.certificate), ("crt", own.certificate), ("key", own.key)].map(
            |(ending, text)| {
                let path = directory.join(name).with_extension(ending);
                std::fs::write(&path, text).map(|()| path).unwrap()
            },
        );
    Tls::new(root, certificate, key)
}

#[track_caller]
pub(crate) fn until(mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(900), "the condition does not come true");
        std::thread::sleep(Duration::from_millis(10));
    }
}

pub(crate) fn eventually<T>(request: impl Fn() -> Pending<T>) -> T {
    (0..100).find_map(|_| request().wait().ok()).unwrap()
}

#[test]
fn a_group_with_tls_replaces_its_leader_and_restarts() {
    let root = tempfile::tempdir().unwrap();
    let all = addresses(9_410).take(4).collect::<Vec<_>>();
    let trusted = certificates(root.path(), "trusted");
    let foreign = certificates(root.path(), "foreign");
    let start = |id: u64, tls: &Tls| {
        let mut config = Config::new(id, &all[usize::try_from(id).unwrap() - 1]);
        config.tls = Some(tls.clone());
        config.request_timeout = Duration::from_secs(3);
        config.checkpoint_after_bytes = 1_000;
        config.snapshot_chunk_bytes = 1_000;
        (id, Replica::start(config, root.path().join(id.to_string()), Text::default()).unwrap())
    };
    let mut group = std::collections::BTreeMap::from([1, 2, 3].map(|id| start(id, &trusted)));
    // On a slow disk this may time out, but it takes effect.
    drop(group[&1].bootstrap());
    for (id, address) in [2, 3].into_iter().zip(&all[1..]) {
        eventually(|| group[&1].add_learner(id, address));
        eventually(|| group[&1].promote(id));
    }
    let _unauthenticated_clients: Vec<_> =
        (0..150).map(|_| TcpStream::connect(&all[0]).unwrap()).collect();
    for round in 0..60 {
        let length = eventually(|| group[&(1 + round % 3)].propose(&vec![7; 100]));
        assert!(eventually(|| group[&(1 + (round + 1) % 3)].read(Text::length)) >= length);
    }
    until(|| group[&1].status().checkpoint > 1);

    let (_, intruder) = start(4, &foreign);
    eventually(|| group[&2].add_learner(4, &all[3]));
    assert!(group[&2].promote(4).wait().is_err() && intruder.status().applied == 0);
    assert!(intruder.read(|_| ()).wait().unwrap_err().to_string().contains("add_learner"));
    // With the right certificates it joins, even without a restart.
    for ending in ["ca", "crt", "key"] {
        let path = |name| root.path().join(name).with_extension(ending);
        std::fs::copy(path("trusted"), path("foreign")).unwrap();
    }
    group.insert(4, intruder);
    eventually(|| group[&3].promote(4));
    let leader = group[&3].status().leader.filter(|&id| id != 4).unwrap_or(1);
    eventually(|| group[&4].remove(leader));
    let length = eventually(|| group[&4].propose(&"last".into()));
    assert!(group[&4].add_learner(leader, "again:1").wait().is_err());

    drop(group);
    let group: Vec<_> =
        (1..=4).filter(|&id| id != leader).map(|id| start(id, &trusted).1).collect();
    for replica in &group {
        assert_eq!(eventually(|| replica.read(Text::length)), length);
        assert_eq!(replica.status().members.values().filter(|member| member.is_voter).count(), 3);
    }
}

#[test]
fn a_replica_without_a_leader_refuses_without_effect() {
    let root = tempfile::tempdir().unwrap();
    let mut config = Config::new(1, "127.0.0.1:0");
    config.command_bytes_max = 600;
    config.pending_bytes_max = 1_000;
    config.request_timeout = Duration::from_secs(3_600);
    let replica = Replica::start(config, root.path(), Text::default()).unwrap();
    assert!(matches!(
        replica.propose(&vec![0; 601]).wait(),
        Err(Error::NoEffect(Reason::Invalid(_)))
    ));
    let waiting = replica.propose(&vec![0; 600]);
    assert_eq!(replica.propose(&"x".into()).wait(), Err(Error::NoEffect(Reason::Overloaded)));
    assert!(FileLog::open(root.path(), 1).is_err(), "it is locked");
    replica.shutdown().unwrap();
    assert_eq!(waiting.wait(), Err(Error::NoEffect(Reason::Stopped)));
    assert!(FileLog::open(root.path(), 2).is_err() && FileLog::open(root.path(), 1).is_ok());
}

#[tokio::test]
async fn a_panic_and_a_corrupt_snapshot_are_reported() {
    let root = tempfile::tempdir().unwrap();
    let mut config = Config::new(1, "127.0.0.1:0");
    config.request_timeout = Duration::from_secs(600);
    let start = || Replica::start(config.clone(), root.path(), Text::default());
    let replica = start().unwrap();
    replica.bootstrap().await.unwrap();
    assert_eq!(replica.propose(&"abc".into()).await, Ok(3));
    assert!(matches!(replica.read(|text| text.0[9]).await, Err(Error::NoEffect(_))));
    assert!(matches!(
        replica.add_learner(2, "nonsense").await,
        Err(Error::NoEffect(Reason::Invalid(_)))
    ));
    assert_eq!(replica.propose(&"panic".into()).await, Err(Error::Unknown(Reason::Stopped)));
    assert!(
        replica.status().stopped.unwrap().contains("as ordered") && replica.shutdown().is_err()
    );
    let snapshot =
        std::fs::read_dir(root.path().join("snapshots")).unwrap().next().unwrap().unwrap();
    for path in [snapshot.path(), root.path().join("checkpoint")] {
        let mut bytes = std::fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert!(start().err().unwrap().to_string().contains("wrong checksum"));
        std::fs::remove_file(path).unwrap();
        assert!(start().err().unwrap().to_string().contains("is missing"));
    }
}

#[test]
fn the_readme_shows_the_example() {
    assert!(
        include_str!("../../README.md")
            .contains(include_str!("../../examples/kv.rs").split_once("\n\n").unwrap().1)
    );
}

#[test]
#[ignore = "ci: takes five election timeouts"]
fn a_slow_command_causes_no_election_and_a_subscriber_sees_a_transfer() {
    let root = tempfile::tempdir().unwrap();
    let all: Vec<_> = addresses(9_420).take(2).collect();
    let [first, second] = [1, 2].map(|id: usize| {
        let mut config = Config::new(id as u64, &all[id - 1]);
        config.request_timeout = Duration::from_secs(600);
        Replica::start(config, root.path().join(id.to_string()), Text::default()).unwrap()
    });
    first.bootstrap().wait().unwrap();
    first.add_learner(2, &all[1]).wait().unwrap();
    first.promote(2).wait().unwrap();

    // A busy machine can cause an election, too, but not in every attempt.
    let keeps_term = |_| {
        until(|| second.status().problems.is_empty());
        second.read(|_| ()).wait().unwrap();
        let term = second.status().term;
        let gate = GATE.lock().unwrap();
        let slow = first.propose(&"wait".into());
        // This problem appears after five election timeouts.
        let is_stalled = |problem: &String| problem.contains("no progress");

        second.subscribe().find(|status| status.problems.iter().any(is_stalled)).unwrap();
        drop(gate);
        slow.wait().unwrap();
        second.read(|_| ()).wait().unwrap();
        second.status().term == term
    };
    assert!((0..5).any(keeps_term));

    let mut changes = first.subscribe();
    let old = changes.find_map(|status| status.leader).unwrap();
    let transfer = second.transfer_leadership(3 - old);
    changes.find(|status| status.leader == Some(3 - old)).unwrap();
    transfer.wait().unwrap();
    drop(first);
    assert_eq!(changes.last().unwrap().stopped.unwrap(), "it was shut down");
    assert!(second.read_local(Text::length).wait().unwrap() >= 4);
}

/// Its snapshot never ends.
struct Endless;

impl StateMachine for Endless {
    type Command = f64;
    type Output = ();
    type Encoding = Json;

    fn apply(&mut self, _: u64, _: f64) -> io::Result<()> {
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Snapshot> {
        Ok(Snapshot::stream(|out| {
            loop {
                out.write_all(b"x")?;
                out.flush()?;
            }
        }))
    }

    fn restore(&mut self, _: u64, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_command_must_survive_its_encoding_and_a_shutdown_cancels_a_snapshot() {
    let root = tempfile::tempdir().unwrap();
    let replica = Replica::start(Config::new(1, "127.0.0.1:0"), root.path(), Endless).unwrap();
    assert!(matches!(replica.propose(&f64::NAN).wait(), Err(Error::NoEffect(Reason::Invalid(_)))));
    let bootstrap = replica.bootstrap();
    until(|| std::fs::read_dir(root.path().join("snapshots")).unwrap().count() == 1);
    replica.shutdown().unwrap();
    assert!(matches!(bootstrap.wait(), Err(Error::Unknown(_))));
}

#[test]
fn the_driver_needs_few_crates() {
    let arguments =
        "tree --offline --package quorate-raft-driver --edges normal,build --prefix none";
    let tree = Command::new(env!("CARGO")).args(arguments.split(' ')).output().unwrap();
    let tree = String::from_utf8(tree.stdout).unwrap();
    let names: std::collections::BTreeSet<_> =
        tree.lines().filter_map(|line| line.split(' ').next()).collect();
    println!("{} crates", names.len());
    assert!(names.contains("quorate-storage") && names.len() <= 35, "{names:?}");
    for unwanted in ["quorate-mvcc", "quorate-net", "zstd", "rustls", "serde", "cc"] {
        assert!(!names.contains(unwanted), "{unwanted}");
    }
}
