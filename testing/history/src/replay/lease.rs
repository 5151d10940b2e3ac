//! Checks leases. A lease does not end before its time to live is over, and is not used after it was revoked.
//!
//! The server measures the time to live from a moment after the request was invoked. A commit had happened when a
//! client received its revision or a later one. So a lease ended too early if its end was visible before the time to
//! live was over, measured from the invocation of the request. The checker also subtracts the maximum drift between
//! the clocks.

use std::collections::BTreeMap;

use super::clock::Clock;
use super::ledger::{Ledger, Owner};
use super::{Case, Rule, Violation};
use crate::record::{Answer, Call, Change, Failure, LeaseId, Operation, Outcome, Revision, Time};

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// What the history shows about all leases.
pub(super) struct Leases(BTreeMap<LeaseId, LeaseHistory>);

/// What the history shows about one lease.
#[derive(Default)]
struct LeaseHistory {
    /// Operations that granted the lease, successfully or with an unknown outcome.
    grants: Vec<usize>,
    /// Successful grants and keepalives. Each promises that the lease exists until a certain time.
    promises: Vec<Promise>,
    /// Operations that revoked the lease, successfully or with an unknown outcome.
    revokes: Vec<usize>,
    /// Operations that were refused because the lease did not exist.
    denials: Vec<usize>,
}

#[derive(Clone, Copy)]
struct Promise {
    operation: usize,
    header: Revision,
    until: Time,
}

/// A promise that was broken because the lease ended too early.
pub(super) struct BrokenPromise {
    /// The operation that received the promise.
    operation: usize,
    until: Time,
    ended: Time,
}

pub(super) fn check(case: &mut Case<'_>, ledger: &Ledger<'_>, clock: &Clock, leases: &Leases) {
    ends(case, ledger, clock, leases);
    for (lease, history) in &leases.0 {
        denials(case, history);
        revoked(case, *lease, history);
    }
    attachments(case, leases);
}

impl Leases {
    pub(super) fn new(case: &Case<'_>) -> Self {
        Self(leases(case))
    }

    /// Returns the promise that was broken if the lease expired with the commit at `position`.
    pub(super) fn broken_by(
        &self,
        case: &Case<'_>,
        clock: &Clock,
        position: usize,
        lease: LeaseId,
    ) -> Option<BrokenPromise> {
        let revision = case.commits()[position].revision;
        let (ended, history) = (clock.happened_by(position)?, self.0.get(&lease)?);
        // If a lease id was used several times, only promises before the end of this lease count. A revocation may
        // have ended an earlier lease with this id.
        let again = history.grants.len() > 1;
        let ended_before = |promise: &Promise| {
            let promised = case.operation(promise.operation).invoked;
            let mut revokes = history.revokes.iter().map(|other| case.operation(*other));
            revokes.any(|revoke| may_follow(revoke, promised) && revoke.invoked <= ended)
        };
        let counts = |one: &&Promise| !again || (one.header < revision && !ended_before(one));
        let last = history.promises.iter().filter(counts).max_by_key(|one| one.until)?;
        let broken = BrokenPromise { operation: last.operation, until: last.until, ended };
        (ended < last.until).then_some(broken)
    }
}

/// Whether a revocation may have taken effect after `began`.
fn may_follow(revoke: &Operation, began: Time) -> bool {
    acknowledged_at(revoke).is_none_or(|at| at >= began)
}

fn leases(case: &Case<'_>) -> BTreeMap<LeaseId, LeaseHistory> {
    let mut leases: BTreeMap<LeaseId, LeaseHistory> = BTreeMap::new();
    for (index, operation) in case.history.operations.iter().enumerate() {
        match (&operation.call, &operation.outcome) {
            (_, Outcome::Ok { revision, answer: Answer::LeaseGrant { id, ttl_s } }) => {
                let history = leases.entry(*id).or_default();
                history.grants.push(index);
                history.promises.push(promise(case, index, *revision, *ttl_s));
            }
            (Call::LeaseGrant(grant), Outcome::Unknown) => {
                if let Some(id) = grant.id {
                    leases.entry(id).or_default().grants.push(index);
                }
            }
            (Call::LeaseKeepAlive(alive), Outcome::Ok { revision, answer }) => {
                let history = leases.entry(alive.id).or_default();
                match answer {
                    Answer::LeaseKeepAlive { ttl_s: Some(ttl_s) } => {
                        history.promises.push(promise(case, index, *revision, *ttl_s));
                    }
                    _ => history.denials.push(index),
                }
            }
            (Call::LeaseRevoke(revoke), Outcome::Ok { .. } | Outcome::Unknown) => {
                leases.entry(revoke.id).or_default().revokes.push(index);
            }
            (call, Outcome::Failed(Failure::LeaseNotFound)) => {
                if let Some(id) = only_lease(call) {
                    leases.entry(id).or_default().denials.push(index);
                }
            }
            _ => {}
        }
    }
    leases
}

