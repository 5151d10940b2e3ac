//! The job in which a keyspace follows a source. The crate `migration` has its stages; this module ties them to the other records.
//!
//! - The job runs on a node with a replica of the copy, or on any permitted node while there is none.
//! - That node loads each snapshot with an ordinary [`Load`], which replaces the only range of the keyspace.
//! - If the job ends without a cutover, the keyspace is deleted. Otherwise clients could write to both sides.

use keyspace::{Error, Response, Transaction};
use migration::{Action, Follow, Stage};
use placement::{Duty, Health, Node};
use prost::Message;

use super::{Job, JobState, JobStep, Load, Work};
use crate::change::Editor;
use crate::splits_and_merges::{self, SplitMergeRequest};
use crate::{
    Catalog as _, Keyspace, KeyspaceChange, KeyspaceId, KeyspacePhase, all_members, keyspaces,
};

/// The state of the job.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FollowJob {
    /// The source and the progress.
    #[prost(message, required, tag = "1")]
    pub record: Follow,
    /// The id of the keyspace. The catalog sets this field and the following ones.
    #[prost(uint64, tag = "2")]
    pub keyspace: u64,
    /// Whether the keyspace is `default`, and still has its former ranges instead of a copy.
    #[prost(bool, tag = "3")]
    pub has_former_ranges: bool,
    #[prost(bool, tag = "4")]
    has_default_quota: bool,
}

impl FollowJob {
    /// Whether the next load [raises the quota](Load::fits_quota_to_data). Only the first copy does, because an administrator is waiting
    /// for it. Otherwise a source could make its copy grow without a limit: it would compact the events that the quota has refused, which
    /// forces a new load.
    #[must_use]
    pub fn fits_quota_to_data(&self) -> bool {
        self.has_default_quota && self.record.stage() == Stage::Copying
    }

    /// The settings of the source, unless they are invalid.
    #[must_use]
    pub fn inheritance(&self) -> crate::Inheritance {
        let valid = self
            .record
            .source_settings
            .clone()
            .filter(|all| crate::check_keyspace_settings(all).is_ok());
        crate::Inheritance::of(*valid.unwrap_or_default())
    }
}

impl Job {
    /// Its state, if it follows a source.
    #[must_use]
    pub fn follow(&self) -> Option<&FollowJob> {
        match &self.work {
            Some(Work::Follow(follow)) => Some(follow),
            _ => None,
        }
    }
}

fn running(editor: &Editor<'_, '_>, id: u64) -> Result<(Job, FollowJob), Error> {
    let job = editor.txn.job(id)?.ok_or(Error::JobNotFound)?;
    let follow = job.follow().cloned().ok_or(Error::JobNotFound)?;
    if job.state() == JobState::Running { Ok((job, follow)) } else { Err(Error::JobHasEnded) }
}

/// Drops the settings of the source that this cluster cannot store, because the source has a later cluster version.
fn keep_storable(txn: &Transaction<'_>, record: &mut Follow) -> Result<(), Error> {
    let active = txn.version_record()?.active();
    if let Some(settings) = &mut record.source_settings {
        **settings = crate::keyspace_settings::storable(std::mem::take(&mut **settings), active);
    }
    Ok(())
}

fn save(
    editor: &mut Editor<'_, '_>,
    mut job: Job,
    mut follow: FollowJob,
    step: JobStep,
) -> Result<(), Error> {
    let record = &mut follow.record;
    keep_storable(editor.txn, record)?;
    if record.stage() < Stage::Promoted {
        let since_s = record.behind_since_s.unwrap_or(editor.facts.unix_time_s);
        record.behind_since_s = (!record.trouble.is_empty()).then_some(since_s);
    }
    job.done = follow.record.revision.unsigned_abs();
    job.total = follow.record.source_revision.unsigned_abs();
    job.work = Some(Work::Follow(Box::new(follow)));
    super::save(editor, job, step)
}

