//! Checks all rules of etcd's API for a whole history, in n log n.
//!
//! etcd numbers its commits, and every response contains the revision at which it is valid. So the order that must
//! explain the history is known, and the checker only has to follow it:
//!
//! 1. *Order*: the commits have no gaps, and each is consistent with the state before it.
//! 2. *Time*: the *floor* of an operation is the highest revision that any client had received before it began. The
//!    revision of a write must be higher than its floor, and that of a linearizable read must not be lower.
//! 3. *Causes*: every commit has exactly one cause. A successful write has caused the commit with the revision in its
//!    header. For other commits, the checker looks for an operation with an unknown outcome. It recognizes a put by
//!    its value. A deletion has no value, so the checker looks for an operation that would have deleted exactly these
//!    keys, or for a lease that has expired. If several operations with unknown outcomes are possible, a matching
//!    ensures that each is used only once.
//! 4. *Responses*: the model evaluates each operation on the state before its commit. The changes must be those of
//!    the commit, and the response must be the recorded one. Reads are evaluated at their revision.
//! 5. *Compactions*, *watches* and *leases*: see these modules.
//!
//! # Cost
//!
//! The checker needs n log n time for n operations and events. In addition:
//!
//! - A read costs the number of keys in its span.
//! - A watch of a span costs the number of revisions that it covers. A watch of one key costs only the events of that
//!   key.
//! - A deletion without a known cause costs the number of deletions with unknown outcomes that concern its first key
//!   or a span.
//!
//! # Caveats
//!
//! - With [`TxnEvents::Outcome`], a transaction must have a revision if its response reports a change, even if its
//!   final result changes no key.
//! - The checker does not notice the end of a lease that has expired and had no keys.
//!
//! Sources: etcd's API guarantees (KV, Watch, Lease); Herlihy and Wing 1990 for real-time order.

mod answer;
mod clock;
mod compaction;
mod deletes;
mod lease;
mod ledger;
mod rule;
mod walk;
mod watch;

pub use rule::{Rule, Violation};

use std::collections::BTreeMap;
use std::fmt::{Display, Formatter};

use crate::model::TxnEvents;
use crate::record::{Commit, History, Operation, Outcome, Revision};

/// The options of the checker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The maximum number of violations in the report. Further ones are only counted.
    pub violations_max: usize,
    /// The events of a transaction that changes the same key several times.
    pub txn_events: TxnEvents,
    /// The maximum drift between the clock that ends leases and the clock of the recorder, in parts per million. Only
    /// durations are compared, so a constant difference does not matter.
    pub lease_drift_ppm: u32,
    /// Whether the header of a watch's events guarantees that there are no further events up to its revision, like
    /// that of a progress message. In etcd, this is not true while a watch catches up over many revisions.
    pub event_headers_claim: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            violations_max: 20,
            txn_events: TxnEvents::Each,
            lease_drift_ppm: 1_000,
            event_headers_claim: true,
        }
    }
}

/// How much was checked. A history without events proves nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Seen {
    /// Commits.
    pub commits: u64,
    /// Successful writes.
    pub writes_acknowledged: u64,
    /// Operations with unknown outcomes that have caused a commit.
    pub unknown_applied: u64,
    /// Operations with unknown outcomes without a visible effect.
    pub unknown_unseen: u64,
    /// Operations that failed without an effect.
    pub failed: u64,
    /// Responses that were compared with the model. The steps of a transaction do not count separately.
    pub answers: u64,
    /// Commits with which a lease expired.
    pub lease_ends: u64,
    /// Events that watches received.
    pub watch_events: u64,
    /// The number of times that a watch resumed.
    pub watch_resumed: u64,
    /// Progress messages.
    pub watch_progress: u64,
}

/// The result of a check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The violations, in the order in which the rules were checked.
    pub violations: Vec<Violation>,
    /// The number of further violations.
    pub omitted: u64,
    /// How much was checked.
    pub seen: Seen,
}

impl Report {
    /// Whether all rules were observed.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.violations.is_empty()
    }

    /// Whether `rule` was violated.
    #[must_use]
    pub fn breaks(&self, rule: Rule) -> bool {
        self.violations.iter().any(|violation| violation.rule == rule)
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        for violation in &self.violations {
            writeln!(f, "{violation}")?;
        }
        if self.omitted > 0 {
            writeln!(f, "and {} more", self.omitted)?;
        }
        write!(f, "{:?}", self.seen)
    }
}

