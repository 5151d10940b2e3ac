//! What only the leader knows about a keyspace: the deadlines of its leases, and caches of its alarms, permissions and guards.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mvcc::LeaseId;

use super::alarm::{self, Alarms};
use super::auth::Permissions;
use super::lease;
use crate::error::Error;
use crate::guards::floor::ClearingRounds;
use crate::guards::{Fence, FenceRules, LockHolders};
use crate::kv::draft::Draft;
use crate::kv::write_batch::WriteBatch;
use crate::limits::Limits;
use crate::meta;
use crate::request::{Command, Request};

/// The time until the leader checks a lease again whose revocation is in flight.
pub(crate) const RECHECK_AFTER: Duration = Duration::from_secs(3);

/// The time until the leader proposes revocations again that Raft has rejected, unless another entry is applied first.
const REPROPOSE_AFTER: Duration = Duration::from_millis(100);

/// The deadlines of all leases. Only the leader has them.
#[derive(Debug, Default)]
struct Deadlines {
    /// The deadline of each lease, and its time in `by_time`, which is later while its revocation is being coordinated.
    by_lease: BTreeMap<LeaseId, (Duration, Duration)>,
    by_time: BTreeSet<(Duration, LeaseId)>,
}

impl Deadlines {
    fn set(&mut self, id: LeaseId, deadline: Duration) {
        self.schedule(id, deadline, deadline);
    }

    fn schedule(&mut self, id: LeaseId, deadline: Duration, check_at: Duration) {
        self.remove(id);
        self.by_lease.insert(id, (deadline, check_at));
        self.by_time.insert((check_at, id));
    }

    fn get(&self, id: LeaseId) -> Option<Duration> {
        self.by_lease.get(&id).map(|&(deadline, _)| deadline)
    }

    fn remove(&mut self, id: LeaseId) -> Option<Duration> {
        let (deadline, check_at) = self.by_lease.remove(&id)?;
        assert!(self.by_time.remove(&(check_at, id)), "a deadline is in both maps");
        Some(deadline)
    }

    fn first(&self) -> Option<(Duration, LeaseId)> {
        self.by_time.first().copied()
    }

    /// The remaining time of a lease; `None` if its grant was not applied yet.
    fn left(&self, id: LeaseId, now: Duration) -> Option<Duration> {
        self.get(id).map(|end| end.saturating_sub(now))
    }

    /// The leases in the order of their deadlines.
    fn in_order(&self) -> impl Iterator<Item = LeaseId> {
        self.by_time.iter().map(|(_, id)| *id)
    }
}

/// What the evaluation of one request needs to know about leases, in addition to their rows.
#[derive(Default)]
pub(crate) struct LeaseFacts {
    /// Whether a keep-alive was received after the deadline of its lease.
    pub(crate) is_expired: bool,
    /// The remaining time of the lease that the request names.
    pub(super) left: Option<Duration>,
    /// The leases in the order of their deadlines, if the request lists them.
    pub(super) by_deadline: Vec<LeaseId>,
    /// The number of leases, including those whose grant is in flight.
    pub(super) leases: usize,
    /// A random number for the ID of a new lease.
    pub(super) id_seed: u64,
}

/// How a request changes the deadline of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseEvent {
    /// The time of the lease starts when the proposal is applied.
    Granted { id: LeaseId, ttl_s: i64 },
    /// The time of the lease starts again now. This needs no proposal.
    Renewed { id: LeaseId, ttl_s: i64 },
    /// The deadline is removed now.
    Revoked(LeaseId),
    /// The keyspace is no longer a [copy](crate::replay). The times of all its leases start when the proposal is applied.
    AllBegin,
}

/// What only the leader of a keyspace keeps.
pub(crate) struct Leader {
    deadlines: Deadlines,
    /// For each proposal in flight, its event and the deadline that it has removed.
    in_flight: VecDeque<(Option<LeaseEvent>, Option<Duration>)>,
    /// When the leader last looked for expired leases.
    last_expiry: Duration,
    /// Whether leases may lack their deadlines, after [`LeaseEvent::AllBegin`].
    lacks_deadlines: bool,
    /// No lease is revoked before this time, because Raft has rejected the last revocations, or an alarm forbids them.
    not_before: Duration,
    seed: u64,
    /// The number of grants that this leader has evaluated.
    grants: u64,
    /// The number of grants in flight.
    granting: usize,
    pub(crate) checks: Checks,
    pub(crate) clearing: ClearingRounds,
}

/// Caches what the admission of a request needs from the state.
#[derive(Default)]
pub(crate) struct Checks {
    /// The active alarms, including proposals in flight; `None` if they must be read from the state.
    alarms: Option<Alarms>,
    /// Whether the keyspace is known not to be a [copy](crate::replay). It never becomes one again.
    is_original: bool,
    /// The users and roles, including proposals in flight. Idle ranges have none.
    permissions: Option<Box<Permissions>>,
    /// The guards, including proposals in flight; `None` if they must be read from the state.
    fence_rules: Option<Arc<FenceRules>>,
    pub(crate) lock_holders: LockHolders,
}

