//! Measured processes, and their CPU time and memory as Linux reports them in `/proc`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use launch::server::Program;

/// Clock ticks per second in `/proc/PID/stat`. Linux fixes this value for user space.
const TICKS_HZ: f64 = 100.0;

/// Returns the server at `path`. A file with another name than `quorate` is an etcd.
pub(crate) fn server(path: &Path) -> Program {
    let is_etcd = path.file_name().is_none_or(|name| name != "quorate");
    Program::new(path, is_etcd).with(&["--log-level", "error"])
}

/// Returns a command that runs the program on one core only.
pub(crate) fn pinned(core: usize, program: &Path) -> Command {
    let mut command = Command::new("taskset");
    command.args(["-c", &core.to_string()]).arg(program);
    command
}

/// Returns the CPU time that a process has used so far, including its finished threads.
///
/// This also works for a process that [`pinned`] started: `taskset` replaces itself with the program, so the program
/// has the process id of the child.
pub(crate) fn cpu_seconds(pid: u32) -> Result<f64> {
    // Both sources are lower bounds: one is rounded down to clock ticks, and the other lacks the finished threads.
    let rounded = parse_cpu(&std::fs::read_to_string(format!("/proc/{pid}/stat"))?)?;
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))?;
    let ids = threads.filter_map(|thread| thread.ok()?.file_name().to_str()?.parse().ok());
    Ok(rounded.max(ids.filter_map(|id| thread_cpu_seconds(id).ok()).sum()))
}

/// Returns the CPU time that one thread has used so far. Clock ticks would be too coarse for a thread with a small limit.
pub(crate) fn thread_cpu_seconds(thread: u32) -> Result<f64> {
    let path = format!("/proc/{thread}/schedstat");
    let stat = std::fs::read_to_string(&path).context(path)?;
    let nanos: f64 = stat.split(' ').next().unwrap_or_default().parse()?;
    Ok(nanos / 1e9)
}

fn parse_cpu(stat: &str) -> Result<f64> {
    // The second field is the program's name in parentheses. It may contain spaces and parentheses.
    let (_, rest) = stat.rsplit_once(')').context("/proc/PID/stat has no program name")?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let ticks = |index: usize| -> Result<f64> {
        Ok(fields.get(index).context("/proc/PID/stat has too few fields")?.parse()?)
    };
    Ok((ticks(11)? + ticks(12)?) / TICKS_HZ)
}

/// Returns the resident memory of a process, including the pages of mapped files.
pub(crate) fn rss_mib(pid: u32) -> Result<f64> {
    status_mib(pid, "VmRSS:")
}

/// Returns the resident anonymous memory of a process, which excludes the pages of mapped files.
pub(crate) fn rss_anon_mib(pid: u32) -> Result<f64> {
    status_mib(pid, "RssAnon:")
}

/// Returns the bytes that a process has caused to be written to disks.
pub(crate) fn written_bytes(pid: u32) -> Result<f64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
    Ok(io
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: "))
        .context("/proc/PID/io has no write_bytes")?
        .parse()?)
}

fn status_mib(pid: u32, name: &str) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find(|line| line.starts_with(name));
    let line = line.with_context(|| format!("/proc/PID/status has no {name}"))?;
    let kib: f64 = line.split_whitespace().nth(1).context("the line has no number")?.parse()?;
    Ok(kib / 1024.0)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn reads_cpu_time_and_memory() {
        let stat = "7 (a b) c) S 1 7 7 0 -1 4194560 1 0 0 0 150 50 0 0 20 0 1 0 9 1 1";
        assert!((parse_cpu(stat).unwrap() - 2.0).abs() < 1e-9);
        assert!(parse_cpu("7 (x) S 1").is_err());
        assert!(cpu_seconds(std::process::id()).unwrap() >= 0.0);
        let (resident, anonymous) = (rss_mib(std::process::id()), rss_anon_mib(std::process::id()));
        assert!(
            0.0 < anonymous.as_ref().copied().unwrap() && anonymous.unwrap() < resident.unwrap()
        );
    }
}
