//! The format of messages between members. It uses protocol buffers, so that members of neighbouring versions can
//! communicate.

pub(crate) mod liveness;
pub(crate) mod message;
pub(crate) mod pb;
pub(crate) mod query;
pub(crate) mod request;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod samples;
pub(crate) mod sections;
#[cfg(test)]
mod tests;

/// A message of a peer that can be decoded, but is invalid. It is ignored and logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed peer frame: {0}")]
pub(crate) struct Malformed(pub(crate) &'static str);
