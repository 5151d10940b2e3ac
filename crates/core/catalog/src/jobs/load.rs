//! The job that fills a new keyspace: with a first user, with a copy of another keyspace, or with a backup.
//!
//! 1. The job chooses a node, and gives the keyspace a new range that has only this node.
//! 2. A process of the node *claims* the range, writes the data, and reports that.
//! 3. The placement controller adds the other replicas. Then the keyspace is ready.
//!
//! In a split keyspace, step 1 spreads the data ranges over the nodes that their rules allow. Step 2 then runs for one range after
//! the other, the sequencer first. So no node needs space for the whole keyspace.
//!
//! If a node fails before the end, the next *attempt* begins with step 1. A restore has only one if its data comes
//! from a client.
//!
//! INVARIANT: Only one process writes the data of a range. After a restart, a node sees old records again while it replays its log. Without
//! the claim, it could overwrite a range that is already running.

use keyspace::Error;
use keyspace::split::history::Cut;
use keyspace::timelines::Fork;
use placement::{Disk, Duty, Health, Node, Placement, Rules};
use prost::Message;

use super::{Job, JobAction, JobChange, JobState, JobStep, Work, name_of};
use crate::change::Editor;
use crate::{
    Catalog as _, Keyspace, KeyspaceId, KeyspacePhase, Placed, RangeDescriptor, keyspaces, ranges,
};

/// A job gives up after this many attempts, because its data may be what crashes the nodes.
const ATTEMPTS_MAX: u32 = 10;

/// The maximum length of an error in a record.
const ERROR_CHARS_MAX: usize = 1000;

/// What a job loads, and where.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Load {
    /// The id of the keyspace to copy, or 0.
    #[prost(uint64, tag = "1")]
    pub source: u64,
    /// Whether a client sends the data to `node`. The request that begins the job must also name `process` then.
    #[prost(bool, tag = "2")]
    pub is_streamed: bool,
    /// If this is not empty, authentication is enabled, and the user `root` has the password with this hash.
    #[prost(string, tag = "3")]
    pub root_hash: String,
    /// Whether to refuse data in which authentication is disabled.
    #[prost(bool, tag = "4")]
    pub is_protected: bool,
    /// The node that writes `range`, or 0 between two attempts.
    #[prost(fixed64, tag = "5")]
    pub node: u64,
    /// The process that has claimed `range`.
    #[prost(uint32, optional, tag = "6")]
    pub process: Option<u32>,
    /// The range that the attempt writes now, or its last one. The catalog sets this field and the following ones.
    #[prost(uint64, tag = "7")]
    pub range: u64,
    /// The id of the new keyspace.
    #[prost(uint64, tag = "8")]
    pub keyspace: u64,
    /// The number of attempts that have begun.
    #[prost(uint32, tag = "9")]
    pub attempts: u32,
    /// Whether the attempt has written all data.
    #[prost(bool, tag = "10")]
    pub is_loaded: bool,
    /// The node for each range of the attempt, in the order of [`Keyspace::ranges`].
    #[prost(fixed64, repeated, tag = "11")]
    pub loaders: Vec<u64>,
    /// The number of ranges that the attempt has written, which are those before `range`.
    #[prost(uint32, tag = "12")]
    pub written: u32,
    /// Their size.
    #[prost(uint64, tag = "13")]
    pub written_bytes: u64,
    /// What the node of the first range has reported, if the new keyspace or its source is split.
    #[prost(message, optional, tag = "14")]
    pub state: Option<LoadedState>,
    /// Identifies the history of the source at the beginning of the attempt.
    #[prost(uint64, tag = "15")]
    pub source_version: u64,
    /// The fork that the first range applies after its data is loaded. Its node adds the time and the nonce.
    #[prost(message, optional, tag = "16")]
    pub fork: Option<Fork>,
    /// Whether the keyspace begins with the alarm `CORRUPT`, because another one may have taken over from it.
    #[prost(bool, tag = "17")]
    pub is_frozen: bool,
    /// Whether the keyspace has the default quota, which then becomes at least twice its size.
    #[prost(bool, tag = "18")]
    pub fits_quota_to_data: bool,
    /// The size of the written ranges, as the quota counts it.
    #[prost(uint64, tag = "19")]
    pub size_bytes: u64,
    /// Whether the job writes only `range`, which replaces a lost data range of a keyspace that clients use.
    #[prost(bool, tag = "20")]
    pub is_refill: bool,
    /// The continuous backup from which the nodes read the data.
    #[prost(message, optional, boxed, tag = "21")]
    pub backup: Option<Box<crate::BackupSource>>,
    /// Whether the keyspace [follows](crate::FollowJob) the source that the data comes from.
    #[prost(bool, tag = "22")]
    pub is_copy_of_source: bool,
    /// Why the last attempt has failed.
    #[prost(string, tag = "23")]
    pub last_error: String,
}

