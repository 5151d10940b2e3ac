//! An explicit-state model of a merge in steps (P6, P7): the left range L stages the keys of the right range R, one in each step, and
//! shows them all with the last one. [`Rule`] lists the rules.
//!
//! R begins with three keys. Clients change or delete them twice, and compact at any time. The operator asks for two merges, one
//! after the other. At any time, the sequencer may forget its attempt, a former leader of L may answer from an older state, and a snapshot
//! may replace the state of L.
//!
//! In every state, the keys that the ranges show are compared with those of a single etcd.
//!
//! Each range is one state, and a decision takes effect in both at once: W1 to W8 and T1 to T4 are assumed. Not modelled: Raft, leases,
//! L's own keys, recoveries and time. The model shares no code with the implementation.

#![expect(clippy::disallowed_types, reason = "the search visits all states, in any order")]

use std::collections::HashSet;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Rule {
    /// No reader sees staged keys.
    StagedAreHidden,
    /// A snapshot contains the staged keys.
    SnapshotHasStaged,
    /// R sends keys only if it has no events.
    NoEvents,
    /// R has the same revision in all steps.
    SameRevision,
    /// R refuses its intent if it has changed since it has sent the keys.
    RightChecksPrepareResult,
    /// L takes only the keys that follow its staged ones.
    LeftChecksCursor,
    /// R evaluates nothing after its intent of the last step.
    RightStops,
    /// L drops the staged keys when the merge is refused.
    RefusalDrops,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Violation {
    WrongKeys,
    MissedEvent,
    Garbage,
}

const KEYS: usize = 3;
const WRITES: u8 = 2;
const MERGES: u8 = 2;

/// The revision of each live key.
type Keys = [Option<u8>; KEYS];

/// How far L has staged the keys.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Cursor {
    /// The next step begins with this key.
    next: usize,
    /// The revision of R in the earlier steps.
    revision: u8,
}

