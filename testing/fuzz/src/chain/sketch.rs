//! A *sketch* is DER without the lengths of nested elements, and without keys and signatures. So each change of its bytes gives
//! another well-signed chain.
//!
//! | byte | meaning |
//! |---|---|
//! | [`END`] | ends the innermost element |
//! | [`KEY`] | the key of this certificate |
//! | [`WRAPPER`] | begins an `OCTET STRING` that contains elements, as the value of an extension does |
//! | a constructed tag | begins an element that contains elements |
//! | any other tag | an element, followed by the length and the bytes of its content |
//!
//! Each outermost element is the signed part of a certificate. The next certificate signs it, and the last one signs itself.

use std::sync::LazyLock;

use ring::signature::{Ed25519KeyPair, KeyPair as _};

pub(super) const END: u8 = 0;
pub(super) const KEY: u8 = 0xdd;
pub(super) const WRAPPER: u8 = 0xde;
pub(super) const SEQUENCE: u8 = 0x30;
pub(super) const ED25519: &[u8] = &[0x2b, 101, 112];

const CONSTRUCTED: u8 = 0x20;
const CERTIFICATES_MAX: u8 = 4;
const DEPTH_MAX: usize = 12;

/// The key for each position in a chain.
static KEYS: LazyLock<Vec<Ed25519KeyPair>> = LazyLock::new(|| {
    let key = |seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).expect("any seed is valid");
    (0..CERTIFICATES_MAX).map(key).collect()
});

/// A certificate of a sketch.
#[derive(Default)]
pub(super) struct Certificate {
    pub(super) der: Vec<u8>,
    /// The tag and the content of each element that contains no others.
    pub(super) values: Vec<(u8, Vec<u8>)>,
    /// The encoded fields of the signed part.
    fields: Vec<Vec<u8>>,
}

/// Returns the certificates of a sketch.
pub(super) fn sign(mut sketch: &[u8]) -> Vec<Certificate> {
    let unsigned = |key| {
        let mut certificate = Certificate::default();
        certificate.der = certificate.encode(&mut sketch, key, 0)?;
        Some(certificate)
    };
    let mut chain: Vec<_> = KEYS.iter().map_while(unsigned).collect();
    let count = chain.len();
    for (at, Certificate { der: part, .. }) in chain.iter_mut().enumerate() {
        let signature = KEYS[(at + 1).min(count - 1)].sign(part);
        *part = der(SEQUENCE, &[part, &algorithm()[..], &bits(signature.as_ref())].concat());
    }
    chain
}

impl Certificate {
    /// Encodes the next element, unless the enclosing one or the sketch ends here.
    fn encode(
        &mut self,
        sketch: &mut &[u8],
        key: &Ed25519KeyPair,
        depth: usize,
    ) -> Option<Vec<u8>> {
        let tag = *sketch.split_off_first().filter(|tag| **tag != END)?;
        if tag == KEY {
            return Some(der(SEQUENCE, &[algorithm(), bits(key.public_key().as_ref())].concat()));
        }
        if depth < DEPTH_MAX && (tag == WRAPPER || tag & CONSTRUCTED != 0) {
            let inner = Vec::from_iter(std::iter::from_fn(|| self.encode(sketch, key, depth + 1)));
            let encoded = der(if tag == WRAPPER { 4 } else { tag }, &inner.concat());
            if depth == 0 {
                self.fields = inner;
            }
            return Some(encoded);
        }
        let len = usize::from(*sketch.split_off_first()?);
        let content = sketch.split_off(..len)?;
        self.values.push((tag, content.to_vec()));
        Some(der(tag, content))
    }

    /// Whether its issuer and its subject, which is two fields later, have the same name. OpenSSL ignores the case.
    pub(super) fn is_self_issued(&self) -> bool {
        self.fields.windows(3).any(|fields| fields[0].eq_ignore_ascii_case(&fields[2]))
    }

    /// Whether it has this object identifier anywhere.
    pub(super) fn mentions(&self, id: &[u8]) -> bool {
        self.values.iter().any(|(tag, content)| *tag == 6 && content == id)
    }
}

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let len = content.len().to_be_bytes();
    let digits = &len[len.iter().take_while(|byte| **byte == 0).count()..];
    let header = match *digits {
        [] => vec![0],
        [short @ ..0x80] => vec![short],
        _ => [&[0x80 | u8::try_from(digits.len()).expect("at most eight")], digits].concat(),
    };
    [&[tag], &header[..], content].concat()
}

fn algorithm() -> Vec<u8> {
    der(SEQUENCE, &der(6, ED25519))
}

fn bits(bytes: &[u8]) -> Vec<u8> {
    der(3, &[&[0], bytes].concat())
}