impl Load {
    /// The last error, if several attempts have failed and the present one has not loaded the data yet.
    #[must_use]
    pub fn repeated_failure(&self) -> Option<&str> {
        (self.attempts > 2 && !self.is_loaded && !self.last_error.is_empty())
            .then_some(&self.last_error)
    }

    /// Whether the data comes from outside of the cluster.
    #[must_use]
    pub fn is_restore(&self) -> bool {
        self.is_streamed || self.backup.is_some()
    }

    /// Returns the quota that limits a load into this keyspace. Copies and refills have none, because they add only data that the cluster
    /// has accepted before.
    #[must_use]
    pub fn quota(&self, keyspace: &Keyspace, limits: &keyspace::Limits) -> ImportQuota {
        let applies = self.is_restore() && !self.is_refill && !self.fits_quota_to_data;
        ImportQuota(Some(keyspace.effective_quota(limits)).filter(|&bytes| applies && bytes > 0))
    }
}

/// The limit for the data that a file, a backup or a source brings into a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImportQuota(Option<u64>);

/// Data exceeds a quota of this number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverQuota(pub u64);

impl ImportQuota {
    /// Checks the size of the data so far.
    ///
    /// # Errors
    /// If it exceeds the quota by more than a quarter and 1 MiB. A full keyspace can be that far above it, and its backup must remain usable.
    pub fn check(self, bytes: u64) -> Result<(), OverQuota> {
        match self.0 {
            Some(quota) if bytes > quota.saturating_add(quota / 4 + (1 << 20)) => {
                Err(OverQuota(quota))
            }
            _ => Ok(()),
        }
    }
}

impl OverQuota {
    /// Identifies this error in the status of a job, and in a response.
    pub const TEXT: &str = "the data exceeds the quota";
}

impl std::fmt::Display for OverQuota {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} bytes, so the keyspace needs a higher --quota", Self::TEXT, self.0)
    }
}

/// The state that all ranges of an attempt load.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LoadedState {
    /// Its revisions. The replicas of the source keep this history readable.
    #[prost(message, required, tag = "1")]
    pub cut: Cut,
    /// For each range of the source that has keys, in key order: the revision that a replica must reach to have all changes of the cut.
    #[prost(int64, repeated, tag = "2")]
    pub needs: Vec<i64>,
}

/// If a load is a copy: checks that its source can be read.
pub(crate) fn check_source(
    editor: &Editor<'_, '_>,
    load: &Load,
    copy: &Keyspace,
) -> Result<(), Error> {
    if load.source == 0 {
        return Ok(());
    }
    let source = editor.txn.keyspace(KeyspaceId(load.source))?.ok_or(Error::KeyspaceNotFound)?;
    if source.phase() != KeyspacePhase::Ready || source.id == copy.id {
        return Err(Error::KeyspaceNotReady);
    }
    match lost_source(&editor.txn.ranges_of(&source)?, &editor.nodes()?) {
        Some(problem) => Err(Error::Unsafe(problem)),
        None => Ok(()),
    }
}

