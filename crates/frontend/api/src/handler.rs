//! The forms that the handler of a method can have.
//!
//! The compiler builds an `async fn` again in each crate that awaits it. So a handler returns a [`LocalFuture`], and only its own
//! crate builds it. Requests to the state machine, such as puts and gets, need no box.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::call::{AdminCall, Kind, StateCall};
use crate::context::Context;
use crate::failure::Failure;
use crate::message::decode;
use crate::protocol::{LocalFuture, OpenStream, RequestStream, ResponseStream};

/// Provides the handlers of administrative methods. The crate `admin` implements this trait, so this crate does not depend on `admin`.
pub trait Administration: Send + Sync {
    /// The handler for one call. It must have the [kind](crate::Call::kind) of its method, and must check the caller itself.
    fn handler(self: Arc<Self>, call: AdminCall) -> Handler;
}

type Outcome<'a, T> = LocalFuture<'a, Result<T, Failure>>;
pub(crate) type Unary = Box<dyn for<'a> FnOnce(&'a Rc<Context>, Bytes) -> Outcome<'a, Bytes>>;
pub(crate) type ServerStream =
    Box<dyn for<'a> FnOnce(&'a Rc<Context>, Bytes, OpenStream<'a>) -> Outcome<'a, ()>>;
type BothStream = Box<
    dyn for<'a> FnOnce(&'a Rc<Context>, Box<dyn RequestStream>, OpenStream<'a>) -> Outcome<'a, ()>,
>;

/// The code that serves one call, after the call has passed the limits of its keyspace.
pub struct Handler(pub(crate) Form);

pub(crate) enum Form {
    Unary(UnaryForm),
    ServerStream(ServerStream),
    BothStream(BothStream),
    /// A watch stream has its own form, because it handles the shutdown of its node itself.
    Watch,
}

pub(crate) enum UnaryForm {
    State(StateCall),
    Function(Unary),
}

impl Handler {
    /// A handler with one request and one response. A call that waits for other clients fails when its keyspace is deleted or moves away.
    pub fn unary<Q, A, F>(run: impl FnOnce(Rc<Context>, Q) -> F + 'static) -> Self
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Future<Output = Result<A, Failure>> + 'static,
    {
        let function: Unary = Box::new(|context, message| {
            Box::pin(async move {
                let running = run(Rc::clone(context), decode(message)?);
                let response = tokio::select! {
                    biased;
                    response = running => response?,
                    failure = interrupted_wait(context) => return Err(failure),
                };
                context.encode(&response)
            })
        });
        Self(Form::Unary(UnaryForm::Function(function)))
    }

    /// A handler with one request and a stream of responses. It runs until it returns, its client disconnects, its keyspace ends, or
    /// the leader that the client requires has been missing for too long.
    pub fn server_stream<Q, F>(
        run: impl FnOnce(Rc<Context>, Rc<dyn ResponseStream>, Q) -> F + 'static,
    ) -> Self
    where
        Q: Message + Default + 'static,
        F: Future<Output = Result<(), Failure>> + 'static,
    {
        Self::checked_server_stream(|_| Ok(()), run)
    }

    /// Like [`Self::server_stream`], but `check` can refuse the request before the stream begins.
    pub(crate) fn checked_server_stream<Q, F>(
        check: impl FnOnce(&Q) -> Result<(), keyspace::Error> + 'static,
        run: impl FnOnce(Rc<Context>, Rc<dyn ResponseStream>, Q) -> F + 'static,
    ) -> Self
    where
        Q: Message + Default + 'static,
        F: Future<Output = Result<(), Failure>> + 'static,
    {
        Self(Form::ServerStream(Box::new(|context, message, open| {
            Box::pin(async move {
                let request = decode(message)?;
                check(&request)?;
                until_interrupted(context, Box::pin(run(Rc::clone(context), open(), request))).await
            })
        })))
    }

    /// A handler with a stream in each direction. It ends like a [`Self::server_stream`].
    pub fn both_stream<F>(
        run: impl FnOnce(Rc<Context>, Rc<dyn ResponseStream>, Box<dyn RequestStream>) -> F + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), Failure>> + 'static,
    {
        Self(Form::BothStream(Box::new(|context, requests, open| {
            Box::pin(until_interrupted(
                context,
                Box::pin(run(Rc::clone(context), open(), requests)),
            ))
        })))
    }

    /// Which sides send a stream.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self.0 {
            Form::Unary(_) => Kind::Unary,
            Form::ServerStream(_) => Kind::ServerStream,
            Form::BothStream(_) | Form::Watch => Kind::BothStream,
        }
    }
}

/// Returns when the keyspace of a call that may wait for other clients is deleted or moves away. Never returns for other calls.
async fn interrupted_wait(context: &Context) -> Failure {
    if !context.may_wait() {
        return std::future::pending().await;
    }
    let failure = context.keyspace.interrupted(false).await;
    context.is_handed_over.set(failure.is_no_replica() && context.is_resumable.get());
    failure
}

async fn until_interrupted(context: &Context, running: Outcome<'_, ()>) -> Result<(), Failure> {
    tokio::select! {
        biased;
        outcome = running => outcome,
        failure = context.keyspace.interrupted(context.options.require_leader) => Err(failure),
    }
}
