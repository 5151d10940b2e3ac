//! Admission control: the limits that a call must pass before it runs, and the charges for its work afterwards. The limits cover the memory
//! for the request, the number of streams of the keyspace, and the rate of calls.
//!
//! The limits of a keyspace count only the calls of its *tenant*: its users, or all clients if it has no authentication. Otherwise an
//! unauthenticated client could use the limits up.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::{Code, Error, Need};
use node::{Cost, Handle, Lane};

use crate::attribution::phases::Phase;
use crate::budget::{Reservation, StreamSlot, Tenant, Use};
use crate::call::Call;
use crate::context::Context;
use crate::failure::Failure;
use crate::keyspace::with_name;
use crate::message::REQUEST_LISTS_BYTES_MAX;
use crate::operations;
use crate::protocol::Requests;

/// The longest wait for a rate limit. Clients of etcd usually give up after five seconds.
const RATE_WAIT_MAX: Duration = Duration::from_secs(3);

/// A smaller request is charged to the memory budget, but does not wait for a reservation.
const RESERVED_BYTES_MIN: usize = 16 << 10;

/// The memory of a decoded operation or comparison. A growing list is up to twice as large as its content.
const OPERATION_BYTES: usize = 2 * size_of::<proto::etcdserverpb::RequestOp>();

/// The resources that an admitted call holds until it ends.
#[derive(Default)]
pub(crate) struct Admitted {
    request: Option<Box<Reservation>>,
    stream: Option<StreamSlot>,
    /// Whether the call has passed a rate limit, and so is charged for its work.
    pub(crate) is_charged: bool,
}

impl Context {
    /// Returns whether the caller is a user of the keyspace, or the keyspace has no authentication. If so, the memory budget assigns the
    /// connection to this keyspace, unless the connection is already assigned to another one.
    pub(crate) async fn is_tenant(&self) -> bool {
        if self.is_remote() || matches!(self.call, Call::HealthCheck | Call::HealthWatch) {
            return false;
        }
        let Ok(caller) = self.caller().await else { return false };
        let keyspace = &self.keyspace;
        let is_known = keyspace.permissions.borrow_mut().knows(&keyspace.node.view(), &caller);
        let is_tenant = is_known.unwrap_or(false);
        if is_tenant {
            self.client().account.belongs_to(&keyspace.tenant);
        }
        is_tenant
    }

    /// Counts a stream, or a call that may wait for other clients, against the stream limit of its keyspace. Fails at the limit, or if
    /// the keyspace refuses the certificate.
    pub(crate) async fn open_stream(&self) -> Result<(), Failure> {
        if self.admit_certificate().is_err() {
            Box::pin(self.admit_certificate_after_catching_up()).await?;
        }
        if !self.is_tenant().await || self.client().is_node || self.call.concerns_cluster() {
            let at_source = self.at_source().filter(|call| call.is_of_tenant());
            return at_source.map_or(Ok(()), |call| self.count_stream(call.tenant()));
        }
        self.count_stream(&self.keyspace.tenant)
    }

    fn count_stream(&self, tenant: &Arc<Tenant>) -> Result<(), Failure> {
        let max = self.api.config.keyspace_streams_max;
        let slot = tenant.open_stream(max).ok_or_else(|| {
            self.api.metrics.refused_streams.inc();
            let text = format!(
                "quorate: keyspace {} has {max} streams and waiting calls on this node: close some, or raise \
                 --max-keyspace-streams",
                tenant.name
            );
            Failure { is_without_effect: true, ..Failure::new(Code::ResourceExhausted, text) }
        })?;
        self.admitted.borrow_mut().stream = Some(slot);
        Ok(())
    }

