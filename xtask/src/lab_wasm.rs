//! `cargo xtask lab-wasm`: compiles the lab to WebAssembly, for `quorate-lab export --wasm`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::run::{cargo, installed, program, target_dir};

const TARGET: &str = "wasm32-unknown-unknown";

/// Builds the module. Its path is the only standard output.
pub(crate) fn run() -> Result<()> {
    // The compiler may differ from that of the other builds, so it gets its own directory.
    let directory = target_dir().join("lab-wasm");
    let build = ["rustc", "--locked", "--package=quorate-lab-page", "--lib", "--crate-type=cdylib"];
    cargo(&[&build[..], &["--release", "--target", TARGET]].concat())
        // Each visitor downloads the module.
        .env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "s")
        .env("CARGO_PROFILE_RELEASE_STRIP", "true")
        .env("RUSTC", compiler()?)
        .env("CARGO_TARGET_DIR", &directory)
        .run_quietly()?;
    println!("{}", directory.join(TARGET).join("release/lab_page.wasm").display());
    Ok(())
}

/// The user's own compiler if it has the target, or else the one from `.ci/install`.
fn compiler() -> Result<PathBuf> {
    let library = format!("lib/rustlib/{TARGET}");
    let sysroot = program("rustc", &["--print", "sysroot"]).output()?;
    if Path::new(sysroot.trim()).join(&library).exists() {
        return Ok("rustc".into());
    }
    let toolchain = installed(&library).with_context(|| {
        format!(
            "no compiler has the target: run `rustup target add {TARGET}` or `.ci/install wasm`"
        )
    })?;
    Ok(toolchain.join("bin/rustc"))
}
