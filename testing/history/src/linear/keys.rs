//! Checks the linearizability of a large history of an etcd-like store, separately for each key.
//!
//! This checker does not use revisions, only values, counts and times. So it checks part of what [`crate::replay`]
//! checks in an independent way.
//!
//! The history of a key is divided into windows. A new window begins whenever all earlier operations have ended, apart
//! from those with an unknown outcome. A window can end in several states, and an operation with an unknown outcome may
//! take effect in any later window. So the checker passes a set of configurations (a state, and the operations that may
//! still take effect) from one window to the next. The history is linearizable if the last set is not empty.
//!
//! If two configurations have the same state, and one has all pending operations of the other, the smaller one is
//! redundant and dropped. Otherwise, every operation with an unknown outcome would double the number of
//! configurations for the rest of the history.
//!
//! # What is not checked
//!
//! - Serializable reads, reads at a revision and reads of several keys, because they do not restrict the order of
//!   operations on one key.
//! - The compares of a transaction. If the response is known, it shows which branch was taken, and the checker uses
//!   only the steps of that branch. So it may accept a wrong history, but never rejects a correct one.
//! - Some keys cannot be checked separately: those that a lease can delete, those with a put that keeps the value,
//!   and those that both branches of a transaction with an unknown outcome change. [`Passed::skipped`] counts them.
//! - A put with an unknown outcome whose value was never read. It cannot explain any response, unless a response only
//!   shows that the key existed.
//!
//! Source: Porcupine divides histories into partitions in the same way.

use std::collections::{BTreeMap, BTreeSet};

use super::search::{Configuration, configurations};
use super::{Bounds, Exhausted, Failure, Model, Op, Verdict, check_part};
use crate::record::{
    Answer, Call, Delete, Get, Key, Operation, Outcome, Put, Time, Txn, TxnStep, Value,
};

/// The limits of the search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The limits for each key.
    pub bounds: Bounds,
    /// The maximum number of configurations at the end of a window.
    pub configurations_max: usize,
    /// Keys with more operations of unknown outcome are not checked, because each of these operations can double the
    /// number of configurations. [`Passed::wide`] counts these keys.
    pub unknown_max: usize,
}

impl Default for Settings {
    fn default() -> Self {
        let bounds = Bounds { steps_max: 5_000_000, memory_bytes_max: 256 << 20 };
        Self { bounds, configurations_max: 4_096, unknown_max: usize::MAX }
    }
}

/// The amount of data that was checked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Passed {
    /// Keys that were checked.
    pub keys: usize,
    /// Keys that cannot be checked separately.
    pub skipped: usize,
    /// Keys with more operations of unknown outcome than [`Settings::unknown_max`].
    pub wide: usize,
    /// Windows.
    pub windows: usize,
    /// Operations. An operation on several keys counts several times.
    pub operations: usize,
}

/// Why a history was not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// No order of the operations explains the history of a key. The numbers refer to the whole history.
    #[error("key {}: not linearizable: {failure}", key.escape_ascii())]
    NotLinearizable {
        /// The key.
        key: Key,
        /// The evidence.
        failure: Box<Failure>,
    },
    /// The search exceeded a limit, so the result is unknown. This does not count as correct.
    #[error("key {}: unknown: {why}", key.escape_ascii())]
    Unknown {
        /// The key.
        key: Key,
        /// The limit.
        why: Exhausted,
    },
}

/// The effect of a request's step on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Reads the key.
    Look,
    /// Sets the value.
    Put(Value),
    /// Deletes the key.
    Delete,
}

/// What a response shows about a key before a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Before {
    /// Nothing is known.
    Anything,
    /// The key did not exist.
    Absent,
    /// The key existed.
    Present,
    /// The key had this value.
    Value(Value),
}

/// The model of one key. Its state is the value, or `None` if the key does not exist. A request is a list of steps.
#[derive(Debug, Clone, Copy, Default)]
pub struct OneKey;

impl Model for OneKey {
    type Input = Vec<Action>;
    type Output = Vec<Before>;
    type State = Option<Value>;
    type Part = ();

    fn init(&self) -> Self::State {
        None
    }

