//! Leases, and a task that keeps a lease alive.
//!
//! A client that relies on a lease must stop before the server ends this lease and another client takes over. The
//! server measures the time to live from the moment when it *receives* a renewal. The client cannot observe this
//! moment, but it can use an earlier one: when it *sent* the renewal. [`KeepAlive`] therefore treats the lease as alive
//! until the last acknowledged renewal was sent, plus the time to live. This is safe with any network delay, if both
//! clocks run at the same rate. The client's clock may stand still while its machine is suspended.
//!
//! The task renews the lease after each third of its time to live. If a member does not respond, it uses another one.

use std::time::Duration;

use proto::etcdserverpb as pb;
use proto::method::lease as method;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::error::{Error, Failure, FailureClass, classify};
use crate::grpc::{Requests, Responses};
use crate::pool::{Client, Safety, call_error};

/// The number of renewals within one time to live.
const RENEWALS_PER_TTL: u32 = 3;

impl Client {
    /// Grants a lease of `ttl` seconds. If `id` is `None`, the server chooses the id.
    ///
    /// # Errors
    /// [`Error`]. After [`Error::Unknown`] a lease with an unknown id may exist; it expires without renewals.
    pub async fn grant(&self, ttl: i64, id: Option<i64>) -> crate::Result<pb::LeaseGrantResponse> {
        let request = pb::LeaseGrantRequest { ttl, id: id.unwrap_or(0) };
        self.call(Safety::Write, method::GRANT, &request).await
    }

    /// Ends a lease and deletes all keys that are attached to it.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn revoke(&self, id: i64) -> crate::Result<pb::LeaseRevokeResponse> {
        self.call(Safety::Write, method::REVOKE, &pb::LeaseRevokeRequest { id }).await
    }

    /// Returns the remaining time to live of a lease (-1 if it does not exist) and, if `keys` is set, its keys.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn time_to_live(
        &self,
        id: i64,
        keys: bool,
    ) -> crate::Result<pb::LeaseTimeToLiveResponse> {
        let request = pb::LeaseTimeToLiveRequest { id, keys };
        self.call(Safety::Read, method::TIME_TO_LIVE, &request).await
    }

    /// Lists all leases.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn leases(&self) -> crate::Result<pb::LeaseLeasesResponse> {
        self.call(Safety::Read, method::LEASES, &pb::LeaseLeasesRequest {}).await
    }

    /// Renews a lease once. The time to live in the response is 0 if the lease does not exist.
    ///
    /// # Errors
    /// The errors of a read, because it is harmless to renew a lease twice.
    pub async fn keep_alive_once(&self, id: i64) -> crate::Result<pb::LeaseKeepAliveResponse> {
        let deadline = Instant::now() + self.config().request_timeout;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let failure = match Renewals::open(self, id).await {
                Ok((_, response)) => return Ok(response),
                Err(failure) => failure,
            };
            if matches!(classify(&failure), FailureClass::Final | FailureClass::AmbiguousFinal) {
                return Err(call_error(failure, Safety::Read));
            }
            let wait = self.config().backoff(attempts);
            if attempts >= self.config().attempts_max || Instant::now() + wait >= deadline {
                return Err(Error::Unavailable { attempts, last: failure });
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// Renews a lease once and then starts a task on the current runtime that keeps it alive. The task ends when the
    /// handle is dropped or the lease is lost. Returns `None` if the lease does not exist.
    ///
    /// # Errors
    /// The errors of the first renewal.
    pub async fn keep_alive(&self, id: i64) -> crate::Result<Option<KeepAlive>> {
        let sent = Instant::now();
        let first = self.keep_alive_once(id).await?;
        let Some(alive) = Alive::acknowledged(&first, sent, 1) else {
            return Ok(None);
        };
        let (state, watched) = watch::channel(Ok(alive));
        let state = LeaseState(state);
        let task = tokio::spawn(run(self.clone(), id, alive, state.clone()));
        Ok(Some(KeepAlive { id, state, watched, task }))
    }
}

/// The state of a lease that exists at least until a deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Alive {
    /// The time to live that the server granted with the last renewal.
    pub ttl: Duration,
    /// The lease exists at least until this time.
    pub deadline: Instant,
    /// The number of acknowledged renewals.
    pub renewals: u64,
}

