//! Converts commands and outputs to bytes and back.

use std::io;

use bytes::Bytes;

use crate::StateMachine;

/// A format for values of the type `T`.
///
/// A replica stops at a command that it cannot decode, because it would otherwise differ from those that can. So a new version of
/// a program must decode the old commands, and propose new kinds only when all replicas know them.
pub trait Encoding<T> {
    /// Converts a value to bytes.
    ///
    /// # Errors
    /// If the format cannot express it.
    fn encode(value: &T) -> io::Result<Bytes>;

    /// The reverse of [`Encoding::encode`].
    ///
    /// # Errors
    /// If the bytes are no such value.
    fn decode(bytes: Bytes) -> io::Result<T>;
}

/// Encodes a command, and makes sure that it will not stop the replicas. JSON, for example, writes a NaN that it cannot read.
pub(crate) fn encode_command<M: StateMachine>(command: &M::Command) -> io::Result<Bytes> {
    let bytes = M::Encoding::encode(command)?;
    let _: M::Command = M::Encoding::decode(bytes.clone())?;
    Ok(bytes)
}

/// The encoding of values that need no format: `Bytes`, `Vec<u8>`, `String`, `u64` (big-endian) and `()`.
#[derive(Clone, Copy, Debug)]
pub struct Raw;

impl Encoding<Bytes> for Raw {
    fn encode(value: &Bytes) -> io::Result<Bytes> {
        Ok(value.clone())
    }

    fn decode(bytes: Bytes) -> io::Result<Bytes> {
        Ok(bytes)
    }
}

impl Encoding<Vec<u8>> for Raw {
    fn encode(value: &Vec<u8>) -> io::Result<Bytes> {
        Ok(value.clone().into())
    }

    fn decode(bytes: Bytes) -> io::Result<Vec<u8>> {
        Ok(bytes.into())
    }
}

impl Encoding<String> for Raw {
    fn encode(value: &String) -> io::Result<Bytes> {
        Ok(value.clone().into())
    }

    fn decode(bytes: Bytes) -> io::Result<String> {
        String::from_utf8(bytes.into()).map_err(io::Error::other)
    }
}

impl Encoding<u64> for Raw {
    fn encode(value: &u64) -> io::Result<Bytes> {
        Ok(Bytes::copy_from_slice(&value.to_be_bytes()))
    }

    fn decode(bytes: Bytes) -> io::Result<u64> {
        bytes[..].try_into().map(u64::from_be_bytes).map_err(io::Error::other)
    }
}

impl Encoding<()> for Raw {
    fn encode((): &()) -> io::Result<Bytes> {
        Ok(Bytes::new())
    }

    fn decode(_: Bytes) -> io::Result<()> {
        Ok(())
    }
}

/// JSON, for every type with serde's traits. It needs the feature `json`.
///
/// `apply` gets the decoded command, and a retry the decoded output. JSON turns `Some(())` and `Some(None)` into `None`, and keeps the
/// last bit of a float only if you enable the feature `float_roundtrip` of `serde_json`.
#[cfg(feature = "json")]
#[derive(Clone, Copy, Debug)]
pub struct Json;

#[cfg(feature = "json")]
impl<T: serde::Serialize + serde::de::DeserializeOwned> Encoding<T> for Json {
    fn encode(value: &T) -> io::Result<Bytes> {
        Ok(serde_json::to_vec(value)?.into())
    }

    fn decode(bytes: Bytes) -> io::Result<T> {
        Ok(serde_json::from_slice(&bytes)?)
    }
}
