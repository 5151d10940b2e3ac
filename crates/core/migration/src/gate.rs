//! Forwards the calls of clients to the source, until the cutover.
//!
//! A promotion needs no agreement of the gates. A write that the source refuses because of the alarm has had no effect, so its gate holds
//! it until the catalog shows the cutover or the abort. The gate does not use the copy, so it also works while a snapshot replaces the
//! copy.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::Error;
use proto::etcdserverpb::RangeRequest;
use proto::method::{auth, kv};
use proto::quorate::v1::Source;

use crate::link::{AnyResponse, Link};
use crate::record::{Follow, Position, Stage};
use crate::source::{self, CallError, Connection, Credentials, Dialer, Head, UnaryCalls};
use crate::time::{Clock, until};

/// How long a call looks for a member of the source that serves it, and the pause after each round over all members.
const SEARCH_MAX: Duration = Duration::from_secs(4);
const SEARCH_PAUSE: Duration = Duration::from_millis(100);

/// For how long a call waits for the end of a freeze.
const HOLD_MAX: Duration = Duration::from_secs(30);

/// The pause before a call is sent again, if the alarm that has refused it may be a delayed one of an aborted freeze.
const LATE_ALARM_PAUSE: Duration = Duration::from_millis(500);

/// The maximum size of a client's token. A longer header could make the source close the connection, which other clients share.
const TOKEN_BYTES_MAX: usize = 8 << 10;

/// A token that no server has issued.
const NO_TOKEN: &[u8] = b"anonymous";

/// What a node knows about the record of a job.
pub trait Observer: Clock {
    /// Returns a position that was current at some moment during this call, like a linearizable read.
    ///
    /// # Errors
    /// If the catalog has no quorum, or the keyspace was given up.
    async fn confirm(&self) -> Result<Position, CallError>;

    /// Waits until the position in this node's copy of the catalog passes `test`, and returns it. That position may be stale.
    ///
    /// # Errors
    /// If the keyspace was given up.
    async fn wait(&self, test: impl Fn(Position) -> bool) -> Result<Position, CallError>;
}

/// The kind of a call, which decides how a gate forwards and retries it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// It may be retried at any time.
    Read,
    /// It changes keys or leases, so the alarm stops it.
    Write,
    /// It changes users or alarms, which the alarm does not stop.
    Administration,
    /// A stream, or a call that waits in the queue of a lock. It continues in the keyspace after the cutover.
    Lasting,
}

/// Forwards the calls of one thread's clients to one source.
pub struct Gate<O> {
    /// Where the gate learns of the promotion.
    pub observer: O,
    dialer: Arc<dyn Dialer>,
    /// The record of the job when the gate was created. Only its source and its identity are still current.
    record: Follow,
    /// Long-lived calls have their own connection. A member can limit the streams of a connection, and these calls must not use them all
    /// up.
    for_lasting: Link,
    for_others: Link,
    has_refused_no_token: Cell<bool>,
}

impl<O: Observer> Gate<O> {
    /// A gate that begins with the endpoint that `seed` selects. The source must have one.
    pub fn new(observer: O, dialer: Arc<dyn Dialer>, record: Follow, seed: u16) -> Self {
        Self {
            observer,
            dialer,
            record,
            for_lasting: Link::new(seed.into()),
            for_others: Link::new(seed.into()),
            has_refused_no_token: Cell::new(false),
        }
    }

    /// Whether this gate forwards to the source that `record` names.
    pub fn fits(&self, record: &Follow) -> bool {
        self.record.source == record.source && self.record.identity == record.identity
    }

    fn source(&self) -> &Source {
        &self.record.source
    }

