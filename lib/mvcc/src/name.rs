//! Keys of the ordered map.
//!
//! A search in a skip list compares about thirty keys, and each of them is at another place in memory. So a key of
//! usual length is stored inside its node, which avoids half of the cache misses.

use bytes::Bytes;

/// Keys up to this length are stored inside the node.
const INLINE_BYTES: usize = 62;

/// A key.
pub(crate) enum Name {
    Inline(u8, [u8; INLINE_BYTES]),
    Shared(Bytes),
}

impl Name {
    pub(crate) fn new(key: &Bytes) -> Self {
        match u8::try_from(key.len()) {
            Ok(len) if key.len() <= INLINE_BYTES => {
                let mut bytes = [0; INLINE_BYTES];
                bytes[..key.len()].copy_from_slice(key);
                Self::Inline(len, bytes)
            }
            _ => Self::Shared(key.clone()),
        }
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        match self {
            Self::Inline(len, bytes) => &bytes[..usize::from(*len)],
            Self::Shared(key) => key,
        }
    }
}
