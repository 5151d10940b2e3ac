//! Running commands and timing steps.

use std::ffi::OsString;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// The workspace's root: the nearest directory with a lock file above the running package.
///
/// Cargo passes the package's directory when it runs a program. The directory at build time may have been another clone that
/// shares the build directory.
pub fn root() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from);
    let package = package.unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    let root = package.ancestors().find(|directory| directory.join("Cargo.lock").exists());
    root.map_or_else(|| PathBuf::from("."), Path::to_path_buf)
}

/// The user's cache directory for this project: `$XDG_CACHE_HOME/quorate` or `~/.cache/quorate`.
pub(crate) fn cache() -> PathBuf {
    let base = std::env::var_os("XDG_CACHE_HOME")
        .filter(|v| !v.is_empty())
        .map(PathBuf::from)
        .or_else(|| {
            std::env::var_os("HOME")
                .filter(|v| !v.is_empty())
                .map(|home| PathBuf::from(home).join(".cache"))
        });
    base.unwrap_or_else(|| root().join("target/cache")).join("quorate")
}

/// Cargo's build directory: `CARGO_TARGET_DIR`, or `target` in the workspace.
pub fn target_dir() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR")
        .filter(|v| !v.is_empty())
        .map_or_else(|| root().join("target"), |directory| root().join(directory))
}

/// The directory that `.ci/install` has created and that contains this file.
pub fn installed(file: &str) -> Option<PathBuf> {
    let entries = std::fs::read_dir(cache()).ok()?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    paths.filter(|path| path.join(file).exists()).max()
}

/// A program that `.ci/install PART` has installed.
pub(crate) fn tool(name: &str, part: &str) -> Result<String> {
    let file = format!("bin/{name}");
    let found =
        installed(&file).with_context(|| format!("{name} is missing: run `.ci/install {part}`"))?;
    Ok(found.join(file).to_string_lossy().into_owned())
}

/// Fails unless the compiler has the standard library of this target.
pub(crate) fn require_target(target: &str) -> Result<()> {
    let libraries = program("rustc", &["--print=target-libdir", "--target", target]).output()?;
    ensure!(
        Path::new(libraries.trim()).exists(),
        "the compiler lacks a target: run `rustup target add {target}`"
    );
    Ok(())
}

/// Creates an empty directory, and deletes the old one if it exists.
pub(crate) fn recreate_dir(path: &Path) -> Result<()> {
    if path.exists() {
        std::fs::remove_dir_all(path).with_context(|| path.display().to_string())?;
    }
    std::fs::create_dir_all(path).with_context(|| path.display().to_string())
}

/// Writes a file, and creates its directory.
pub(crate) fn write(path: &Path, contents: impl AsRef<[u8]>) -> Result<()> {
    let written = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    written
        .and_then(|()| std::fs::write(path, contents))
        .with_context(|| path.display().to_string())
}

/// Reads a text file. A relative path begins at the workspace's root.
pub(crate) fn read(path: impl AsRef<Path>) -> Result<String> {
    std::fs::read_to_string(root().join(&path)).with_context(|| path.as_ref().display().to_string())
}

/// The number of processors that this process may use.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// A command that runs in the workspace's root and shows what it is.
pub struct Task {
    command: Command,
}

/// Cargo, the one that started this task, building in [`target_dir`].
pub(crate) fn cargo(args: &[&str]) -> Task {
    builder(std::env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo")), args)
}

/// A program that is cargo or starts it, building in [`target_dir`].
pub(crate) fn builder(program: impl AsRef<std::ffi::OsStr>, args: &[&str]) -> Task {
    let mut command = Command::new(program);
    command.args(args).current_dir(root()).env("CARGO_TARGET_DIR", target_dir());
    // Cargo describes this package in variables. Build scripts of other crates read variables with the same names: if
    // they changed, cargo would compile these crates again whenever a developer alternates between cargo and xtask.
    let of_package =
        |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(of_package)) {
        command.env_remove(name);
    }
    Task { command }
}

/// Any other program.
pub fn program(name: &str, args: &[&str]) -> Task {
    let mut command = Command::new(name);
    command.args(args).current_dir(root());
    Task { command }
}

impl Task {
    /// Sets an environment variable.
    pub(crate) fn env(mut self, key: &str, value: impl AsRef<std::ffi::OsStr>) -> Self {
        self.command.env(key, value);
        self
    }

    /// The command, for a caller that starts it in its own way.
    pub(crate) fn into_command(self) -> Command {
        self.command
    }

    /// Adds arguments.
    pub(crate) fn args(mut self, args: &[String]) -> Self {
        self.command.args(args);
        self
    }

    /// Adds one argument, such as a path.
    pub(crate) fn arg(mut self, arg: impl AsRef<std::ffi::OsStr>) -> Self {
        self.command.arg(arg);
        self
    }

    /// Runs it with this process's output; an exit code other than 0 is an error.
    pub(crate) fn run(self) -> Result<()> {
        println!("$ {}", self.line());
        self.run_quietly()
    }

