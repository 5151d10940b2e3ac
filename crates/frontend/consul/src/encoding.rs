//! Encodes the body of an answer within the memory and the time that were granted for it.
//!
//! The size of a body is only an estimate, and a client can make it wrong: JSON needs up to six bytes for a byte of a key, and `?pretty`
//! indents each tag. So an attempt ends when its body outgrows the estimate, and the next one asks for more.

use std::io::{self, Write};
use std::sync::Arc;

use api::Client;
use bytes::Bytes;
use discovery::{Error, Host as _};

use crate::caller::{Caller, error_of};

/// An answer that processes up to `SMALL_WORK_BYTES` is encoded at once. Up to `LARGE_WORK_BYTES`, it takes turns with the other answers of
/// its keyspace. Larger ones wait for their memory, and are encoded on another thread.
const SMALL_WORK_BYTES: usize = 8 << 10;
const LARGE_WORK_BYTES: usize = 2 << 20;

/// The estimated cost of encoding a body.
#[derive(Clone, Copy, Default)]
pub(crate) struct Size {
    pub(crate) data_bytes: usize,
    /// The time for a filter, as the bytes that could be encoded in this time. A filter needs no memory.
    pub(crate) filter_time_bytes: usize,
}

/// Encodes a body without holding up other keyspaces. A large one waits for its memory first, and the caller keeps its turns meanwhile.
/// That bounds the number of reads of a keyspace that hold their data while they wait.
pub(crate) async fn encode(
    caller: &Caller<'_>,
    client: &Client,
    size: Size,
    write: impl Fn(&mut dyn Write) -> io::Result<()> + Send + Sync + 'static,
) -> Result<Bytes, Error> {
    caller.consul.metrics.encoded_answers.inc();
    let max = caller.limits().answer_bytes_max;
    let write = Arc::new(write);
    for attempt in Attempt::all(size, max) {
        let write = Arc::clone(&write);
        let work = move || attempt.run(&*write);
        let body = if attempt.work_bytes() <= SMALL_WORK_BYTES {
            work()
        } else if attempt.work_bytes() <= LARGE_WORK_BYTES {
            caller.datacenter()?.pace.run(work).await
        } else {
            let encoded = caller.consul.api.encode_large(&client.account, attempt.capacity(), work);
            encoded.await.map_err(|failure| error_of(&failure))?
        };
        if let Some(body) = body {
            return Ok(body);
        }
    }
    Err(Error::over_limit("the size of the answer", "answer_bytes_max", max))
}

/// One attempt to encode a body that may have `max` bytes.
#[derive(Clone, Copy)]
struct Attempt {
    size: Size,
    max: usize,
}

impl Attempt {
    /// Each attempt expects four times as much as the one before, and the last one allows `max` bytes.
    fn all(size: Size, max: usize) -> impl Iterator<Item = Self> {
        std::iter::successors(Some(Self { size, max }), move |last| {
            let data_bytes = 4 * last.size.data_bytes.max(SMALL_WORK_BYTES);
            (last.allowed_bytes() < max).then_some(Self { size: Size { data_bytes, ..size }, max })
        })
    }

    fn work_bytes(self) -> usize {
        self.size.data_bytes + self.size.filter_time_bytes
    }

    /// A buffer that grows would leave all its smaller sizes with the allocator. Values are a third larger in base64.
    fn capacity(self) -> usize {
        self.max.min(self.size.data_bytes / 3 * 4)
    }

    /// [`api::Api::encode_large`] reserves twice the capacity.
    fn allowed_bytes(self) -> usize {
        self.max.min(2 * self.capacity().max(SMALL_WORK_BYTES))
    }

    /// Returns `None` if the body is too large for this attempt.
    fn run(self, write: impl Fn(&mut dyn Write) -> io::Result<()>) -> Option<Bytes> {
        let bytes = Vec::with_capacity(self.capacity());
        let mut out = Bounded { bytes, max: self.allowed_bytes() };
        write(&mut out).ok()?;
        Some(Bytes::from(out.bytes.into_boxed_slice()))
    }
}

/// A buffer that refuses to exceed a size.
struct Bounded {
    bytes: Vec<u8>,
    max: usize,
}

impl Write for Bounded {
    fn write(&mut self, more: &[u8]) -> io::Result<usize> {
        if self.bytes.len() + more.len() > self.max {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.bytes.write(more)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 1 << 20;

    /// Returns the number of attempts, and the size of the body.
    fn attempts(data_bytes: usize, body_bytes: usize) -> (usize, Option<usize>) {
        let write = |out: &mut dyn Write| (0..body_bytes).try_for_each(|_| out.write_all(b"x"));
        let mut count = 0;
        let body = Attempt::all(Size { data_bytes, filter_time_bytes: 0 }, MAX).find_map(|one| {
            count += 1;
            let (body, usage) = bounded::measure(|| one.run(write));
            let granted = 2 * one.capacity().max(SMALL_WORK_BYTES);
            assert!(usage.peak_bytes <= granted, "{} bytes of {granted}", usage.peak_bytes);
            body
        });
        (count, body.map(|body| body.len()))
    }

    #[test]
    fn a_body_that_outgrows_its_estimate_is_encoded_again() {
        assert_eq!(attempts(0, 100), (1, Some(100)));
        assert_eq!(attempts(100_000, 200_000), (1, Some(200_000)));
        assert_eq!(attempts(100_000, 600_000), (2, Some(600_000)));
        assert_eq!(attempts(0, MAX), (4, Some(MAX)));
    }

    #[test]
    fn no_attempt_exceeds_the_limit() {
        assert_eq!(attempts(0, MAX + 1), (4, None));
        assert_eq!(attempts(2 * MAX, MAX + 1), (1, None));
    }
}
