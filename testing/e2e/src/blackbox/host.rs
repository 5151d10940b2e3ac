//! Prepares the machine for a run: namespaces, tools, and helper programs in C.
//!
//! Before anything else, a run enters its own [namespaces]. So the kernel also detaches its loop devices when it ends.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::namespaces;

/// The programs that a run calls, and the Debian packages that contain them.
const TOOLS: &[(&str, &str)] = &[
    ("unshare", "util-linux"),
    ("fsfreeze", "util-linux"),
    ("nsenter", "util-linux"),
    ("setpriv", "util-linux"),
    ("mount", "mount"),
    ("umount", "mount"),
    ("ip", "iproute2"),
    ("iptables", "iptables"),
    ("mkfs.ext4", "e2fsprogs"),
    ("cc", "gcc"),
];

/// Enters new namespaces. Replaces this process with one that runs inside of them, where this function returns.
pub fn enter() -> Result<()> {
    if namespaces::is_inside() {
        return Ok(());
    }
    check_tools()?;
    let error = namespaces::this_program()?.args(std::env::args_os().skip(1)).exec();
    Err(error).context("cannot run unshare")
}

fn check_tools() -> Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let missing: Vec<String> = TOOLS
        .iter()
        .filter(|(tool, _)| {
            !std::env::split_paths(&path).any(|directory| directory.join(tool).is_file())
        })
        .map(|(tool, package)| format!("{tool} (apt-get install {package})"))
        .collect();
    ensure!(missing.is_empty(), "blackbox needs {}", missing.join(", "));
    ensure!(
        rustix::process::geteuid().is_root(),
        "blackbox creates namespaces and mounts file systems: it needs root"
    );
    Ok(())
}

/// Runs a program until it ends, and returns its output. Fails if the program fails.
pub fn call<S: AsRef<OsStr>>(program: &str, args: impl IntoIterator<Item = S>) -> Result<String> {
    let mut command = Command::new(program);
    command.args(args);
    let output = command.output().with_context(|| format!("cannot run {program}"))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        bail!("{:?}: {}: {errors}", command, output.status);
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns whether a program is linked dynamically. Only such a program loads the shim.
pub fn is_linked_dynamically(program: &Path) -> Result<bool> {
    // With this variable, the dynamic linker lists the libraries instead of running the program.
    let mut command = Command::new(program);
    let output = command.arg("--version").env("LD_TRACE_LOADED_OBJECTS", "1").output();
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    Ok(String::from_utf8_lossy(&output.stdout).contains("libc.so"))
}

/// Two compiled programs in C.
#[derive(Debug, Clone)]
pub struct Helpers {
    /// The library that `LD_PRELOAD` loads into each member; see `shim.c`.
    pub shim: PathBuf,
    /// The program `power_off MOUNT_POINT`; see `power_off.c`.
    pub power_off: PathBuf,
}

impl Helpers {
    /// Compiles both into a directory.
    pub fn build(directory: &Path) -> Result<Self> {
        let source = |name: &str, text: &str| -> Result<PathBuf> {
            let path = directory.join(name);
            std::fs::write(&path, text)?;
            Ok(path)
        };
        let shim_source = source("shim.c", include_str!("shim.c"))?;
        let power_source = source("power_off.c", include_str!("power_off.c"))?;
        let (shim, power_off) = (directory.join("shim.so"), directory.join("power_off"));
        let flags = ["-std=gnu23", "-O1", "-Wall", "-Werror"].map(OsStr::new);
        let shared = ["-shared", "-fPIC", "-o"].map(OsStr::new);
        let libraries = ["-ldl"].map(OsStr::new);
        let files = [shim.as_os_str(), shim_source.as_os_str()];
        call("cc", flags.iter().chain(&shared).chain(&files).chain(&libraries))?;
        let files = [OsStr::new("-o"), power_off.as_os_str(), power_source.as_os_str()];
        call("cc", flags.iter().chain(&files))?;
        Ok(Self { shim, power_off })
    }
}