/// What R has sent for one step.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Page {
    after: Cursor,
    revision: u8,
    /// The first live key after the cursor, with its revision.
    record: Option<(usize, u8)>,
    is_last: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Attempt {
    #[default]
    None,
    /// A leader of L has told its cursor.
    Asked(Cursor),
    /// R has sent a page, or has none.
    Read(Option<Page>),
    /// Both ranges have committed their intents.
    Committed(Option<Page>),
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct State {
    etcd: Keys,
    writes: u8,
    right: Keys,
    has_events: bool,
    /// The keys of R that L has, staged or shown.
    left: Keys,
    cursor: Cursor,
    /// The cursor of L before its last step.
    former_cursor: Cursor,
    attempt: Attempt,
    refusals: u8,
    is_merged: bool,
}

struct Model {
    without: Option<Rule>,
}

impl Model {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// The page of R after a cursor. `None` refuses the merge.
    fn read(&self, s: &State, after: Cursor) -> Option<Page> {
        if s.has_events && self.has(Rule::NoEvents) {
            return None;
        }
        if after.next > 0 && after.revision != s.writes && self.has(Rule::SameRevision) {
            return None;
        }
        let mut live = (after.next..KEYS).filter_map(|key| Some((key, s.right[key]?)));
        let record = live.next();
        Some(Page { after, revision: s.writes, record, is_last: live.next().is_none() })
    }

    fn commit(&self, s: &State, page: Option<Page>) -> Attempt {
        let Some(sent) = page else { return Attempt::Committed(None) };
        let is_unchanged = sent.revision == s.writes || !self.has(Rule::RightChecksPrepareResult);
        let follows = sent.after == s.cursor || !self.has(Rule::LeftChecksCursor);
        if is_unchanged && follows { Attempt::Committed(page) } else { Attempt::None }
    }

    fn decide(&self, s: &mut State, page: Option<Page>) {
        s.attempt = Attempt::None;
        s.former_cursor = s.cursor;
        let Some(Page { revision, record, is_last, .. }) = page else {
            s.refusals += 1;
            if self.has(Rule::RefusalDrops) {
                s.left = Keys::default();
                s.cursor = Cursor::default();
            }
            return;
        };
        if let Some((key, version)) = record {
            s.left[key] = Some(version);
            s.cursor = Cursor { next: key + 1, revision };
        }
        s.is_merged = is_last;
    }

    /// All states that can follow, each with the name of its step.
    fn steps(&self, s: &State) -> Vec<(&'static str, State)> {
        let mut all = Vec::new();
        if s.is_merged {
            return all;
        }
        let mut step = |name, change: &dyn Fn(&mut State)| {
            let mut next = *s;
            change(&mut next);
            all.push((name, next));
        };

        // A write that follows an intent in the log of R takes effect after its decision. Unless R stops, it also follows the last intent.
        let is_before_intents = !matches!(s.attempt, Attempt::Committed(_));
        if s.writes < WRITES && (is_before_intents || !self.has(Rule::RightStops)) {
            for key in 0..KEYS {
                for version in [Some(s.writes + 1), None] {
                    step("write", &|s| {
                        if let Attempt::Committed(page) = s.attempt {
                            self.decide(s, page);
                        }
                        s.writes += 1;
                        s.etcd[key] = version;
                        s.right[key] = version;
                        s.has_events = !s.is_merged;
                    });
                }
            }
        }
        step("compaction", &|s| s.has_events = false);
        step("the sequencer forgets the attempt", &|s| s.attempt = Attempt::None);
        if !self.has(Rule::SnapshotHasStaged) {
            step("snapshot", &|s| s.left = Keys::default());
        }
        match s.attempt {
            Attempt::None if s.refusals == MERGES => {}
            Attempt::None => {
                step("L answers", &|s| s.attempt = Attempt::Asked(s.cursor));
                step("a former leader answers", &|s| s.attempt = Attempt::Asked(s.former_cursor));
            }
            Attempt::Asked(after) => {
                step("R reads", &|s| s.attempt = Attempt::Read(self.read(s, after)));
            }
            Attempt::Read(page) => step("intents", &|s| s.attempt = self.commit(s, page)),
            Attempt::Committed(page) => step("decision", &|s| self.decide(s, page)),
        }
        all
    }

    fn check(&self, s: &State) -> Result<(), Violation> {
        let has_staged = !s.is_merged && s.left != Keys::default();
        let shown = if s.is_merged { s.left } else { s.right };
        // A list would have the staged keys twice.
        if shown != s.etcd || (has_staged && !self.has(Rule::StagedAreHidden)) {
            Err(Violation::WrongKeys)
        } else if s.is_merged && s.has_events {
            Err(Violation::MissedEvent)
        } else if s.refusals == MERGES && has_staged {
            Err(Violation::Garbage)
        } else {
            Ok(())
        }
    }

    /// Searches breadth-first. Returns all states, or the first violation with a shortest trace.
    fn explore(&self) -> Result<HashSet<State>, (Violation, Vec<&'static str>)> {
        let keys = [Some(0); KEYS];
        let first = State { etcd: keys, right: keys, ..State::default() };
        let mut seen = HashSet::from([first]);
        let mut queue = std::collections::VecDeque::from([(first, Vec::new())]);
        while let Some((state, trace)) = queue.pop_front() {
            if let Err(violation) = self.check(&state) {
                return Err((violation, trace));
            }
            for (name, next) in self.steps(&state) {
                if seen.insert(next) {
                    queue.push_back((next, [&trace[..], &[name]].concat()));
                }
            }
        }
        Ok(seen)
    }
}

#[test]
fn all_rules_hold() {
    let states = Model { without: None }.explore().expect("the rules hold");
    println!("{} states", states.len());
    let merges_late = |s: &State| s.is_merged && s.refusals == 1 && s.writes == WRITES;
    assert!(states.iter().any(merges_late), "a merge succeeds after a refused one");
}

#[test]
fn each_rule_is_needed() {
    for (rule, expected) in [
        (Rule::StagedAreHidden, Violation::WrongKeys),
        (Rule::SnapshotHasStaged, Violation::WrongKeys),
        (Rule::NoEvents, Violation::MissedEvent),
        (Rule::SameRevision, Violation::WrongKeys),
        (Rule::RightChecksPrepareResult, Violation::WrongKeys),
        (Rule::LeftChecksCursor, Violation::WrongKeys),
        (Rule::RightStops, Violation::WrongKeys),
        (Rule::RefusalDrops, Violation::Garbage),
    ] {
        let Err((found, trace)) = (Model { without: Some(rule) }).explore() else {
            panic!("without {rule:?}: no violation");
        };
        println!("without {rule:?}: {found:?} after {}", trace.join("; "));
        assert_eq!(found, expected, "without {rule:?}");
    }
}
