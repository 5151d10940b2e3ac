//! Runs a call: passes it to its handler when it is admitted, or forwards it if this node cannot serve it.

use std::cell::OnceCell;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::{Code, Error, Request as EtcdRequest};

use crate::api::Api;
use crate::call::{Call, CallHead, Method, StateCall};
use crate::client::Client;
use crate::context::{Context, ToOpen};
use crate::failure::Failure;
use crate::forward::Attempt;
use crate::handler::{Form, Handler, ServerStream, Unary, UnaryForm};
use crate::message::{decode, decoder_of};
use crate::protocol::{LocalFuture, OpenStream, RequestStream, Requests, Responder};
use crate::service::{requests, watch_route};

/// A call that has begun, and has not read its request yet.
pub struct PendingCall {
    context: Rc<Context>,
    to_open: ToOpen,
    handler: Handler,
}

/// The end of a successful call.
pub struct Reply {
    /// The only response, with its prefix. `None` after a stream.
    pub message: Option<Bytes>,
    /// An upper bound for the staleness of a stale read.
    pub staleness: Option<Duration>,
}

impl PendingCall {
    pub(crate) fn new(
        api: &Rc<Api>,
        client: &Rc<Client>,
        head: CallHead<'_>,
        attempt: Attempt,
        handler: Handler,
    ) -> Self {
        let (context, to_open) = Context::begin(api, client, head, attempt);
        Self { context, to_open, handler }
    }

    /// Runs the call to its end. Dropping the future cancels it.
    ///
    /// # Errors
    /// The failure that the client must receive. Afterwards, [`Client::must_reconnect`] may be true.
    #[expect(
        clippy::manual_async_fn,
        reason = "an `async fn` stores its arguments twice, and futures above 2 KiB are slower to allocate"
    )]
    pub fn run(
        mut self,
        mut requests: impl Requests,
        responder: &impl Responder,
    ) -> impl Future<Output = Result<Reply, Failure>> {
        async move {
            let prepared = match self.to_open {
                Ok(name) => {
                    Rc::get_mut(&mut self.context)
                        .expect("no handler has started")
                        .prepare(name)
                        .await
                }
                Err(failure) => Err(failure),
            };
            let context = &self.context;
            let outcome = match (prepared, self.handler.0) {
                (Err(failure), _) => Err(failure),
                (Ok(()), Form::Unary(form)) if !context.may_wait() => {
                    run_unary(context, form, &mut requests).await.map(Some)
                }
                (Ok(()), form) => Box::pin(run_waiting(context, form, requests, responder)).await,
            };
            let outcome = outcome.map_err(|failure| without_secrets(context.call, failure));
            context.finish(outcome.as_ref().err());
            outcome.map(|message| Reply { message, staleness: context.staleness.get() })
        }
    }
}

/// The error of an administrative call may quote its arguments.
fn without_secrets(call: Call, mut failure: Failure) -> Failure {
    if call.concerns_cluster() {
        failure.message = text::secrets::hide(&failure.message).into_owned().into();
    }
    failure
}

/// etcd sends the errors of locks and elections without a code.
fn of_service(call: Call, failure: Failure) -> Failure {
    match call {
        Call::Lock | Call::Campaign | Call::Observe => Failure { code: Code::Unknown, ..failure },
        _ => failure,
    }
}

/// Runs a call with one request and one response.
async fn run_unary(
    context: &Rc<Context>,
    form: UnaryForm,
    requests: &mut impl Requests,
) -> Result<Bytes, Failure> {
    // Pin the future here. If it were moved into the closure, the future of every call would reserve space for two copies of it.
    let mut call =
        pin!(async { dispatch(context, form, context.admit_request(requests).await?).await });
    let mut has_waited = false;
    let running = std::future::poll_fn(|task| {
        if std::mem::replace(&mut has_waited, true) {
            context.record.phases.mark(Instant::now());
        }
        let _blame = (!context.is_remote()).then(|| context.keyspace.node.blame());
        call.as_mut().poll(task)
    });
    match context.options.timeout {
        None => running.await,
        Some(timeout) => tokio::time::timeout(timeout, running)
            .await
            .unwrap_or_else(|_| Err(Failure::deadline_exceeded())),
    }
}

/// Runs a stream, or a call that may wait for other clients, until it ends, loses its permission, or its connection is interrupted.
async fn run_waiting(
    context: &Rc<Context>,
    form: Form,
    mut requests: impl Requests,
    responder: &impl Responder,
) -> Result<Option<Bytes>, Failure> {
    Box::pin(context.open_stream()).await?;
    Box::pin(context.begin_permit()).await;
    let out = OnceCell::new();
    let open = || Rc::clone(out.get_or_init(|| responder.open()));
    let mut stop = pin!(responder.interrupted());
    // Without the boxes, each idle watch would need as much memory as the other kinds of calls.
    let running: LocalFuture<'_, _> = match form {
        Form::Watch => return Err(watch(context, Box::new(requests), &open, stop).await),
        Form::Unary(form) => {
            Box::pin(async move { run_unary(context, form, &mut requests).await.map(Some) })
        }
        Form::ServerStream(handler) => {
            let open = &open;
            Box::pin(async move {
                let message = Box::pin(context.admit_request(&mut requests)).await?;
                server_stream(context, handler, message, open).await.map(|()| None)
            })
        }
        Form::BothStream(handler) => {
            let running = handler(context, Box::new(requests), &open);
            Box::pin(async { running.await.map(|()| None) })
        }
    };
    let revoked = Box::pin(async {
        let refusal = context.revoked().await;
        // Such a call notices that itself, and first leaves its queue.
        if context.is_enqueued.get() { std::future::pending().await } else { refusal }
    });
    tokio::select! {
        biased;
        refusal = revoked => Err(of_service(context.call, refusal).after_other_steps()),
        outcome = running => outcome,
        () = &mut stop => Err(context.stopped()),
    }
}

