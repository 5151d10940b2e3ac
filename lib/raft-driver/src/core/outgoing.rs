//! The leader's side of snapshots.
//!
//! The leader writes a snapshot to a file, the *source*, and sends it in chunks. It waits for the acknowledgement of each, so
//! heartbeats never wait behind more than one. There is one source at a time, which bounds the space on the disk. All peers for
//! which it is recent enough share it, and the others wait for the next one.
//!
//! Without an acknowledgement the leader sends probes, and resends the chunk only when an answer shows that it is lost. On a slow
//! link, copies would otherwise take all the bandwidth.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use raft::{Body, LogIndex, Message, Raft, ReplicaId, SendSnapshot, SnapshotMeta, SnapshotOutcome};

use super::files::JobKind;
use super::wire::{Chunk, FileInfo, Received, Ticket};
use crate::{Config, Progress};

/// A transfer fails after this many probes in a row without an answer.
const PROBES_MAX: u32 = 5;
/// Both sides keep the file of an interrupted transfer for this many election timeouts, so that it can continue.
pub(super) const KEPT_TIMEOUTS: u32 = 60;
/// After an error, the leader waits for this many election timeouts before it writes another source for that peer. Each further
/// error doubles them, because a source costs as much as the whole state.
const BACKOFF_TIMEOUTS: u32 = 5;
const BACKOFF_TIMEOUTS_MAX: u32 = 320;

/// What the core must do for the transfers.
pub(super) enum SendStep {
    /// Take a snapshot after the last delivered entry, and pass it to [`Outgoing::on_saved`].
    Capture,
    Run(JobKind),
    Send(ReplicaId, Box<Chunk>),
    End(ReplicaId, SnapshotOutcome),
    Report(ReplicaId, String),
}

struct Source {
    meta: SnapshotMeta,
    file: FileInfo,
    /// When the source expires if no transfer uses it.
    kept_until: Duration,
}

impl Source {
    fn suits(&self, request: &SendSnapshot) -> bool {
        self.meta.position.index >= request.at_least && self.meta.membership.contains(request.to)
    }
}

struct Transfer {
    request: SendSnapshot,
    /// The bytes of the source that the receiver has.
    offset: u64,
    stage: Stage,
}

enum Stage {
    /// Waits for the answer to the chunk or probe with the number `first`, or to a later one.
    Sent {
        first: u64,
        probes: u32,
        due: Duration,
    },
    Answered,
    Reading,
    Read(Bytes),
    Failed(String),
}

struct Backoff {
    pause: Duration,
    until: Duration,
    problem: String,
}

#[derive(Default)]
pub(super) struct Outgoing {
    waiting: BTreeMap<ReplicaId, SendSnapshot>,
    transfers: BTreeMap<ReplicaId, Transfer>,
    source: Option<Source>,
    is_capturing: bool,
    backoffs: BTreeMap<ReplicaId, Backoff>,
    /// The number of the next chunk or probe.
    next_number: u64,
    /// For each peer that catches up from a snapshot, the index of that snapshot. It needs all later entries.
    pins: BTreeMap<ReplicaId, LogIndex>,
    steps: Vec<SendStep>,
}

impl Outgoing {
    pub(super) fn add(&mut self, request: SendSnapshot) {
        self.transfers.remove(&request.to);
        self.waiting.insert(request.to, request);
    }

    pub(super) fn progress(&self, to: ReplicaId) -> Option<Progress> {
        if self.waiting.contains_key(&to) {
            return Some(Progress::default());
        }
        let total_bytes = self.source.as_ref().map(|source| source.file.bytes);
        Some(Progress { received_bytes: self.transfers.get(&to)?.offset, total_bytes })
    }

    /// The last entry that no receiver of a snapshot needs. A receiver counts until it has reached `checkpoint`.
    pub(super) fn pinned(&mut self, raft: &Raft, checkpoint: LogIndex) -> Option<LogIndex> {
        self.pins.retain(|&id, pin| {
            raft.peers().any(|peer| peer.id == id && peer.matched < checkpoint.max(*pin))
        });
        self.pins.values().copied().min()
    }

