//! The messages, the data on disk, and the processes: brokers and one controller.

use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use super::broker::Broker;
use super::controller::Controller;
use crate::process::{InputOf, NodeId, Now, Out, Process, RequestId};
use crate::protocol::Setup;
use crate::protocols::kafka::{Epoch, EpochEnd, Log, Record};

/// The state of the partition. The controller decides it, and brokers may have an older version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Partition {
    /// The leader, or `None` while the partition is offline because no in-sync replica is alive.
    pub leader: Option<NodeId>,
    /// Incremented with each election.
    pub leader_epoch: Epoch,
    /// The in-sync replicas. Never empty.
    pub isr: BTreeSet<NodeId>,
    /// Incremented with each change. A request for a change must contain the current value.
    pub partition_epoch: u64,
}

impl Partition {
    /// The initial state: all `n` replicas are in sync, and the first one leads.
    #[must_use]
    pub fn bootstrap(n: usize) -> Self {
        let isr = NodeId::all(n).collect();
        Self { leader: Some(NodeId(0)), leader_epoch: Epoch(1), isr, partition_epoch: 1 }
    }
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.leader {
            Some(leader) => write!(f, "{leader} leads epoch {}", self.leader_epoch)?,
            None => write!(f, "offline since epoch {}", self.leader_epoch)?,
        }
        write!(f, ", ISR {} (partition epoch {})", names(&self.isr), self.partition_epoch)
    }
}

/// Formats a set of processes as `{n0 n2}`.
pub(super) fn names(nodes: &BTreeSet<NodeId>) -> String {
    let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    format!("{{{}}}", names.join(" "))
}

/// The messages of brokers and the controller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Message {
    /// A broker shows that it is alive.
    Heartbeat {
        /// How often the broker has started: Kafka's *broker epoch*.
        broker_epoch: u64,
        /// The state of the partition that the broker has.
        partition_epoch: Option<u64>,
    },
    /// The controller sends the state of the partition to a broker.
    LeaderAndIsr {
        /// The incarnation of the broker that the message is for. A later incarnation ignores it.
        broker_epoch: u64,
        /// The state.
        partition: Partition,
    },
    /// The leader requests a different ISR.
    AlterPartition {
        /// The leader's epoch.
        leader_epoch: Epoch,
        /// The version of the state that the change refers to.
        partition_epoch: u64,
        /// The requested ISR.
        isr: BTreeSet<NodeId>,
    },
    /// A follower requests the end offset of an epoch.
    OffsetsForLeaderEpoch {
        /// The epoch that the follower follows.
        current: Epoch,
        /// The last epoch of its log.
        epoch: Epoch,
        /// The incarnation of the follower.
        broker_epoch: u64,
    },
    /// The leader's response with the end offset.
    EpochEndOffset {
        /// The incarnation of the follower that sent the request.
        broker_epoch: u64,
        /// The leader's epoch.
        current: Epoch,
        /// The last epoch that is not above the requested one, and its end.
        end: EpochEnd,
    },
    /// A follower requests records. It has all records before the offset.
    Fetch {
        /// The epoch that it follows.
        epoch: Epoch,
        /// The end of its log.
        offset: u64,
    },
    /// The leader sends records to a follower.
    Fetched {
        /// The leader's epoch.
        epoch: Epoch,
        /// The offset of the first record.
        offset: u64,
        /// The records.
        records: Vec<Record>,
        /// The leader's high watermark.
        high_watermark: u64,
    },
    /// The leader's log ends before the requested offset.
    OffsetOutOfRange {
        /// The leader's epoch.
        epoch: Epoch,
        /// The end of the leader's log.
        end: u64,
    },
    /// A broker forwards a client's request to the leader.
    Forward {
        /// The client's request.
        id: RequestId,
        /// The content of the request.
        request: Request,
    },
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Heartbeat { broker_epoch, partition_epoch: None } => {
                write!(f, "BrokerRegistration, broker epoch {broker_epoch}")
            }
            Self::Heartbeat { partition_epoch: Some(known), .. } => {
                write!(f, "BrokerHeartbeat, partition epoch {known}")
            }
            Self::LeaderAndIsr { partition, .. } => write!(f, "LeaderAndIsr: {partition}"),
            Self::AlterPartition { partition_epoch, isr, .. } => {
                write!(
                    f,
                    "AlterPartition: ISR {} after partition epoch {partition_epoch}",
                    names(isr)
                )
            }
            Self::OffsetsForLeaderEpoch { epoch, .. } => {
                write!(f, "OffsetsForLeaderEpoch {epoch}")
            }
            Self::EpochEndOffset { end, .. } => write!(f, "OffsetsForLeaderEpoch: {end}"),
            Self::Fetch { epoch, offset } => write!(f, "Fetch from {offset}, epoch {epoch}"),
            Self::Fetched { offset, records, high_watermark, .. } => {
                let records: Vec<String> = records.iter().map(Record::to_string).collect();
                write!(
                    f,
                    "Records from {offset}: {}; high watermark {high_watermark}",
                    if records.is_empty() { "none".to_owned() } else { records.join(" ") }
                )
            }
            Self::OffsetOutOfRange { end, .. } => {
                write!(f, "OffsetOutOfRange, the log ends at {end}")
            }
            Self::Forward { request: Request::Produce(value), .. } => write!(f, "Produce v{value}"),
            Self::Forward { request: Request::Latest, .. } => f.write_str("ListOffsets latest"),
        }
    }
}

