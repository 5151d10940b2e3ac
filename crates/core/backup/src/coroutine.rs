//! Lets work with many requests be written as an `async fn`, and still be a deterministic state machine.
//!
//! A [`Coroutine`] has no runtime. It runs only within [`Coroutine::resume`], until it needs an [`Effect`]. Its driver executes that, and
//! resumes it with the result. A coroutine has one effect at a time, and awaits nothing but its [`Io`].

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use keyspace::split::{Answer, Query, RangeId};
use random::Backoff;

use crate::BackupError;
use crate::store::{NAMES_MAX, StoreError, StoreReply, StoreRequest, StoreResult};

/// The pauses after consecutive failures.
pub(crate) const BACKOFF: Backoff =
    Backoff::doubling(Duration::from_millis(200), Duration::from_secs(5));

/// What a coroutine needs from its driver.
#[derive(Debug)]
pub enum Effect {
    /// A request to the store of the coroutine.
    Store(StoreRequest),
    /// A query to any replica of a data range. Only the coroutines of streams need this effect.
    Query(RangeId, Box<Query>),
    /// A pause.
    Sleep(Duration),
}

/// The result of an [`Effect`].
#[derive(Debug)]
pub enum EffectResult {
    /// Of [`Effect::Store`].
    Store(StoreResult),
    /// Of [`Effect::Query`].
    Answer(Result<Answer, keyspace::Error>),
    /// Ends a pause, or begins the coroutine.
    Continue,
}

/// Where a coroutine has stopped.
pub enum CoroutineStep<T> {
    /// It waits for the result of this effect.
    Needs(Effect),
    /// It has ended, and must not be resumed.
    Done(T),
}

/// What a coroutine shares with its driver and its owner.
#[derive(Default)]
struct Mailbox {
    effect: Option<Effect>,
    result: Option<EffectResult>,
    /// Why the last request has failed, if it has.
    failure: Option<String>,
    is_cancelled: bool,
    /// Whether a failed request is no longer retried.
    is_impatient: bool,
}

/// The handle through which a coroutine sends effects to its driver.
#[derive(Clone)]
pub struct Io {
    mailbox: Arc<Mutex<Mailbox>>,
    attempts: u32,
}

/// See the module.
pub struct Coroutine<T> {
    io: Io,
    future: Pin<Box<dyn Future<Output = T> + Send>>,
}

/// Lets the owner of a coroutine observe it. Dropping this value cancels the coroutine.
pub struct Running(Io);

impl<T: 'static> Coroutine<T> {
    /// A coroutine that sends each request up to `attempts` times, with pauses that grow from 200 ms to 5 s.
    pub fn new<F>(attempts: u32, work: impl FnOnce(Io) -> F) -> Self
    where
        F: Future<Output = T> + Send + 'static,
    {
        let io = Io { mailbox: Arc::default(), attempts };
        Self { future: Box::pin(work(io.clone())), io }
    }

    /// Converts its result.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U + Send + 'static) -> Coroutine<U> {
        let Self { io, future } = self;
        Coroutine { io, future: Box::pin(async move { convert(future.await) }) }
    }

    /// The handle for its owner.
    #[must_use]
    pub fn running(&self) -> Running {
        Running(self.io.clone())
    }

    /// Whether the driver should drop the coroutine, because its owner has dropped the `Running` handle.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.io.mailbox().is_cancelled
    }

    /// Disables further retries, so that the next failure ends a request. A driver calls this when its user has waited long enough.
    pub fn stop_retrying(&self) {
        self.io.mailbox().is_impatient = true;
    }

    /// Runs the coroutine until its next effect or its end. This may process a few MiB, so a core thread must not call it.
    ///
    /// # Panics
    /// If the result does not belong to the last effect, or if the coroutine awaits anything but its [`Io`].
    pub fn resume(&mut self, result: EffectResult) -> CoroutineStep<T> {
        self.io.mailbox().result = Some(result);
        match self.future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => CoroutineStep::Done(output),
            Poll::Pending => CoroutineStep::Needs(
                self.io.mailbox().effect.take().expect("a coroutine awaits only its effects"),
            ),
        }
    }

    /// Runs the coroutine to its end, and returns its output. This is for drivers that can block in `execute`.
    pub fn run(mut self, mut execute: impl FnMut(Effect) -> EffectResult) -> T {
        let mut result = EffectResult::Continue;
        loop {
            match self.resume(result) {
                CoroutineStep::Needs(effect) => result = execute(effect),
                CoroutineStep::Done(output) => return output,
            }
        }
    }
}

impl Running {
    /// The error of the last request to the store, while the coroutine is retrying that request.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.0.mailbox().failure.clone()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.mailbox().is_cancelled = true;
    }
}

impl Io {
    fn mailbox(&self) -> MutexGuard<'_, Mailbox> {
        self.mailbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn execute(&self, effect: Effect) -> EffectResult {
        self.mailbox().effect = Some(effect);
        self.mailbox().result = None;
        std::future::poll_fn(|_| self.mailbox().result.take().map_or(Poll::Pending, Poll::Ready))
            .await
    }

