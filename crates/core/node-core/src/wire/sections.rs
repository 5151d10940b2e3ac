//! Finds the shards for which a frame has messages, and lets each decode only its own.

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message as _};

use super::pb;
use crate::{Address, SHARDS_MAX, ShardCount, ShardId};

/// The numbers of the fields [`pb::Frame::sections`] and [`pb::Section::address`].
const SECTIONS_TAG: u32 = 2;
const ADDRESS_TAG: u32 = 1;

/// Decodes a frame without the sections whose address is not wanted.
pub(crate) fn decode(
    mut bytes: Bytes,
    mut is_wanted: impl FnMut(Address) -> bool,
) -> Result<pb::Frame, DecodeError> {
    let mut frame = pb::Frame::default();
    while !bytes.is_empty() {
        let (tag, wire_type) = decode_key(&mut bytes)?;
        if tag == SECTIONS_TAG && !is_wanted(address_of(&bytes)?) {
            skip_field(wire_type, tag, &mut bytes, DecodeContext::default())?;
        } else {
            frame.merge_field(tag, wire_type, &mut bytes, DecodeContext::default())?;
        }
    }
    Ok(frame)
}

/// Reads the beginning of a section: its length, and its address unless that is 0.
fn address_of(mut section: &[u8]) -> Result<Address, DecodeError> {
    let has_address = decode_varint(&mut section)? > 0
        && decode_key(&mut section)? == (ADDRESS_TAG, WireType::Varint);
    Ok(Address(if has_address { decode_varint(&mut section)? } else { 0 }))
}

impl ShardCount {
    /// The shards that must receive a frame, at least one. This decodes no section.
    pub fn recipients(self, frame: &Bytes) -> impl Iterator<Item = ShardId> + Clone + use<> {
        let mut wanted = [false; SHARDS_MAX];
        if self == Self::ONE {
            wanted[ShardId::FIRST.0] = true;
        } else {
            // A frame passes at most one relay. The first shard passes on those that are for another node.
            for relayed in self.mark(frame, &mut wanted).iter().filter(|one| one.to == 0) {
                self.mark(&relayed.frame, &mut wanted);
            }
        }
        (0..self.get()).filter(move |&shard| wanted[shard]).map(ShardId)
    }

    /// Marks the recipients of a frame, and returns the frames inside it.
    fn mark(self, frame: &Bytes, wanted: &mut [bool; SHARDS_MAX]) -> Vec<pb::Relayed> {
        let head = decode(frame.clone(), |address| {
            wanted[self.at(address).0] = true;
            false
        });
        let head = head.unwrap_or_default();
        if head.fence.is_some() || !head.missed.is_empty() {
            wanted.fill(true);
        }
        let pb::Frame { process, version, .. } = head;
        let has_only_sections = head == pb::Frame { process, version, ..pb::Frame::default() };
        wanted[ShardId::FIRST.0] |= !has_only_sections || !wanted.contains(&true);
        head.relayed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(addresses: &[u64]) -> pb::Frame {
        let sections =
            addresses.iter().map(|&address| pb::Section { address, ..pb::Section::default() });
        pb::Frame { process: 7, sections: sections.collect(), ..pb::Frame::default() }
    }

    fn recipients(frame: &pb::Frame) -> Vec<usize> {
        ShardCount::new(3)
            .unwrap()
            .recipients(&frame.encode_to_vec().into())
            .map(|shard| shard.0)
            .collect()
    }

    #[test]
    fn a_frame_wakes_only_the_shards_that_it_concerns() {
        assert_eq!(recipients(&frame(&[4, 1])), [1]);
        assert_eq!(recipients(&frame(&[0, 302])), [0, 2]);
        assert_eq!(recipients(&frame(&[])), [0]);
        assert_eq!(
            recipients(&pb::Frame { report: Some(Default::default()), ..frame(&[1]) }),
            [0, 1]
        );
        assert_eq!(recipients(&pb::Frame { fence: Some(16), ..frame(&[]) }), [0, 1, 2]);
        for (to, expected) in [(0, &[0, 2][..]), (9, &[0])] {
            let relayed = vec![pb::Relayed {
                to,
                frame: frame(&[2]).encode_to_vec().into(),
                ..Default::default()
            }];
            assert_eq!(recipients(&pb::Frame { relayed, ..frame(&[]) }), expected);
        }
    }

    #[test]
    fn a_shard_decodes_only_its_sections() {
        let bytes = frame(&[0, 1, 2, 3]).encode_to_vec().into();
        assert_eq!(decode(bytes, |address| address.0 % 2 == 1), Ok(frame(&[1, 3])));
    }
}
