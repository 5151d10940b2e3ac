//! Runs every target with samples from its encoder, the stored corpus, and random changes of both.
//!
//! `QUORATE_FUZZ_CASES` sets the number of random inputs for each target (default: 2,000), and `QUORATE_FUZZ_SEED`
//! their seed (default: 1).

#![expect(clippy::unwrap_used, reason = "a test fails by a panic")]

use fuzz::{BROKEN, TARGETS, Target, amplify, corpus, mutate};
use random::SplitMix64;

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

/// Runs `cases` random inputs. Returns the numbers of rejected and accepted inputs, or the first violation of a
/// property.
fn search(target: &Target, cases: u64, seed: u64) -> Result<[u64; 2], String> {
    let seeds = target.seeds().unwrap();
    let mut rng = SplitMix64::new(seed);
    let mut verdicts = [0, 0];
    let mut accepted = (target.samples)();
    for input in &seeds {
        let verdict = target.attempt(input)?;
        verdicts[usize::from(verdict)] += 1;
        accepted.extend(verdict.then(|| input.clone()));
    }
    for case in 0..cases {
        // The corpus consists mostly of inputs that are rejected for different reasons. Inputs that are almost valid
        // result from small changes of accepted ones.
        let from = if case % 4 == 0 { &seeds } else { &accepted };
        let input = mutate::mutated(&mut rng, from, target.bytes_max);
        let verdict =
            target.attempt(&input).map_err(|violation| format!("case {case}: {violation}"))?;
        verdicts[usize::from(verdict)] += 1;
    }
    Ok(verdicts)
}

/// Runs every `step`th target, beginning with the one at index `first`. Some targets take much longer than others, so
/// several tests share them.
fn check_targets(first: usize, step: usize) {
    let (cases, seed) = (variable("QUORATE_FUZZ_CASES", 2_000), variable("QUORATE_FUZZ_SEED", 1));
    let mut violations = Vec::new();
    for target in TARGETS.iter().skip(first).step_by(step) {
        match search(target, cases, seed) {
            // If the decoder accepts or rejects almost all inputs, the search does not reach most of its code.
            Ok([rejected, accepted]) => assert!(
                rejected > cases / 50 && (target.has_checksums || accepted > cases / 200),
                "{}: {accepted} accepted, {rejected} rejected",
                target.name
            ),
            Err(text) => violations.push(format!("{}: {text}", target.name)),
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
#[ignore = "night: slow without optimization"]
fn targets_have_all_properties_1() {
    check_targets(0, 4);
}

#[test]
#[ignore = "night: slow without optimization"]
fn targets_have_all_properties_2() {
    check_targets(1, 4);
}

#[test]
#[ignore = "night: slow without optimization"]
fn targets_have_all_properties_3() {
    check_targets(2, 4);
}

#[test]
#[ignore = "night: slow without optimization"]
fn targets_have_all_properties_4() {
    check_targets(3, 4);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn each_target_accepts_one_of_its_samples() {
    for target in TARGETS {
        let samples = (target.samples)();
        assert!(samples.iter().any(|sample| target.run(sample)), "{}", target.name);
        for sample in samples {
            assert!(sample.len() <= target.bytes_max, "{}: {} bytes", target.name, sample.len());
        }
    }
}

/// These targets compare their memory with a charge.
#[test]
#[ignore = "ci: slow without optimization"]
fn no_input_costs_much_more_than_its_charge() {
    let rng = &mut SplitMix64::new(variable("QUORATE_FUZZ_SEED", 1));
    let pairs = usize::try_from(variable("QUORATE_FUZZ_CASES", 2_000) / 2).unwrap();
    let mut violations = Vec::new();
    for name in ["consul_request", "consul_records", "source_events"] {
        let target = fuzz::target(name).unwrap();
        let mut samples = (target.samples)().into_iter();
        violations
            .extend(samples.find_map(|sample| amplify::search(target, &sample, pairs, rng).err()));
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn the_corpus_is_small_and_contains_only_existing_targets() {
    let mut bytes = 0;
    for file in std::fs::read_dir(corpus::directory()).unwrap() {
        let file = file.unwrap();
        let name = file.path().file_stem().unwrap().to_str().unwrap().to_owned();
        assert!(TARGETS.iter().any(|target| target.name == name), "there is no target {name}");
        bytes += file.metadata().unwrap().len();
    }
    assert!(bytes <= TARGETS.len() as u64 * (15 << 10), "{bytes} bytes");
}

/// The search must find the known bugs of a decoder.
#[test]
fn known_bugs_are_found() {
    let silent = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let found = search(&BROKEN, 2_000, 1);
    let memory = BROKEN.attempt(&[0, 200, 1]);
    let word = BROKEN.attempt(b"\x02\0mad!");
    std::panic::set_hook(silent);
    assert!(found.unwrap_err().contains("replay broken"));
    assert!(memory.unwrap_err().contains("bytes of memory"));
    assert!(word.unwrap_err().contains("the search has found the word"));
}
