//! Guarded prefixes, in one range and in several.

use std::time::Duration;

use keyspace::guards::FencingTokens;
use keyspace::{Caller, Command, Error, Evaluated, Limits, Request, Response};
use proto::etcdserverpb as pb;
use proto::quorate::v1::{Guard, GuardRemoveRequest};

use super::harness::{A, B, Keyspace, SEQUENCER};
use super::traps::{grant, leased, put};
use crate::support::model::{Model, comparable};
use crate::support::random::{self, Random};
use crate::support::{self, Leader, created_at, del, del_op, put_op, then};

/// The broken variants that random schedules reveal.
pub(crate) const RANDOM_VARIANTS: [&str; 6] = [
    "AcceptsTokenOfWaiter",
    "ChecksTokenInOwnRange",
    "GuardsOnlyOuterTransaction",
    "KeepsOldGuards",
    "TrustsFormerHolder",
    "TrustsOldestKeyOfOneRange",
];

pub(crate) const VARIANTS: &[(&str, fn())] = &[
    ("RevivesOldTokens", a_bump_ends_all_tokens_and_frees_their_locks),
    ("TrustsTokensBeforeBump", a_recovered_range_accepts_no_token_before_the_bump),
];

fn guard(prefix: &str, lock: &str) -> Request {
    Request::GuardAdd(Guard { prefix: prefix.to_owned().into(), lock: lock.to_owned().into() })
}

fn with_token(token: i64, request: Request) -> Command {
    Command { fencing_tokens: FencingTokens::new(vec![token]).unwrap(), ..request.into() }
}

fn revision(answer: Result<Response, Error>) -> i64 {
    answer.unwrap().header_mut().unwrap().revision
}

#[track_caller]
fn assert_fenced(answer: Result<Response, Error>, reason: &str) {
    assert!(matches!(&answer, Err(Error::Fenced(text)) if text.contains(reason)), "{answer:?}");
}

/// Mixes any requests with those of lock holders, waiters and administrators. The lock `c` has keys on both sides of the boundary `c/2`.
pub(crate) fn random_command(random: &mut Random, model: &Model) -> Command {
    let (prefix, lock) = random.pick(&[("a", "c"), ("b\0", "c"), ("d", "e")]);
    let entry = format!("{lock}/{}", random.below(4));
    let queue = model.queue(lock.as_bytes());
    let token = match queue.get(random.pick(&[0, 0, 0, 1, 9])) {
        Some(known) => known.create_revision,
        // A former key may have had this revision, or one in flight may get it.
        None => (model.revision() + random.pick(&[-3, -1, 1, 2])).max(1),
    };
    match random.below(20) {
        0 => guard(prefix, lock).into(),
        1 if random.one_in(3) => {
            Request::GuardRemove(GuardRemoveRequest { prefix: prefix.into() }).into()
        }
        1..=3 => put(&entry, "").into(),
        4 => leased(&entry).into(),
        5 | 6 => Request::DeleteRange(del(&entry, "")).into(),
        7..=11 => with_token(token, put(prefix, "")),
        12 | 13 => {
            let mut txn = random::txn(random, model.revision() + 1, 2);
            txn.compare.push(created_at(entry, token));
            Request::Txn(txn).into()
        }
        14 => with_token(token, Request::Txn(then(vec![del_op(&entry, ""), put_op(prefix, "")]))),
        15 => {
            let inner = pb::request_op::Request::RequestTxn(then(vec![put_op(prefix, "")]));
            with_token(token, Request::Txn(then(vec![support::op(inner)])))
        }
        _ => with_token(token, random::request(random, model.revision() + 1)),
    }
}

#[test]
fn one_range_answers_like_the_model() {
    for seed in 0..8 {
        let random = &mut Random::new(seed);
        let mut leader =
            Leader::with(Limits { rows_at_once: random.pick(&[1, 256]), ..Limits::default() });
        let mut model = Model::new();
        for _ in 0..400 {
            let command = random_command(random, &model);
            assert_eq!(
                comparable(leader.request(command.clone())),
                model.command(&command),
                "{command:?}"
            );
        }
        assert!(model.writes_by_holders > 0);
    }
}

/// The lock `c` guards `a`, and `c/1` holds it. Also returns the token.
fn locked(mut keyspace: Keyspace) -> (Keyspace, i64) {
    keyspace.request(guard("a", "c")).unwrap();
    let token = revision(keyspace.request(put("c/1", "")));
    keyspace.request(with_token(token, put("a", ""))).unwrap();
    (keyspace, token)
}

#[test]
fn only_the_end_of_a_lease_needs_no_token() {
    for (mut keyspace, token) in [Keyspace::unsplit(), Keyspace::new()].map(locked) {
        let refused = keyspace.request(Command::new(Caller::Node, put("a", "")));
        assert_fenced(
            refused,
            r#""a" is guarded by the lock "c", and the write has no fencing token"#,
        );
        keyspace.request(grant()).unwrap();
        let before = revision(keyspace.request(with_token(token, leased("a"))));
        let revoke = Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 });
        assert_eq!(revision(keyspace.request(revoke)), before + 1);
    }
}

