//! A Raft consensus core: deterministic, without I/O, with asynchronous log writes.
//!
//! Raft keeps the logs of a group of replicas identical. Each replica applies the committed entries in log order to its
//! own state machine, so all state machines go through the same states. This crate implements the protocol and nothing
//! else. It uses no sockets, files, clocks or threads, and its only source of randomness is a seed.
//!
//! To replicate a state machine, begin with the crate `quorate-raft-driver`, which adds a log, a network and threads. Use this crate
//! alone if you want to write these yourself. Its feature `encoding` converts messages and entries to bytes. What only a node with
//! many groups needs is in [`multi`].
//!
//! # How to use it
//!
//! A [`Raft`] is one replica of one group. The code around it is called the *driver*. The driver reports what happened,
//! and carries out the work that the replica returns:
//!
//! ```text
//!                    step(now, Input)               ready() -> Ready
//!   timer         --> Timeout              +------+ persist   --> log: write, sync, release `persist.then`
//!   transport     --> Receive(message)     |      | messages  --> transport
//!   log           --> LogWritten, Fetched  | Raft | committed --> state machine
//!   state machine --> Applied, Truncate    |      | reads     --> clients that wait for a read
//!   clients       --> propose(), ReadIndex +------+ fetch, snapshots, events
//! ```
//!
//! 1. The driver passes inputs to [`Raft::step`], and proposals to [`Raft::propose`].
//! 2. After any number of them it calls [`Raft::ready`] until that returns `None`, and carries out each [`Ready`].
//! 3. Then it calls [`Raft::next_deadline`], and steps [`Input::Timeout`] at that time.
//!
//! This group has a single voter, which needs no network:
//!
//! ```
//! use std::time::Duration;
//! use quorate_raft::{Config, Input, Membership, Payload, Raft, ReplicaId, Restored};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let now = Duration::ZERO;
//! let id = ReplicaId::new(1).ok_or("an id is not zero")?;
//! let initial_state = Restored::bootstrap(Membership::of_voters([id]));
//! let mut raft = Raft::new(now, Config::new(id, 42), initial_state)?;
//!
//! let mut applied = Vec::new();
//! raft.step(now, Input::Campaign)?;
//! while !applied.contains(&Payload::Data("hello".into())) {
//!     while let Some(ready) = raft.ready() {
//!         if let Some(persist) = ready.persist {
//!             // A real driver writes `persist` to disk here, and sends `persist.then` to the peers after the sync.
//!             raft.step(now, Input::LogWritten(persist.token))?;
//!         }
//!         for entry in ready.committed {
//!             raft.step(now, Input::Applied(entry.index))?;
//!             applied.push(entry.payload);
//!         }
//!     }
//!     let proposed = raft.propose(now, vec![Payload::Data("hello".into())])?;
//!     println!("waiting for entry {} of term {}", proposed.first_index, proposed.term);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! `examples/replicated_map.rs` shows a group of five replicas with asynchronous disks, linearizable reads and
//! restarts.
//!
//! # What it implements
//!
//! - Elections with pre-vote and check-quorum: `raft/election.rs` (Raft §5.2 and §5.4.1; thesis §4.2.3, §6.2 and §9.6).
//! - Replication, batched and pipelined, with flow control for each peer: `raft/leader.rs`, `raft/replicate.rs` and
//!   `raft/follower.rs` (Raft §5.3).
//! - Membership changes, direct or through a joint configuration, and learners: `raft/membership.rs` (Raft §6, thesis
//!   §4).
//! - Snapshots: `raft/snapshot.rs` (Raft §7).
//! - Transfer of leadership: `raft/transfer.rs` (thesis §3.10).
//! - Linearizable reads without a log write: `raft/reads.rs` (thesis §6.4).
//! - Leader support, an extension of ours: idle groups need no heartbeats (`raft/fortify.rs`), and a leader can serve
//!   reads under a lease (`raft/lease.rs`).
//!
//! Every queue is bounded, and [`Config`] has a setting for each bound. The introduction of `raft/mod.rs` is the best
//! place to start reading the source.
//!
//! # How it differs from the paper
//!
//! **Log writes are asynchronous.** A replica continues while its writes are in progress. Some messages promise that
//! something is on disk: votes, requests for votes, and acknowledgements of entries. Each of them is part of the write
//! that it depends on ([`Persist::then`]), inside an [`AfterSync`]. A driver can only take it out with a [`Synced`],
//! which it obtains from the result of a sync, so it cannot send the message too early by accident. A leader sends new
//! entries to its peers in parallel with its own write. It can commit and apply an entry before the entry is on its own
//! disk, if a quorum of the other replicas has it on theirs.
//!
//! **Commit notices contain an index and a term.** A replica whose log contains an entry with that index and term has
//! the same log as the sender up to there (Log Matching, Raft §5.3). It can therefore accept the notice from any
//! replica, in any term.
//!
//! **A membership change takes effect when its entry is delivered**, not when it is appended. `raft/membership.rs`
//! explains why that is safe.
//!
//! **Proposals are not forwarded.** A replica that does not lead returns [`Refused::NotLeader`] with the leader's id,
//! if it is known. An accepted proposal is only valid in the term in which it was accepted.
//!
//! # Errors and assertions
//!
//! Messages from peers are validated, never asserted. Invalid messages are dropped. A valid message can prove that
//! safety is broken: two leaders in one term, or a leader whose log contradicts a committed entry. Then the replica
//! stops, and returns [`Stopped`] from then on. Inputs of the driver are asserted. For example, the completion of a
//! write that was never requested causes a panic.
//!
//! # Caveats
//!
//! - Keep a removed replica running until all members have applied its removal. Members that have not applied it still
//!   count its vote.
//! - [`Restored::applied`] must not be after the end of the log on disk. A replica can apply entries that are not yet
//!   in its own log on disk. A driver that saves its state machine must therefore wait for [`Raft::durable`] first.
//! - Safety does not depend on clocks, with one exception. Timeouts only decide when a replica tries something. The
//!   exception is the range lease ([`Hosted::lease`](crate::multi::Hosted::lease)), which is only as reliable as the support between stores that the
//!   driver reports.
//! - Reusing the id of a removed replica is dangerous: see [`ReplicaId`].
//!
//! # Sources
//!
//! - "Raft §": D. Ongaro and J. Ousterhout, *In Search of an Understandable Consensus Algorithm (extended version)*,
//!   2014. The names of messages and roles are those of the paper.
//! - "thesis §": D. Ongaro, *Consensus: Bridging Theory and Practice*, 2014.
//! - etcd-io/raft: the states of a peer's progress, the semantics of `ConfChangeV2`, and messages that wait for
//!   storage.

mod config;
#[cfg(feature = "encoding")]
pub mod encoding;
mod error;
mod log;
mod membership;
pub mod multi;
mod pcg;
mod progress;
pub mod quorum;
mod raft;
mod types;
mod writes;

pub use config::Config;
pub use error::{MembershipRefused, Refused, RestoreError, Stopped};
pub use raft::{PeerFlow, PeerStatus, Proposed, Raft};
pub use types::*;
