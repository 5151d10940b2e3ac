//! The search for a valid order of operations.
//!
//! The history is a doubly linked list of invocations and returns, ordered by time. When the search linearizes an
//! operation, it removes ("lifts") both entries from the list. When it goes back, it inserts them again. To find the
//! next operation, it walks from the head of the list. Every invocation that it reaches may be next. The return of an
//! operation that is not linearized is a dead end.

#![expect(clippy::disallowed_types, reason = "the maps are only used for lookups")]

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hasher};

use super::{Bounds, Exhausted, Failure, Model, Op, Verdict};
use crate::record::Time;

/// The maximum number of operations of the longest valid order that a [`Failure`] contains.
const SHOWN_MAX: usize = 12;

/// A state in which a history can end, and the operations of unknown outcome that have not taken effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Configuration<S> {
    /// The state.
    pub(super) state: S,
    /// The operations that may still take effect, as ascending indexes in the checked list.
    pub(super) waiting: Vec<usize>,
}

/// An entry of the linked list. Entry 0 is the head.
#[derive(Debug, Clone, Copy)]
struct Entry {
    previous: usize,
    next: usize,
    /// The operation, as an index in `members`.
    op: usize,
    /// For an invocation: the entry of its return, or `None` if the operation has not returned.
    partner: Option<usize>,
    is_return: bool,
}

const HEAD: usize = 0;

/// Configurations that the search has tried, by their hash. A configuration is a set of linearized operations and a
/// state.
type Tried<S> = HashMap<u64, Vec<(Box<[u64]>, S)>, BuildHasherDefault<Mixer>>;

/// A fast hash function that combines words with rotations and multiplications. It does not protect against crafted
/// input.
#[derive(Default)]
struct Mixer(u64);

impl Hasher for Mixer {
    fn finish(&self) -> u64 {
        // The hash table uses the upper and the lower bits.
        self.0 ^ (self.0 >> 32)
    }

    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.write_u64(u64::from_le_bytes(*word));
        }
        for byte in rest {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn write_u8(&mut self, byte: u8) {
        self.write_u64(u64::from(byte));
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }
}

struct Search<'a, M: Model> {
    model: &'a M,
    ops: &'a [Op<M::Input, M::Output>],
    /// The operations to linearize, as indexes in `ops`, in the order of their invocation.
    members: Vec<usize>,
    /// The number of these operations that have returned.
    answered: usize,
    list: Vec<Entry>,
    /// The set of linearized operations: one bit for each element of `members`.
    done: Vec<u64>,
    tried: Tried<M::State>,
    tried_bytes: usize,
    /// The current order: the entry of each invocation, and the state before it.
    path: Vec<(usize, M::State)>,
    /// The longest order that was found.
    longest: Vec<usize>,
    /// The states after the last operations of the longest order.
    longest_states: Vec<M::State>,
    /// The last entry that was a dead end.
    furthest: usize,
    /// Whether to find all configurations instead of one valid order.
    all: bool,
    found: Vec<Configuration<M::State>>,
}

/// Checks the operations of one part, given as indexes in `ops`, beginning with the model's initial state. Subtracts
/// the steps that it needs from `bounds`.
///
/// # Panics
/// If an operation returned before it was invoked.
pub fn check_part<M: Model>(
    model: &M,
    ops: &[Op<M::Input, M::Output>],
    members: &[usize],
    bounds: &mut Bounds,
) -> Verdict {
    let moments = moments(ops, members);
    let run = |prefix: usize, bounds: &mut Bounds| {
        let mut search = Search::new(model, ops, &moments[..prefix]);
        search.run(model.init(), bounds).map(|found| (!found).then_some(search))
    };
    let mut evidence = match run(moments.len(), bounds) {
        Ok(None) => return Verdict::Linearizable,
        Ok(Some(search)) => search,
        Err(why) => return Verdict::Unknown(why),
    };
    // Find the shortest prefix without a valid order: the prefix of `passes` moments has one, that of `fails` moments
    // has none. The search has found an order for everything before the furthest dead end, so the shortest prefix
    // ends there or later. In most cases it ends there, so the steps begin small.
    let (mut passes, mut fails) = (evidence.furthest.saturating_sub(1), moments.len());
    let mut stride = 1;
    while passes + 1 < fails {
        let middle = (passes + stride).min(fails - 1);
        match run(middle, bounds) {
            Ok(None) => (passes, stride) = (middle, stride * 2),
            Ok(Some(search)) => {
                (fails, stride) = (middle, (middle - passes).div_ceil(2).max(1));
                evidence = search;
            }
            // It is certain that there is no valid order. Only the shortest prefix remains unknown.
            Err(_) => break,
        }
    }
    Verdict::NotLinearizable(evidence.failure(&moments[..fails]))
}

