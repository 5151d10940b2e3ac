//! The signals with which a user stops a command.

use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Remembers SIGINT and SIGTERM from its creation on.
pub(super) struct StopSignals([Option<Signal>; 2]);

impl StopSignals {
    pub(super) fn listen() -> Self {
        // Without a handler the signal ends the process.
        Self([SignalKind::interrupt(), SignalKind::terminate()].map(|kind| signal(kind).ok()))
    }

    pub(super) async fn received(&mut self) {
        std::future::poll_fn(|context| {
            let mut signals = self.0.iter_mut().flatten();
            match signals.any(|signal| signal.poll_recv(context).is_ready()) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }
}

/// Waits for SIGINT or SIGTERM.
pub(crate) async fn stop_signal() {
    StopSignals::listen().received().await;
}

/// Waits for SIGHUP, which a process gets when its terminal closes.
pub(crate) async fn hang_up() {
    match signal(SignalKind::hangup()) {
        Ok(mut signals) => signals.recv().await.unwrap_or_default(),
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_signal_between_two_waits_is_not_lost() {
        let mut signals = StopSignals::listen();
        let kill = format!("kill -TERM {}", std::process::id());
        let sent = tokio::process::Command::new("sh").args(["-c", &kill]).status().await;
        assert!(sent.unwrap().success());
        let patience = std::time::Duration::from_secs(60);
        tokio::time::timeout(patience, signals.received()).await.unwrap();
    }
}
