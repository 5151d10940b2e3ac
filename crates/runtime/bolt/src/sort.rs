//! Sorts keys and values with bounded memory.
//!
//! A snapshot contains versions in the order of their revisions, but the store contains the live keys in the order of
//! the keys. The sorter collects pairs in memory up to a limit, and then writes them to a temporary file (a *run*) in
//! ascending order. At the end, it merges all runs. No file is needed if all pairs fit into memory. Pairs with equal keys keep
//! their order.
//!
//! A merge keeps a buffer and the next key of each run in memory, but only one value. If there are too many runs for that, or
//! their keys are too long, the sorter merges some of them into a longer run first. This also limits the number of open files.
//!
//! A run is a sequence of `key size u32 | value size u32 | key | value`, with little-endian integers. There are no
//! checksums, because only the process that wrote a run reads it.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};

/// The memory that a pair needs in addition to its key and value, in bytes.
const PAIR_OVERHEAD: usize = 32;

/// The size of the buffer for writing a run, and for reading each run.
const RUN_BUFFER_BYTES: usize = 64 << 10;

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// A file for one run. It is written sequentially, and then read sequentially.
pub trait Run: Read + Write + Seek {}

impl<T: Read + Write + Seek> Run for T {}

/// A complete run.
#[derive(Debug)]
struct Written<F> {
    file: F,
    /// The number of merges that have led to it.
    level: u32,
    /// The memory that it needs in a merge.
    merge_bytes: usize,
}

/// Sorts pairs by their keys.
#[derive(Debug)]
pub struct Sorter<F, M> {
    budget_bytes: usize,
    make_run: M,
    /// The oldest first. Their levels never increase.
    runs: Vec<Written<F>>,
    /// Offsets in `bytes` for each pair: the start of the key, the start of the value, and the end of the value.
    pairs: Vec<(usize, usize, usize)>,
    bytes: Vec<u8>,
}

impl<F: Run, M: FnMut() -> io::Result<F>> Sorter<F, M> {
    /// Creates a sorter that uses about `budget_bytes` of memory for its pairs, and as much for a merge (more only if single
    /// pairs are larger). `make_run` creates an empty file for each run.
    pub fn new(budget_bytes: usize, make_run: M) -> Self {
        Self { budget_bytes, make_run, runs: Vec::new(), pairs: Vec::new(), bytes: Vec::new() }
    }

    /// Adds a pair.
    ///
    /// # Errors
    /// I/O errors of the runs. `InvalidInput` if the key or value has 4 GiB or more.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if key.len().max(value.len()) > u32::MAX as usize {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let cost = self.pairs.len() * PAIR_OVERHEAD + self.bytes.len();
        if cost + key.len() + value.len() > self.budget_bytes && !self.pairs.is_empty() {
            self.spill()?;
        }
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.pairs.push((start, start + key.len(), self.bytes.len()));
        Ok(())
    }

    fn sort(&mut self) {
        let bytes = &self.bytes;
        self.pairs.sort_by(|a, b| bytes[a.0..a.1].cmp(&bytes[b.0..b.1]));
    }

    /// Writes the pairs in memory to a new run.
    fn spill(&mut self) -> io::Result<()> {
        self.sort();
        let bytes = &self.bytes;
        let pairs = self.pairs.drain(..).map(|(a, b, c)| Ok((&bytes[a..b], &bytes[b..c])));
        self.runs.push(write_run((self.make_run)()?, 0, pairs)?);
        self.bytes.clear();
        // Merging only runs of one level writes each pair a logarithmic number of times.
        while let Some(level) = self.runs.last().map(|run| run.level) {
            let first = self.runs.partition_point(|run| run.level > level);
            if self.can_merge(first) {
                break;
            }
            self.merge(first)?;
        }
        Ok(())
    }

    /// Whether the memory suffices to merge the runs from `first` on.
    fn can_merge(&self, first: usize) -> bool {
        let runs = &self.runs[first..];
        runs.len() <= 2
            || runs.iter().map(|run| run.merge_bytes).sum::<usize>() <= self.budget_bytes
    }

    /// Replaces the runs from `first` on by one.
    fn merge(&mut self, first: usize) -> io::Result<()> {
        let level = self.runs[first].level + 1;
        let pairs = Sorted::new(self.runs.split_off(first), Vec::new(), Vec::new())?;
        self.runs.push(write_run((self.make_run)()?, level, pairs)?);
        Ok(())
    }

    /// Returns all pairs in ascending order.
    ///
    /// # Errors
    /// I/O errors of the runs, also from the iterator.
    pub fn finish(mut self) -> io::Result<Sorted<F>> {
        while let Some(first @ 1..) = (0..self.runs.len()).find(|&first| self.can_merge(first)) {
            self.merge(first)?;
        }
        self.sort();
        Sorted::new(self.runs, self.pairs, self.bytes)
    }
}