    /// Reads the only request of a call, and returns it, still encoded, once the limits allow the call to run.
    ///
    /// 1. Check that the keyspace accepts the certificate. Authenticate a new connection, so that its memory counts for its own keyspace.
    /// 2. Reserve memory for a large message before receiving it, so that half-received requests stay within the budget.
    /// 3. Raise the reservation if the decoded request needs much more memory than its encoding.
    /// 4. Wait for the rate limit.
    /// 5. If the call may wait without a time limit, replace its reservation by a charge, so that it does not block other requests.
    ///
    /// Decoding is a separate step, so that this function is not compiled again for each type of message.
    pub(crate) async fn admit_request(
        &self,
        messages: &mut impl Requests,
    ) -> Result<Bytes, Failure> {
        if self.admit_certificate().is_err() {
            Box::pin(self.admit_certificate_after_catching_up()).await?;
        }
        let account = &self.client().account;
        if account.tenant().is_none() {
            Box::pin(self.is_tenant()).await;
        }
        self.enter(Phase::Request);
        if let Some(bytes) = messages.next_size().await?.filter(|n| *n >= RESERVED_BYTES_MIN) {
            if self.call.is_for_catalog() {
                Box::pin(self.require_administrator()).await?;
            }
            Box::pin(self.reserve_request(bytes)).await?;
            messages.set_reserved(bytes);
            self.set_receiving(true);
        }
        self.enter(Phase::Request);
        let request = messages.only().await?;
        self.set_receiving(false);
        self.api.metrics.received(self.call, request.len());
        let bytes = request.len() + self.decoded_bytes(&request)?;
        let reserved = self.admitted.borrow().request.as_ref().map_or(0, |all| all.bytes());
        self.charge_request(request.len().saturating_sub(reserved));
        if bytes > reserved + RESERVED_BYTES_MIN {
            Box::pin(self.reserve_decoded(request.len(), bytes)).await?;
        }
        if account.is_closed() {
            return Err(Error::TooManyRequests.into());
        }
        self.record.received(&request);
        if let Some((lane, node)) = self.call.lane().zip(self.rate_limit()) {
            Box::pin(self.wait_for_rate_limit(node, lane, request.len())).await?;
        }
        if self.may_wait() {
            self.stop_reserving();
        }
        Ok(request)
    }

    /// Estimates the additional memory that the decoded request needs. Keys and values do not count, because decoding does not copy them.
    fn decoded_bytes(&self, request: &[u8]) -> Result<usize, Failure> {
        match self.call {
            Call::Txn if request.len() / 2 * OPERATION_BYTES < RESERVED_BYTES_MIN => Ok(0),
            Call::Txn => {
                let count = operations::count(request, self.api.config.operations_max());
                Ok(count.ok_or(Error::TooManyOps)? * OPERATION_BYTES)
            }
            Call::Range | Call::Put | Call::DeleteRange => Ok(0),
            call if call.concerns_cluster() => {
                // The worst case is a list of empty operations: no other item has a shorter encoding, or needs more memory when decoded.
                Ok(request.len() + REQUEST_LISTS_BYTES_MAX.min(request.len() / 2 * OPERATION_BYTES))
            }
            _ => Ok(request.len()),
        }
    }

    async fn reserve_request(&self, bytes: usize) -> Result<(), Failure> {
        let account = &self.client().account;
        let timeout = self.api.config.memory_wait_max;
        self.enter(Phase::Memory);
        let reserved = account.reserve_within(Use::Requests, bytes, timeout).await?;
        self.admitted.borrow_mut().request = Some(Box::new(reserved));
        Ok(())
    }

    /// Fails unless the caller is a cluster administrator. This refuses a large request for the catalog before it takes memory. Small
    /// requests are checked by their handlers instead, so that the audit log contains their arguments.
    async fn require_administrator(&self) -> Result<(), Failure> {
        if self.require(Need::Root).await.is_ok() {
            return Ok(());
        }
        self.audit(|| Some(serde_json::json!({})));
        // This node may not have applied the caller's role yet.
        crate::read_index::linearizable_view(&self.keyspace).await?;
        self.require(Need::Root).await
    }

    /// Raises the reservation of the request to `bytes`. If that needs a wait, the call first releases its reservation, because waiting
    /// while holding one could deadlock. Meanwhile it is charged only for the encoded message.
    async fn reserve_decoded(&self, message_bytes: usize, bytes: usize) -> Result<(), Failure> {
        let grow = |all: &mut Box<Reservation>| all.try_grow(bytes - all.bytes());
        if !self.admitted.borrow_mut().request.as_mut().is_some_and(grow) {
            self.admitted.borrow_mut().request = None;
            self.charge_request(message_bytes);
            self.reserve_request(bytes).await?;
        }
        let reserved = self.admitted.borrow().request.as_ref().map_or(0, |all| all.bytes());
        // A request can be larger than the whole pool.
        self.charge_request(bytes.saturating_sub(reserved));
        Ok(())
    }

