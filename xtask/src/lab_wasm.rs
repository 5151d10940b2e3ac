//! `cargo xtask lab-wasm`: compiles the lab to WebAssembly, for `quorate-lab export --wasm`.

use std::path::PathBuf;

use anyhow::Result;

use crate::run::{cargo, require_target, target_dir};

pub(crate) const TARGET: &str = "wasm32-unknown-unknown";

/// Builds the module. Its path is the only standard output.
pub(crate) fn run() -> Result<()> {
    println!("{}", build()?.display());
    Ok(())
}

/// Builds the module, and returns its path.
pub(crate) fn build() -> Result<PathBuf> {
    require_target(TARGET)?;
    // The profile differs from that of the other builds, so it gets its own directory.
    let directory = target_dir().join("lab-wasm");
    let build = ["rustc", "--locked", "--package=quorate-lab-page", "--lib", "--crate-type=cdylib"];
    cargo(&[&build[..], &["--release", "--target", TARGET]].concat())
        // Each visitor downloads the module.
        .env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "s")
        .env("CARGO_PROFILE_RELEASE_STRIP", "true")
        .env("CARGO_TARGET_DIR", &directory)
        .run_quietly()?;
    Ok(directory.join(TARGET).join("release/lab_page.wasm"))
}