pub(crate) fn begin_load(
    editor: &mut Editor<'_, '_>,
    mut keyspace: Keyspace,
    load: Load,
) -> Result<u64, Error> {
    super::check_limit(editor)?;
    let (mut job, nodes) = (super::begin(editor, &keyspace.name)?, editor.nodes()?);
    let mut load = Load { range: 0, keyspace: keyspace.id, attempts: 0, is_loaded: false, ..load };
    keyspace.job = job.id;
    let step = if load.is_streamed {
        let node = nodes.iter().find(|node| node.id == load.node && node.duty != Duty::Leaving);
        let node = node.ok_or(Error::MemberNotFound)?;
        begin_attempt(editor, &mut keyspace, &mut load, node, &nodes)?
    } else {
        end_attempt(editor, keyspace, &mut load)?;
        next_step(editor, &mut job, &mut load, &nodes)?
    };
    let id = job.id;
    super::save(editor, Job { work: Some(Work::Load(load)), ..job }, step).map(|()| id)
}

fn begin_attempt(
    editor: &mut Editor<'_, '_>,
    keyspace: &mut Keyspace,
    load: &mut Load,
    node: &Node,
    nodes: &[Node],
) -> Result<JobStep, Error> {
    keyspace.set_phase(KeyspacePhase::Loading);
    let mut loaders = Vec::new();
    let place = |range: &RangeDescriptor, rules: &Rules| {
        let ranges_on = |node: &Node| loaders.iter().skip(1).filter(|&&id| id == node.id).count();
        let rank =
            |node: &&Node| (node.disk == Disk::Full, node.duty != Duty::Serving, ranges_on(node));
        let loader = match range.sequencer() {
            None => node,
            Some(_) => allowed(rules, nodes).min_by_key(rank).ok_or(Error::NoSuitableNode)?,
        };
        loaders.push(loader.id);
        Ok(Placement::bootstrapped(&[loader.id]))
    };
    load.range = ranges::replace_with(editor.txn, keyspace, place)?.0;
    (load.loaders, load.written, load.written_bytes, load.state) = (loaders, 0, 0, None);
    load.size_bytes = 0;
    load.source_version = source_version(editor, load)?;
    (load.node, load.attempts) = (node.id, load.attempts + 1);
    Ok(loading(load, nodes))
}

/// Why a keyspace with these ranges cannot be copied, if it has lost one.
fn lost_source(ranges: &[RangeDescriptor], nodes: &[Node]) -> Option<String> {
    let lost = ranges.iter().find(|range| range.placement.is_lost(nodes) || range.is_refilling)?;
    Some(format!(
        "range {} of the keyspace to copy has lost all its replicas: see `quorate status`",
        lost.id().0
    ))
}

fn can_load(node: &Node) -> bool {
    node.is_up() && matches!(node.duty, Duty::Serving | Duty::Draining)
}

fn allowed<'a>(rules: &Rules, nodes: &'a [Node]) -> impl Iterator<Item = &'a Node> {
    nodes.iter().filter(|node| can_load(node) && rules.allow(&node.locality))
}

fn source_ranges(editor: &Editor<'_, '_>, load: &Load) -> Result<Vec<RangeDescriptor>, Error> {
    let source = editor.txn.keyspace(KeyspaceId(load.source))?;
    source.map_or(Ok(Vec::new()), |source| editor.txn.ranges_of(&source))
}

/// Returns a fingerprint of the source's ranges. It changes when a range is replaced, and both before and after a recovery forces one. The
/// same revisions may then stand for other writes.
fn source_version(editor: &Editor<'_, '_>, load: &Load) -> Result<u64, Error> {
    let mut version = 0_u64;
    for range in source_ranges(editor, load)? {
        let is_forced = range.recovery.as_ref().is_some_and(|recovery| recovery.chosen != 0);
        let own = range.id().0.rotate_left(32) ^ (range.generation << 1) ^ u64::from(is_forced);
        version = version.wrapping_add(own);
    }
    Ok(version)
}

