//! Mutations that make a correct history wrong, each with the rules that must detect it.
//!
//! A mutation searches for a place where it violates a rule. It returns false if there is none.

use bytes::Bytes;
use history::model::Draft;
use history::record::*;
use history::replay::Rule;
use rand::RngExt;

use super::{Run, TestRng};

/// A change that makes a history wrong.
pub(crate) struct Mutation {
    pub(crate) name: &'static str,
    /// At least one of these rules must be violated afterwards.
    pub(crate) caught_by: &'static [Rule],
    pub(crate) apply: fn(&mut Run, &mut TestRng) -> bool,
}

const fn mutation(
    name: &'static str,
    caught_by: &'static [Rule],
    apply: fn(&mut Run, &mut TestRng) -> bool,
) -> Mutation {
    Mutation { name, caught_by, apply }
}

pub(crate) const ALL: &[Mutation] = &[
    mutation("a missing commit", &[Rule::RevisionGap], gap),
    mutation("a repeated commit", &[Rule::RevisionRepeated], repeated),
    mutation("a commit without events", &[Rule::CommitEmpty], empty),
    mutation("a wrong version", &[Rule::EventNumbers], version),
    mutation("a deleted key keeps its create revision", &[Rule::EventNumbers], resurrected),
    mutation("a deletion of a key that does not exist", &[Rule::DeletedNothing], deleted_nothing),
    mutation("a value that is used twice", &[Rule::ValueReused], value_reused),
    mutation("two writes with the same revision", &[Rule::RevisionShared], shared),
    mutation("the last successful write is lost", &[Rule::WriteLost], lost_at_the_end),
    mutation("a successful write is overwritten in the history", &[Rule::WriteLost], lost_update),
    mutation("two commits with swapped revisions", &[Rule::WriteElsewhere], elsewhere),
    mutation("a commit with a wrong lease", &[Rule::WriteEffects], other_lease),
    mutation("a write that is applied twice", &[Rule::WriteTwice], twice),
    mutation("a refused write that is applied", &[Rule::RefusedApplied], refused),
    mutation("a put without a request", &[Rule::CommitUnexplained], phantom),
    mutation("a deletion without a request", &[Rule::CommitUnexplained], phantom_delete),
    mutation("a read with a wrong value", &[Rule::ReadWrong], wrong_value),
    mutation("a read without an existing key", &[Rule::ReadWrong], wrong_missing),
    mutation("a read with a wrong count", &[Rule::ReadWrong], wrong_count),
    mutation("a read with a wrong `more`", &[Rule::ReadWrong], wrong_more),
    mutation("a wrong previous pair", &[Rule::PrevWrong], wrong_prev),
    mutation("a wrong number of deletions", &[Rule::CountWrong], wrong_deleted),
    mutation("a wrong branch", &[Rule::BranchWrong, Rule::RefusedApplied], wrong_branch),
    mutation("a response of another type", &[Rule::ResponseType], wrong_shape),
    mutation("a read after the end of the history", &[Rule::ReadFuture], future_read),
    mutation("a stale read", &[Rule::ReadStale], stale),
    mutation("a write that began after a later one had ended", &[Rule::WriteOrder], write_order),
    mutation("a serializable read that goes back in time", &[Rule::SessionBack], session_back),
    mutation("\"compacted\" without a compaction", &[Rule::CompactedUntrue], compacted_untrue),
    mutation("a read of a compacted revision", &[Rule::CompactedRead], compacted_read),
    mutation("\"future revision\" for an old one", &[Rule::FutureUntrue], future_untrue),
    mutation("a compaction to an older revision", &[Rule::CompactOrder], compact_back),
    mutation("two swapped watch messages", &[Rule::WatchOrder], watch_order),
    mutation("two swapped events in a watch message", &[Rule::WatchOrder], watch_order_within),
    mutation("a repeated watch event", &[Rule::WatchTwice], watch_twice),
    mutation("a revision in two watch messages", &[Rule::WatchSplit], watch_split),
    mutation("a missing watch event", &[Rule::WatchMissing], watch_missing),
    mutation("missing watch events at the end", &[Rule::WatchMissing], watch_short),
    mutation("a watch event that did not happen", &[Rule::WatchForeign], watch_foreign),
    mutation("a watch that resumes too late", &[Rule::WatchResume], watch_resume),
    mutation("a watch event with a wrong previous pair", &[Rule::WatchPrev], watch_prev),
    mutation("a progress message instead of an event", &[Rule::WatchProgress], watch_progress),
    mutation("a watch that is canceled without a reason", &[Rule::WatchCancel], watch_cancel),
    mutation("a lease that ends too early", &[Rule::LeaseEarly], lease_early),
    mutation("a lease that is not found too early", &[Rule::LeaseEarly], lease_denied),
    mutation(
        "a key that remains after its lease was revoked",
        &[Rule::LeaseSurvivor],
        lease_survivor,
    ),
    mutation("a key that is attached to a revoked lease", &[Rule::LeaseDead], lease_dead),
];

