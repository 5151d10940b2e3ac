//! The messages, and the data that replicas store.

use std::collections::BTreeMap;
use std::fmt;

use crate::process::RequestId;
use crate::protocols::paxos::Ballot;

/// A position in the log: one instance of Paxos. The first slot is 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub u64);

impl Slot {
    /// The first slot.
    pub const FIRST: Self = Self(1);

    /// The next slot.
    #[must_use]
    pub fn next(self) -> Self {
        self.plus(1)
    }

    /// The slot that is `slots` positions later.
    #[must_use]
    pub fn plus(self, slots: u64) -> Self {
        Self(self.0 + slots)
    }

    /// All slots from this one up to `end`, which is not included.
    pub fn up_to(self, end: Self) -> impl Iterator<Item = Self> {
        (self.0..end.0).map(Self)
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A client's write. The number distinguishes a repeated request from a new request with the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Command {
    /// The number of the client's request.
    pub id: RequestId,
    /// The value to write.
    pub value: u64,
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}", self.value)
    }
}

/// The value of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Value {
    /// A value that changes nothing. It fills a gap.
    Noop,
    /// A client's write.
    Write(Command),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Noop => write!(f, "no-op"),
            Self::Write(command) => write!(f, "{command}"),
        }
    }
}

/// A proposal for a slot: a value in a ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Proposal {
    /// The ballot.
    pub ballot: Ballot,
    /// The value.
    pub value: Value,
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (ballot {})", self.value, self.ballot)
    }
}

/// The state of the state machine. A snapshot is a copy of it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct State {
    /// The first slot that is not applied.
    pub next: Slot,
    /// All writes in order, with the slots in which they took effect.
    pub written: Vec<(Slot, Command)>,
}

impl Default for State {
    fn default() -> Self {
        Self { next: Slot::FIRST, written: Vec::new() }
    }
}

impl State {
    /// The slot in which a request took effect.
    #[must_use]
    pub fn slot_of(&self, id: RequestId) -> Option<Slot> {
        let mut written = self.written.iter();
        written.find(|(_, command)| command.id == id).map(|&(slot, _)| slot)
    }

    /// Applies the value of the next slot. A command may be chosen in two slots, if it was sent to two leaders. With
    /// `once`, it takes effect only the first time.
    pub fn apply(&mut self, value: Value, once: bool) {
        if let Value::Write(command) = value
            && !(once && self.slot_of(command.id).is_some())
        {
            self.written.push((self.next, command));
        }
        self.next = self.next.next();
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "below slot {}: [", self.next)?;
        for (place, (_, command)) in self.written.iter().enumerate() {
            write!(f, "{}{command}", if place == 0 { "" } else { " " })?;
        }
        write!(f, "]")
    }
}

