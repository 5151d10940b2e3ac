//! Writes to a split keyspace: random schedules against the model of etcd, the known traps, and the broken variants.

mod guards;
mod harness;
mod limits;
mod merges;
mod protected_revision;
mod reads;
mod splits_and_merges;
mod traps;

use crate::support;
use crate::support::model::{ApiResponse, Model};
use crate::support::random::{self, Random};
use broken::Search;
use harness::{A, C, Keyspace, PATIENCE, SEQUENCER, replica};
use keyspace::{Command, Error, Limits, Request};

/// The boundaries that random splits and merges add and remove. No request uses the keys from `x` on.
const BOUNDARIES: [&str; 7] = ["b", "b\0", "c", "c/2", "c4", "d", "x"];

type Call = (Command, Result<ApiResponse, Error>);

/// The model after these calls, in an order in which it gives the same answers, and then answers `last`.
fn linearize(model: &Model, calls: &mut [Call], last: &[Call]) -> Option<Model> {
    if calls.is_empty() {
        return last
            .iter()
            .all(|(read, answer)| model.clone().command(read) == *answer)
            .then(|| model.clone());
    }
    (0..calls.len()).find_map(|_| {
        calls.rotate_left(1);
        let mut next = model.clone();
        (next.command(&calls[0].0) == calls[0].1)
            .then(|| linearize(&next, &mut calls[1..], last))?
    })
}

fn any_command(random: &mut Random, model: &Model) -> Command {
    random::request(random, model.revision() + 1).into()
}

/// How often some things have happened in runs.
#[derive(Debug, Default)]
struct Counts {
    aborted_writes: usize,
    intents: usize,
    fenced: usize,
    writes_by_holders: usize,
}

/// Sends groups of concurrent requests.
fn run(seed: u64, draw: fn(&mut Random, &Model) -> Command, counts: &mut Counts) {
    let mut limits =
        Limits { rows_at_once: if seed.is_multiple_of(4) { 2 } else { 256 }, ..Limits::default() };
    if seed.is_multiple_of(5) {
        limits.write_batch_bytes_max = 1200;
    }
    if seed % 4 == 1 {
        limits.merge_step_bytes = 1;
    }
    let (mut keyspace, mut model, random) =
        (Keyspace::with(&limits), Model::new(), &mut Random::new(seed));
    let mut backup = (seed % 3 == 2).then(|| protected_revision::Backup::begin(&mut keyspace));
    for _ in 0..25 {
        let mut sent = Vec::new();
        if seed % 2 == 1 && random.one_in(2) {
            keyspace.toggle_boundary(random.pick(&BOUNDARIES));
        }
        for _ in 0..6 {
            let request = draw(random, &model);
            sent.push((keyspace.send(request.clone()), request));
            (0..random.below(40)).for_each(|_| keyspace.take_random_step(random));
        }
        (0..random.below(600)).for_each(|_| keyspace.take_random_step(random));
        // Holds of forgotten attempts end only with time.
        keyspace.settle();
        keyspace.now += PATIENCE;
        let call =
            |(number, request)| (request, support::model::comparable(keyspace.finish(number)));
        let mut calls: Vec<Call> = sent.into_iter().map(call).collect();
        let list = Request::Range(support::span("\0", "\0"));
        let last = [list, Request::GuardList(Default::default())]
            .map(|read| (read.clone().into(), keyspace.request(read).map(ApiResponse::from)));
        model = linearize(&model, &mut calls, &last)
            .unwrap_or_else(|| panic!("seed {seed}: no order explains {calls:?}, then {last:?}"));
        counts.fenced +=
            calls.iter().filter(|(_, answer)| matches!(answer, Err(Error::Fenced(_)))).count();
        if let Some(backup) = &mut backup
            && random.one_in(4)
        {
            backup.catch_up(&mut keyspace);
        }
    }
    (A..=C).for_each(|range| keyspace.assert_catches_up(range, replica(range, &limits)));
    let totals = keyspace::split::Totals::of(&keyspace.ranges[SEQUENCER].machine.view()).unwrap();
    assert_eq!(totals.keys, model.live() as u64);
    counts.aborted_writes += keyspace.aborted_writes;
    counts.intents += keyspace.intents_sent;
    counts.writes_by_holders += model.writes_by_holders;
}

fn run_seeds(draw: fn(&mut Random, &Model) -> Command) -> Counts {
    let seeds = std::env::var("QUORATE_SEEDS").map_or(100, |text| text.parse().unwrap());
    let mut counts = Counts::default();
    for seed in 0..seeds {
        run(seed, draw, &mut counts);
    }
    counts
}

#[test]
#[ignore = "ci: slow without optimization"]
fn concurrent_requests_get_the_answers_of_one_etcd() {
    let counts = run_seeds(any_command);
    assert!(counts.aborted_writes > 250 && counts.intents > 2500, "{counts:?}");
}

#[test]
#[ignore = "ci: slow without optimization"]
fn guards_refuse_exactly_the_writes_without_the_current_token() {
    let counts = run_seeds(guards::random_command);
    assert!(counts.fenced > 500 && counts.writes_by_holders > 500, "{counts:?}");
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = Search::new("split writes");
    for name in [
        "IgnoresResolutions",
        "SkipsUnreportedWrites",
        "ForgetsUnrecordedDecisions",
        "GivesWriteRunOneRevision",
    ] {
        search.variant(name, None, 0..400, |seed| {
            run(seed, any_command, &mut Counts::default());
            Ok(())
        });
    }
    for name in guards::RANDOM_VARIANTS {
        search.variant(name, None, 0..400, |seed| {
            run(seed, guards::random_command, &mut Counts::default());
            Ok(())
        });
    }
    let traps = [
        traps::VARIANTS,
        splits_and_merges::VARIANTS,
        merges::VARIANTS,
        limits::VARIANTS,
        protected_revision::VARIANTS,
        guards::VARIANTS,
    ];
    for (name, trap) in traps.concat() {
        search.variant(name, None, [0], |_| {
            trap();
            Ok(())
        });
    }
    search.end();
}
