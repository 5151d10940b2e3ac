//! Lets the jobs of a node take turns at work that depends on their sources.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// After this time, the next turn begins beside this one. Otherwise a slow source would delay all others for ever.
const TURN_MAX: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct Turns(Arc<Semaphore>);

/// It ends when it is dropped.
pub(super) struct Turn {
    _holder: JoinSet<()>,
}

impl Turns {
    pub(super) fn new(at_once: usize) -> Self {
        Self(Arc::new(Semaphore::new(at_once)))
    }

    pub(super) async fn take(&self) -> Turn {
        let permit = Arc::clone(&self.0).acquire_owned().await;
        let mut holder = JoinSet::new();
        holder.spawn(async {
            tokio::time::sleep(TURN_MAX).await;
            drop(permit);
        });
        Turn { _holder: holder }
    }
}