fn any<T>(rng: &mut TestRng, list: &[T]) -> Option<T>
where
    T: Clone,
{
    (!list.is_empty()).then(|| list[rng.random_range(0..list.len())].clone())
}

/// The indexes of successful operations that `which` selects.
fn answered(run: &Run, which: impl Fn(&Operation, Revision, &Answer) -> bool) -> Vec<usize> {
    let list = run.history.operations.iter().enumerate();
    list.filter(|(_, operation)| match &operation.outcome {
        Outcome::Ok { revision, answer } => which(operation, *revision, answer),
        _ => false,
    })
    .map(|(place, _)| place)
    .collect()
}

fn header_mut(run: &mut Run, place: usize) -> &mut Revision {
    match &mut run.history.operations[place].outcome {
        Outcome::Ok { revision, .. } => revision,
        _ => unreachable!("the operation succeeded"),
    }
}

fn answer_mut(run: &mut Run, place: usize) -> &mut Answer {
    match &mut run.history.operations[place].outcome {
        Outcome::Ok { answer, .. } => answer,
        _ => unreachable!("the operation succeeded"),
    }
}

fn commits(run: &mut Run) -> &mut Vec<Commit> {
    &mut run.history.commits.list
}

fn plain_puts(run: &Run) -> Vec<usize> {
    answered(run, |operation, _, _| match &operation.call {
        Call::Put(put) => !put.ignore_value,
        _ => false,
    })
}

/// An operation of another client after all others.
fn late(run: &Run, call: Call, outcome: Outcome) -> Operation {
    let end = run.history.operations.iter().map(|one| one.returned.max(Some(one.invoked))).max();
    let end = end.flatten().unwrap_or_default().0;
    Operation {
        client: ClientId(77),
        node: NodeId(0),
        incarnation: None,
        invoked: Time(end + 1),
        returned: Some(Time(end + 2)),
        call,
        outcome,
    }
}

fn gap(run: &mut Run, rng: &mut TestRng) -> bool {
    let count = commits(run).len();
    if count < 2 {
        return false;
    }
    let place = rng.random_range(0..count - 1);
    commits(run).remove(place);
    true
}

fn repeated(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(commit) = any(rng, commits(run)) else { return false };
    let place = commits(run).iter().position(|one| *one == commit).unwrap();
    commits(run).insert(place, commit);
    true
}

fn empty(run: &mut Run, rng: &mut TestRng) -> bool {
    let count = commits(run).len();
    count > 0 && {
        commits(run)[rng.random_range(0..count)].events.clear();
        true
    }
}

fn version(run: &mut Run, rng: &mut TestRng) -> bool {
    let count = commits(run).len();
    if count == 0 {
        return false;
    }
    let commit = &mut commits(run)[rng.random_range(0..count)];
    for event in &mut commit.events {
        if let Change::Put { version, .. } = &mut event.change {
            *version += 1;
            return true;
        }
    }
    false
}

