//! A shell that runs examples one after the other, and ends with all processes that they have started.

use std::fs;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::transcript::Example;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit of a command that compiles, and of any other. Both allow for a very slow machine.
const BUILD_TIME_MAX: Duration = Duration::from_secs(3 * 60 * 60);
const TIME_MAX: Duration = Duration::from_secs(5 * 60);

pub(super) struct Shell {
    /// The leader of a process group, which kills this group when its standard input closes. So it also does when this process is killed.
    reaper: Child,
    bash: Child,
    directory: PathBuf,
    /// The number of examples so far. Each writes the files `N.output` and `N.status`.
    count: usize,
    /// A reader has two terminals. The first command that keeps running stays in one, and each later one must end to free the other.
    has_server: bool,
}

impl Shell {
    pub(super) fn start(mut bash: Command, directory: &Path) -> Result<Self> {
        let mut reaper = Command::new("sh");
        reaper.args(["-c", "read line; kill -KILL 0"]).stdin(Stdio::piped());
        let reaper = reaper.process_group(0).spawn().context("cannot start sh")?;
        // A variable such as ETCDCTL_ENDPOINTS would send the examples to a real cluster.
        for (name, _) in std::env::vars_os() {
            if ["ETCD", "QUORATE_"].iter().any(|start| name.to_string_lossy().starts_with(start)) {
                bash.env_remove(name);
            }
        }
        bash.env("RESULTS", directory);
        bash.current_dir(directory).stdin(Stdio::piped()).process_group(reaper.id().try_into()?);
        let bash = bash.spawn().context("cannot start bash")?;
        Ok(Self { reaper, bash, directory: directory.to_owned(), count: 0, has_server: false })
    }

    fn send(&mut self, script: &str) -> Result<()> {
        Ok(writeln!(self.bash.stdin.as_mut().context("the shell has no input")?, "{script}")?)
    }

    /// Fails unless the command prints what the page shows, and then succeeds, fails or keeps running as the page says.
    pub(super) fn run(&mut self, example: &Example) -> Result<()> {
        self.count += 1;
        let number = self.count;
        let Example { command, expected } = example;
        // An example may change the working directory.
        let stem = format!("\"$RESULTS\"/{number}");
        let files = format!("</dev/null >{stem}.output 2>&1");
        let report_status = format!("echo $? >{stem}.status");
        if example.keeps_running() {
            let start = format!("{{ sh -c 'echo $PPID' >{stem}.pid; exec {command}\n}} {files}");
            self.send(&format!("{{ {start} & wait $!; {report_status}; }} 2>/dev/null &"))?;
        } else {
            self.send(&format!("{{ {command}\n}} {files}; {report_status}"))?;
        }
        let read = |kind: &str| {
            fs::read_to_string(self.directory.join(format!("{number}.{kind}"))).unwrap_or_default()
        };
        let begun = Instant::now();
        let mut deadline = begun + TIME_MAX;
        loop {
            // The output is complete if it is read after the status.
            let status = read("status");
            let output = read("output");
            let report = || format!("The page shows:\n{expected}\nThe output is:\n{output}");
            if status.ends_with('\n') {
                let has_failed = status != "0\n";
                let has_passed = has_failed == example.fails()
                    && !example.keeps_running()
                    && example.accepts(&output);
                ensure!(has_passed, "it has ended with the status {status}{}", report());
                return Ok(());
            }
            if example.keeps_running() && example.accepts(&output) {
                if self.has_server {
                    let command = format!("kill $(<{stem}.pid) && wait $!");
                    return self.run(&Example { command, expected: String::new() });
                }
                self.has_server = true;
                // The jobs of one terminal are unknown in the other.
                return self.send("disown");
            }
            if command.contains("cargo ") && !output.contains(" Running ") {
                deadline = (Instant::now() + TIME_MAX).min(begun + BUILD_TIME_MAX);
            }
            ensure!(Instant::now() < deadline, "it takes too long\n{}", report());
            ensure!(self.bash.try_wait()?.is_none(), "the shell has ended\n{}", report());
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // `wait` closes the standard input.
        let _killed = self.reaper.wait();
        let _killed = self.bash.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_output_failures_and_servers_that_end_are_errors() {
        let directory = std::env::temp_dir().join(format!("shell-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let mut shell = Shell::start(Command::new("bash"), &directory).unwrap();
        let mut passes = |command: &str, expected: &str| {
            shell.run(&Example { command: command.into(), expected: expected.into() }).is_ok()
        };
        assert!(passes("export WORD=kept", "") && passes("echo $WORD", "kept"));
        let server = "sh -c 'echo ready; exec sleep 1000' # until ctrl-c";
        assert!(passes(server, "ready") && passes(server, "ready"));
        assert!(passes("kill -0 $(<3.pid) && ! kill -0 $(<4.pid)", "..."));
        assert!(!passes("echo red", "blue"));
        assert!(!passes("echo OK; false", "OK"));
        assert!(passes("echo no; false # fails", "no") && !passes("echo no # fails", "no"));
        assert!(passes("cd /", "") && passes("echo $PWD", "/"));
        assert!(!passes("true # until ctrl-c", "ready"));
        drop(shell);
        fs::remove_dir_all(directory).unwrap();
    }
}
