//! Applies the commits to the model in order. Finds the cause of each commit, and checks the responses at each
//! revision.

use super::answer::{broken, get_broken, gets_at_older_revisions};
use super::clock::Clock;
use super::ledger::{Deletion, Ledger, Owner};
use super::{Case, Rule, Violation};
use crate::model::{Draft, Misfit, State, same_events};
use crate::record::{Answer, Call, Change, Commit, Event, Get, LeaseId, Outcome, Revision};

/// A check that needs the state at a certain revision.
enum Reading<'a> {
    /// The response to a request that changed nothing.
    Whole(usize),
    /// The response to a get at an older revision.
    Old(usize, &'a Get, &'a Answer),
    /// A lease that was revoked before. No key may be attached to it.
    Revoked(usize, LeaseId),
}

pub(super) fn walk(case: &mut Case<'_>, ledger: &mut Ledger<'_>, clock: &Clock) {
    let mut readings = readings(case);
    readings.sort_by_key(|(revision, _)| *revision);
    let mut readings = readings.into_iter().peekable();
    let mut state = State::empty(case.history.commits.base);
    for (position, commit) in case.commits().iter().enumerate() {
        while let Some((_, reading)) = readings.next_if(|(revision, _)| *revision < commit.revision)
        {
            read(case, &state, &reading);
        }
        find_cause(case, ledger, clock, &state, position, commit);
        for (event, misfit) in state.apply(commit) {
            add_misfit(case, commit, &event, &misfit);
        }
    }
    for (_, reading) in readings {
        read(case, &state, &reading);
    }
}

fn add_misfit(case: &mut Case<'_>, commit: &Commit, event: &Event, misfit: &Misfit) {
    let violation = match misfit {
        Misfit::Numbers { found, expected } => Violation::new(
            Rule::EventNumbers,
            format!(
                "{event}; create revision and version are {} and {}, expected {} and {}",
                found.0.0, found.1, expected.0.0, expected.1
            ),
        ),
        Misfit::DeletedNothing => Violation::new(Rule::DeletedNothing, event.to_string()),
    };
    case.add_violation(violation.at(commit.revision), &[]);
}

/// Collects all [`Reading`]s, each with the revision whose state it needs.
fn readings<'a>(case: &mut Case<'a>) -> Vec<(Revision, Reading<'a>)> {
    let mut readings = Vec::new();
    let last = case.last();
    for (index, operation) in case.history.operations.iter().enumerate() {
        let Outcome::Ok { revision, answer } = &operation.outcome else { continue };
        let header = *revision;
        let mut old_gets = Vec::new();
        match &operation.call {
            Call::Get(get) if get.revision.is_some() => old_gets.push((get, answer)),
            Call::Get(_) => readings.push((header, Reading::Whole(index))),
            Call::Txn(txn) => {
                old_gets = gets_at_older_revisions(txn, answer);
                if !answer.reports_change() {
                    readings.push((header, Reading::Whole(index)));
                }
            }
            Call::Put(_) | Call::Delete(_) if !answer.reports_change() => {
                readings.push((header, Reading::Whole(index)));
            }
            Call::LeaseRevoke(revoke) => {
                readings.push((header, Reading::Revoked(index, revoke.id)));
            }
            _ => {}
        }
        let beyond = old_gets.iter().any(|(get, _)| get.revision > Some(header));
        if beyond || (header > last && !answer.reports_change()) {
            let detail = format!("the history ends at {last}");
            case.add_violation(Violation::new(Rule::ReadFuture, detail).at(header), &[index]);
            continue;
        }
        for (get, answer) in old_gets {
            let at = get.revision.unwrap_or(header);
            readings.push((at, Reading::Old(index, get, answer)));
        }
    }
    readings
}

fn read(case: &mut Case<'_>, state: &State, reading: &Reading<'_>) {
    case.report.seen.answers += 1;
    let revision = state.revision();
    let (index, outcome) = match reading {
        Reading::Whole(index) => {
            let operation = case.operation(*index);
            let Outcome::Ok { answer, .. } = &operation.outcome else { return };
            let mut draft = Draft::new(state);
            let expected = draft.evaluate(&operation.call);
            let outcome = match &expected {
                Ok(expected) => broken(&operation.call, answer, expected)
                    .map(|rule| (rule, expected.to_string())),
                Err(refusal) => Some((Rule::ResponseType, format!("an error: {refusal:?}"))),
            };
            (*index, outcome)
        }
        Reading::Old(index, get, answer) => {
            let expected = Draft::new(state).evaluate(&Call::Get((*get).clone()));
            let outcome = expected.ok().and_then(|expected| {
                get_broken(get, answer, &expected).map(|rule| (rule, expected.to_string()))
            });
            (*index, outcome)
        }
        Reading::Revoked(index, lease) => {
            let survivor = state.attached(*lease).next();
            let outcome = survivor.map(|key| {
                (Rule::LeaseSurvivor, format!("no key {} on {lease}", key.escape_ascii()))
            });
            (*index, outcome)
        }
    };
    if let Some((rule, expected)) = outcome {
        let violation = Violation::new(rule, format!("expected at {revision}: {expected}"));
        case.add_violation(violation.at(revision), &[index]);
    }
}