/// The messages of the protocol.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Message {
    /// Phase 1a: a proposer requests promises for all slots from this one on.
    Prepare {
        /// The ballot.
        ballot: Ballot,
        /// The first slot that the proposer does not know to be chosen.
        from: Slot,
    },
    /// Phase 1b: an acceptor promises not to accept any lower ballot, in any slot.
    Promise {
        /// The ballot promised.
        ballot: Ballot,
        /// For each requested slot, the proposal of the highest ballot that the acceptor has accepted.
        accepted: BTreeMap<Slot, Proposal>,
        /// The snapshot, if some of the requested slots are discarded.
        snapshot: Option<State>,
    },
    /// Phase 2a: the leader sends a proposal to the acceptors.
    Accept {
        /// The slot.
        slot: Slot,
        /// The proposal.
        proposal: Proposal,
        /// Every slot below this one is chosen.
        commit: Slot,
    },
    /// Phase 2b: an acceptor has accepted the proposal. It sends this only to the leader.
    Accepted {
        /// The slot.
        slot: Slot,
        /// The proposal.
        proposal: Proposal,
    },
    /// An acceptor rejects a request because it has promised a higher ballot.
    Reject {
        /// The ballot promised.
        promised: Ballot,
    },
    /// The leader shows that it is alive.
    Heartbeat {
        /// The leader's ballot.
        ballot: Ballot,
        /// Every slot below this one is chosen.
        commit: Slot,
    },
    /// A replica requests the chosen values that it has missed.
    Ask {
        /// The first slot missing.
        from: Slot,
    },
    /// The chosen values of consecutive slots.
    Chosen {
        /// The slot of the first value.
        from: Slot,
        /// One value for each slot.
        values: Vec<Value>,
    },
    /// The state after slots that the sender has discarded.
    Snapshot(State),
    /// A replica forwards a client's command to the leader.
    Propose(Command),
    /// The command is chosen and applied. The leader sends this to the replica that forwarded it.
    Written {
        /// The request.
        id: RequestId,
        /// The slot in which it took effect.
        slot: Slot,
    },
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prepare { ballot, from } => write!(f, "Prepare {ballot}, slots {from} on"),
            Self::Promise { ballot, accepted, snapshot } => {
                write!(f, "Promise {ballot}")?;
                if let Some(state) = snapshot {
                    write!(f, ", snapshot {state}")?;
                }
                for (place, (slot, proposal)) in accepted.iter().enumerate() {
                    let word = if place == 0 { ", accepted" } else { "," };
                    write!(f, "{word} {slot}: {proposal}")?;
                }
                Ok(())
            }
            Self::Accept { slot, proposal, commit } => {
                write!(f, "Accept {slot}: {proposal}, chosen below {commit}")
            }
            Self::Accepted { slot, proposal } => write!(f, "Accepted {slot}: {proposal}"),
            Self::Reject { promised } => write!(f, "Reject, promised {promised}"),
            Self::Heartbeat { ballot, commit } => {
                write!(f, "Heartbeat {ballot}, chosen below {commit}")
            }
            Self::Ask { from } => write!(f, "Ask, slots {from} on"),
            Self::Chosen { from, values } => {
                write!(f, "Chosen")?;
                for (place, (slot, value)) in (from.0..).zip(values).enumerate() {
                    write!(f, "{} {slot}: {value}", if place == 0 { "" } else { "," })?;
                }
                Ok(())
            }
            Self::Snapshot(state) => write!(f, "Snapshot {state}"),
            Self::Propose(command) => write!(f, "Propose {command}"),
            Self::Written { slot, .. } => write!(f, "Written in {slot}"),
        }
    }
}

impl Message {
    /// The kind of a message, for statistics.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Prepare { .. } => "Prepare",
            Self::Promise { .. } => "Promise",
            Self::Accept { .. } => "Accept",
            Self::Accepted { .. } => "Accepted",
            Self::Reject { .. } => "Reject",
            Self::Heartbeat { .. } => "Heartbeat",
            Self::Ask { .. } => "Ask",
            Self::Chosen { .. } => "Chosen",
            Self::Snapshot(_) => "Snapshot",
            Self::Propose(_) => "Propose",
            Self::Written { .. } => "Written",
        }
    }
}

/// The results that a replica reports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Output {
    /// The replica applied the value of a slot.
    Applied {
        /// The slot.
        slot: Slot,
        /// The value.
        value: Value,
    },
    /// The replica installed a snapshot. All slots below `next` are applied.
    Installed {
        /// The first slot that is not applied.
        next: Slot,
    },
    /// The response to a client: its value is written.
    Written {
        /// The slot in which it took effect.
        slot: Slot,
    },
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applied { slot, value } => write!(f, "{value} in slot {slot}"),
            Self::Installed { next } => write!(f, "a snapshot of all slots below {next}"),
            Self::Written { slot } => write!(f, "written in slot {slot}"),
        }
    }
}

/// What survives a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Disk {
    /// The round of the last ballot that this replica began.
    pub round: u64,
    /// The highest ballot promised, for all slots.
    pub promised: Option<Ballot>,
    /// For each slot that is not covered by the snapshot, the accepted proposal of the highest ballot.
    pub accepted: BTreeMap<Slot, Proposal>,
    /// The state after all discarded slots.
    pub snapshot: State,
}
