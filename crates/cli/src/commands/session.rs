//! The lease that `lock` and `elect` keep alive while they run.

use std::future::Future;
use std::task::Poll;

use client::Client;
use client::lease::KeepAlive;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::{Exit, Result};

/// A lease that is kept alive.
pub(crate) struct Session {
    client: Client,
    lease: KeepAlive,
    /// It exists for the whole session. A signal that arrived between two listeners would be lost.
    signals: StopSignals,
}

impl Session {
    /// Grants a lease of `ttl` seconds and keeps it alive.
    ///
    /// # Errors
    /// If the lease cannot be granted or renewed.
    pub(crate) async fn start(client: &Client, ttl: i64) -> Result<Self> {
        let signals = StopSignals::listen();
        let id = client.grant(ttl, None).await?.id;
        let lease = client.keep_alive(id).await?;
        let lease = lease
            .ok_or_else(|| Exit::bad_connection("the lease has ended before its first renewal"))?;
        Ok(Self { client: client.clone(), lease, signals })
    }

    /// The id of the lease.
    pub(crate) fn id(&self) -> i64 {
        self.lease.id()
    }

    /// Waits for `work`, until the process receives a signal or the lease may have ended.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> Outcome<T> {
        tokio::select! {
            done = work => Outcome::Done(done),
            () = self.signals.received() => Outcome::Stopped,
            () = self.lease.lost() => Outcome::Lost,
        }
    }

    /// Ends the lease, which deletes its keys.
    ///
    /// # Errors
    /// If the request fails. The lease then expires later.
    pub(crate) async fn end(self) -> Result<()> {
        self.client.revoke(self.lease.id()).await?;
        Ok(())
    }
}

/// The result of [`Session::during`].
pub(crate) enum Outcome<T> {
    /// The work is complete.
    Done(T),
    /// The process received a signal.
    Stopped,
    /// The lease may have ended.
    Lost,
}

impl<T> Outcome<T> {
    /// Returns the result of the work, or `None` if the process received a signal.
    ///
    /// # Errors
    /// If the lease may have ended.
    pub(crate) fn finished(self) -> Result<Option<T>> {
        match self {
            Self::Done(done) => Ok(Some(done)),
            Self::Stopped => Ok(None),
            Self::Lost => Err(Exit::interrupted("session expired")),
        }
    }
}

/// Remembers SIGINT and SIGTERM from its creation on.
struct StopSignals([Option<Signal>; 2]);

impl StopSignals {
    fn listen() -> Self {
        // Without a handler the signal ends the process.
        Self([SignalKind::interrupt(), SignalKind::terminate()].map(|kind| signal(kind).ok()))
    }

    async fn received(&mut self) {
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
