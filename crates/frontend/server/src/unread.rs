//! Receives the rest of a short request before its refusal is sent. Otherwise the stream is reset, and curl may not show the reason.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use api::Failure;
use bytes::Bytes;

use crate::grpc::frame::Source;

/// A longer or slower body is not worth the wait.
const DISCARDED_BYTES_MAX: usize = 16 << 10;
const DISCARD_TIME_MAX: Duration = Duration::from_secs(1);

/// Reads and drops a short body.
pub(crate) async fn discard(mut body: impl Source) {
    let reading = async {
        let mut left = DISCARDED_BYTES_MAX;
        while left > 0
            && !body.is_ended()
            && let Some(Ok(part)) = body.chunk().await
        {
            left = left.saturating_sub(part.len());
            body.consumed(part.len());
        }
    };
    let _ended_or_timed_out = tokio::time::timeout(DISCARD_TIME_MAX, reading).await;
}

/// Runs a handler, and then [discards](discard) the body if the handler has dropped it.
pub(crate) async fn discard_after<S: Source, T>(
    body: S,
    handler: impl AsyncFnOnce(Lent<S>) -> T,
) -> T {
    let owner = Rc::new(Cell::new(None));
    let response = handler(Lent { body: Some(body), owner: Rc::clone(&owner) }).await;
    if let Some(body) = owner.take() {
        discard(body).await;
    }
    response
}

/// A body that returns to its owner when it is dropped.
pub(crate) struct Lent<S> {
    /// `None` only while it is dropped.
    body: Option<S>,
    owner: Rc<Cell<Option<S>>>,
}

impl<S: Source> Source for Lent<S> {
    async fn chunk(&mut self) -> Option<Result<Bytes, Failure>> {
        self.body.as_mut()?.chunk().await
    }

    fn is_ended(&self) -> bool {
        self.body.as_ref().is_none_or(S::is_ended)
    }

    fn consumed(&mut self, bytes: usize) {
        if let Some(body) = &mut self.body {
            body.consumed(bytes);
        }
    }
}

impl<S> Drop for Lent<S> {
    fn drop(&mut self) {
        self.owner.set(self.body.take());
    }
}
