//! Limits the memory of many small caches together.
//!
//! Each state has caches with limits of their own, and a process has thousands of states. A cache only saves time, so it gives up
//! its content when all caches of its kind are too large. No result depends on that.

use std::marker::PhantomData;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A kind of cache.
pub trait CacheKind {
    /// The size of all such caches in the process, from which they must shrink.
    const ALL_BYTES_MAX: usize;
    /// A cache may always have this size, so that a few large ones cannot displace all others.
    const OWN_BYTES_MIN: usize;

    /// The size of all such caches. Only [`CacheSize`] changes it.
    fn all_bytes() -> &'static AtomicUsize;
}

/// The size of one cache. It counts for the limit of its kind until it is dropped.
#[derive(Debug)]
pub struct CacheSize<K: CacheKind> {
    bytes: usize,
    kind: PhantomData<K>,
}

impl<K: CacheKind> CacheSize<K> {
    /// The size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that the cache has grown by `bytes`.
    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        K::all_bytes().fetch_add(bytes, Relaxed);
    }

    /// Records that the cache has shrunk by `bytes`.
    ///
    /// # Panics
    /// If it was smaller than `bytes`.
    pub fn remove(&mut self, bytes: usize) {
        self.bytes = self.bytes.checked_sub(bytes).expect("the cache has counted these bytes");
        K::all_bytes().fetch_sub(bytes, Relaxed);
    }

    /// Whether this cache must evict content, because all caches of its kind are too large together.
    #[must_use]
    pub fn must_shrink(&self) -> bool {
        self.bytes > K::OWN_BYTES_MIN && K::all_bytes().load(Relaxed) > K::ALL_BYTES_MAX
    }
}

impl<K: CacheKind> Default for CacheSize<K> {
    fn default() -> Self {
        Self { bytes: 0, kind: PhantomData }
    }
}

impl<K: CacheKind> Drop for CacheSize<K> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.remove(self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Example;

    impl CacheKind for Example {
        const ALL_BYTES_MAX: usize = 100;
        const OWN_BYTES_MIN: usize = 10;

        fn all_bytes() -> &'static AtomicUsize {
            static BYTES: AtomicUsize = AtomicUsize::new(0);
            &BYTES
        }
    }

    #[test]
    fn only_large_caches_shrink_and_only_while_all_are_too_large() {
        let [mut small, mut large, mut other] = [(); 3].map(|()| CacheSize::<Example>::default());
        small.add(10);
        large.add(90);
        assert!(!large.must_shrink());
        other.add(11);
        assert_eq!([&small, &large, &other].map(CacheSize::must_shrink), [false, true, true]);
        drop(large);
        assert!(!other.must_shrink());
    }
}
