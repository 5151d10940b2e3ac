//! An open keyspace, which Consul's clients call a datacenter: its mirror, and the tasks that work on that.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api::Dispatcher;
use catalog::{Keyspace, KeyspaceId, KeyspaceSettings, Owner};
use discovery::listing::Census;
use discovery::ops::Span;
use discovery::query::Query;
use discovery::reconciliation::Reconciliation;
use discovery::{Consistency, Error, ErrorKind, Host as _, layout};
use node::retry::{self, Backoff};
use node::{Problem, ProblemKind};
use tokio::sync::{Mutex, Notify, Semaphore, watch};
use tokio::time::Instant;

use crate::Consul;
use crate::caller::{Caller, PATIENCE, error_of, no_path};
use crate::datacenters::keyspace_named;
use crate::mirror::Mirror;
use crate::pace::Pace;
use crate::quorum::Quorum;

/// A first mirror begins this many revisions in the past, if it can replay them in time. It then knows the recent deletions, and
/// so gives the same indexes as the other nodes.
const REPLAYED_REVISIONS: i64 = 10_000;
const REPLAY_TIME_MAX: Duration = Duration::from_secs(2);

/// A new mirror waits up to this time for the reconciliation. No node may have had the keyspace open when a heartbeat expired.
const FIRST_RECONCILIATION_MAX: Duration = Duration::from_secs(1);

/// The pause before a mirror is loaded again: after a failure, and after it has exceeded a limit.
const RELOAD_BACKOFF: Backoff = Backoff::constant(Duration::from_millis(250));
const EXHAUSTED_BACKOFF: Backoff = Backoff::constant(Duration::from_secs(10));

/// How often a mirror confirms that it is current. Stale reads report the time since then.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);

/// A shorter trouble, such as an election, is not a problem for the status.
const PROBLEM_AGE_MIN: Duration = Duration::from_secs(3);

/// The size of a read is unknown before, and its values stay in memory while they are encoded. So only this many run at once.
const LARGE_READS_MAX: usize = 2;

/// An answer near a limit is a problem for this time, unless the same query gets a smaller one.
const LARGE_ANSWER_MEMORY: Duration = Duration::from_secs(3600);

const RAISE_LIST_LIMITS: &str = "delete what is not needed, or raise --limit consul.listed_keys_max and consul.answer_bytes_max on all nodes";

/// How an answer compares with the limits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AnswerSize {
    Small,
    /// It needs more than half of a limit.
    Large,
    Refused,
}

struct Report {
    since: Instant,
    text: String,
    remedy: String,
}

pub(crate) struct Datacenter {
    pub(crate) name: String,
    pub(crate) id: KeyspaceId,
    /// Whether the catalog forbids a mirror. The keyspace is opened again when this changes.
    pub(crate) is_paused: bool,
    settings: RefCell<KeyspaceSettings>,
    /// The last mirror that was complete. It may have ended.
    complete: RefCell<Option<Rc<Mirror>>>,
    loading: RefCell<Option<Rc<Mirror>>>,
    /// Why there is no current mirror.
    failure: RefCell<Option<Error>>,
    /// Notified when a mirror is complete or has failed.
    replaced: Notify,
    reports: RefCell<BTreeMap<&'static str, Report>>,
    /// Notified when the mirror has failed to confirm that it is current.
    pub(crate) unconfirmed: Notify,
    pub(crate) quorum: Quorum,
    /// When this node has last seen that the users, the roles or the authentication are new.
    users_changed_at: watch::Sender<Instant>,
    /// The number of blocking queries.
    pub(crate) waiters: Cell<usize>,
    /// The queries on empty lists take turns when a write elsewhere wakes them.
    pub(crate) empty_lists: Mutex<()>,
    /// The last query whose answer was near a limit, and when.
    large_answer: RefCell<Option<(Query, AnswerSize, Instant)>>,
    /// The lease with which this node runs the checks. It outlives the mirror, which ends when the node drains.
    pub(crate) checker_lease: Cell<Option<i64>>,
    /// For reads of many values, until their answers are encoded.
    pub(crate) large_reads: Semaphore,
    /// For the encoding of answers.
    pub(crate) pace: Pace,
    /// Writes take turns after a conflict. Otherwise n writers of one key would need n² attempts.
    pub(crate) contended_writes: Arc<Mutex<()>>,
}

