//! What a keyspace knows about its replicas: their URLs, their hashes, and the generation of their placement.

use crate::support;
use crate::support::{LEADER, Leader};
use keyspace::{Check, Error, HashReport, Request, parse_urls};

/// The replicas of a range, and whether each votes.
type Replicas<'a> = &'a [(u64, bool)];

const THREE: Replicas<'_> = &[(LEADER, true), (8, true), (9, true)];

fn urls(urls: &[&str]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

#[test]
fn urls_are_validated() {
    for good in [
        "http://127.0.0.1:2380",
        "https://host.example:1",
        "http://[::1]:2380",
        "http://:2380",
        "HTTP://a:1",
        " http://a:1 ",
        "unix:///tmp/x",
        "unixs://a:1",
    ] {
        assert!(parse_urls(&urls(&[good])).is_ok(), "{good}");
    }
    for bad in [
        "",
        "abc",
        "127.0.0.1:2380",
        "ftp://a:1",
        "http://a",
        "http://a:1/",
        "http://a:1/p",
        "http://a:b",
        "http://::1:2",
        "http://a b:1",
        "http:/a:1",
        "http://[::1:2380",
    ] {
        assert_eq!(parse_urls(&urls(&[bad])), Err(Error::MemberBadUrls), "{bad}");
    }
    assert_eq!(parse_urls(&[]), Err(Error::MemberBadUrls));
    assert_eq!(
        parse_urls(&urls(&["http://b:1", "HTTP://a:1"])),
        Ok(urls(&["http://a:1", "http://b:1"]))
    );
}

/// Begins a corruption check.
fn begin_check(leader: &mut Leader) -> u64 {
    leader.request(Request::BeginCheck(0)).unwrap();
    Check::of(&leader.machine.view()).unwrap().number
}

/// Reports a hash. Returns the corrupt replicas, and whether writes are possible.
fn report(
    leader: &mut Leader,
    all: Replicas<'_>,
    check: u64,
    replica: u64,
    hash: u32,
) -> (Vec<u64>, bool) {
    let replicas = all.iter().copied().collect();
    leader.request(Request::ReportHash(HashReport { check, replica, hash, replicas })).unwrap();
    let write = leader.put(support::put("k", "v")).map(drop);
    assert!(matches!(write, Ok(()) | Err(Error::Corrupt)), "{write:?}");
    (Check::of(&leader.machine.view()).unwrap().corrupt, write.is_ok())
}

#[test]
fn writes_stop_until_a_majority_has_the_same_hash() {
    let leader = &mut Leader::new();
    let check = begin_check(leader);
    assert_eq!(report(leader, THREE, check, LEADER, 1), (vec![], true));
    assert_eq!(report(leader, THREE, check, 8, 2), (vec![], false));
    // Neither a second report of a replica nor that of an unknown replica decides.
    assert_eq!(report(leader, THREE, check, 8, 1), (vec![], false));
    assert_eq!(report(leader, THREE, check, 55, 1), (vec![], false));
    assert_eq!(report(leader, THREE, check, 9, 1), (vec![8], true));
    // A replica remains corrupt until it is removed.
    let next = begin_check(leader);
    assert_eq!(report(leader, THREE, next, 9, 5), (vec![8], true));
    assert_eq!(report(leader, THREE, check, LEADER, 6), (vec![8], true));
    assert_eq!(report(leader, &[(LEADER, true), (9, true)], next, LEADER, 5), (vec![], true));
}

#[test]
fn a_learner_has_no_vote_on_the_correct_hash() {
    let (leader, learner) = (&mut Leader::new(), 10);
    let all = &[THREE, &[(learner, false)]].concat();
    let check = begin_check(leader);
    assert_eq!(report(leader, all, check, learner, 2), (vec![], true));
    assert_eq!(report(leader, all, check, LEADER, 1), (vec![], true));
    assert_eq!(report(leader, all, check, 8, 2), (vec![], false));
    assert_eq!(report(leader, all, check, 9, 1), (vec![8, learner], true));
}

#[test]
fn a_range_refuses_a_change_for_an_earlier_placement() {
    let mut leader = Leader::new();
    let write_batch = leader.machine.change_replicas(5).unwrap().unwrap();
    assert_eq!(leader.machine.change_replicas(4), Ok(None), "the later one is in flight");
    leader.apply(write_batch);
    assert_eq!(leader.machine.change_replicas(4), Ok(None));
    assert_eq!(keyspace::known_generation(&leader.machine.view()), Ok(5));
}
