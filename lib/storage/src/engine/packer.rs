//! Compresses long values one by one, with a dictionary. Such a value is *packed*.
//!
//! A value is written several times: by its flush, by LSM compactions, and when it becomes history. If it shares a block with its
//! neighbours, each of these writes decompresses and compresses it again. A packed value is a block of its own, so they only copy
//! it. The dictionary contains what the value would have in common with its neighbours.
//!
//! Not all data has a good dictionary. So the packer collects *samples*: consecutive values that would fill a shared block. When it
//! has enough of them, a *trial* compresses some in both ways. It keeps the dictionary, trains a new one, or stops packing.
//!
//! Caveat: a dictionary contains pieces of values, also after their deletion. [`Packer::forget`] is the way to remove them.

use std::io;
use std::sync::Arc;

use zstd::bulk::Compressor;
use zstd::zstd_safe::{CParameter, DDict};

use super::EngineOptions;
use super::block;

/// Shorter values always share blocks, because each block has a fixed cost in space and time.
const VALUE_BYTES_MIN: usize = 512;

/// The space that a block needs in addition to its content: its length, its checksum and its address.
const BLOCK_OVERHEAD_BYTES: usize = 16;

/// A sample has only the beginning of a longer value.
const SAMPLED_VALUE_BYTES_MAX: usize = 16 << 10;

const SAMPLES_PER_TRIAL: usize = 32;

/// One of this many samples tests a dictionary, and the others train it.
const SAMPLES_PER_TEST: usize = 4;

/// Training takes about as long as compressing all values between two trials. So failures double that distance, up to this factor.
const BACKOFF_MAX: usize = 32;

/// Levels of Zstandard that may replace the thorough one, the fastest first. The first skips over random bytes and has no entropy coding.
/// It takes less than a third of the time, and is as good for values that consist of long known and long random pieces.
const FAST_LEVELS: [i32; 2] = [-7, 1];

/// A fast level is acceptable if it needs at most one extra byte for this many bytes of the thorough level's output.
const BYTES_PER_LOST_BYTE: usize = 12;

/// A dictionary of Zstandard. Each file has copies of those that its values need.
pub(super) struct Dictionary {
    /// The number of the file that was being written when the dictionary was trained.
    pub id: u64,
    pub content: Vec<u8>,
    pub decoder: DDict<'static>,
}

impl Dictionary {
    /// Returns `None` if the content is invalid.
    pub(super) fn new(id: u64, content: Vec<u8>) -> Option<Arc<Dictionary>> {
        Some(Arc::new(Dictionary { id, decoder: DDict::try_create(&content)?, content }))
    }
}

/// Packs values with one dictionary.
pub(super) struct Encoder {
    pub dictionary: Arc<Dictionary>,
    compressor: Compressor<'static>,
}

impl Encoder {
    fn new(dictionary: &Arc<Dictionary>, level: i32) -> io::Result<Encoder> {
        let mut compressor = Compressor::with_dictionary(level, &dictionary.content)?;
        compressor.set_parameter(CParameter::DictIdFlag(false))?;
        Ok(Encoder { dictionary: Arc::clone(dictionary), compressor })
    }

    /// The fastest encoder that packs `tests` almost as well as the thorough one. `None` if they need more than `bytes_max`.
    fn choose(
        dictionary: &Arc<Dictionary>,
        tests: &[Sample],
        bytes_max: usize,
        options: &EngineOptions,
    ) -> io::Result<Option<Encoder>> {
        let mut thorough = Encoder::new(dictionary, options.compression_levels[1])?;
        let least = thorough.packed_bytes(tests)?;
        if least > bytes_max {
            return Ok(None);
        }
        for level in FAST_LEVELS {
            let mut fast = Encoder::new(dictionary, level)?;
            if fast.packed_bytes(tests)? <= bytes_max.min(least + least / BYTES_PER_LOST_BYTE) {
                return Ok(Some(fast));
            }
        }
        Ok(Some(thorough))
    }

    pub(super) fn pack(&mut self, value: &[u8]) -> io::Result<Vec<u8>> {
        self.compressor.compress(value)
    }

    fn packed_bytes(&mut self, samples: &[Sample]) -> io::Result<usize> {
        let values = samples.iter().flatten();
        values.map(|value| Ok(self.pack(value)?.len() + BLOCK_OVERHEAD_BYTES)).sum()
    }
}

type Sample = Vec<Vec<u8>>;

/// Decides whether new values are packed, and with which dictionary.
#[derive(Default)]
pub(super) struct Packer {
    encoder: Option<Encoder>,
    samples: Vec<Sample>,
    incomplete: Sample,
    /// The size of the values before the next sample.
    gap_bytes: usize,
    /// The number of additional gaps between two samples.
    backoff: usize,
    /// The lowest id for a new dictionary.
    next_id: u64,
    forgotten_before: u64,
}

impl Packer {
    /// Notes a value for the file with this number. Returns an encoder if the value should be packed.
    pub(super) fn encoder_for(
        &mut self,
        value: &[u8],
        file: u64,
        options: &EngineOptions,
    ) -> io::Result<Option<&mut Encoder>> {
        if value.len() < VALUE_BYTES_MIN {
            return Ok(None);
        }
        if self.samples.len() < SAMPLES_PER_TRIAL {
            self.sample(value, options);
        } else if file >= self.next_id {
            self.encoder = self.trial(file, options)?;
            self.backoff = match self.encoder {
                Some(_) => 0,
                None => (2 * self.backoff + 1).min(BACKOFF_MAX - 1),
            };
        }
        Ok(self.encoder.as_mut())
    }