fn write_run<F: Run, B: AsRef<[u8]>>(
    file: F,
    level: u32,
    pairs: impl Iterator<Item = io::Result<(B, B)>>,
) -> io::Result<Written<F>> {
    let (mut run, mut key_bytes_max) = (BufWriter::with_capacity(RUN_BUFFER_BYTES, file), 0);
    for pair in pairs {
        let (key, value) = pair?;
        let (key, value) = (key.as_ref(), value.as_ref());
        for part in [key, value] {
            run.write_all(&u32::try_from(part.len()).expect("checked in push").to_le_bytes())?;
        }
        run.write_all(key)?;
        run.write_all(value)?;
        key_bytes_max = key_bytes_max.max(key.len());
    }
    let file = run.into_inner().map_err(io::IntoInnerError::into_error)?;
    Ok(Written { file, level, merge_bytes: RUN_BUFFER_BYTES + key_bytes_max })
}

/// The next pair of a source: the key, the source, and the start and end of the value. Compared in this order. In a run, they
/// count from the current position.
type Head = (Vec<u8>, usize, usize, usize);

/// Iterates over the pairs of a [`Sorter`] in ascending order.
#[derive(Debug)]
pub struct Sorted<F> {
    sources: Vec<BufReader<F>>,
    /// The next pair of each source that is not at its end.
    heads: BinaryHeap<Reverse<Head>>,
    memory: std::vec::IntoIter<(usize, usize, usize)>,
    bytes: Vec<u8>,
}

impl<F: Run> Sorted<F> {
    fn new(
        runs: Vec<Written<F>>,
        pairs: Vec<(usize, usize, usize)>,
        bytes: Vec<u8>,
    ) -> io::Result<Self> {
        let memory = pairs.into_iter();
        let mut sorted = Sorted { sources: Vec::new(), heads: BinaryHeap::new(), memory, bytes };
        for Written { mut file, .. } in runs {
            file.seek(SeekFrom::Start(0))?;
            sorted.sources.push(BufReader::with_capacity(RUN_BUFFER_BYTES, file));
        }
        // The pairs in memory were added last. As the last source, they come after equal keys of the runs.
        for source in 0..=sorted.sources.len() {
            sorted.advance(source)?;
        }
        Ok(sorted)
    }

    /// Reads the next key of a source.
    fn advance(&mut self, source: usize) -> io::Result<()> {
        let head = match self.sources.get_mut(source) {
            Some(run) => read_key(run)?.map(|(key, value_bytes)| (key, source, 0, value_bytes)),
            None => self.memory.next().map(|(a, b, c)| (self.bytes[a..b].to_vec(), source, b, c)),
        };
        self.heads.extend(head.map(Reverse));
        Ok(())
    }

    fn complete(&mut self, (key, source, start, end): Head) -> io::Result<Pair> {
        let value = match self.sources.get_mut(source) {
            Some(run) => read_bytes(run, end)?,
            None => self.bytes[start..end].to_vec(),
        };
        self.advance(source)?;
        Ok((key, value))
    }
}

