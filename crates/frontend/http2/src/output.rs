//! The output buffer of a connection: the bytes that the caller has to write to the socket.
//!
//! Frames are appended to a buffer. A large chunk of data is not copied: `share` closes the current buffer, queues the
//! chunk after it, and begins a new buffer. The caller writes all of them with one vectored write.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf as _, Bytes};

/// When at least this many bytes of the buffer have been written, and they are more than half of it, the rest is moved
/// to the beginning of the buffer.
const WRITTEN_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Closed buffers and shared chunks.
    pieces: VecDeque<Bytes>,
    /// The current buffer. Frames are appended to it.
    tail: Vec<u8>,
    /// The number of bytes at the beginning of `tail` that were already written to the socket.
    written: usize,
    /// Bytes in `pieces`.
    pieces_len: usize,
}

impl Output {
    /// The number of bytes that remain to be written.
    pub(crate) fn len(&self) -> usize {
        self.pieces_len + self.tail.len() - self.written
    }

    /// The approximate memory of the buffers, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.pieces_len + self.pieces.capacity() * size_of::<Bytes>() + self.tail.capacity()
    }

    /// The current buffer, to append a frame.
    pub(crate) fn tail(&mut self) -> &mut Vec<u8> {
        &mut self.tail
    }

    /// Appends a piece without copying it.
    pub(crate) fn share(&mut self, piece: Bytes) {
        if self.tail.len() > self.written {
            let mut closed = Bytes::from(std::mem::take(&mut self.tail));
            closed.advance(self.written);
            self.pieces_len += closed.len();
            self.pieces.push_back(closed);
        }
        self.tail.clear();
        self.written = 0;
        self.pieces_len += piece.len();
        self.pieces.push_back(piece);
    }

    /// Fills `slices` with the bytes to write, and returns how many slices were filled.
    pub(crate) fn slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let tail = &self.tail[self.written..];
        let pieces = self.pieces.iter().map(|piece| &piece[..]);
        let all = pieces.chain((!tail.is_empty()).then_some(tail));
        let mut count = 0;
        for (slice, bytes) in slices.iter_mut().zip(all) {
            *slice = IoSlice::new(bytes);
            count += 1;
        }
        count
    }

    /// Removes the first `count` bytes, which the caller has written to the socket.
    pub(crate) fn wrote(&mut self, mut count: usize) {
        assert!(count <= self.len(), "cannot have written more bytes than there were");
        while let Some(first) = self.pieces.front_mut() {
            let part = count.min(first.len());
            first.advance(part);
            self.pieces_len -= part;
            count -= part;
            if !first.is_empty() {
                return;
            }
            self.pieces.pop_front();
        }
        self.written += count;
        if self.written == self.tail.len() {
            self.tail.clear();
            self.written = 0;
        } else if self.written >= WRITTEN_BYTES_MAX && self.written > self.tail.len() / 2 {
            // If the client always reads a little less than the server appends, `tail` never becomes empty. Without
            // this, it would keep all bytes ever written.
            self.tail.drain(..self.written);
            self.written = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_keep_their_order_for_any_write_size() {
        for step in 1..40 {
            let mut output = Output::default();
            let (mut expected, mut found) = (Vec::new(), Vec::new());
            for number in 0..60_u8 {
                let bytes = vec![number; usize::from(number % 7)];
                expected.extend_from_slice(&bytes);
                if number % 3 == 0 {
                    output.share(bytes.into());
                } else {
                    output.tail().extend_from_slice(&bytes);
                }
                if number % 5 == 0 {
                    take(&mut output, step, &mut found);
                }
            }
            while output.len() > 0 {
                take(&mut output, step, &mut found);
            }
            assert_eq!(found, expected);
        }
    }

    #[test]
    #[ignore = "ci: slow without optimization"]
    fn buffer_stays_small_if_the_reader_never_catches_up() {
        let mut output = Output::default();
        output.tail().extend_from_slice(&[0; 50_000]);
        for turn in 0..2_000 {
            let number = |turn: usize| u8::try_from(turn % 251).unwrap();
            output.tail().extend(std::iter::repeat_n(number(turn), 1_000));
            let mut found = Vec::new();
            take(&mut output, 1_000, &mut found);
            let expected = turn.checked_sub(50).map_or(0, number);
            assert!(found.iter().all(|byte| *byte == expected), "turn {turn}");
        }
        assert_eq!(output.len(), 50_000);
        assert!(output.tail.capacity() < 400_000, "{}", output.tail.capacity());
    }

    fn take(output: &mut Output, bytes: usize, found: &mut Vec<u8>) {
        let mut slices = [IoSlice::new(&[]); 3];
        let count = output.slices(&mut slices);
        let all: Vec<u8> = slices[..count].iter().flat_map(|slice| slice.to_vec()).collect();
        let part = bytes.min(all.len());
        found.extend_from_slice(&all[..part]);
        output.wrote(part);
    }
}
