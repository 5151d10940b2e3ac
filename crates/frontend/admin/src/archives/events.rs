//! Passes the results and the progress of long work to a client, or to the terminal.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::Failure;
use api::budget::lock;
use proto::quorate::v1::BackupFailure;
use proto::quorate::v1::backup_event::Kind;
use tokio::sync::mpsc;

const QUEUE_LEN: usize = 16;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The sender for the events of one call or command.
#[derive(Clone)]
pub struct Events {
    sender: mpsc::Sender<Kind>,
    progress_at: Arc<Mutex<Instant>>,
}

impl Events {
    /// Runs `work`, and passes all its events to `receive`, also if it fails.
    pub async fn during<T>(
        work: impl AsyncFnOnce(Self) -> T,
        mut receive: impl AsyncFnMut(Kind),
    ) -> T {
        let (sender, mut receiver) = mpsc::channel(QUEUE_LEN);
        let events = Self { sender, progress_at: Arc::new(Instant::now().into()) };
        let forward = async {
            while let Some(event) = receiver.recv().await {
                receive(event).await;
            }
        };
        tokio::join!(work(events), forward).0
    }

    pub(crate) async fn send(&self, event: Kind) {
        let _call_has_ended = self.sender.send(event).await;
    }

    /// Reports that a part of the work has failed.
    pub(crate) async fn fail(&self, subject: &str, failure: Failure) {
        self.send(Kind::Failure(BackupFailure {
            subject: subject.to_owned(),
            error: failure.message.into(),
        }))
        .await;
    }

    /// Sends a progress text, unless one was sent recently. Never waits: the text is dropped if the queue is full.
    pub(crate) fn progress(&self, text: impl FnOnce() -> String) {
        let mut progress_at = lock(&self.progress_at);
        if progress_at.elapsed() >= PROGRESS_INTERVAL {
            *progress_at = Instant::now();
            let _queue_is_full = self.sender.try_send(Kind::Progress(text()));
        }
    }
}