    fn set_receiving(&self, is_receiving: bool) {
        if let Some(reservation) = &mut self.admitted.borrow_mut().request {
            reservation.set_in_transit(is_receiving);
        }
    }

    /// Replaces the reservation of a call that may last for ever by a charge, so that other requests do not wait for it.
    fn stop_reserving(&self) {
        let reserved = self.admitted.borrow_mut().request.take();
        if let Some(bytes) = reserved.map(|reserved| reserved.bytes()) {
            self.charge_request(bytes);
        }
    }

    /// Returns the handle of the keyspace if the keyspace has a rate limit that applies to this call.
    pub(crate) fn rate_limit(&self) -> Option<&Handle> {
        let node = &self.keyspace.node;
        let is_limited =
            node.rate().limit().is_some() && !self.client().is_node && !self.is_remote();
        is_limited.then_some(node)
    }

    /// Returns the handle of the keyspace if the work of this call counts against its rate limit.
    pub fn rate_limited(&self) -> Option<&Handle> {
        if self.admitted.borrow().is_charged { self.rate_limit() } else { None }
    }

    /// Counts work of this call against the rate limit. It delays later calls.
    pub(crate) fn charge_rate(&self, cost: impl FnOnce() -> Cost) {
        if let Some(node) = self.rate_limited() {
            node.rate().charge(Lane::Calls, cost());
        }
    }

    /// Waits until the rate limit allows this call.
    async fn wait_for_rate_limit(
        &self,
        node: &Handle,
        lane: Lane,
        bytes: usize,
    ) -> Result<(), Failure> {
        // A login is known to come from a real user only after its password check. So it is not charged in advance, and only waits for the
        // cost of earlier logins.
        let cost = match lane {
            Lane::Logins => Cost::NONE,
            _ if self.is_tenant().await => Cost::CALL + Cost::of_bytes(bytes),
            _ => return Ok(()),
        };
        self.admitted.borrow_mut().is_charged = lane != Lane::Logins;
        if node.rate().try_admit(lane, cost) {
            return Ok(());
        }
        self.count_rate_limited();
        self.within_rate_wait(node.keyspace_name(), node.rate().admit(lane, cost)).await
    }

    /// Waits until this call may begin a large read. A keyspace with a rate limit runs only one at a time, because the cost of a read is
    /// not known in advance. Returns the permit to hold during the read, or `None` if no rate limit applies.
    pub(crate) async fn turn_to_read(&self) -> Result<Option<node::ReadTurn>, Failure> {
        let Some(node) = self.rate_limited() else { return Ok(None) };
        self.enter(Phase::RateLimit);
        let turn = node.rate().turn_to_read().await;
        self.within_rate_wait(node.keyspace_name(), node.rate().without_debt()).await?;
        Ok(Some(turn))
    }

    pub(crate) async fn within_rate_wait(
        &self,
        keyspace: &str,
        admitted: impl Future<Output = ()>,
    ) -> Result<(), Failure> {
        // The call must have time to run before its client gives up.
        let wait =
            self.options.timeout.map_or(RATE_WAIT_MAX, |timeout| RATE_WAIT_MAX.min(timeout / 2));
        self.enter(Phase::RateLimit);
        self.began.set(Instant::now() + wait);
        let admitted = tokio::time::timeout(wait, admitted).await;
        self.began.set(Instant::now());
        self.enter(Phase::Other);
        if admitted.is_err()
            && let Some(counters) = self.record.of_keyspace()
        {
            counters.count_rate_refusal();
        }
        admitted.map_err(|_| with_name(Error::RateLimited, keyspace))
    }

    /// Counts a request that must wait for the rate limit.
    pub(crate) fn count_rate_limited(&self) {
        self.api.metrics.rate_limited_calls.inc();
        if let Some(counters) = self.record.of_keyspace() {
            counters.count_rate_limited();
        }
    }

    /// Waits until the rate limit allows a request on a stream. It never fails, because that would end the whole stream.
    pub(crate) async fn wait_on_stream(&self, lane: Lane, bytes: usize) {
        let cost = Cost::CALL + Cost::of_bytes(bytes);
        if let Some(node) = self.rate_limit()
            && self.is_tenant().await
            && !node.rate().try_admit(lane, cost)
        {
            self.count_rate_limited();
            node.rate().admit(lane, cost).await;
        }
    }
}
