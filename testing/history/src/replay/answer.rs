//! Compares a response with the expected one, and returns the violated rule.

use super::Rule;
use crate::record::{Answer, Call, Get, KeyValue, Txn, TxnStep};

/// Returns the rule that a response to `call` violates. Ignores gets at an older revision inside a transaction,
/// because they read another state.
pub(super) fn broken(call: &Call, found: &Answer, expected: &Answer) -> Option<Rule> {
    match call {
        Call::Get(get) => get_broken(get, found, expected),
        Call::Txn(txn) => txn_broken(txn, found, expected),
        _ => flat_broken(found, expected),
    }
}

/// Compares the response to a get with the expected one.
pub(super) fn get_broken(get: &Get, found: &Answer, expected: &Answer) -> Option<Rule> {
    let (
        Answer::Get { kvs, more, count },
        Answer::Get { kvs: kvs_expected, more: more_expected, count: count_expected },
    ) = (found, expected)
    else {
        return Some(Rule::ResponseType);
    };
    let same = |(found, expected): (&KeyValue, &KeyValue)| {
        // Some servers omit the lease if the client has asked for keys only.
        found == expected
            || (get.keys_only
                && found.lease.is_none()
                && *found == KeyValue { lease: None, ..expected.clone() })
    };
    let right = more == more_expected
        && count == count_expected
        && kvs.len() == kvs_expected.len()
        && kvs.iter().zip(kvs_expected).all(same);
    (!right).then_some(Rule::ReadWrong)
}

fn txn_broken(txn: &Txn, found: &Answer, expected: &Answer) -> Option<Rule> {
    let (
        Answer::Txn { succeeded, answers },
        Answer::Txn { succeeded: succeeded_expected, answers: answers_expected },
    ) = (found, expected)
    else {
        return Some(Rule::ResponseType);
    };
    if succeeded != succeeded_expected {
        return Some(Rule::BranchWrong);
    }
    let steps = if *succeeded { &txn.success } else { &txn.failure };
    if answers.len() != steps.len() {
        return Some(Rule::ResponseType);
    }
    steps.iter().zip(answers.iter().zip(answers_expected)).find_map(|(step, (found, expected))| {
        match step {
            TxnStep::Get(get) if get.revision.is_some() => None,
            TxnStep::Get(get) => get_broken(get, found, expected),
            TxnStep::Txn(inner) => txn_broken(inner, found, expected),
            TxnStep::Put(_) | TxnStep::Delete(_) => flat_broken(found, expected),
        }
    })
}

fn flat_broken(found: &Answer, expected: &Answer) -> Option<Rule> {
    match (found, expected) {
        (Answer::Put { prev }, Answer::Put { prev: prev_expected }) => {
            (prev != prev_expected).then_some(Rule::PrevWrong)
        }
        (
            Answer::Delete { deleted, prev },
            Answer::Delete { deleted: deleted_expected, prev: prev_expected },
        ) => {
            if deleted != deleted_expected {
                Some(Rule::CountWrong)
            } else {
                (prev != prev_expected).then_some(Rule::PrevWrong)
            }
        }
        (found, expected) => (std::mem::discriminant(found) != std::mem::discriminant(expected))
            .then_some(Rule::ResponseType),
    }
}

/// The gets at an older revision in the executed branch, with their responses.
pub(super) fn gets_at_older_revisions<'a>(
    txn: &'a Txn,
    answer: &'a Answer,
) -> Vec<(&'a Get, &'a Answer)> {
    let mut found = Vec::new();
    collect(txn, answer, &mut found);
    found
}

fn collect<'a>(txn: &'a Txn, answer: &'a Answer, found: &mut Vec<(&'a Get, &'a Answer)>) {
    let Answer::Txn { succeeded, answers } = answer else { return };
    let steps = if *succeeded { &txn.success } else { &txn.failure };
    for (step, answer) in steps.iter().zip(answers) {
        match step {
            TxnStep::Get(get) if get.revision.is_some() => found.push((get, answer)),
            TxnStep::Txn(inner) => collect(inner, answer, found),
            TxnStep::Get(_) | TxnStep::Put(_) | TxnStep::Delete(_) => {}
        }
    }
}