/// Deletes the ranges, so that their nodes erase the data.
fn end_attempt(
    editor: &mut Editor<'_, '_>,
    mut keyspace: Keyspace,
    load: &mut Load,
) -> Result<(), Error> {
    (load.node, load.process, load.range, load.is_loaded) = (0, None, 0, false);
    load.state = None;
    keyspace.set_phase(KeyspacePhase::Loading);
    ranges::delete_all(editor.txn, &mut keyspace)?;
    keyspaces::put(editor.txn, &keyspace)
}

fn retry(
    editor: &mut Editor<'_, '_>,
    keyspace: Keyspace,
    load: &mut Load,
    why: String,
) -> Result<JobStep, Error> {
    if load.is_streamed || load.attempts >= ATTEMPTS_MAX {
        return Ok(JobStep::Failed(why));
    }
    if editor.txn.version_record()?.active() >= cluster_version::ClusterVersion::SECOND {
        load.last_error.clone_from(&why);
    }
    end_attempt(editor, keyspace, load).map(|()| JobStep::Continues(why))
}

#[cfg_attr(feature = "broken", broken::variants)]
pub(super) fn next_step(
    editor: &mut Editor<'_, '_>,
    job: &mut Job,
    load: &mut Load,
    nodes: &[Node],
) -> Result<JobStep, Error> {
    if load.is_refill {
        return super::refill::next_step(editor, job, load, nodes);
    }
    let keyspace = editor.txn.keyspace(KeyspaceId(load.keyspace))?;
    let Some(mut keyspace) = keyspace else {
        return Ok(JobStep::Failed(Error::KeyspaceNotFound.to_string()));
    };
    let ranges = editor.txn.ranges_of(&keyspace)?;
    if job.pause().is_some() && !load.is_loaded {
        if !ranges.is_empty() {
            end_attempt(editor, keyspace, load)?;
        }
        return Ok(JobStep::Continues(String::new()));
    }
    if ranges.is_empty() {
        (job.done, job.total) = (0, 0);
        return choose_node(editor, &mut keyspace, load, nodes);
    }
    // A client cannot send its data again. So once streamed data is loaded, the job waits longer for the node that has it.
    let gone = if load.is_streamed && load.is_loaded { Health::Dead } else { Health::Down };
    for (range, loader) in ranges.iter().zip(load.loaders.clone()) {
        let is_gone =
            nodes.iter().find(|node| node.id == loader).is_none_or(|node| node.health >= gone);
        // broken WaitsForDeadLoader: let is_gone = false;
        // A loaded range gets its voters one by one. With two of them, it also loses its quorum with the second.
        let has_lost_voter =
            load.is_loaded && !range.placement.has_quorum_where(nodes, |node| node.health < gone);
        if (is_gone || has_lost_voter) && !range.placement.has_quorum(nodes) {
            return retry(editor, keyspace, load, Error::LoadInterrupted.to_string());
        }
    }
    if !load.is_loaded {
        return Ok(loading(load, nodes));
    }
    let (mut has, mut needs, mut is_ready) = (0, 0, true);
    let first = ranges[0].placement.clone();
    for range in ranges {
        let placed = Placed { keyspace: keyspace.clone(), range };
        let (placement, possible) = (&placed.range.placement, placed.replicas_possible(nodes));
        is_ready &= placed.is_replicated(nodes) && placement.has_quorum(nodes);
        // Each node with a data replica also needs a replica of the sequencer. Without it, the data replica cannot apply any write.
        is_ready &= placement
            .serving()
            .all(|one| first.serving().any(|sequencer| sequencer.node == one.node));
        (has, needs) = (has + placed.ruled().serving().count().min(possible), needs + possible);
    }
    if !is_ready {
        return Ok(JobStep::Continues(match needs {
            0 => "waiting for a node that passes the constraints, and is not drained".to_owned(),
            _ => format!("replicating: {has} of {needs} replicas"),
        }));
    }
    keyspaces::put(
        editor.txn,
        &Keyspace { phase: KeyspacePhase::Ready.into(), job: 0, ..keyspace },
    )?;
    Ok(JobStep::Done)
}

