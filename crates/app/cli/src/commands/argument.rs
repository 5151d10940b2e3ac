//! Arguments that are bytes, and not text.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use bytes::Bytes;
use clap::builder::{OsStringValueParser, TypedValueParser};

use super::keyspace::parse_boundary;
use crate::print::text::hex;

/// A key, a value or the name of a lock, with exactly the bytes of the argument.
#[derive(Debug, Clone, Default)]
pub(crate) struct ByteArg(Bytes);

impl From<OsString> for ByteArg {
    fn from(argument: OsString) -> Self {
        Self(argument.into_vec().into())
    }
}

impl From<ByteArg> for Bytes {
    fn from(argument: ByteArg) -> Self {
        argument.0
    }
}

impl std::ops::Deref for ByteArg {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// Parses a key of our own commands, in which any byte is either itself or an escape such as `\x00`.
pub(super) fn escaped_key() -> impl TypedValueParser<Value = Bytes> {
    OsStringValueParser::new().try_map(|argument| {
        let mut escaped = String::new();
        for chunk in argument.as_encoded_bytes().utf8_chunks() {
            escaped += chunk.valid();
            escaped += &hex(chunk.invalid());
        }
        parse_boundary(&escaped)
    })
}
