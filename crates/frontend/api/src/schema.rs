//! Refuses what this release does not know in a request to one of Quorate's own methods.
//!
//! A client of a later release may set a new option, such as a dry run. A node that skipped the field would do something else than the
//! client has asked for. etcd's methods ignore unknown fields, as etcd does.

use std::sync::LazyLock;

use keyspace::Code;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor, MethodDescriptor};

use crate::{Call, Failure};

/// The maximum number of fields in a request, including nested ones. The check takes a few milliseconds for that many.
const FIELDS_MAX: usize = 200_000;

/// The maximum depth of nested messages. None of these requests is recursive.
const DEPTH_MAX: usize = 16;

static TYPES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(proto::DESCRIPTORS).expect("the committed descriptors are valid")
});

impl Call {
    /// The types of its request and its response.
    pub fn descriptor(self) -> Option<MethodDescriptor> {
        let (service, method) = self.names();
        TYPES.get_service_by_name(service)?.methods().find(|known| known.name() == method)
    }

    /// Fails if this method is an [extension](Call::is_extension), and its request has an unknown field or an unknown value of an enum.
    #[inline]
    pub(crate) fn refuse_unknown(self, request: &[u8]) -> Result<(), Failure> {
        if self.is_extension() && !request.is_empty() { check(self, request) } else { Ok(()) }
    }
}

#[cold]
fn check(call: Call, request: &[u8]) -> Result<(), Failure> {
    let Some(method) = call.descriptor() else { return Ok(()) };
    match walk(&method.input(), request, 0, &mut 0) {
        // The decoder of the handler reports that.
        Ok(()) | Err(Found::Malformed) => Ok(()),
        Err(Found::TooManyFields) => Err(Failure::new(
            Code::ResourceExhausted,
            format!("quorate: a message is too large: it has more than {FIELDS_MAX} fields"),
        )),
        Err(Found::Unknown(what)) => Err(Failure::new(
            Code::InvalidArgument,
            format!(
                "quorate: this node runs release {}, which does not know {what}: upgrade the cluster, or leave the option out",
                crate::VERSION
            ),
        )),
    }
}

enum Found {
    Unknown(String),
    TooManyFields,
    Malformed,
}

impl From<prost::DecodeError> for Found {
    fn from(_: prost::DecodeError) -> Self {
        Self::Malformed
    }
}

fn walk(
    message: &MessageDescriptor,
    mut bytes: &[u8],
    depth: usize,
    fields: &mut usize,
) -> Result<(), Found> {
    while !bytes.is_empty() {
        *fields += 1;
        if *fields > FIELDS_MAX || depth > DEPTH_MAX {
            return Err(Found::TooManyFields);
        }
        let (tag, wire_type) = decode_key(&mut bytes)?;
        let unknown = || Found::Unknown(format!("field {tag} of {}", message.name()));
        match (message.get_field(tag).ok_or_else(unknown)?.kind(), wire_type) {
            (Kind::Message(inner), WireType::LengthDelimited) => {
                let len = usize::try_from(decode_varint(&mut bytes)?).unwrap_or(usize::MAX);
                walk(&inner, bytes.split_off(..len).ok_or(Found::Malformed)?, depth + 1, fields)?;
            }
            (Kind::Enum(values), WireType::Varint) => {
                let number = decode_varint(&mut bytes)?.cast_signed();
                if i32::try_from(number).ok().and_then(|known| values.get_value(known)).is_none() {
                    return Err(Found::Unknown(format!("value {number} of {}", values.name())));
                }
            }
            _ => skip_field(wire_type, tag, &mut bytes, DecodeContext::default())?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use proto::quorate::v1 as pb;

    use super::*;

    /// The field 1000 with the value 1.
    const UNKNOWN: [u8; 3] = [0xc0, 0x3e, 1];

    fn refusal(call: Call, request: &[u8]) -> String {
        call.refuse_unknown(request)
            .err()
            .map(|failure| failure.message.to_string())
            .unwrap_or_default()
    }

    #[test]
    fn only_our_own_methods_refuse_unknown_fields() {
        assert!(refusal(Call::Recover, &UNKNOWN).contains("field 1000 of RecoverRequest"));
        assert_eq!(refusal(Call::Put, &UNKNOWN), "");
        assert_eq!(refusal(Call::MemberAdd, &UNKNOWN), "");
    }

    #[test]
    fn nested_fields_and_values_of_enums_are_checked() {
        let request =
            |settings| pb::KeyspaceCreateRequest { settings: Some(settings), ..Default::default() };
        let mut nested = request(pb::KeyspaceSettings::default()).encode_to_vec();
        assert_eq!(refusal(Call::KeyspaceCreate, &nested), "");
        *nested.last_mut().unwrap() = 3;
        nested.extend(UNKNOWN);
        assert!(refusal(Call::KeyspaceCreate, &nested).contains("field 1000 of KeyspaceSettings"));

        let settings = pb::KeyspaceSettings { split: Some(77), ..Default::default() };
        let text = refusal(Call::KeyspaceCreate, &request(settings).encode_to_vec());
        assert!(text.contains("value 77 of SplitMode"), "{text}");
    }

    /// Other encoders may send default values, and repeat a field.
    #[test]
    fn any_encoding_of_known_fields_is_accepted_up_to_a_limit() {
        let default_value = [0x08, 0];
        assert_eq!(refusal(Call::JobCancel, &default_value.repeat(FIELDS_MAX)), "");
        assert!(
            refusal(Call::JobCancel, &default_value.repeat(FIELDS_MAX + 1)).contains("too large")
        );
    }
}