fn resurrected(run: &mut Run, _: &mut TestRng) -> bool {
    // A key that was deleted and created again continues with its old create revision and version.
    let mut dead: Vec<(Bytes, Revision, i64)> = Vec::new();
    let states = run.states.clone();
    for (position, commit) in commits(run).iter_mut().enumerate() {
        for event in &mut commit.events {
            let before = states[position].get(&event.key);
            match (&mut event.change, before) {
                (Change::Delete, Some(kv)) => {
                    dead.push((event.key.clone(), kv.create, kv.version));
                }
                (Change::Put { create, version, .. }, None) => {
                    if let Some((_, old, count)) = dead.iter().find(|(key, ..)| *key == event.key) {
                        (*create, *version) = (*old, count + 1);
                        return true;
                    }
                }
                _ => {}
            }
        }
    }
    false
}

fn append(run: &mut Run, key: Bytes, change: Change) {
    let revision = run.history.commits.last().next();
    commits(run).push(Commit { revision, events: vec![Event { key, change }], seen: None });
}

fn put_change(run: &Run, key: &Bytes, value: Bytes, lease: Option<LeaseId>) -> Change {
    let state = run.states.last().unwrap();
    let next = state.revision().next();
    let (create, version) = state.get(key).map_or((next, 1), |kv| (kv.create, kv.version + 1));
    Change::Put { value, create, version, lease }
}

fn deleted_nothing(run: &mut Run, _: &mut TestRng) -> bool {
    append(run, "missing".into(), Change::Delete);
    true
}

fn value_reused(run: &mut Run, rng: &mut TestRng) -> bool {
    let puts = plain_puts(run);
    let (Some(one), Some(other)) = (any(rng, &puts), any(rng, &puts)) else { return false };
    let Call::Put(first) = &run.history.operations[one].call else { return false };
    let value = first.value.clone();
    let Call::Put(second) = &mut run.history.operations[other].call else { return false };
    second.value = value;
    one != other
}

fn shared(run: &mut Run, rng: &mut TestRng) -> bool {
    let puts = plain_puts(run);
    let (Some(one), Some(other)) = (any(rng, &puts), any(rng, &puts)) else { return false };
    *header_mut(run, one) = *header_mut(run, other);
    one != other
}

fn lost_at_the_end(run: &mut Run, _: &mut TestRng) -> bool {
    let last = run.history.commits.last();
    let there = answered(run, |_, revision, answer| revision == last && answer.reports_change());
    commits(run).pop();
    !there.is_empty()
}

fn lost_update(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(place) = any(rng, &plain_puts(run)) else { return false };
    let revision = *header_mut(run, place);
    let Some(commit) = commits(run).iter_mut().find(|one| one.revision == revision) else {
        return false;
    };
    for event in &mut commit.events {
        if let Change::Put { value, .. } = &mut event.change {
            *value = "another value".into();
        }
    }
    true
}

fn elsewhere(run: &mut Run, rng: &mut TestRng) -> bool {
    let puts = plain_puts(run);
    let (Some(one), Some(other)) = (any(rng, &puts), any(rng, &puts)) else { return false };
    let (a, b) = (*header_mut(run, one), *header_mut(run, other));
    let find = |list: &[Commit], revision| list.iter().position(|one| one.revision == revision);
    let list = commits(run);
    let (Some(x), Some(y)) = (find(list, a), find(list, b)) else { return false };
    let events = list[x].events.clone();
    list[x].events = std::mem::replace(&mut list[y].events, events);
    one != other
}

fn other_lease(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(place) = any(rng, &plain_puts(run)) else { return false };
    let revision = *header_mut(run, place);
    let Some(commit) = commits(run).iter_mut().find(|one| one.revision == revision) else {
        return false;
    };
    for event in &mut commit.events {
        if let Change::Put { lease, .. } = &mut event.change {
            *lease = Some(LeaseId(4_242));
        }
    }
    true
}

