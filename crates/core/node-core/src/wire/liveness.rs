//! Encodes and decodes the liveness messages between stores.

use std::time::Duration;

use multiraft::liveness::{Epoch, Message};

use super::{Malformed, pb};

/// Encodes a liveness message. Times are in nanoseconds.
pub(crate) fn encode(message: Message) -> pb::Liveness {
    let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    let body = match message {
        Message::Heartbeat { epoch, stamp, duration, may_wait } => {
            pb::LivenessBody::Heartbeat(pb::Asked {
                epoch: epoch.0,
                stamp_ns: nanos(stamp),
                duration_ns: nanos(duration),
                may_wait,
            })
        }
        Message::Support { epoch, stamp, waited } => pb::LivenessBody::Support(pb::Asked {
            epoch: epoch.0,
            stamp_ns: nanos(stamp),
            duration_ns: nanos(waited),
            may_wait: false,
        }),
        Message::Refusal { epoch } => pb::LivenessBody::Refusal(epoch.0),
    };
    pb::Liveness { body: Some(body) }
}

/// Decodes a liveness message.
///
/// # Errors
/// Returns [`Malformed`] if this version does not support the type of the message.
pub(crate) fn decode(message: pb::Liveness) -> Result<Message, Malformed> {
    let nanos = Duration::from_nanos;
    Ok(match message.body.ok_or(Malformed("an unknown type of liveness message"))? {
        pb::LivenessBody::Heartbeat(asked) => Message::Heartbeat {
            epoch: Epoch(asked.epoch),
            stamp: nanos(asked.stamp_ns),
            duration: nanos(asked.duration_ns),
            may_wait: asked.may_wait,
        },
        pb::LivenessBody::Support(asked) => Message::Support {
            epoch: Epoch(asked.epoch),
            stamp: nanos(asked.stamp_ns),
            waited: nanos(asked.duration_ns),
        },
        pb::LivenessBody::Refusal(epoch) => Message::Refusal { epoch: Epoch(epoch) },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_messages_can_be_decoded() {
        for message in crate::wire::samples::between_stores() {
            assert_eq!(decode(encode(message)).unwrap(), message);
        }
        assert!(decode(pb::Liveness { body: None }).is_err());
    }
}
