//! `cargo xtask macos`: checks on Linux that all crates and their tests compile for macOS.
//!
//! Zig compiles most C code of the dependencies, because it has the headers of macOS. Nothing is linked or run: that needs
//! Apple's frameworks and a Mac.

use std::os::unix::fs::PermissionsExt as _;

use anyhow::Result;

use crate::run::{cargo, program, require_target, target_dir, tool};
use crate::suite;

const TARGET: &str = "aarch64-apple-darwin";

/// Build scripts pass Clang's name of the target, which Zig does not know.
const C_COMPILER: &str = r#"#!/bin/sh
for word; do
    shift
    case $word in --target=*) ;; *) set -- "$@" "$word" ;; esac
done
exec "$ZIG" cc -target aarch64-macos "$@"
"#;

/// Returns the name and version of the compiler.
pub(crate) fn check() -> Result<String> {
    require_target(TARGET)?;
    let zig = tool("zig", "macos")?;

    let directory = target_dir().join("macos");
    let c_compiler = directory.join("zig-cc");
    std::fs::create_dir_all(&directory)?;
    std::fs::write(&c_compiler, C_COMPILER)?;
    std::fs::set_permissions(&c_compiler, std::fs::Permissions::from_mode(0o755))?;
    let check = ["check", "--locked", "--all-targets", "--keep-going", "--target", TARGET];
    // Zig lacks a header that mimalloc needs, so this replaces its build script.
    let without_mimalloc = format!("--config=target.{TARGET}.mimalloc.rustc-link-lib=[]");
    cargo(&[&check, suite::QUICK, &[&without_mimalloc]].concat())
        .env("RUSTFLAGS", "--deny warnings")
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_TARGET_DIR", directory)
        .env("ZIG", zig)
        .env(&format!("CC_{TARGET}"), c_compiler)
        .run()?;
    let version = program("rustc", &["--version"]).output()?;
    Ok(version.split(" (").next().unwrap_or_default().to_owned())
}
