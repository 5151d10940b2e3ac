//! Deterministic random numbers.
//!
//! The generator is SplitMix64 (Steele, Lea and Flood, 2014). A seed gives the same numbers on every platform and in
//! every version of this crate.
//!
//! Each link, each process and the script generator have their own stream of numbers. So if a fault is removed from a
//! script, the random decisions that do not concern it stay the same. Shrinking and forking rely on this.

/// A stream of random numbers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Rng(u64);

impl Rng {
    /// The stream of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// A stream that belongs to a seed and a list of labels. Streams with different labels are independent.
    #[must_use]
    pub fn stream(seed: u64, labels: &[u64]) -> Self {
        let mut state = Self(seed ^ 0x6c61_625f_6469_6365);
        for &label in labels {
            state = Self(state.draw() ^ label.wrapping_mul(0xd6e8_feb8_6659_fd93));
        }
        Self(state.draw())
    }

    /// A random number from the whole range.
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number in `0..bound`, or 0 if the bound is 0. For bounds below `2^32` the bias is below `bound / 2^32`.
    pub fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.draw()) * u128::from(bound);
        u64::try_from(wide >> 64).unwrap_or(u64::MAX)
    }

    /// A number in `low..=high`, or `low` if `high` is less than `low`.
    pub fn within(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low).saturating_add(1))
    }

    /// Returns true with a probability of `per_mille` in 1000.
    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    /// Flips a coin.
    pub fn coin(&mut self) -> bool {
        self.draw() >> 63 == 1
    }

    /// An index into a list of this length, or 0 if the list is empty.
    pub fn index(&mut self, length: usize) -> usize {
        let bound = u64::try_from(length).unwrap_or(u64::MAX);
        usize::try_from(self.below(bound)).unwrap_or(0)
    }

    /// A random element, or `None` if the list is empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(self.index(items.len()))
    }
}