/// Finds the cause of a commit, and checks its effects and its response.
fn find_cause(
    case: &mut Case<'_>,
    ledger: &mut Ledger<'_>,
    clock: &Clock,
    state: &State,
    position: usize,
    commit: &Commit,
) {
    if let Some(index) = ledger.claims[position]
        && claimed(case, ledger, state, index, commit)
    {
        ledger.owners[position] = Some(Owner::Operation(index));
        check_foreign_values(case, ledger, commit, index, state);
        return;
    }
    let has_put = commit.events.iter().any(|event| matches!(event.change, Change::Put { .. }));
    if has_put {
        unclaimed_put(case, ledger, clock, state, position, commit);
    } else {
        unclaimed_delete(case, ledger, clock, state, position, commit);
    }
}

/// Whether a successful write has caused the commit at its revision. If not, the commit has another cause.
fn claimed(
    case: &mut Case<'_>,
    ledger: &Ledger<'_>,
    state: &State,
    index: usize,
    commit: &Commit,
) -> bool {
    let operation = case.operation(index);
    let Outcome::Ok { answer, .. } = &operation.outcome else { return false };
    let mut draft = Draft::new(state);
    let expected = draft.evaluate(&operation.call);
    let events = draft.into_events();
    case.report.seen.answers += 1;
    if let Ok(expected) = &expected
        && let Some(rule) = broken(&operation.call, answer, expected)
    {
        let violation =
            Violation::new(rule, format!("expected at {}: {expected}", commit.revision));
        case.add_violation(violation.at(commit.revision), &[index]);
    }
    if expected.is_ok() && same_events(&commit.events, &events, case.settings.txn_events) {
        return true;
    }
    let own_values: Vec<_> =
        operation.call.puts().into_iter().filter(|put| !put.ignore_value).collect();
    let here = commit.events.iter().any(|event| match &event.change {
        Change::Put { value, .. } => own_values.iter().any(|put| put.value == *value),
        Change::Delete => {
            own_values.is_empty() && events.iter().any(|expected| expected.key == event.key)
        }
    });
    let elsewhere = own_values.iter().find_map(|put| ledger.value_at.get(&put.value));
    let (rule, detail) = match (here, elsewhere) {
        (true, _) => (Rule::WriteEffects, format!("the commit is {commit}")),
        (false, Some(other)) => (Rule::WriteElsewhere, format!("it is at {other}")),
        (false, None) => (Rule::WriteLost, format!("the commit is {commit}")),
    };
    case.add_violation(Violation::new(rule, detail).at(commit.revision), &[index]);
    here
}

/// Checks that a commit contains no values of other operations, except values that a put has kept.
fn check_foreign_values(
    case: &mut Case<'_>,
    ledger: &Ledger<'_>,
    commit: &Commit,
    owner: usize,
    state: &State,
) {
    for event in &commit.events {
        let Change::Put { value, .. } = &event.change else { continue };
        let kept = state.get(&event.key).is_some_and(|kv| kv.value == *value);
        match ledger.by_value.get(value) {
            Some(writer) if *writer != owner && !kept => {
                let violation = Violation::new(Rule::WriteEffects, event.to_string());
                case.add_violation(violation.at(commit.revision), &[owner, *writer]);
            }
            _ => {}
        }
    }
}

fn effects_at(case: &Case<'_>, state: &State, index: usize) -> Option<Vec<Event>> {
    let mut draft = Draft::new(state);
    draft.evaluate(&case.operation(index).call).ok()?;
    Some(draft.into_events())
}