    /// Stops keeping entries for the receivers of snapshots. They will need another snapshot.
    pub(super) fn unpin(&mut self) {
        for to in std::mem::take(&mut self.pins).into_keys() {
            let problem = "it catches up too slowly for the new commands: raise catch_up_bytes_max";
            self.steps.push(SendStep::Report(to, problem.to_owned()));
        }
    }

    /// Returns the steps that the core must execute. `can_capture` says whether the state machine has no commands beyond the delivered
    /// ones.
    pub(super) fn poll(
        &mut self,
        now: Duration,
        config: &Config,
        raft: &Raft,
        can_capture: bool,
    ) -> Vec<SendStep> {
        let is_wanted = |request: &SendSnapshot| {
            raft.is_leader()
                && raft.term() == request.term
                && raft.membership().contains(request.to)
        };
        self.waiting.retain(|_, request| is_wanted(request));
        self.transfers.retain(|_, transfer| is_wanted(&transfer.request));

        self.backoffs.retain(|&id, _| raft.is_leader() && raft.membership().contains(id));

        if let Some(mut source) = self.source.take() {
            self.begin_transfers(now, &source);
            for transfer in std::mem::take(&mut self.transfers).into_values() {
                self.advance(now, config, raft.id(), &mut source, transfer);
            }
            if self.transfers.is_empty() && (now >= source.kept_until || !self.due(now).is_empty())
            {
                self.steps.push(SendStep::Run(JobKind::Remove(source.file.name)));
            } else {
                self.source = Some(source);
            }
        }

        let due = self.due(now);
        let would_suit = due.iter().any(|request| request.at_least <= raft.delivered());
        if self.source.is_none() && !self.is_capturing && can_capture && would_suit {
            self.is_capturing = true;
            self.pins.extend(due.iter().map(|request| (request.to, raft.delivered())));
            self.steps.push(SendStep::Capture);
        }
        std::mem::take(&mut self.steps)
    }

    /// The last error of each peer that still waits.
    pub(super) fn problems(&self) -> Vec<(ReplicaId, String)> {
        let waiting = self.backoffs.iter().filter(|(id, _)| self.waiting.contains_key(id));
        waiting.map(|(&id, backoff)| (id, backoff.problem.clone())).collect()
    }

    /// The requests that wait only for a source.
    fn due(&self, now: Duration) -> Vec<SendSnapshot> {
        let is_due = |to| self.backoffs.get(&to).is_none_or(|backoff| now >= backoff.until);
        self.waiting.values().filter(|request| is_due(request.to)).copied().collect()
    }

    /// A transfer begins with a probe, because the receiver may have a part of the source.
    fn begin_transfers(&mut self, now: Duration, source: &Source) {
        for request in self.due(now).into_iter().filter(|request| source.suits(request)) {
            tracing::info!(to = %request.to, bytes = source.file.bytes, "sending a snapshot");
            self.waiting.remove(&request.to);
            self.pins.insert(request.to, source.meta.position.index);
            let stage = Stage::Sent { first: self.next_number, probes: 0, due: now };
            self.transfers.insert(request.to, Transfer { request, offset: 0, stage });
        }
    }

