//! Scripts: the faults and client requests of a run, as data.
//!
//! A script contains the conditions of the network and a list of acts. An act is a client's request or a fault. It
//! happens at a given time, or after a given number of events. Scripts are generated from seeds ([`crate::swarm`]), or
//! written in tests and on the page. They can be saved, reduced and run again.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::process::NodeId;

/// The maximum number of acts in a script.
pub const ACTS_MAX: usize = 10_000;
/// The maximum number of events in a run.
pub const EVENTS_MAX: u64 = 1_000_000;

/// The faults and client requests of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Script {
    /// The conditions of the network at the beginning.
    pub network: Network,
    /// The acts. Those that are due at the same time happen in this order.
    pub acts: Vec<Act>,
    /// The end of the run. It ends earlier if no more events can happen.
    pub end: End,
    /// The time of the last fault, in microseconds. If the script has such a time, the lab also checks what must have
    /// happened at the end of the run.
    #[serde(default)]
    pub calm_from_us: Option<u64>,
}

/// The end of a run: whichever limit is reached first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// The number of events.
    pub events: u64,
    /// The simulated time, in microseconds.
    pub at_us: u64,
}

/// The conditions of the network.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Network {
    /// The minimum delay of a message, in microseconds.
    pub delay_us_min: u64,
    /// The maximum delay of a message that is not slow, in microseconds.
    pub delay_us_max: u64,
    /// The share of slow messages. Their delay is up to ten times as long.
    pub slow_per_mille: u64,
    /// The share of lost messages.
    pub drop_per_mille: u64,
    /// The share of messages that arrive twice.
    pub duplicate_per_mille: u64,
    /// Whether the messages of a link arrive in the order in which they were sent, as in a TCP connection.
    pub in_order: bool,
    /// The places of the processes. The distance between two places is added to the delay.
    #[serde(default)]
    pub map: Map,
}

impl Network {
    /// A network without faults. A message takes one to two milliseconds.
    #[must_use]
    pub fn calm() -> Self {
        Self {
            delay_us_min: 1_000,
            delay_us_max: 2_000,
            slow_per_mille: 0,
            drop_per_mille: 0,
            duplicate_per_mille: 0,
            in_order: false,
            map: Map::Room,
        }
    }

    /// A network in which every message takes exactly one millisecond, so that the time shows the number of rounds.
    #[must_use]
    pub fn lockstep() -> Self {
        Self { delay_us_min: 1_000, delay_us_max: 1_000, in_order: true, ..Self::calm() }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "messages take {} to {} us", self.delay_us_min, self.delay_us_max)?;
        let rates = [
            (self.slow_per_mille, "are slow"),
            (self.drop_per_mille, "are lost"),
            (self.duplicate_per_mille, "arrive twice"),
        ];
        for (rate, what) in rates.into_iter().filter(|(rate, _)| *rate > 0) {
            write!(f, ", {rate} of 1000 {what}")?;
        }
        if self.in_order { f.write_str(", in order") } else { Ok(()) }
    }
}

/// The places of the processes. The round-trip times are rounded values of public clouds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Map {
    /// All processes are in the same place.
    #[default]
    Room,
    /// Three zones of one region. The round trip between two zones takes 1 ms.
    Region,
    /// Places on one continent, with round trips of 12 to 75 ms.
    Continent,
    /// Places around the world, with round trips of 65 to 310 ms.
    Globe,
    /// Round-trip times in milliseconds between any number of places. Process `i` is at place `i` modulo this number.
    RoundTripsMs(Vec<Vec<u64>>),
}

/// The names of the places, and the round-trip times between them in milliseconds.
const CONTINENT: (&[&str], &[&[u64]]) = (
    &["Virginia", "Ohio", "Oregon", "Montreal", "California"],
    &[
        &[0, 12, 65, 15, 62],
        &[12, 0, 50, 25, 50],
        &[65, 50, 0, 60, 22],
        &[15, 25, 60, 0, 75],
        &[62, 50, 22, 75, 0],
    ],
);

/// The names of the places, and the round-trip times between them in milliseconds.
const GLOBE: (&[&str], &[&[u64]]) = (
    &["Virginia", "Ireland", "Tokyo", "Oregon", "Sydney", "Sao Paulo", "Mumbai"],
    &[
        &[0, 67, 145, 65, 200, 115, 185],
        &[67, 0, 200, 120, 250, 175, 120],
        &[145, 200, 0, 97, 105, 250, 120],
        &[65, 120, 97, 0, 140, 175, 220],
        &[200, 250, 105, 140, 0, 310, 150],
        &[115, 175, 250, 175, 310, 0, 300],
        &[185, 120, 120, 220, 150, 300, 0],
    ],
);