async fn dispatch(
    context: &Rc<Context>,
    form: UnaryForm,
    message: Bytes,
) -> Result<Bytes, Failure> {
    context.call.refuse_unknown(&message)?;
    if context.is_remote() {
        let is_read = context.call == Call::Range;
        if is_read && context.keyspace.node.status().is_learner && !context.client().is_node {
            requests::route(context, &EtcdRequest::Range(decode(message.clone())?))?;
        }
        return Box::pin(context.forward_unary(message)).await;
    }
    match form {
        UnaryForm::State(call) => state_request(context, message, call).await,
        UnaryForm::Function(handler) => unary(context, handler, message).await,
    }
}

/// Runs a call whose message is a request to the state machine.
async fn state_request(
    context: &Rc<Context>,
    message: Bytes,
    call: StateCall,
) -> Result<Bytes, Failure> {
    loop {
        let request = decoder_of(call)(message.clone())?;
        let needs_leader = || {
            let is_local =
                request.route() == keyspace::Route::Here || context.options.staleness_max.is_some();
            context.options.require_leader || !is_local
        };
        if context.should_try_others() && needs_leader() {
            return Box::pin(context.forward_unary(message)).await;
        }
        let failure = match requests::execute_encoded(context, request).await {
            Ok(bytes) => {
                context.count_response(bytes.len());
                return Ok(bytes);
            }
            Err(failure) => failure,
        };
        if context.may_forward(&failure) {
            // The replica has moved meanwhile.
            return Box::pin(context.forward_unary(message)).await;
        }
        if !context.pause_before_retry(&failure).await {
            return Err(failure);
        }
    }
}

/// Runs a call that has a handler of its own. If the local replica moves away meanwhile, the call is retried on another node when that is
/// safe.
///
/// The future is boxed, so that it does not enlarge the future of every call.
fn unary(
    context: &Rc<Context>,
    handler: Unary,
    message: Bytes,
) -> LocalFuture<'_, Result<Bytes, Failure>> {
    Box::pin(async move {
        let failure = match handler(context, message.clone()).await {
            Err(failure) => failure,
            response => return response,
        };
        let is_service = matches!(context.call.method(), Method::Service(_));
        let may_repeat = (is_service && !context.is_enqueued.get())
            || context.call.is_retryable()
            || context.is_resumable.get();
        let outcome = if !failure.is_no_replica() || !may_repeat {
            Err(failure)
        } else if context.may_forward(&failure) {
            Box::pin(context.forward_unary(message)).await
        } else {
            // The node that has forwarded the call tries another one.
            return Err(failure);
        };
        outcome.map_err(|failure| {
            if may_have_had_effect(context, &failure) {
                failure.after_other_steps()
            } else {
                failure
            }
        })
    })
}

/// Whether a handler may have changed something before the step that has failed.
fn may_have_had_effect(context: &Context, failure: &Failure) -> bool {
    match context.call.method() {
        Method::State(_) | Method::Service(_) => context.is_enqueued.get(),
        // Without an effect, this failure would make the forwarding node repeat the call.
        Method::Admin(_) if failure.is_no_replica() => true,
        Method::Admin(_) => {
            let has_one_change =
                matches!(context.call, Call::KeyspaceCompact | Call::KeyspaceResetRoot);
            // A password is hashed before the first change.
            !has_one_change && !failure.is(Error::PasswordTooLong)
        }
    }
}

fn watch<'a>(
    context: &'a Rc<Context>,
    messages: Box<dyn RequestStream>,
    open: OpenStream<'a>,
    stop: watch_route::Stop<'a>,
) -> LocalFuture<'a, Failure> {
    Box::pin(watch_route::run(context, open, messages, stop))
}

fn server_stream<'a>(
    context: &'a Rc<Context>,
    handler: ServerStream,
    message: Bytes,
    open: OpenStream<'a>,
) -> LocalFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        context.call.refuse_unknown(&message)?;
        if !context.is_remote() {
            // If the replica moves away, another node restarts the call. A handler that streams a list or a snapshot clears this flag
            // before its first response, because a restart would send data twice.
            context.is_resumable.set(context.call.is_retryable());
            match handler(context, message.clone(), open).await {
                Err(failure) if context.is_resumable.get() && context.may_forward(&failure) => {}
                outcome => return outcome,
            }
        }
        Box::pin(context.forward_stream(message, open)).await
    })
}
