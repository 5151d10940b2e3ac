//! Encodes and decodes consensus messages with their ranges.

use multiraft::{Envelope, RangeId};

use super::{Malformed, pb};

pub(crate) fn encode(Envelope { range, message }: Envelope) -> pb::GroupMessage {
    pb::GroupMessage { group: range.0, ..message.into() }
}

pub(crate) fn decode(message: pb::GroupMessage) -> Result<Envelope, Malformed> {
    let range = RangeId(message.group);
    let message = raft::Message::try_from(message).map_err(|error| Malformed(error.0))?;
    Ok(Envelope { range, message })
}
