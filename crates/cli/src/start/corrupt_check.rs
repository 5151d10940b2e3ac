//! Takes part in corruption checks. [`etcd::Check`] decides about their results.
//!
//! Every member hashes its state when a check begins, and reports the hash. The leader begins a check after an interval,
//! and after a compaction. With `--initial-corrupt-check`, a member also begins one before it serves clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use etcd::{Check, HashReport, Request};
use node::Handle;
use tokio::time::{Instant, sleep};

use super::config::CorruptCheck;
use crate::exit::{Exit, Result};

/// How often a member looks at the result of the last check, and whether the next one is due.
const POLL: Duration = Duration::from_millis(500);
/// After a compaction, the leader waits at least this many times as long as its last hash took.
const PAUSE_FACTOR: u32 = 50;
/// How often a member tries to send its hash, and the pause in between.
const REPORT_ATTEMPTS: u32 = 10;
const REPORT_RETRY: Duration = Duration::from_secs(1);
/// How long the initial check waits for a leader and for other members, in addition to the time for hashing.
const INITIAL_TIMEOUT: Duration = Duration::from_secs(10);
const INITIAL_POLL: Duration = Duration::from_millis(20);

/// The value of [`Checker::took_ms`] while this member computes a hash.
const HASHING: u64 = u64::MAX;

#[derive(Clone)]
pub(super) struct Checker {
    handle: Handle,
    /// How long the last hash took.
    took_ms: Arc<AtomicU64>,
}

impl Checker {
    pub(super) fn new(handle: Handle) -> Self {
        Self { handle, took_ms: Arc::default() }
    }

    /// How long the last hash took; `None` while this member computes one.
    fn took(&self) -> Option<Duration> {
        Some(self.took_ms.load(Ordering::Relaxed))
            .filter(|ms| *ms != HASHING)
            .map(Duration::from_millis)
    }

    /// Reports a hash for each check. Never returns.
    pub(super) async fn report_hashes(self) {
        loop {
            let (view, pacer) = (self.handle.next_check().await, self.handle.pacer());
            let (member_id, began) = (self.handle.member_id(), Instant::now());
            self.took_ms.store(HASHING, Ordering::Relaxed);
            // The process must be able to end without waiting for this thread.
            let (sender, report) = tokio::sync::oneshot::channel();
            let thread = std::thread::Builder::new().name("hash".to_owned()).spawn(move || {
                node::Priority::Lowest.apply();
                pacer.resume();
                let hash = view.hash_pausing(&|| pacer.pause()).map_err(etcd::Error::from);
                let report =
                    |hash| Ok(HashReport { check: Check::of(&view)?.number, member_id, hash });
                let _ = sender.send(hash.and_then(report));
            });
            let report = report.await;
            let took_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(0);
            self.took_ms.store(took_ms, Ordering::Relaxed);
            match report {
                Ok(Ok(report)) => self.send(report).await,
                failed => tracing::error!(?failed, thread = ?thread.err(), "cannot hash the state"),
            }
        }
    }