fn twice(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(place) = any(rng, &plain_puts(run)) else { return false };
    let Call::Put(put) = run.history.operations[place].call.clone() else { return false };
    // The first put must have been overwritten. Otherwise another put may have kept its value.
    let kept = run.states.last().unwrap().get(&put.key).is_some_and(|kv| kv.value == put.value);
    let change = put_change(run, &put.key, put.value, None);
    append(run, put.key, change);
    !kept
}

fn refused(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(place) = any(rng, &plain_puts(run)) else { return false };
    run.history.operations[place].outcome = Outcome::Failed(Failure::Other("busy".into()));
    true
}

fn phantom(run: &mut Run, _: &mut TestRng) -> bool {
    let key = Bytes::from("k00");
    let change = put_change(run, &key, "unknown value".into(), None);
    append(run, key, change);
    true
}

fn phantom_delete(run: &mut Run, _: &mut TestRng) -> bool {
    let key = Bytes::from("only here");
    let call = Call::Put(Put { key: key.clone(), value: "w".into(), ..Put::default() });
    let change = put_change(run, &key, "w".into(), None);
    append(run, key.clone(), change);
    let ok =
        Outcome::Ok { revision: run.history.commits.last(), answer: Answer::Put { prev: None } };
    let operation = late(run, call, ok);
    run.history
        .operations
        .retain(|one| one.outcome != Outcome::Unknown || !matches!(one.call, Call::Delete(_)));
    run.history.operations.push(operation);
    append(run, key, Change::Delete);
    true
}

/// Successful gets at the latest or at an older revision.
fn gets(run: &Run, which: impl Fn(&[KeyValue], bool, u64) -> bool) -> Vec<usize> {
    answered(run, |operation, _, answer| match (&operation.call, answer) {
        (Call::Get(_), Answer::Get { kvs, more, count }) => which(kvs, *more, *count),
        _ => false,
    })
}

fn wrong_value(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(place) = any(rng, &gets(run, |kvs, _, _| !kvs.is_empty())) else { return false };
    if let Answer::Get { kvs, .. } = answer_mut(run, place) {
        kvs[0].value = "another".into();
    }
    true
}

fn wrong_missing(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(place) = any(rng, &gets(run, |kvs, _, _| !kvs.is_empty())) else { return false };
    if let Answer::Get { kvs, .. } = answer_mut(run, place) {
        kvs.pop();
    }
    true
}

fn wrong_count(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(place) = any(rng, &gets(run, |_, _, _| true)) else { return false };
    if let Answer::Get { count, .. } = answer_mut(run, place) {
        *count += 1;
    }
    true
}

fn wrong_more(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(place) = any(rng, &gets(run, |_, _, _| true)) else { return false };
    if let Answer::Get { more, .. } = answer_mut(run, place) {
        *more = !*more;
    }
    true
}

fn wrong_prev(run: &mut Run, rng: &mut TestRng) -> bool {
    let places = answered(run, |_, _, answer| match answer {
        Answer::Put { prev } => prev.is_some(),
        Answer::Delete { prev, .. } => !prev.is_empty(),
        _ => false,
    });
    let Some(place) = any(rng, &places) else { return false };
    match answer_mut(run, place) {
        Answer::Put { prev } => *prev = None,
        Answer::Delete { prev, .. } => prev[0].version += 1,
        _ => return false,
    }
    true
}

fn wrong_deleted(run: &mut Run, rng: &mut TestRng) -> bool {
    let places = answered(run, |_, _, answer| match answer {
        Answer::Delete { deleted, .. } => *deleted > 0,
        _ => false,
    });
    let Some(place) = any(rng, &places) else { return false };
    if let Answer::Delete { deleted, .. } = answer_mut(run, place) {
        *deleted += 1;
    }
    true
}

