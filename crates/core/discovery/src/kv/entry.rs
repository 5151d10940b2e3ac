//! An entry of the key-value store, and its stored value.
//!
//! Most entries have neither flags nor a lock. They are stored as they are, so clients of etcd and of Consul can share them. Others
//! begin with a header: the byte 0xFF, which no text has, a JSON object, and a line feed.
//!
//! A later release or a client of etcd may write a header that this release cannot read. If it names a session, its lock counts as held.

use std::time::Duration;

use bytes::Bytes;
use proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::records::{Behavior, Indexes, is_default, to_json};
use crate::{duration, layout};

const MARK: u8 = 0xFF;
const HEADER_BYTES_MAX: usize = 256;

/// The stored value of an entry is greater than this if a session holds it. The other fields of a header sort before `Session`.
pub(super) const LOCKED_FROM: &[u8] = b"\xFF{\"S";

/// The beginning of each header with a session.
const LOCKED: &[u8] = b"\xFF{\"Session\"";

/// Stands for the session in a header that cannot be read. No client has it.
const UNKNOWN_SESSION: &str = "unknown";

/// A key of Consul's API with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase", deny_unknown_fields)]
pub struct Entry {
    /// The session that has locked it.
    #[serde(rename = "Session", skip_serializing_if = "is_default")]
    pub holder: Option<Holder>,
    /// A number for the client's own use.
    #[serde(skip_serializing_if = "is_default")]
    pub flags: u64,
    /// How often it was acquired since the last plain write.
    #[serde(skip_serializing_if = "is_default")]
    pub lock_index: u64,
    /// The key without [`layout::KV`].
    #[serde(skip)]
    pub key: String,
    /// The value without the header.
    #[serde(skip)]
    pub value: Bytes,
    /// The revisions of the key.
    #[serde(skip)]
    pub indexes: Indexes,
}

/// The session that holds an entry, with the settings that apply after its key is gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Holder {
    /// The id of the session.
    #[serde(rename = "ID")]
    pub id: String,
    /// What its end does with the entry.
    pub behavior: Behavior,
    /// Its lock-delay.
    #[serde(with = "duration")]
    pub lock_delay: Duration,
}

impl Entry {
    /// Decodes any value: one without a valid header is plain. `None` if the key is not UTF-8, or outside of [`layout::KV`].
    #[must_use]
    pub fn decode(stored: &KeyValue) -> Option<Self> {
        let key = str::from_utf8(&stored.key).ok()?.strip_prefix(layout::KV)?.to_owned();
        let plain = || Self { value: stored.value.clone(), ..Self::default() };
        let entry = Self::with_header(&stored.value).unwrap_or_else(plain);
        Some(Self { key, indexes: Indexes::of(stored), ..entry })
    }

    fn with_header(value: &Bytes) -> Option<Self> {
        let rest = value.strip_prefix(&[MARK])?;
        let end = rest.iter().take(HEADER_BYTES_MAX).position(|byte| *byte == b'\n');
        let (header, content) = match end {
            Some(end) => (&rest[..end], value.slice(end + 2..)),
            None => (&[][..], value.clone()),
        };
        let header = match serde_json::from_slice(header) {
            Ok(known) => known,
            Err(_) if value.starts_with(LOCKED) => Self::locked_by_unknown_header(header),
            Err(_) => return None,
        };
        Some(Self { value: content, ..header })
    }

    /// Takes what this release knows from a header that has more.
    fn locked_by_unknown_header(header: &[u8]) -> Self {
        let header: serde_json::Value = serde_json::from_slice(header).unwrap_or_default();
        let session = &header["Session"];
        let holder = Holder::deserialize(session).unwrap_or_else(|_| Holder {
            id: session["ID"].as_str().unwrap_or(UNKNOWN_SESSION).to_owned(),
            behavior: Behavior::Release,
            lock_delay: Duration::ZERO,
        });
        let number = |name| header[name].as_u64().unwrap_or(0);
        Self {
            holder: Some(holder),
            flags: number("Flags"),
            lock_index: number("LockIndex"),
            ..Self::default()
        }
    }

    /// The stored value.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let is_plain = self.holder.is_none() && self.flags == 0 && self.lock_index == 0;
        if is_plain && self.value.first() != Some(&MARK) {
            return self.value.clone();
        }
        // Without a field, the header would sort after that of a locked entry.
        let header = if is_plain { Bytes::from(r#"{"Flags":0}"#) } else { to_json(self) };
        [&[MARK][..], &header, b"\n", &self.value].concat().into()
    }

    /// The id of the session that holds it.
    #[must_use]
    pub fn session(&self) -> Option<&str> {
        Some(&self.holder.as_ref()?.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_survive_a_round_trip_and_only_locked_ones_sort_last() {
        let id = crate::sessions::uuid(1);
        let holder = Holder { id, behavior: Behavior::Release, lock_delay: duration::MAX };
        for holder in [None, Some(holder)] {
            for (flags, lock_index) in [(0, 0), (0, 1), (u64::MAX, u64::MAX)] {
                for value in [&b""[..], b"text", b"\xFF\xFF", b"\xFF{\"Flags\":1}\nforged"] {
                    let mut stored = KeyValue { key: layout::entry("k"), ..KeyValue::default() };
                    let empty = Entry::decode(&stored).unwrap();
                    let value = Bytes::from(value);
                    let entry = Entry { holder: holder.clone(), flags, lock_index, value, ..empty };
                    stored.value = entry.encode();
                    assert_eq!(stored.value > LOCKED_FROM, holder.is_some());
                    assert_eq!(Entry::decode(&stored), Some(entry));
                }
            }
        }
    }

    #[test]
    fn a_lock_with_an_unknown_header_counts_as_held() {
        let long =
            format!(r#"{{"Session":{{"ID":"a"}},"New":"{}"}}"#, "x".repeat(HEADER_BYTES_MAX));
        for (header, holder) in [
            (r#"{"Session":{"ID":"a","Behavior":"release","LockDelay":"1s"},"New":1}"#, Some("a")),
            (r#"{"Session":{"ID":"a","Behavior":"new"}}"#, Some("a")),
            (r#"{"Session":["a","b"]}"#, Some(UNKNOWN_SESSION)),
            (&long, Some(UNKNOWN_SESSION)),
            (r#"{"Flags":1,"New":1}"#, None),
        ] {
            let value = [&[MARK], header.as_bytes(), b"\nvalue"].concat().into();
            let stored = KeyValue { key: layout::entry("k"), value, ..KeyValue::default() };
            assert_eq!(Entry::decode(&stored).unwrap().session(), holder, "{header}");
        }
    }
}
