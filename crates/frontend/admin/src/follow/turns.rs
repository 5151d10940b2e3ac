//! Lets the jobs of a node take turns at receiving snapshots.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// A download gives up its permit after this time, and continues beside the next one. Otherwise a slow source would delay all others for
/// ever.
const TURN_MAX: Duration = Duration::from_secs(60);

pub(super) struct Turns(Arc<Semaphore>);

/// The permit for one download. Dropping it lets the next download begin.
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

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_turn_delays_the_next_one_until_its_end_but_not_for_ever() {
        let turns = Turns::new(1);
        let began = Instant::now();
        drop(turns.take().await);
        let _slow = turns.take().await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        let _next = turns.take().await;
        assert_eq!(began.elapsed(), TURN_MAX);
    }
}