/// Returns all configurations in which a history can end if it begins with `start`. If there is none, the history has
/// no valid order.
///
/// # Errors
/// If the search exceeds a limit.
pub(super) fn configurations<M: Model>(
    model: &M,
    ops: &[Op<M::Input, M::Output>],
    members: &[usize],
    start: M::State,
    bounds: &mut Bounds,
) -> Result<Vec<Configuration<M::State>>, Exhausted> {
    let moments = moments(ops, members);
    let mut search = Search::new(model, ops, &moments);
    search.all = true;
    search.run(start, bounds)?;
    Ok(search.found)
}

/// An invocation or a return.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Moment {
    at: Time,
    /// At equal times, invocations precede returns, so that the operations count as concurrent.
    is_return: bool,
    op: usize,
}

fn moments<I, O>(ops: &[Op<I, O>], members: &[usize]) -> Vec<Moment> {
    let mut moments = Vec::with_capacity(members.len() * 2);
    for op in members.iter().copied() {
        moments.push(Moment { at: ops[op].invoked, is_return: false, op });
        if let Some((at, _)) = &ops[op].answered {
            assert!(*at >= ops[op].invoked, "operation {op} returned before it was invoked");
            moments.push(Moment { at: *at, is_return: true, op });
        }
    }
    moments.sort();
    moments
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, ops: &'a [Op<M::Input, M::Output>], moments: &[Moment]) -> Self {
        let mut members = Vec::new();
        let mut list = vec![Entry { previous: 0, next: 0, op: 0, partner: None, is_return: false }];
        let mut invocation: HashMap<usize, usize> = HashMap::new();
        let mut answered = 0;
        for moment in moments {
            let entry = list.len();
            let mut new = Entry {
                previous: entry - 1,
                next: HEAD,
                op: members.len(),
                partner: None,
                is_return: moment.is_return,
            };
            if moment.is_return {
                let begun = invocation[&moment.op];
                new.op = list[begun].op;
                list[begun].partner = Some(entry);
                answered += 1;
            } else {
                invocation.insert(moment.op, entry);
                members.push(moment.op);
            }
            list[entry - 1].next = entry;
            list.push(new);
        }
        let words = members.len().div_ceil(64);
        Self {
            model,
            ops,
            members,
            answered,
            list,
            done: vec![0; words],
            tried: HashMap::default(),
            tried_bytes: 0,
            path: Vec::new(),
            longest: Vec::new(),
            longest_states: Vec::new(),
            furthest: HEAD,
            all: false,
            found: Vec::new(),
        }
    }

    /// Returns whether there is a valid order. If `all` is set, `found` contains all configurations afterwards.
    fn run(&mut self, start: M::State, bounds: &mut Bounds) -> Result<bool, Exhausted> {
        let steps_max = bounds.steps_max;
        let mut state = start;
        let mut answered = 0;
        let mut at = HEAD;
        if self.answered == 0 {
            return Ok(self.complete_order(&state) || self.all);
        }
        loop {
            at = self.list[at].next;
            let entry = self.list[at];
            if at != HEAD && !entry.is_return {
                bounds.steps_max =
                    bounds.steps_max.checked_sub(1).ok_or(Exhausted::Steps(steps_max))?;
                let Some(next) = self.step(&state, entry) else { continue };
                if self.is_unnecessary(&state, entry, &next) {
                    continue;
                }
                self.mark(entry.op, true);
                if !self.is_new(&next, bounds)? {
                    self.mark(entry.op, false);
                    continue;
                }
                self.lift(at);
                answered += usize::from(entry.partner.is_some());
                self.path.push((at, std::mem::replace(&mut state, next)));
                if answered < self.answered {
                    at = HEAD;
                    continue;
                }
                if self.complete_order(&state) {
                    return Ok(true);
                }
                // In later windows, the remaining operations can still take effect. So go back and try other orders.
            }
            // A dead end: the return of an operation that is not linearized, or the end of the list. Go back.
            self.furthest = self.furthest.max(at);
            self.keep_longest(&state);
            let Some((last, before)) = self.path.pop() else { return Ok(!self.found.is_empty()) };
            state = before;
            answered -= usize::from(self.list[last].partner.is_some());
            self.mark(self.list[last].op, false);
            self.unlift(last);
            at = last;
        }
    }

    /// Whether it is unnecessary to linearize an operation with an unknown outcome now. Such an operation may take
    /// effect later, so another branch of the search covers all results of this one. This applies if:
    ///
    /// - `entry` has an unknown outcome and does not change the state
    /// - the operation before it has an unknown outcome, and `entry` leads to the same state without it
    /// - the operation before it has an unknown outcome, `entry` has returned, and both orders lead to the same state
    ///
    /// The last rule requires that `entry` has returned. Otherwise, it would exclude both orders of two operations
    /// with unknown outcomes.
    fn is_unnecessary(&self, state: &M::State, entry: Entry, next: &M::State) -> bool {
        if entry.partner.is_none() && next == state {
            return true;
        }
        let Some((last, before)) = self.path.last() else { return false };
        let last = self.list[*last];
        if last.partner.is_some() {
            return false;
        }
        let Some(without) = self.step(before, entry) else { return false };
        without == *next
            || (entry.partner.is_some() && self.step(&without, last).as_ref() == Some(next))
    }

    /// Handles an order that contains all operations that have returned. Returns whether the search is complete.
    fn complete_order(&mut self, state: &M::State) -> bool {
        if !self.all {
            return true;
        }
        let waits = |place: &usize| self.done[place / 64] & (1 << (place % 64)) == 0;
        let waiting = (0..self.members.len()).filter(waits).map(|place| self.members[place]);
        let mut waiting: Vec<usize> = waiting.collect();
        waiting.sort_unstable();
        self.found.push(Configuration { state: state.clone(), waiting });
        false
    }

    fn step(&self, state: &M::State, entry: Entry) -> Option<M::State> {
        let op = &self.ops[self.members[entry.op]];
        // If an operation returns after the end of the prefix, its response is not known yet.
        let output = match (&op.answered, entry.partner) {
            (Some((_, output)), Some(_)) => Some(output),
            _ => None,
        };
        self.model.step(state, &op.input, output)
    }

    fn mark(&mut self, place: usize, done: bool) {
        let bit = 1 << (place % 64);
        if done {
            self.done[place / 64] |= bit;
        } else {
            self.done[place / 64] &= !bit;
        }
    }

    /// Adds a configuration to those that were tried. Returns false if it was there before.
    fn is_new(&mut self, state: &M::State, bounds: &Bounds) -> Result<bool, Exhausted> {
        let hash = self.tried.hasher().hash_one((&self.done, state));
        let same = self.tried.entry(hash).or_default();
        if same.iter().any(|(done, old)| done[..] == self.done[..] && old == state) {
            return Ok(false);
        }
        same.push((self.done.clone().into(), state.clone()));
        self.tried_bytes += std::mem::size_of::<(u64, Vec<()>, Box<[u64]>, M::State)>()
            + self.done.len() * 8
            + self.model.heap_bytes(state);
        if self.tried_bytes > bounds.memory_bytes_max {
            return Err(Exhausted::Memory(bounds.memory_bytes_max));
        }
        Ok(true)
    }

    fn keep_longest(&mut self, state: &M::State) {
        if self.all || self.path.len() <= self.longest.len() {
            return;
        }
        let order = self.path.iter().map(|(entry, _)| self.members[self.list[*entry].op]);
        self.longest = order.collect();
        let after = self.path.iter().skip(1).map(|(_, state)| state).chain([state]);
        let hidden = self.path.len().saturating_sub(SHOWN_MAX);
        self.longest_states = after.skip(hidden).cloned().collect();
    }

    fn lift(&mut self, entry: usize) {
        self.unlink(entry);
        if let Some(partner) = self.list[entry].partner {
            self.unlink(partner);
        }
    }

    fn unlift(&mut self, entry: usize) {
        if let Some(partner) = self.list[entry].partner {
            self.link(partner);
        }
        self.link(entry);
    }

    fn unlink(&mut self, entry: usize) {
        let Entry { previous, next, .. } = self.list[entry];
        self.list[previous].next = next;
        // The last entry links to the head. The `previous` of the head is never used.
        self.list[next].previous = previous;
    }

    fn link(&mut self, entry: usize) {
        let Entry { previous, next, .. } = self.list[entry];
        self.list[previous].next = entry;
        self.list[next].previous = entry;
    }

    fn failure(&self, moments: &[Moment]) -> Failure {
        let describe = |op: usize| {
            let Op { invoked, input, answered } = &self.ops[op];
            match answered {
                Some((at, output)) => format!("{invoked} .. {at}: {input:?} -> {output:?}"),
                None => format!("{invoked} .. : {input:?} -> unknown"),
            }
        };
        let shown = &self.longest[self.longest.len().saturating_sub(SHOWN_MAX)..];
        let explanation = shown
            .iter()
            .zip(&self.longest_states)
            .map(|(op, state)| (*op, format!("{}; then {state:?}", describe(*op))))
            .collect();
        let explained: std::collections::BTreeSet<usize> = self.longest.iter().copied().collect();
        let open = self.members.iter().filter(|op| !explained.contains(op));
        Failure {
            part: String::new(),
            invoked: moments.iter().filter(|moment| !moment.is_return).count(),
            culprit: moments.last().map_or(0, |moment| moment.op),
            window: open.map(|op| (*op, describe(*op))).collect(),
            explained: explanation,
        }
    }
}
