//! Threads whose panics stop the node. Without this, a node could continue without one of its threads and hang.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{self, JoinHandle};

use super::{Event, Inbox, record_crash};

/// Starts a thread. If it panics, the node stops.
pub(super) fn spawn(
    name: &'static str,
    inbox: Inbox,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        if let Err(panic) = caught(work) {
            inbox.send(Event::Fatal(format!("the thread {name} panicked: {panic}")));
        }
    })
}

/// The priority of threads with long-running work. It only matters while all processors are busy. Without it, such
/// threads delay heartbeats so much that the leader is lost.
#[derive(Clone, Copy, Debug)]
pub enum Priority {
    /// For large writes, and for snapshots: a tenth of the time of a normal thread.
    Low = 10,
    /// For reads of many keys. A client can start many of them: each receives a thirtieth of the time of a normal thread.
    Lowest = 15,
}

impl Priority {
    /// Changes the priority of the calling thread. Only on Linux: other systems would change that of the whole process.
    pub fn apply(self) {
        #[cfg(target_os = "linux")]
        if let Err(error) = rustix::process::setpriority_process(None, self as i32) {
            tracing::debug!(%error, "cannot lower the priority of a thread");
        }
    }
}

/// The message of a panic.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Panic(String);

/// Returns the result of `work`, or its panic. After a panic the caller must not use what `work` has
/// borrowed.
pub(crate) fn caught<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        record_crash();
        Panic(message_of(&*panic))
    })
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock::Clock;

    #[test]
    fn a_panic_stops_the_node() {
        let (inbox, mut events) = Inbox::new(Clock::start(), crate::ShardCount::ONE);
        let thread = spawn("memtable-flush", inbox, || panic!("row {}", 7)).unwrap();
        thread.join().unwrap();
        let Ok(Event::Fatal(reason)) = events[0].recv() else {
            panic!("the panic was not reported")
        };
        assert_eq!(reason, "the thread memtable-flush panicked: row 7");
    }
}
