//! The threads that write and read the log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver as FetchReceiver, Sender as FetchSender};
use env::RealDisk;
use raft::{AfterSync, FetchRequest, LogPosition, Synced};
use storage::log::{AppendError, GroupWrite, Log, LogReader, ReadError};
use store::{RangeId, WriteId};

use super::queue::{Nothing, Receiver, Sender};
use super::{Event, Inbox, guard};
use crate::boot::LivenessLog;
use crate::core::{DurableWrite, Frames, Input};
use crate::metrics::{Metrics, timed};
use crate::transport::Transport;

/// The maximum number of commands before a sync. Limits how long the first one waits.
const GROUP_MAX: usize = 1024;

/// The maximum number of groups that one write to the log truncates.
const CUTS_AT_ONCE: usize = 1000;

/// The pause before a write is repeated because the disk is full.
const FULL_PAUSE: Duration = Duration::from_millis(200);

/// A command for the log thread.
pub(super) enum LogCommand {
    Write(DurableWrite),
    Truncate(Vec<(RangeId, LogPosition)>),
    /// Make the log as small as possible, because the disk is full.
    FreeSpace,
    Stop,
}

/// A request for the reader thread.
pub(super) type Fetch = (RangeId, FetchRequest);

/// Starts the log thread.
pub(super) fn spawn_writer(
    (mut log, liveness): (Log<RealDisk>, LivenessLog),
    commands: Receiver<LogCommand>,
    transport: Arc<Transport>,
    inbox: Inbox,
    metrics: Arc<Metrics>,
) -> std::io::Result<JoinHandle<()>> {
    guard::spawn("log", inbox.clone(), move || {
        let cannot_write = |error| Event::Fatal(format!("the log cannot be written: {error}"));
        let synced = match log.sync() {
            Ok(synced) => synced,
            Err(error) => return inbox.send(cannot_write(error.to_string())),
        };
        let mut writer = Writer {
            log,
            liveness,
            commands,
            transport,
            inbox,
            metrics,
            backlog: VecDeque::new(),
            after_sync: AfterSync::default(),
            synced,
            written: Vec::new(),
            cuts: BTreeMap::new(),
            dirty: false,
            full: false,
            stop: false,
        };
        if let Err(error) = writer.run() {
            writer.inbox.send(cannot_write(error));
        }
        if let Err(error) = writer.log.close() {
            tracing::warn!(%error, "the log was not closed cleanly");
        }
    })
}

struct Writer {
    log: Log<RealDisk>,
    liveness: LivenessLog,
    commands: Receiver<LogCommand>,
    transport: Arc<Transport>,
    inbox: Inbox,
    metrics: Arc<Metrics>,
    /// Commands that arrived while an earlier one waited for disk space.
    backlog: VecDeque<LogCommand>,
    /// Frames to send after the next sync.
    after_sync: AfterSync<Frames>,
    /// The latest sync. It also releases the frames of writes without data, because these only wait for earlier writes.
    synced: Synced,
    /// Writes that the next sync makes durable.
    written: Vec<WriteId>,
    /// Positions up to which logs still have to be truncated.
    cuts: BTreeMap<RangeId, LogPosition>,
    dirty: bool,
    full: bool,
    stop: bool,
}

impl Writer {
    fn run(&mut self) -> Result<(), String> {
        while !self.stop {
            let first = match self.backlog.pop_front() {
                Some(command) => command,
                None => match self.commands.recv() {
                    Ok(command) => command,
                    Err(_) => return Ok(()),
                },
            };
            self.take(first)?;
            for _ in 1..GROUP_MAX {
                let next = self.backlog.pop_front().or_else(|| self.commands.try_recv());
                let Some(next) = next.filter(|_| !self.stop) else { break };
                self.take(next)?;
            }
            self.sync()?;
        }
        Ok(())
    }

    fn take(&mut self, command: LogCommand) -> Result<(), String> {
        match command {
            LogCommand::Write(write) => {
                let groups =
                    DurableWrite::log_writes(write.groups, write.liveness, &mut self.liveness);
                if !groups.is_empty() && !self.append(&groups)? {
                    return Ok(());
                }
                self.after_sync.add(write.then, Frames::extend);
                self.written.push(write.id);
            }
            LogCommand::Truncate(positions) => {
                // A later position of a group is always higher, so it replaces the earlier one.
                self.cuts.extend(positions);
                self.cut()?;
            }
            LogCommand::FreeSpace => {
                self.synced = self.log.free_space().map_err(|error| error.to_string())?;
            }
            LogCommand::Stop => self.stop = true,
        }
        Ok(())
    }