    fn step(
        &self,
        state: &Self::State,
        input: &Vec<Action>,
        output: Option<&Vec<Before>>,
    ) -> Option<Self::State> {
        let mut state = state.clone();
        for (position, action) in input.iter().enumerate() {
            let before = output.and_then(|output| output.get(position));
            let fits = match before {
                None | Some(Before::Anything) => true,
                Some(Before::Absent) => state.is_none(),
                Some(Before::Present) => state.is_some(),
                Some(Before::Value(value)) => state.as_ref() == Some(value),
            };
            if !fits {
                return None;
            }
            match action {
                Action::Look => {}
                Action::Put(value) => state = Some(value.clone()),
                Action::Delete => state = None,
            }
        }
        Some(state)
    }

    fn part(&self, _input: &Vec<Action>) {}
}

type KeyOp = Op<Vec<Action>, Vec<Before>>;

/// The operations on one key, with their indexes in the whole history.
#[derive(Default)]
struct KeyHistory {
    ops: Vec<KeyOp>,
    indexes: Vec<usize>,
    skipped: bool,
}

/// Checks every key of a history.
///
/// # Errors
/// Returns the first key whose history is not linearizable, or for which a limit was exceeded.
pub fn check(operations: &[Operation], settings: &Settings) -> Result<Passed, Fault> {
    let mut passed = Passed::default();
    for (key, mut history) in histories_by_key(operations) {
        if history.skipped {
            passed.skipped += 1;
            continue;
        }
        drop_unread_puts(&mut history);
        if history.ops.iter().filter(|op| op.answered.is_none()).count() > settings.unknown_max {
            passed.wide += 1;
            continue;
        }
        passed.keys += 1;
        passed.operations += history.ops.len();
        passed.windows += check_key(&key, &history, settings)?;
    }
    Ok(passed)
}

fn histories_by_key(operations: &[Operation]) -> BTreeMap<Key, KeyHistory> {
    let mut keys: BTreeMap<Key, KeyHistory> = BTreeMap::new();
    for operation in operations {
        for put in operation.call.puts() {
            let history = keys.entry(put.key.clone()).or_default();
            history.skipped |= put.lease.is_some() || put.ignore_value;
        }
        for key in single_keys(&operation.call) {
            keys.entry(key.clone()).or_default();
        }
    }
    for (place, operation) in operations.iter().enumerate() {
        let answer = match &operation.outcome {
            Outcome::Ok { answer, .. } => operation.returned.map(|at| (at, answer)),
            Outcome::Failed(_) => continue,
            Outcome::Unknown => None,
        };
        if operation.call.is_serializable() {
            continue;
        }
        let mut by_key: BTreeMap<Key, KeySteps> = BTreeMap::new();
        split_call(&keys, &operation.call, answer.map(|(_, answer)| answer), &mut by_key);
        for (key, steps) in by_key {
            let Some(history) = keys.get_mut(&key) else { continue };
            history.skipped |= steps.in_both_branches;
            let changes = steps.actions.iter().any(|action| *action != Action::Look);
            if answer.is_none() && !changes {
                continue;
            }
            history.indexes.push(place);
            history.ops.push(Op {
                invoked: operation.invoked,
                input: steps.actions,
                answered: answer.map(|(at, _)| (at, steps.before)),
            });
        }
    }
    keys
}

/// The keys that a request reads or deletes individually.
fn single_keys(call: &Call) -> Vec<&Key> {
    fn of_steps<'a>(txn: &'a Txn, found: &mut Vec<&'a Key>) {
        for step in txn.steps() {
            match step {
                TxnStep::Get(get) => found.extend(get.span.single()),
                TxnStep::Delete(delete) => found.extend(delete.span.single()),
                TxnStep::Txn(inner) => of_steps(inner, found),
                TxnStep::Put(_) => {}
            }
        }
    }
    let mut found = Vec::new();
    match call {
        Call::Get(get) => found.extend(get.span.single()),
        Call::Delete(delete) => found.extend(delete.span.single()),
        Call::Txn(txn) => of_steps(txn, &mut found),
        _ => {}
    }
    found
}

/// The steps of one request that concern one key.
#[derive(Default)]
struct KeySteps {
    actions: Vec<Action>,
    before: Vec<Before>,
    /// Whether both branches of a transaction with an unknown outcome change the key.
    in_both_branches: bool,
}

impl KeySteps {
    fn push(&mut self, action: Action, before: Before) {
        self.actions.push(action);
        self.before.push(before);
    }
}

type StepsByKey = BTreeMap<Key, KeySteps>;

