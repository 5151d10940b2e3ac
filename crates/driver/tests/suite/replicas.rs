//! Real replicas with threads, files and sockets. The test kit covers faults.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use net::tls::{Authority, Purpose};
use quorate_raft_driver::{Config, Error, FileLog, Pending, Reason, Replica, StateMachine, Tls};

#[derive(Default)]
struct Text(Vec<u8>);

impl StateMachine for Text {
    type Output = usize;

    fn apply(&mut self, command: &[u8]) -> usize {
        assert_ne!(command, b"panic", "as ordered");
        self.0.extend(command);
        self.0.len()
    }

    fn snapshot(&self) -> io::Result<Vec<u8>> {
        Ok(self.0.clone())
    }

    fn restore(&mut self, snapshot: &[u8]) -> io::Result<()> {
        self.0 = snapshot.to_vec();
        Ok(())
    }
}

/// Free addresses below the ports that the system assigns by itself. Each test begins at another port.
fn addresses(first: u16) -> impl Iterator<Item = String> {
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

fn eventually<T>(request: impl Fn() -> Pending<T>) -> T {
    (0..100).find_map(|_| request().wait().ok()).unwrap()
}

#[test]
fn a_group_with_tls_replaces_its_leader_and_restarts() {
    let (root, all) = (tempfile::tempdir().unwrap(), addresses(9_410).take(4).collect::<Vec<_>>());
    let (trusted, foreign) =
        (certificates(root.path(), "trusted"), certificates(root.path(), "foreign"));
    let start = |id: u64, tls: &Tls| {
        let mut config = Config::new(id, &all[usize::try_from(id).unwrap() - 1]);
        (config.tls, config.request_timeout) = (Some(tls.clone()), Duration::from_secs(3));
        (config.snapshot_after_bytes, config.snapshot_chunk_bytes) = (1_000, 1_000);
        (id, Replica::start(config, root.path().join(id.to_string()), Text::default()).unwrap())
    };
    let mut group = std::collections::BTreeMap::from([1, 2, 3].map(|id| start(id, &trusted)));
    // On a slow disk this may time out, but it takes effect.
    drop(group[&1].found());
    for (id, address) in [2, 3].into_iter().zip(&all[1..]) {
        eventually(|| group[&1].add_learner(id, address));
        eventually(|| group[&1].promote(id));
    }
    let _strangers: Vec<_> = (0..150).map(|_| TcpStream::connect(&all[0]).unwrap()).collect();
    for round in 0..60 {
        let length = eventually(|| group[&(1 + round % 3)].propose(vec![7; 100]));
        assert!(eventually(|| group[&(1 + (round + 1) % 3)].read(|text| text.0.len())) >= length);
    }
    assert!(group[&1].status().snapshot > 1);

    let (_, intruder) = start(4, &foreign);
    eventually(|| group[&2].add_learner(4, &all[3]));
    assert!(group[&2].promote(4).wait().is_err() && intruder.status().applied == 0);
    assert!(intruder.read(|_| ()).wait().unwrap_err().to_string().contains("add_learner"));
    drop(intruder);
    group.extend([start(4, &trusted)]);
    eventually(|| group[&3].promote(4));
    let leader = group[&3].status().leader.filter(|&id| id != 4).unwrap_or(1);
    eventually(|| group[&4].remove(leader));
    let length = eventually(|| group[&4].propose("last"));
    assert!(group[&4].add_learner(leader, "again:1").wait().is_err());

    drop(group);
    let group: Vec<_> =
        (1..=4).filter(|&id| id != leader).map(|id| start(id, &trusted).1).collect();
    for replica in &group {
        assert_eq!(eventually(|| replica.read(|text| text.0.len())), length);
        assert_eq!(replica.status().members.values().filter(|member| member.is_voter).count(), 3);
    }
}

#[test]
fn a_replica_without_a_leader_refuses_without_effect() {
    let (root, mut config) = (tempfile::tempdir().unwrap(), Config::new(1, "127.0.0.1:0"));
    (config.command_bytes_max, config.pending_bytes_max, config.request_timeout) =
        (600, 1_000, Duration::from_secs(3_600));
    let replica = Replica::start(config, root.path(), Text::default()).unwrap();
    assert!(matches!(
        replica.propose(vec![0; 601]).wait(),
        Err(Error::NoEffect(Reason::Invalid(_)))
    ));
    let waiting = replica.propose(vec![0; 600]);
    assert_eq!(replica.propose("x").wait(), Err(Error::NoEffect(Reason::Overloaded)));
    assert!(FileLog::open(root.path(), 1).is_err(), "it is locked");
    replica.shutdown().unwrap();
    assert_eq!(waiting.wait(), Err(Error::NoEffect(Reason::Stopped)));
    assert!(FileLog::open(root.path(), 2).is_err() && FileLog::open(root.path(), 1).is_ok());
}

#[tokio::test]
async fn a_panic_and_a_damaged_snapshot_are_reported() {
    let (root, mut config) = (tempfile::tempdir().unwrap(), Config::new(1, "127.0.0.1:0"));
    config.request_timeout = Duration::from_secs(600);
    let start = || Replica::start(config.clone(), root.path(), Text::default());
    let replica = start().unwrap();
    replica.found().await.unwrap();
    assert_eq!(replica.propose("abc").await, Ok(3));
    assert!(matches!(replica.read(|text| text.0[9]).await, Err(Error::NoEffect(_))));
    assert!(matches!(
        replica.add_learner(2, "nonsense").await,
        Err(Error::NoEffect(Reason::Invalid(_)))
    ));
    assert_eq!(replica.propose("panic").await, Err(Error::Unknown(Reason::Stopped)));
    assert!(
        replica.status().stopped.unwrap().contains("as ordered") && replica.shutdown().is_err()
    );
    std::fs::write(root.path().join("snapshot"), [1; 40]).unwrap();
    assert!(start().err().unwrap().to_string().contains("wrong checksum"));
    std::fs::remove_file(root.path().join("snapshot")).unwrap();
    assert!(start().err().unwrap().to_string().contains("is missing"));
}

#[test]
fn the_readme_shows_the_example() {
    assert!(
        include_str!("../../README.md")
            .contains(include_str!("../../examples/kv.rs").split_once("\n\n").unwrap().1)
    );
}
