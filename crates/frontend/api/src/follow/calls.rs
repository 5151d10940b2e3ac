//! Forwards the calls of clients to the source that their keyspace follows. The messages are not decoded, but they count against the memory
//! budget and the rate limit.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use keyspace::{Code, Error};
use migration::source::{self, CallError, Connection, Credentials, Head, Responses};
use migration::{CallKind, WINDOW_BYTES};
use node::{Cost, Lane, Rate};
use proto::etcdserverpb::{AlarmRequest, AuthenticateRequest, alarm_request::AlarmAction};
use serde_json::json;

use super::gates::SourceGate;
use crate::attribution::phases::Phase;
use crate::budget::{Meter, Tenant};
use crate::call::{Call, CallOptions};
use crate::context::Context;
use crate::failure::Failure;
use crate::message::decode;
use crate::protocol::{OpenStream, ResponseStream};

/// A smaller response needs no reservation.
const RESERVED_BYTES_MIN: usize = 64 << 10;

/// Whether the source serves this method. The others concern this cluster, or read the copy.
pub(crate) fn goes_to_source(call: Call) -> bool {
    !call.concerns_cluster()
        && (!call.is_extension() || call == Call::Timelines)
        && !matches!(call, Call::MoveLeader | Call::HealthCheck | Call::HealthWatch)
}

fn kind_of(call: Call, request: &Bytes) -> Result<CallKind, Failure> {
    use Call::*;
    Ok(match call {
        Put | Txn | DeleteRange | Compact | LeaseGrant | LeaseRevoke | Unlock | Proclaim
        | Resign => CallKind::Write,
        Lock | Campaign => CallKind::Lasting,
        Alarm if decode::<AlarmRequest>(request.clone())?.action() == AlarmAction::Get => {
            CallKind::Read
        }
        _ if call.is_retryable() => CallKind::Read,
        _ => CallKind::Administration,
    })
}

/// A call of a client, on its way through a gate.
pub(crate) struct SourceCall<'a> {
    pub(crate) context: &'a Context,
    pub(crate) gate: &'a SourceGate,
}

