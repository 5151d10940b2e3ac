//! Jobs: operations that take longer than a request may.
//!
//! A job is a record. The leader of the catalog regularly lets each running job take its next step, which depends only on the
//! records and the [`Facts`](crate::Facts). So a job survives the end of any process, and any node can show or cancel it.

pub(crate) mod follow;
mod load;
mod recovery;
mod refill;
mod replacement;
pub(crate) mod separation;

use keyspace::{Error, Response, Transaction};
use migration::Stage;
use prost::Message;

pub use follow::FollowJob;
pub(crate) use load::check_source;
pub use load::{ImportQuota, Load, LoadedState, OverQuota};
pub use recovery::Recovery;
pub(crate) use recovery::{notice_forced_removals, ranges_may_move};
pub(crate) use refill::begin as begin_refill;
pub use replacement::Replacement;
pub use separation::Separation;

use crate::change::Editor;
use crate::read::{count, records, store};
use crate::{Catalog as _, IncidentRecord, KeyspaceId, RangeDescriptor, events, keys, keyspaces};

/// The record of a job.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Job {
    /// Its id. Later jobs have higher ones.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Whether it has ended, and how.
    #[prost(enumeration = "JobState", tag = "2")]
    pub state: i32,
    /// The name of its keyspace, if it has one.
    #[prost(string, tag = "3")]
    pub keyspace: String,
    /// What it does or waits for. After a failure, the text of the error.
    #[prost(string, tag = "4")]
    pub status: String,
    /// How much of the current step is done: bytes for a load, and ranges for a recovery.
    #[prost(uint64, tag = "5")]
    pub done: u64,
    /// An estimate of the whole amount, or 0 if there is none.
    #[prost(uint64, tag = "6")]
    pub total: u64,
    /// When it has begun, in seconds since 1970.
    #[prost(uint64, tag = "7")]
    pub began_s: u64,
    /// When it has ended, or 0.
    #[prost(uint64, tag = "8")]
    pub ended_s: u64,
    /// `None` if a later version has written the record.
    #[prost(oneof = "Work", tags = "9, 10, 11, 12, 13, 14")]
    pub work: Option<Work>,
    /// Its incidents.
    #[prost(message, optional, boxed, tag = "15")]
    pub incidents: Option<Box<IncidentRecord>>,
}

/// Whether a job has ended, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum JobState {
    /// It works or waits.
    Running = 0,
    /// It has reached its goal.
    Done = 1,
    /// It has given up, and has removed what it had created.
    Failed = 2,
    /// An administrator has ended it.
    Cancelled = 3,
}

/// The kinds of jobs, with their states.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Work {
    /// Fills a new keyspace, or a range that replaces a lost one.
    #[prost(message, tag = "9")]
    Load(Load),
    /// Continues without lost nodes.
    #[prost(message, tag = "10")]
    Recovery(Recovery),
    /// Exchanges a member.
    #[prost(message, tag = "11")]
    Replacement(Replacement),
    /// Exchanges a replica with wrong data.
    #[prost(message, tag = "12")]
    Repair(Repair),
    /// Keeps a copy of another store, and takes over from it.
    #[prost(message, tag = "13")]
    Follow(Box<FollowJob>),
    /// Makes copied disks a cluster of their own.
    #[prost(message, tag = "14")]
    Separation(Separation),
}

/// Tracks the replacement of a corrupt replica, so that operators see it. The placement controller does the work, as for any move.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Repair {
    /// The range.
    #[prost(uint64, tag = "1")]
    pub range: u64,
    /// The id of the corrupt replica.
    #[prost(uint64, tag = "2")]
    pub replica: u64,
    /// Its node.
    #[prost(fixed64, tag = "3")]
    pub node: u64,
}

impl Job {
    /// Returns why the job is paused until an administrator acts, if it is. A job that must finish a cutover or lift its freeze does not
    /// count as paused, because clients are waiting for that.
    #[must_use]
    pub fn pause(&self) -> Option<&str> {
        let is_urgent = self.follow().is_some_and(|FollowJob { record, .. }| {
            record.stage() == Stage::Promoted
                || (record.stage() < Stage::Promoted && record.position.may_be_frozen)
        });
        if is_urgent || self.state() != JobState::Running {
            None
        } else {
            self.incidents.as_ref()?.pause()
        }
    }

    /// Refuses a request that would wait for a paused job.
    ///
    /// # Errors
    /// [`Error::Unsafe`], with the reason and the remedy.
    pub fn check_unpaused(&self) -> Result<(), Error> {
        let Some(reason) = self.pause() else { return Ok(()) };
        let Self { id, keyspace, .. } = self;
        Err(Error::Unsafe(format!(
            "job {id} is paused: {reason}. Continue it with `quorate keyspace retry {keyspace}`, or run `quorate job cancel {id}`"
        )))
    }