fn loading(load: &Load, nodes: &[Node]) -> JobStep {
    let node = name_of(nodes, load.node);
    let mut status = match load.written {
        0 => format!("loading on {node}"),
        place => {
            format!("loading range {place} of {} on {node}", load.loaders.len().saturating_sub(1))
        }
    };
    if !load.last_error.is_empty() {
        let Load { attempts, last_error, .. } = load;
        status += &format!(", attempt {attempts} of {ATTEMPTS_MAX}, after: {last_error}");
    }
    JobStep::Continues(status)
}

/// Chooses a node and begins an attempt, or returns why the job must wait or fail. A copy needs a node with a replica of the first range of
/// its source. Later attempts prefer other nodes.
fn choose_node(
    editor: &mut Editor<'_, '_>,
    keyspace: &mut Keyspace,
    load: &mut Load,
    nodes: &[Node],
) -> Result<JobStep, Error> {
    let sources = source_ranges(editor, load)?;
    let source = sources.first().map(|first| &first.placement);
    if load.source != 0 && source.is_none() {
        return Ok(JobStep::Failed(Error::KeyspaceNotFound.to_string()));
    }
    if let Some(problem) = lost_source(&sources, nodes) {
        return Ok(JobStep::Failed(problem));
    }
    let time_ms = editor.facts.unix_time_s.saturating_mul(1000);
    if load.fork.is_some_and(|fork| Fork { time_ms, ..fork }.is_early(mvcc::Revision(0))) {
        return Ok(JobStep::Continues(
            "waiting until the clock has passed the revisions of the backup".to_owned(),
        ));
    }
    let unmet = keyspace.all_rules().find(|rules| allowed(rules, nodes).next().is_none());
    if let Some(rules) = unmet.filter(|_| keyspace.is_split()) {
        let constraints = rules.constraints.join(",");
        return Ok(JobStep::Continues(format!(
            "waiting for a node that passes the constraints {constraints}"
        )));
    }
    // Wait for a running split or merge of the source. No further one begins until this job has read the source.
    if editor
        .txn
        .keyspace(KeyspaceId(load.source))?
        .is_some_and(|one| one.splits_and_merges.running.is_some())
    {
        return Ok(JobStep::Continues(
            "waiting for a split or a merge of the keyspace to copy".to_owned(),
        ));
    }
    let has_quorum = sources.iter().all(|one| one.placement.has_quorum(nodes));
    let is_possible = |node: &&Node| {
        let has_data = match &source {
            Some(source) => has_quorum && source.serving().any(|one| one.node == node.id),
            None => keyspace.rules.allow(&node.locality),
        };
        has_data && can_load(node)
    };
    let rank = |node: &&Node| {
        (node.disk == Disk::Full, !keyspace.rules.allow(&node.locality), node.duty != Duty::Serving)
    };
    let mut possible: Vec<&Node> = nodes.iter().filter(is_possible).collect();
    let best = possible.iter().map(rank).min();
    possible.retain(|node| Some(rank(node)) == best);
    let turn = usize::try_from(keyspace.id + u64::from(load.attempts)).unwrap_or(0);
    match turn.checked_rem(possible.len()) {
        Some(at) => begin_attempt(editor, keyspace, load, possible[at], nodes),
        None if load.source == 0 => {
            Ok(JobStep::Continues("waiting for a node that passes the constraints".to_owned()))
        }
        None => Ok(JobStep::Continues("waiting for a quorum of the keyspace to copy".to_owned())),
    }
}