    /// Forwards a client's call with this `token` to the source, by calling `send` one or more times. Returns `None` if the cutover has
    /// happened, so that the keyspace itself must serve the call.
    ///
    /// # Errors
    /// The error to return to the client.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub async fn pass<T>(
        &self,
        kind: CallKind,
        token: Option<&[u8]>,
        send: impl AsyncFn(&Rc<dyn Connection>, Credentials) -> Result<T, CallError>,
    ) -> Result<Option<T>, CallError> {
        let deadline = self.observer.now() + HOLD_MAX;
        loop {
            // 1. Confirm the stage first. A frozen source still answers reads, with stale data if the cutover has already happened (M5).
            let before = self.observer.confirm().await?;
            // broken TrustsOldStage: let before = self.observer.wait(|_| true).await?;
            match before.stage() {
                Stage::Copying => return Err(Error::KeyspaceNotReady.into()),
                Stage::Comparing | Stage::Freezing if kind == CallKind::Administration => {
                    let text = "users and alarms cannot change while the keyspace is being promoted: try again afterwards";
                    return Err(Error::Unsafe(text.to_owned()).into());
                }
                Stage::Following | Stage::Comparing | Stage::Freezing => {
                    check_primary(before, kind)?
                }
                Stage::Promoted | Stage::Retiring => return self.served().await.map(|()| None),
            }

            // 2. Send the call. A frozen source never answers some calls, such as the renewal of a lease that it cannot expire, so the
            //    cutover cancels reads and long-lived calls. A write is never cancelled, because it cannot be retried without knowing its
            //    outcome (M6).
            let sent = self.search(kind, token, &send);
            let outcome = match kind {
                CallKind::Write | CallKind::Administration => Some(sent.await),
                CallKind::Read | CallKind::Lasting => until(self.cutover(), sent).await,
            };

            // 3. If this job's alarm has refused the call, wait for the end of the freeze and retry. Any other alarm is an error for the
            //    client. The error does not name the alarm, and the request of an aborted freeze can arrive at any time, without a trace in
            //    the record. So after any freeze, retry until the job has lifted the alarm, or has found that it is not its own.
            match outcome {
                None => {}
                Some(Err(error)) if error.is(&Error::Corrupt) => {
                    let after = self.observer.confirm().await?;
                    let may_be_late = after.frozen_in.is_some() && !after.is_superseded;
                    // broken PassesOnLateAlarm: let may_be_late = false;
                    if before.may_be_frozen || after.frozen_in != before.frozen_in {
                        self.hold(|now| !after.may_be_frozen || has_thawed(after, now)).await?;
                    } else if may_be_late && self.observer.now() < deadline {
                        self.observer.sleep(LATE_ALARM_PAUSE).await;
                    } else {
                        return Err(error);
                    }
                }
                Some(Ok(_)) if kind == CallKind::Administration && self.may_miss_change().await => {
                    return Err(Error::Timeout.into());
                }
                Some(outcome) => return outcome.map(Some),
            }
        }
    }

    /// Waits until this node knows that the cutover is decided.
    ///
    /// # Errors
    /// If the keyspace was given up.
    pub async fn cutover(&self) -> Result<Position, CallError> {
        self.observer.wait(|position| position.stage() >= Stage::Promoted).await
    }

    /// Waits, after the [cutover](Self::cutover), until the keyspace serves calls.
    ///
    /// # Errors
    /// If the keyspace does not serve within 30 s, or was given up.
    pub async fn served(&self) -> Result<(), CallError> {
        self.hold(|position| position.stage() == Stage::Retiring).await
    }

    /// Reports that a call on this connection has failed. If the member is to blame, later calls use another member.
    pub fn failed(&self, connection: &Rc<dyn Connection>, error: &CallError) {
        if error.is_of_member() {
            self.for_lasting.give_up(connection);
            self.for_others.give_up(connection);
        }
    }

    async fn hold(&self, is_over: impl Fn(Position) -> bool) -> Result<(), CallError> {
        let waited = until(self.observer.sleep(HOLD_MAX), self.observer.wait(is_over)).await;
        let stuck =
            || CallError::NotSent("it is frozen, and the promotion makes no progress".to_owned());
        waited.ok_or_else(stuck)?.map(drop)
    }

    /// Whether a change of users that the source has just applied may have come after the job's last comparison, so that the copy may lack
    /// it.
    async fn may_miss_change(&self) -> bool {
        !self.observer.confirm().await.is_ok_and(|position| position.stage() < Stage::Freezing)
    }

    /// Sends a call to the members of the source in turn, until one serves it or a retry is not safe (M6).
    #[cfg_attr(feature = "broken", broken::variants)]
    async fn search<T>(
        &self,
        kind: CallKind,
        token: Option<&[u8]>,
        send: &impl AsyncFn(&Rc<dyn Connection>, Credentials) -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let deadline = self.observer.now() + SEARCH_MAX;
        let token = token.filter(|token| !token.is_empty());
        if token.is_some_and(|token| token.len() > TOKEN_BYTES_MAX) {
            return Err(Error::InvalidAuthToken.into());
        }
        let link = if kind == CallKind::Lasting { &self.for_lasting } else { &self.for_others };
        let mut failures: usize = 0;
        loop {
            let credentials = self.credentials(kind, token);
            assert!(credentials != Credentials::OfNode, "M7: a client never acts as the node");
            let has_no_token = token.is_none() && credentials != Credentials::Anonymous;
            let error = match link.connect(&self.observer, &*self.dialer, &self.record).await {
                Err(error) => error,
                Ok(connection) => match send(&connection, credentials).await {
                    Ok(response) => return Ok(response),
                    Err(error) if has_no_token && error.is(&Error::InvalidAuthToken) => {
                        self.has_refused_no_token.set(true);
                        continue;
                    }
                    Err(error) => {
                        self.failed(&connection, &error);
                        error
                    }
                },
            };
            let is_safe = kind == CallKind::Read || error.is_without_effect();
            // broken RetriesLostWriteAtSource: let is_safe = true;
            if !is_safe || !error.is_of_member() || self.observer.now() >= deadline {
                return Err(error);
            }
            failures += 1;
            if failures.is_multiple_of(self.source().endpoints.len()) {
                self.observer.sleep(SEARCH_PAUSE).await;
            }
        }
    }

    /// Chooses the credentials for a client's call, which must never be those of the node (M7).
    ///
    /// etcd logs a warning for each [anonymous](Credentials::Anonymous) call that comes with a certificate. So frequent calls without a
    /// token get an invalid token instead, as long as the source ignores it. Recent versions do so while authentication is disabled.
    fn credentials(&self, kind: CallKind, token: Option<&[u8]>) -> Credentials {
        let is_frequent = matches!(kind, CallKind::Read | CallKind::Write);
        let has_certificate = !self.source().cert_file.is_empty();
        match token {
            Some(token) => Credentials::Token(Bytes::copy_from_slice(token)),
            None if is_frequent && has_certificate && !self.has_refused_no_token.get() => {
                Credentials::Token(Bytes::from_static(NO_TOKEN))
            }
            None => Credentials::Anonymous,
        }
    }

    /// Checks with a small read that the source accepts the caller, before a call is forwarded with the node's certificate (M7). Old
    /// versions of etcd serve some methods without a user, and rely on TLS alone to keep unauthenticated clients out.
    ///
    /// # Errors
    /// If the source does not accept the caller, or cannot be reached.
    pub async fn check_caller(
        &self,
        connection: &dyn Connection,
        head: &Head,
    ) -> Result<(), CallError> {
        let checks_itself =
            [kv::RANGE, kv::PUT, kv::DELETE_RANGE, kv::TXN, auth::AUTHENTICATE, auth::STATUS];
        if self.source().cert_file.is_empty() || checks_itself.contains(&head.path) {
            return Ok(());
        }
        let read = RangeRequest { serializable: true, ..source::smallest_read() };
        let calls = UnaryCalls::within(source::SMALL_BYTES_MAX);
        match calls.call::<()>(connection, Head { path: kv::RANGE, ..head.clone() }, &read).await {
            Err(error)
                if error.is(&Error::PermissionDenied) || error.is(&Error::AuthOldRevision) =>
            {
                Ok(())
            }
            Err(CallError::Lost(reason)) => Err(CallError::NotSent(reason)),
            outcome => outcome,
        }
    }

    /// Checks a response that begins with a header, before its client receives it.
    ///
    /// # Errors
    /// If it is from another cluster than the source.
    pub fn check_response(&self, response: &Bytes) -> Result<(), CallError> {
        if (AnyResponse { header: source::decode_header(response)? })
            .is_of_other_cluster(&self.record)
        {
            return Err(CallError::Lost("another cluster has answered".to_owned()));
        }
        Ok(())
    }
}

/// Refuses reads while another keyspace may have replaced the source (M10). Writes need no check, because the frozen source refuses them.
#[cfg_attr(feature = "broken", broken::variants)]
fn check_primary(position: Position, kind: CallKind) -> Result<(), CallError> {
    // broken ReadsSupersededSource: return Ok(());
    if position.is_superseded && matches!(kind, CallKind::Read | CallKind::Lasting) {
        let text = "another keyspace may have taken over from it: see `quorate status`";
        return Err(CallError::NotSent(text.to_owned()));
    }
    Ok(())
}

/// Whether the freeze that `frozen` shows has ended, by a cutover or an abort. `now` may be stale, and even older than `frozen`.
fn has_thawed(frozen: Position, now: Position) -> bool {
    now.stage() >= Stage::Promoted
        || now.frozen_in > frozen.frozen_in
        || (now.frozen_in == frozen.frozen_in && !now.may_be_frozen)
}
