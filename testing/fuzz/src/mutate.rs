//! Random changes of inputs. They follow from a seed.

use random::SplitMix64;

/// Numbers that often reveal bugs. They are inserted in both byte orders and as varints.
const EDGES: [u64; 12] = [
    0,
    1,
    0x7f,
    0x80,
    0xff,
    0x7fff,
    0xffff,
    0x7fff_ffff,
    0xffff_ffff,
    i64::MAX.cast_unsigned(),
    u64::MAX - 1,
    u64::MAX,
];

pub(crate) fn below(rng: &mut SplitMix64, end: usize) -> usize {
    usize::try_from(rng.below(end.max(1) as u64)).unwrap_or(0)
}

/// Returns one of the seeds with one to six changes, truncated to `bytes_max`.
///
/// # Panics
/// If there are no seeds.
#[must_use]
pub fn mutated(rng: &mut SplitMix64, seeds: &[Vec<u8>], bytes_max: usize) -> Vec<u8> {
    let mut bytes = seeds[below(rng, seeds.len())].clone();
    for _ in 0..=below(rng, 6) {
        let other = &seeds[below(rng, seeds.len())];
        change(rng, &mut bytes, other);
    }
    bytes.truncate(bytes_max);
    bytes
}

fn change(rng: &mut SplitMix64, bytes: &mut Vec<u8>, other: &[u8]) {
    let at = below(rng, bytes.len());
    match rng.below(9) {
        0 if !bytes.is_empty() => bytes[at] = rng.next_u64().to_le_bytes()[0],
        1 if !bytes.is_empty() => bytes[at] ^= 1 << below(rng, 8),
        2 if !bytes.is_empty() => {
            let step = if rng.below(2) == 0 { 1 } else { u8::MAX };
            bytes[at] = bytes[at].wrapping_add(step);
        }
        3 => bytes.truncate(at),
        4 => {
            let end = (at + 1 + below(rng, 16)).min(bytes.len());
            let again = bytes[at..end].to_vec();
            bytes.splice(at..at, again);
        }
        5 => {
            let end = (at + 1 + below(rng, 16)).min(bytes.len());
            bytes.drain(at..end);
        }
        6 => {
            // Insert a piece of another seed.
            let from = below(rng, other.len());
            let to = (from + 1 + below(rng, 64)).min(other.len());
            bytes.splice(at..at, other[from..to].iter().copied());
        }
        7 => {
            let edge = edge(rng);
            let end = if rng.below(2) == 0 { at } else { (at + edge.len()).min(bytes.len()) };
            bytes.splice(at..end, edge);
        }
        _ => {
            let more = below(rng, 12);
            bytes.extend((0..more).map(|_| rng.next_u64().to_le_bytes()[0]));
        }
    }
}

fn edge(rng: &mut SplitMix64) -> Vec<u8> {
    let number = EDGES[below(rng, EDGES.len())];
    let width = [1, 2, 4, 8][below(rng, 4)];
    match rng.below(3) {
        0 => number.to_le_bytes()[..width].to_vec(),
        1 => number.to_be_bytes()[8 - width..].to_vec(),
        _ => {
            let (mut varint, mut rest) = (Vec::new(), number);
            while rest >= 0x80 {
                varint.push(rest.to_le_bytes()[0] | 0x80);
                rest >>= 7;
            }
            varint.push(rest.to_le_bytes()[0]);
            varint
        }
    }
}
