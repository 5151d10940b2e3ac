//! Compares the search with a simple function that tries all orders of small histories.

use history::linear::models::{
    CasInput, CasOutput, CasRegister, Map, MapAction, MapInput, WholeMap,
};
use history::linear::{Bounds, Exhausted, Model, Op, Verdict, check};
use history::record::Time;
use rand::{RngExt, SeedableRng};
use rand_pcg::Pcg64Mcg;

type CasOp = Op<CasInput, CasOutput>;

/// Whether a valid order exists. The function tries all operations that can be next: those that were invoked before
/// any remaining operation returned. It uses none of the optimizations of the search.
fn by_every_order<M: Model>(model: &M, ops: &[Op<M::Input, M::Output>]) -> bool {
    fn go<M: Model>(
        model: &M,
        ops: &[Op<M::Input, M::Output>],
        left: u32,
        state: &M::State,
    ) -> bool {
        let is_left = |place: &usize| left & (1 << place) != 0;
        let rest: Vec<usize> = (0..ops.len()).filter(is_left).collect();
        if rest.iter().all(|place| ops[*place].answered.is_none()) {
            return true;
        }
        rest.iter().any(|place| {
            let op = &ops[*place];
            let free = rest.iter().all(|other| match &ops[*other].answered {
                Some((returned, _)) => *returned >= op.invoked,
                None => true,
            });
            let output = op.answered.as_ref().map(|(_, output)| output);
            free && model
                .step(state, &op.input, output)
                .is_some_and(|next| go(model, ops, left & !(1 << place), &next))
        })
    }
    go(model, ops, (1 << ops.len()) - 1, &model.init())
}

/// A random history. Times are small, so that many operations are concurrent, and many responses are possible.
fn random_cas(rng: &mut Pcg64Mcg) -> Vec<CasOp> {
    let op = |rng: &mut Pcg64Mcg| {
        let invoked = rng.random_range(0..12_u64);
        let value = |rng: &mut Pcg64Mcg| rng.random_range(0..3_i64);
        let (input, output) = match rng.random_range(0..3) {
            0 => {
                let read = (rng.random_range(0..4) > 0).then(|| value(rng));
                (CasInput::Read, CasOutput::Read(read))
            }
            1 => (CasInput::Write(value(rng)), CasOutput::Written),
            _ => {
                let input = CasInput::Cas { from: value(rng), to: value(rng) };
                (input, CasOutput::Swapped(rng.random_range(0..2) == 0))
            }
        };
        let returned = Time(invoked + rng.random_range(0..6));
        let answered = (rng.random_range(0..5) > 0).then_some((returned, output));
        Op { invoked: Time(invoked), input, answered }
    };
    let count = rng.random_range(1..=7);
    (0..count).map(|_| op(rng)).collect()
}

#[test]
#[ignore = "ci: slow without optimization"]
fn the_search_equals_trying_all_orders() {
    let mut rng = Pcg64Mcg::seed_from_u64(1);
    let (mut right, mut wrong) = (0_u32, 0_u32);
    for number in 0..100_000 {
        let ops = random_cas(&mut rng);
        let expected = by_every_order(&CasRegister, &ops);
        match check(&CasRegister, &ops, &Bounds::default()) {
            Verdict::Linearizable => assert!(expected, "history {number}: {ops:#?}"),
            Verdict::NotLinearizable(failure) => {
                assert!(!expected, "history {number}: {ops:#?}");
                check_evidence(&ops, failure.culprit, failure.invoked);
            }
            Verdict::Unknown(why) => panic!("history {number}: {why}"),
        }
        if expected { right += 1 } else { wrong += 1 }
    }
    println!("{right} linearizable, {wrong} not");
    assert!(right > 10_000 && wrong > 10_000, "{right} and {wrong}");
}

