//! The `quorate` binary. Its code is in the library `cli`, so that tests and the fuzzer can call it.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of mimalloc's option `purge_delay`, for which its Rust crate has no constant.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

/// The allocator returns freed memory to the system after this time, unless `MIMALLOC_PURGE_DELAY` is set. It is long
/// enough for the next requests to reuse their buffers, and too short for a member to keep the memory of old memtables.
const PURGE_DELAY_MS: std::ffi::c_long = 250;

fn main() -> ExitCode {
    #[expect(unsafe_code, reason = "the allocator has no safe interface for its options")]
    // SAFETY: the function only stores a number, and no other thread exists yet.
    unsafe {
        libmimalloc_sys::mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS);
    }
    cli::main()
}
