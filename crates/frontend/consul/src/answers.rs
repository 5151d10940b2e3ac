//! Serves reads, also those that block until their result changes.
//!
//! A change wakes all readers of its topic. The first one encodes the new answer, and the others send the same bytes. Each still asks
//! the keyspace for its permission, because a query may have waited for minutes.

use std::cell::RefCell;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write};
use std::rc::Rc;
use std::time::Duration;

use api::Client;
use bytes::Bytes;
use catalog::KeyspaceId;
use discovery::query::{Query, QueryKind};
use discovery::wire::ReadOptions;
use discovery::{Consistency, Error, Host as _, authorize};
use prometheus_client::metrics::gauge::Gauge;
use quick_cache::unsync::Cache;
use tokio::time::Instant;

use crate::caller::{Caller, error_of};
use crate::datacenter::Datacenter;
use crate::subscriptions::Subscription;

/// An answer that processes up to `SMALL_WORK_BYTES` is encoded at once. Up to `LARGE_WORK_BYTES`, it takes turns with the other answers of
/// its keyspace. Larger ones are encoded on another thread.
const SMALL_WORK_BYTES: usize = 8 << 10;
const LARGE_WORK_BYTES: usize = 2 << 20;

/// A larger answer waits for its memory. Otherwise thousands of readers that wake together would lose their connections.
pub(crate) const UNRESERVED_BYTES_MAX: usize = 64 << 10;

/// The memory of a cached answer and its subscription, without the body and the query.
const ANSWER_BYTES: usize = 640;

/// A wait is up to this fraction longer, so that the queries that one change has woken do not time out together.
const JITTER_FRACTION: u32 = 16;

/// The pause of a stale read whose replica is behind the mirror.
const BEHIND_DELAY: Duration = Duration::from_millis(50);

/// The result of a read.
#[derive(Clone)]
pub(crate) struct Answer {
    pub(crate) index: i64,
    /// `None` if the subject is missing.
    pub(crate) body: Option<Bytes>,
    /// The revision of the data.
    revision: i64,
}

struct SharedAnswer {
    answer: Answer,
    subscription: Rc<Subscription>,
}

type CacheKey = (KeyspaceId, Query);

#[derive(Clone)]
struct AnswerBytes;

impl quick_cache::Weighter<CacheKey, Rc<SharedAnswer>> for AnswerBytes {
    fn weight(&self, (_, query): &CacheKey, shared: &Rc<SharedAnswer>) -> u64 {
        (ANSWER_BYTES + 3 * query.bytes() + shared.answer.body.as_ref().map_or(0, Bytes::len))
            as u64
    }
}

/// The encoded answers of all keyspaces.
pub(crate) struct Answers(RefCell<Cache<CacheKey, Rc<SharedAnswer>, AnswerBytes>>);

/// Counts a blocking query.
struct Waiter {
    datacenter: Rc<Datacenter>,
    gauge: Gauge,
}

impl Waiter {
    fn new(caller: &Caller<'_>) -> Result<Self, Error> {
        let datacenter = caller.datacenter()?;
        let max = caller.limits().blocking_queries_max;
        if datacenter.waiters.get() >= max {
            return Err(Error::over_limit(
                "the number of blocking queries",
                "blocking_queries_max",
                max,
            )
            .exhausted());
        }
        datacenter.waiters.update(|count| count + 1);
        caller.consul.metrics.blocking_queries.inc();
        Ok(Self {
            datacenter: Rc::clone(datacenter),
            gauge: caller.consul.metrics.blocking_queries.clone(),
        })
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.datacenter.waiters.update(|count| count - 1);
        self.gauge.dec();
    }
}

