//! Serves reads, also those that block until their result changes.
//!
//! A change wakes all readers of its topic. The first one encodes the new answer, and the others send the same bytes. Each still asks
//! the keyspace for its permission, because a query may have waited for minutes. So does each reader after a change of the users.
//!
//! An empty list of entries has the index of *all* entries, as in Consul. Spring blocks on its prefixes one after the other, and most of
//! them are empty. It only gets to a changed prefix because that change also ends its wait on the empty ones.

use std::cell::RefCell;
use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::time::Duration;

use api::Client;
use bytes::Bytes;
use catalog::KeyspaceId;
use discovery::query::{Query, QueryKind};
use discovery::wire::ReadOptions;
use discovery::{Consistency, Error, ErrorKind, Host as _, Topic, authorize};
use prometheus_client::metrics::gauge::Gauge;
use quick_cache::unsync::Cache;
use tokio::time::Instant;

use crate::caller::{Caller, error_of};
use crate::datacenter::AnswerSize;
use crate::datacenter::Datacenter;
use crate::encoding::{Size, encode};
use crate::subscriptions::Subscription;

/// A larger answer waits for its memory. Otherwise thousands of readers that wake together would lose their connections.
pub(crate) const UNRESERVED_BYTES_MAX: usize = 64 << 10;

/// The memory of a cached answer and its subscription, without the body and the query.
const ANSWER_BYTES: usize = 640;

/// A wait is up to this fraction longer, so that the queries that one change has woken do not time out together.
const JITTER_FRACTION: u32 = 16;

/// The pause of a stale read whose replica is behind the mirror.
const BEHIND_DELAY: Duration = Duration::from_millis(50);

/// A write wakes the readers of empty lists one after the other, with this pause. So together they cost at most 1,000 answers per second.
const DELAY_PER_EMPTY_LIST: Duration = Duration::from_millis(1);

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

    /// Waits until any entry has changed after `known`, and for the turn of this waiter.
    async fn any_write(&self, entries: Option<&Subscription>, known: i64) {
        let Some(entries) = entries else { return std::future::pending().await };
        entries.change_after(known).await;
        let _turn = self.datacenter.empty_lists.lock().await;
        tokio::time::sleep(DELAY_PER_EMPTY_LIST).await;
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
        Self(RefCell::new(Cache::with_weighter(bytes as u64, AnswerBytes)))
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
            let shared = self.current(caller, client, query).await?;
            let index = shown_index(caller, query, &shared);
            return Ok(Answer { index, ..reserve(caller, client, &shared).await? });
        };
        let jitter = u32::from(RandomState::new().hash_one(()).to_le_bytes()[0]);
        let deadline =
            Instant::now() + options.wait + options.wait / JITTER_FRACTION * jitter / 256;
        let mut has_its_turn = false;
        loop {
            let checked_at = Instant::now();
            let shared = self.current(caller, client, query).await?;
            let Answer { index, revision, .. } = shared.answer;
            let shown = shown_index(caller, query, &shared);
            let is_due = index > known || (has_its_turn && shown > known);
            if is_due || Instant::now() >= deadline || *caller.consul.drain.borrow() {
                let mut answer = Answer { index: shown, ..reserve(caller, client, &shared).await? };
                // A node that has started later may have given the client a higher index for this result. It must not go back.
                if known <= caller.state().revision()
                    && !shared.subscription.has_changed_after(revision)
                {
                    answer.index = shown.max(known);
                }
                return Ok(answer);
            }
            // The query holds neither the body nor the mirror while it waits, because both may be replaced.
            let entries = match is_empty_list(query, &shared.answer) {
                true => Some(caller.mirror().await?.subscribe(Topic::Entries)),
                false => None,
            };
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
                () = waiter.any_write(entries.as_deref(), known) => has_its_turn = true,
                () = tokio::time::sleep_until(deadline) => {}
                () = caller.consul.draining() => {}
                () = waiter.datacenter.change_of_users_after(checked_at) => {}
                // A node that is cut off sees no change. The next read fails, so that the client does not go on believing in its lock.
                () = waiter.datacenter.unconfirmed.notified(), if is_linearizable => {}
                error = waiter.datacenter.quorum.lost(), if is_linearizable => return Err(error),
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
        let permitted_at = authorize(caller, query.spans(), caller.consistency).await?;
        let shared = self.not_before(caller, client, query, permitted_at).await?;
        // The answer may have a value that was written after the check, and after a revocation.
        if shared.answer.revision > permitted_at
            && shared.subscription.has_changed_after(permitted_at)
        {
            authorize(caller, query.spans(), caller.consistency).await?;
        }
        Ok(shared)
    }

    /// Returns an answer that has all changes up to the revision `needed`.
    async fn not_before(
        &self,
        caller: &Caller<'_>,
        client: &Client,
        query: &Query,
        needed: i64,
    ) -> Result<Rc<SharedAnswer>, Error> {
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

fn is_empty_list(query: &Query, answer: &Answer) -> bool {
    answer.body.is_none() && matches!(query.kind, QueryKind::Entries | QueryKind::Keys(_))
}

/// The index that the client gets.
fn shown_index(caller: &Caller<'_>, query: &Query, shared: &SharedAnswer) -> i64 {
    let Answer { index, revision, .. } = shared.answer;
    if !is_empty_list(query, &shared.answer) {
        return index;
    }
    let of_all = caller.state().index(&Topic::Entries);
    // The index must not cover a change of this list that the answer lacks, or the next query would miss it.
    let is_current = !shared.subscription.has_changed_after(revision);
    index.max(if is_current { of_all } else { of_all.min(revision) })
}

async fn new_answer(caller: &Caller<'_>, client: &Client, query: &Query) -> Result<Answer, Error> {
    let _turn = match query.kind {
        QueryKind::Entries | QueryKind::Keys(_) => {
            Some(caller.datacenter()?.large_reads.acquire().await)
        }
        _ => None,
    };
    let built = build_answer(caller, client, query).await;
    let size = match &built {
        Ok((_, size)) => *size,
        Err(error) if error.kind == ErrorKind::TooLarge && query.filter.is_none() => {
            AnswerSize::Refused
        }
        Err(_) => return built.map(|(answer, _)| answer),
    };
    // The read of one entry does not open its keyspace.
    if let Some(datacenter) = caller.consul.datacenters.get(caller.keyspace) {
        datacenter.record_answer(query, size);
    }
    built.map(|(answer, _)| answer)
}

async fn build_answer(
    caller: &Caller<'_>,
    client: &Client,
    query: &Query,
) -> Result<(Answer, AnswerSize), Error> {
    let selection = query.read(caller, caller.consistency).await?;
    let mut answer = Answer { index: selection.index, revision: selection.revision, body: None };
    if selection.is_missing() {
        return Ok((answer, AnswerSize::Small));
    }
    let is_crowded = selection.is_crowded(caller.limits());
    let datacenter = caller.keyspace.to_owned();
    let size = Size {
        data_bytes: selection.data_bytes(),
        filter_time_bytes: selection.filter_time_bytes(),
    };
    let body = encode(caller, client, size, move |out| selection.write(&datacenter, out)).await?;
    let is_large = is_crowded || body.len() > caller.limits().answer_bytes_max / 2;
    answer.body = Some(body);
    Ok((answer, if is_large { AnswerSize::Large } else { AnswerSize::Small }))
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
