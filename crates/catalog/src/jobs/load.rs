//! The job that fills a new keyspace: with a first user, with a copy of another keyspace, or with a backup.
//!
//! 1. The job chooses a node, and gives the keyspace a new range that has only this node.
//! 2. A process of the node *claims* the range, writes the data, and reports that.
//! 3. The placement controller adds the other replicas. Then the keyspace is ready.
//!
//! If the node fails before the end, the next *attempt* begins with step 1. A restore has only one, because its data comes
//! from a client.
//!
//! INVARIANT: One process writes the data of a range. After a restart, a node sees old records again while it replays its
//! log. Without the claim, it could overwrite a range that is already running.

use etcd::Error;
use placement::{Disk, Duty, Health, Node, Placement};
use prost::Message;

use super::{Job, JobAction, JobChange, JobState, Step, Work, name_of};
use crate::change::Editor;
use crate::{Catalog as _, Keyspace, KeyspaceId, KeyspacePhase, Placed, keyspaces, ranges};

/// A job gives up after this many attempts, because its data may be what stops the nodes.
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
    /// The node of the current attempt, or 0 between two attempts.
    #[prost(fixed64, tag = "5")]
    pub node: u64,
    /// The process that has claimed the attempt.
    #[prost(uint32, optional, tag = "6")]
    pub process: Option<u32>,
    /// The range of the attempt. The catalog sets this field and the following ones.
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
}

