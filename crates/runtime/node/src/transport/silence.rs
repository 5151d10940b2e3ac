//! Ends a connection on which no bytes arrive.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// A reader that fails with `TimedOut` if it waits for a byte longer than a limit.
///
/// The timer is only set again when it has expired. Setting it for each read, as the crate `tokio-io-timeout` does, wakes the
/// thread twice more for each frame.
pub(super) struct SilenceLimit<R> {
    input: R,
    limit: Duration,
    waits_since: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl<R> SilenceLimit<R> {
    pub(super) fn new(input: R, limit: Duration) -> Self {
        Self { input, limit, waits_since: None, timer: Box::pin(sleep(limit)) }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for SilenceLimit<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(outcome) = Pin::new(&mut self.input).poll_read(context, buffer) {
            self.waits_since = None;
            return Poll::Ready(outcome);
        }
        let deadline = *self.waits_since.get_or_insert_with(Instant::now) + self.limit;
        loop {
            ready!(self.timer.as_mut().poll(context));
            if self.timer.deadline() >= deadline {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.timer.as_mut().reset(deadline);
        }
    }
}
