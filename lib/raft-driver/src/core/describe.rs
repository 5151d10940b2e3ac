//! Frames as text, for the story of a simulation and for the log of a transport.

use bytes::Bytes;
use prost::Message as _;
use raft::{Body, Message};

use super::wire::{Frame, Packet, Received};

/// The name of the message in a frame, and its main fields. A position is `index@term`, and `#7` is the number of an attempt.
pub fn describe(frame: Bytes) -> (&'static str, String) {
    let Ok(Frame { packet: Some(packet), .. }) = Frame::decode(frame) else {
        return ("Invalid", String::new());
    };
    match packet {
        Packet::Raft(message) => match Message::try_from(message) {
            Ok(message) => describe_raft(&message),
            Err(error) => ("Invalid", error.to_string()),
        },
        Packet::Propose(one) => {
            ("Propose", format!("#{} for term {}", one.ticket.number, one.term))
        }
        Packet::Refusal(one) => ("Refusal", format!("#{}: {}", one.ticket.number, one.reason)),
        Packet::Read(ticket) => ("Read", format!("#{}", ticket.number)),
        Packet::ReadIndex(one) => ("ReadIndex", format!("#{} is {}", one.ticket.number, one.index)),
        Packet::StatusRequest(()) => ("StatusRequest", "before a recovery".to_owned()),
        Packet::Status(one) => ("Status", format!("last {}@{}", one.last_index, one.last_term)),
        Packet::Chunk(one) if one.data.is_empty() => {
            ("SnapshotProbe", format!("for {} bytes", one.file.bytes))
        }
        Packet::Chunk(one) => {
            ("SnapshotChunk", format!("at byte {} of {}", one.offset, one.file.bytes))
        }
        Packet::Received(Received { refusal: Some(refusal), .. }) => ("SnapshotRefused", refusal),
        Packet::Received(one) => ("SnapshotReceived", format!("{} bytes", one.bytes)),
    }
}

fn describe_raft(Message { term, body, .. }: &Message) -> (&'static str, String) {
    let answer = |granted: bool| if granted { "granted" } else { "refused" };
    match body {
        Body::PreVote { campaign_term, last } => {
            ("PreVote", format!("for term {campaign_term}, last {last}"))
        }
        Body::PreVoteResponse { campaign_term, granted, .. } => {
            ("PreVoteResponse", format!("for term {campaign_term}, {}", answer(*granted)))
        }
        Body::Vote { last, .. } => ("Vote", format!("term {term}, last {last}")),
        Body::VoteResponse { granted, .. } => {
            ("VoteResponse", format!("term {term}, {}", answer(*granted)))
        }
        Body::Append { prev, entries, commit, .. } => {
            ("Append", format!("term {term}, {} after {prev}, commit {commit}", entries.len()))
        }
        Body::AppendAccepted { matched, .. } => ("AppendAccepted", format!("up to {matched}")),
        Body::AppendRejected { rejected, hint, .. } => {
            ("AppendRejected", format!("at {rejected}, has {hint}"))
        }
        Body::Heartbeat { .. } => ("Heartbeat", format!("term {term}")),
        Body::HeartbeatResponse { .. } => ("HeartbeatResponse", format!("term {term}")),
        Body::Commit { commit } => ("Commit", format!("up to {commit}")),
        Body::TimeoutNow => ("TimeoutNow", format!("term {term}")),
        Body::StaleTerm => ("StaleTerm", format!("term {term}")),
        other => ("Unexpected", format!("{other:?}")),
    }
}
