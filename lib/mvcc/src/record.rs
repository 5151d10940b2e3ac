//! Encodes and decodes one version of a key as a `mvccpb.KeyValue`.
//!
//! A version is stored exactly as it is sent: `key = 1`, `create_revision = 2`, `mod_revision = 3`, `version = 4`,
//! `value = 5`, `lease = 6`, in this order and without zeros (proto3). So the response to a list is a concatenation of
//! stored records. This module decodes the format without a generated message type. Keys and values are slices of the
//! encoding, and nothing is copied. A version from disk is validated once.
//!
//! The encoding is canonical. [`Record::decode`] rejects unknown fields, explicit zeros and fields in another order.
//! Otherwise two members could store equal versions with different bytes, and their hashes would differ.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::{LeaseId, Record, Revision};

const TAG_KEY: u8 = 0x0a;
const TAG_CREATE_REVISION: u8 = 0x10;
const TAG_MOD_REVISION: u8 = 0x18;
const TAG_VERSION: u8 = 0x20;
const TAG_VALUE: u8 = 0x2a;
const TAG_LEASE: u8 = 0x30;

/// Why bytes are not a valid version. A retry fails, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The encoding ends inside a field.
    #[error("incomplete record")]
    CutShort,
    /// An unknown field, a field at the wrong place, or an explicit zero.
    #[error("record is not canonical: unexpected tag {0:#04x}")]
    UnexpectedField(u8),
    /// A revision or a version below 1, or a varint that is too long.
    #[error("record contains a number out of range")]
    OutOfRange,
}

impl Record {
    /// Creates a version of `key`. `version` counts from 1.
    ///
    /// # Panics
    /// If `key` is empty, or if a revision or the version is not positive. The caller must reject such requests.
    #[must_use]
    pub fn new(
        key: &[u8],
        create_revision: Revision,
        mod_revision: Revision,
        version: i64,
        value: &[u8],
        lease: Option<LeaseId>,
    ) -> Self {
        assert!(!key.is_empty(), "a key is never empty");
        assert!(create_revision.0 > 0 && create_revision <= mod_revision);
        assert!(version > 0);
        let numbers =
            [create_revision.0, mod_revision.0, version, lease.map_or(0, |lease| lease.0)];
        let numbers_len: usize = numbers.into_iter().map(number_len).sum();
        let len = slice_len(key.len()) + numbers_len + slice_len(value.len());
        let mut out = BytesMut::with_capacity(len);
        out.put_u8(TAG_KEY);
        put_len(&mut out, key.len());
        out.put_slice(key);
        for (tag, number) in [
            (TAG_CREATE_REVISION, create_revision.0),
            (TAG_MOD_REVISION, mod_revision.0),
            (TAG_VERSION, version),
        ] {
            out.put_u8(tag);
            put_varint(&mut out, number.cast_unsigned());
        }
        if !value.is_empty() {
            out.put_u8(TAG_VALUE);
            put_len(&mut out, value.len());
            out.put_slice(value);
        }
        if let Some(LeaseId(lease)) = lease {
            assert!(lease != 0, "a missing lease is None");
            out.put_u8(TAG_LEASE);
            put_varint(&mut out, lease.cast_unsigned());
        }
        debug_assert_eq!(out.len(), len);
        Self { create_revision, mod_revision, version, lease, encoded: out.freeze() }
    }

    /// Decodes a version. The record keeps the given bytes.
    ///
    /// # Errors
    /// If the bytes are not the canonical encoding of a version.
    pub fn decode(encoded: Bytes) -> Result<Self, RecordError> {
        let fields = Fields::read(&encoded)?;
        Ok(Self {
            create_revision: Revision(fields.create_revision),
            mod_revision: Revision(fields.mod_revision),
            version: fields.version,
            lease: fields.lease.map(LeaseId),
            encoded,
        })
    }

    /// The key: a slice of the encoding, not a copy.
    #[must_use]
    pub fn key(&self) -> Bytes {
        self.encoded.slice_ref(key_of(&self.encoded))
    }

    /// The value: a slice of the encoding, not a copy.
    #[must_use]
    pub fn value(&self) -> Bytes {
        let (start, end) = self.fields().value;
        self.encoded.slice(start..end)
    }

    /// Whether the value is empty, or was [skipped](crate::Values::Skip).
    #[must_use]
    pub fn has_no_value(&self) -> bool {
        let (start, end) = self.fields().value;
        start == end
    }

    fn fields(&self) -> Fields {
        Fields::read(&self.encoded).expect("a record is valid")
    }
}

