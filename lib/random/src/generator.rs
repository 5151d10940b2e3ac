//! The generator, and the hash functions of which it consists.

/// The state of the generator grows by this odd number in each step.
const INCREMENT: u64 = 0x9E37_79B9_7F4A_7C15;

/// The finalizer of [`SplitMix64`]: a bijection in which each bit of `word` affects all bits of the result. It maps 0 to 0.
#[must_use]
pub const fn finalize(mut word: u64) -> u64 {
    word = (word ^ (word >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    word ^ (word >> 31)
}

/// The first number of a [`SplitMix64`] with this seed. It is a bijection like [`finalize`], but does not map 0 to 0.
#[must_use]
pub const fn mix(seed: u64) -> u64 {
    SplitMix64::new(seed).next_u64()
}

/// The random number generator `SplitMix64` (Steele, Lea, Flood, *Fast splittable pseudorandom number generators*,
/// 2014).
///
/// It accepts any seed, and has a period of 2^64. It is suitable for simulations and random delays, but not for
/// secrets.
#[derive(Clone, Debug)]
pub struct SplitMix64(u64);

impl SplitMix64 {
    /// A generator whose numbers only depend on `seed`.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The next random number.
    pub const fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(INCREMENT);
        finalize(self.0)
    }

    /// A random number in `0..bound`. For bounds below 2^32, the probabilities of the results differ by less than
    /// 2^-32.
    ///
    /// # Panics
    /// If `bound` is 0.
    pub const fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the range 0..0 is empty");
        self.next_u64() % bound
    }

    /// Returns true with the probability `numerator / denominator`.
    ///
    /// # Panics
    /// If `denominator` is 0.
    pub const fn chance(&mut self, numerator: u64, denominator: u64) -> bool {
        self.below(denominator) < numerator
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected numbers are those of the reference implementation for seed 0.
    #[test]
    fn the_numbers_match_the_reference() {
        let mut random = SplitMix64::new(0);
        assert_eq!(random.next_u64(), 0xE220_A839_7B1D_CDAF);
        assert_eq!(random.next_u64(), 0x6E78_9E6A_A1B9_65F4);
        assert_eq!(random.next_u64(), 0x06C4_5D18_8009_454F);
        assert_eq!(mix(0), 0xE220_A839_7B1D_CDAF);
    }
}