    pub(crate) async fn query(
        &self,
        range: RangeId,
        query: Query,
    ) -> Result<Answer, keyspace::Error> {
        let query = Query { is_urgent: true, ..query };
        match self.execute(Effect::Query(range, query.into())).await {
            EffectResult::Answer(answer) => answer,
            _ => unreachable!("a result has the kind of its effect"),
        }
    }

    /// Sends a request, and retries it after temporary failures, up to the limit of attempts. An error names the object `name`.
    async fn request(&self, name: &str, request: StoreRequest) -> Result<StoreReply, BackupError> {
        let mut failures = 0;
        loop {
            let EffectResult::Store(result) = self.execute(Effect::Store(request.clone())).await
            else {
                unreachable!("a result has the kind of its effect")
            };
            failures += 1;
            match result.map_err(|error| BackupError::Object(name.to_owned(), error)) {
                Err(error)
                    if error.is_temporary()
                        && failures < self.attempts
                        && !self.mailbox().is_impatient =>
                {
                    self.mailbox().failure = Some(error.to_string());
                    self.execute(Effect::Sleep(BACKOFF.after_failures(failures))).await;
                }
                result => {
                    self.mailbox().failure = None;
                    return result;
                }
            }
        }
    }

    /// Creates an object. Returns `false`, and changes nothing, if an object with this name already exists.
    pub(crate) async fn create(&self, name: &str, content: Bytes) -> Result<bool, BackupError> {
        match self.request(name, StoreRequest::Create(name.to_owned(), content)).await {
            Err(BackupError::Object(_, StoreError::Exists)) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Reads an object. Returns `None` if it does not exist.
    pub(crate) async fn find(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        match self.request(name, StoreRequest::Get(name.to_owned())).await {
            Ok(StoreReply::Object(content)) => Ok(Some(content)),
            Ok(_) => unreachable!("a reply has the kind of its request"),
            Err(BackupError::Object(_, StoreError::NotFound)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Bytes, BackupError> {
        self.find(name).await?.ok_or_else(|| BackupError::missing(name))
    }

    /// See [`StoreRequest::Peek`].
    pub(crate) async fn peek(&self, name: &str) -> Result<(), BackupError> {
        self.request(name, StoreRequest::Peek(name.to_owned())).await.map(drop)
    }

    async fn names(
        &self,
        directory: &str,
        request: StoreRequest,
    ) -> Result<Vec<String>, BackupError> {
        match self.request(&format!("{directory}/"), request).await? {
            StoreReply::Names(names) => Ok(names),
            _ => unreachable!("a reply has the kind of its request"),
        }
    }

    /// See [`StoreRequest::List`].
    pub(crate) async fn list(
        &self,
        directory: &str,
        after: Option<String>,
    ) -> Result<Vec<String>, BackupError> {
        self.page(directory, after, false).await
    }

    /// Like [`Io::list`], without the objects that are empty.
    pub(crate) async fn list_filled(
        &self,
        directory: &str,
        after: Option<String>,
    ) -> Result<Vec<String>, BackupError> {
        self.page(directory, after, true).await
    }

    async fn page(
        &self,
        directory: &str,
        after: Option<String>,
        skips_empty: bool,
    ) -> Result<Vec<String>, BackupError> {
        let request = StoreRequest::List { directory: directory.to_owned(), after, skips_empty };
        self.names(directory, request).await
    }

    /// Passes the names of all pages to `visit`.
    pub(crate) async fn list_all(
        &self,
        directory: &str,
        after: Option<String>,
        visit: impl FnMut(&str),
    ) -> Result<(), BackupError> {
        self.all_pages(directory, after, false, visit).await
    }

    /// Like [`Io::list_all`], without the objects that are empty.
    pub(crate) async fn list_all_filled(
        &self,
        directory: &str,
        after: Option<String>,
        visit: impl FnMut(&str),
    ) -> Result<(), BackupError> {
        self.all_pages(directory, after, true, visit).await
    }

    async fn all_pages(
        &self,
        directory: &str,
        mut after: Option<String>,
        skips_empty: bool,
        mut visit: impl FnMut(&str),
    ) -> Result<(), BackupError> {
        loop {
            let mut page = self.page(directory, after, skips_empty).await?;
            for name in &page {
                visit(name);
            }
            if page.len() < NAMES_MAX {
                return Ok(());
            }
            after = page.pop();
        }
    }

    /// The last components of the directories in a directory.
    pub(crate) async fn directories(&self, directory: &str) -> Result<Vec<String>, BackupError> {
        let names = self.names(directory, StoreRequest::Directories(directory.to_owned())).await?;
        Ok(names.iter().map(|name| crate::names::last_component(name).to_owned()).collect())
    }

    /// Deletes up to [`NAMES_MAX`] objects.
    pub(crate) async fn delete(&self, names: Vec<String>) -> Result<(), BackupError> {
        let Some(first) = names.first().cloned() else { return Ok(()) };
        self.request(&first, StoreRequest::Delete(names)).await.map(drop)
    }
}