    /// Advances a transfer by one stage. Keeps the transfer unless it has ended.
    fn advance(
        &mut self,
        now: Duration,
        config: &Config,
        from: ReplicaId,
        source: &mut Source,
        transfer: Transfer,
    ) {
        let Transfer { request, offset, stage } = transfer;
        let SendSnapshot { to, term, session, .. } = request;
        let patience = config.election_timeout / 2;
        let mut send = |data| {
            let body = Body::InstallSnapshot { session, snapshot: Box::new(source.meta.clone()) };
            let message = Message { from, to, term, body }.into();
            let number = self.next_number;
            self.next_number += 1;
            let chunk = Chunk { file: source.file, message, offset, data, number };
            self.steps.push(SendStep::Send(to, Box::new(chunk)));
            number
        };
        let stage = match stage {
            Stage::Read(data) => Stage::Sent { first: send(data), probes: 0, due: now + patience },
            Stage::Sent { due, .. } if now < due => stage,
            Stage::Sent { first, probes, .. } if probes < PROBES_MAX => {
                send(Bytes::new());
                Stage::Sent { first, probes: probes + 1, due: now + patience * (probes + 1) }
            }
            Stage::Sent { .. } => {
                source.kept_until = now + config.election_timeout * KEPT_TIMEOUTS;
                return self.steps.push(SendStep::End(to, SnapshotOutcome::Failed));
            }
            Stage::Answered if offset == source.file.bytes => {
                source.kept_until = now;
                self.backoffs.remove(&to);
                let outcome = SnapshotOutcome::Delivered(source.meta.position.index);
                return self.steps.push(SendStep::End(to, outcome));
            }
            Stage::Answered => {
                let rest = usize::try_from(source.file.bytes - offset).unwrap_or(usize::MAX);
                let bytes = rest.min(config.snapshot_chunk_bytes);
                let job = JobKind::Read { to, name: source.file.name, offset, bytes };
                self.steps.push(SendStep::Run(job));
                Stage::Reading
            }
            Stage::Reading => stage,
            Stage::Failed(problem) => {
                // The source file may have caused the failure, so let it expire.
                source.kept_until = now;
                return self.fail(now, config, to, &problem);
            }
        };
        self.transfers.insert(to, Transfer { request, offset, stage });
    }

    fn fail(&mut self, now: Duration, config: &Config, to: ReplicaId, problem: &str) {
        let timeout = config.election_timeout;
        let policy =
            random::Backoff::doubling(timeout * BACKOFF_TIMEOUTS, timeout * BACKOFF_TIMEOUTS_MAX);
        let pause = self.backoffs.get(&to).map_or(policy.first(), |last| policy.after(last.pause));
        let problem = format!("{problem} (the next attempt follows within {pause:?})");
        self.backoffs.insert(to, Backoff { pause, until: now + pause, problem });
        self.waiting.remove(&to);
        self.pins.remove(&to);
        self.steps.push(SendStep::End(to, SnapshotOutcome::Failed));
    }

    /// An error, such as a full disk, does not stop the leader: the group can work without this file.
    pub(super) fn on_saved(
        &mut self,
        now: Duration,
        config: &Config,
        meta: SnapshotMeta,
        file: io::Result<FileInfo>,
    ) {
        assert!(self.is_capturing && self.source.is_none(), "there is one source at a time");
        self.is_capturing = false;
        match file {
            Ok(file) => self.source = Some(Source { meta, file, kept_until: now }),
            Err(error) => {
                let problem = format!("the leader cannot write a snapshot for it: {error}");
                for request in self.due(now) {
                    self.fail(now, config, request.to, &problem);
                }
            }
        }
    }

    pub(super) fn on_read(
        &mut self,
        to: ReplicaId,
        name: Ticket,
        offset: u64,
        data: io::Result<Bytes>,
    ) {
        if let Some((_, transfer)) = self.transfer(to, name)
            && matches!(transfer.stage, Stage::Reading)
            && transfer.offset == offset
        {
            transfer.stage = match data {
                Ok(data) => Stage::Read(data),
                Err(error) => {
                    Stage::Failed(format!("the leader cannot read its snapshot: {error}"))
                }
            };
        }
    }

    pub(super) fn on_received(&mut self, from: ReplicaId, received: Received) {
        if let Some((source, transfer)) = self.transfer(from, received.name)
            && matches!(transfer.stage, Stage::Sent { first, .. } if first <= received.number)
            && received.bytes <= source.file.bytes
        {
            // The offset can decrease, because a receiver that has restarted has lost its partial file.
            transfer.offset = received.bytes;
            transfer.stage = received.refusal.map_or(Stage::Answered, Stage::Failed);
        }
    }

    fn transfer(&mut self, to: ReplicaId, name: Ticket) -> Option<(&Source, &mut Transfer)> {
        let source = self.source.as_ref().filter(|source| source.file.name == name)?;
        Some((source, self.transfers.get_mut(&to)?))
    }
}