/// Checks all rules.
#[must_use]
pub fn check(history: &History, settings: &Settings) -> Report {
    let mut case = Case::new(history, settings);
    case.order();
    let clock = clock::Clock::new(history);
    let mut ledger = ledger::Ledger::new(&mut case);
    walk::walk(&mut case, &mut ledger, &clock);
    let leases = lease::Leases::new(&case);
    deletes::explain(&mut case, &mut ledger, &clock, &leases);
    clock.check(&mut case, &ledger);
    let compactions = compaction::Compactions::new(history);
    compactions.check(&mut case, &clock);
    watch::check(&mut case, &compactions);
    lease::check(&mut case, &ledger, &clock, &leases);
    case.count(&ledger);
    case.report
}

/// A history that is being checked, and its report.
struct Case<'a> {
    history: &'a History,
    settings: &'a Settings,
    /// The index of each revision in the list of commits. `None` if the list is in order: then the index follows from
    /// the revision.
    disordered: Option<BTreeMap<Revision, usize>>,
    report: Report,
}

impl<'a> Case<'a> {
    fn new(history: &'a History, settings: &'a Settings) -> Self {
        Self { history, settings, disordered: None, report: Report::default() }
    }

    /// Adds a violation to the report, with the operations that have caused it.
    fn add_violation(&mut self, mut violation: Violation, operations: &[usize]) {
        if self.report.violations.len() >= self.settings.violations_max.max(1) {
            self.report.omitted += 1;
            return;
        }
        for index in operations {
            violation.operations.push((*index, self.operation(*index).to_string()));
        }
        self.report.violations.push(violation);
    }

    fn operation(&self, index: usize) -> &'a Operation {
        &self.history.operations[index]
    }

    fn commits(&self) -> &'a [Commit] {
        &self.history.commits.list
    }

    fn last(&self) -> Revision {
        self.history.commits.last()
    }

    /// The index of a revision in the list of commits.
    fn position(&self, revision: Revision) -> Option<usize> {
        match &self.disordered {
            Some(positions) => positions.get(&revision).copied(),
            None => usize::try_from(revision.0.checked_sub(self.history.commits.base.0 + 1)?)
                .ok()
                .filter(|position| *position < self.commits().len()),
        }
    }

    /// Checks that the revisions are consecutive and that no commit is empty.
    fn order(&mut self) {
        let mut last = self.history.commits.base;
        let mut disordered = false;
        for commit in self.commits() {
            let revision = commit.revision;
            if commit.events.is_empty() {
                self.add_violation(
                    Violation::new(Rule::CommitEmpty, "no events").at(revision),
                    &[],
                );
            }
            if revision != last.next() {
                disordered = true;
                let rule = if revision > last { Rule::RevisionGap } else { Rule::RevisionRepeated };
                let detail = format!("{revision} follows {last}");
                self.add_violation(Violation::new(rule, detail).at(revision), &[]);
            }
            last = last.max(revision);
        }
        if disordered {
            let mut positions = BTreeMap::new();
            for (position, commit) in self.commits().iter().enumerate() {
                positions.entry(commit.revision).or_insert(position);
            }
            self.disordered = Some(positions);
        }
    }

    fn count(&mut self, ledger: &ledger::Ledger<'_>) {
        let mut seen = self.report.seen;
        seen.commits = self.commits().len() as u64;
        for (operation, took) in self.history.operations.iter().zip(&ledger.took_effect) {
            match (&operation.outcome, took) {
                (Outcome::Ok { .. }, Some(_)) => seen.writes_acknowledged += 1,
                (Outcome::Ok { .. }, None) => {}
                (Outcome::Failed(_), _) => seen.failed += 1,
                (Outcome::Unknown, Some(_)) => seen.unknown_applied += 1,
                (Outcome::Unknown, None) => seen.unknown_unseen += 1,
            }
        }
        seen.lease_ends = ledger
            .owners
            .iter()
            .filter(|owner| matches!(owner, Some(ledger::Owner::LeaseEnd(_))))
            .count() as u64;
        self.report.seen = seen;
    }
}