/// Lets a new keyspace, or `default`, follow a source. Returns the id of the job.
pub(crate) fn begin(
    editor: &mut Editor<'_, '_>,
    mut change: KeyspaceChange,
    found: Option<Keyspace>,
) -> Result<u64, Error> {
    let record = *change.follow.take().ok_or(Error::NotCapable)?;
    if let Some(found) = found.as_ref().filter(|found| found.follow_job != 0) {
        return change_source(editor, found.follow_job, record);
    }
    super::check_limit(editor)?;
    let job = super::begin(editor, &change.name)?;
    let has_former_ranges = found.is_some();
    let has_default_quota = change.settings.quota_bytes.is_none();
    // The copy must have one range, so the requested splits wait in the queue until the promotion.
    let split_at = std::mem::take(&mut change.split_at);
    let mut keyspace = match found {
        Some(default) if default.id() == KeyspaceId::DEFAULT && default.job == 0 => default,
        found => {
            let whole = KeyspaceChange { prefix_rules: Vec::new(), ..change.clone() };
            let (new, _) = keyspaces::prepare(editor, &whole, found)?;
            Keyspace { phase: KeyspacePhase::Loading.into(), ..new }
        }
    };
    all_members::end_for_split(editor, &mut keyspace)?;
    keyspace.follow_job = job.id;
    for key in split_at {
        splits_and_merges::enqueue(
            editor.txn,
            &mut keyspace,
            SplitMergeRequest { key, ..SplitMergeRequest::default() },
        )?;
    }
    let mut follow =
        FollowJob { record, keyspace: keyspace.id, has_former_ranges, has_default_quota };
    keyspaces::update(editor, keyspace, change)?;
    let step = next_step(editor, &mut follow, &editor.nodes()?)?;
    let id = job.id;
    save(editor, job, follow, step).map(|()| id)
}

/// Lets a keyspace that is restored as a copy follow its source again. The caller stores the keyspace, and loads it.
pub(crate) fn resume(
    editor: &mut Editor<'_, '_>,
    keyspace: &mut Keyspace,
    mut record: Follow,
) -> Result<(), Error> {
    if keyspace.is_split() {
        return Err(Error::Unsafe("the copy of a source has one range".to_owned()));
    }
    let job = super::begin(editor, &keyspace.name)?;
    keyspace.follow_job = job.id;
    record.position.set_stage(Stage::Following);
    record.is_restored = true;
    record.inherit(0);
    assert_eq!(record.stage(), Stage::Following, "M8: a restored copy promotes only on request");
    assert!(!record.position.may_be_frozen, "M8: a restored copy owns no alarm");
    assert!(record.position.is_superseded, "M10: a restored copy does not trust its source yet");
    "the copy is from a backup, and has not caught up yet".clone_into(&mut record.trouble);
    let step = JobStep::Continues(record.status());
    save(editor, job, FollowJob { record, keyspace: keyspace.id, ..FollowJob::default() }, step)
}

/// Lets a restored keyspace watch its former source again (L5), unless a job still does.
pub(crate) fn watch_again(
    editor: &mut Editor<'_, '_>,
    keyspace: &Keyspace,
    record: Follow,
) -> Result<(), Error> {
    let jobs = editor.txn.running_jobs()?;
    if jobs.iter().filter_map(Job::follow).any(|follow| follow.keyspace == keyspace.id) {
        return Ok(());
    }
    let job = super::begin(editor, &keyspace.name)?;
    let step = JobStep::Continues(record.status());
    save(editor, job, FollowJob { record, keyspace: keyspace.id, ..FollowJob::default() }, step)
}

/// Names a job that watches a former source in its keyspace, so that the backup of the keyspace has that source.
pub(super) fn link(txn: &mut Transaction<'_>, job: u64, follow: &FollowJob) -> Result<(), Error> {
    if follow.record.stage() == Stage::Retiring
        && txn.version_record()?.active() >= cluster_version::ClusterVersion::SECOND
        && let Some(keyspace) = txn.keyspace(KeyspaceId(follow.keyspace))?
        && keyspace.retiring_job == 0
    {
        keyspaces::put(txn, &Keyspace { retiring_job: job, ..keyspace })?;
    }
    Ok(())
}

/// Resets all jobs that follow a source when a recovery begins, because the lost entries may have recorded a cutover (M8).
pub(crate) fn inherit_all(txn: &mut Transaction<'_>, unix_time_s: u64) -> Result<(), Error> {
    for mut job in txn.running_jobs()? {
        if let Some(Work::Follow(follow)) = &mut job.work {
            follow.record.inherit(crate::recovery_epochs::skip(follow.record.epoch, unix_time_s));
            super::put(txn, &job)?;
        }
    }
    Ok(())
}

/// Ends the job in a copy of the cluster, without any call to the source. A keyspace with data remains, and the caller forks it.
pub(super) fn separate(editor: &mut Editor<'_, '_>, id: u64) -> Result<(), Error> {
    let (job, mut follow) = running(editor, id)?;
    let keyspace = editor.txn.keyspace(KeyspaceId(follow.keyspace))?;
    let ready = keyspace.filter(|one| {
        one.phase() == KeyspacePhase::Ready && follow.record.stage() > Stage::Copying
    });
    let Some(keyspace) = ready else { return super::abandon(editor, id) };
    keyspaces::put(editor.txn, &Keyspace { follow_job: 0, ..keyspace })?;
    follow.record.position.set_stage(Stage::Retiring);
    save(editor, job, follow, JobStep::Done)
}

