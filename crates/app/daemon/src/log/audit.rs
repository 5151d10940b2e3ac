//! Writes the audit log to a file: one JSON object in each line.
//!
//! A separate thread writes and syncs the records, so a slow disk delays no call. It opens the file for each batch, so
//! logrotate can rename it at any time.
//!
//! Clients without credentials must neither fill the disk nor displace other records. So their calls have a rate limit.
//! A line with the method `Lost` counts the records that are missing because of it, or because the disk failed.

use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::json;
use server::{AuditLog, AuditRecord};

use super::json::now;
use crate::error::{DaemonError, Result};

/// The maximum number of records that wait for the disk.
const QUEUE_LEN: usize = 16_384;
/// The maximum number of failed calls without a user that are recorded in each [`INTERVAL`].
const ANONYMOUS_MAX: u32 = 20;
const INTERVAL: Duration = Duration::from_secs(1);

/// The end of the queue that the server uses.
#[derive(Debug)]
pub(crate) struct AuditFile {
    /// `None` ends the thread.
    queue: SyncSender<Option<String>>,
    lost: Arc<AtomicU64>,
    /// The beginning of the current interval, and its number of failed calls without a user.
    anonymous: Mutex<(Instant, u32)>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl AuditFile {
    /// Starts the thread.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(crate) fn start(path: &Path) -> Result<Arc<Self>> {
        append(path, "").map_err(|error| {
            DaemonError::failed(format!("--audit-log: cannot write to {}: {error}", path.display()))
        })?;
        let (queue, lines) = sync_channel(QUEUE_LEN);
        let lost = Arc::new(AtomicU64::new(0));
        let (path, counted) = (path.to_owned(), Arc::clone(&lost));
        let thread = std::thread::Builder::new().name("audit".to_owned());
        let thread =
            thread.spawn(move || write_lines(&path, &lines, &counted)).map_err(DaemonError::io)?;
        let anonymous = Mutex::new((Instant::now(), 0));
        Ok(Arc::new(Self { queue, lost, anonymous, thread: Mutex::new(Some(thread)) }))
    }

    /// Waits until all records so far are written.
    pub(crate) fn finish(&self) {
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let (Ok(()), Some(thread)) = (self.queue.send(None), thread) {
            let _already_reported_panic = thread.join();
        }
    }

    fn admits_anonymous(&self) -> bool {
        let mut anonymous = self.anonymous.lock().unwrap_or_else(PoisonError::into_inner);
        if anonymous.0.elapsed() >= INTERVAL {
            *anonymous = (Instant::now(), 0);
        }
        anonymous.1 = anonymous.1.saturating_add(1);
        anonymous.1 <= ANONYMOUS_MAX
    }
}

impl AuditLog for AuditFile {
    fn record(&self, record: AuditRecord) {
        let AuditRecord { keyspace, method, arguments, user, peer, code, error } = record;
        let is_limited = user.is_none() && error.is_some();
        let line = || {
            let line = json!({
                "ts": now(), "method": method, "arguments": arguments, "user": user, "peer": peer, "code": code,
                "error": error, "keyspace": keyspace,
            });
            Some(format!("{line}\n"))
        };
        if (is_limited && !self.admits_anonymous()) || self.queue.try_send(line()).is_err() {
            self.lost.fetch_add(1, Relaxed);
        }
    }
}

fn write_lines(path: &Path, lines: &Receiver<Option<String>>, lost: &AtomicU64) {
    let mut is_last = false;
    while !is_last {
        let mut batch = match lines.recv_timeout(INTERVAL) {
            Ok(first) => std::iter::once(first).chain(lines.try_iter().take(QUEUE_LEN)).collect(),
            Err(RecvTimeoutError::Timeout) => Vec::new(),
            Err(RecvTimeoutError::Disconnected) => vec![None],
        };
        is_last = batch.contains(&None);
        let (records, count) = (batch.iter().flatten().count() as u64, lost.swap(0, Relaxed));
        let report = json!({ "ts": now(), "method": "Lost", "arguments": { "records": count } });
        batch.push((count > 0).then(|| format!("{report}\n")));
        let text: String = batch.into_iter().flatten().collect();
        if !text.is_empty()
            && let Err(error) = append(path, &text)
        {
            tracing::error!(%error, path = %path.display(), "cannot write the audit log");
            lost.fetch_add(records + count, Relaxed);
        }
    }
}

fn append(path: &Path, text: &str) -> io::Result<()> {
    let mut file = std::fs::File::options().create(true).append(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    // A pipe or a terminal cannot be synced.
    if file.metadata()?.is_file() { file.sync_data() } else { Ok(()) }
}