    /// Like [`Task::run`], but does not print the command. So the standard output is that of the program alone.
    pub(crate) fn run_quietly(mut self) -> Result<()> {
        let status =
            self.command.status().with_context(|| format!("cannot start: {}", self.line()))?;
        ensure!(status.success(), "{status}: {}", self.line());
        Ok(())
    }

    /// Ends it with all its processes after `time_max`, or when the calling thread ends for any reason. This needs Linux.
    pub(crate) fn supervised(self, time_max: Duration) -> Self {
        // `timeout` puts the command into a new process group, and passes signals on to this group.
        let seconds = time_max.as_secs().to_string();
        self.under(&["setpriv", "--pdeathsig", "TERM", "timeout", "--kill-after=60", &seconds])
    }

    /// Starts it with the lowest priority, so that it gets only the CPU time that no other process wants. Its output is lost.
    pub(crate) fn start_when_idle(self) -> Result<Child> {
        let mut task = self.under(&["nice", "-n", "19"]);
        println!("$ {} &", task.line());
        task.command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        task.command.spawn().with_context(|| format!("cannot start: {}", task.line()))
    }

    /// The same task as an argument of another command.
    fn under(self, wrapper: &[&str]) -> Self {
        let Self { mut command } = program(wrapper[0], &wrapper[1..]);
        command.arg(self.command.get_program()).args(self.command.get_args());
        for (name, value) in self.command.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        Self { command }
    }

    /// Runs it with `input` as its standard input and returns what it printed.
    pub(crate) fn output_of(mut self, input: &str) -> Result<String> {
        let mut child = self
            .command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start: {}", self.line()))?;
        child.stdin.take().context("no standard input")?.write_all(input.as_bytes())?;
        let output = child.wait_with_output()?;
        ensure!(output.status.success(), "{}: {}", output.status, self.line());
        String::from_utf8(output.stdout).with_context(|| format!("not UTF-8: {}", self.line()))
    }

    /// Runs it and returns what it printed. An exit code other than 0 is an error.
    pub fn output(mut self) -> Result<String> {
        let output = self
            .command
            .stderr(Stdio::inherit())
            .output()
            .with_context(|| format!("cannot start: {}", self.line()))?;
        ensure!(output.status.success(), "{}: {}", output.status, self.line());
        String::from_utf8(output.stdout).with_context(|| format!("not UTF-8: {}", self.line()))
    }

    fn line(&self) -> String {
        let name = Path::new(self.command.get_program()).file_name().unwrap_or_default();
        let args = self.command.get_args().map(|arg| arg.to_string_lossy().into_owned());
        std::iter::once(name.to_string_lossy().into_owned())
            .chain(args)
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// The CPU time of all finished child processes and their children, where the system reports it.
pub fn cpu_time_of_children() -> Option<Duration> {
    // Fields 16 and 17 are user and system time in ticks of 10 ms. The second field may contain spaces.
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let fields = stat.rsplit(')').next()?.split_whitespace();
    let ticks: Vec<u64> = fields.skip(13).take(2).map_while(|field| field.parse().ok()).collect();
    (ticks.len() == 2).then(|| Duration::from_millis(10 * ticks.iter().sum::<u64>()))
}

/// Named steps with their durations.
pub(crate) struct Steps {
    begun: Instant,
    done: Vec<(&'static str, Duration, Option<Duration>)>,
}

impl Steps {
    pub(crate) fn new() -> Self {
        Self { begun: Instant::now(), done: Vec::new() }
    }

    /// Runs one step. An error names the step.
    pub(crate) fn run<T>(
        &mut self,
        name: &'static str,
        step: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        println!("\n== {name} ==");
        let (begun, cpu) = (Instant::now(), cpu_time_of_children());
        let result = step().with_context(|| format!("step `{name}` failed"))?;
        let cpu =
            cpu_time_of_children().zip(cpu).map(|(after, before)| after.saturating_sub(before));
        self.done.push((name, begun.elapsed(), cpu));
        Ok(result)
    }

    /// Prints a table of the steps. CPU time is what a slower or busier machine has in common with this one.
    pub(crate) fn summary(&self) {
        println!("\n{:<40} {:>8} {:>8}", "step", "seconds", "CPU s");
        let total = self.done.iter().filter_map(|(_, _, cpu)| *cpu).sum();
        let rows = self.done.iter().copied().chain([("total", self.begun.elapsed(), Some(total))]);
        for (name, took, cpu) in rows {
            let cpu = cpu.map_or_else(|| "-".to_owned(), |cpu| cpu.as_secs().to_string());
            println!("{name:<40} {:>8} {cpu:>8}", took.as_secs());
        }
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn a_supervised_task_keeps_its_variables_and_ends_with_its_children() {
        let echo = program("sh", &["-c", "echo $WORD"]).env("WORD", "kept");
        assert_eq!(echo.supervised(Duration::from_secs(600)).output().unwrap(), "kept\n");
        // The output only ends when the child in the background has ended, too.
        let hangs = program("sh", &["-c", "sleep 100000 & wait"]);
        assert!(hangs.supervised(Duration::from_secs(1)).output().is_err());
    }
}