    /// One word for its kind: `create`, `copy`, `restore`, `refill`, `recovery`, `replacement`, `repair`, `follow` or `separation`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match &self.work {
            Some(Work::Load(Load { is_refill: true, .. })) => "refill",
            Some(Work::Load(load)) if load.is_restore() => "restore",
            Some(Work::Load(Load { source: 0, .. })) => "create",
            Some(Work::Load(_)) => "copy",
            Some(Work::Recovery(_)) => "recovery",
            Some(Work::Replacement(_)) => "replacement",
            Some(Work::Repair(_)) => "repair",
            Some(Work::Follow(_)) => "follow",
            Some(Work::Separation(_)) => "separation",
            None => "unknown",
        }
    }
}

/// A request that concerns jobs.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct JobChange {
    /// What to do.
    #[prost(enumeration = "JobAction", tag = "1")]
    pub action: i32,
    /// The job, unless the action begins one or concerns all.
    #[prost(uint64, tag = "2")]
    pub job: u64,
    /// The range of the attempt on which a loading node reports. A report on an earlier attempt has no effect.
    #[prost(uint64, tag = "3")]
    pub range: u64,
    /// The process of that node.
    #[prost(uint32, tag = "4")]
    pub process: u32,
    /// See [`Job::done`].
    #[prost(uint64, tag = "5")]
    pub done: u64,
    /// See [`Job::total`].
    #[prost(uint64, tag = "6")]
    pub total: u64,
    /// The text of the error for [`JobAction::Fail`] and [`JobAction::Retry`].
    #[prost(string, tag = "7")]
    pub error: String,
    /// The lost nodes for [`JobAction::Recover`].
    #[prost(fixed64, repeated, tag = "8")]
    pub lost: Vec<u64>,
    /// The arguments of [`JobAction::Replace`].
    #[prost(message, optional, tag = "9")]
    pub replacement: Option<Replacement>,
    /// See [`Load::state`].
    #[prost(message, optional, tag = "10")]
    pub state: Option<LoadedState>,
    /// For [`JobAction::Loaded`]: the size of the written range, as the quota counts it.
    #[prost(uint64, tag = "12")]
    pub size_bytes: u64,
    /// The argument of [`JobAction::Follow`].
    #[prost(message, optional, tag = "13")]
    pub follow: Option<migration::Change>,
}

/// The kinds of requests. Those that begin a job return its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum JobAction {
    /// Lets all running jobs take their next step.
    Advance = 0,
    /// Ends a load, and deletes its keyspace. Ends a replacement, and keeps the members as they are.
    Cancel = 1,
    /// Begins a [`Recovery`], or extends the running one.
    Recover = 2,
    /// Begins a [`Replacement`], or finds the running one for the same URLs.
    Replace = 3,
    /// A process asks to be the only one that writes the range of a load.
    Claim = 4,
    /// It reports its progress.
    Progress = 5,
    /// It has written all data durably.
    Loaded = 6,
    /// The attempt has failed, but another one may succeed.
    Retry = 7,
    /// No attempt can succeed.
    Fail = 8,
    /// Changes the record of a [`FollowJob`], and returns its epoch.
    Follow = 9,
    /// Cancels a [`FollowJob`], even if its source may remain frozen.
    Abandon = 10,
    /// No attempt of a load can succeed before an administrator has changed something.
    Pause = 11,
}

impl JobChange {
    /// A change that has only an action and a job.
    #[must_use]
    pub fn new(action: JobAction, job: u64) -> Self {
        Self { action: action.into(), job, ..Self::default() }
    }
}

/// The result of a step.
enum JobStep {
    /// The job continues with this status.
    Continues(String),
    Done,
    Failed(String),
}

/// A job with a new id. The caller [saves](save) it.
fn begin(editor: &mut Editor<'_, '_>, keyspace: &str) -> Result<Job, Error> {
    let id = count(editor.txn, |counts| {
        counts.running_jobs += 1;
        counts.last_job += 1;
        counts.last_job
    })?;
    Ok(Job {
        id,
        keyspace: keyspace.to_owned(),
        began_s: editor.facts.unix_time_s,
        ..Job::default()
    })
}

fn check_limit(editor: &Editor<'_, '_>) -> Result<(), Error> {
    if editor.txn.counts()?.running_jobs < editor.limits.jobs_max {
        Ok(())
    } else {
        Err(Error::TooManyJobs)
    }
}

fn put(txn: &mut Transaction<'_>, job: &Job) -> Result<(), Error> {
    store(txn, &keys::numbered(keys::RUNNING_JOBS, job.id), job)
}