impl Map {
    /// The time that a message needs from one process to another, in microseconds.
    #[must_use]
    pub fn one_way_us(&self, from: NodeId, to: NodeId) -> u64 {
        let table = |table: &[&[u64]]| table[from.0 % table.len()][to.0 % table.len()] * 500;
        match self {
            Self::Room => 0,
            Self::Region => 500 * u64::from(from.0 % 3 != to.0 % 3),
            Self::Continent => table(CONTINENT.1),
            Self::Globe => table(GLOBE.1),
            Self::RoundTripsMs(rows) => rows
                .get(from.0 % rows.len().max(1))
                .and_then(|row| row.get(to.0 % rows.len().max(1)))
                .map_or(0, |ms| ms.saturating_mul(500)),
        }
    }

    /// The name of the place of a process.
    #[must_use]
    pub fn place(&self, node: NodeId) -> String {
        let named = |names: &[&str]| names[node.0 % names.len()].to_owned();
        match self {
            Self::Room => "here".to_owned(),
            Self::Region => named(&["zone a", "zone b", "zone c"]),
            Self::Continent => named(CONTINENT.0),
            Self::Globe => named(GLOBE.0),
            Self::RoundTripsMs(rows) => format!("place {}", node.0 % rows.len().max(1)),
        }
    }
}

/// The time of an act.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum When {
    /// A simulated time in microseconds. The act happens before other events of that time.
    Us(u64),
    /// After this number of events.
    Event(u64),
}

/// A fault or a client's request, with its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Act {
    /// When it happens.
    pub when: When,
    /// What happens.
    pub what: Action,
}

impl Act {
    /// An act at a time in milliseconds.
    #[must_use]
    pub fn at_ms(ms: u64, what: Action) -> Self {
        Self { when: When::Us(ms * 1000), what }
    }

    /// An act after this number of events.
    #[must_use]
    pub fn after_event(events: u64, what: Action) -> Self {
        Self { when: When::Event(events), what }
    }
}

/// A fault or a client's request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// A client sends a request to a process.
    Client {
        /// The process.
        node: NodeId,
        /// The name of the operation.
        op: String,
        /// The arguments.
        #[serde(default)]
        args: Vec<u64>,
    },
    /// Cuts a link in one direction.
    Cut {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
    },
    /// Restores a link in one direction.
    Mend {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
    },
    /// Cuts all links between these processes and the others.
    Split(Vec<NodeId>),
    /// Restores all links.
    Heal,
    /// Stops a process. It loses everything that is not on its disk.
    Crash(NodeId),
    /// Starts a process with its disk. If it is running, it crashes first.
    Restart(NodeId),
    /// Starts a process with an empty disk. If it is running, it crashes first.
    RestartUninitialized(NodeId),
    /// Pauses a process. It does not notice the pause, like one during a long garbage collection.
    Pause(NodeId),
    /// Ends a pause. The messages, timers and requests that arrived meanwhile are processed at once.
    Resume(NodeId),
    /// Changes the clocks of a process.
    Clock {
        /// The process.
        node: NodeId,
        /// The error of the wall clock, in microseconds.
        offset_us: i64,
        /// The error of the clocks' rate, in parts per million. A positive value means that they run too fast.
        drift_ppm: i64,
    },
    /// Makes a process a traitor, or loyal again.
    Traitor {
        /// The process.
        node: NodeId,
        /// Its behaviour from now on.
        conduct: Conduct,
    },
    /// Changes the conditions of the network.
    Network(Network),
    /// Makes the next timer of a process expire immediately.
    Expire(NodeId),
    /// Delivers a message immediately. The number is its id.
    Deliver(u64),
    /// Drops a message. The number is its id.
    Lose(u64),
    /// Holds a message until another act delivers or drops it. The number is its id.
    Hold(u64),
    /// Restores all links between these processes and the others.
    Join(Vec<NodeId>),
}

impl Action {
    /// The processes that the act concerns.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        match self {
            Self::Cut { from, to } | Self::Mend { from, to } => vec![*from, *to],
            Self::Split(some) | Self::Join(some) => some.clone(),
            Self::Client { node, .. }
            | Self::Crash(node)
            | Self::Restart(node)
            | Self::RestartUninitialized(node)
            | Self::Pause(node)
            | Self::Resume(node)
            | Self::Clock { node, .. }
            | Self::Traitor { node, .. }
            | Self::Expire(node) => vec![*node],
            Self::Network(_) | Self::Heal | Self::Deliver(_) | Self::Lose(_) | Self::Hold(_) => {
                Vec::new()
            }
        }
    }
}

/// The behaviour of a traitor. A traitor executes the code of the protocol, but sends other messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Conduct {
    /// Sends the correct messages.
    Loyal,
    /// Sends nothing.
    Silent,
    /// Lies at random.
    Lies {
        /// The share of lies among its messages.
        per_mille: u64,
    },
    /// Lies according to a list: it has one number for each message that the traitor sends. 0 stands for the truth,
    /// also after the end of the list. [`crate::protocol::Protocol::forge`] defines the other numbers.
    Script(Vec<u64>),
}