/// Reads the next key, and the size of its value.
fn read_key(run: &mut impl Read) -> io::Result<Option<(Vec<u8>, usize)>> {
    let mut sizes = [[0; 4]; 2];
    match run.read_exact(sizes.as_flattened_mut()) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        done => done?,
    }
    let [key_bytes, value_bytes] = sizes.map(|size| u32::from_le_bytes(size) as usize);
    Ok(Some((read_bytes(run, key_bytes)?, value_bytes)))
}

fn read_bytes(run: &mut impl Read, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    run.read_exact(&mut bytes)?;
    Ok(bytes)
}

impl<F: Run> Iterator for Sorted<F> {
    type Item = io::Result<Pair>;

    fn next(&mut self) -> Option<Self::Item> {
        let Reverse(head) = self.heads.pop()?;
        Some(self.complete(head).inspect_err(|_| self.heads.clear()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use rand::{Rng, RngExt, SeedableRng};
    use rand_pcg::Pcg64;

    use super::*;

    fn sorted(budget_bytes: usize, pairs: &[Pair]) -> (Vec<Pair>, usize) {
        let mut runs = 0;
        let mut sorter = Sorter::new(budget_bytes, || {
            runs += 1;
            Ok(Cursor::new(Vec::new()))
        });
        for (key, value) in pairs {
            sorter.push(key, value).expect("no I/O errors in memory");
        }
        let all = sorter.finish().expect("no I/O errors in memory").collect::<io::Result<_>>();
        (all.expect("no I/O errors in memory"), runs)
    }

    #[test]
    fn pairs_are_sorted_and_equal_keys_keep_their_order() {
        for seed in 0..50 {
            let mut random = Pcg64::seed_from_u64(seed);
            let pairs: Vec<_> = (0..500u32)
                .map(|index| {
                    let mut key = vec![0; random.random_range(0..3)];
                    random.fill_bytes(&mut key);
                    (key, index.to_le_bytes().to_vec())
                })
                .collect();
            let mut expected = pairs.clone();
            expected.sort_by(|a, b| a.0.cmp(&b.0));
            let (whole, runs) = sorted(1 << 20, &pairs);
            assert_eq!((whole, runs), (expected.clone(), 0), "in memory, seed {seed}");
            let (merged, runs) = sorted(1000, &pairs);
            assert_eq!(merged, expected, "merged, seed {seed}");
            assert!(runs > 5, "the sorter used more memory than allowed: {runs} runs");
        }
    }

    #[test]
    fn a_merge_stays_within_the_budget_although_each_pair_fills_a_run() {
        const BUDGET_BYTES: usize = 1 << 20;
        for (key_bytes, value_bytes) in [(1, 600_000), (200_000, 400_000)] {
            let mut sorter = Sorter::new(BUDGET_BYTES, || Ok(Cursor::new(Vec::new())));
            for byte in (0..50).rev() {
                sorter.push(&vec![byte; key_bytes], &vec![byte; value_bytes]).expect("in memory");
            }
            let sorted = sorter.finish().expect("in memory");
            let keys: usize = sorted.heads.iter().map(|Reverse(head)| head.0.len()).sum();
            assert!(keys + sorted.sources.len() * RUN_BUFFER_BYTES <= BUDGET_BYTES + key_bytes);
            let expected = (0..50).map(|byte| (vec![byte; key_bytes], vec![byte; value_bytes]));
            assert!(sorted.map(|pair| pair.expect("in memory")).eq(expected));
        }
    }

    #[test]
    fn incomplete_pair_in_a_run_is_an_error() {
        let first = |bytes: &[u8]| {
            let run = Written { file: Cursor::new(bytes.to_vec()), level: 0, merge_bytes: 0 };
            Sorted::new(vec![run], Vec::new(), Vec::new())?.next().transpose()
        };
        let bytes = [1, 0, 0, 0, 4, 0, 0, 0, b'k', 1, 2, 3, 4];
        assert!(first(&bytes[..8]).is_err() && first(&bytes[..11]).is_err());
        assert_eq!(first(&bytes).expect("complete"), Some((b"k".to_vec(), vec![1, 2, 3, 4])));
    }
}
