//! The only ways to stdout and stderr.
//!
//! A command prints one of two things:
//!
//! - [`Data`]: keys, values and names, with exactly their bytes, as etcdctl prints them.
//! - A report for people, which is a `String`. It can contain the words of other users, so its control characters become escapes here.

use std::fmt;
use std::io::Write as _;

use crate::exit::{Exit, Result};

/// Output that is printed byte for byte.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Data(Vec<u8>);

impl Data {
    /// Appends bytes.
    pub(crate) fn push(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.extend_from_slice(bytes.as_ref());
    }

    /// Appends bytes and a line break.
    pub(crate) fn line(&mut self, bytes: impl AsRef<[u8]>) {
        self.push(bytes);
        self.0.push(b'\n');
    }

    /// Writes to stdout without buffering.
    ///
    /// # Errors
    /// If stdout is closed.
    pub(crate) fn print(&self) -> Result<()> {
        let mut stdout = std::io::stdout().lock();
        stdout.write_all(&self.0).and_then(|()| stdout.flush()).map_err(Exit::io)
    }
}

impl AsRef<[u8]> for Data {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl From<Vec<u8>> for Data {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

/// What the format `simple` of a response is: [`Data`], or a report.
pub(crate) trait Output: Default {
    /// The bytes to print.
    fn into_data(self) -> Data;
}

impl Output for Data {
    fn into_data(self) -> Data {
        self
    }
}

impl Output for String {
    fn into_data(self) -> Data {
        Data(harmless(&self).into_bytes())
    }
}

/// Escapes all that a terminal would obey, except line breaks and tabs.
pub(crate) fn harmless(report: &str) -> String {
    const LAYOUT: [char; 2] = ['\n', '\t'];
    let mut shown = String::with_capacity(report.len());
    for part in report.split_inclusive(LAYOUT) {
        let words = part.trim_end_matches(LAYOUT);
        shown += &text::printable(words);
        shown += &part[words.len()..];
    }
    shown
}

/// Writes a report to stderr. In the modules `commands` and `print`, `eprintln!` calls this.
pub(crate) fn to_stderr(report: fmt::Arguments<'_>, end: &str) {
    let shown = harmless(&report.to_string()) + end;
    let _stderr_may_be_closed = std::io::stderr().write_all(shown.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_keeps_only_its_layout() {
        let report = "a\u{1b}[2J\r\n\n\tü\u{9b}\u{202e}".to_owned();
        let expected = "a\\x1b[2J\\r\n\n\tü\\xc2\\x9b\\xe2\\x80\\xae";
        assert_eq!(report.into_data().as_ref(), expected.as_bytes());
    }
}