impl Answers {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(RefCell::new(Cache::with_weighter(
            bytes.div_ceil(8 * ANSWER_BYTES),
            bytes as u64,
            AnswerBytes,
        )))
    }

    /// Serves a read.
    pub(crate) async fn read(
        &self,
        caller: &mut Caller<'_>,
        client: &Client,
        query: &Query,
        options: ReadOptions,
    ) -> Result<Answer, Error> {
        let Some(known) = options.index else {
            // Reading one entry costs no more than asking for the permission.
            if matches!(query.kind, QueryKind::Entry | QueryKind::RawValue) {
                return Box::pin(new_answer(caller, client, query)).await;
            }
            return reserve(caller, client, &self.current(caller, client, query).await?).await;
        };
        let jitter = u32::from(RandomState::new().hash_one(()).to_le_bytes()[0]);
        let deadline =
            Instant::now() + options.wait + options.wait / JITTER_FRACTION * jitter / 256;
        loop {
            let shared = self.current(caller, client, query).await?;
            let Answer { index, revision, .. } = shared.answer;
            if index > known || Instant::now() >= deadline || *caller.consul.drain.borrow() {
                let mut answer = reserve(caller, client, &shared).await?;
                // A node that has started later may have given the client a higher index for this result. It must not go back.
                if known <= caller.state().revision()
                    && !shared.subscription.has_changed_after(revision)
                {
                    answer.index = index.max(known);
                }
                return Ok(answer);
            }
            // The query holds neither the body nor the mirror while it waits, because both may be replaced.
            let waiter = Waiter::new(caller)?;
            let subscription = Rc::clone(&shared.subscription);
            drop(shared);
            caller.forget_mirror();
            let is_linearizable = caller.consistency == Consistency::Linearizable;
            if !is_linearizable && subscription.has_changed_after(revision) {
                tokio::time::sleep(BEHIND_DELAY).await;
            }
            tokio::select! {
                () = subscription.change_after(revision) => {}
                () = tokio::time::sleep_until(deadline) => {}
                () = caller.consul.draining() => {}
                // A node that is cut off sees no change. The next read fails, so that the client does not go on believing in its lock.
                () = waiter.datacenter.unconfirmed.notified(), if is_linearizable => {}
            }
        }
    }

    /// Checks the permission of the caller, and returns an answer that is recent enough for it.
    async fn current(
        &self,
        caller: &Caller<'_>,
        client: &Client,
        query: &Query,
    ) -> Result<Rc<SharedAnswer>, Error> {
        let needed = authorize(caller, query.spans(), caller.consistency).await?;
        caller.catch_up(needed).await?;
        let mirror = caller.mirror().await?;
        let subscription = mirror.subscribe(query.topic());
        let key = (caller.datacenter()?.id, query.clone());
        // A change after the start of the read does not matter. Otherwise each reader of a busy topic would encode its own answer.
        let needed = needed.max(mirror.revision());
        let is_recent = |shared: &&Rc<SharedAnswer>| {
            let revision = shared.answer.revision;
            let is_of_mirror = Rc::ptr_eq(&shared.subscription, &subscription);
            is_of_mirror && (revision >= needed || !subscription.has_changed_after(revision))
        };
        let cached = || self.0.borrow().get(&key).filter(is_recent).cloned();
        if let Some(shared) = cached() {
            return Ok(shared);
        }
        let _turn = subscription.encoding.lock().await;
        if let Some(shared) = cached() {
            return Ok(shared);
        }
        let answer = Box::pin(new_answer(caller, client, query)).await?;
        let shared = Rc::new(SharedAnswer { answer, subscription: Rc::clone(&subscription) });
        self.0.borrow_mut().insert(key, Rc::clone(&shared));
        Ok(shared)
    }
}

async fn new_answer(caller: &Caller<'_>, client: &Client, query: &Query) -> Result<Answer, Error> {
    let _turn = match query.kind {
        QueryKind::Entries => Some(caller.datacenter()?.large_reads.acquire().await),
        _ => None,
    };
    let selection = query.read(caller, caller.consistency).await?;
    let mut answer = Answer { index: selection.index, revision: selection.revision, body: None };
    if !selection.is_missing() {
        let datacenter = caller.keyspace.to_owned();
        let work_bytes = selection.work_bytes();
        answer.body = Some(
            encode(caller, client, work_bytes, move |out| selection.write(&datacenter, out))
                .await?,
        );
    }
    Ok(answer)
}

async fn reserve(
    caller: &Caller<'_>,
    client: &Client,
    shared: &Rc<SharedAnswer>,
) -> Result<Answer, Error> {
    let mut answer = shared.answer.clone();
    if let Some(body) = answer.body.take_if(|body| body.len() > UNRESERVED_BYTES_MAX) {
        // The cache may drop the answer meanwhile, so its readers share the charge for it.
        let _share = client.account.charge(body.len() / Rc::strong_count(shared));
        let reserved = Box::pin(caller.consul.api.reserve_response(&client.account, body)).await;
        answer.body = Some(reserved.map_err(|failure| error_of(&failure))?);
    }
    Ok(answer)
}

/// A buffer that refuses to exceed a size.
struct Bounded {
    bytes: Vec<u8>,
    max: usize,
}

impl Write for Bounded {
    fn write(&mut self, more: &[u8]) -> io::Result<usize> {
        if self.bytes.len() + more.len() > self.max {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.bytes.write(more)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Encodes a body without holding up other keyspaces. `write` processes about `work_bytes`.
pub(crate) async fn encode(
    caller: &Caller<'_>,
    client: &Client,
    work_bytes: usize,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
) -> Result<Bytes, Error> {
    caller.consul.metrics.encoded_answers.inc();
    let max = caller.limits().answer_bytes_max;
    // A buffer that grows would leave all its smaller sizes with the allocator. Values are a third larger in base64.
    let capacity = max.min(work_bytes / 3 * 4);
    let work = move || {
        let mut out = Bounded { bytes: Vec::with_capacity(capacity), max };
        write(&mut out)
            .map_err(|_| Error::over_limit("the size of the answer", "answer_bytes_max", max))?;
        Ok(Bytes::from(out.bytes.into_boxed_slice()))
    };
    if work_bytes <= SMALL_WORK_BYTES {
        work()
    } else if work_bytes <= LARGE_WORK_BYTES {
        caller.datacenter()?.pace.run(work).await
    } else {
        caller
            .consul
            .api
            .run_large(&client.account, work)
            .await
            .map_err(|failure| error_of(&failure))?
    }
}
