//! The program that libFuzzer runs. It contains all targets, so that it is linked only once. `QUORATE_FUZZ_TARGET`
//! selects the target.
#![no_main]

use libfuzzer_sys::Corpus;

libfuzzer_sys::fuzz_target!(|data: &[u8]| -> Corpus {
    if fuzz::run_libfuzzer_input(data) { Corpus::Keep } else { Corpus::Reject }
});
