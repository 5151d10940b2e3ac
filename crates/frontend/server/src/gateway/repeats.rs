//! Refuses a request that has a field twice, as etcd does.
//!
//! A parsed object keeps only the last value of a name. So a transaction with two lists `compare` would lose the conditions of the first.
//! The two spellings of a field, such as `range_end` and `rangeEnd`, are the same field. Unknown names may repeat.

use std::fmt;

use prost_reflect::{Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// Fails if `json`, or an object in it, repeats a field of its message.
pub(super) fn refuse(json: &[u8], message: &MessageDescriptor) -> serde_json::Result<()> {
    Messages(message).deserialize(&mut serde_json::Deserializer::from_slice(json))
}

/// Checks a message of this type, a list of them, or null.
#[derive(Clone, Copy)]
struct Messages<'a>(&'a MessageDescriptor);

impl<'de> DeserializeSeed<'de> for Messages<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Messages<'_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "an object of the type {}", self.0.name())
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let mut seen = Vec::new();
        while let Some(name) = object.next_key::<String>()? {
            let field = self.0.get_field_by_name(&name);
            let Some(field) = field.or_else(|| self.0.get_field_by_json_name(&name)) else {
                object.next_value::<IgnoredAny>()?;
                continue;
            };
            if seen.contains(&field.number()) {
                return Err(Error::custom(format_args!("duplicate field {name:?}")));
            }
            seen.push(field.number());
            match field.kind() {
                Kind::Message(inner) if !field.is_map() => {
                    object.next_value_seed(Messages(&inner))?;
                }
                _ => {
                    object.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use api::Call;

    use super::*;

    #[test]
    fn only_a_known_field_that_occurs_twice_in_one_object_is_refused() {
        let txn = Call::Txn.descriptor().unwrap().input();
        for repeated in [
            r#"{"compare": [{"key": "YQ=="}], "compare": []}"#,
            r#"{"success": [{"request_put": {"key": "YQ==", "key": "Yg=="}}]}"#,
            r#"{"failure": [{"requestRange": {"range_end": "YQ==", "rangeEnd": null}}]}"#,
        ] {
            let error = refuse(repeated.as_bytes(), &txn).unwrap_err();
            assert!(error.to_string().starts_with("duplicate field"), "{error}");
        }
        for valid in [
            r#"{"compare": [{"key": "YQ=="}, {"key": "YQ=="}], "success": null}"#,
            r#"{"unknown": {"a": 1, "a": 2}, "unknown": 1}"#,
        ] {
            refuse(valid.as_bytes(), &txn).unwrap();
        }
    }
}
