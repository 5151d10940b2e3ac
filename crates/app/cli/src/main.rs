//! The `quorate` binary. Its code is in the library `cli`, so that tests and the fuzzer can call it.

use std::process::ExitCode;

#[cfg(feature = "quick")]
use test_features as _;

fn main() -> ExitCode {
    cli::main()
}