pub(crate) fn begin_load(
    editor: &mut Editor<'_, '_>,
    mut keyspace: Keyspace,
    load: Load,
) -> Result<u64, Error> {
    super::check_limit(editor)?;
    let (mut job, nodes) = (super::begin(editor, &keyspace.name)?, editor.nodes()?);
    let mut load = Load { range: 0, keyspace: keyspace.id, attempts: 0, is_loaded: false, ..load };
    if load.source != 0 {
        let source =
            editor.txn.keyspace(KeyspaceId(load.source))?.ok_or(Error::KeyspaceNotFound)?;
        if source.phase() != KeyspacePhase::Ready || source.id == keyspace.id {
            return Err(Error::KeyspaceNotReady);
        }
    }
    keyspace.job = job.id;
    let step = if load.is_streamed {
        let node = nodes.iter().find(|node| node.id == load.node && node.duty != Duty::Leaving);
        begin_attempt(editor, &mut keyspace, &mut load, node.ok_or(Error::MemberNotFound)?)?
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
) -> Result<Step, Error> {
    keyspace.set_phase(KeyspacePhase::Loading);
    load.range = ranges::replace_all(editor.txn, keyspace, Placement::founded(&[node.id]))?.0;
    (load.node, load.attempts) = (node.id, load.attempts + 1);
    Ok(Step::Continues(format!("loading on {}", node.name)))
}

/// Deletes the range, so that its node erases the data.
fn end_attempt(
    editor: &mut Editor<'_, '_>,
    mut keyspace: Keyspace,
    load: &mut Load,
) -> Result<(), Error> {
    (load.node, load.process, load.range, load.is_loaded) = (0, None, 0, false);
    keyspace.set_phase(KeyspacePhase::Loading);
    ranges::delete_all(editor.txn, &mut keyspace)?;
    keyspaces::put(editor.txn, &keyspace)
}

fn retry(
    editor: &mut Editor<'_, '_>,
    keyspace: Keyspace,
    load: &mut Load,
    why: String,
) -> Result<Step, Error> {
    if load.is_streamed || load.attempts >= ATTEMPTS_MAX {
        return Ok(Step::Failed(why));
    }
    end_attempt(editor, keyspace, load).map(|()| Step::Continues(why))
}

#[cfg_attr(feature = "broken", broken::variants)]
pub(super) fn next_step(
    editor: &mut Editor<'_, '_>,
    job: &mut Job,
    load: &mut Load,
    nodes: &[Node],
) -> Result<Step, Error> {
    let keyspace = editor.txn.keyspace(KeyspaceId(load.keyspace))?;
    let Some(mut keyspace) = keyspace else {
        return Ok(Step::Failed(Error::KeyspaceNotFound.to_string()));
    };
    let Some(range) = editor.txn.first_range(&keyspace)? else {
        (job.done, job.total) = (0, 0);
        return choose_node(editor, &mut keyspace, load, nodes);
    };
    // The data of a restore cannot be loaded again, so the job waits for longer.
    let gone = if load.is_streamed && load.is_loaded { Health::Dead } else { Health::Down };
    let node = nodes.iter().find(|node| node.id == load.node);
    let is_gone = node.is_none_or(|node| node.health >= gone);
    // broken WaitsForDeadLoader: let is_gone = false;
    if is_gone && !range.placement.has_quorum(nodes) {
        return retry(editor, keyspace, load, Error::LoadInterrupted.to_string());
    }
    if !load.is_loaded {
        return Ok(Step::Continues(format!("loading on {}", name_of(nodes, load.node))));
    }
    let placed = Placed { keyspace, range };
    if !placed.is_replicated(nodes) || !placed.range.placement.has_quorum(nodes) {
        let (has, needs) =
            (placed.range.placement.serving().count(), placed.replicas_possible(nodes));
        return Ok(Step::Continues(match needs {
            0 => "waiting for a node that passes the constraints, and is not drained".to_owned(),
            _ => format!("replicating: {has} of {needs} replicas"),
        }));
    }
    keyspaces::put(
        editor.txn,
        &Keyspace { phase: KeyspacePhase::Ready.into(), job: 0, ..placed.keyspace },
    )?;
    Ok(Step::Done)
}

/// A copy needs a node with a replica of its source. Later attempts prefer other nodes.
fn choose_node(
    editor: &mut Editor<'_, '_>,
    keyspace: &mut Keyspace,
    load: &mut Load,
    nodes: &[Node],
) -> Result<Step, Error> {
    let source = editor.txn.placed_keyspace(KeyspaceId(load.source))?;
    let source = source.map(|source| source.range.placement);
    if load.source != 0 && source.as_ref().is_none_or(|source| source.is_lost(nodes)) {
        return Ok(Step::Failed(Error::KeyspaceNotFound.to_string()));
    }
    let is_possible = |node: &&Node| {
        let has_data = match &source {
            Some(source) => {
                source.has_quorum(nodes) && source.serving().any(|one| one.node == node.id)
            }
            None => keyspace.rules.allow(&node.locality),
        };
        has_data && node.is_up() && matches!(node.duty, Duty::Serving | Duty::Draining)
    };
    let rank = |node: &&Node| {
        (node.disk == Disk::Full, !keyspace.rules.allow(&node.locality), node.duty != Duty::Serving)
    };
    let mut possible: Vec<&Node> = nodes.iter().filter(is_possible).collect();
    let best = possible.iter().map(rank).min();
    possible.retain(|node| Some(rank(node)) == best);
    let turn = usize::try_from(keyspace.id + u64::from(load.attempts)).unwrap_or(0);
    match turn.checked_rem(possible.len()) {
        Some(at) => begin_attempt(editor, keyspace, load, possible[at]),
        None if load.source == 0 => {
            Ok(Step::Continues("waiting for a node that passes the constraints".to_owned()))
        }
        None => Ok(Step::Continues("waiting for a quorum of the keyspace to copy".to_owned())),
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
    let mut step = Step::Continues(job.status.clone());
    match change.action() {
        JobAction::Claim => load.process = load.process.or(Some(change.process)),
        JobAction::Retry => step = retry(editor, keyspace, &mut load, error)?,
        _ if load.process != Some(change.process) => {}
        JobAction::Fail => step = Step::Failed(error),
        JobAction::Loaded => {
            (load.is_loaded, job.done, job.total) = (true, change.done, change.done);
            keyspace.set_phase(KeyspacePhase::Replicating);
            keyspaces::put(editor.txn, &keyspace)?;
            step = next_step(editor, &mut job, &mut load, &editor.nodes()?)?;
        }
        _ => (job.done, job.total) = (job.done.max(change.done), change.total),
    }
    super::save(editor, Job { work: Some(Work::Load(load)), ..job }, step)
}
