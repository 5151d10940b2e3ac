//! Sends random requests to a real etcd and to the server under test, and compares the responses: see
//! `e2e::differential`.

use std::time::Duration;

use e2e::differential::Ranges;
use e2e::differential::users::Tokens;
use e2e::differential::variants::Variant;
use e2e::differential::{Plan, replay, run};
use e2e::tools::{self, Program, subject};

/// The default number of requests in all tests of `default` together. They take one or two minutes.
const REQUESTS: u64 = 20_000;

fn variable<T: std::str::FromStr>(name: &str, default: T) -> T {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")),
        Err(_) => default,
    }
}

fn oracle() -> Program {
    tools::oracle().expect("etcd 3.7")
}

fn compare(tokens: Option<Tokens>, ranges: Ranges, requests: u64, kinds: usize, errors_min: usize) {
    let splits_default = std::env::var("QUORATE_SPLIT").is_ok_and(|name| name == "default");
    compare_in(splits_default, tokens, ranges, requests, kinds, errors_min);
}

/// Runs the plan from the environment, or replays a part of it. Checks that it has covered enough.
fn compare_in(
    splits_default: bool,
    tokens: Option<Tokens>,
    ranges: Ranges,
    requests: u64,
    kinds: usize,
    errors_min: usize,
) {
    let subject = subject().unwrap();
    let plan = Plan {
        requests: variable("QUORATE_REQUESTS", requests),
        seed: variable("QUORATE_SEED", 1),
        shrink: Duration::from_secs(120),
        variant: None,
        tokens,
        ranges,
        splits_default,
    };
    if let Ok(text) = std::env::var("QUORATE_REPLAY") {
        let (seed, numbers) = text.split_once(':').expect("SEED:NUMBER,NUMBER,...");
        let numbers: Vec<u64> = numbers.split(',').map(|number| number.parse().unwrap()).collect();
        let plan = Plan { seed: seed.parse().unwrap(), ..plan };
        let found = e2e::rpc::block_on(replay(&oracle(), &subject, &plan, &numbers));
        return found.unwrap_or_else(|error| panic!("{error:#}"));
    }
    let tally = e2e::rpc::block_on(run(&oracle(), &subject, &plan))
        .unwrap_or_else(|error| panic!("{error:#}"));
    println!("{tally:#?}");
    if plan.requests >= 5_000 {
        assert!(tally.steps.len() >= kinds, "a kind of step did not occur: {tally:?}");
        assert!(tally.errors.len() >= errors_min, "there were too few kinds of errors: {tally:?}");
    }
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn random_requests_without_users() {
    compare(None, Ranges::One, REQUESTS / 2, 18, 10);
}

/// In addition, there are the 17 calls of the service Auth.
#[test]
#[ignore = "ci: needs a real etcd"]
fn random_requests_with_simple_tokens() {
    compare(Some(Tokens::Simple), Ranges::One, REQUESTS / 4, 18 + 17, 25);
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn random_requests_with_jwt_tokens() {
    compare(Some(Tokens::Jwt), Ranges::One, REQUESTS / 4, 18 + 17, 25);
}

/// There are no calls for members.
#[test]
#[ignore = "ci: needs a real etcd"]
fn split_keyspace_without_users() {
    compare(None, Ranges::Many, REQUESTS / 10, 17, 10);
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn split_keyspace_with_simple_tokens() {
    compare(Some(Tokens::Simple), Ranges::Many, REQUESTS / 10, 17 + 17, 25);
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn split_keyspace_with_jwt_tokens() {
    compare(Some(Tokens::Jwt), Ranges::Many, REQUESTS / 40, 17 + 17, 25);
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn changing_ranges_without_users() {
    compare(None, Ranges::Changing, REQUESTS / 20, 17, 10);
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn changing_ranges_with_simple_tokens() {
    compare(Some(Tokens::Simple), Ranges::Changing, REQUESTS / 20, 17 + 17, 25);
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn changing_ranges_with_jwt_tokens() {
    compare(Some(Tokens::Jwt), Ranges::Changing, REQUESTS / 100, 17 + 17, 25);
}

/// This includes the calls for members.
#[test]
#[ignore = "ci: needs a real etcd"]
fn split_default_without_users() {
    compare_in(true, None, Ranges::Many, REQUESTS / 20, 18, 10);
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn changing_default_with_simple_tokens() {
    compare_in(true, Some(Tokens::Simple), Ranges::Changing, REQUESTS / 20, 17 + 17, 25);
}

/// Compares two real etcds. There must be no difference, unless the responses of one are changed to contain a
/// mistake.
#[test]
#[ignore = "ci: needs a real etcd"]
fn every_mistake_in_a_response_is_detected() {
    let plan = Plan {
        requests: 1_500,
        seed: 11,
        shrink: Duration::from_secs(8),
        variant: None,
        tokens: None,
        ranges: Ranges::One,
        splits_default: false,
    };
    e2e::rpc::block_on(run(&oracle(), &oracle(), &plan)).expect("two etcds are equal");
    for variant in Variant::ALL {
        // Shrinking takes time, so only one of the sequences is shrunk.
        let shrink = if variant == Variant::ALL[0] { plan.shrink } else { Duration::ZERO };
        let plan = Plan { requests: 5_000, variant: Some(variant), shrink, ..plan };
        let found = e2e::rpc::block_on(run(&oracle(), &oracle(), &plan));
        let text = format!("{:#}", found.expect_err(&format!("{variant:?} was not detected")));
        assert!(text.contains("the responses differ"), "{variant:?}: {text}");
    }
}