fn wrong_branch(run: &mut Run, rng: &mut TestRng) -> bool {
    let places = answered(run, |operation, _, answer| {
        matches!(&operation.call, Call::Txn(txn) if txn.success != txn.failure)
            && matches!(answer, Answer::Txn { .. })
    });
    let Some(place) = any(rng, &places) else { return false };
    let operation = &run.history.operations[place];
    let (Call::Txn(txn), Outcome::Ok { revision, answer }) = (&operation.call, &operation.outcome)
    else {
        return false;
    };
    // Use the response that the other branch would have had.
    let at = if answer.reports_change() { revision.before() } else { *revision };
    let Answer::Txn { succeeded, .. } = answer else { return false };
    let taken = *succeeded;
    let steps = if taken { txn.failure.clone() } else { txn.success.clone() };
    let other = Txn { compares: Vec::new(), success: steps, failure: Vec::new() };
    let due = Draft::new(run.state_at(at)).evaluate(&Call::Txn(other));
    let Ok(Answer::Txn { answers, .. }) = due else { return false };
    *answer_mut(run, place) = Answer::Txn { succeeded: !taken, answers };
    // If the wrong response reports a change, its revision would violate another rule.
    let writes_now = answer_mut(run, place).reports_change();
    let wrote = at != *header_mut(run, place);
    // If the commit only deletes keys, the end of a lease may explain it.
    let puts = commits(run).iter().any(|commit| {
        commit.revision == at.next()
            && commit.events.iter().any(|event| event.change != Change::Delete)
    });
    if wrote { writes_now || puts } else { !writes_now }
}

fn wrong_shape(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(place) = any(rng, &gets(run, |_, _, _| true)) else { return false };
    *answer_mut(run, place) = Answer::Compact;
    true
}

fn future_read(run: &mut Run, rng: &mut TestRng) -> bool {
    let places = gets(run, |_, _, _| true);
    let Some(place) = any(rng, &places) else { return false };
    *header_mut(run, place) = run.history.commits.last().next();
    let Call::Get(get) = &run.history.operations[place].call else { return false };
    get.revision.is_none()
}

/// A get that begins after all other operations.
fn late_get(run: &Run, at: Revision, serializable: bool) -> Operation {
    let call = Call::Get(Get { serializable, ..Get::default() });
    let answer = Draft::new(run.state_at(at)).evaluate(&call).unwrap();
    late(run, call, Outcome::Ok { revision: at, answer })
}

/// The highest revision that a client has received.
fn highest_received(run: &Run) -> Revision {
    let headers = run.history.operations.iter().filter_map(|one| match &one.outcome {
        Outcome::Ok { revision, .. } => Some(*revision),
        _ => None,
    });
    headers.max().unwrap_or(Revision(1))
}

fn stale(run: &mut Run, _: &mut TestRng) -> bool {
    let highest = highest_received(run);
    if highest <= Revision(1) {
        return false;
    }
    let operation = late_get(run, highest.before(), false);
    run.history.operations.push(operation);
    true
}

fn write_order(run: &mut Run, rng: &mut TestRng) -> bool {
    let highest = highest_received(run);
    let places = answered(run, |_, revision, answer| answer.reports_change() && revision < highest);
    let Some(place) = any(rng, &places) else { return false };
    let Operation { invoked, returned, .. } =
        late(run, Call::Compact(Compact::default()), Outcome::Unknown);
    let operation = &mut run.history.operations[place];
    (operation.invoked, operation.returned) = (invoked, returned);
    true
}

fn session_back(run: &mut Run, rng: &mut TestRng) -> bool {
    let places = answered(run, |operation, revision, _| {
        matches!(operation.call, Call::Get(_))
            && operation.call.is_serializable()
            && revision > Revision(1)
    });
    let Some(place) = any(rng, &places) else { return false };
    let at = header_mut(run, place).before();
    let seen = &run.history.operations[place];
    let operation =
        Operation { node: seen.node, incarnation: seen.incarnation, ..late_get(run, at, true) };
    run.history.operations.push(operation);
    true
}

fn past_get(revision: Revision) -> Call {
    Call::Get(Get { revision: Some(revision), ..Get::default() })
}

