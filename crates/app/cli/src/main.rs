//! The `quorate` binary. Its code is in the library `cli`, so that tests and the fuzzer can call it.

use std::ffi::{c_int, c_long, c_void};
use std::io;
use std::process::ExitCode;

#[cfg(feature = "quick")]
use test_features as _;

/// The allocator returns freed memory to the system after this time, unless `MIMALLOC_PURGE_DELAY` is set. It is long
/// enough for the next requests to reuse their buffers, and too short for a member to keep the memory of old memtables.
const PURGE_DELAY_MS: c_long = 250;

/// The allocator calls this before it returns no memory. Rust then aborts the process.
extern "C" fn on_allocator_error(code: c_int, _: *mut c_void) {
    if io::Error::from_raw_os_error(code).kind() == io::ErrorKind::OutOfMemory {
        node::record_crash();
    }
}

fn main() -> ExitCode {
    #[expect(unsafe_code, reason = "the allocator has no safe interface for its options")]
    // SAFETY: the functions only store their arguments, and no other thread exists yet. The callback allocates no memory.
    unsafe {
        libmimalloc_sys::mi_option_set_default(
            libmimalloc_sys::mi_option_purge_delay,
            PURGE_DELAY_MS,
        );
        // The allocator multiplies the delay by this factor, whose default has changed between its versions.
        libmimalloc_sys::mi_option_set_default(libmimalloc_sys::mi_option_arena_purge_mult, 1);
        libmimalloc_sys::mi_register_error(Some(on_allocator_error), std::ptr::null_mut());
    }
    cli::main()
}