/// The *summary* of an encoded record, in two pieces: all fields except the key and the value. It has at most 41 bytes, and is
/// empty if `encoded` is not a record.
pub fn summary(encoded: &[u8]) -> [&[u8]; 2] {
    let Ok(Fields { value: (start, end), .. }) = Fields::read(encoded) else { return [&[], &[]] };
    let numbers = slice_len(key_of(encoded).len())..end - slice_len(end - start);
    [&encoded[numbers], &encoded[end..]]
}

/// The `mod_revision` in a [`summary`].
///
/// # Errors
/// If the summary is not that of a record.
pub fn revision_of_summary(summary: &[u8]) -> Result<Revision, RecordError> {
    let mut at = 0;
    read_positive(summary, &mut at, TAG_CREATE_REVISION)?;
    read_positive(summary, &mut at, TAG_MOD_REVISION).map(Revision)
}

/// Encodes a record without a value. The result shares the memory of `buffer`, which must be empty.
pub(crate) fn from_summary(key: &[u8], summary: &[u8], buffer: &mut BytesMut) -> Bytes {
    buffer.reserve(slice_len(key.len()) + summary.len());
    buffer.put_u8(TAG_KEY);
    put_len(buffer, key.len());
    buffer.put_slice(key);
    buffer.put_slice(summary);
    buffer.split().freeze()
}

/// Like [`from_summary`], without the lease.
pub(crate) fn key_only_from_summary(key: &[u8], summary: &[u8], buffer: &mut BytesMut) -> Bytes {
    // Three tags and three numbers precede the lease. Each of them ends with its only byte below 0x80.
    let last = (0..summary.len()).filter(|&at| summary[at] < 0x80).nth(5);
    from_summary(key, last.map_or(summary, |last| &summary[..=last]), buffer)
}

/// Encodes a valid record again, without its value and its lease. See [`from_summary`].
pub(crate) fn key_only(encoded: &[u8], buffer: &mut BytesMut) -> Bytes {
    let [numbers, _lease] = summary(encoded);
    from_summary(key_of(encoded), numbers, buffer)
}

/// The key of a valid encoded version.
pub(crate) fn key_of(encoded: &[u8]) -> &[u8] {
    let (start, end) =
        read_slice(encoded, &mut 0, TAG_KEY).ok().flatten().expect("a record is valid");
    &encoded[start..end]
}

/// The fields of an encoded version. `value` is the position of its first byte and of the byte after the last.
struct Fields {
    value: (usize, usize),
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: Option<i64>,
}

impl Fields {
    fn read(encoded: &[u8]) -> Result<Self, RecordError> {
        let mut at = 0;
        read_slice(encoded, &mut at, TAG_KEY)?.ok_or(RecordError::OutOfRange)?;
        let create_revision = read_positive(encoded, &mut at, TAG_CREATE_REVISION)?;
        let mod_revision = read_positive(encoded, &mut at, TAG_MOD_REVISION)?;
        let version = read_positive(encoded, &mut at, TAG_VERSION)?;
        let value = read_slice(encoded, &mut at, TAG_VALUE)?.unwrap_or((at, at));
        let lease = read_number(encoded, &mut at, TAG_LEASE)?;
        if let Some(&tag) = encoded.get(at) {
            return Err(RecordError::UnexpectedField(tag));
        }
        if create_revision > mod_revision {
            return Err(RecordError::OutOfRange);
        }
        Ok(Self { value, create_revision, mod_revision, version, lease })
    }
}

/// Reads a length-delimited field if its tag is `tag`. If the field exists, it is not empty.
#[inline]
fn read_slice(
    encoded: &[u8],
    at: &mut usize,
    tag: u8,
) -> Result<Option<(usize, usize)>, RecordError> {
    if encoded.get(*at) != Some(&tag) {
        return Ok(None);
    }
    *at += 1;
    let len = usize::try_from(get_varint(encoded, at)?).map_err(|_| RecordError::OutOfRange)?;
    let start = *at;
    let end = start.checked_add(len).ok_or(RecordError::OutOfRange)?;
    if end > encoded.len() {
        return Err(RecordError::CutShort);
    }
    if len == 0 {
        return Err(RecordError::UnexpectedField(tag));
    }
    *at = end;
    Ok(Some((start, end)))
}

#[inline]
fn read_number(encoded: &[u8], at: &mut usize, tag: u8) -> Result<Option<i64>, RecordError> {
    if encoded.get(*at) != Some(&tag) {
        return Ok(None);
    }
    *at += 1;
    match get_varint(encoded, at)?.cast_signed() {
        0 => Err(RecordError::UnexpectedField(tag)),
        number => Ok(Some(number)),
    }
}