impl SourceCall<'_> {
    /// Refuses a call with `quorate-time`. etcd ignores unknown headers, so the source would silently return current data.
    pub(crate) fn check(options: &CallOptions) -> Result<(), Failure> {
        if options.time_ms.is_some() {
            let text =
                "quorate-time: the keyspace follows a source, so only its revisions can be named";
            return Err(Failure::new(Code::FailedPrecondition, text));
        }
        Ok(())
    }

    pub(crate) fn tenant(&self) -> &Arc<Tenant> {
        &self.gate.observer.tenant
    }

    /// Whether the source has already accepted a call of this connection. Only the source can authenticate the client.
    pub(crate) fn is_of_tenant(&self) -> bool {
        self.context.client().account.tenant().is_some_and(|own| Arc::ptr_eq(own, self.tenant()))
    }

    /// Whether a success of this call proves that the client belongs to the tenant. Only some methods prove it, because some versions of
    /// etcd serve the others without authentication.
    fn is_checked(&self) -> bool {
        use Call::{Authenticate, DeleteRange, Put, Range, Txn};
        let call = self.context.call;
        self.is_of_tenant()
            || matches!(call, Authenticate | Range | Put | DeleteRange)
            || (call == Txn && self.token().is_some())
    }

    fn rate(&self) -> &Rate {
        if self.is_checked() {
            &self.tenant().source_rate
        } else {
            &self.tenant().unchecked_source_rate
        }
    }

    /// Passes a call through the gate, within the rate limit. Returns `None` if the local keyspace must serve the call instead.
    ///
    /// The call of a client that is not authenticated yet is charged only after the source has accepted it. So an unauthenticated client
    /// cannot use up the limit.
    async fn pass<T>(
        &self,
        kind: CallKind,
        request: &Bytes,
        send: impl AsyncFn(&Rc<dyn Connection>, Credentials) -> Result<T, CallError>,
    ) -> Result<Option<T>, Failure> {
        let context = self.context;
        let name = &self.tenant().name;
        let rate = self.rate();
        let is_public = context.call == Call::AuthStatus;
        let is_limited = context.call.lane() == Some(Lane::Calls) && !is_public;
        let (before, after) = match (is_limited, self.is_of_tenant()) {
            (false, _) => (Cost::NONE, Cost::NONE),
            (true, true) => (Cost::CALL, Cost::NONE),
            (true, false) => (Cost::NONE, Cost::CALL),
        };
        if is_limited && rate.limit().is_some() && !rate.try_admit(Lane::Calls, before) {
            context.count_rate_limited();
            context.within_rate_wait(name, rate.admit(Lane::Calls, before)).await?;
        }
        context.enter(Phase::OtherNode);
        let outcome = self.gate.pass(kind, self.token(), send).await;
        if outcome.is_ok() && !is_public {
            if self.is_checked() {
                context.client().account.belongs_to(self.tenant());
            }
            rate.charge(Lane::Calls, after + Cost::of_bytes(request.len()));
        }
        outcome.map_err(|error| Failure::of_source(name, error))
    }

    pub(crate) fn token(&self) -> Option<&[u8]> {
        self.context.options.token.as_deref()
    }

    /// Returns the head of the call for the source. It requires a leader: a member of the source without one must refuse the call, because
    /// the client cannot choose another member.
    pub(crate) fn head(&self, credentials: Credentials) -> Head {
        let fencing_tokens = self.context.options.fencing_tokens.clone();
        Head { fencing_tokens, ..Head::new(self.context.call.path(), credentials) }
    }

    async fn begin(
        &self,
        connection: &dyn Connection,
        credentials: Credentials,
        request: &Bytes,
    ) -> Result<Box<dyn Responses>, CallError> {
        let head = self.head(credentials);
        self.gate.check_caller(connection, &head).await?;
        Ok(connection.call(head, request.clone()))
    }

    /// Waits until the client can take a response. The source keeps sending meanwhile, so its flow-control window is charged to the client.
    pub(crate) async fn writable(&self, out: &dyn ResponseStream) {
        let charged = async {
            let _window = self.context.client().account.charge(WINDOW_BYTES as usize);
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = out.writable() => {}
            never = charged => never,
        }
    }

    /// Receives the next response, when there is memory for it.
    pub(crate) async fn receive(
        &self,
        responses: &mut dyn Responses,
    ) -> Result<Option<Bytes>, CallError> {
        let Some(bytes) = responses.next_len().await? else { return Ok(None) };
        self.rate().charge(Lane::Calls, Cost::of_bytes(bytes));
        let mut meter = Meter::default();
        if bytes >= RESERVED_BYTES_MIN {
            let account = &self.context.client().account;
            let _window = account.charge(bytes.min(WINDOW_BYTES as usize));
            let reserved =
                Meter::reserved(account, bytes, self.context.api.config.memory_wait_max).await;
            // The source has already executed the call.
            meter = reserved.map_err(|Failure { code, message, .. }| CallError::Status {
                code,
                message: format!("quorate: no memory for the response of the source ({message})"),
                is_without_effect: false,
            })?;
        }
        Ok(responses.next().await?.map(|response| meter.hold(response)))
    }

    /// Makes a unary call at the source, and returns the response. Returns `None` if the local keyspace must serve the call instead.
    pub(crate) async fn exchange(&self, request: &Bytes) -> Result<Option<Bytes>, Failure> {
        let context = self.context;
        let kind = kind_of(context.call, request)?;
        // Only the source knows the caller.
        if matches!(kind, CallKind::Administration) {
            context.audit(|| Some(json!({ "passed_to_source": true })));
        }
        if context.call == Call::Authenticate {
            context.audit(|| Some(crate::audit::login(None)));
            Box::pin(super::credentials::check_login(context, &self.tenant().name, request))
                .await?;
        }
        let send = async |connection: &Rc<dyn Connection>, credentials| {
            let mut responses = self.begin(&**connection, credentials, request).await?;
            let response = self.receive(&mut *responses).await?.ok_or_else(source::ended)?;
            self.gate.check_response(&response)?;
            responses.next_len().await.map(|_| response)
        };
        let Some(response) = self.pass(kind, request, send).await? else {
            return Ok(None);
        };
        if context.call == Call::Authenticate {
            let name = decode::<AuthenticateRequest>(request.clone())?.name;
            context.audit(|| Some(crate::audit::login(Some(&name))));
        }
        // The source has checked the caller. Return the members of this cluster, because those of the source would lead the client back
        // there.
        if context.call == Call::MemberList {
            let header = source::decode_header(&response)?;
            let own = context.members(decode(request.clone())?).await?;
            return context
                .encode(&proto::etcdserverpb::MemberListResponse { header, ..own })
                .map(Some);
        }
        context.count_sent(response.len());
        Ok(Some(response))
    }

    /// Makes a call with a stream of responses at the source. Returns false if the local keyspace must serve the call instead.
    pub(crate) async fn stream(
        &self,
        request: &Bytes,
        open: OpenStream<'_>,
    ) -> Result<bool, Failure> {
        // `Observe` can be restarted, because it begins with the current leader of the election. Other streams must finish at the source,
        // so the gate treats them like writes.
        let is_observer = self.context.call == Call::Observe;
        let has_sent = Cell::new(false);
        let send = async |connection: &Rc<dyn Connection>, credentials| {
            if has_sent.get() && !is_observer {
                return Err(source::ended());
            }
            let mut responses = self.begin(&**connection, credentials, request).await?;
            let out = open();
            while let Some(response) = self.receive(&mut *responses).await? {
                has_sent.set(true);
                self.context.count_sent(response.len());
                out.put(response, None);
                self.writable(&*out).await;
            }
            Ok(())
        };
        let kind = if is_observer { CallKind::Lasting } else { CallKind::Write };
        match self.pass(kind, request, send).await? {
            None if has_sent.get() && !is_observer => Err(Error::TimeoutDueToConnectionLost.into()),
            passed => Ok(passed.is_some()),
        }
    }
}
