//! Takes, keeps and leaves the key of the checking node.
//!
//! The value names its own lease. So a value that a tenant has written or copied is no claim, and the next node replaces it.

use std::time::Duration;

use proto::etcdserverpb as pb;
use proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use super::Task;
use super::connectivity_probe::IndirectProbe;
use crate::records::{from_json, to_json};
use crate::{Error, State, layout, ops};

/// The time after which another node replaces one that has failed.
pub const LEASE_TTL: Duration = Duration::from_secs(5);

const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two writes of the key, and after an error. It bounds the work for a tenant that keeps deleting the key.
const PAUSE: Duration = Duration::from_millis(500);

const VALUE_BYTES_MAX: usize = 4096;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Claim {
    node: String,
    lease: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    indirect_probe: Option<IndirectProbe>,
}

/// What is stored under the key of the checking node.
#[derive(Debug, Default)]
pub(crate) struct Seat {
    pub(super) revision: Option<i64>,
    claim: Option<Claim>,
}

impl Seat {
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn decode(stored: &KeyValue) -> Self {
        let value = &stored.value[..stored.value.len().min(VALUE_BYTES_MAX)];
        let claim: Option<Claim> = from_json(value).ok();
        let lease = ops::lease_of(stored);
        // broken TrustsClaimWithoutLease: let lease = claim.as_ref().map(|claim| claim.lease);
        let claim = claim.filter(|claim| Some(claim.lease) == lease);
        Self { revision: Some(stored.mod_revision), claim }
    }

    pub(super) fn indirect_probe(&self) -> Option<&IndirectProbe> {
        self.claim.as_ref()?.indirect_probe.as_ref()
    }

    pub(super) fn unchanged(&self) -> pb::Compare {
        ops::unchanged(layout::CHECKER.into(), self.revision)
    }
}

/// What a node wants to do with the key.
#[derive(Debug)]
pub(super) enum Wish {
    /// There is nothing to check.
    Leave,
    /// It holds the key with this indirect probe, unless another node holds it.
    Hold(Option<IndirectProbe>),
    /// It takes the key from another node.
    Take,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    id: i64,
    renewed: Duration,
}

/// The lease and the claim of one node. It makes one call at a time.
#[derive(Debug, Default)]
pub(super) struct Leadership {
    node: String,
    lease: Option<Lease>,
    is_calling: bool,
    paused_until: Duration,
    /// The state shows the effect of the last claim from this revision on.
    claim_revision: i64,
    error: Option<Error>,
}

impl Leadership {
    pub(super) fn new(node: String) -> Self {
        Self { node, ..Self::default() }
    }

    pub(super) fn lease(&self) -> Option<i64> {
        self.lease.map(|lease| lease.id)
    }

    pub(super) fn error(&self) -> Option<&Error> {
        self.error.as_ref()
    }

    fn is_named_in(&self, seat: &Seat) -> bool {
        seat.claim.as_ref().is_some_and(|claim| Some(claim.lease) == self.lease())
    }

    /// Whether this node holds the key. A node that is cut off does not see its key expire, so the last renewal must also be recent. Only
    /// the requests of checks depend on that clock.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn holds(&self, now: Duration, seat: &Seat) -> bool {
        let is_fresh = self.lease.is_some_and(|lease| now < lease.renewed + LEASE_TTL);
        // broken ChecksWithoutRenewal: let is_fresh = true;
        is_fresh && self.is_named_in(seat)
    }

    pub(super) fn poll(&mut self, now: Duration, state: &State, wish: Wish) -> Option<Task> {
        if self.is_calling || now < self.paused_until {
            return None;
        }
        let task = self.next_call(now, state, wish);
        self.is_calling = task.is_some();
        task
    }

    fn next_call(&mut self, now: Duration, state: &State, wish: Wish) -> Option<Task> {
        // This also stops the renewals, so a node whose watch is stuck loses the key.
        if state.revision() < self.claim_revision {
            return None;
        }
        let seat = state.seat();
        let indirect_probe = match wish {
            Wish::Take => None,
            Wish::Hold(indirect_probe) if seat.claim.is_none() || self.is_named_in(seat) => {
                indirect_probe
            }
            Wish::Hold(_) | Wish::Leave => {
                self.error = None;
                return self.lease.take().map(|lease| Task::Revoke(lease.id));
            }
        };
        let Some(lease) = self.lease else { return Some(Task::Grant) };
        if now >= lease.renewed + RENEWAL_INTERVAL {
            return Some(Task::Renew(lease.id));
        }
        let claim = Claim { node: self.node.clone(), lease: lease.id, indirect_probe };
        if seat.claim.as_ref() == Some(&claim) {
            self.error = None;
            return None;
        }
        let put = ops::put(layout::CHECKER.into(), to_json(&claim), Some(lease.id));
        Some(Task::Claim(ops::txn(vec![seat.unchanged()], vec![put])))
    }

    fn end_call<T>(&mut self, now: Duration, result: Result<T, Error>) -> Option<T> {
        assert!(self.is_calling, "each result belongs to a task");
        self.is_calling = false;
        if let Err(error) = &result {
            self.error = Some(error.clone());
            self.paused_until = now + PAUSE;
        }
        result.ok()
    }

    pub(super) fn granted(&mut self, now: Duration, result: Result<i64, Error>) {
        self.lease = self.end_call(now, result).map(|id| Lease { id, renewed: now });
    }

    pub(super) fn renewed(&mut self, now: Duration, result: Result<bool, Error>) {
        match self.end_call(now, result) {
            Some(true) => self.lease = self.lease.map(|lease| Lease { renewed: now, ..lease }),
            Some(false) => self.lease = None,
            None => {}
        }
    }

    pub(super) fn revoked(&mut self) {
        self.is_calling = false;
    }

    pub(super) fn claimed(&mut self, now: Duration, result: Result<i64, Error>) {
        self.paused_until = now + PAUSE;
        if let Some(revision) = self.end_call(now, result) {
            self.claim_revision = revision;
        }
    }
}