/// Handles a request to follow for a keyspace that already has a job, and returns the id of that job. The request may be a retry, or may
/// name further endpoints of the same source, other files, or a successor of the source. For a successor, the caller passes the timeline of
/// the copy.
fn change_source(editor: &mut Editor<'_, '_>, id: u64, new: Follow) -> Result<u64, Error> {
    let (job, mut follow) = running(editor, id)?;
    let record = &mut follow.record;
    let shares_endpoint =
        new.source.endpoints.iter().any(|one| record.source.endpoints.contains(one));
    // Two etcd clusters can have the same id, so the same source must also share an endpoint.
    let has_same_id = new.identity.cluster_id == record.identity.cluster_id;
    let is_same = has_same_id && shares_endpoint && new.source.keyspace == record.source.keyspace;
    let is_successor = !has_same_id
        && new.identity.timeline == record.identity.timeline
        && record.stage() == Stage::Following
        && !record.position.may_be_frozen;
    if !is_same && !is_successor {
        return Err(Error::Unsafe(format!(
            "keyspace {} already follows {}: a new list of endpoints must keep one of these, or be of a keyspace that has taken over \
             from that source with all that the copy has",
            job.keyspace,
            record.shown_source()
        )));
    }
    if is_successor {
        record.change_store(new.identity);
    }
    if is_successor || record.source != new.source {
        record.source = new.source;
        record.assign(record.node);
        describe_again(editor.txn, follow.keyspace)?;
    }
    let step = JobStep::Continues(record.status());
    save(editor, job, follow, step).map(|()| id)
}

/// Rewrites the record of a keyspace unchanged. That makes its leader rebuild the description for its backup, which names the source.
fn describe_again(txn: &mut Transaction<'_>, id: u64) -> Result<(), Error> {
    txn.keyspace(KeyspaceId(id))?.map_or(Ok(()), |keyspace| keyspaces::put(txn, &keyspace))
}

/// Replaces the ranges of a keyspace by one that the session with this epoch loads. Returns the id of that job.
pub(crate) fn reload(
    editor: &mut Editor<'_, '_>,
    mut keyspace: Keyspace,
    epoch: u64,
    load: Load,
) -> Result<u64, Error> {
    let (job, mut follow) = running(editor, keyspace.follow_job)?;
    if follow.record.epoch != epoch || follow.record.stage() >= Stage::Freezing {
        return Err(Error::ReplayDeposed);
    }
    if keyspace.job != 0 {
        return Err(Error::KeyspaceNotReady);
    }
    let load =
        Load { is_copy_of_source: true, fits_quota_to_data: follow.fits_quota_to_data(), ..load };
    follow.has_former_ranges = false;
    follow.record.is_restored = false;
    let step = JobStep::Continues(job.status.clone());
    save(editor, job, follow, step)?;
    keyspaces::drop_copy(editor.txn, &mut keyspace)?;
    super::begin_load(editor, keyspace, load)
}

/// Evaluates a change of the record. The response has the epoch after it.
pub(super) fn change(
    editor: &mut Editor<'_, '_>,
    id: u64,
    change: &migration::Change,
) -> Result<Response, Error> {
    let (job, mut follow) = running(editor, id)?;
    if matches!(change.action(), Action::Promote | Action::Claim) {
        job.check_unpaused()?;
    }
    let keyspace =
        editor.txn.keyspace(KeyspaceId(follow.keyspace))?.ok_or(Error::KeyspaceNotFound)?;
    let record = &mut follow.record;
    let before = record.stage();
    let identity = record.identity;
    let settings = record.source_settings.clone();
    record.apply(change)?;
    keep_storable(editor.txn, record)?;
    if record.identity != identity || record.source_settings != settings {
        describe_again(editor.txn, keyspace.id)?;
    }
    if change.action() == Action::Force && !has_copy(editor, &keyspace)? {
        return Err(Error::KeyspaceNotReady);
    }
    if record.stage() != before {
        let reason = if record.stage() < before {
            format!(" again: {}", change.text)
        } else {
            String::new()
        };
        let what = format!("is {}{reason:.600}", record.stage().name());
        super::record(editor, &job, what.trim_end_matches([':', ' ']))?;
    }
    if record.stage() == Stage::Retiring && keyspace.follow_job == id {
        keyspaces::put(editor.txn, &Keyspace { follow_job: 0, ..keyspace })?;
    }
    let step = match record.stage() {
        Stage::Copying if !record.failure.is_empty() => JobStep::Failed(record.failure.clone()),
        _ if change.action() == Action::Finish => JobStep::Done,
        _ => JobStep::Continues(record.status()),
    };
    let response = Response::Created(record.epoch);
    link(editor.txn, id, &follow)?;
    save(editor, job, follow, step).map(|()| response)
}

