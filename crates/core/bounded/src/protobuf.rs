//! Stops the decoder of protobuf at a limit. The limit holds for any type of message, because it needs no schema.

use std::cell::Cell;

use bytes::{Buf, Bytes};
use prost::Message;

use crate::allocator::live_bytes;

/// Why a message was not decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are no message of this type.
    #[error(transparent)]
    Malformed(#[from] prost::DecodeError),
    /// The message exceeds this limit.
    #[error("its lists need more than {0} bytes of memory")]
    TooLarge(usize),
}

/// Decodes a message that holds at most `bytes_max` in addition to `encoded`. Its fields of the type [`Bytes`] share that buffer.
///
/// The decoder stops after the allocation that exceeds the limit. That allocation doubles a list, or copies one text.
///
/// # Errors
/// See [`DecodeError`].
pub fn decode<M: Message + Default>(encoded: Bytes, bytes_max: usize) -> Result<M, DecodeError> {
    let live_bytes_max = live_bytes().saturating_add_unsigned(bytes_max as u64);
    let mut input = Input { encoded, live_bytes_max, is_cut_off: Cell::new(false) };
    let decoded = M::decode(&mut input);
    if input.is_cut_off() { Err(DecodeError::TooLarge(bytes_max)) } else { Ok(decoded?) }
}

/// An input that seems to end as soon as its thread holds too much memory.
///
/// Only [`Buf::remaining`] shows this end. So a read that the decoder has checked before an allocation still succeeds.
struct Input {
    encoded: Bytes,
    live_bytes_max: i64,
    /// This remains after the decoder has freed its partial result.
    is_cut_off: Cell<bool>,
}

impl Input {
    #[inline]
    fn is_cut_off(&self) -> bool {
        if live_bytes() > self.live_bytes_max {
            self.is_cut_off.set(true);
        }
        self.is_cut_off.get()
    }
}

impl Buf for Input {
    #[inline]
    fn remaining(&self) -> usize {
        if self.is_cut_off() { 0 } else { self.encoded.len() }
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        &self.encoded
    }

    #[inline]
    fn advance(&mut self, count: usize) {
        self.encoded.advance(count);
    }

    #[inline]
    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        self.encoded.split_to(len)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Clone, PartialEq, Message)]
    struct Tree {
        #[prost(message, repeated, tag = "1")]
        children: Vec<Tree>,
        #[prost(string, repeated, tag = "2")]
        texts: Vec<String>,
        #[prost(bytes = "bytes", tag = "3")]
        shared: Bytes,
        #[prost(fixed64, repeated, tag = "4")]
        numbers: Vec<u64>,
        #[prost(btree_map = "int64, string", tag = "5")]
        map: BTreeMap<i64, String>,
        #[prost(message, optional, boxed, tag = "6")]
        boxed: Option<Box<Tree>>,
    }

    #[test]
    fn a_million_empty_items_need_at_most_twice_the_limit() {
        let encoded = Bytes::from([0x0A, 0].repeat(1_000_000));
        let (decoded, usage) = crate::measure(|| decode::<Tree>(encoded.clone(), 100_000));
        assert_eq!(decoded, Err(DecodeError::TooLarge(100_000)));
        assert!((100_000..=200_000).contains(&usage.peak_bytes), "{usage:?}");
    }

    #[test]
    fn each_limit_gives_the_whole_message_or_an_error() {
        let leaf = Tree {
            texts: vec!["ä".repeat(100), String::new()],
            shared: vec![7; 100_000].into(),
            numbers: vec![u64::MAX; 9],
            map: [(-1, "a".to_owned())].into(),
            ..Tree::default()
        };
        let tree =
            Tree { children: vec![leaf.clone(); 5], boxed: Some(leaf.clone().into()), ..leaf };
        let encoded = Bytes::from(tree.encode_to_vec());
        let within = |limit| decode::<Tree>(encoded.clone(), limit);
        let least =
            (0..20_000).find(|&limit| within(limit) != Err(DecodeError::TooLarge(limit))).unwrap();
        assert!(least > 2_000 && within(least) == Ok(tree), "{least}");
    }
}
