//! Checks what the builds of a new user share, and what they leave out (`docs/design/tools.md#builds`).

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::run::cargo;
use crate::suite;

const WITHOUT_TESTS: &str = "--edges=normal,build";

/// The features that no release may have.
const FOR_TESTS: [&str; 3] = ["broken", "fuzzing", "next-version"];

/// All other crates of the store depend on one of these.
const STORE: [&str; 3] = ["quorate-mvcc ", "quorate-net ", "quorate-proto "];

pub(crate) fn check() -> Result<()> {
    let quick = packages(&["--package=quorate", "--features=quick", WITHOUT_TESTS])?;
    for (command, selection) in [("cargo test", &[][..]), ("cargo xtask test", suite::QUICK)] {
        let tests = packages(selection)?;
        let again: Vec<_> = quick.difference(&tests).collect();
        ensure!(
            again.is_empty(),
            "`{command}` needs more features than `cargo quick` in these packages, and would compile them again. Add the \
             features to testing/features/Cargo.toml: {again:#?}"
        );
    }
    for package in packages(&[WITHOUT_TESTS])? {
        let is_for_tests = package.split([' ', ',']).any(|word| FOR_TESTS.contains(&word));
        ensure!(!is_for_tests, "a release would contain code for tests: {package}");
    }
    for package in packages(&["--package=quorate-lab", WITHOUT_TESTS])? {
        let is_of_store = STORE.iter().any(|name| package.starts_with(name));
        ensure!(!is_of_store, "the lab would compile a part of the store: {package}");
    }
    println!("the tests reuse all {} packages of `cargo quick`", quick.len());
    Ok(())
}

/// The packages that cargo compiles for a selection, each with its features.
fn packages(selection: &[&str]) -> Result<BTreeSet<String>> {
    let tree = ["tree", "--locked", "--color=never", "--prefix=none", "--format={p} {f}"];
    let output = cargo(&[&tree, selection].concat()).output()?;
    Ok(output.lines().map(|line| line.trim_end_matches("(*)").trim().to_owned()).collect())
}