    async fn send(&self, report: HashReport) {
        for _ in 0..REPORT_ATTEMPTS {
            match self.handle.execute(Request::ReportHash(report)).await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "cannot report the hash of the state"),
            }
            sleep(REPORT_RETRY).await;
        }
    }

    /// Begins checks while this member leads. Never returns.
    pub(super) async fn begin_checks(self, settings: CorruptCheck) {
        let observe = || {
            let view = self.handle.view();
            (Check::of(&view).unwrap_or_default().number, view.compacted())
        };
        let ((mut number, mut compacted), mut began) = (observe(), Instant::now());
        loop {
            sleep(POLL).await;
            let now = observe();
            if now.0 != number {
                ((number, compacted), began) = (now, Instant::now());
            }
            let Some(took) = self.took() else { continue };
            let is_over = |time: Option<Duration>| time.is_some_and(|time| began.elapsed() >= time);
            let pause = settings.after_compaction.map(|pause| pause.max(took * PAUSE_FACTOR));
            let is_due = is_over(settings.interval) || (now.1 > compacted && is_over(pause));
            if is_due && self.handle.status().serving && self.has_peers() {
                if let Err(error) = self.handle.execute(Request::BeginCheck).await {
                    tracing::warn!(%error, "cannot begin a corruption check");
                }
                began = Instant::now();
            }
        }
    }

    fn has_peers(&self) -> bool {
        etcd::members(&self.handle.view()).is_ok_and(|members| members.len() > 1)
    }

    /// Logs the members that differ. Returns when this member is one of them.
    pub(super) async fn until_damaged(self) -> Exit {
        let mut known = Check::default();
        loop {
            let check = Check::of(&self.handle.view()).unwrap_or_default();
            if let Err(exit) = self.refuse_if_damaged(&check) {
                return exit;
            }
            for id in check.damaged.iter().filter(|id| !known.damaged.contains(id)) {
                let (member, hashes) = (self.name(*id), self.hashes(&check));
                tracing::error!(
                    member,
                    hashes,
                    "found data inconsistency: this other member is damaged, and stops. Run `quorate repair` there"
                );
            }
            if check.is_unclear && !known.is_unclear {
                tracing::error!(
                    hashes = self.hashes(&check),
                    "found data inconsistency, and no majority has the same data: the cluster refuses writes. See docs/guides/runbooks.md"
                );
            }
            known = check;
            sleep(POLL).await;
        }
    }

    /// The first step of a start: a damaged member must not serve clients.
    ///
    /// # Errors
    /// If this member is damaged. If `compares` is set, also if its data differs from that of any other member.
    pub(super) async fn before_serving(&self, compares: bool) -> Result<()> {
        let before = Check::of(&self.handle.view()).map_err(Exit::failed)?;
        self.refuse_if_damaged(&before)?;
        if !compares || self.handle.view().revision().0 <= 1 || !self.has_peers() {
            return Ok(());
        }
        // The check must not prevent the start of a whole cluster, so it skips members that do not respond.
        let began = tokio::time::timeout(INITIAL_TIMEOUT, self.handle.execute(Request::BeginCheck));
        if !matches!(began.await, Ok(Ok(_))) {
            tracing::warn!("skipped the initial corruption check, because there is no leader");
            return Ok(());
        }
        let began = Instant::now();
        loop {
            let check = Check::of(&self.handle.view()).map_err(Exit::failed)?;
            self.refuse_if_damaged(&check)?;
            let own = check.hashes.get(&self.handle.member_id());
            let equal = check.hashes.values().filter(|hash| Some(*hash) == own).count();
            if equal > 1 && !check.is_unclear {
                tracing::info!(members = equal, "the data is equal on this member and others");
                return Ok(());
            }
            if self.took().is_some_and(|took| began.elapsed() > INITIAL_TIMEOUT + 2 * took) {
                return self.after_initial_timeout(&check);
            }
            sleep(INITIAL_POLL).await;
        }
    }

    fn after_initial_timeout(&self, check: &Check) -> Result<()> {
        if check.is_unclear {
            return Err(Exit::failed(format!(
                "found data inconsistency with peers, and no majority has the same data. The hashes are {}. See \
                 docs/guides/runbooks.md",
                self.hashes(check)
            )));
        }
        tracing::warn!(
            "skipped the initial corruption check, because no other member has responded"
        );
        Ok(())
    }

    fn refuse_if_damaged(&self, check: &Check) -> Result<()> {
        if !check.damaged.contains(&self.handle.member_id()) {
            return Ok(());
        }
        Err(Exit::damaged(format!(
            "found data inconsistency with peers: the data of this member, {}, differs from that of a majority. \
             Restore it from the others with `quorate repair`",
            self.name(self.handle.member_id())
        )))
    }

    fn name(&self, id: u64) -> String {
        let members = etcd::members(&self.handle.view()).unwrap_or_default();
        let name = members.into_iter().find(|member| member.id == id).unwrap_or_default().name;
        format!("{id:x} ({name})")
    }

    fn hashes(&self, check: &Check) -> String {
        let of_member = |(id, hash): (&u64, &u32)| format!("{}: {hash:08x}", self.name(*id));
        check.hashes.iter().map(of_member).collect::<Vec<_>>().join(", ")
    }
}