fn compacted_untrue(run: &mut Run, _: &mut TestRng) -> bool {
    let possible = run.history.operations.iter().filter_map(|one| match one.call {
        Call::Compact(Compact { revision }) => Some(revision),
        _ => None,
    });
    let at = possible.max().unwrap_or(Revision(1));
    let operation = late(run, past_get(at), Outcome::Failed(Failure::Compacted));
    run.history.operations.push(operation);
    true
}

fn compacted_read(run: &mut Run, rng: &mut TestRng) -> bool {
    let places = answered(
        run,
        |operation, _, _| matches!(operation.call, Call::Compact(Compact { revision }) if revision > Revision(1)),
    );
    let Some(place) = any(rng, &places) else { return false };
    let Call::Compact(compact) = run.history.operations[place].call.clone() else { return false };
    let at = compact.revision.before();
    let answer = Draft::new(run.state_at(at)).evaluate(&past_get(at)).unwrap();
    let ok = Outcome::Ok { revision: run.history.commits.last(), answer };
    let operation = late(run, past_get(at), ok);
    run.history.operations.push(operation);
    true
}

fn future_untrue(run: &mut Run, _: &mut TestRng) -> bool {
    let at = highest_received(run);
    let operation = late(run, past_get(at), Outcome::Failed(Failure::FutureRevision));
    run.history.operations.push(operation);
    true
}

fn compact_back(run: &mut Run, rng: &mut TestRng) -> bool {
    let places = answered(run, |operation, _, _| matches!(operation.call, Call::Compact(_)));
    let Some(place) = any(rng, &places) else { return false };
    let call = run.history.operations[place].call.clone();
    let ok = Outcome::Ok { revision: run.history.commits.last(), answer: Answer::Compact };
    let operation = late(run, call, ok);
    run.history.operations.push(operation);
    true
}

/// The indexes of messages with events: watch, connection, message. Without fragments.
fn messages(run: &Run, which: impl Fn(&Watch, &[WatchEvent]) -> bool) -> Vec<[usize; 3]> {
    let mut found = Vec::new();
    for (w, watch) in run.history.watches.iter().enumerate() {
        for (c, connection) in watch.connections.iter().enumerate() {
            let mut inside = false;
            for (m, message) in connection.told.iter().enumerate() {
                let WatchContent::Events { events, fragment } = &message.said else { continue };
                if !inside && !fragment && which(watch, events) {
                    found.push([w, c, m]);
                }
                inside = *fragment;
            }
        }
    }
    found
}

fn messages_mut(run: &mut Run, [w, c, _]: [usize; 3]) -> &mut Vec<WatchMessage> {
    &mut run.history.watches[w].connections[c].told
}

fn events_mut(run: &mut Run, at: [usize; 3]) -> &mut Vec<WatchEvent> {
    match &mut messages_mut(run, at)[at[2]].said {
        WatchContent::Events { events, .. } => events,
        _ => unreachable!("a message with events"),
    }
}

fn watch_order(run: &mut Run, rng: &mut TestRng) -> bool {
    let all = messages(run, |_, _| true);
    let next = |at: &[usize; 3]| [at[0], at[1], at[2] + 1];
    let pairs: Vec<_> = all.iter().filter(|at| all.contains(&next(at))).copied().collect();
    let Some(at) = any(rng, &pairs) else { return false };
    messages_mut(run, at).swap(at[2], at[2] + 1);
    true
}

fn watch_order_within(run: &mut Run, rng: &mut TestRng) -> bool {
    let two = |events: &[WatchEvent]| events.iter().any(|one| one.revision > events[0].revision);
    let Some(at) = any(rng, &messages(run, |_, events| two(events))) else { return false };
    let events = events_mut(run, at);
    let first = events[0].revision;
    let second = events.iter().position(|one| one.revision > first).unwrap();
    events.swap(second - 1, second);
    true
}

fn watch_twice(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(at) = any(rng, &messages(run, |_, _| true)) else { return false };
    let again = messages_mut(run, at)[at[2]].clone();
    messages_mut(run, at).insert(at[2], again);
    true
}