impl Checks {
    /// The guards that a request must pass, if there are any.
    pub(crate) fn fence(
        &mut self,
        state: &Draft<'_>,
        command: &Command,
    ) -> Result<Option<Fence>, Error> {
        let rules = match &self.fence_rules {
            Some(rules) => rules,
            None => self.fence_rules.insert(FenceRules::read(state)?),
        };
        Fence::of(rules, command)
    }

    /// Rejects a write if an active alarm forbids it.
    pub(crate) fn check_alarms(&mut self, state: &Draft<'_>, grows: bool) -> Result<(), Error> {
        let alarms = self.alarms.map_or_else(|| alarm::active(state), Ok)?;
        self.alarms = Some(alarms);
        if alarms.corrupt {
            return Err(Error::Corrupt);
        }
        if alarms.no_space && grows { Err(Error::NoSpace) } else { Ok(()) }
    }

    /// Rejects a write to a [copy](crate::replay).
    pub(crate) fn check_original(&mut self, state: &Draft<'_>) -> Result<(), Error> {
        self.is_original = self.is_original || state.meta_get(meta::COPY)?.is_none();
        if self.is_original { Ok(()) } else { Err(Error::KeyspaceIsCopy) }
    }

    /// Whether authentication is enabled, and the caller lacks the role `root`.
    pub(crate) fn is_restricted(
        &mut self,
        state: &Draft<'_>,
        caller: &crate::Caller,
    ) -> Result<bool, Error> {
        self.permissions.get_or_insert_default().is_restricted(state, caller)
    }

    /// See [`Permissions::shrink`].
    pub(crate) fn shrink(&mut self) {
        if let Some(permissions) = &mut self.permissions {
            permissions.shrink();
        }
    }

    /// Rejects a request if its caller has no permission for it.
    pub(crate) fn authorize(&mut self, state: &Draft<'_>, command: &Command) -> Result<(), Error> {
        self.permissions.get_or_insert_default().authorize_in(state, command)
    }
}

fn is_grant(event: Option<LeaseEvent>) -> bool {
    matches!(event, Some(LeaseEvent::Granted { .. }))
}

