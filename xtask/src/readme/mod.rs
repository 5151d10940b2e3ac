//! `cargo xtask readme`: runs the commands of the README, getting started and the tutorial as they are written, and compares their output.
//!
//! Each page runs in one shell and in an empty directory. Its `PATH` has only Rust, a C compiler, and some programs of each Unix
//! system. The servers use the ports that the pages name, so these must be free. [`transcript`] explains how to write an example.

mod shell;
mod transcript;

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::run::{builder, program, root, target_dir};
use shell::Shell;

/// The tutorial uses the binary that getting started has installed.
const PAGES: [&str; 3] = ["README.md", "docs/getting-started.md", "docs/tutorial.md"];

/// The only programs that the commands and the quick tests find. Only macOS has `xcrun`, and only Linux the last two.
const PROGRAMS: &str = "cargo rustc rustdoc cc as ld ar xcrun bash sh date env grep mkdir rm sleep touch setpriv timeout";

/// The ports of the examples, which must not write into a store that already listens there.
const PORTS: [u16; 10] = [2379, 2380, 2389, 3179, 3180, 3279, 3280, 3379, 3380, 7001];

/// How long the killed servers of one page may need to close their ports.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(30);

const INSTALL: &str = "cargo install";
const TESTS: &str = "cargo xtask test";

/// Which commands run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    All,
    /// The tests are left out, and the binary of `cargo quick` is installed instead of a release.
    Quick,
}

/// Returns the number of commands that have run.
pub(crate) fn run(extent: Extent) -> Result<usize> {
    // The directory is inside the workspace, so cargo finds the manifest and the aliases.
    let home = root().join("target/readme");
    prepare(&home)?;
    let mut count = 0;
    for page in PAGES {
        wait_for_free_ports()?;
        count += run_page(page, &home, extent).context(page)?;
    }
    println!("{count} commands work as they are written");
    Ok(count)
}

fn run_page(page: &str, home: &Path, extent: Extent) -> Result<usize> {
    let examples = transcript::parse(&fs::read_to_string(root().join(page))?)?;
    let directory = home.join(page.trim_end_matches(".md"));
    fs::create_dir_all(&directory)?;
    symlink(target_dir(), directory.join("target"))?;
    let bin = home.join("bin");
    let mut bash = builder("bash", &[]).env("PATH", &bin).env("CARGO_INSTALL_ROOT", home);
    bash = bash.env("WORKSPACE", root()).env("CARGO_TERM_COLOR", "never");
    let mut shell = Shell::start(bash.into_command(), &directory)?;
    let mut count = 0;
    for mut example in examples {
        println!("$ {}", example.command);
        let installs = example.command.starts_with(INSTALL);
        if extent == Extent::Quick && (installs || example.command.starts_with(TESTS)) {
            println!("skipped: this command runs without --quick, and at night");
            if installs {
                symlink(target_dir().join("debug/quorate"), bin.join("quorate"))?;
            }
            continue;
        }
        if installs {
            // Its path is relative to the workspace. With the commit, it reuses the crates of the night's other releases.
            let commit = program("git", &["rev-parse", "--short", "HEAD"]).output()?;
            let setup = format!("cd \"$WORKSPACE\"; export QUORATE_COMMIT={commit}");
            example.command = format!("({setup}{}\n)", example.command);
        }
        shell.run(&example).with_context(|| format!("$ {}", example.command))?;
        count += 1;
    }
    Ok(count)
}

fn wait_for_free_ports() -> Result<()> {
    let deadline = Instant::now() + CLOSE_TIME_MAX;
    for port in PORTS {
        while TcpStream::connect(("127.0.0.1", port)).is_ok() {
            ensure!(
                Instant::now() < deadline,
                "the examples need port {port}: stop the program that listens there"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    Ok(())
}

/// Empties the directory that all pages share, and fills its `bin`.
fn prepare(home: &Path) -> Result<()> {
    if home.exists() {
        fs::remove_dir_all(home)?;
    }
    let bin = home.join("bin");
    fs::create_dir_all(&bin)?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    for name in PROGRAMS.split(' ') {
        let mut places = std::env::split_paths(&path).map(|directory| directory.join(name));
        if let Some(found) = places.find(|file| file.is_file()) {
            symlink(found, bin.join(name))?;
        }
    }
    Ok(())
}
