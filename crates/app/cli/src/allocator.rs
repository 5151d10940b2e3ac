//! The settings of the allocator mimalloc, and the thread that makes it return freed memory to the system.
//!
//! A node admits new writes as soon as it has flushed its memtables, and it closes connections if its process has too much memory.
//! So freed memory must leave the process soon.

use std::ffi::{c_int, c_long, c_void};
use std::time::Duration;
use std::{io, thread};

use libmimalloc_sys as mi;

/// The allocator may return freed memory after this time, unless `MIMALLOC_PURGE_DELAY` is set. It is long enough for the next
/// requests to reuse their buffers, and too short for a node to keep the memory of old memtables.
const PURGE_DELAY_MS: c_long = 250;

/// How often the thread of [`start_purging`] looks for such memory.
const PURGE_INTERVAL: Duration = Duration::from_millis(100);

/// The allocator calls this before it returns no memory. Rust then aborts the process.
extern "C" fn on_error(code: c_int, _: *mut c_void) {
    if io::Error::from_raw_os_error(code).kind() == io::ErrorKind::OutOfMemory {
        node::record_crash();
    }
}

/// The program calls this before it starts a thread.
pub(crate) fn configure() {
    #[expect(unsafe_code, reason = "the allocator has no safe interface for its options")]
    // SAFETY: the functions only store their arguments. The callback allocates no memory.
    unsafe {
        mi::mi_option_set_default(mi::mi_option_purge_delay, PURGE_DELAY_MS);
        // The allocator multiplies the delay by this factor, whose default has changed between its versions.
        mi::mi_option_set_default(mi::mi_option_arena_purge_mult, 1);
        // A growing list stays in the arena. A mapping of its own would count in addition to the whole arena against `ulimit -d`, or
        // against a strict limit of the kernel for committed memory.
        mi::mi_option_set_default(mi::mi_option_remap_threshold, 0);
        mi::mi_register_error(Some(on_error), std::ptr::null_mut());
    }
}

/// Starts a thread that runs until the process ends.
///
/// By itself, the allocator looks at the clock only after a thread has made thousands of allocations. A few large values need
/// only a few allocations, so their memory would stay for seconds, and on a quiet node for longer.
pub(crate) fn start_purging() -> io::Result<()> {
    let purge = || {
        loop {
            thread::sleep(PURGE_INTERVAL);
            #[expect(unsafe_code, reason = "the allocator has no safe interface for this")]
            // SAFETY: any thread may call this function at any time.
            unsafe {
                mi::mi_collect(false);
            }
        }
    };
    thread::Builder::new().name("purge".to_owned()).spawn(purge).map(drop)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::time::Instant;

    use super::*;

    fn resident_mib() -> usize {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap() >> 10
    }

    #[test]
    fn a_quiet_process_returns_the_memory_of_large_values() {
        // Far more than the other tests of this process need.
        const MIB: usize = 400;
        configure();
        start_purging().unwrap();
        let values = std::hint::black_box(vec![vec![1_u8; 1 << 20]; MIB]);
        let full_mib = resident_mib();
        drop(values);
        let began = Instant::now();
        while resident_mib() + MIB / 2 > full_mib {
            assert!(began.elapsed() < Duration::from_secs(60), "the memory has stayed");
            thread::sleep(PURGE_INTERVAL);
        }
    }
}