fn split_call(
    keys: &BTreeMap<Key, KeyHistory>,
    call: &Call,
    answer: Option<&Answer>,
    by_key: &mut StepsByKey,
) {
    match call {
        Call::Put(put) => split_put(put, answer, by_key),
        Call::Get(get) => split_get(get, answer, by_key),
        Call::Delete(delete) => split_delete(keys, delete, answer, by_key),
        Call::Txn(txn) => split_txn(keys, txn, answer, by_key),
        _ => {}
    }
}

fn split_put(put: &Put, answer: Option<&Answer>, by_key: &mut StepsByKey) {
    let before = match answer {
        Some(Answer::Put { prev: Some(prev) }) => Before::Value(prev.value.clone()),
        Some(Answer::Put { prev: None }) if put.prev_kv => Before::Absent,
        _ => Before::Anything,
    };
    let steps = by_key.entry(put.key.clone()).or_default();
    steps.push(Action::Put(put.value.clone()), before);
}

fn split_get(get: &Get, answer: Option<&Answer>, by_key: &mut StepsByKey) {
    let (Some(key), None) = (get.span.single(), get.revision) else { return };
    let before = match answer {
        Some(Answer::Get { count: 0, .. }) => Before::Absent,
        Some(Answer::Get { kvs, .. }) if !get.keys_only && !get.count_only => {
            kvs.first().map_or(Before::Present, |kv| Before::Value(kv.value.clone()))
        }
        Some(Answer::Get { .. }) => Before::Present,
        _ => Before::Anything,
    };
    by_key.entry(key.clone()).or_default().push(Action::Look, before);
}

fn split_delete(
    keys: &BTreeMap<Key, KeyHistory>,
    delete: &Delete,
    answer: Option<&Answer>,
    by_key: &mut StepsByKey,
) {
    let Some(bounds) = delete.span.bounds() else { return };
    for key in keys.range::<Key, _>(bounds).map(|(key, _)| key) {
        let before = match answer {
            Some(Answer::Delete { deleted: 0, .. }) => Before::Absent,
            Some(Answer::Delete { prev, .. }) if delete.prev_kv => prev
                .iter()
                .find(|kv| kv.key == key)
                .map_or(Before::Absent, |kv| Before::Value(kv.value.clone())),
            Some(Answer::Delete { .. }) if delete.span.single().is_some() => Before::Present,
            _ => Before::Anything,
        };
        by_key.entry(key.clone()).or_default().push(Action::Delete, before);
    }
}

fn split_txn(
    keys: &BTreeMap<Key, KeyHistory>,
    txn: &Txn,
    answer: Option<&Answer>,
    by_key: &mut StepsByKey,
) {
    if let Some(Answer::Txn { succeeded, answers }) = answer {
        let steps = if *succeeded { &txn.success } else { &txn.failure };
        for (position, step) in steps.iter().enumerate() {
            split_step(keys, step, answers.get(position), by_key);
        }
        return;
    }
    let changed = |branch: &[TxnStep]| {
        let mut by_key = StepsByKey::new();
        for step in branch {
            split_step(keys, step, None, &mut by_key);
        }
        by_key.retain(|_, steps| {
            steps.in_both_branches || steps.actions.iter().any(|action| *action != Action::Look)
        });
        by_key
    };
    let (then, otherwise) = (changed(&txn.success), changed(&txn.failure));
    let both: BTreeSet<Key> =
        then.keys().filter(|key| otherwise.contains_key(*key)).cloned().collect();
    for (key, mut steps) in then.into_iter().chain(otherwise) {
        steps.in_both_branches |= both.contains(&key);
        let whole = by_key.entry(key).or_default();
        whole.in_both_branches |= steps.in_both_branches;
        whole.actions.append(&mut steps.actions);
        whole.before.append(&mut steps.before);
    }
}

fn split_step(
    keys: &BTreeMap<Key, KeyHistory>,
    step: &TxnStep,
    answer: Option<&Answer>,
    by_key: &mut StepsByKey,
) {
    match step {
        TxnStep::Put(put) => split_put(put, answer, by_key),
        TxnStep::Get(get) => split_get(get, answer, by_key),
        TxnStep::Delete(delete) => split_delete(keys, delete, answer, by_key),
        TxnStep::Txn(txn) => split_txn(keys, txn, answer, by_key),
    }
}

