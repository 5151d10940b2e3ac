//! Searches for amplification: inputs that cost much more than their length suggests.
//!
//! Such costs are products, such as the length of a name times the number of checks that repeat it. Random changes hardly raise two factors
//! at once. So this search finds the pieces of a valid input that can be repeated, and then repeats two at a time. The target compares its
//! memory with its charge.

use std::time::{Duration, Instant};

use random::SplitMix64;

use crate::Target;
use crate::mutate::below;

/// The length to which an input may grow.
pub const BYTES_MAX: usize = 16 << 10;

/// The numbers of copies that a piece may get. Each stays a little below a usual limit.
const COPIES: [usize; 5] = [7_000, 500, 120, 28, 6];

/// The time for one input. A request can be a hundred times as long, and runs on a shared thread.
const TIME_MAX: Duration = Duration::from_millis(500);

/// A slow input runs this often, because the machine may have been busy.
const TIMINGS: usize = 5;

/// Copies of a piece, and their place in the sample.
type Factor = (usize, Vec<u8>);

/// Tries each factor of a sample, and about `pairs_max` of their pairs.
///
/// # Errors
/// The first violation of a property.
pub fn search(
    target: &Target,
    sample: &[u8],
    pairs_max: usize,
    rng: &mut SplitMix64,
) -> Result<(), String> {
    let mut factors: Vec<Factor> = Vec::new();
    for (at, piece) in pieces(sample) {
        // Maps keep only one of several equal items, so the copies may count upwards in one digit or letter.
        let counter = piece.iter().position(u8::is_ascii_alphanumeric).filter(|_| piece.len() > 1);
        for counter in std::iter::once(None).chain(counter.map(Some)) {
            let mut largest = None;
            for copies in COPIES
                .into_iter()
                .rev()
                .filter(|copies| sample.len() + 2 * copies * piece.len() <= BYTES_MAX)
            {
                let added = repeated(piece, copies, counter);
                if !accepts(target, &[&sample[..at], &added, &sample[at..]].concat())? {
                    // The target may check this limit only after the expansion.
                    factors.extend(largest.is_some().then_some((at, added)));
                    break;
                }
                largest = Some((at, added));
            }
            factors.extend(largest);
        }
    }
    let pairs = factors.len().pow(2) / 2;
    for (index, (second, other)) in factors.iter().enumerate() {
        for (first, one) in factors[..index].iter().filter(|_| below(rng, pairs) < pairs_max) {
            let parts =
                [&sample[..*first], one, &sample[*first..*second], other, &sample[*second..]];
            accepts(target, &parts.concat())?;
        }
    }
    Ok(())
}

fn accepts(target: &Target, input: &[u8]) -> Result<bool, String> {
    let target = Target { bytes_max: BYTES_MAX, ..*target };
    for _ in 0..TIMINGS {
        let began = Instant::now();
        let is_accepted = target.attempt(input)?;
        if began.elapsed() <= TIME_MAX {
            return Ok(is_accepted);
        }
    }
    Err(format!("this input takes more than {TIME_MAX:?}: {}", crate::corpus::to_hex(input)))
}

/// The first letter of each word, and the pieces between two equal other bytes, in order. In most formats, the items of lists are among them.
fn pieces(sample: &[u8]) -> Vec<(usize, &[u8])> {
    let mut all = Vec::new();
    for (at, byte) in sample.iter().enumerate() {
        if !byte.is_ascii_alphanumeric() {
            let ends = (at + 1..sample.len()).filter(|&end| sample[end] == *byte);
            all.extend(ends.take(2).map(|end| (at, &sample[at..end])));
        } else if !sample[..at].last().is_some_and(u8::is_ascii_alphanumeric) {
            all.push((at, &sample[at..=at]));
        }
    }
    all
}

fn repeated(piece: &[u8], copies: usize, counter: Option<usize>) -> Vec<u8> {
    let mut all = piece.repeat(copies);
    if let Some(at) = counter {
        for (copy, digit) in
            all.chunks_mut(piece.len()).zip((b'0'..=b'9').chain(b'a'..=b'z').cycle())
        {
            copy[at] = digit;
        }
    }
    all
}
