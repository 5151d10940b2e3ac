//! A trace from the cluster simulator, for the page.
//!
//! The page validates the whole trace (`page/lab/trace.js`). The server only checks whether a file is a trace at all, so
//! that it can report a wrong file at the start.

use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The maximum size of a trace. The page has the same limit.
pub const TRACE_BYTES_MAX: usize = 16 << 20;

/// The version of the format that the page can read. `sim::trace` describes it.
const FORMAT: u64 = 3;

/// A file that contains a trace.
#[derive(Clone, Debug)]
pub struct Trace {
    name: String,
    bytes: Bytes,
}

/// The reason why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    /// The file cannot be read.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The file is larger than [`TRACE_BYTES_MAX`].
    #[error("the file is larger than {} MiB, which is the maximum for a trace", TRACE_BYTES_MAX >> 20)]
    TooLong,
    /// The file does not contain a trace.
    #[error(
        "the file does not contain a trace ({0}); `quorate-sim trace SEED > FILE` writes one: the events of a \
         simulated cluster, as JSON"
    )]
    NoTrace(#[from] serde_json::Error),
    /// The trace has another version.
    #[error(
        "the trace has format {0}, but this lab needs format {FORMAT}; create it again with \
         `quorate-sim trace SEED > FILE` of the same version"
    )]
    Format(u64),
}

#[derive(Deserialize)]
struct Form {
    format: u64,
}

#[derive(Deserialize)]
struct Head {
    #[serde(rename = "hash")]
    _hash: IgnoredAny,
    #[serde(rename = "events")]
    _events: Vec<IgnoredAny>,
}

impl Trace {
    /// Reads a trace from a file.
    ///
    /// # Errors
    /// If the file cannot be read, or does not contain a trace of the supported version.
    pub fn open(path: &Path) -> Result<Self, TraceError> {
        let mut bytes = Vec::new();
        let most = TRACE_BYTES_MAX as u64 + 1;
        std::fs::File::open(path)?.take(most).read_to_end(&mut bytes)?;
        let name = path.file_name().unwrap_or(path.as_os_str());
        // HTTP headers cannot contain other characters.
        let name = name.to_string_lossy().replace(|c: char| !(' '..='~').contains(&c), "?");
        Self::read(name, bytes)
    }

    /// Creates a trace from the contents of a file.
    ///
    /// # Errors
    /// If the contents are not a trace of the supported version.
    pub fn read(name: String, bytes: Vec<u8>) -> Result<Self, TraceError> {
        if bytes.len() > TRACE_BYTES_MAX {
            return Err(TraceError::TooLong);
        }
        // Check the version first, because other versions may have other fields.
        let Form { format } = serde_json::from_slice(&bytes)?;
        if format != FORMAT {
            return Err(TraceError::Format(format));
        }
        let _head: Head = serde_json::from_slice(&bytes)?;
        Ok(Self { name, bytes: bytes.into() })
    }

    /// The name of the file, in ASCII.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn bytes(&self) -> Bytes {
        self.bytes.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Trace, String> {
        Trace::read("t.json".to_owned(), text.into()).map_err(|error| error.to_string())
    }

    #[test]
    fn other_files_are_refused_with_a_reason() {
        assert!(
            read(r#"{"format":3,"hash":"0123456789abcdef","events":[{"kind":"story_line"}]}"#)
                .is_ok()
        );
        for other in
            ["", "no JSON", "[]", "{}", r#"{"format":3}"#, r#"{"format":3,"hash":1,"events":{}}"#]
        {
            let why = read(other).unwrap_err();
            assert!(why.contains("quorate-sim trace SEED"), "{other}: {why}");
        }
        for other in [r#"{"format":1,"events":[]}"#, r#"{"format":4,"hash":"","events":[]}"#] {
            let why = read(other).unwrap_err();
            assert!(why.contains("format 3") && why.contains("quorate-sim trace SEED"), "{why}");
        }
        let long = vec![b' '; TRACE_BYTES_MAX + 1];
        let why = Trace::read("t.json".to_owned(), long).unwrap_err().to_string();
        assert!(why.contains("16 MiB"), "{why}");
    }

    /// The page has its own copies of these constants.
    #[test]
    fn the_page_has_the_same_limits() {
        let page = include_str!("../page/lab/trace.js");
        assert!(page.contains(&format!("export const FORMAT = {FORMAT};")));
        assert_eq!(TRACE_BYTES_MAX, 16 << 20);
        assert!(page.contains("export const TRACE_BYTES_MAX = 16 << 20;"));
    }
}