    /// Truncates the logs of all groups in `cuts`. If there is not enough disk space to record this, the rest waits.
    fn cut(&mut self) -> Result<(), String> {
        while !self.cuts.is_empty() {
            let some: Vec<(RangeId, LogPosition)> =
                self.cuts.iter().take(CUTS_AT_ONCE).map(|(&range, &at)| (range, at)).collect();
            let write = |&(range, position): &(RangeId, LogPosition)| GroupWrite {
                truncate_to: Some(position),
                ..GroupWrite::new(range.group())
            };
            let writes: Vec<GroupWrite> = some.iter().map(write).collect();
            match self.log.append(&writes) {
                Ok(()) => self
                    .cuts
                    .retain(|range, _| some.binary_search_by_key(range, |cut| cut.0).is_err()),
                Err(AppendError::Full { .. }) => return Ok(()),
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(())
    }

    /// Appends writes. Waits for free space if the disk is full. Returns false if the node stops meanwhile.
    fn append(&mut self, groups: &[GroupWrite]) -> Result<bool, String> {
        loop {
            match self.log.append(groups) {
                Ok(()) => break,
                Err(AppendError::Full { needed_bytes, left_bytes }) => {
                    if !self.full {
                        tracing::warn!(
                            needed_bytes,
                            left_bytes,
                            "the log is full: this member confirms no entries until there is space"
                        );
                        self.full = true;
                        self.inbox.input(Input::LogFull(true));
                    }
                    self.sync()?;
                    self.wait_for_room()?;
                    if self.stop {
                        return Ok(false);
                    }
                }
                Err(error) => return Err(error.to_string()),
            }
        }
        let entries: usize = groups.iter().map(|group| group.entries.len()).sum();
        self.metrics.log_entries.inc_by(entries as u64);
        self.dirty = true;
        if self.full {
            tracing::info!("the log has space again");
            self.full = false;
            self.inbox.input(Input::LogFull(false));
        }
        Ok(true)
    }

    /// Waits for a short time. Meanwhile an operator may delete files, or the core may truncate the log. Truncations
    /// are executed before the waiting writes.
    fn wait_for_room(&mut self) -> Result<(), String> {
        match self.commands.recv_timeout(FULL_PAUSE) {
            Ok(command @ (LogCommand::Truncate(..) | LogCommand::FreeSpace)) => {
                self.take(command)?;
                self.dirty = true;
                self.sync()
            }
            Ok(LogCommand::Stop) | Err(Nothing::Disconnected) => {
                self.stop = true;
                Ok(())
            }
            Ok(command) => {
                self.backlog.push_back(command);
                Ok(())
            }
            Err(Nothing::Timeout) if self.cuts.is_empty() => Ok(()),
            // A sync deletes unused segments, which creates space to record further truncations.
            Err(Nothing::Timeout) => {
                self.cut()?;
                self.dirty = true;
                self.sync()
            }
        }
    }

    /// Makes all appended writes durable, and sends the frames that waited for them.
    fn sync(&mut self) -> Result<(), String> {
        if std::mem::take(&mut self.dirty) {
            self.synced = timed(&self.metrics.wal_fsync_seconds, || self.log.sync())
                .map_err(|error| error.to_string())?;
        }
        for frame in std::mem::take(&mut self.after_sync).release(&self.synced) {
            self.transport.send(frame);
        }
        // The store expects a separate confirmation for each write, in order.
        for id in self.written.drain(..) {
            self.inbox.input(Input::LogWritten(id));
        }
        Ok(())
    }
}

/// Starts the reader thread. It ends when the last sender of requests is dropped.
pub(super) fn spawn_reader(
    reader: LogReader<RealDisk>,
    fetches: FetchReceiver<Fetch>,
    inbox: Inbox,
) -> std::io::Result<JoinHandle<()>> {
    guard::spawn("log-reader", inbox.clone(), move || {
        for (range, fetch) in fetches {
            let FetchRequest { id, first, last, bytes_max, .. } = fetch;
            let entries = match reader.entries(range.group(), first, last, bytes_max) {
                Ok(entries) => entries,
                // The entries were truncated meanwhile, so the follower receives a snapshot instead.
                Err(ReadError::Truncated { .. } | ReadError::Beyond { .. }) => Vec::new(),
                Err(error) => {
                    inbox.send(Event::Fatal(format!("the log cannot be read: {error}")));
                    return;
                }
            };
            inbox.input(Input::Fetched(range, id, entries));
        }
    })
}

/// The queues through which the core thread uses the log.
pub(super) struct LogThreads {
    pub(super) commands: Sender<LogCommand>,
    pub(super) fetches: FetchSender<Fetch>,
}
