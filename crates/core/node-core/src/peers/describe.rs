//! Describes a frame, for the test of the frames in `formats/`. No release has this module.

use bytes::Bytes;
use prost::Message as _;

use crate::FrameContents;
use crate::wire::{self, pb};

impl FrameContents {
    /// Decodes a frame as far as its recipient would. Returns `KIND: NUMBERS` for each message.
    ///
    /// # Errors
    /// If a message is invalid, or if encoding the frame again gives other bytes.
    pub fn describe(bytes: &Bytes) -> Result<Vec<String>, String> {
        let frame = pb::Frame::decode(bytes.clone()).map_err(|error| error.to_string())?;
        if frame.encode_to_vec() != *bytes {
            return Err("a field is unknown, or has another type".to_owned());
        }
        let mut parts = Vec::new();
        for relayed in &frame.relayed {
            parts.push(format!("relayed: {} {}", relayed.from, relayed.to));
            parts.extend(Self::describe(&relayed.frame)?);
        }
        for &message in &frame.liveness {
            let message = wire::liveness::decode(message).map_err(|error| error.to_string())?;
            parts.push(format!("liveness {}:", variant(&message)));
        }
        parts.extend(counted([
            ("report", frame.report.iter().len()),
            ("links", frame.links.iter().len()),
            ("loads", frame.loads.len()),
            ("fence", frame.fence.iter().len()),
            ("missed", frame.missed.len()),
            ("backups", frame.backups.len()),
        ]));
        for section in frame.sections {
            describe_section(section, &mut parts).map_err(|error| error.to_string())?;
        }
        Ok(parts)
    }
}

fn describe_section(section: pb::Section, parts: &mut Vec<String>) -> Result<(), wire::Malformed> {
    for message in section.messages {
        let multiraft::Envelope { range, message } = wire::message::decode(message)?;
        let raft::Message { from, to, term, body } = message;
        parts.push(format!(
            "raft {}: {} {} {} {}",
            variant(&body),
            range.0,
            from.get(),
            to.get(),
            term.0
        ));
    }
    for pb::Forward { id, kind, request, range, .. } in section.forwards {
        let request = wire::request::decode_request(kind, request)?;
        parts.push(format!(
            "forward {}: {range} {id} {}",
            variant(&request),
            wire::encoded_len(&request)
        ));
    }
    for pb::ForwardReply { id, kind, response, applied, .. } in section.forward_replies {
        let response =
            response.map(|bytes| wire::request::decode_response(kind, bytes)).transpose()?;
        parts.push(format!(
            "reply {}: {id} {applied}",
            response.as_ref().map_or("error".into(), variant)
        ));
    }
    parts.extend(counted([
        ("read indexes", section.read_indexes.len()),
        ("read index replies", section.read_index_replies.len()),
        ("lease times", section.lease_times.len()),
        ("write reports", section.write_reports.len()),
        ("queries", section.queries.len()),
        ("query replies", section.query_replies.len()),
        ("subscriptions", section.subscriptions.len()),
    ]));
    Ok(())
}

fn counted<const N: usize>(lists: [(&str, usize); N]) -> impl Iterator<Item = String> {
    lists.into_iter().filter(|&(_, len)| len > 0).map(|(name, len)| format!("{name}: {len}"))
}

/// The name of the variant of an enum.
fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}
