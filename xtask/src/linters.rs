//! The linters for other languages than Rust: ESLint, TypeScript's check of JSDoc types, ShellCheck and `go vet`.
//!
//! They check all files but those in [`EXEMPT`]. Each must first refuse a faulty sample, so that a linter which sees no file, or has lost
//! its settings, cannot pass.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};

use crate::e2e;
use crate::run::{installed, program, read, recreate_dir, root, target_dir, tool, write};

const EXEMPT: &str = "xtask/lint/exempt.txt";

/// The version of etcd's client in `.ci/install`.
const ETCD_CLIENT: &str = "go.etcd.io/etcd/client/v3@v3.7.3";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Linter {
    Eslint,
    Types,
    Shell,
    Go,
}

impl Linter {
    const ALL: [Self; 4] = [Self::Eslint, Self::Types, Self::Shell, Self::Go];

    /// Whether it checks the file with this path and text. Tests and tools need no types.
    fn checks(self, path: &str, text: &str) -> bool {
        let extension = path.rsplit_once('.').map_or("", |(_, extension)| extension);
        let is_script = matches!(extension, "js" | "mjs") && !path.contains("/vendor/");
        let is_source = !(path.contains("/tests/")
            || path.starts_with("testing/")
            || path.starts_with("xtask/"));
        let first_line = text.lines().next().unwrap_or_default();
        match self {
            Self::Eslint => is_script,
            Self::Types => is_script && is_source,
            Self::Shell => {
                extension == "sh" || first_line.starts_with("#!") && first_line.ends_with("sh")
            }
            Self::Go => extension == "go",
        }
    }

    /// The name and the text of a file that it must refuse, and a word of its finding.
    fn sample(self) -> [&'static str; 3] {
        match self {
            Self::Eslint => ["sample.js", "export const one = missing;\n", "no-undef"],
            Self::Types => ["sample.js", "export const same = (untyped) => untyped;\n", "TS7006"],
            Self::Shell => ["sample.sh", "#!/bin/sh\nrm $1\n", "SC2086"],
            Self::Go => [
                "sample.go",
                "package main\n\nimport \"fmt\"\n\nfunc main() { fmt.Printf(\"%d\") }\n",
                "reads arg #1",
            ],
        }
    }

    /// What it finds in these files below `base`. Empty if they pass.
    fn findings(self, base: &Path, files: &[&str]) -> Result<String> {
        let packages =
            || installed("eslint.config.mjs").context("ESLint is missing: run `.ci/install`");
        match self {
            Self::Eslint => {
                let packages = packages()?;
                let eslint = packages.join("node_modules/.bin/eslint");
                let config = format!("--config={}", packages.join("eslint.config.mjs").display());
                failure(
                    &eslint.to_string_lossy(),
                    &[&[&*config, "--max-warnings=0"], files].concat(),
                    base,
                )
            }
            Self::Types => {
                let tsc = packages()?.join("node_modules/.bin/tsc");
                let options = "--allowJs --checkJs --noEmit --strict --target esnext --module preserve --pretty false";
                let arguments: Vec<&str> =
                    options.split(' ').chain(files.iter().copied()).collect();
                let found = failure(&tsc.to_string_lossy(), &arguments, base)?;
                // It also checks the exempt files that these import.
                let is_imported = |line: &str| {
                    line.starts_with(' ')
                        || line.split_once('(').is_some_and(|(file, _)| {
                            base.join(file).is_file() && !files.contains(&file)
                        })
                };
                Ok(found.split_inclusive('\n').filter(|line| !is_imported(line)).collect())
            }
            Self::Shell => failure(&tool("shellcheck", "change")?, files, base),
            Self::Go => {
                let directories = files.iter().filter_map(|file| Path::new(file).parent());
                BTreeSet::from_iter(directories).iter().map(|one| vet(&base.join(one))).collect()
            }
        }
    }
}

/// Runs a program in a directory. Returns its output if it fails, and otherwise nothing.
fn failure(name: &str, arguments: &[&str], directory: &Path) -> Result<String> {
    let mut command = program(name, arguments).into_command();
    command.current_dir(directory).envs(e2e::tools()?);
    let output =
        command.output().with_context(|| format!("{name} is missing: run `.ci/install`"))?;
    if output.status.success() {
        return Ok(String::new());
    }
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(!printed.is_empty(), "{name}: {}", output.status);
    Ok(printed)
}

/// Vets the Go files of a directory. They belong to no module, so they are copied into a new one.
fn vet(directory: &Path) -> Result<String> {
    let module = target_dir().join("lint/module");
    recreate_dir(&module)?;
    let mut uses_etcd = false;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "go") {
            let text = read(entry.path())?;
            uses_etcd |= text.contains("go.etcd.io/etcd");
            write(&module.join(entry.file_name()), text)?;
        }
    }
    let client = if uses_etcd { format!("go get {ETCD_CLIENT}") } else { "true".to_owned() };
    let script = format!("go mod init quorate.invalid/lint && {client} && go mod tidy && go vet");
    failure(
        "env",
        &["CGO_ENABLED=0", "GOTOOLCHAIN=local", "GOWORK=off", "sh", "-c", &script],
        &module,
    )
}

pub(crate) fn check() -> Result<()> {
    let exempt = read(EXEMPT)?;
    let exempt: BTreeSet<&str> = exempt.lines().filter(|line| !line.starts_with('#')).collect();
    if let Some(gone) = exempt.iter().find(|file| !root().join(file).exists()) {
        bail!("{gone} does not exist: remove it from {EXEMPT}");
    }
    let listing =
        program("git", &["ls-files", "--cached", "--others", "--exclude-standard"]).output()?;
    // Pictures and archives are no text.
    let texts = listing.lines().filter_map(|file| Some((file, read(file).ok()?)));
    let texts: Vec<(&str, String)> = texts.filter(|(file, _)| !exempt.contains(file)).collect();
    let samples = target_dir().join("lint/samples");
    for linter in Linter::ALL {
        let [name, text, finding] = linter.sample();
        recreate_dir(&samples)?;
        write(&samples.join(name), text)?;
        let found = linter.findings(&samples, &[name])?;
        ensure!(
            found.contains(finding),
            "{linter:?} does not find {finding} in its sample:\n{found}"
        );

        let checked = texts.iter().filter(|(file, text)| linter.checks(file, text));
        let files: Vec<&str> = checked.map(|(file, _)| *file).collect();
        if !files.is_empty() {
            let found = linter.findings(&root(), &files)?;
            ensure!(found.is_empty(), "{found}");
        }
        println!("{linter:?}: {} files", files.len());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_are_linted_and_sources_also_need_types() {
        let of = |path, text| {
            Vec::from_iter(Linter::ALL.into_iter().filter(|one| one.checks(path, text)))
        };
        assert_eq!(of("lab/page/page/new.js", ""), [Linter::Eslint, Linter::Types]);
        assert_eq!(of("lab/page-tests/tests/new.js", ""), [Linter::Eslint]);
        assert_eq!(of(".ci/new", "#!/usr/bin/env bash\n"), [Linter::Shell]);
        assert_eq!(of("testing/e2e/clients/new.go", ""), [Linter::Go]);
        assert_eq!(of("README.md", "# bash\n"), []);
    }
}
