//! The progress of one read, in one local range or in the data ranges of a split keyspace.
//!
//! A keyspace with one range could be read with the queries of a [`Read`], too. But a query returns one page, and each page must
//! search for its first key again. So one scan of the view is faster. A cursor hides the difference: both ways yield a [`ReadStep`].

use keyspace::split::{Keep, Read, ReadStep};
use keyspace::{Error, Limits, RangeStream, Request, Response};
use mvcc::View;
use node::Handle;

/// The state of a read between two steps. It can be sent to another thread.
pub(super) enum Cursor {
    /// A request that the first range answers in one step.
    Response(Request),
    /// The preview of a request, in the first range.
    Preview(Request),
    /// A stream of the keys in the first range.
    Stream(RangeStream),
    /// Any read of data ranges.
    Split(Box<Read>),
}

impl Cursor {
    /// Executes the next step of the read. `view` shows the first range of the keyspace: its only range, or its sequencer. The monitors of
    /// that view, which count rows and cancel reads, also apply to the data ranges.
    pub(super) fn advance(
        &mut self,
        node: &Handle,
        view: &View,
        limits: &Limits,
        keep: Keep<'_>,
    ) -> Result<ReadStep, Error> {
        let step = match self {
            Self::Response(request) => {
                keyspace::read_within(view, request, limits, keep).map(ReadStep::Done)
            }
            Self::Preview(request) => request.preview(view).map(ReadStep::Previewed),
            Self::Stream(stream) => next_part(stream, view, keep),
            Self::Split(read) => {
                let local = |range| Some(node.data_view(range)?.monitored_like(view));
                return read.advance(&local, limits, keep);
            }
        };
        match step {
            Err(Error::Canceled) => Ok(ReadStep::Interrupted),
            // The first split of the keyspace has moved the keys to a data range meanwhile.
            Err(Error::RangeChanged) => Ok(ReadStep::Outdated),
            step => step,
        }
    }

    /// Whether the response comes from the view of the next step. Streams and reads of data ranges instead fix their revision when they
    /// begin.
    pub(super) fn shows_newest(&self) -> bool {
        matches!(self, Self::Response(_))
    }

    /// Frees the records that were read so far. Only a read of data ranges keeps any between its steps.
    pub(super) fn drop_records(&mut self) {
        if let Self::Split(read) = self {
            read.drop_records();
        }
    }
}

/// Reads the next part of a stream. After an error the stream is unchanged, so that it can continue in the data ranges after a split.
fn next_part(stream: &mut RangeStream, view: &View, keep: Keep<'_>) -> Result<ReadStep, Error> {
    let mut advanced = stream.clone();
    let part = advanced.next_within(view, keep)?.and_then(|part| part.range_response);
    let part = part.expect("a read takes no step after its last part");
    *stream = advanced;
    // Only the last part has a header.
    Ok(if part.header.is_some() {
        ReadStep::Done(Response::Range(part))
    } else {
        ReadStep::Part(part)
    })
}
