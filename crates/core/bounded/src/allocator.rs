//! Counts the allocations of the process, and the bytes of each thread. Unlike a time, these figures are the same on every machine.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

use mimalloc::MiMalloc;

/// A thread adds this many allocations to the total at once, so that threads rarely write the same memory.
const BATCH: u64 = 256;

static TOTAL: AtomicU64 = AtomicU64::new(0);

/// Threads free the memory of others, so only the differences between two numbers of bytes mean something.
struct Counts {
    allocations: Cell<u64>,
    live_bytes: Cell<i64>,
    peak_bytes: Cell<i64>,
}

thread_local! {
    static OF_THREAD: Counts = const {
        Counts { allocations: Cell::new(0), live_bytes: Cell::new(0), peak_bytes: Cell::new(0) }
    };
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// The allocator mimalloc, with counts.
struct CountingAllocator;

#[expect(unsafe_code, reason = "an allocator has no safe interface")]
// SAFETY: mimalloc does the work of each function. Counting neither allocates nor panics.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, old: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count_freed(layout.size());
        count(new_size);
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.realloc(old, layout, new_size) }
    }

    unsafe fn dealloc(&self, old: *mut u8, layout: Layout) {
        count_freed(layout.size());
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.dealloc(old, layout) }
    }
}

#[inline]
fn count(bytes: usize) {
    OF_THREAD.with(|Counts { allocations, live_bytes, peak_bytes }| {
        live_bytes.set(live_bytes.get().wrapping_add(bytes as i64));
        if live_bytes.get() > peak_bytes.get() {
            peak_bytes.set(live_bytes.get());
        }
        allocations.set(allocations.get().wrapping_add(1));
        if allocations.get().is_multiple_of(BATCH) {
            TOTAL.fetch_add(BATCH, Ordering::Relaxed);
        }
    });
}

#[inline]
fn count_freed(bytes: usize) {
    OF_THREAD.with(|own| own.live_bytes.set(own.live_bytes.get().wrapping_sub(bytes as i64)));
}

#[inline]
pub(crate) fn live_bytes() -> i64 {
    OF_THREAD.with(|own| own.live_bytes.get())
}

/// The allocations of the process so far, without the last few of each thread.
pub fn allocations() -> u64 {
    TOTAL.load(Ordering::Relaxed)
}

/// The memory that a function has allocated on its thread. It includes buffers that were never written to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The bytes that are still allocated when the function has returned, including its result.
    pub held_bytes: usize,
    /// The most bytes that were allocated at any time.
    pub peak_bytes: usize,
}

/// Runs a function, and measures its memory. Measurements may be nested.
pub fn measure<T>(run: impl FnOnce() -> T) -> (T, Usage) {
    let before = live_bytes();
    let outer_peak = OF_THREAD.with(|own| own.peak_bytes.replace(before));
    let result = run();
    let peak = OF_THREAD.with(|own| own.peak_bytes.replace(own.peak_bytes.get().max(outer_peak)));
    let added = |bytes: i64| usize::try_from(bytes - before).unwrap_or(0);
    (result, Usage { held_bytes: added(live_bytes()), peak_bytes: added(peak) })
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    #[test]
    fn an_inner_measurement_keeps_the_peak_of_the_outer_one() {
        let buffer = |bytes| black_box(Vec::<u8>::with_capacity(bytes));
        let ((_kept, inner), outer) = measure(|| {
            buffer(300);
            measure(|| {
                buffer(200);
                let mut kept = buffer(10);
                kept.reserve_exact(100);
                kept
            })
        });
        assert_eq!(inner, Usage { held_bytes: 100, peak_bytes: 200 });
        assert_eq!(outer, Usage { held_bytes: 100, peak_bytes: 300 });
    }
}
