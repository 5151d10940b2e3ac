//! The job in which a new member takes the place of one that is dead or corrupt.
//!
//! A node that has lost its data has also lost its votes and promises, so it cannot continue under its old id.
//!
//! 1. The job removes the old member. The cluster survives as many failures as before, because that member is down anyway.
//! 2. It adds the new member as a learner, so that the quorum does not depend on it yet.
//! 3. It promotes the learner when that has the data.
//! 4. It ends when all keyspaces have the replicas that the new member makes possible.

use keyspace::{Error, parse_urls};
use prost::Message;
use proto::etcdserverpb::MemberAddRequest;

use super::{Job, JobStep, Work};
use crate::change::Editor;
use crate::members::{self, Members};
use crate::{Catalog as _, NodeRecord, nodes};

/// The arguments and the state of a replacement.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Replacement {
    /// The old member, or 0 if it was already removed.
    #[prost(fixed64, tag = "1")]
    pub old: u64,
    /// The peer URLs of the new member.
    #[prost(string, repeated, tag = "2")]
    pub peer_urls: Vec<String>,
    /// Whether the job ends when the learner has started.
    #[prost(bool, tag = "3")]
    pub stays_learner: bool,
    /// The new member, as soon as it was added.
    #[prost(fixed64, tag = "4")]
    pub new: u64,
    /// The revision of the catalog at which the job first saw the new member as a voter, or 0. Only a later survey can end the job.
    #[prost(int64, tag = "5")]
    pub promoted_at: i64,
    /// The locality of the old member, if the new member has the same URLs. The new member keeps it until it publishes its own.
    #[prost(string, repeated, tag = "6")]
    pub locality: Vec<String>,
}

pub(super) fn begin(editor: &mut Editor<'_, '_>, asked: Replacement) -> Result<u64, Error> {
    let peer_urls = parse_urls(&asked.peer_urls)?;
    for job in editor.txn.running_jobs()? {
        match &job.work {
            // The member to replace is the one that a running job has added, so that job can no longer succeed.
            Some(Work::Replacement(running)) if running.new != 0 && running.new == asked.old => {
                super::cancel(editor, job.id)?;
            }
            Some(Work::Replacement(running)) if running.peer_urls == peer_urls => return Ok(job.id),
            _ => {}
        }
    }
    super::check_limit(editor)?;
    // The removal of the old member cannot be undone, so check now for anything that would prevent adding the new member.
    let members = Members::of(editor)?;
    members.check_urls_unused(asked.old, &peer_urls)?;
    members.check_place_for_learner(asked.old)?;
    let old = if asked.old == 0 {
        NodeRecord::default()
    } else {
        nodes::existing(editor.txn, asked.old)?
    };
    let locality = if old.peer_urls == peer_urls { old.locality } else { Vec::new() };
    let work = Some(Work::Replacement(Replacement {
        peer_urls,
        new: 0,
        promoted_at: 0,
        locality,
        ..asked
    }));
    let job = Job { work, ..super::begin(editor, "")? };
    let id = job.id;
    super::save(editor, job, JobStep::Continues(String::new())).map(|()| id)
}

pub(super) fn next_step(
    editor: &mut Editor<'_, '_>,
    job: &mut Replacement,
) -> Result<JobStep, Error> {
    // The functions that change members write nothing before their last check has passed. So the job can continue after their errors.
    let outcome = |doing: &str, result: Result<(), Error>| match result {
        Ok(()) => Ok(JobStep::Continues(doing.to_owned())),
        Err(error @ Error::Storage(_)) => Err(error),
        Err(error @ (Error::PeerUrlExist | Error::TooManyLearners)) => {
            Ok(JobStep::Failed(error.to_string()))
        }
        Err(error) => Ok(JobStep::Continues(format!("{doing}: {error}"))),
    };
    if nodes::existing(editor.txn, job.old).is_ok() {
        return outcome("removing the old member", members::remove(editor, job.old).map(drop));
    }
    if job.new == 0 {
        let request = MemberAddRequest { peer_urls: job.peer_urls.clone(), is_learner: true };
        let added = if editor.may_change_votes() { members::add(editor, &request) } else { Ok(0) };
        if let Ok(id @ 1..) = added {
            let new =
                NodeRecord { locality: job.locality.clone(), ..nodes::existing(editor.txn, id)? };
            nodes::put(editor.txn, &new)?;
        }
        return outcome("adding the new member", added.map(|id| job.new = id));
    }
    let Ok(new) = nodes::existing(editor.txn, job.new) else {
        return Ok(JobStep::Failed("the new member was removed".to_owned()));
    };
    if new.name.is_empty() {
        return outcome("waiting for the start of the new member", Ok(()));
    }
    if job.stays_learner {
        return Ok(JobStep::Done);
    }
    if new.is_learner {
        let promoted =
            if editor.may_change_votes() { members::promote(editor, job.new) } else { Ok(()) };
        return outcome("promoting the new member", promoted);
    }
    if job.promoted_at == 0 {
        job.promoted_at = editor.txn.revision().0;
    }
    let survey = &editor.facts.survey;
    Ok(match survey.under_replicated {
        0 if survey.revision >= job.promoted_at => JobStep::Done,
        0 => JobStep::Continues("counting the replicas".to_owned()),
        count => JobStep::Continues(format!("ranges that lack a replica: {count}")),
    })
}