/// The timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// Broker: send a heartbeat to the controller.
    Heartbeat,
    /// Follower: there was no response, so repeat the request.
    Fetch,
    /// Leader: check which followers lag.
    Lag,
    /// Broker in the variant `power-failure`: flush the log to disk.
    Flush,
    /// Controller: check which brokers are alive.
    Sessions,
}

/// The requests of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Request {
    /// Append a value, and respond when all in-sync replicas have it: acks=all.
    Produce(u64),
    /// Return the latest offset that consumers can read.
    Latest,
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Produce(value) => write!(f, "write({value})"),
            Self::Latest => f.write_str("latest()"),
        }
    }
}

/// The results that brokers report, and the responses to clients.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Output {
    /// Consumers may read this record from this broker, because it is below the high watermark.
    Readable {
        /// Its offset.
        offset: u64,
        /// The record.
        record: Record,
    },
    /// The record is committed.
    Acknowledged {
        /// Its offset.
        offset: u64,
        /// The record.
        record: Record,
    },
    /// There are fewer than `min_insync` in-sync replicas. Nothing was written.
    NotEnoughReplicas,
    /// The record was written, but then there were fewer than `min_insync` in-sync replicas. It may be lost.
    NotEnoughReplicasAfterAppend,
    /// The broker is not the leader, or not any more. The record may or may not be written.
    NotLeaderOrFollower,
    /// The end of the records that consumers can read.
    Latest {
        /// The offset.
        offset: u64,
        /// The epoch of the leader that responded.
        epoch: Epoch,
    },
    /// A new leader does not know the latest offset yet (KIP-207).
    OffsetNotAvailable,
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Readable { offset, record } => write!(f, "{record} at {offset} can be read"),
            Self::Acknowledged { offset, record } => {
                write!(f, "acknowledged: {record} at {offset}")
            }
            Self::NotEnoughReplicas => f.write_str("NotEnoughReplicas"),
            Self::NotEnoughReplicasAfterAppend => f.write_str("NotEnoughReplicasAfterAppend"),
            Self::NotLeaderOrFollower => f.write_str("NotLeaderOrFollower"),
            Self::Latest { offset, epoch } => {
                write!(f, "the latest offset is {offset}, in epoch {epoch}")
            }
            Self::OffsetNotAvailable => f.write_str("OffsetNotAvailable"),
        }
    }
}

/// The state that survives a crash. Brokers and the controller use different parts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Disk {
    /// How often the broker has started.
    pub broker_epoch: u64,
    /// Its log.
    pub log: Log,
    /// The broker's high watermark.
    pub high_watermark: u64,
    /// The controller's state of the partition.
    pub partition: Partition,
}

/// The settings of a run, and the broken variants that are switched on.
#[derive(Debug, PartialEq, Eq, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "one switch per broken variant")]
pub(super) struct Settings {
    pub(super) n: usize,
    pub(super) min_insync: usize,
    pub(super) lag: Duration,
    pub(super) session: Duration,
    pub(super) truncate_by_high_watermark: bool,
    pub(super) truncate_once: bool,
    pub(super) believe_late_answers: bool,
    pub(super) unclean_election: bool,
    pub(super) power_failure: bool,
    pub(super) epoch_not_raised: bool,
    pub(super) any_partition_epoch: bool,
    pub(super) expand_by_lagging_watermark: bool,
    pub(super) expansion_not_counted: bool,
    pub(super) shrink_before_confirmed: bool,
    pub(super) fetches_of_any_epoch: bool,
    pub(super) watermark_by_majority: bool,
    pub(super) answer_at_append: bool,
    pub(super) ignore_min_insync: bool,
    pub(super) tell_lagging_watermark: bool,
}