/// Checks that the prefix up to the return of the culprit has no valid order, and that it has one without this
/// return.
fn check_evidence(ops: &[CasOp], culprit: usize, invoked: usize) {
    let (end, _) = ops[culprit].answered.expect("the culprit has returned");
    // The order of moments in the search: by time, invocations before returns, then by index.
    let prefix = |with: bool| -> Vec<CasOp> {
        ops.iter()
            .enumerate()
            .filter(|(_, op)| op.invoked <= end)
            .map(|(place, op)| {
                let kept = |(at, _): &(Time, CasOutput)| {
                    *at < end || (*at == end && (place < culprit || (with && place == culprit)))
                };
                Op { answered: op.answered.filter(kept), ..op.clone() }
            })
            .collect()
    };
    assert_eq!(prefix(true).len(), invoked);
    assert!(!by_every_order(&CasRegister, &prefix(true)), "the prefix has a valid order");
    assert!(by_every_order(&CasRegister, &prefix(false)), "a shorter prefix has no valid order");
}

fn random_map(rng: &mut Pcg64Mcg) -> Vec<Op<MapInput, String>> {
    // This many of six operations have an unknown outcome.
    let silent = rng.random_range(0..5);
    let op = |rng: &mut Pcg64Mcg| {
        let invoked = rng.random_range(0..12_u64);
        let word = |rng: &mut Pcg64Mcg| ["", "a", "b", "ab", "ba"][rng.random_range(0..5)].into();
        let action = match rng.random_range(0..3) {
            0 => MapAction::Get,
            1 => MapAction::Put(word(rng)),
            _ => MapAction::Append(["a", "b"][rng.random_range(0..2)].into()),
        };
        let returned = Time(invoked + rng.random_range(0..6));
        let answered = (rng.random_range(0..6) >= silent).then(|| (returned, word(rng)));
        let key = ["x", "y"][rng.random_range(0..2)].into();
        Op { invoked: Time(invoked), input: MapInput { key, action }, answered }
    };
    let count = rng.random_range(1..=7);
    (0..count).map(|_| op(rng)).collect()
}

#[test]
fn separate_parts_equal_the_whole_map() {
    let mut rng = Pcg64Mcg::seed_from_u64(2);
    let (mut right, mut wrong) = (0_u32, 0_u32);
    for number in 0..20_000 {
        let ops = random_map(&mut rng);
        let expected = by_every_order(&WholeMap, &ops);
        let parts = check(&Map, &ops, &Bounds::default());
        let whole = check(&WholeMap, &ops, &Bounds::default());
        assert_eq!(parts == Verdict::Linearizable, expected, "history {number}: {ops:#?}");
        assert_eq!(whole == Verdict::Linearizable, expected, "history {number}: {ops:#?}");
        if expected { right += 1 } else { wrong += 1 }
    }
    assert!(right > 2_000 && wrong > 2_000, "{right} and {wrong}");
}

/// Concurrent writes, followed by a read that none of them explains. The search must try all orders of the writes.
fn inexplicable(count: i64) -> Vec<CasOp> {
    let write = |value| Op {
        invoked: Time(0),
        input: CasInput::Write(value),
        answered: Some((Time(10), CasOutput::Written)),
    };
    let read = Op {
        invoked: Time(11),
        input: CasInput::Read,
        answered: Some((Time(12), CasOutput::Read(None))),
    };
    (0..count).map(write).chain([read]).collect()
}

#[test]
fn a_search_that_exceeds_a_limit_is_not_accepted() {
    let steps = Bounds { steps_max: 1_000, ..Bounds::default() };
    let verdict = check(&CasRegister, &inexplicable(20), &steps);
    assert_eq!(verdict, Verdict::Unknown(Exhausted::Steps(1_000)));
    let memory = Bounds { memory_bytes_max: 10_000, ..Bounds::default() };
    let verdict = check(&CasRegister, &inexplicable(20), &memory);
    assert_eq!(verdict, Verdict::Unknown(Exhausted::Memory(10_000)));
}

#[test]
fn a_failure_is_readable() {
    let Verdict::NotLinearizable(failure) =
        check(&CasRegister, &inexplicable(3), &Bounds::default())
    else {
        panic!("the history is not linearizable");
    };
    let text = failure.to_string();
    assert!(text.contains("-> operation 3") && text.contains("Read -> Read(None)"), "{text}");
    assert_eq!(failure.explained.len(), 3, "{text}");
}
