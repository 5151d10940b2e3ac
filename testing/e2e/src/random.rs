//! Random numbers that follow from a seed.

use ::random::SplitMix64;

/// One of several streams of numbers from a seed, with the choices that generators of requests need.
#[derive(Debug, Clone)]
pub struct Rng(SplitMix64);

impl Rng {
    /// Returns the generator of one stream. Streams of the same seed are independent.
    #[must_use]
    pub fn new(seed: u64, stream: u64) -> Self {
        let mut numbers = SplitMix64::new(seed ^ stream.wrapping_mul(0xd134_2543_de82_ef95));
        numbers.next_u64();
        Self(numbers)
    }

    /// Returns the next 64 bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number in `0..bound`.
    ///
    /// # Panics
    /// If `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    /// Returns an index into a slice of this length, which must not be 0.
    pub fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).unwrap_or_default()
    }

    /// Returns true with a probability of 1 in `n`.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Returns one of the choices, of which there must be at least one.
    pub fn choose<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())].clone()
    }
}
