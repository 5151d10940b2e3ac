//! The threads that write and read the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use crossbeam_channel::{Receiver as FetchReceiver, Sender as FetchSender};
use multiraft::RangeId;
use node_core::boot::LivenessLog;
use node_core::{DurableWrite, Input, LogQueue};
use node_core::{NodeInput, ShardId};
use raft::{FetchRequest, LogPosition};
use storage::log::{AppendError, Failed, Log, LogReader, ReadError};
use vfs::RealDisk;

use super::queue::{Nothing, Receiver, Sender};
use super::{Event, Inbox, guard};
use crate::metrics::{Metrics, signed, timed};
use crate::transport::Transport;

/// The maximum number of commands before a sync. Limits how long the first one waits.
const GROUP_MAX: usize = 1024;

/// A command for the log thread.
pub(super) enum LogCommand {
    Write(DurableWrite),
    Truncate(Vec<(RangeId, LogPosition)>),
    /// Make the log as small as possible, because the disk is full.
    FreeSpace,
    Stop,
}

/// A request for the reader thread.
pub(super) type Fetch = (ShardId, RangeId, FetchRequest);

/// Starts the log thread.
pub(super) fn spawn_writer(
    (log, liveness): (Log<RealDisk>, LivenessLog),
    commands: Receiver<LogCommand>,
    transport: Arc<Transport>,
    inbox: Inbox,
    metrics: Arc<Metrics>,
) -> std::io::Result<JoinHandle<()>> {
    guard::spawn("log", inbox.clone(), move || {
        let queue = LogQueue::new(liveness);
        let mut writer = Writer { log, queue, commands, transport, inbox, metrics, stop: false };
        if let Err(error) = writer.run() {
            writer.inbox.send(Event::Fatal(format!("the log cannot be written: {error}")));
        }
        if let Err(error) = writer.log.close() {
            tracing::warn!(%error, "the log was not closed cleanly");
        }
    })
}

/// Why the log cannot be written. The node must stop.
#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error(transparent)]
    Append(#[from] AppendError),
    #[error(transparent)]
    Sync(#[from] Failed),
}

/// Executes what a [`LogQueue`] decides.
struct Writer {
    log: Log<RealDisk>,
    queue: LogQueue,
    commands: Receiver<LogCommand>,
    transport: Arc<Transport>,
    inbox: Inbox,
    metrics: Arc<Metrics>,
    stop: bool,
}

impl Writer {
    fn run(&mut self) -> Result<(), WriteError> {
        while !self.stop {
            let first = self.wait();
            let mut has_written = self.append(first)?;
            for _ in 1..GROUP_MAX {
                let Some(next) = self.commands.try_recv() else { break };
                if self.stop {
                    break;
                }
                has_written |= self.append(Some(next))?;
            }
            self.report();
            if self.queue.needs_sync() {
                self.sync(has_written)?;
            }
        }
        Ok(())
    }

    /// The next command. `None` if it is time to retry a write.
    fn wait(&mut self) -> Option<LogCommand> {
        let Some(pause) = self.queue.retry_after() else {
            return Some(self.commands.recv().unwrap_or(LogCommand::Stop));
        };
        match self.commands.recv_timeout(pause) {
            Ok(command) => Some(command),
            Err(Nothing::Disconnected) => Some(LogCommand::Stop),
            Err(Nothing::Timeout) => None,
        }
    }

    /// Adds a command to the queue, and appends all that fits. Returns whether the log has changed.
    fn append(&mut self, command: Option<LogCommand>) -> Result<bool, WriteError> {
        match command {
            Some(LogCommand::Write(write)) => self.queue.write(write),
            Some(LogCommand::Truncate(positions)) => self.queue.truncate(positions),
            Some(LogCommand::FreeSpace) => self.queue.shrink(),
            Some(LogCommand::Stop) => self.stop = true,
            None => {}
        }
        let mut has_written = false;
        while let Some(appended) = self.queue.append_next(&mut self.log) {
            appended.result?;
            let entries: usize = appended.groups.iter().map(|group| group.entries.len()).sum();
            self.metrics.log_entries.inc_by(entries as u64);
            has_written |= !appended.groups.is_empty();
        }
        Ok(has_written)
    }

    fn report(&mut self) {
        let Some(is_full) = self.queue.report() else { return };
        match is_full {
            true => tracing::warn!(
                "the log is full: this member confirms no entries until there is space"
            ),
            false => tracing::info!("the log has space again"),
        }
        self.inbox.node_input(NodeInput::LogFull(is_full));
    }

    /// Makes all appended writes durable, and sends the frames that waited for them.
    fn sync(&mut self, has_written: bool) -> Result<(), WriteError> {
        let mut sync = || self.queue.sync(&mut self.log);
        // Without new data the disk is not used, and the duration would distort the metric.
        let synced =
            if has_written { timed(&self.metrics.wal_fsync_seconds, sync) } else { sync() };
        let stats = self.log.stats();
        self.metrics.log_bytes.inner().store(stats.written_bytes, Ordering::Relaxed);
        self.metrics.queues.log_file_bytes.set(signed(stats.file_bytes));
        self.metrics.queues.log_live_bytes.set(signed(stats.live_bytes));
        let (frames, written) = synced?;
        self.transport.set_synced(self.log.synced_position());
        for frame in frames {
            self.transport.send(frame);
        }
        for (shard, id) in written {
            self.inbox.input_for(shard, Input::LogWritten(id));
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
        for (shard, range, fetch) in fetches {
            let FetchRequest { id, first, last, bytes_max, .. } = fetch;
            let entries = match reader.entries(range.group(), first, last, bytes_max) {
                Ok(entries) => entries,
                // The entries were truncated meanwhile, so the follower receives a snapshot instead.
                Err(ReadError::Truncated { .. } | ReadError::Beyond { .. }) => Vec::new(),
                // The keyspace was deleted meanwhile.
                Err(ReadError::UnknownGroup(_)) => Vec::new(),
                Err(error) => {
                    inbox.send(Event::Fatal(format!("the log cannot be read: {error}")));
                    return;
                }
            };
            inbox.input_for(shard, Input::Fetched(range, id, entries));
        }
    })
}

/// The queues through which the core threads use the log.
pub(super) struct LogThreads {
    pub(super) commands: Sender<LogCommand>,
    pub(super) fetches: FetchSender<Fetch>,
}
