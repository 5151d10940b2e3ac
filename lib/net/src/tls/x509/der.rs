//! Reads the elements of DER (X.690) one after the other. Like Go, it accepts only one encoding of each value.

use std::time::SystemTime;

use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{Decode as _, Reader as _, SliceReader};

pub(super) const BOOLEAN: u8 = 0x01;
pub(super) const INTEGER: u8 = 0x02;
pub(super) const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const OID: u8 = 0x06;
pub(super) const SEQUENCE: u8 = 0x30;
pub(super) const SET: u8 = 0x31;

/// The tag `[number]` of an element that contains bytes.
pub(super) const fn primitive(number: u8) -> u8 {
    0x80 | number
}

/// The tag `[number]` of an element that contains other elements.
pub(super) const fn constructed(number: u8) -> u8 {
    0xa0 | number
}

/// One element.
#[derive(Clone, Copy)]
pub(super) struct Element<'a> {
    pub(super) tag: u8,
    pub(super) content: &'a [u8],
    /// The tag, the length and the content.
    pub(super) encoded: &'a [u8],
}

/// The elements that were not read yet. All methods return `None` if the next one is malformed, or has another type.
#[derive(Clone, Copy)]
pub(super) struct Elements<'a>(pub(super) &'a [u8]);

impl<'a> Elements<'a> {
    pub(super) fn any(&mut self) -> Option<Element<'a>> {
        // Certificates have no tags of several bytes.
        let tag = *self.0.first().filter(|tag| *tag & 0x1f != 0x1f)?;
        let encoded = SliceReader::new(self.0).ok()?.tlv_bytes().ok()?;
        self.0 = self.0.get(encoded.len()..)?;
        Some(Element { tag, content: AnyRef::from_der(encoded).ok()?.value(), encoded })
    }

    pub(super) fn element(&mut self, tag: u8) -> Option<Element<'a>> {
        self.any().filter(|element| element.tag == tag)
    }

    /// The content of the next element.
    pub(super) fn enter(&mut self, tag: u8) -> Option<Elements<'a>> {
        Some(Elements(self.element(tag)?.content))
    }

    /// Like [`Elements::enter`], for the last element.
    pub(super) fn last(mut self, tag: u8) -> Option<Elements<'a>> {
        self.enter(tag).filter(|_| self.0.is_empty())
    }

    /// Like [`Elements::enter`], but `Some(None)` if the element is absent.
    pub(super) fn optional(&mut self, tag: u8) -> Option<Option<Elements<'a>>> {
        if self.0.first() == Some(&tag) { self.enter(tag).map(Some) } else { Some(None) }
    }

    pub(super) fn end(self) -> Option<()> {
        self.0.is_empty().then_some(())
    }

    /// Calls `read`, which must read at least one element, until none is left.
    pub(super) fn all<T>(mut self, mut read: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        std::iter::from_fn(|| (!self.0.is_empty()).then(|| read(&mut self))).collect()
    }

    /// A boolean that is false if it is absent.
    pub(super) fn flag(&mut self) -> Option<bool> {
        match self.optional(BOOLEAN)? {
            None | Some(Elements([0])) => Some(false),
            Some(Elements([0xff])) => Some(true),
            Some(_) => None,
        }
    }

    /// The content of an integer that is not negative.
    pub(super) fn unsigned(&mut self, tag: u8) -> Option<&'a [u8]> {
        match self.element(tag)?.content {
            [] | [0x80..=0xff, ..] | [0, 0..=0x7f, ..] => None,
            content => Some(content),
        }
    }

    /// An integer from 0 to 2³¹ - 1.
    pub(super) fn number(&mut self, tag: u8) -> Option<usize> {
        let bytes = self.unsigned(tag).filter(|bytes| bytes.len() <= 4)?;
        Some(bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    /// The bytes of a bit string. The last one is filled with zeros.
    pub(super) fn bits(&mut self) -> Option<&'a [u8]> {
        let (unused, bytes) = self.element(BIT_STRING)?.content.split_first()?;
        let zeros = bytes.last().map_or(0, |last| last.trailing_zeros().min(7));
        (u32::from(*unused) <= zeros).then_some(bytes)
    }

    /// A bit string that consists of whole bytes.
    pub(super) fn bytes(&mut self) -> Option<&'a [u8]> {
        self.element(BIT_STRING)?.content.strip_prefix(&[0])
    }

    /// An object identifier with numbers of any size.
    pub(super) fn long_oid(&mut self) -> Option<&'a [u8]> {
        let oid = self.element(OID)?.content;
        (*oid.last()? < 0x80 && arcs(oid).all(|arc| arc[0] != 0x80)).then_some(oid)
    }

    /// An object identifier with numbers below 2³¹.
    pub(super) fn oid(&mut self) -> Option<&'a [u8]> {
        let is_small = |arc: &[u8]| arc.len() < 5 || arc.len() == 5 && arc[0] < 0x88;
        self.long_oid().filter(|oid| arcs(oid).all(is_small))
    }

    pub(super) fn time(&mut self) -> Option<SystemTime> {
        let encoded = self.any()?.encoded;
        let short = UtcTime::from_der(encoded).map(|time| time.to_unix_duration());
        let long = |_| GeneralizedTime::from_der(encoded).map(|time| time.to_unix_duration());
        SystemTime::UNIX_EPOCH.checked_add(short.or_else(long).ok()?)
    }

    /// One of the types of text in names.
    pub(super) fn text(&mut self) -> Option<String> {
        let Element { tag, content, .. } = self.any()?;
        let latin = |is_valid: fn(&u8) -> bool| {
            content.iter().map(|byte| is_valid(byte).then_some(char::from(*byte))).collect()
        };
        match tag {
            0x0c => String::from_utf8(content.to_vec()).ok(),
            0x12 => latin(|byte| byte.is_ascii_digit() || *byte == b' '),
            0x13 => latin(|byte| byte.is_ascii_alphanumeric() || b" &'()*+,-./:=?".contains(byte)),
            0x14 => latin(|_| true),
            0x16 => latin(u8::is_ascii),
            0x1e => {
                let units = content.chunks(2).map(|unit| {
                    let unit = u16::from_be_bytes(unit.try_into().ok()?);
                    char::from_u32(unit.into())
                        .filter(|_| !matches!(unit, 0xfdd0..=0xfdef | 0xfffe..))
                });
                let text: String = units.collect::<Option<_>>()?;
                Some(text.strip_suffix('\0').unwrap_or(&text).to_owned())
            }
            _ => None,
        }
    }
}

/// The encoded numbers of an object identifier.
fn arcs(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| *byte < 0x80)
}

/// An object identifier as OpenSSL shows it.
pub(super) fn dotted(oid: &[u8]) -> String {
    let number =
        |arc: &[u8]| arc.iter().fold(0, |all: u64, byte| all << 7 | u64::from(byte & 0x7f));
    let mut numbers = arcs(oid).map(number).take(20);
    let both = numbers.next().unwrap_or(0);
    let first = (both / 40).min(2);
    let all = [first, both - 40 * first].into_iter().chain(numbers);
    all.map(|number| number.to_string()).collect::<Vec<_>>().join(".")
}

/// A time as in RFC 3339.
#[must_use]
pub fn date(time: SystemTime) -> String {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    der::DateTime::from_unix_duration(since).unwrap_or(der::DateTime::INFINITY).to_string()
}