/// Removes puts with an unknown outcome that no response can depend on.
fn drop_unread_puts(history: &mut KeyHistory) {
    let mut seen: BTreeSet<&Value> = BTreeSet::new();
    for before in history.ops.iter().filter_map(|op| op.answered.as_ref()).flat_map(|(_, all)| all)
    {
        match before {
            Before::Value(value) => {
                seen.insert(value);
            }
            Before::Present => return,
            Before::Anything | Before::Absent => {}
        }
    }
    let noticed = |op: &KeyOp| match (&op.answered, op.input.as_slice()) {
        (None, [Action::Put(value)]) => seen.contains(value),
        _ => true,
    };
    let keep: Vec<bool> = history.ops.iter().map(noticed).collect();
    let mut kept = keep.iter();
    history.ops.retain(|_| kept.next().copied().unwrap_or(true));
    let mut kept = keep.iter();
    history.indexes.retain(|_| kept.next().copied().unwrap_or(true));
}

/// Checks one key. Returns the number of windows.
fn check_key(key: &Key, history: &KeyHistory, settings: &Settings) -> Result<usize, Fault> {
    let unknown = |why| Fault::Unknown { key: key.clone(), why };
    let mut bounds = settings.bounds.clone();
    let mut current = vec![Configuration { state: OneKey.init(), waiting: Vec::new() }];
    let windows = windows(&history.ops);
    for window in &windows {
        let mut next: Vec<Configuration<Option<Value>>> = Vec::new();
        for Configuration { state, waiting } in current {
            let members: Vec<usize> = waiting.into_iter().chain(window.iter().copied()).collect();
            let ends = configurations(&OneKey, &history.ops, &members, state, &mut bounds);
            for end in ends.map_err(unknown)? {
                keep(&mut next, end);
            }
            if next.len() > settings.configurations_max {
                return Err(unknown(Exhausted::Configurations(settings.configurations_max)));
            }
        }
        if next.is_empty() {
            return Err(evidence(key, history, window, settings));
        }
        current = next;
    }
    Ok(windows.len())
}

/// Adds a configuration unless it is redundant, and removes those that it makes redundant. A configuration is
/// redundant if another one has the same state and at least the same pending operations: pending operations may take
/// effect, but need not.
fn keep(all: &mut Vec<Configuration<Option<Value>>>, new: Configuration<Option<Value>>) {
    let covers = |a: &Configuration<Option<Value>>, b: &Configuration<Option<Value>>| {
        a.state == b.state && b.waiting.iter().all(|op| a.waiting.binary_search(op).is_ok())
    };
    if all.iter().any(|old| covers(old, &new)) {
        return;
    }
    all.retain(|old| !covers(&new, old));
    all.push(new);
}

/// Creates the report for a window without a valid order, by checking the history up to that window again.
fn evidence(key: &Key, history: &KeyHistory, window: &[usize], settings: &Settings) -> Fault {
    let end = window.iter().copied().max().map_or(0, |last| last + 1);
    let mut members: Vec<usize> = (0..history.ops.len()).collect();
    members.sort_by_key(|op| history.ops[*op].invoked);
    let last = members.iter().position(|op| window.last() == Some(op)).unwrap_or(end);
    members.truncate(last + 1);
    let verdict = check_part(&OneKey, &history.ops, &members, &mut settings.bounds.clone());
    let mut failure = match verdict {
        Verdict::NotLinearizable(failure) => failure,
        Verdict::Linearizable | Verdict::Unknown(_) => Failure {
            part: String::new(),
            invoked: members.len(),
            culprit: window.last().copied().unwrap_or(0),
            window: Vec::new(),
            explained: Vec::new(),
        },
    };
    failure.part = key.escape_ascii().to_string();
    failure.culprit = history.indexes[failure.culprit];
    for (op, _) in failure.window.iter_mut().chain(&mut failure.explained) {
        *op = history.indexes[*op];
    }
    Fault::NotLinearizable { key: key.clone(), failure: Box::new(failure) }
}

/// Divides a history into windows. An operation begins a new window if all answered operations before it have ended.
/// An operation with an unknown outcome belongs to the window in which it was invoked.
fn windows(ops: &[KeyOp]) -> Vec<Vec<usize>> {
    let mut order: Vec<usize> = (0..ops.len()).collect();
    order.sort_by_key(|op| ops[*op].invoked);
    let mut windows: Vec<Vec<usize>> = Vec::new();
    let mut busy_until = Time(0);
    for op in order {
        let invoked = ops[op].invoked;
        match windows.last_mut() {
            Some(window) if invoked <= busy_until => window.push(op),
            _ => windows.push(vec![op]),
        }
        if let Some((at, _)) = &ops[op].answered {
            busy_until = busy_until.max(*at);
        }
    }
    windows
}
