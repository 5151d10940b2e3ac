//! Searches for amplification: inputs that cost much more than their length suggests.
//!
//! Such costs are products, such as the length of a name times the number of checks that repeat it. Random changes hardly raise two factors
//! at once. So this search repeats pieces of a valid input, and keeps each repetition that needs more memory. The target compares that memory
//! with its charge.
//!
//! Source: Petsios et al., *SlowFuzz: Automated Domain-Independent Detection of Algorithmic Complexity Vulnerabilities*, 2017.

use std::time::{Duration, Instant};

use env::SplitMix64;

use crate::Target;
use crate::mutate::below;

/// The length to which an input may grow.
pub const BYTES_MAX: usize = 16 << 10;

/// The changes that one search tries.
const STEPS: usize = 300;

/// The time for one input. A request can be a hundred times as long, and runs on a shared thread.
const TIME_MAX: Duration = Duration::from_millis(500);

/// A slow input runs this often, because the machine may have been busy.
const TIMINGS: usize = 5;

/// Lets one input grow.
///
/// # Errors
/// The first violation of a property.
pub fn search(target: &Target, sample: &[u8], rng: &mut SplitMix64) -> Result<(), String> {
    let mut best = sample.to_vec();
    let mut best_bytes = cost(target, &best)?;
    for _ in 0..STEPS {
        let Some(next) = with_repetition(&best, rng) else { continue };
        let bytes = cost(target, &next)?;
        if bytes > best_bytes {
            best = next;
            best_bytes = bytes;
        }
    }
    Ok(())
}

/// The peak memory for an input, unless the target rejects it.
fn cost(target: &Target, input: &[u8]) -> Result<Option<usize>, String> {
    let target = Target { bytes_max: BYTES_MAX, ..*target };
    for _ in 0..TIMINGS {
        let began = Instant::now();
        let (is_accepted, usage) = bounded::measure(|| target.attempt(input));
        let bytes = is_accepted?.then_some(usage.peak_bytes);
        if began.elapsed() <= TIME_MAX {
            return Ok(bytes);
        }
    }
    Err(format!("this input takes more than {TIME_MAX:?}: {}", crate::corpus::to_hex(input)))
}

/// Repeats one byte, or the piece between two equal bytes. In most formats, that is often an item of a list.
fn with_repetition(input: &[u8], rng: &mut SplitMix64) -> Option<Vec<u8>> {
    // Rare bytes, such as the end of a line, must remain likely when the input has grown.
    let mut kinds = input.to_vec();
    kinds.sort_unstable();
    kinds.dedup();
    let kind = *kinds.get(below(rng, kinds.len()))?;
    let places: Vec<usize> = (0..input.len()).filter(|&at| input[at] == kind).collect();
    let first = below(rng, places.len());
    let start = places[first];
    let end = match below(rng, 3) {
        0 => start + 1,
        further => *places.get(first + further)?,
    };
    let mut piece = input[start..end].to_vec();
    let copies = (1 << below(rng, 13)).min(BYTES_MAX.saturating_sub(input.len()) / 2 / piece.len());
    // Maps keep only one of several equal items, so the copies may count upwards in one digit or letter.
    let from = below(rng, 2 * piece.len());
    let counter = (from..piece.len()).find(|&at| piece[at].is_ascii_alphanumeric());
    let mut result = input[..end].to_vec();
    for digit in (b'0'..=b'9').chain(b'a'..=b'z').cycle().take(copies) {
        if let Some(at) = counter {
            piece[at] = digit;
        }
        result.extend(&piece);
    }
    result.extend(&input[end..]);
    Some(result)
}
