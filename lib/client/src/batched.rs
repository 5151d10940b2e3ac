//! Sends the requests that are ready together in one system call.
//!
//! `h2` flushes its socket after each message of 256 bytes or more. Without this module, each such request would need its own
//! TCP segment, and would wake the server.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// The size of a TLS record, and of an HTTP/2 frame. Larger writes are not copied.
const BUFFER_BYTES: usize = 16 << 10;

/// A stream that postpones each flush until the next read, and wakes its task for that read.
///
/// The task must try to read whenever it is woken. That of an HTTP/2 connection does, because a frame can arrive at any time.
pub(crate) struct Batched<S> {
    stream: BufWriter<S>,
    needs_flush: bool,
    needs_wake: bool,
}

impl<S: AsyncWrite + Unpin> Batched<S> {
    pub(crate) fn new(stream: S) -> Self {
        let stream = BufWriter::with_capacity(BUFFER_BYTES, stream);
        Self { stream, needs_flush: false, needs_wake: false }
    }

    fn writer(&mut self) -> Pin<&mut BufWriter<S>> {
        self.needs_flush = true;
        self.needs_wake = true;
        Pin::new(&mut self.stream)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Batched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // A full socket must not prevent the read: the server may wait until its responses are read.
        if self.needs_flush {
            self.needs_flush = Pin::new(&mut self.stream).poll_flush(cx)?.is_pending();
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Batched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Only after a new write. Otherwise the task would spin while the socket is full.
        if std::mem::take(&mut self.needs_wake) {
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn available(stream: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
        let mut bytes = Vec::new();
        let reading = std::pin::pin!(stream.read_buf(&mut bytes));
        let _may_be_pending = reading.poll(&mut Context::from_waker(Waker::noop()));
        bytes
    }

    #[tokio::test]
    async fn reads_send_the_earlier_writes_together_and_do_not_wait_for_space() {
        let (client, mut server) = tokio::io::duplex(5);
        let mut client = Batched::new(client);
        for request in [b"one", b"two"] {
            client.write_all(request).await.unwrap();
            client.flush().await.unwrap();
        }
        assert_eq!(available(&mut server), b"");

        server.write_all(b"ping").await.unwrap();
        assert_eq!(available(&mut client), b"ping");
        assert_eq!(available(&mut server), b"onetw");
        assert_eq!(available(&mut client), b"");
        assert_eq!(available(&mut server), b"o");
    }
}