    /// Gives up all samples and dictionaries. `next_file` is higher than the numbers of all files so far.
    pub(super) fn forget(&mut self, next_file: u64) {
        *self = Packer { forgotten_before: next_file, ..Packer::default() };
    }

    /// Whether new files must not contain the dictionary with this id.
    pub(super) fn is_forgotten(&self, id: u64) -> bool {
        id < self.forgotten_before
    }

    fn sample(&mut self, value: &[u8], options: &EngineOptions) {
        if self.gap_bytes > 0 {
            self.gap_bytes = self.gap_bytes.saturating_sub(value.len());
            return;
        }
        self.incomplete.push(value[..value.len().min(SAMPLED_VALUE_BYTES_MAX)].to_vec());
        if self.incomplete.iter().map(Vec::len).sum::<usize>() >= options.block_bytes {
            self.samples.push(std::mem::take(&mut self.incomplete));
            self.gap_bytes = (1 + self.backoff) * options.sample_gap_bytes;
        }
    }

    /// Returns an encoder that needs at most an eighth more space than shared blocks. Prefers the current dictionary, so that files
    /// need few of them.
    fn trial(&mut self, file: u64, options: &EngineOptions) -> io::Result<Option<Encoder>> {
        let mut tests = Vec::new();
        let mut training = Vec::new();
        for (index, sample) in self.samples.drain(..).enumerate() {
            if index.is_multiple_of(SAMPLES_PER_TEST) {
                tests.push(sample);
            } else {
                training.extend(sample);
            }
        }
        let mut shared_bytes = 0;
        for sample in &tests {
            let frame = block::compress(&sample.concat(), options.compression_levels[0])?;
            shared_bytes += frame.len() + BLOCK_OVERHEAD_BYTES;
        }
        if !block::is_worth_compressing(tests.iter().flatten().map(Vec::len).sum(), shared_bytes) {
            return Ok(None);
        }
        let bytes_max = shared_bytes + shared_bytes / 8;
        if let Some(current) = self.encoder.take()
            && let Some(encoder) = Encoder::choose(&current.dictionary, &tests, bytes_max, options)?
        {
            return Ok(Some(encoder));
        }
        self.next_id = file + 1;
        // Zstandard finds no dictionary for some values.
        let content = zstd::dict::from_samples(&training, 2 * options.block_bytes).ok();
        match content.and_then(|content| Dictionary::new(file, content)) {
            Some(new) => Encoder::choose(&new, &tests, bytes_max, options),
            None => Ok(None),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use random::SplitMix64;

    use super::*;

    fn noise(seed: u64, words: usize) -> Vec<u8> {
        let mut random = SplitMix64::new(seed);
        (0..words).flat_map(|_| random.next_u64().to_le_bytes()).collect()
    }

    /// Objects of one kind have most of their bytes in common.
    pub(in crate::engine) fn object(kind: u64, number: u64) -> Vec<u8> {
        [noise(!kind, 16).repeat(4), noise(number, 16)].concat()
    }

    /// Offers values for several trials, and returns the id of the dictionary for the last one.
    fn offer(packer: &mut Packer, file: u64, value: impl Fn(u64) -> Vec<u8>) -> Option<u64> {
        let options =
            EngineOptions { block_bytes: 2048, sample_gap_bytes: 0, ..EngineOptions::default() };
        let mut id = None;
        for number in 0..3 * (4 * SAMPLES_PER_TRIAL as u64 + 1) {
            let encoder = packer.encoder_for(&value(number), file, &options).unwrap();
            id = encoder.map(|encoder| encoder.dictionary.id);
        }
        id
    }

    #[test]
    fn a_dictionary_stays_until_the_values_change() {
        let mut packer = Packer::default();
        assert_eq!(offer(&mut packer, 1, |number| object(0, number)), Some(1));
        assert_eq!(offer(&mut packer, 2, |number| object(0, 1000 + number)), Some(1));
        assert_eq!(offer(&mut packer, 3, |number| object(1, number)), Some(3));
    }

    #[test]
    fn two_dictionaries_never_have_the_same_id() {
        let mut packer = Packer::default();
        let contents = [0, 1].map(|kind| {
            assert_eq!(offer(&mut packer, 1, |number| object(kind, number)), Some(1));
            packer.encoder.as_ref().unwrap().dictionary.content.clone()
        });
        assert_eq!(contents[0], contents[1]);
    }

    #[test]
    fn values_that_only_resemble_their_neighbours_share_blocks() {
        assert_eq!(offer(&mut Packer::default(), 1, |number| noise(number / 4, 80)), None);
    }

    #[test]
    fn the_fastest_level_is_chosen_unless_it_wastes_space() {
        let known = noise(0, 250);
        let dictionary = Dictionary::new(1, known.clone()).unwrap();
        let chooses_fastest = |own: Vec<u8>| {
            let value = [own, known.clone()].concat();
            let tests = [vec![value.clone()]];
            let chosen =
                Encoder::choose(&dictionary, &tests, usize::MAX, &EngineOptions::default());
            let mut fastest = Encoder::new(&dictionary, FAST_LEVELS[0]).unwrap();
            chosen.unwrap().unwrap().pack(&value).unwrap() == fastest.pack(&value).unwrap()
        };
        // Entropy coding saves a little of the first, and half of the second.
        assert!(chooses_fastest(noise(1, 1000).iter().map(|byte| byte % 192).collect()));
        assert!(!chooses_fastest(noise(1, 1000).iter().map(|byte| byte % 16).collect()));
    }

    #[test]
    fn encrypted_values_are_not_packed() {
        assert_eq!(offer(&mut Packer::default(), 1, |number| noise(number, 80)), None);
    }
}
