//! One program for one architecture, with the files that belong to it.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use super::notices::Notices;
use super::{VERSION, archive};
use crate::run::{Task, cargo, program, read, recreate_dir, require_target, target_dir, write};

/// The names of the packages, and of their binaries.
pub(crate) const STORE: &str = "quorate";
pub(crate) const LAB: &str = "quorate-lab";

/// By default, the crate `getrandom` looks for glibc's function with `dlsym`, which finds nothing in a static binary. It then opens
/// `/dev/urandom` at its first use, so a new password or a retry of a backup would need that device and a free descriptor.
const RANDOM_FROM_KERNEL: &str = r#"--cfg getrandom_backend="linux_getrandom""#;

/// An architecture, and the tools with which a machine with x86-64 builds and runs its binaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Architecture {
    /// Its name in Debian and in container images.
    pub(super) name: &'static str,
    pub(super) target: &'static str,
    /// The prefix of gcc and binutils, and the emulator, unless it is the machine's own architecture.
    cross: Option<(&'static str, &'static str)>,
    pub(super) step_of_store: &'static str,
    pub(super) step_of_lab: &'static str,
}

pub(crate) const AMD64: Architecture = Architecture {
    name: "amd64",
    target: "x86_64-unknown-linux-gnu",
    cross: None,
    step_of_store: "the store for amd64",
    step_of_lab: "the lab for amd64",
};

pub(crate) const ARM64: Architecture = Architecture {
    name: "arm64",
    target: "aarch64-unknown-linux-gnu",
    cross: Some(("aarch64-linux-gnu-", "qemu-aarch64-static")),
    step_of_store: "the store for arm64",
    step_of_lab: "the lab for arm64",
};

impl Architecture {
    fn tool(self, name: &str) -> String {
        format!("{}{name}", self.cross.map_or("", |(prefix, _)| prefix))
    }
}

/// A directory with a static binary, its completions, its manual pages, and the licenses.
pub(crate) struct Bundle {
    name: &'static str,
    architecture: Architecture,
    notices: Notices,
}

impl Bundle {
    /// The command that compiles the binary.
    pub(crate) fn compilation(name: &str, architecture: Architecture) -> Task {
        let mut build =
            cargo(&["rustc", "--locked", "--release", "--package", name, "--bin", name])
                .env("QUORATE_COMMIT", crate::e2e::commit())
                .env("RUSTFLAGS", RANDOM_FROM_KERNEL);
        if architecture.cross.is_some() {
            let target = architecture.target.to_uppercase().replace('-', "_");
            build = build
                .arg(format!("--target={}", architecture.target))
                .env(&format!("CARGO_TARGET_{target}_LINKER"), architecture.tool("gcc"));
        }
        // Only the last step gets this flag, because procedural macros cannot be static.
        let build = build.arg("--").arg("-Ctarget-feature=+crt-static");
        match architecture.cross {
            // The cross compiler has its own C library, which gets no security updates. This is the one of Debian's other architecture.
            Some((prefix, _)) => {
                build.arg(format!("-Lnative=/usr/lib/{}", prefix.trim_end_matches('-')))
            }
            None => build,
        }
    }

    /// Compiles the binary, and returns its path.
    pub(super) fn compile(name: &str, architecture: Architecture) -> Result<PathBuf> {
        let is_possible = cfg!(all(target_os = "linux", target_arch = "x86_64"));
        ensure!(is_possible, "a release is built on Linux on x86-64");
        require_target(architecture.target)?;
        Self::compilation(name, architecture).run()?;
        let target = if architecture.cross.is_some() { architecture.target } else { "" };
        Ok(target_dir().join(target).join("release").join(name))
    }

    /// # Errors
    /// Also if the binary needs a shared library, or does not start.
    pub(crate) fn build(name: &'static str, architecture: Architecture) -> Result<Self> {
        let compiled = Self::compile(name, architecture)?;
        let bundle = Self { name, architecture, notices: Notices::of_binary(name, architecture)? };
        let directory = bundle.directory();
        recreate_dir(&directory.join("completions"))?;
        recreate_dir(&directory.join("man"))?;
        // Another job of the qualification may start this binary at any time, so it must never be missing or incomplete.
        let stripped = target_dir().join(format!("{}.{}", bundle.title(), std::process::id()));
        // The symbols remain, for backtraces and profiles.
        let strip = program(&architecture.tool("strip"), &["--strip-debug", "-o"]);
        strip.arg(&stripped).arg(compiled).run_quietly()?;
        std::fs::rename(&stripped, bundle.binary())?;
        let headers = program("readelf", &["--program-headers"]).arg(bundle.binary()).output()?;
        ensure!(
            !headers.contains("INTERP"),
            "{} is not statically linked",
            bundle.binary().display()
        );
        let version = bundle.command().arg("--version").output()?;
        ensure!(version.starts_with(&format!("{name} {VERSION}")), "the binary says: {version}");
        print!("{version}");
        let scripts = [
            ("bash", format!("{name}.bash")),
            ("fish", format!("{name}.fish")),
            ("zsh", format!("_{name}")),
        ];
        for (shell, file) in scripts {
            let script = bundle.command().arg("completion").arg(shell).output()?;
            write(&directory.join("completions").join(file), script)?;
        }
        bundle.command().arg("manual").arg(directory.join("man/man1")).output()?;
        write(&directory.join("LICENSE"), read("LICENSE")?)?;
        write(&directory.join("THIRD-PARTY-LICENSES"), bundle.notices.licenses()?)?;
        Ok(bundle)
    }

    fn title(&self) -> String {
        format!("{}-{VERSION}-linux-{}", self.name, self.architecture.name)
    }

    pub(super) fn directory(&self) -> PathBuf {
        target_dir().join("bundles").join(self.title())
    }

    pub(crate) fn binary(&self) -> PathBuf {
        self.directory().join(self.name)
    }

    /// The command that runs the binary on this machine.
    fn command(&self) -> Task {
        match self.architecture.cross {
            Some((_, emulator)) => program(emulator, &[]).arg(self.binary()),
            None => program(&self.binary().to_string_lossy(), &[]),
        }
    }

    /// Writes the archive and the SBOM into a directory.
    pub(super) fn publish(&self, into: &Path) -> Result<()> {
        archive(&self.directory(), &self.title(), into)?;
        self.notices.write_sbom(&into.join(format!("{}.cdx.json", self.title())))
    }
}