impl Datacenter {
    pub(crate) fn new(keyspace: Keyspace) -> Self {
        Self {
            id: keyspace.id(),
            is_paused: keyspace.mirror_pause().is_some(),
            name: keyspace.name,
            settings: RefCell::new(keyspace.settings),
            complete: RefCell::default(),
            loading: RefCell::default(),
            failure: RefCell::default(),
            replaced: Notify::new(),
            reports: RefCell::default(),
            unconfirmed: Notify::new(),
            quorum: Quorum::default(),
            users_changed_at: watch::Sender::new(Instant::now()),
            waiters: Cell::new(0),
            empty_lists: Mutex::default(),
            large_answer: RefCell::default(),
            checker_lease: Cell::new(None),
            large_reads: Semaphore::new(LARGE_READS_MAX),
            pace: Pace::default(),
            contended_writes: Arc::default(),
        }
    }

    pub(crate) fn settings(&self) -> Ref<'_, KeyspaceSettings> {
        self.settings.borrow()
    }

    pub(crate) fn set_settings(&self, settings: KeyspaceSettings) {
        self.settings.replace(settings);
    }

    /// The last complete mirror, however old it is.
    pub(crate) fn last_known(&self) -> Option<Rc<Mirror>> {
        self.complete.borrow().clone()
    }

    fn mirrors(&self) -> impl Iterator<Item = Rc<Mirror>> {
        self.last_known().into_iter().chain(self.loading.borrow().clone())
    }

    pub(crate) fn bytes(&self) -> usize {
        self.mirrors().map(|mirror| mirror.state().bytes()).sum()
    }

    /// Waits for a mirror that can serve such reads.
    pub(crate) async fn mirror(&self, consistency: Consistency) -> Result<Rc<Mirror>, Error> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let is_usable =
                |one: &Rc<Mirror>| consistency == Consistency::Stale || one.check().is_ok();
            if let Some(mirror) = self.last_known().filter(is_usable) {
                return Ok(mirror);
            }
            let failure = self.failure.borrow().clone();
            let is_lasting = failure.as_ref().is_some_and(|one| one.kind != ErrorKind::Unavailable);
            if is_lasting
                || tokio::time::timeout_at(deadline, self.replaced.notified()).await.is_err()
            {
                let loading =
                    || ErrorKind::Unavailable.because("this node is still loading the services");
                return Err(failure.unwrap_or_else(loading));
            }
        }
    }

    /// Ends the mirrors, and frees their memory.
    pub(crate) fn evict(&self, error: &Error) {
        self.fail(error);
        self.complete.take();
    }

    /// Ends the mirrors. DNS and stale reads continue with the last known one.
    pub(crate) fn fail(&self, error: &Error) {
        for mirror in self.mirrors() {
            if mirror.check().is_ok() || error.kind != ErrorKind::Unavailable {
                mirror.end(error.clone());
            }
        }
        self.loading.take();
        self.failure.replace(Some(error.clone()));
        self.replaced.notify_waiters();
    }

    /// Sets or clears a problem for the status and the log. `problem` is its text and its remedy. The status prefixes the text with the
    /// names of the node and the keyspace.
    pub(crate) fn report(&self, subject: &'static str, problem: Option<(String, String)>) {
        let mut reports = self.reports.borrow_mut();
        let old = reports.remove(subject);
        if let Some((text, remedy)) = problem {
            let since = old.map_or_else(Instant::now, |old| old.since);
            reports.insert(subject, Report { since, text, remedy });
        }
    }

    pub(crate) fn problems(&self, node: &str) -> Vec<Problem> {
        let name = &self.name;
        let reports = self.reports.borrow();
        let lasting =
            reports.iter().filter(|(_, report)| report.since.elapsed() >= PROBLEM_AGE_MIN);
        let problems = lasting.map(|(subject, Report { text, remedy, .. })| {
            let text = format!("node {node}, keyspace {name}: {text}");
            Problem::new(ProblemKind::Discovery, &format!("{node}:{name}:{subject}"), text, remedy)
        });
        problems.collect()
    }

    /// Keeps a mirror, until the task is aborted.
    pub(crate) async fn run(self: Rc<Self>, consul: Rc<Consul>) {
        if self.is_paused {
            self.fail(&no_path(
                "service discovery is paused for this keyspace: see `quorate status`",
            ));
            return std::future::pending().await;
        }
        let read = async || {
            revision(&Dispatcher::of_node(&consul.api, &self.name), Consistency::Linearizable).await
        };
        tokio::select! {
            () = consul.node().watchdog().run_for(Owner::Mirror(self.id.0), self.run_mirrors(&consul)) => {}
            never = self.quorum.follow(consul.node().election_timeout(), read) => match never {},
            never = self.follow_users(&consul) => match never {},
        }
    }

    /// A change of the users is no event of the mirror, so this asks for it.
    async fn follow_users(&self, consul: &Consul) -> Infallible {
        let mut known = None;
        loop {
            if let Ok(status) = Dispatcher::of_node(&consul.api, &self.name).auth_status().await {
                let current = (status.enabled, status.auth_revision);
                if known.replace(current) != Some(current) {
                    self.users_changed_at.send_replace(Instant::now());
                }
            }
            tokio::time::sleep(CONFIRM_INTERVAL).await;
        }
    }

    /// Waits until a permission that was checked at `time` may have ended.
    pub(crate) async fn change_of_users_after(&self, time: Instant) {
        let mut changes = self.users_changed_at.subscribe();
        changes.wait_for(|changed_at| *changed_at > time).await.expect("the sender is in `self`");
    }

    async fn run_mirrors(&self, consul: &Rc<Consul>) {
        // The catalog may have paused the mirror while it waited for the report of an incident.
        if keyspace_named(consul, &self.name).is_ok_and(|now| now.mirror_pause().is_some()) {
            return std::future::pending().await;
        }
        // The history may be compacted, or contain the excess that has ended an earlier mirror. So only one attempt uses it.
        let Err(mut error) = self.run_mirror(consul, REPLAYED_REVISIONS).await;
        if self.last_known().is_none() {
            Err(error) = self.run_mirror(consul, 0).await;
        }
        let mut reload_pauses = retry::pauses(RELOAD_BACKOFF);
        let mut exhausted_pauses = retry::pauses(EXHAUSTED_BACKOFF);
        loop {
            self.fail(&error);
            consul.metrics.mirror_failures.inc();
            let (pauses, remedy) = match error.kind {
                ErrorKind::Exhausted => (
                    &mut exhausted_pauses,
                    "raise the limit, or delete such keys with `quorate del --prefix`",
                ),
                _ => (
                    &mut reload_pauses,
                    "make the keyspace available; DNS has the last known data until then",
                ),
            };
            self.report(
                "mirror",
                Some((format!("cannot load the services: {error}"), remedy.to_owned())),
            );
            tokio::time::sleep(pauses.after_failure()).await;
            Err(error) = self.run_mirror(consul, 0).await;
        }
    }

    async fn run_mirror(&self, consul: &Rc<Consul>, replayed: i64) -> Result<Infallible, Error> {
        let keyspace = Dispatcher::of_node(&consul.api, &self.name);
        let current = revision(&keyspace, Consistency::Stale).await?;
        let mirror = Mirror::new(consul, (current - replayed).max(1));
        self.loading.replace(Some(Rc::clone(&mirror)));
        mirror.load(consul, &keyspace).await?;
        let work = async {
            mirror.catch_up(current, REPLAY_TIME_MAX).await?;
            tokio::select! {
                never = self.run_reconciliation(consul, &mirror) => Ok(never),
                never = self.confirm(consul, &mirror) => Ok(never),
                never = self.run_census(consul, &mirror) => Ok(never),
                never = self.serve(consul, &mirror) => Ok(never),
            }
        };
        tokio::select! {
            failed = mirror.follow(consul, &keyspace) => failed,
            failed = work => failed,
        }
    }

    /// Lets clients see a new mirror, and runs its active checks.
    async fn serve(&self, consul: &Rc<Consul>, mirror: &Rc<Mirror>) -> Infallible {
        let now = consul.node().now();
        let is_tidy =
            |state: &_| Reconciliation::default().next_time(state).is_none_or(|time| time > now);
        let is_ready = |state: &_| is_tidy(state) && mirror.confirmed().is_some();
        let _or_has_no_quorum = mirror.until(FIRST_RECONCILIATION_MAX, is_ready).await;
        if let Some(old) = self.complete.replace(self.loading.take()) {
            old.end(ErrorKind::Unavailable.because("the services were loaded again"));
        }
        self.failure.take();
        self.report("mirror", None);
        self.replaced.notify_waiters();
        crate::checks::run(consul, self, mirror).await
    }

    async fn run_reconciliation(&self, consul: &Rc<Consul>, mirror: &Rc<Mirror>) -> Infallible {
        let mut reconciliation = Reconciliation::default();
        self.report("reconciliation", None);
        loop {
            let Some(time) = reconciliation.next_time(&mirror.state()) else {
                mirror.changed().await;
                continue;
            };
            let host = Caller::of_node(consul, &self.name, mirror);
            if let Some(wait) = time.checked_sub(host.now()) {
                let _or_is_due = tokio::time::timeout(wait, mirror.changed()).await;
                continue;
            }
            let problem = reconciliation.run(&host).await.err().map(|error| {
                consul.metrics.reconciliation_failures.inc();
                let text =
                    format!("cannot expire TTL checks or release the locks of sessions: {error}");
                (text, "let the keyspace accept writes again: see its other problems".to_owned())
            });
            self.report("reconciliation", problem);
            tokio::task::yield_now().await;
        }
    }

    async fn run_census(&self, consul: &Rc<Consul>, mirror: &Rc<Mirror>) -> Infallible {
        let mut census = Census::default();
        loop {
            let Some(time) = census.next_time(&mirror.state()) else {
                mirror.changed().await;
                continue;
            };
            tokio::time::sleep(time.saturating_sub(consul.node().now())).await;
            let host = Caller::of_node(consul, &self.name, mirror);
            let _it_remains_due = census.run(&host).await;
            let problem = census.crowded(&mirror.state()).map(|directory| {
                let text = format!(
                    "the directory {}kv/{} has {} names, which need about {}% of what a client of Consul can list",
                    layout::ROOT,
                    shown(directory.prefix.as_bytes()),
                    directory.names,
                    directory.percent_of(host.limits())
                );
                (text, RAISE_LIST_LIMITS.to_owned())
            });
            self.report("directory", problem);
        }
    }

    /// Records the size of a new answer. Clients repeat their queries, so the status warns before they fail.
    pub(crate) fn record_answer(&self, query: &Query, size: AnswerSize) {
        let mut last = self.large_answer.borrow_mut();
        if size == AnswerSize::Small {
            last.take_if(|(large, ..)| large == query);
        } else {
            *last = Some((query.clone(), size, Instant::now()));
        }
    }

    fn large_answer_problem(&self) -> Option<(String, String)> {
        let last = self.large_answer.borrow();
        let (query, size, _) =
            last.as_ref().filter(|(.., time)| time.elapsed() < LARGE_ANSWER_MEMORY)?;
        let keys = shown(&query.spans().pop()?.key);
        let verdict = match size {
            AnswerSize::Refused => "exceeds a limit, so the node refuses it",
            _ => "needs more than half of a limit",
        };
        let text = format!("a client of Consul reads {keys} in one answer, which {verdict}");
        let end = "The warning ends when this query gets a small answer, or after an hour";
        Some((text, format!("{RAISE_LIST_LIMITS}. {end}")))
    }

    async fn confirm(&self, consul: &Consul, mirror: &Mirror) -> Infallible {
        loop {
            let asked = Instant::now();
            let keyspace = Dispatcher::of_node(&consul.api, &self.name);
            if let Ok(revision) = revision(&keyspace, Consistency::Linearizable).await
                && mirror.catch_up(revision, PATIENCE).await.is_ok()
            {
                mirror.confirm(asked);
            } else {
                self.unconfirmed.notify_waiters();
            }
            self.report("invalid", invalid_keys(mirror));
            self.report("answer", self.large_answer_problem());
            tokio::time::sleep(CONFIRM_INTERVAL).await;
        }
    }
}

async fn revision(keyspace: &Dispatcher, consistency: Consistency) -> Result<i64, Error> {
    let mut request = consistency.range(Span::key(layout::ROOT));
    request.count_only = true;
    let response = keyspace.range(&request).await.map_err(|failure| error_of(&failure))?;
    Ok(response.header.map_or(0, |header| header.revision))
}

/// The start of a key, for a problem.
fn shown(key: &[u8]) -> String {
    key[..key.len().min(200)].escape_ascii().to_string()
}

fn invalid_keys(mirror: &Mirror) -> Option<(String, String)> {
    let state = mirror.state();
    let (key, reason) = state.invalid().first_key_value()?;
    let key = shown(key);
    let text =
        format!("invalid records are ignored ({}), such as {key}: {reason}", state.invalid().len());
    Some((text, "correct or delete these keys, which were written through etcd's API".to_owned()))
}
