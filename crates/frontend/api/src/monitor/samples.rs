//! Samples the keys of calls.
//!
//! At the start of each time *slot*, every call of a keyspace is sampled. When the keyspace has too many samples, each pair is merged into
//! one sample with the weight of both, and the *stride*, the mean number of calls between two samples, doubles. So a quiet keyspace has
//! exact figures even next to a busy one, and a busy one rarely takes the lock.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use bytes::Bytes;
use proto::quorate::peer::Sample;

/// The length of a slot.
pub const SLOT_S: u64 = 15;
/// The maximum number of samples in each of the last two slots, and in an older one.
const RECENT_SAMPLES_MAX: usize = 1024;
const OLD_SAMPLES_MAX: usize = 256;
/// The largest stride, and the initial stride of a new keyspace in a slot that has already dropped keyspaces for lack of space.
const STRIDE_MAX: u32 = 1024;
const CROWDED_STRIDE: u32 = 64;
/// The length at which keys are cut.
const KEY_BYTES_MAX: usize = 256;

/// Selects the samples among the calls of one keyspace on one thread.
#[derive(Default)]
pub(crate) struct Countdown {
    calls: Cell<u32>,
    due: Cell<u32>,
}

impl Countdown {
    /// Counts a call, and runs `sample` if a sample is due. `sample` receives its weight, which is the number of calls since the last
    /// sample, and returns the number of calls until the next one.
    pub(crate) fn count(&self, sample: impl FnOnce(u32) -> u32) {
        self.calls.set(self.calls.get() + 1);
        if self.calls.get() >= self.due.get() {
            self.due.set(sample(self.calls.take()));
        }
    }
}

/// A sample that shares no memory with its request.
pub fn sample(time_s: u64, key: &[u8], weight: u32) -> Sample {
    Sample { time_s, key: Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]), weight }
}

/// Returns a random number below `limit`. Sampling is random, because a fixed stride would miss some keys of a client that cycles through a
/// few keys.
fn below(limit: u32) -> u32 {
    u32::try_from(RandomState::new().hash_one(()) % u64::from(limit.max(1))).unwrap_or(0)
}

#[derive(Clone)]
struct Sampled {
    stride: u32,
    samples: Vec<Sample>,
}

impl Sampled {
    /// Merges pairs of samples until at most `count_max` remain. This preserves the sum of the weights, and the expected weight of each
    /// key.
    fn thin_to(&mut self, count_max: usize) {
        let merge = |pair: &[Sample]| {
            let weight = pair.iter().map(|one| one.weight).fold(0, u32::saturating_add);
            let kept = if below(weight) < pair[0].weight { 0 } else { pair.len() - 1 };
            Sample { weight, ..pair[kept].clone() }
        };
        while self.samples.len() > count_max.max(1) {
            self.samples = self.samples.chunks(2).map(merge).collect();
            self.stride = (2 * self.stride).min(STRIDE_MAX);
        }
    }
}

struct Slot {
    start_s: u64,
    count: usize,
    first_stride: u32,
    keyspaces: BTreeMap<u64, Sampled>,
}

impl Slot {
    /// Thins the keyspaces with the most samples. If one sample for each is too much, the busiest keyspaces remain.
    fn shrink_to(&mut self, count_max: usize) {
        let mut each = count_max;
        while self.count > count_max && each > 0 {
            for one in self.keyspaces.values_mut() {
                one.thin_to(each);
            }
            self.count = self.keyspaces.values().map(|one| one.samples.len()).sum();
            each /= 2;
        }
        if self.count > count_max {
            let mut all = Vec::from_iter(std::mem::take(&mut self.keyspaces));
            all.sort_by_key(|(_, one)| std::cmp::Reverse(one.samples[0].weight));
            self.keyspaces.extend(all.into_iter().take(count_max));
            self.count = count_max;
            self.first_stride = CROWDED_STRIDE;
        }
    }
}

/// The samples of all keyspaces, by their ids.
pub struct Samples {
    slots: VecDeque<Slot>,
    retention_s: u64,
}

