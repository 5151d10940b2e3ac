//! Records what happens in a simulation: a hash of all events, a story in words, and a trace as data.
//!
//! # Trace files
//!
//! `quorate-sim trace` writes one JSON object, a [`File`]. It contains the plan, the result, and a list of
//! [`TraceEvent`]s ordered by time. Each event has the fields `at_us` and `kind` (a [`TraceEventKind`] in snake case),
//! and the fields of its kind. Initial members are named `n1`, `n2` and so on. Names of members that were added later
//! contain their 64-bit id in hexadecimal. A member exists from its first `status` event. The lab shows such a file
//! with `quorate-lab --trace FILE`.
//!
//! A frame is on the network from its `message` events until its `arrives` event. A lost frame has no `arrives` event,
//! and `lost_us` is the time at which it would have arrived. A duplicated frame has two. Frames without consensus
//! messages are not recorded. They contain forwarded requests or the heartbeats of stores.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::{Plan, Violation};

/// The version of this format.
pub const FORMAT: u32 = 3;

/// The contents of a trace file.
#[derive(Debug, Serialize)]
pub struct File<'a> {
    /// [`FORMAT`].
    pub format: u32,
    /// The plan of the simulation.
    pub plan: &'a Plan,
    /// The name of the broken variant that was active.
    pub variant: Option<&'a str>,
    /// The hash of all events, in hexadecimal.
    pub hash: String,
    /// The rule that was violated. The simulation ends with the first violation.
    pub broken: Option<Breach>,
    /// All events.
    pub events: &'a [TraceEvent],
}

/// A violation of a rule.
#[derive(Debug, Serialize)]
pub struct Breach {
    /// The name of the rule.
    pub rule: &'static str,
    /// What was observed.
    pub what: String,
    /// Microseconds of simulated time.
    pub at_us: u64,
}

/// The recorder of a simulation.
#[derive(Debug)]
pub struct Trace {
    hash: u64,
    detail: Detail,
    lines: Vec<String>,
    events: Vec<TraceEvent>,
}

impl From<&Violation> for Breach {
    fn from(violation: &Violation) -> Self {
        let at_us = u64::try_from(violation.at.as_micros()).unwrap_or(u64::MAX);
        Self { rule: violation.rule, what: violation.what.clone(), at_us }
    }
}

/// An event of a trace. Files contain the `events` in the order of their times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TraceEvent {
    /// Microseconds of simulated time.
    pub at_us: u64,
    /// The kind of the event and its fields.
    #[serde(flatten)]
    pub kind: TraceEventKind,
}

/// The kinds of events. The name of the kind is in the field `kind`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum TraceEventKind {
    /// A line of the story: a fault, the start or end of a process, a request or a response.
    StoryLine {
        /// The line.
        words: String,
    },
    /// The consensus status of a member has changed.
    Consensus {
        /// The member.
        member: String,
        /// The new status. Its fields are in the same object.
        #[serde(flatten)]
        raft: RaftStatus,
    },
    /// The process of a member has started, stopped or paused.
    Status {
        /// The member.
        member: String,
        /// The new status.
        status: ProcessStatus,
    },
    /// The set of interrupted links has changed.
    Links {
        /// All interrupted links, from one member to another.
        cut: Vec<(String, String)>,
    },
    /// A member sends a consensus message.
    Message {
        /// The frame that contains the message. A frame may contain several messages.
        frame: u64,
        /// The sender.
        from: String,
        /// The receiver.
        to: String,
        /// The sender's term.
        term: u64,
        /// The message, possibly shortened. It begins with its type, such as `Append`. Snapshots only consist of the
        /// word `Snapshot`.
        text: String,
        /// The time at which a lost message would have arrived.
        #[serde(skip_serializing_if = "Option::is_none")]
        lost_us: Option<u64>,
    },
    /// A frame has arrived.
    Arrives {
        /// The frame.
        frame: u64,
        /// Whether the receiver was running.
        accepted: bool,
    },
}

/// The consensus status of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RaftStatus {
    /// The role in lower case, such as `leader` or `candidate`.
    pub role: String,
    /// The current term.
    pub term: u64,
    /// The member's vote in this term.
    pub vote: Option<String>,
    /// The commit index.
    pub commit: u64,
    /// The last entry of the log that is on disk.
    pub durable: u64,
    /// The last entry of its log.
    pub last: u64,
}

/// The status of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProcessStatus {
    /// It is running.
    Up,
    /// It is suspended.
    Paused,
    /// It has stopped, and will be restarted.
    Down,
    /// Its disk is lost or corrupt, so it will never be restarted.
    Lost,
    /// It has stopped because the member was removed.
    Removed,
}

/// How much a simulation records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Detail {
    /// Only the hash.
    #[default]
    Nothing,
    /// Faults, elections, requests and responses, in words.
    Story,
    /// Also every message and write, in words.
    Everything,
    /// The story and all messages, as data.
    Data,
}

impl Trace {
    pub(crate) fn new(detail: Detail) -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325, detail, lines: Vec::new(), events: Vec::new() }
    }

    /// Adds numbers to the hash.
    pub(crate) fn mix(&mut self, words: &[u64]) {
        for word in words {
            self.hash = (self.hash ^ word).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(29);
        }
    }

    /// Adds bytes to the hash.
    pub(crate) fn mix_bytes(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.mix(&[u64::from_le_bytes(word)]);
        }
        self.mix(&[bytes.len() as u64]);
    }

    /// The hash of all events so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// The lines of the story.
    #[must_use]
    pub fn lines(&self) -> &[String] {
        &self.lines
    }

    pub(crate) fn story(&mut self, at: Duration, line: fmt::Arguments<'_>) {
        self.line(Detail::Story, at, line);
    }

    pub(crate) fn detail(&mut self, at: Duration, line: fmt::Arguments<'_>) {
        self.line(Detail::Everything, at, line);
    }

    /// The recorded events.
    #[must_use]
    pub fn events(&self) -> Vec<TraceEvent> {
        self.events.clone()
    }

    /// Whether events are recorded as data.
    pub(crate) fn wants_data(&self) -> bool {
        self.detail == Detail::Data
    }

    pub(crate) fn record(&mut self, at: Duration, kind: impl FnOnce() -> TraceEventKind) {
        if self.wants_data() {
            let at_us = u64::try_from(at.as_micros()).unwrap_or(u64::MAX);
            self.events.push(TraceEvent { at_us, kind: kind() });
        }
    }

    fn line(&mut self, from: Detail, at: Duration, line: fmt::Arguments<'_>) {
        if self.detail == Detail::Data && from == Detail::Story {
            return self.record(at, || TraceEventKind::StoryLine { words: line.to_string() });
        }
        if self.detail >= from && self.detail != Detail::Data {
            self.lines.push(format!("{:>10.6}  {line}", at.as_secs_f64()));
        }
    }
}