impl Leader {
    /// Gives each lease its whole TTL again, plus the extension. `seed` must differ for each leadership.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn new(
        now: Duration,
        state: &Draft<'_>,
        seed: u64,
        limits: &Limits,
    ) -> Result<Self, Error> {
        let mut deadlines = Deadlines::default();
        let is_copy = state.meta_get(meta::COPY)?.is_some();
        // broken ExpiresLeasesOfCopy: let is_copy = false;
        let running = if is_copy { Vec::new() } else { lease::all(state)? };
        for (id, row) in running {
            let ttl = lease::ttl(row.ttl_s) + limits.lease_extension;
            // broken ExpiresLeasesOnLeaderChange: let ttl = Duration::ZERO;
            deadlines.set(id, now + ttl);
        }
        Ok(Self {
            deadlines,
            in_flight: VecDeque::new(),
            last_expiry: now,
            lacks_deadlines: false,
            not_before: Duration::ZERO,
            seed: random::mix(seed),
            grants: 0,
            granting: 0,
            checks: Checks::default(),
            clearing: ClearingRounds::new(state)?,
        })
    }

    /// The leases in the order of their deadlines.
    pub(crate) fn deadlines(&self) -> impl Iterator<Item = (LeaseId, Duration)> {
        self.deadlines.by_time.iter().filter_map(|&(_, id)| Some((id, self.deadlines.get(id)?)))
    }

    /// The remaining time of a lease; `None` if its grant was not applied yet.
    pub(crate) fn left(&self, id: LeaseId, now: Duration) -> Option<Duration> {
        self.deadlines.left(id, now)
    }

    /// Sets when the leader tries to revoke a lease, if it has expired by then. The deadline for keep-alives remains.
    pub(crate) fn check_at(&mut self, id: LeaseId, at: Duration) {
        if let Some(deadline) = self.deadlines.get(id) {
            self.deadlines.schedule(id, deadline, at.max(deadline));
        }
    }

    /// Lets a lease end earlier.
    pub(crate) fn shorten(&mut self, id: LeaseId, deadline: Duration) {
        if self.deadlines.get(id).is_some_and(|current| deadline < current) {
            self.deadlines.set(id, deadline);
        }
    }

    /// The number of leases, including those whose grant is in flight.
    pub(crate) fn lease_count(&self) -> usize {
        self.deadlines.by_lease.len() + self.granting
    }

    /// The facts for a request that has waited since `received`.
    pub(crate) fn facts(
        &mut self,
        now: Duration,
        received: Duration,
        request: &Request,
    ) -> LeaseFacts {
        let mut facts = LeaseFacts::default();
        match request {
            Request::LeaseKeepAlive(request) => {
                let deadline = self.deadlines.get(LeaseId(request.id));
                facts.is_expired = deadline.is_some_and(|deadline| deadline <= received);
            }
            Request::LeaseTimeToLive(request) => {
                facts.left = self.deadlines.left(LeaseId(request.id), now)
            }
            Request::LeaseLeases(_) => facts.by_deadline = self.deadlines.in_order().collect(),
            Request::LeaseGrant(_) => {
                self.grants += 1;
                facts.leases = self.lease_count();
                facts.id_seed = random::mix(self.seed ^ self.grants);
            }
            _ => {}
        }
        facts
    }

    /// Updates the deadlines for a request that was evaluated, and needs no proposal.
    pub(crate) fn answered(&mut self, now: Duration, event: Option<LeaseEvent>) {
        // There is no deadline if the grant is not applied yet.
        if let Some(LeaseEvent::Renewed { id, ttl_s }) = event
            && self.deadlines.get(id).is_some()
        {
            self.deadlines.set(id, now + lease::ttl(ttl_s));
        }
    }

    /// Updates the deadlines and caches for a write batch that is in flight from now on.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn proposed(&mut self, write_batch: &WriteBatch, event: Option<LeaseEvent>) {
        let changes_users = write_batch.auth_row().is_some();
        // broken KeepsRevokedPermissions: let changes_users = false;
        if changes_users {
            self.checks.permissions = None;
        }
        if write_batch.changes().is_empty()
            && write_batch.rows.iter().any(|(key, _)| key.starts_with(meta::ALARMS))
        {
            self.checks.alarms = None;
        }
        let changes_guards = write_batch.changes_guards_or_floor();
        // broken KeepsOldGuards: let changes_guards = false;
        if changes_guards {
            self.checks = Checks::default();
            self.clearing.restart();
        }
        let removed = match event {
            Some(LeaseEvent::Revoked(id)) => self.deadlines.remove(id),
            _ => None,
        };
        self.granting += usize::from(is_grant(event));
        self.in_flight.push_back((event, removed));
    }

    /// Raft has rejected the newest proposal.
    pub(crate) fn retract(&mut self) {
        let last = self.in_flight.pop_back().expect("there are enough proposals in flight");
        self.granting -= usize::from(is_grant(last.0));
        if let (Some(LeaseEvent::Revoked(id)), Some(deadline)) = last {
            self.deadlines.set(id, deadline);
            self.not_before = self.last_expiry + REPROPOSE_AFTER;
        }
        self.checks = Checks::default();
    }

    /// The oldest proposal was applied.
    pub(crate) fn applied(&mut self, now: Duration) {
        let (event, _) = self.in_flight.pop_front().expect("this leader proposed the entry");
        self.not_before = Duration::ZERO;
        self.granting -= usize::from(is_grant(event));
        match event {
            Some(LeaseEvent::Granted { id, ttl_s }) => {
                self.deadlines.set(id, now + lease::ttl(ttl_s))
            }
            // The lease has a deadline again if its grant was applied after the revocation was evaluated.
            Some(LeaseEvent::Revoked(id)) => drop(self.deadlines.remove(id)),
            Some(LeaseEvent::AllBegin) => self.lacks_deadlines = true,
            Some(LeaseEvent::Renewed { .. }) => unreachable!("a renewal writes nothing"),
            None => {}
        }
    }

    /// Gives the leases of a former copy their whole TTL, plus the extension. `applied` has no proposals in flight.
    pub(crate) fn add_missing_deadlines(
        &mut self,
        now: Duration,
        applied: &Draft<'_>,
        limits: &Limits,
    ) -> Result<(), Error> {
        if self.lacks_deadlines {
            for (id, row) in lease::all(applied)? {
                self.deadlines.set(id, now + lease::ttl(row.ttl_s) + limits.lease_extension);
            }
            self.lacks_deadlines = false;
        }
        Ok(())
    }

    /// Revokes no lease for a while, or until the next proposal is applied.
    pub(crate) fn pause_expiries(&mut self, now: Duration) {
        self.not_before = now + RECHECK_AFTER;
    }

    /// When the next lease must be revoked.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        if self.lacks_deadlines {
            return Some(Duration::ZERO);
        }
        self.next_expiry()
    }

    pub(crate) fn next_expiry(&self) -> Option<Duration> {
        self.deadlines.first().map(|(deadline, _)| deadline.max(self.not_before))
    }

    /// A lease that must be revoked now.
    pub(crate) fn next_expired(&mut self, now: Duration) -> Option<LeaseId> {
        self.last_expiry = now;
        let (deadline, id) = self.deadlines.first()?;
        (deadline.max(self.not_before) <= now).then_some(id)
    }

    /// An expired lease cannot be revoked now, so the leader tries again later.
    pub(crate) fn postpone(&mut self, now: Duration, id: LeaseId) {
        self.deadlines.set(id, now + RECHECK_AFTER);
    }
}