impl Alive {
    fn acknowledged(
        response: &pb::LeaseKeepAliveResponse,
        sent: Instant,
        renewals: u64,
    ) -> Option<Self> {
        let seconds = u64::try_from(response.ttl).ok().filter(|seconds| *seconds > 0)?;
        let ttl = Duration::from_secs(seconds);
        Some(Self { ttl, deadline: sent + ttl, renewals })
    }

    fn renew_at(&self) -> Instant {
        self.deadline - self.ttl + self.ttl / RENEWALS_PER_TTL
    }
}

/// Why a client can no longer rely on a lease, or on the ephemeral key or the lock that has this lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    /// The cluster has reported it: the lease has ended, the key was deleted, or a restore has undone the acquisition.
    #[error("the lease has ended, the key was deleted, or the keyspace was restored")]
    Ended,
    /// The deadline has passed without a renewal, because the cluster was unreachable or this process was paused. Or the
    /// client may no longer read its key.
    #[error("the cluster has not confirmed the lease in time, so it may have expired")]
    Unconfirmed,
}

/// The state that a handle shares with its task. A loss is final, also if a late renewal succeeds.
#[derive(Debug, Clone)]
struct LeaseState(watch::Sender<Result<Alive, Loss>>);

impl LeaseState {
    fn update(&self, new: Result<Alive, Loss>) {
        self.0.send_if_modified(|state| {
            let was_alive = state.is_ok();
            if was_alive {
                *state = new;
            }
            was_alive
        });
    }

    /// Checks the deadline itself, because the task may not have run since a pause of the process.
    fn at(&self, now: Instant) -> Result<Alive, Loss> {
        let alive = (*self.0.borrow())?;
        if now >= alive.deadline {
            self.update(Err(Loss::Unconfirmed));
        }
        *self.0.borrow()
    }
}

/// Keeps a lease alive. If this handle is dropped, the renewals stop and the lease expires.
#[derive(Debug)]
pub struct KeepAlive {
    id: i64,
    state: LeaseState,
    watched: watch::Receiver<Result<Alive, Loss>>,
    task: tokio::task::JoinHandle<()>,
}

impl KeepAlive {
    /// The id of the lease.
    pub fn id(&self) -> i64 {
        self.id
    }

    /// The current state of the lease. All work that relies on the lease must end before the deadline.
    ///
    /// # Errors
    /// If the lease may have ended. This is final.
    pub fn alive(&self) -> Result<Alive, Loss> {
        self.state.at(Instant::now())
    }

    /// Waits for the next renewal.
    ///
    /// # Errors
    /// If the lease may have ended.
    pub async fn renewed(&mut self) -> Result<Alive, Loss> {
        self.alive()?;
        self.watched.changed().await.expect("the handle has a sender");
        self.alive()
    }

    /// Waits until the lease may have ended.
    pub async fn lost(&self) -> Loss {
        let mut watched = self.watched.clone();
        loop {
            match self.alive() {
                Ok(alive) => drop(tokio::time::timeout_at(alive.deadline, watched.changed()).await),
                Err(loss) => return loss,
            }
        }
    }

    /// Reports a loss, and stops the renewals.
    pub(crate) fn give_up(&self, loss: Loss) {
        self.state.update(Err(loss));
        self.task.abort();
    }
}