fn promise(case: &Case<'_>, operation: usize, header: Revision, ttl_s: i64) -> Promise {
    let ttl = u64::try_from(ttl_s).unwrap_or(0).saturating_mul(NANOS_PER_SECOND);
    let drift = ttl / 1_000_000 * u64::from(case.settings.lease_drift_ppm);
    let until = case.operation(operation).invoked.0.saturating_add(ttl.saturating_sub(drift));
    Promise { operation, header, until: Time(until) }
}

/// The lease that an error refers to, if the request uses only one.
fn only_lease(call: &Call) -> Option<LeaseId> {
    let mut leases: Vec<LeaseId> = call.puts().into_iter().filter_map(|put| put.lease).collect();
    match call {
        Call::LeaseRevoke(revoke) => leases.push(revoke.id),
        Call::LeaseKeepAlive(alive) => leases.push(alive.id),
        _ => {}
    }
    leases.dedup();
    if leases.len() == 1 { leases.pop() } else { None }
}

/// Checks the commits with which a lease expired.
fn ends(case: &mut Case<'_>, ledger: &Ledger<'_>, clock: &Clock, leases: &Leases) {
    for (position, owner) in ledger.owners.iter().enumerate() {
        let Some(Owner::LeaseEnd(lease)) = owner else { continue };
        let Some(broken) = leases.broken_by(case, clock, position, *lease) else { continue };
        let BrokenPromise { operation, until, ended } = broken;
        let detail = format!("{lease} was promised until {until}, but had ended at {ended}");
        let violation = Violation::new(Rule::LeaseEarly, detail);
        case.add_violation(violation.at(case.commits()[position].revision), &[operation]);
    }
}

/// Checks errors that a lease does not exist, although a promise was valid and no client had revoked it.
fn denials(case: &mut Case<'_>, history: &LeaseHistory) {
    for index in &history.denials {
        let denied = case.operation(*index);
        let Some(returned) = denied.returned else { continue };
        let before =
            |other: &usize| case.operation(*other).returned.is_some_and(|at| at < denied.invoked);
        let unexpired =
            history.promises.iter().find(|one| before(&one.operation) && returned < one.until);
        let revoked =
            history.revokes.iter().any(|other| case.operation(*other).invoked <= returned);
        if let Some(promise) = unexpired
            && !revoked
        {
            let detail = format!("it was promised until {}", promise.until);
            let violation = Violation::new(Rule::LeaseEarly, detail);
            case.add_violation(violation, &[*index, promise.operation]);
        }
    }
}

/// Checks that no keepalive succeeds after a revocation, unless the lease was granted again.
fn revoked(case: &mut Case<'_>, lease: LeaseId, history: &LeaseHistory) {
    for revoke in &history.revokes {
        if granted_again(case, history, *revoke) {
            continue;
        }
        let revoked = case.operation(*revoke);
        let Some(ended) = acknowledged_at(revoked) else { continue };
        for promise in &history.promises {
            if case.operation(promise.operation).invoked > ended {
                let violation = Violation::new(Rule::LeaseDead, format!("{lease} was revoked"));
                case.add_violation(violation, &[promise.operation, *revoke]);
            }
        }
    }
}

fn acknowledged_at(operation: &Operation) -> Option<Time> {
    match operation.outcome {
        Outcome::Ok { .. } => operation.returned,
        Outcome::Failed(_) | Outcome::Unknown => None,
    }
}

/// Whether the lease id may have been granted again after a revocation. One of the grants was before it.
fn granted_again(case: &Case<'_>, history: &LeaseHistory, revoke: usize) -> bool {
    let began = case.operation(revoke).invoked;
    history.grants.len() > 1
        && history.grants.iter().any(|grant| {
            acknowledged_at(case.operation(*grant)).is_none_or(|granted| granted >= began)
        })
}

/// Checks that no key is attached to a lease after it was revoked.
fn attachments(case: &mut Case<'_>, leases: &Leases) {
    let mut ended: BTreeMap<LeaseId, (Revision, usize)> = BTreeMap::new();
    for (lease, history) in &leases.0 {
        for revoke in &history.revokes {
            if let Outcome::Ok { revision, .. } = &case.operation(*revoke).outcome
                && !granted_again(case, history, *revoke)
            {
                ended.entry(*lease).or_insert((*revision, *revoke));
            }
        }
    }
    if ended.is_empty() {
        return;
    }
    for commit in case.commits() {
        for event in &commit.events {
            if let Change::Put { lease: Some(lease), .. } = event.change
                && let Some((revoked_at, revoke)) = ended.get(&lease)
                && commit.revision > *revoked_at
            {
                let violation = Violation::new(Rule::LeaseDead, event.to_string());
                case.add_violation(violation.at(commit.revision), &[*revoke]);
            }
        }
    }
}
