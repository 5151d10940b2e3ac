//! Lines that a person types or pipes into a command.

use std::io::{self, BufRead, Cursor, ErrorKind};

use encoding_rs::{Encoding, UTF_8};

/// The length of the longest line. It has room for a value of 32 MiB in which each byte is an escape.
pub const LINE_BYTES_MAX: usize = 160 << 20;

/// A line, without its line break.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// They need not be UTF-8, because a line can contain keys and values.
    pub bytes: Vec<u8>,
    /// Whether a line break has followed. If not, the input has ended, and the line may be cut off.
    pub is_complete: bool,
}

/// Reads lines that end with LF or CRLF, and waits for no more input than the next line.
///
/// A byte order mark is dropped. If it says UTF-16, the whole input is read as a [file](crate::file).
#[derive(Debug)]
pub struct Lines<R> {
    input: R,
    source: Source,
    has_more: bool,
}

#[derive(Debug)]
enum Source {
    NotRead,
    Input,
    Decoded(Cursor<String>),
}

impl<R: BufRead> Lines<R> {
    /// Reads nothing yet.
    pub fn new(input: R) -> Self {
        Self { input, source: Source::NotRead, has_more: false }
    }

    /// Returns the next line, or `None` at the end of the input.
    ///
    /// # Errors
    /// If the input cannot be read, or the line is longer than [`LINE_BYTES_MAX`].
    pub fn read(&mut self) -> io::Result<Option<Line>> {
        if matches!(self.source, Source::NotRead) {
            let start = self.input.fill_buf()?;
            if start.is_empty() {
                return Ok(None);
            }
            self.source = match Encoding::for_bom(start) {
                None => Source::Input,
                Some((encoding, length)) if encoding == UTF_8 => {
                    self.input.consume(length);
                    Source::Input
                }
                Some(_) => Source::Decoded(Cursor::new(crate::file::read_from(&mut self.input)?)),
            };
        }
        let input: &mut dyn BufRead = match &mut self.source {
            Source::Decoded(text) => text,
            Source::NotRead | Source::Input => &mut self.input,
        };
        let mut bytes = Vec::new();
        loop {
            let arrived = input.fill_buf()?;
            if arrived.is_empty() {
                self.has_more = false;
                return Ok((!bytes.is_empty()).then_some(Line { bytes, is_complete: false }));
            }
            let length = arrived.iter().position(|&byte| byte == b'\n');
            let used = length.map_or(arrived.len(), |length| length + 1);
            bytes.extend_from_slice(&arrived[..length.unwrap_or(used)]);
            self.has_more = used < arrived.len();
            input.consume(used);
            if bytes.len() > LINE_BYTES_MAX {
                let cause = format!("a line is longer than {} MiB", LINE_BYTES_MAX >> 20);
                return Err(io::Error::new(ErrorKind::InvalidData, cause));
            }
            if length.is_some() {
                bytes.pop_if(|byte| *byte == b'\r');
                return Ok(Some(Line { bytes, is_complete: true }));
            }
        }
    }

    /// Whether more input has arrived together with the last line. This does not wait, so the writer may keep a pipe open.
    pub fn has_more(&self) -> bool {
        self.has_more
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(input: &[u8]) -> Vec<Vec<u8>> {
        let mut lines = Lines::new(input);
        std::iter::from_fn(|| lines.read().unwrap()).map(|line| line.bytes).collect()
    }

    #[test]
    fn each_way_to_save_lines_gives_the_same() {
        let inputs: [&[u8]; 4] = [
            b"a\n\nb\n",
            b"\xef\xbb\xbfa\r\n\r\nb\r\n",
            b"\xff\xfea\0\r\0\n\0\n\0b\0",
            b"\xfe\xff\0a\0\n\0\n\0b\0\n",
        ];
        for input in inputs {
            assert_eq!(all(input), [&b"a"[..], b"", b"b"]);
        }
    }

    #[test]
    fn other_bytes_are_kept() {
        assert_eq!(all(b"a\xff\r\0\n\xef\xbb\xbf\n"), [&b"a\xff\r\0"[..], b"\xef\xbb\xbf"]);
    }

    #[test]
    fn the_rest_stays_in_the_input() {
        let mut input = &b"a\n\xff\xfe"[..];
        let mut lines = Lines::new(&mut input);
        assert!(lines.read().unwrap().unwrap().is_complete);
        assert!(lines.has_more());
        assert_eq!(input, b"\xff\xfe");
    }

    #[test]
    fn a_line_without_a_break_is_incomplete() {
        let mut lines = Lines::new(&b"a"[..]);
        assert!(!lines.read().unwrap().unwrap().is_complete);
        assert!(!lines.has_more());
        assert_eq!(lines.read().unwrap(), None);
    }
}