fn watch_split(run: &mut Run, rng: &mut TestRng) -> bool {
    let wide = |events: &[WatchEvent]| {
        events.iter().filter(|one| one.revision == events[0].revision).count() > 1
    };
    let Some(at) = any(rng, &messages(run, |_, events| wide(events))) else { return false };
    let rest = events_mut(run, at).split_off(1);
    let mut second = messages_mut(run, at)[at[2]].clone();
    second.said = WatchContent::Events { events: rest, fragment: false };
    messages_mut(run, at)[at[2]].header = events_mut(run, at)[0].revision;
    messages_mut(run, at).insert(at[2] + 1, second);
    true
}

fn watch_missing(run: &mut Run, rng: &mut TestRng) -> bool {
    let two = |events: &[WatchEvent]| events.iter().any(|one| one.revision > events[0].revision);
    let Some(at) = any(rng, &messages(run, |_, events| two(events))) else { return false };
    events_mut(run, at).remove(0);
    true
}

fn watch_short(run: &mut Run, _: &mut TestRng) -> bool {
    // The last connection ends early, although the recorder has waited for all events.
    let last = run.history.commits.last();
    let whole =
        |watch: &&mut Watch| watch.span == Span::all() && watch.filters == Filters::default();
    let Some(watch) = run.history.watches.iter_mut().find(whole) else { return false };
    watch.connections.truncate(1);
    watch.connections[0].told.truncate(1);
    watch.connections[0].start = Some(last);
    watch.received_up_to = Some(last);
    last > Revision(1)
}

fn watch_foreign(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(at) = any(rng, &messages(run, |_, _| true)) else { return false };
    let event = &mut events_mut(run, at)[0];
    event.change = match event.change {
        Change::Delete => {
            Change::Put { value: "never".into(), create: event.revision, version: 1, lease: None }
        }
        Change::Put { .. } => Change::Delete,
    };
    true
}

fn watch_resume(run: &mut Run, _: &mut TestRng) -> bool {
    let resumed = |watch: &&mut Watch| watch.connections.len() > 1;
    let Some(watch) = run.history.watches.iter_mut().find(resumed) else { return false };
    let Some(start) = &mut watch.connections[1].start else { return false };
    *start = start.next();
    true
}

fn watch_prev(run: &mut Run, rng: &mut TestRng) -> bool {
    let with = |events: &[WatchEvent]| events[0].prev.is_some();
    let Some(at) = any(rng, &messages(run, |_, events| with(events))) else { return false };
    if let Some(prev) = &mut events_mut(run, at)[0].prev {
        prev.version += 1;
    }
    true
}

fn watch_progress(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(at) = any(rng, &messages(run, |_, _| true)) else { return false };
    let header = events_mut(run, at)[0].revision;
    let when = messages_mut(run, at)[at[2]].at;
    messages_mut(run, at)
        .insert(at[2], WatchMessage { at: when, header, said: WatchContent::Progress });
    true
}

fn watch_cancel(run: &mut Run, rng: &mut TestRng) -> bool {
    let Some(at) = any(rng, &messages(run, |_, _| true)) else { return false };
    // A watch can still begin at the compact revision itself.
    let Some(compacted) = events_mut(run, at).last().map(|event| event.revision) else {
        return false;
    };
    let when = messages_mut(run, at)[at[2]].at;
    let said = WatchContent::Canceled { compacted: Some(compacted), reason: "compacted".into() };
    messages_mut(run, at).insert(at[2] + 1, WatchMessage { at: when, header: compacted, said });
    true
}