pub(crate) fn record(editor: &mut Editor<'_, '_>, job: &Job, what: &str) -> Result<(), Error> {
    let of = if job.keyspace.is_empty() { "" } else { " of keyspace " };
    let text = format!("job {} ({}{of}{}) {what}", job.id, job.kind(), job.keyspace);
    events::record(editor, "job", text)
}

/// Stores a job after a step.
fn save(editor: &mut Editor<'_, '_>, job: Job, step: JobStep) -> Result<(), Error> {
    match step {
        JobStep::Continues(status) => {
            if editor.txn.job(job.id)?.is_none() {
                record(editor, &job, "has begun")?;
            }
            let status = job.pause().map_or(status, |reason| format!("paused: {reason}"));
            put(editor.txn, &Job { status, ..job })
        }
        JobStep::Done => end(editor, Job { status: String::new(), ..job }, JobState::Done),
        JobStep::Failed(status) => end(editor, Job { status, ..job }, JobState::Failed),
    }
}

fn end(editor: &mut Editor<'_, '_>, mut job: Job, state: JobState) -> Result<(), Error> {
    assert_ne!(state, JobState::Running, "an ended job has a result");
    if let Some(Work::Load(load)) = &mut job.work {
        if load.source != 0
            && editor.txn.keyspace(KeyspaceId(load.source))?.is_none()
            && state == JobState::Failed
        {
            "the keyspace to copy was deleted".clone_into(&mut job.status);
        }
        load.root_hash.clear();
        (load.loaders, load.state) = (Vec::new(), None);
        if state != JobState::Done && load.is_refill {
            refill::abandon(editor.txn, load)?;
        } else if state != JobState::Done
            && let Some(mut incomplete) = editor.txn.keyspace(KeyspaceId(load.keyspace))?
        {
            if load.is_copy_of_source {
                keyspaces::drop_copy(editor.txn, &mut incomplete)?;
            } else {
                keyspaces::delete(editor.txn, incomplete)?;
            }
        }
    }
    if let Some(follow) = job.follow() {
        follow::ended(editor, follow)?;
    }
    let what = match state {
        JobState::Failed => format!("has failed: {}", job.status),
        JobState::Cancelled => "is cancelled".to_owned(),
        JobState::Running | JobState::Done => "is done".to_owned(),
    };
    record(editor, &job, &what)?;
    let mut forgotten = Vec::new();
    if editor.txn.counts()?.ended_jobs >= editor.limits.jobs_max {
        forgotten = records::<Job>(editor.txn, keys::ENDED_JOBS, keys::ENDED_JOBS.into(), 2)?;
    }
    for old in &forgotten {
        editor.txn.delete(&keys::numbered(keys::ENDED_JOBS, old.id))?;
    }
    count(editor.txn, |counts| {
        counts.running_jobs = counts.running_jobs.saturating_sub(1);
        counts.ended_jobs = (counts.ended_jobs + 1).saturating_sub(forgotten.len() as u64);
        counts.recovery = if counts.recovery == job.id { 0 } else { counts.recovery };
    })?;
    editor.txn.delete(&keys::numbered(keys::RUNNING_JOBS, job.id))?;
    let job = Job { state: state.into(), ended_s: editor.facts.unix_time_s, ..job };
    store(editor.txn, &keys::numbered(keys::ENDED_JOBS, job.id), &job)
}

/// Stores the new incident record of a running job, which may pause the job. `None` releases the job.
pub(crate) fn set_incidents(
    editor: &mut Editor<'_, '_>,
    job: Job,
    incidents: Option<Box<IncidentRecord>>,
) -> Result<(), Error> {
    let job = Job { incidents, ..job };
    let follow = job.follow().filter(|follow| follow.record.stage() != Stage::Promoted);
    let Some((reason, follow)) =
        job.incidents.as_deref().and_then(IncidentRecord::pause).zip(follow)
    else {
        return advance(editor, job, &editor.nodes()?);
    };
    // When a job that follows a source is paused, its first copy or promotion gives up, and a standby shows since when it is behind.
    let text = format!("the job is paused: {reason}");
    let change =
        migration::Change { epoch: follow.record.epoch, text, ..migration::Action::GiveUp.into() };
    put(editor.txn, &job)?;
    follow::change(editor, job.id, &change).map(drop)
}

pub(crate) fn cancel(editor: &mut Editor<'_, '_>, id: u64) -> Result<(), Error> {
    let job = editor.txn.job(id)?.ok_or(Error::JobNotFound)?;
    if let Some(follow) = job.follow()
        && job.state() == JobState::Running
    {
        follow::check_cancel(&job, &follow.record)?;
    }
    abandon(editor, id)
}