fn read_positive(encoded: &[u8], at: &mut usize, tag: u8) -> Result<i64, RecordError> {
    match read_number(encoded, at, tag)? {
        Some(number) if number > 0 => Ok(number),
        Some(_) => Err(RecordError::OutOfRange),
        None => Err(match encoded.get(*at) {
            Some(&other) => RecordError::UnexpectedField(other),
            None => RecordError::CutShort,
        }),
    }
}

/// The length of a number field, which is left out if the number is 0.
fn number_len(number: i64) -> usize {
    let bits = number.cast_unsigned().bit_width();
    if number == 0 { 0 } else { 1 + bits.div_ceil(7) as usize }
}

/// The length of a length-delimited field, which is left out if it is empty.
fn slice_len(len: usize) -> usize {
    i64::try_from(len).map_or(usize::MAX, number_len) + len
}

pub(crate) fn put_len(out: &mut BytesMut, len: usize) {
    put_varint(out, len as u64);
}

pub(crate) fn put_varint(out: &mut BytesMut, mut number: u64) {
    while number >= 0x80 {
        out.put_u8((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8((number & 0x7f) as u8);
}

/// Reads a varint at `at`. It must have its shortest form.
#[inline]
pub(crate) fn get_varint(bytes: &[u8], at: &mut usize) -> Result<u64, RecordError> {
    if let Some(&byte @ ..0x80) = bytes.get(*at) {
        *at += 1;
        return Ok(byte.into());
    }
    let mut number = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.get(*at).ok_or(RecordError::CutShort)?;
        *at += 1;
        let part = u64::from(byte & 0x7f);
        if shift == 63 && part > 1 {
            return Err(RecordError::OutOfRange);
        }
        number |= part << shift;
        if byte < 0x80 {
            let padded = byte == 0 && shift > 0;
            return if padded { Err(RecordError::OutOfRange) } else { Ok(number) };
        }
    }
    Err(RecordError::OutOfRange)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(value: &[u8], lease: Option<i64>) -> Record {
        Record::new(b"foo", Revision(2), Revision(300), 7, value, lease.map(LeaseId))
    }

    #[test]
    fn the_encoding_is_protobuf() {
        let encoded = record(b"bar", Some(-1)).encoded;
        let mut expected = b"\x0a\x03foo\x10\x02\x18\xac\x02\x20\x07\x2a\x03bar\x30".to_vec();
        expected.extend([0xff; 9]);
        expected.push(0x01);
        assert_eq!(encoded, expected);
        assert_eq!(record(b"", None).encoded, &b"\x0a\x03foo\x10\x02\x18\xac\x02\x20\x07"[..]);
    }

    #[test]
    fn decoding_reverses_encoding() {
        for value in [&b""[..], b"x", &[0; 300]] {
            for lease in [None, Some(1), Some(-1), Some(i64::MIN), Some(i64::MAX)] {
                let written = record(value, lease);
                let read = Record::decode(written.encoded.clone()).unwrap();
                assert_eq!(read, written);
                assert_eq!(read.key(), &b"foo"[..]);
                assert_eq!(read.value(), value);
            }
        }
    }

    #[test]
    fn an_encoding_has_no_spare_capacity() {
        for len in [0, 1, 127, 128, 300, 16_383, 16_384] {
            for lease in [None, Some(LeaseId(1)), Some(LeaseId(-1))] {
                let record =
                    Record::new(b"k", Revision(127), Revision(128), 1, &vec![7; len], lease);
                let memory = record.encoded.try_into_mut().unwrap();
                assert_eq!(memory.capacity(), memory.len(), "{len} {lease:?}");
            }
        }
    }

    #[test]
    fn prefixes_and_paddings_are_rejected() {
        let whole = record(b"bar", Some(5)).encoded;
        let may_end_at = [record(b"", None).encoded.len(), record(b"bar", None).encoded.len()];
        for end in 0..whole.len() {
            let read = Record::decode(whole.slice(..end));
            assert_eq!(read.is_ok(), may_end_at.contains(&end), "{end}");
        }
        for bad in [
            &b"\x0a\x00\x10\x02\x18\x02\x20\x01"[..],
            b"\x0a\x01k\x10\x02\x18\x01\x20\x01",
            b"\x0a\x01k\x10\x00\x18\x01\x20\x01",
            b"\x0a\x01k\x10\x82\x00\x18\x02\x20\x01",
            b"\x0a\x01k\x10\x02\x18\x02\x20\x01\x2a\x00",
            b"\x0a\x01k\x10\x02\x18\x02\x20\x01\x30\x00",
            b"\x0a\x01k\x10\x02\x18\x02\x20\x01\x38\x01",
            b"\x0a\x01k\x18\x02\x10\x02\x20\x01",
            b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x7fk",
        ] {
            assert!(Record::decode(Bytes::from_static(bad)).is_err(), "{bad:?}");
        }
    }
}