/// A fast check that excludes most plain deletions: whether the span contains exactly the keys of the commit.
fn may_delete_so_many(case: &Case<'_>, state: &State, index: usize, commit: &Commit) -> bool {
    let Call::Delete(delete) = &case.operation(index).call else { return true };
    let expected = commit.events.len();
    commit.events.iter().all(|event| delete.span.contains(&event.key))
        && state.scan(&delete.span).take(expected + 1).count() == expected
}

/// Whether an operation with an unknown outcome may have caused the commit.
fn would_make(
    case: &Case<'_>,
    ledger: &Ledger<'_>,
    clock: &Clock,
    state: &State,
    index: usize,
    commit: &Commit,
) -> bool {
    ledger.took_effect[index].is_none()
        && clock.floor(index) < commit.revision
        && case
            .position(commit.revision)
            .is_none_or(|position| clock.may_own(case.operation(index), position))
        && may_delete_so_many(case, state, index, commit)
        && effects_at(case, state, index).is_some_and(|expected| {
            same_events(&commit.events, &expected, case.settings.txn_events)
        })
}

fn unclaimed_put(
    case: &mut Case<'_>,
    ledger: &mut Ledger<'_>,
    clock: &Clock,
    state: &State,
    position: usize,
    commit: &Commit,
) {
    let writer = commit.events.iter().find_map(|event| match &event.change {
        Change::Put { value, .. } => ledger.by_value.get(value).copied(),
        Change::Delete => None,
    });
    let fresh = writer.filter(|index| {
        ledger.took_effect[*index].is_none() && case.operation(*index).outcome == Outcome::Unknown
    });
    if let Some(index) = fresh {
        ledger.owners[position] = Some(Owner::Operation(index));
        ledger.took_effect[index] = Some(commit.revision);
        let expected = effects_at(case, state, index);
        if !expected.is_some_and(|expected| {
            same_events(&commit.events, &expected, case.settings.txn_events)
        }) {
            let detail = format!("the commit is {commit}");
            let violation = Violation::new(Rule::WriteEffects, detail);
            case.add_violation(violation.at(commit.revision), &[index]);
        }
        return;
    }
    // A put that keeps the value has no value of its own. Only its effects identify it.
    let without_value =
        commit.events.first().map(|event| ledger.without_value.about(&event.key, None));
    let keeper = without_value
        .into_iter()
        .flatten()
        .find(|index| would_make(case, ledger, clock, state, *index, commit));
    if let Some(index) = keeper {
        ledger.owners[position] = Some(Owner::Operation(index));
        ledger.took_effect[index] = Some(commit.revision);
        return;
    }
    let Some(index) = writer else {
        let violation = Violation::new(Rule::CommitUnexplained, commit.to_string());
        case.add_violation(violation.at(commit.revision), &[]);
        return;
    };
    let rule = match (&case.operation(index).outcome, ledger.took_effect[index]) {
        (Outcome::Ok { .. } | Outcome::Unknown, Some(_)) => Rule::WriteTwice,
        (Outcome::Ok { .. } | Outcome::Failed(_) | Outcome::Unknown, _) => Rule::RefusedApplied,
    };
    case.add_violation(Violation::new(rule, commit.to_string()).at(commit.revision), &[index]);
}

fn unclaimed_delete(
    case: &mut Case<'_>,
    ledger: &mut Ledger<'_>,
    clock: &Clock,
    state: &State,
    position: usize,
    commit: &Commit,
) {
    let revoke =
        ledger.revokes.get(&commit.revision).into_iter().flatten().copied().find(|index| {
            // A lease may have expired at this revision. If its id was then used again, the revocation of the new
            // lease, which had no keys, may have the same revision in its header.
            clock.floor(*index) < commit.revision
                && clock.may_own(case.operation(*index), position)
                && effects_at(case, state, *index).is_some_and(|expected| {
                    same_events(&commit.events, &expected, case.settings.txn_events)
                })
        });
    if let Some(index) = revoke {
        ledger.owners[position] = Some(Owner::Operation(index));
        ledger.took_effect[index] = Some(commit.revision);
        return;
    }
    let Some(first) = commit.events.first() else { return };
    let attached = state.get(&first.key).and_then(|kv| kv.lease);
    let mut candidates: Vec<usize> = ledger
        .without_value
        .about(&first.key, attached)
        .filter(|index| would_make(case, ledger, clock, state, *index, commit))
        .collect();
    candidates.sort_unstable();
    candidates.dedup();
    let deleted = || commit.events.iter().map(|event| &event.key);
    let lease = attached.filter(|lease| state.attached(*lease).eq(deleted()));
    ledger.deletions.push(Deletion { position, candidates, lease });
}