fn abandon(editor: &mut Editor<'_, '_>, id: u64) -> Result<(), Error> {
    let job = editor.txn.job(id)?.ok_or(Error::JobNotFound)?;
    match job.work {
        _ if job.state() != JobState::Running => Err(Error::JobHasEnded),
        Some(Work::Separation(ref separation)) if separation.has_forked() => {
            save(editor, job, JobStep::Done)
        }
        Some(Work::Recovery(_) | Work::Repair(_) | Work::Separation(_)) => {
            Err(Error::JobCannotBeCancelled)
        }
        Some(Work::Follow(ref follow)) if follow.record.stage() == migration::Stage::Retiring => {
            save(editor, job, JobStep::Done)
        }
        _ => {
            end(editor, Job { status: Error::JobCancelled.to_string(), ..job }, JobState::Cancelled)
        }
    }
}

pub(crate) fn change(editor: &mut Editor<'_, '_>, change: JobChange) -> Result<Response, Error> {
    match JobAction::try_from(change.action).map_err(|_| Error::NotCapable)? {
        JobAction::Advance => {
            let nodes = editor.nodes()?;
            for job in editor.txn.running_jobs()? {
                advance(editor, job, &nodes)?;
            }
        }
        JobAction::Cancel => cancel(editor, change.job)?,
        JobAction::Abandon => abandon(editor, change.job)?,
        JobAction::Follow => {
            return follow::change(editor, change.job, &change.follow.ok_or(Error::NotCapable)?);
        }
        JobAction::Recover => return recovery::begin(editor, &change.lost).map(Response::Created),
        JobAction::Replace => {
            let replacement = change.replacement.ok_or(Error::NotCapable)?;
            return replacement::begin(editor, replacement).map(Response::Created);
        }
        _ => load::report(editor, change)?,
    }
    Ok(Response::Stored)
}

fn advance(
    editor: &mut Editor<'_, '_>,
    mut job: Job,
    nodes: &[placement::Node],
) -> Result<(), Error> {
    let Some(mut work) = job.work.take() else { return Ok(()) };
    let step = match &mut work {
        Work::Load(load) => load::next_step(editor, &mut job, load, nodes)?,
        Work::Follow(follow) => {
            follow::link(editor.txn, job.id, follow)?;
            follow::next_step(editor, follow, nodes)?
        }
        Work::Recovery(recovery) => recovery::next_step(editor, &mut job, recovery)?,
        Work::Replacement(replacement) => replacement::next_step(editor, replacement)?,
        Work::Separation(separation) => separation::next_step(editor.txn, separation, nodes)?,
        Work::Repair(repair) => match editor.txn.placed(multiraft::RangeId(repair.range))? {
            Some(placed)
                if placed.range.placement.replicas.iter().any(|one| one.id == repair.replica) =>
            {
                JobStep::Continues(format!(
                    "removing the corrupt replica on {}",
                    name_of(nodes, repair.node)
                ))
            }
            Some(placed) if placed.lacks_replicas(nodes) => {
                JobStep::Continues("adding a new replica".to_owned())
            }
            _ => JobStep::Done,
        },
    };
    let was_recovery = matches!((&work, &step), (Work::Recovery(_), JobStep::Done));
    save(editor, Job { work: Some(work), ..job }, step)?;
    if was_recovery { crate::all_members::adapt(editor.txn) } else { Ok(()) }
}

/// Begins the job that tracks the replacement of a corrupt replica. The limit for jobs does not apply, because each such replica has only
/// one.
pub(crate) fn begin_repair(
    editor: &mut Editor<'_, '_>,
    range: &RangeDescriptor,
    replica: u64,
    node: u64,
) -> Result<(), Error> {
    let name = editor.txn.keyspace(range.keyspace())?.unwrap_or_default().name;
    let work = Some(Work::Repair(Repair { range: range.id().0, replica, node }));
    let job = Job { work, ..begin(editor, &name)? };
    save(editor, job, JobStep::Continues(String::new()))
}

pub(crate) fn name_of(nodes: &[placement::Node], id: u64) -> String {
    nodes
        .iter()
        .find(|node| node.id == id)
        .map_or_else(|| format!("{id:x}"), placement::Node::label)
}

impl crate::read::Record for Job {
    fn has_known_values(&self) -> bool {
        let has_unknown_pass =
            matches!(&self.work, Some(Work::Recovery(job)) if !job.has_known_pass());
        JobState::is_valid(self.state) && !has_unknown_pass
    }
}

/// Begins the job that fills a new keyspace, and returns its id. A copy is backed up like its original.
pub(crate) fn begin_load(
    editor: &mut Editor<'_, '_>,
    mut keyspace: crate::Keyspace,
    load: Load,
) -> Result<u64, Error> {
    if load.source != 0 {
        crate::backups::keyspace_copied(editor.txn, &mut keyspace, KeyspaceId(load.source))?;
    }
    load::begin_load(editor, keyspace, load)
}
