//! An explicit-state model of the first split: the only range W of a keyspace becomes the sequencer,
//! and its log entry S gives all keys to one data range, the *right-hand range*. [`Rule`] lists the rules.
//!
//! There are three nodes, one key, one lease and two requests. S comes between or after the
//! requests; the large model, an ignored test, also puts S first. Nodes crash any number of times,
//! and one node can be lost for ever.
//!
//! In every state, each read that the rules allow is compared with a single etcd, at each revision.
//! A watch is such a read of the history. Every committed write of W counts as acknowledged. When
//! no required step is left, all remaining replicas must have applied the split and all requests.
//!
//! Raft is simplified. A follower receives all missing entries at once, which commits them. An
//! election is one step, and drops the entries that the winner lacks. Logs and snapshots are
//! durable at once. Other applied state becomes durable only with S.
//!
//! Not modelled: terms, stale leaders, delayed messages, steps that overlap on one node, snapshots
//! from before S, membership changes, compaction, epochs, resolution records, aborted writes and time. The right-hand range has
//! at most one undecided write. The model shares no code with the implementation.

#![expect(clippy::disallowed_types, reason = "the search visits all states, in any order")]

use std::collections::HashSet;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Rule {
    /// The leader evaluates nothing between proposing S and applying S.
    LeaderPauses,
    /// A new leader applies its whole log before it evaluates.
    NewLeaderApplies,
    /// A node has a replica of the right-hand range before it applies S.
    RightHandExists,
    /// One disk write changes both W and the right-hand range.
    AtomicWrite,
    /// That write is durable before the right-hand range uses its log.
    DurableWrite,
    /// The right-hand range's row comes from the state in which S is applied.
    RowAtApply,
    /// The ranges with leased keys come from the state in which S is applied.
    LeasedRangesAtApply,
    /// S does not change a right-hand range that has data.
    RightHandKeepsData,
    /// If W skips S by a snapshot, the local right-hand range stays uninitialized.
    RightHandStaysUninitialized,
    /// W sends no snapshot that contains S before the right-hand range has committed an entry.
    SnapshotWaits,
    /// An uninitialized right-hand range votes.
    UninitializedVotes,
    /// An uninitialized right-hand range accepts a snapshot, even if the local W has not reached S.
    UninitializedAcceptsSnapshot,
    /// A reader takes the role of W from the view that it reads.
    OneView,
    /// A reader asks only a right-hand range that has reached the revision of its row.
    ReaderChecksRow,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Violation {
    RevisionGap,
    LostWrite,
    WrongRead,
    MissedEvent,
    KeyOutlivesLease,
    Stuck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Request {
    Put,
    PutWithLease,
    Revoke,
}

/// The request that has changed the key at each revision, from revision 1 on.
type History = [Option<Request>; 2];

fn last_revision(keys: History) -> usize {
    keys.iter().rposition(Option::is_some).map_or(0, |at| at + 1)
}

fn is_leased(keys: History) -> bool {
    keys.iter().flatten().last() == Some(&Request::PutWithLease)
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Entry {
    /// A change that W has evaluated as the only range, with its revision.
    Write(Request, usize),
    /// A revocation that has found no key, or no range with leased keys.
    DropLease,
    /// S. Only broken variants use the keys that the leader had applied when it proposed S.
    Split(History),
    /// The sequencer numbers the write at this index of the right-hand range's log.
    Decide(Request, u8),
}

/// The state of W after a prefix of its log.
#[derive(Clone, Copy, Default)]
struct View {
    keys: History,
    revision: usize,
    /// The last revision of the right-hand range. Only a sequencer has this row.
    row: Option<usize>,
    right_hand_holds_lease: bool,
}

const W: usize = 0;
const RIGHT_HAND: usize = 1;
/// The right-hand range's log index for the state that S creates.
const BOOTSTRAPPED: u8 = 1;
/// The index of the empty entry of the right-hand range's first leader. Writes follow it.
const FIRST_ENTRY: u8 = 2;

/// Log indexes. The log may be truncated up to `durable`.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Replica {
    leads: bool,
    last: u8,
    applied: u8,
    durable: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Node {
    is_lost: bool,
    replicas: [Replica; 2],
    /// The data of the right-hand range, unless it is uninitialized.
    keys: Option<History>,
    durable_keys: Option<History>,
    /// The leader of W evaluates nothing until it has applied its whole log.
    is_paused: bool,
}

impl Node {
    fn bootstrap_right_hand(&mut self, keys: History, is_durable: bool) {
        (self.keys, self.durable_keys) = (Some(keys), is_durable.then_some(keys));
        if self.replicas[RIGHT_HAND].last == 0 {
            self.replicas[RIGHT_HAND] = Replica {
                leads: false,
                last: BOOTSTRAPPED,
                applied: BOOTSTRAPPED,
                durable: BOOTSTRAPPED,
            };
        }
    }

    fn crash(&mut self) {
        self.replicas =
            self.replicas.map(|old| Replica { leads: false, applied: old.durable, ..old });
        (self.keys, self.is_paused) = (self.durable_keys, false);
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct State {
    nodes: [Node; 3],
    log: [Option<Entry>; 3],
    committed: [u8; 2],
}

impl State {
    fn entries(&self, last: u8) -> impl Iterator<Item = Entry> {
        self.log[..usize::from(last)].iter().flatten().copied()
    }

    fn live(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| !node.is_lost)
    }

    fn propose(&mut self, at: usize, entry: Entry) {
        self.log[usize::from(self.nodes[at].replicas[W].last)] = Some(entry);
        self.nodes[at].replicas[W].last += 1;
    }

    /// The index of the right-hand range's first write that W's log has not decided up to `last`.
    fn undecided(&self, last: u8) -> u8 {
        self.entries(last).fold(FIRST_ENTRY + 1, |next, entry| {
            next + u8::from(matches!(entry, Entry::Decide(..)))
        })
    }
}

/// Takes the name of a step, whether the step must happen eventually, and its effect.
type StepVisitor<'a> = dyn FnMut(&'static str, bool, &dyn Fn(&mut State)) + 'a;

struct Model {
    requests: [Request; 2],
    without: Option<Rule>,
    /// S follows at least one request, and the right-hand range applies its entries without delay.
    is_small: bool,
}

impl Model {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn view(&self, s: &State, applied: u8) -> View {
        let mut view = View::default();
        for entry in s.entries(applied) {
            match entry {
                Entry::Write(request, revision) => {
                    (view.keys[revision - 1], view.revision) = (Some(request), revision)
                }
                Entry::DropLease => {}
                Entry::Split(proposed) => {
                    let keys = std::mem::take(&mut view.keys);
                    let source = |rule| if self.has(rule) { keys } else { proposed };
                    view.row = Some(last_revision(source(Rule::RowAtApply)));
                    view.right_hand_holds_lease = is_leased(source(Rule::LeasedRangesAtApply));
                }
                Entry::Decide(request, _) => {
                    view.revision += 1;
                    view.row = Some(view.revision);
                    view.right_hand_holds_lease |= request == Request::PutWithLease;
                }
            }
        }
        view
    }

    /// The next request that is not in W's log up to `last`, and whether it changes the key.
    fn next_request(&self, s: &State, last: u8) -> Option<(Request, bool)> {
        let done = s.entries(last).filter(|entry| !matches!(entry, Entry::Split(_))).count();
        let (request, view) = (*self.requests.get(done)?, self.view(s, last));
        Some((
            request,
            request != Request::Revoke || view.right_hand_holds_lease || is_leased(view.keys),
        ))
    }

    fn evaluate(&self, s: &State, at: usize, step: &mut StepVisitor<'_>) {
        let [w, right_hand] = s.nodes[at].replicas;
        let (view, overlay) = (self.view(s, w.applied), self.view(s, w.last));
        let is_idle = right_hand.leads
            && right_hand.applied == right_hand.last
            && right_hand.last + 1 == s.undecided(w.applied);
        if is_idle
            && view.row.is_some()
            && matches!(self.next_request(s, w.applied), Some((_, true)))
        {
            step("right-hand range proposes", true, &|s| {
                s.nodes[at].replicas[RIGHT_HAND].last += 1
            });
        }
        if !w.leads || s.nodes[at].is_paused {
            return;
        }
        if overlay.row.is_none() && (w.last > 0 || !self.is_small) {
            let is_used = !self.has(Rule::RowAtApply) || !self.has(Rule::LeasedRangesAtApply);
            step("W proposes S", true, &|s| {
                s.propose(at, Entry::Split(if is_used { view.keys } else { History::default() }));
                s.nodes[at].is_paused = self.has(Rule::LeaderPauses);
            });
        }
        let index = s.undecided(w.last);
        let entry = match self.next_request(s, w.last) {
            Some((_, false)) => Entry::DropLease,
            Some((request, _)) if view.row.is_none() => Entry::Write(request, overlay.revision + 1),
            Some((request, _)) if index <= s.committed[RIGHT_HAND] => Entry::Decide(request, index),
            _ => return,
        };
        step("W proposes", true, &|s| s.propose(at, entry));
    }

    fn apply_in_w(&self, s: &State, at: usize, step: &mut StepVisitor<'_>) {
        let w = s.nodes[at].replicas[W];
        if w.applied >= w.last.min(s.committed[W]) {
            return;
        }
        let is_split = matches!(s.log[usize::from(w.applied)], Some(Entry::Split(_)));
        let mut node = s.nodes[at];
        node.replicas[W].applied += 1;
        node.is_paused &= w.applied + 1 < w.last;
        if is_split && self.has(Rule::DurableWrite) {
            node.replicas[W].durable = w.applied + 1;
        }
        if is_split && !self.has(Rule::RightHandExists) {
            step("W applies S without a right-hand range", false, &|s| s.nodes[at] = node);
        }
        if is_split && (node.keys.is_none() || !self.has(Rule::RightHandKeepsData)) {
            let is_durable = self.has(Rule::AtomicWrite) && self.has(Rule::DurableWrite);
            node.bootstrap_right_hand(self.view(s, w.applied).keys, is_durable);
        }
        step(if is_split { "W applies S" } else { "W applies" }, true, &|s| s.nodes[at] = node);
    }

    fn apply_in_right_hand(&self, s: &State, at: usize, step: &mut StepVisitor<'_>) {
        let Node { replicas: [w, right_hand], keys: Some(mut keys), .. } = s.nodes[at] else {
            return;
        };
        let next = right_hand.applied + 1;
        if next > right_hand.last.min(s.committed[RIGHT_HAND]) || next >= s.undecided(w.applied) {
            return;
        }
        for (entry, applied) in s.entries(w.applied).zip(1..) {
            if let Entry::Decide(request, index) = entry
                && index == next
            {
                keys[self.view(s, applied).revision - 1] = Some(request);
            }
        }
        step("right-hand range applies", true, &|s| {
            (s.nodes[at].keys, s.nodes[at].replicas[RIGHT_HAND].applied) = (Some(keys), next)
        });
    }

    fn catch_up(&self, s: &mut State) {
        // A replica can lag by the empty entry and one write.
        for at in [0, 0, 1, 1, 2, 2] {
            self.apply_in_right_hand(&{ *s }, at, &mut |_, _, change| change(s));
        }
    }

    fn elect(&self, s: &State, at: usize, range: usize, step: &mut StepVisitor<'_>) {
        let Replica { last, applied, .. } = s.nodes[at].replicas[range];
        let has_data = |node: &Node| range == W || node.keys.is_some();
        let voters = s.live().filter(|node| has_data(node) || self.has(Rule::UninitializedVotes));
        let votes =
            voters.filter(|node| node.replicas[range].last.min(s.committed[range]) <= last).count();
        if votes < 2 || !has_data(&s.nodes[at]) || s.live().any(|node| node.replicas[range].leads) {
            return;
        }
        step(["W elects", "right-hand range elects"][range], true, &|s| {
            for node in &mut s.nodes {
                node.replicas[range].last = node.replicas[range].last.min(last);
            }
            s.nodes[at].replicas[range].leads = true;
            if range == W {
                s.log[usize::from(last)..].fill(None);
                s.nodes[at].is_paused = applied < last && self.has(Rule::NewLeaderApplies);
            } else {
                s.nodes[at].replicas[RIGHT_HAND].last = last.max(FIRST_ENTRY);
            }
        });
    }

    fn replicate(&self, s: &State, at: usize, range: usize, step: &mut StepVisitor<'_>) {
        let Some(from) = s.live().find(|node| node.replicas[range].leads) else { return };
        let (Replica { last, applied, durable, .. }, mut node) =
            (from.replicas[range], s.nodes[at]);
        let held = node.replicas[range].last;
        if held < last && (range == W || held >= BOOTSTRAPPED) {
            // Progress must not depend on entries that the leader may have truncated.
            step(["W appends", "right-hand range appends"][range], held >= durable, &|s| {
                (s.nodes[at].replicas[range].last, s.committed[range]) = (last, last);
            });
        }
        if held >= applied {
            return;
        }
        node.replicas[range] = Replica { leads: false, last: applied, applied, durable: applied };
        let is_sequencer = self.view(s, node.replicas[W].applied).row.is_some();
        if range == RIGHT_HAND && (is_sequencer || self.has(Rule::UninitializedAcceptsSnapshot)) {
            (node.keys, node.durable_keys) = (from.keys, from.keys);
            step("right-hand range installs a snapshot", held < durable, &|s| s.nodes[at] = node);
        }
        // The sender learns of the right-hand range's commit from its local replica of the right-hand range.
        let may_send =
            from.replicas[RIGHT_HAND].applied >= FIRST_ENTRY || !self.has(Rule::SnapshotWaits);
        if range == W && is_sequencer && may_send {
            if node.keys.is_none() && !self.has(Rule::RightHandStaysUninitialized) {
                node.bootstrap_right_hand(History::default(), true);
            }
            step("W installs a snapshot", held < durable, &|s| s.nodes[at] = node);
        }
    }

    fn steps(&self, s: &State, at: usize, step: &mut StepVisitor<'_>) {
        self.evaluate(s, at, step);
        self.apply_in_w(s, at, step);
        self.apply_in_right_hand(s, at, step);
        for range in [W, RIGHT_HAND] {
            self.elect(s, at, range, step);
            self.replicate(s, at, range, step);
        }
        step("crash", false, &|s| s.nodes[at].crash());
        if s.live().count() == 3 {
            step("permanent loss", false, &|s| {
                s.nodes[at] = Node { is_lost: true, ..Node::default() }
            });
        }
    }

    fn check(&self, s: &State, is_final: bool) -> Result<(), Violation> {
        let require = |holds: bool, violation| if holds { Ok(()) } else { Err(violation) };
        let mut etcd = History::default();
        for (entry, index) in s.entries(s.committed[W]).zip(1..) {
            match entry {
                Entry::Write(request, _) | Entry::Decide(request, _) => {
                    etcd[last_revision(etcd)] = Some(request)
                }
                Entry::DropLease => require(!is_leased(etcd), Violation::KeyOutlivesLease)?,
                Entry::Split(_) => {}
            }
            // A reader may hold this view for any length of time.
            let View { keys, revision, row, .. } = self.view(s, index);
            require(revision == last_revision(etcd), Violation::RevisionGap)?;
            let read =
                |keys: History| require(keys[..revision] == etcd[..revision], Violation::WrongRead);
            if row.is_none() || !self.has(Rule::OneView) {
                read(keys)?;
            }
            let Some(row) = row else { continue };
            let may_answer =
                |keys: &History| last_revision(*keys) >= row || !self.has(Rule::ReaderChecksRow);
            s.live().filter_map(|node| node.keys).filter(may_answer).try_for_each(read)?;
            // The watch hub fetches no events after the revision of the row.
            require(etcd[row..].iter().all(Option::is_none), Violation::MissedEvent)?;
        }
        let has_keys = |node: &Node| {
            node.keys.is_some() || self.view(s, node.replicas[W].durable).row.is_none()
        };
        require(last_revision(etcd) == 0 || s.live().any(has_keys), Violation::LostWrite)?;
        if !is_final {
            return Ok(());
        }
        let is_done = |node: &Node| {
            usize::from(node.replicas[W].applied) == s.log.len() && node.keys.is_some()
        };
        require(s.live().all(is_done), Violation::Stuck)?;
        require(s.live().all(|node| node.keys == Some(etcd)), Violation::LostWrite)
    }

    /// Searches breadth-first for the `wanted` violation, or for any. Returns the number of states,
    /// or a shortest trace. States that differ only in the order of their nodes count as one.
    fn explore(&self, wanted: Option<Violation>) -> Result<usize, String> {
        let mut seen = HashSet::from([State::default()]);
        let (mut trail, mut current) = (vec![(State::default(), 0, "", 0)], 0);
        while let Some(&(s, ..)) = trail.get(current) {
            let mut is_final = true;
            for at in (0..3).filter(|&at| !s.nodes[at].is_lost) {
                self.steps(&s, at, &mut |name, is_required, change| {
                    is_final &= !is_required;
                    let mut next = s;
                    change(&mut next);
                    if self.is_small {
                        self.catch_up(&mut next);
                    }
                    let mut sorted = next;
                    sorted.nodes.sort_unstable();
                    if seen.insert(sorted) {
                        trail.push((next, current, name, at));
                    }
                });
            }
            if let Err(found) = self.check(&s, is_final)
                && wanted.is_none_or(|wanted| wanted == found)
            {
                let mut trace = String::new();
                while current > 0 {
                    let (_, parent, name, at) = trail[current];
                    (trace, current) = (format!("; node {at}: {name}{trace}"), parent);
                }
                return Err(format!("{found:?} with {:?}{trace}", self.requests));
            }
            current += 1;
        }
        Ok(seen.len())
    }
}

const PUTS: [Request; 2] = [Request::Put, Request::PutWithLease];
const USED_LEASE: [Request; 2] = [Request::PutWithLease, Request::Revoke];
const UNUSED_LEASE: [Request; 2] = [Request::Put, Request::Revoke];

fn check_all_rules(is_small: bool) {
    for requests in [PUTS, USED_LEASE, UNUSED_LEASE] {
        let states =
            Model { requests, without: None, is_small }.explore(None).expect("the rules hold");
        println!("{requests:?}: {states} states");
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn all_rules_hold() {
    check_all_rules(true);
}

#[test]
#[ignore = "night: takes about a minute"]
fn all_rules_hold_in_large_model() {
    check_all_rules(false);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn each_rule_is_needed() {
    for (rule, requests, violation) in [
        (Rule::LeaderPauses, PUTS, Violation::WrongRead),
        (Rule::NewLeaderApplies, PUTS, Violation::WrongRead),
        (Rule::RightHandExists, PUTS, Violation::LostWrite),
        (Rule::AtomicWrite, PUTS, Violation::LostWrite),
        (Rule::DurableWrite, UNUSED_LEASE, Violation::LostWrite),
        (Rule::RowAtApply, PUTS, Violation::MissedEvent),
        (Rule::LeasedRangesAtApply, USED_LEASE, Violation::KeyOutlivesLease),
        (Rule::RightHandKeepsData, PUTS, Violation::LostWrite),
        (Rule::RightHandStaysUninitialized, PUTS, Violation::LostWrite),
        (Rule::SnapshotWaits, UNUSED_LEASE, Violation::LostWrite),
        (Rule::UninitializedVotes, PUTS, Violation::Stuck),
        (Rule::UninitializedAcceptsSnapshot, PUTS, Violation::Stuck),
        (Rule::OneView, PUTS, Violation::WrongRead),
        (Rule::ReaderChecksRow, PUTS, Violation::WrongRead),
    ] {
        match (Model { requests, without: Some(rule), is_small: true }).explore(Some(violation)) {
            Ok(states) => panic!("without {rule:?}: no {violation:?} in {states} states"),
            Err(trace) => println!("without {rule:?}: {trace}"),
        }
    }
}