fn lease_early(run: &mut Run, _: &mut TestRng) -> bool {
    // Find a commit that only deletes keys of one lease and that no client has requested.
    let mut ended = Vec::new();
    for (position, commit) in run.history.commits.list.iter().enumerate() {
        let state = &run.states[position];
        let first = commit.events.first().unwrap();
        let lease = state.get(&first.key).and_then(|kv| kv.lease);
        let deletes = commit.events.iter().all(|event| event.change == Change::Delete);
        if let (true, Some(lease)) = (deletes, lease)
            && state.attached(lease).eq(commit.events.iter().map(|event| &event.key))
        {
            ended.push((lease, commit.revision));
        }
    }
    let asked = |revision: Revision| {
        !answered(run, |operation, header, answer| {
            header == revision
                && (answer.reports_change() || matches!(operation.call, Call::LeaseRevoke(_)))
        })
        .is_empty()
    };
    let unknown = |operation: &Operation| {
        operation.outcome == Outcome::Unknown && !matches!(operation.call, Call::Put(_))
    };
    let highest = highest_received(run);
    let found = ended.iter().find(|(lease, revision)| {
        !asked(*revision) && *revision <= highest && grant_of(run, *lease).is_some()
    });
    let Some((lease, _)) = found.copied() else { return false };
    run.history.operations.retain(|operation| !unknown(operation));
    let place = grant_of(run, lease).unwrap();
    *answer_mut(run, place) = Answer::LeaseGrant { id: lease, ttl_s: 1_000_000 };
    true
}

fn grant_of(run: &Run, lease: LeaseId) -> Option<usize> {
    let places = answered(
        run,
        |_, _, answer| matches!(answer, Answer::LeaseGrant { id, .. } if *id == lease),
    );
    places.first().copied()
}

fn lease_denied(run: &mut Run, rng: &mut TestRng) -> bool {
    let grants = answered(run, |_, _, answer| matches!(answer, Answer::LeaseGrant { .. }));
    let Some(place) = any(rng, &grants) else { return false };
    let Answer::LeaseGrant { id, .. } = *answer_mut(run, place) else { return false };
    let revoked = run.history.operations.iter().any(
        |operation| matches!(operation.call, Call::LeaseRevoke(LeaseRevoke { id: other }) if other == id),
    );
    *answer_mut(run, place) = Answer::LeaseGrant { id, ttl_s: 1_000_000 };
    let outcome = Outcome::Ok {
        revision: highest_received(run),
        answer: Answer::LeaseKeepAlive { ttl_s: None },
    };
    let operation = late(run, Call::LeaseKeepAlive(LeaseKeepAlive { id }), outcome);
    run.history.operations.push(operation);
    !revoked
}

fn lease_survivor(run: &mut Run, rng: &mut TestRng) -> bool {
    let states = run.states.clone();
    let base = run.history.commits.base.0;
    let places = answered(run, |operation, revision, _| {
        let Call::LeaseRevoke(revoke) = &operation.call else { return false };
        let Ok(before) = usize::try_from(revision.0 - base - 1) else { return false };
        let deleted = run.history.commits.list[before].events.iter().map(|event| &event.key);
        states[before].attached(revoke.id).count() > 1
            && states[before].attached(revoke.id).eq(deleted)
    });
    let Some(place) = any(rng, &places) else { return false };
    let revision = *header_mut(run, place);
    let position = usize::try_from(revision.0 - base - 1).unwrap();
    commits(run)[position].events.pop();
    true
}

fn lease_dead(run: &mut Run, rng: &mut TestRng) -> bool {
    let places = answered(run, |operation, _, _| matches!(operation.call, Call::LeaseRevoke(_)));
    let Some(place) = any(rng, &places) else { return false };
    let Call::LeaseRevoke(revoke) = run.history.operations[place].call.clone() else {
        return false;
    };
    let (key, value) = (Bytes::from("k00"), Bytes::from("on a revoked lease"));
    let change = put_change(run, &key, value.clone(), Some(revoke.id));
    append(run, key.clone(), change);
    let put = Put { key, value, lease: Some(revoke.id), ..Put::default() };
    let ok =
        Outcome::Ok { revision: run.history.commits.last(), answer: Answer::Put { prev: None } };
    let operation = late(run, Call::Put(put), ok);
    run.history.operations.push(operation);
    grant_of(run, revoke.id).is_some()
}