impl Samples {
    pub(super) fn new(retention: Duration) -> Self {
        Self { slots: VecDeque::new(), retention_s: retention.as_secs().max(SLOT_S) }
    }

    /// Stores a sample. Returns the number of calls until the next sample of this keyspace.
    pub(crate) fn add(&mut self, keyspace: u64, sample: Sample) -> u32 {
        let start_s = sample.time_s / SLOT_S * SLOT_S;
        // Another thread may just have begun the next slot.
        if self.slots.back().is_none_or(|last| ![start_s, start_s + SLOT_S].contains(&last.start_s))
        {
            let kept = start_s.saturating_sub(self.retention_s)..start_s;
            self.slots.retain(|slot| kept.contains(&slot.start_s));
            for old in self.slots.iter_mut().rev().skip(1) {
                old.shrink_to(OLD_SAMPLES_MAX);
            }
            self.slots.push_back(Slot {
                start_s,
                count: 0,
                first_stride: 1,
                keyspaces: BTreeMap::new(),
            });
        }
        let slot = self.slots.back_mut().expect("the slot exists");
        if slot.count >= RECENT_SAMPLES_MAX {
            slot.shrink_to(RECENT_SAMPLES_MAX * 3 / 4);
        }
        let new = || Sampled { stride: slot.first_stride, samples: Vec::with_capacity(1) };
        let sampled = slot.keyspaces.entry(keyspace).or_insert_with(new);
        sampled.samples.push(sample);
        slot.count += 1;
        1 + below(2 * sampled.stride - 1)
    }

    /// Returns about `count_max` samples of a keyspace from the slots since `start_s`. Half of them are from the last two slots.
    pub fn of(&self, keyspace: u64, start_s: u64, count_max: usize) -> Vec<Sample> {
        let slots = self.slots.iter().filter(|slot| slot.start_s >= start_s);
        let mut all: Vec<_> =
            slots.filter_map(|slot| slot.keyspaces.get(&keyspace)).cloned().collect();
        let slots = all.len();
        for (age, one) in all.iter_mut().rev().enumerate() {
            one.thin_to(count_max / 2 / if age < 2 { 2 } else { slots });
        }
        all.into_iter().flat_map(|one| one.samples).collect()
    }

    /// The samples of all keyspaces from the slots since `start_s`.
    pub fn since(&self, start_s: u64) -> BTreeMap<u64, Vec<Sample>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        let slots = self.slots.iter().filter(|slot| slot.start_s >= start_s);
        for (&keyspace, one) in slots.flat_map(|slot| &slot.keyspaces) {
            all.entry(keyspace).or_default().extend_from_slice(&one.samples);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_keyspace_keeps_its_proportions_and_displaces_no_other() {
        let (mut all, countdown, mut taken) =
            (Samples::new(Duration::ZERO), Countdown::default(), 0);
        (0..20).for_each(|_| assert_eq!(all.add(1, sample(0, b"quiet", 1)), 1));
        for key in [b"a", b"b"].iter().cycle().take(200_000) {
            countdown.count(|weight| {
                taken += 1;
                all.add(2, sample(0, *key, weight))
            });
        }
        let of_a = all.of(2, 0, 10_000).into_iter().filter(|one| one.key == "a");
        assert!((60_000..140_000).contains(&of_a.map(|one| one.weight).sum::<u32>()));
        assert!(taken < 10_000 && all.of(1, 0, 10_000).len() == 20);
        assert!(all.of(2, 0, 100).len() <= 100);
    }

    #[test]
    fn memory_is_bounded_for_any_keyspaces_and_times() {
        let mut all = Samples::new(Duration::from_secs(4 * SLOT_S));
        for time_s in (0..10).chain([3, 4]).map(|slot| slot * SLOT_S) {
            for keyspace in 0..3000 {
                all.add(keyspace, sample(time_s, b"k", if keyspace == 900 { 9 } else { 1 }));
            }
            let count = all.since(0).values().flatten().count();
            assert!(count <= 2 * RECENT_SAMPLES_MAX + 3 * OLD_SAMPLES_MAX);
            assert_eq!(all.of(900, time_s, 10).len(), 1);
        }
    }
}