fn has_copy(editor: &Editor<'_, '_>, keyspace: &Keyspace) -> Result<bool, Error> {
    let nodes = editor.nodes()?;
    let range = editor.txn.first_range(keyspace)?;
    Ok(keyspace.phase() == KeyspacePhase::Ready
        && range.is_some_and(|range| !range.placement.is_lost(&nodes)))
}

/// Gives the job to another node if its own has failed, or has lost its replica.
pub(super) fn next_step(
    editor: &Editor<'_, '_>,
    follow: &mut FollowJob,
    nodes: &[Node],
) -> Result<JobStep, Error> {
    let Some(keyspace) = editor.txn.keyspace(KeyspaceId(follow.keyspace))? else {
        return Ok(JobStep::Done);
    };
    let record = &mut follow.record;
    let placement = editor.txn.first_range(&keyspace)?.unwrap_or_default().placement;
    let needs_replica = keyspace.phase() == KeyspacePhase::Ready && !placement.is_lost(nodes);
    let is_suitable = |node: &&Node| {
        if needs_replica {
            placement.serving().any(|replica| replica.node == node.id)
        } else {
            node.duty != Duty::Leaving && keyspace.rules.allow(&node.locality)
        }
    };
    // During a freeze, clients are waiting, so move the job as soon as its node is silent. At other times, a short silence must not
    // interrupt a snapshot.
    let failed = if record.position.may_be_frozen { Health::Silent } else { Health::Down };
    // If no node with a replica is available, use any node. It can still lift an alarm, and report the trouble.
    let has_suitable = nodes.iter().filter(is_suitable).any(|node| node.health < failed);
    let candidates =
        nodes.iter().filter(|node| is_suitable(node) || (needs_replica && !has_suitable));
    if !candidates.clone().any(|node| node.id == record.node && node.health < failed) {
        // Prefer the leader, and then a healthy node. The hash spreads the jobs that have no copy yet over the nodes.
        let spread = |node: &Node| node.id.wrapping_mul(2 * keyspace.id + 1);
        let rank = |node: &&Node| (node.id != placement.leader, node.health, spread(node));
        match candidates.filter(|node| node.is_up()).min_by_key(rank) {
            Some(node) => record.assign(node.id),
            None => {
                return Ok(JobStep::Continues(format!(
                    "{}: waiting for a node",
                    record.stage().name()
                )));
            }
        }
    }
    Ok(JobStep::Continues(record.status()))
}

/// Checks that an administrator may end the job.
pub(super) fn check_cancel(job: &Job, record: &Follow) -> Result<(), Error> {
    let is_needed = record.position.may_be_frozen || record.stage() == Stage::Promoted;
    if is_needed && record.stage() != Stage::Retiring {
        let name = &job.keyspace;
        return Err(Error::Unsafe(format!(
            "a promotion may have frozen the source of keyspace {name}: use `quorate keyspace unfollow {name}`"
        )));
    }
    Ok(())
}

/// Cleans up when the job ends. Without a cutover, this deletes the keyspace, unless it is a `default` that still has its former ranges.
pub(super) fn ended(editor: &mut Editor<'_, '_>, follow: &FollowJob) -> Result<(), Error> {
    let id = KeyspaceId(follow.keyspace);
    let Some(keyspace) = editor.txn.keyspace(id)? else { return Ok(()) };
    if follow.record.stage() == Stage::Retiring {
        return keyspaces::put(editor.txn, &Keyspace { retiring_job: 0, ..keyspace });
    }
    if keyspace.job != 0 {
        super::cancel(editor, keyspace.job)?;
    }
    let mut keyspace = Keyspace { follow_job: 0, ..editor.txn.keyspace(id)?.unwrap_or(keyspace) };
    if follow.has_former_ranges {
        return keyspaces::put(editor.txn, &keyspace);
    }
    // The phase decides whether `delete` marks the name as used, which it must if clients have used the keyspace. `default` keeps its
    // record, so it must remain not ready.
    let had_clients = follow.record.stage() > Stage::Copying && id != KeyspaceId::DEFAULT;
    keyspace.set_phase(if had_clients { KeyspacePhase::Ready } else { KeyspacePhase::Loading });
    keyspaces::delete(editor.txn, keyspace)
}