/// Evaluates the report of a loading node.
pub(super) fn report(editor: &mut Editor<'_, '_>, change: JobChange) -> Result<(), Error> {
    let Some(mut job) = editor.txn.job(change.job)?.filter(|job| job.state() == JobState::Running)
    else {
        return Ok(());
    };
    let Some(Work::Load(mut load)) = job.work.take() else { return Ok(()) };
    let keyspace = editor.txn.keyspace(KeyspaceId(load.keyspace))?;
    let Some(mut keyspace) = keyspace.filter(|_| load.range == change.range && !load.is_loaded)
    else {
        return Ok(());
    };
    let error = change.error.chars().take(ERROR_CHARS_MAX).collect();
    let mut step = JobStep::Continues(job.status.clone());
    let (action, done) = (change.action(), load.written_bytes.saturating_add(change.done));
    if load.process == Some(change.process) && load.state.is_none() {
        load.state = change.state;
    }
    match action {
        JobAction::Claim => load.process = load.process.or(Some(change.process)),
        JobAction::Retry => step = retry(editor, keyspace, &mut load, error)?,
        _ if load.process != Some(change.process) => {}
        JobAction::Pause if !load.is_streamed => {
            job.incidents = Some(crate::IncidentRecord::because(format!(
                "{error}: run `quorate keyspace update {0} --quota SIZE`, and then `quorate keyspace retry {0}`",
                job.keyspace
            )));
            step = next_step(editor, &mut job, &mut load, &editor.nodes()?)?;
        }
        JobAction::Fail | JobAction::Pause => step = JobStep::Failed(error),
        JobAction::Loaded if load.is_refill => {
            (load.is_loaded, job.done, job.total) = (true, done, done);
            step = next_step(editor, &mut job, &mut load, &editor.nodes()?)?;
        }
        JobAction::Loaded if load.loaders.len() > load.written as usize + 1 => {
            count_range(editor, &mut keyspace, &mut load, change.size_bytes)?;
            (load.written, load.written_bytes, job.done) = (load.written + 1, done, done);
            (load.range, load.node, load.process) =
                (load.range + 1, load.loaders[load.written as usize], None);
            job.total = job.total.max(change.total);
            step = loading(&load, &editor.nodes()?);
        }
        JobAction::Loaded
            if load.state.is_some() && load.source_version != source_version(editor, &load)? =>
        {
            step = retry(editor, keyspace, &mut load, Error::RangeChanged.to_string())?;
        }
        JobAction::Loaded => {
            (load.is_loaded, job.done, job.total) = (true, done, done);
            keyspace.set_phase(KeyspacePhase::Replicating);
            count_range(editor, &mut keyspace, &mut load, change.size_bytes)?;
            step = next_step(editor, &mut job, &mut load, &editor.nodes()?)?;
        }
        _ => (job.done, job.total) = (job.done.max(done), job.total.max(change.total)),
    }
    super::save(editor, Job { work: Some(Work::Load(load)), ..job }, step)
}

/// Adds the size of a written range to the load, and raises the quota to fit if the load asks for that.
fn count_range(
    editor: &mut Editor<'_, '_>,
    keyspace: &mut Keyspace,
    load: &mut Load,
    size_bytes: u64,
) -> Result<(), Error> {
    load.size_bytes = load.size_bytes.saturating_add(size_bytes);
    if load.fits_quota_to_data && keyspace.settings.quota_bytes() > 0 {
        let bytes = keyspace.settings.quota_bytes().max(load.size_bytes.saturating_mul(2));
        keyspace.settings.quota_bytes = Some(bytes);
    }
    // Each change of the keyspace's record makes all nodes read all its ranges. So store it only after the first and the last range.
    if load.written == 0 || load.is_loaded { keyspaces::put(editor.txn, keyspace) } else { Ok(()) }
}
