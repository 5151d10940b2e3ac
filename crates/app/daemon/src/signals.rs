//! What a node does when it receives a signal.
//!
//! SIGTERM and SIGINT stop it. Tools for monitoring and log rotation send SIGHUP, SIGUSR1 or SIGUSR2, which would end
//! the process by default. The node ignores them, and logs that. Rust's runtime ignores SIGPIPE. SIGQUIT ends the
//! process at once, with a core dump if the system allows it.

use std::io::{self, IsTerminal as _};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The signals that do not end the process.
pub(crate) struct Signals {
    hangup: Signal,
    user1: Signal,
    user2: Signal,
    /// The handlers for SIGTERM and SIGINT, installed by the first wait. They are kept, so a signal between two waits is not lost.
    stopping: Option<[Signal; 2]>,
    /// Whether the node was started in a terminal.
    had_terminal: bool,
}

impl Signals {
    /// From now on, these signals do not end the process. Must be called in a tokio runtime.
    pub(crate) fn ignore() -> io::Result<Self> {
        Ok(Self {
            hangup: signal(SignalKind::hangup())?,
            user1: signal(SignalKind::user_defined1())?,
            user2: signal(SignalKind::user_defined2())?,
            stopping: None,
            had_terminal: has_terminal(),
        })
    }

    /// Waits for a signal that stops the node.
    pub(crate) async fn stop(&mut self) -> io::Result<()> {
        let [terminate, interrupt] = match &mut self.stopping {
            Some(signals) => signals,
            none => {
                none.insert([signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?])
            }
        };
        loop {
            let ignored = tokio::select! {
                _ = terminate.recv() => return Ok(()),
                _ = interrupt.recv() => return Ok(()),
                _ = self.hangup.recv() => {
                    // The user has closed the terminal, and cannot stop the node with Ctrl-C any more.
                    if self.had_terminal && !has_terminal() {
                        return Ok(());
                    }
                    "SIGHUP"
                }
                _ = self.user1.recv() => "SIGUSR1",
                _ = self.user2.recv() => "SIGUSR2",
            };
            tracing::info!(
                signal = ignored,
                "ignored a signal: log files can be rotated without one, and SIGTERM stops the member"
            );
        }
    }
}

/// Whether the process can use a terminal. This is no longer the case after the terminal was closed.
fn has_terminal() -> bool {
    io::stdin().is_terminal() || io::stderr().is_terminal()
}