impl Drop for KeepAlive {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A stream that renews one lease.
struct Renewals {
    requests: Requests<pb::LeaseKeepAliveRequest>,
    responses: Responses<pb::LeaseKeepAliveResponse>,
    limit: Duration,
}

impl Renewals {
    /// Opens a stream and sends the first renewal.
    async fn open(client: &Client, id: i64) -> Result<(Self, pb::LeaseKeepAliveResponse), Failure> {
        let request = pb::LeaseKeepAliveRequest { id };
        let (requests, responses) = client.open_stream(method::KEEP_ALIVE, &request).await?;
        let limit = client.config().read_attempt_timeout;
        let mut this = Self { requests, responses, limit };
        let response = this.receive().await?;
        Ok((this, response))
    }

    async fn renew(&mut self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Failure> {
        if !self.requests.send(&pb::LeaseKeepAliveRequest { id }).await {
            return Err(Failure::Lost("the stream ended".into()));
        }
        self.receive().await
    }

    async fn receive(&mut self) -> Result<pb::LeaseKeepAliveResponse, Failure> {
        tokio::time::timeout(self.limit, self.responses.message())
            .await
            .unwrap_or(Err(Failure::TimedOut))?
            .ok_or_else(|| Failure::Lost("the stream ended".into()))
    }
}

/// Renews the lease until it is lost, and then reports the loss.
async fn run(client: Client, id: i64, first: Alive, state: LeaseState) {
    let mut alive = first;
    let mut stream: Option<Renewals> = None;
    let mut failures = 0;
    tokio::time::sleep_until(alive.renew_at()).await;
    let mut endpoint = client.preferred();
    while state.at(Instant::now()).is_ok() {
        let sent = Instant::now();
        if stream.is_none() {
            endpoint = client.preferred();
        }
        let renewal = async {
            match stream.take() {
                Some(mut open) => open.renew(id).await.map(|response| (open, response)),
                None => Renewals::open(&client, id).await,
            }
        };
        match tokio::time::timeout_at(alive.deadline, renewal).await {
            Err(_) => break,
            Ok(Ok((open, response))) => {
                let Some(renewed) = Alive::acknowledged(&response, sent, alive.renewals + 1) else {
                    return state.update(Err(Loss::Ended));
                };
                (alive, stream, failures) = (renewed, Some(open), 0);
                state.update(Ok(alive));
                tokio::time::sleep_until(alive.renew_at()).await;
            }
            Ok(Err(failure)) => {
                client.stream_failed(&failure).await;
                // A second attempt on a member that hangs could use up the rest of the time to live.
                if client.preferred() == endpoint {
                    client.avoid_failed_endpoint(&failure);
                }
                failures += 1;
                tokio::time::sleep(client.config().backoff(failures)).await;
            }
        }
    }
    state.update(Err(Loss::Unconfirmed));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deadline_counts_from_sending_the_renewal() {
        let sent = Instant::now();
        let response = pb::LeaseKeepAliveResponse { ttl: 9, id: 1, header: None };
        let alive = Alive::acknowledged(&response, sent, 1).unwrap();
        assert_eq!(alive.deadline, sent + Duration::from_secs(9));
        assert_eq!(alive.renew_at(), sent + Duration::from_secs(3));
    }

    #[test]
    fn a_late_renewal_does_not_undo_a_loss() {
        let ttl = Duration::from_secs(9);
        let deadline = Instant::now() + ttl;
        let alive = Alive { ttl, deadline, renewals: 1 };
        let state = LeaseState(watch::Sender::new(Ok(alive)));
        assert_eq!(state.at(deadline - Duration::from_millis(1)), Ok(alive));
        assert_eq!(state.at(deadline), Err(Loss::Unconfirmed));
        state.update(Ok(Alive { deadline: deadline + ttl, ..alive }));
        assert_eq!(state.at(deadline), Err(Loss::Unconfirmed));
    }

    #[test]
    fn a_response_without_time_to_live_means_no_lease() {
        for ttl in [0, -1] {
            let response = pb::LeaseKeepAliveResponse { ttl, id: 1, header: None };
            assert_eq!(Alive::acknowledged(&response, Instant::now(), 1), None);
        }
    }
}