impl Settings {
    pub(super) fn of(setup: &Setup) -> Self {
        let ms = |knob| Duration::from_millis(setup.knob(knob));
        Self {
            n: setup.n,
            min_insync: usize::try_from(setup.knob("min_insync")).unwrap_or(usize::MAX),
            lag: ms("lag_ms"),
            session: ms("session_ms"),
            truncate_by_high_watermark: setup.has_variant("truncate-by-high-watermark"),
            truncate_once: setup.has_variant("truncate-once"),
            believe_late_answers: setup.has_variant("believe-late-answers"),
            unclean_election: setup.has_variant("unclean-election"),
            power_failure: setup.has_variant("power-failure"),
            epoch_not_raised: setup.has_variant("epoch-not-raised"),
            any_partition_epoch: setup.has_variant("any-partition-epoch"),
            expand_by_lagging_watermark: setup.has_variant("expand-by-lagging-watermark"),
            expansion_not_counted: setup.has_variant("expansion-not-counted"),
            shrink_before_confirmed: setup.has_variant("shrink-before-confirmed"),
            fetches_of_any_epoch: setup.has_variant("fetches-of-any-epoch"),
            watermark_by_majority: setup.has_variant("watermark-by-majority"),
            answer_at_append: setup.has_variant("answer-at-append"),
            ignore_min_insync: setup.has_variant("ignore-min-insync"),
            tell_lagging_watermark: setup.has_variant("tell-lagging-watermark"),
        }
    }

    /// The number of the controller. It follows the brokers.
    pub(super) fn controller(&self) -> NodeId {
        NodeId(self.n)
    }
}

/// A process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Server {
    /// One of the `n` brokers.
    Broker(Broker),
    /// The controller.
    Controller(Controller),
}

impl Server {
    pub(super) fn new(settings: Rc<Settings>, id: NodeId, disk: &Disk) -> Self {
        if id == settings.controller() {
            Self::Controller(Controller::new(settings, disk))
        } else {
            Self::Broker(Broker::new(settings, id, disk))
        }
    }

    /// The broker, if it is one.
    #[must_use]
    pub fn broker(&self) -> Option<&Broker> {
        match self {
            Self::Broker(broker) => Some(broker),
            Self::Controller(_) => None,
        }
    }
}

impl Process for Server {
    type Message = Message;
    type Timer = Timer;
    type Request = Request;
    type Output = Output;
    type Disk = Disk;

    fn step(&mut self, now: Now, input: InputOf<Self>, out: &mut Out<'_, Self>) {
        match self {
            Self::Broker(broker) => broker.step(now, input, out),
            Self::Controller(controller) => controller.step(now, input, out),
        }
    }

    fn timer(timer: &Timer) -> String {
        let name = match timer {
            Timer::Heartbeat => "heartbeat to the controller",
            Timer::Fetch => "time to fetch again",
            Timer::Lag => "replica lag",
            Timer::Flush => "flush",
            Timer::Sessions => "time to check the sessions of brokers",
        };
        name.to_owned()
    }

    fn decides(output: &Output) -> String {
        match output {
            Output::Readable { offset, record } => format!("makes {record} at {offset} readable"),
            _ => format!("decides {output}"),
        }
    }

    fn is_done(_request: &Request, answer: &Output) -> bool {
        matches!(answer, Output::Acknowledged { .. } | Output::Latest { .. })
    }

    fn kind(message: &Message) -> &'static str {
        match message {
            Message::Heartbeat { .. } => "BrokerHeartbeat",
            Message::LeaderAndIsr { .. } => "LeaderAndIsr",
            Message::AlterPartition { .. } => "AlterPartition",
            Message::OffsetsForLeaderEpoch { .. } => "OffsetsForLeaderEpoch",
            Message::EpochEndOffset { .. } => "EpochEndOffset",
            Message::Fetch { .. } => "Fetch",
            Message::Fetched { .. } => "Records",
            Message::OffsetOutOfRange { .. } => "OffsetOutOfRange",
            Message::Forward { .. } => "Forward",
        }
    }
}