#[test]
fn a_new_guard_stops_a_write_in_flight() {
    let mut keyspace = Keyspace::new();
    let write = keyspace.send(put("a", ""));
    keyspace.evaluate(A);
    keyspace.send(guard("a", "c"));
    keyspace.run(&[SEQUENCER]);
    assert_fenced(keyspace.finish(write), "no fencing token");
}

#[test]
fn a_bump_ends_all_tokens_and_frees_their_locks() {
    for (mut keyspace, token) in [Keyspace::unsplit(), Keyspace::new()].map(locked) {
        keyspace.request(guard("d", "e")).unwrap();
        keyspace.request(put("unguarded/1", "")).unwrap();
        if keyspace.ranges.len() == 1 {
            keyspace.ranges[SEQUENCER]
                .log
                .push((1, keyspace::timelines::Fork::default().write_batch()));
            keyspace.commit(SEQUENCER);
            keyspace.fail_over(SEQUENCER);
        } else {
            keyspace.reports.announce_recoveries(1, keyspace::timelines::Fork::default());
        }
        keyspace.settle();
        assert_fenced(keyspace.request(with_token(token, put("a", ""))), "precedes a restore");
        let new_token = revision(keyspace.request(put("e/1", "")));

        // The first attempt is lost with its leader.
        assert!(keyspace.ranges[SEQUENCER].machine.has_expiries().unwrap());
        keyspace.expire();
        keyspace.fail_over(SEQUENCER);
        for _ in 0..4 {
            keyspace.settle();
            keyspace.lease_time += Duration::from_secs(5);
            keyspace.expire();
        }
        assert_eq!(keyspace.ranges[SEQUENCER].machine.next_deadline(), None);
        assert!(!keyspace.ranges[SEQUENCER].machine.has_expiries().unwrap());
        let Ok(Response::Range(all)) = keyspace.request(Request::Range(support::span("b", "z")))
        else {
            panic!()
        };
        assert_eq!(support::keys(&support::transcode(&all)), ["e/1", "unguarded/1"]);
        keyspace.request(with_token(new_token, put("d", ""))).unwrap();
    }
}

#[test]
fn a_recovered_range_accepts_no_token_before_the_bump() {
    let (mut keyspace, token) = locked(Keyspace::new());
    keyspace.ranges[B].machine.set_recoveries(1);
    assert_fenced(keyspace.request(with_token(token, put("a", ""))), "acquire the lock again");
    keyspace.reports.announce_recoveries(1, keyspace::timelines::Fork::default());
    keyspace.settle();
    keyspace.expire();
    keyspace.settle();
    locked(keyspace);
}

#[test]
fn only_the_first_write_of_a_holder_reads_all_waiters() {
    let mut leader = Leader::with(Limits { rows_at_once: 4, ..Limits::default() });
    leader.request(guard("a", "c")).unwrap();
    let tokens: Vec<_> =
        (0..20).map(|n| revision(leader.request(put(&format!("c/{n}"), "")))).collect();
    let write = with_token(tokens[0], put("a", ""));
    assert!(matches!(leader.machine.evaluate(leader.now, write.clone()), Evaluated::Long(_)));
    leader.request(write.clone()).unwrap();
    assert!(matches!(leader.machine.evaluate(leader.now, write), Evaluated::Propose { .. }));
}

#[test]
fn tokens_do_not_multiply_the_search_for_a_holder() {
    let mut leader = Leader::with(Limits { rows_at_once: 30, ..Limits::default() });
    leader.request(guard("a", "c")).unwrap();
    for n in 0..10 {
        leader.request(put(&format!("c/{n:0600}"), "")).unwrap();
    }
    let fencing_tokens = FencingTokens::new((1..=8).collect()).unwrap();
    let write = Command { fencing_tokens, ..put("a", "").into() };
    assert!(matches!(leader.machine.evaluate(leader.now, write), Evaluated::Propose { .. }));
}

#[test]
fn guards_and_tokens_are_bounded() {
    let mut leader = Leader::with(Limits { guards_max: 1, ..Limits::default() });
    leader.request(guard("a", "c")).unwrap();
    leader.request(guard("a", "c")).unwrap();
    assert_eq!(leader.request(guard("b", "c")), Err(Error::TooManyGuards));
    let compare = (1..=9).map(|token| created_at("c/1", token)).collect();
    let guesses = pb::TxnRequest { compare, ..then(vec![put_op("a", "")]) };
    assert_eq!(leader.request(Request::Txn(guesses)), Err(Error::FencingTokensInvalid));
}
