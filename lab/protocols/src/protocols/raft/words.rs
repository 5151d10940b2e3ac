//! The texts that the page and the story show for Raft.
//!
//! The core numbers replicas from 1. The texts use the lab's names, `n0` first.

use std::fmt;

use raft::{
    Body, LogPosition, Membership, MembershipStep, Message, Payload, Refused, ReplicaId, RoleKind,
    Stopped, Term,
};

use super::adapter::{Output, Packet, node, value_in};
use crate::words::{listed, names};

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applied { index, term, what } => {
                write!(f, "{}, entry {index} of term {term}", in_full(what))
            }
            Self::Done(index) => write!(f, "done, by entry {index}"),
            Self::Read(index, None) => write!(f, "the state after entry {index}"),
            Self::Read(index, Some(value)) => {
                write!(f, "the state after entry {index}, with v{value}")
            }
            Self::Refused(why) => write!(f, "refused: {why}"),
            Self::Overwritten(index) => {
                write!(f, "not done: another leader has overwritten entry {index}")
            }
        }
    }
}

/// What a replica did, as a verb and its object.
pub(super) fn decides(output: &Output) -> String {
    match output {
        Output::Applied { .. } => format!("applies {output}"),
        _ => format!("decides {output}"),
    }
}

impl fmt::Display for Packet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Forwarded(id, command) => write!(f, "request {id}: {command}"),
            Self::Raft(message, _) => f.write_str(&describe(message)),
        }
    }
}

fn describe(message: &Message) -> String {
    let term = message.term;
    let is = |granted: bool| if granted { "granted" } else { "refused" };
    match &message.body {
        Body::PreVote { campaign_term, last } => {
            format!("PreVote, term {campaign_term}, log ends with {}", entry(*last))
        }
        Body::PreVoteResponse { campaign_term, granted, .. } => {
            format!("PreVote, term {campaign_term}: {}", is(*granted))
        }
        Body::Vote { last, .. } => {
            format!("RequestVote, term {term}, log ends with {}", entry(*last))
        }
        Body::VoteResponse { granted, .. } => format!("RequestVote, term {term}: {}", is(*granted)),
        Body::Append { prev, entries, commit, .. } => {
            let entries =
                entries.iter().map(|one| format!("{} (term {})", text(&one.payload), one.term));
            let entries = listed(entries.collect()).unwrap_or_else(|| "no entries".to_owned());
            format!(
                "AppendEntries, term {term}, after {}: {entries}; committed up to {commit}",
                entry(*prev)
            )
        }
        Body::AppendAccepted { matched, .. } => {
            format!("AppendEntries, term {term}: success, the logs match up to {matched}")
        }
        Body::AppendRejected { rejected, hint, .. } => {
            format!("AppendEntries, term {term}: no match at {rejected}, try {}", entry(*hint))
        }
        Body::Heartbeat { commit, .. } => {
            format!("Heartbeat, term {term}, committed up to {}", commit.index)
        }
        Body::HeartbeatResponse { .. } => format!("Heartbeat, term {term}: success"),
        Body::Commit { commit } => format!("Commit, term {term}, up to {}", entry(*commit)),
        Body::InstallSnapshot { snapshot, .. } => {
            format!("InstallSnapshot, term {term}, up to {}", entry(snapshot.position))
        }
        Body::TimeoutNow => format!("TimeoutNow, term {term}: start an election at once"),
        Body::StaleTerm => format!("StaleTerm: the current term is {term}"),
        Body::Fortify => format!("Fortify, term {term}"),
        Body::Fortified { epoch } => format!("Fortified, term {term}, epoch {epoch}"),
        Body::Counted { epoch, commit } => {
            format!("Counted, term {term}, epoch {epoch}, committed up to {}", commit.index)
        }
        Body::Release => format!("Release, term {term}"),
        Body::Released => format!("Released, term {term}"),
    }
}

/// The reason why a replica has stopped for good.
pub(super) fn stopped(why: &Stopped) -> String {
    match why {
        Stopped::TwoLeaders { term, known, other } => {
            format!("two leaders in term {term}, {}", names([node(*known), node(*other)]))
        }
        Stopped::CommittedConflict { committed, other } => format!(
            "{} is committed here, but the leader has {} in its place",
            entry(*committed),
            entry(*other)
        ),
        other => other.to_string(),
    }
}

/// The reason why a replica refuses a request.
pub(super) fn refused(why: &Refused) -> String {
    match why {
        Refused::Transferring { to } => {
            format!("leadership is being transferred to {}", node(*to))
        }
        other => other.to_string(),
    }
}

pub(super) fn role_name(role: RoleKind) -> &'static str {
    match role {
        RoleKind::Follower => "follower",
        RoleKind::PreCandidate => "pre-candidate",
        RoleKind::Candidate => "candidate",
        RoleKind::Leader => "leader",
    }
}

/// A change of role, as a verb and its object.
pub(super) fn takes_role(role: RoleKind, term: Term, leader: Option<ReplicaId>) -> String {
    match (role, leader) {
        (RoleKind::Leader, _) => format!("leads term {term}"),
        (RoleKind::Follower, Some(leader)) => format!("follows {} in term {term}", node(leader)),
        _ => format!("is a {} in term {term}", role_name(role)),
    }
}

/// The names of the voters, separated by spaces.
pub(super) fn members(membership: &Membership) -> String {
    let voters: Vec<String> = membership.voters.iter().map(|&id| node(id).to_string()).collect();
    voters.join(" ")
}

/// The names of the voters, for a sentence. In a joint configuration, each half must have its own majority.
pub(super) fn voters(membership: &Membership) -> String {
    let now = names(membership.voters.iter().map(|&id| node(id)));
    if membership.voters_outgoing.is_empty() {
        return now;
    }
    let before = names(membership.voters_outgoing.iter().map(|&id| node(id)));
    format!("{now}, and until the change is complete also {before}")
}

pub(super) fn entry(at: LogPosition) -> String {
    format!("entry {} of term {}", at.index, at.term)
}

/// The short form of a payload: `v7`, `empty`, `+n3` for a membership change.
pub(super) fn text(payload: &Payload) -> String {
    match payload {
        Payload::Empty => "empty".to_owned(),
        Payload::Data(_) => value_in(payload).map_or_else(String::new, |value| format!("v{value}")),
        Payload::Membership(change) => {
            let step = |step: &MembershipStep| match step {
                MembershipStep::AddVoter(id) => format!("+{}", node(*id)),
                MembershipStep::AddLearner(id) => format!("~{}", node(*id)),
                MembershipStep::Remove(id) => format!("-{}", node(*id)),
            };
            change.steps.iter().map(step).collect::<Vec<_>>().join(" ")
        }
    }
}

/// Turns the short form of a payload into words: `v7`, `an empty entry`, `adding n3`.
pub(super) fn in_full(short: &str) -> String {
    if short == "empty" {
        return "an empty entry".to_owned();
    }
    let steps = short.split(' ').map(|step| match (step.get(..1), step.get(1..)) {
        (Some("+"), Some(who)) => format!("adding {who}"),
        (Some("~"), Some(who)) => format!("making {who} a learner"),
        (Some("-"), Some(who)) => format!("removing {who}"),
        _ => step.to_owned(),
    });
    listed(steps.collect()).unwrap_or_default()
}
