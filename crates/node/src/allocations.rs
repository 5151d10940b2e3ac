//! Counts the allocations of the process. Unlike a time, this figure is the same on every machine.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

use mimalloc::MiMalloc;

/// A thread adds this many allocations to the total at once, so that threads rarely write the same memory.
const BATCH: u64 = 256;

static TOTAL: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static OF_THREAD: Cell<u64> = const { Cell::new(0) };
}

/// The allocator mimalloc, with a count for the metric `quorate_allocations_total`.
pub struct CountingAllocator;

#[expect(unsafe_code, reason = "an allocator has no safe interface")]
// SAFETY: mimalloc does the work of each function. Counting neither allocates nor panics.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count();
        if layout.align() <= align_of::<usize>() {
            // SAFETY: each block of mimalloc has this alignment, and all are freed in the same way. Asking for it would double the cost.
            return unsafe { libmimalloc_sys::mi_malloc(layout.size()).cast() };
        }
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count();
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, old: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count();
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.realloc(old, layout, new_size) }
    }

    unsafe fn dealloc(&self, old: *mut u8, layout: Layout) {
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.dealloc(old, layout) }
    }
}

fn count() {
    let count = OF_THREAD.get().wrapping_add(1);
    OF_THREAD.set(count);
    if count.is_multiple_of(BATCH) {
        TOTAL.fetch_add(BATCH, Ordering::Relaxed);
    }
}

/// The allocations so far, without the last few of each thread.
pub(crate) fn total() -> u64 {
    TOTAL.load(Ordering::Relaxed)
}
