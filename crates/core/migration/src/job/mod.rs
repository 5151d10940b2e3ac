//! The job that keeps a copy up to date, and promotes it.
//!
//! The job is a series of *sessions*. Each has its own epoch, and one connection to one member of the source. Any failure ends the
//! session, and the next one finds out from the record and the copy what is left to do. So a lost response, a new leader and the death
//! of the node all take the same path.
//!
//! | module | subject |
//! |---|---|
//! | `session` | the beginning of a session: alarms and snapshots |
//! | `replayer`, `revisions`, `turn` | the events of the watch |
//! | `follower` | what is not in the watch; the promotion |
//! | `leases`, `accounts`, `compare` | the comparisons of both sides |
//! | `retirement` | the source after the cutover |
//! | `member` | typed calls to the source |
//! | `stop` | why a session ends |
//! | `probe` | the check of a source before a job begins |

mod accounts;
mod compare;
mod follower;
mod leases;
mod member;
mod probe;
mod replayer;
mod retirement;
mod revisions;
mod session;
mod stop;
mod turn;

use std::cell::Cell;
use std::time::Duration;

use keyspace::Error;
use keyspace::replay::{Accounts, Replay};
use keyspace::timelines::Fork;
use mvcc::View;
use random::Backoff;

pub use self::probe::{Probed, probe};
#[cfg(feature = "fuzzing")]
pub(crate) use self::revisions::Revisions;
use self::session::Session;
pub use self::stop::{Divergence, Refusal, Setback, Staleness, Stop};
use crate::record::{Action, Change, Follow, Stage};
use crate::source::{ArrivalLimit, Dialer};
use crate::time::{Clock, until};

/// The pause after a failed session. It triples with each further one.
const BACKOFF: Backoff = Backoff::growing(Duration::from_millis(50), Duration::from_secs(3), 300);

/// What a session passes on to later sessions on the same node. It is not replicated, so another node must find it out again.
#[derive(Default)]
struct Findings {
    needs_snapshot: Cell<bool>,
    needs_fragments: Cell<bool>,
    /// The revisions of the copy and of the source at their last contact.
    revision: Cell<i64>,
    source_revision: Cell<i64>,
}

/// The node that runs a job.
pub trait Host: Clock {
    /// See [`Replica`].
    type Replica: Replica;
    /// See [`Download`].
    type Download: Download;

    /// The id of this node.
    fn node(&self) -> u64;

    /// The id of its cluster.
    fn cluster_id(&self) -> u64;

    /// The number of leases that a keyspace may have.
    fn leases_max(&self) -> usize;

    /// A fork for a forced promotion, with the time of this node.
    fn fork(&self) -> Fork;

    /// Connects to the source.
    fn dialer(&self) -> &dyn Dialer;

    /// The number of jobs that follow a source on this node.
    fn jobs(&self) -> usize;

    /// The memory limit that these jobs share for large responses to unary calls.
    fn arrivals(&self) -> ArrivalLimit;

    /// Waits until the record in this node's catalog passes `test`, and returns the record. Once the job has ended, this waits forever.
    async fn record(&self, test: impl Fn(&Follow) -> bool) -> Follow;

    /// Lets the catalog [apply](Follow::apply) a change, and returns the epoch after it.
    ///
    /// # Errors
    /// The errors with which the record refuses the change. After any other error, the change may or may not have been applied.
    async fn change(&self, change: Change) -> Result<u64, Error>;

    /// Returns this node's replica of the copy, or `None` if no snapshot was ever loaded. Waits while a snapshot is being loaded.
    ///
    /// # Errors
    /// If this node has no replica.
    async fn replica(&self) -> Result<Option<Self::Replica>, Error>;

    /// Waits until this node may receive another snapshot.
    ///
    /// # Errors
    /// If it cannot create a file.
    async fn begin_download(&self) -> Result<Self::Download, Stop>;
}

/// A replica of the copy.
pub trait Replica {
    /// A permit to hold a large batch of events in memory. Dropping it releases it.
    type Turn;

    /// Waits for a permit. Only a few jobs of a node can hold one at the same time.
    async fn turn(&self) -> Self::Turn;

    /// Waits until the rate limit of the keyspace permits more writes. The revisions that earlier sessions have replayed count too.
    async fn pace(&self);

    /// Returns the state of the replica, which includes all requests that have returned.
    fn view(&self) -> View;

    /// Executes a request. Concurrent ones usually keep the order in which they were first polled.
    ///
    /// # Errors
    /// Those of the request, and of consensus.
    async fn replay(&self, request: Replay) -> Result<(), Error>;
}

/// A snapshot of the source, in a temporary file.
pub trait Download {
    /// Appends a chunk. `remaining_bytes` is the size of the rest of the snapshot.
    ///
    /// # Errors
    /// If the disk has no free space for the whole snapshot.
    fn append(&mut self, chunk: &[u8], remaining_bytes: u64) -> Result<(), Stop>;

    /// Reads the users and roles.
    ///
    /// # Errors
    /// If the snapshot is invalid.
    async fn accounts(self) -> Result<Accounts, Stop>;

    /// Replaces the copy, unless the session with this epoch has ended. The old copy remains until the snapshot is verified.
    ///
    /// # Errors
    /// If the snapshot is invalid, or its load fails.
    async fn load(self, epoch: u64) -> Result<(), Stop>;
}

/// Runs the job. The host drops this future when the catalog no longer assigns the job to its node.
pub async fn run(host: &impl Host) -> std::convert::Infallible {
    let mut pause = BACKOFF.first();
    let findings = &Findings::default();
    loop {
        let began = host.now();
        // Do not pause after a successful session. After a snapshot was loaded, the source could compact past the new copy meanwhile.
        if run_session(host, findings).await {
            continue;
        }
        if host.now() >= began + 2 * BACKOFF.max() {
            pause = BACKOFF.first();
        }
        // Shorten the pause if clients are waiting: while the source may be frozen, and between the cutover and the start of serving.
        let is_urgent =
            |record: &Follow| record.position.may_be_frozen || record.stage() == Stage::Promoted;
        host.sleep(pause / 8).await;
        until(host.record(is_urgent), host.sleep(pause)).await;
        pause = BACKOFF.after(pause);
    }
}

/// Claims an epoch, runs its session, and reports a failure. Returns whether the session has succeeded.
async fn run_session(host: &impl Host, findings: &Findings) -> bool {
    let claim = Change { node: host.node(), ..Action::Claim.into() };
    let Ok(epoch) = host.change(claim).await else { return false };
    let record = host.record(|record| record.epoch >= epoch).await;
    let session = Session { host, epoch, record, findings };
    let deposed = host.record(|record| record.epoch != epoch);
    let stop = match until(deposed, Box::pin(session.run())).await {
        None => return false,
        Some(Ok(())) => return true,
        Some(Err(stop)) => stop,
    };
    if let Stop::Outdated(_) = stop {
        findings.needs_snapshot.set(true);
    }
    let action = match stop {
        Stop::Failed(_) | Stop::Outdated(_) => Action::Retry,
        Stop::Refused(_) => Action::GiveUp,
        Stop::Replaced(_) => Action::Halt,
    };
    let report = Change {
        text: stop.to_string(),
        revision: findings.revision.take(),
        source_revision: findings.source_revision.take(),
        ..action.into()
    };
    let _next_claim_also_aborts = session.change(report).await;
    false
}
