//! Resource usage of this process, as Linux reports it. All values are 0 on other systems.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The resource usage of the process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub(crate) cpu_s: f64,
    pub(crate) resident_bytes: u64,
    pub(crate) open_fds: u64,
    /// The limit for open files.
    pub max_fds: u64,
}

/// The current time, in seconds since 1970. The server calls this when it starts.
pub(crate) fn started_s() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO).as_secs_f64()
}

/// Reads the current usage.
pub fn usage() -> Usage {
    let (cpu_s, resident_bytes) = cpu_and_memory().unwrap_or_default();
    let open_fds = std::fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64);
    let max_fds = std::fs::read_to_string("/proc/self/limits")
        .ok()
        .and_then(|limits| {
            let line = limits.lines().find(|line| line.starts_with("Max open files"))?;
            line.split_ascii_whitespace().nth(3)?.parse().ok()
        })
        .unwrap_or(0);
    Usage { cpu_s, resident_bytes, open_fds, max_fds }
}

/// Reads CPU time and resident memory from `/proc`. Linux reports them in hundredths of a second and in KiB on all
/// machines.
fn cpu_and_memory() -> Option<(f64, u64)> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The second field is the name of the program in parentheses, which may itself contain spaces and parentheses.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_ascii_whitespace().collect();
    let ticks: u32 = fields.get(11)?.parse::<u32>().ok()? + fields.get(12)?.parse::<u32>().ok()?;
    Some((f64::from(ticks) / 100.0, status_bytes("VmRSS:")?))
}

/// The resident memory that the process has allocated, without the pages of files.
pub fn allocated_bytes() -> u64 {
    status_bytes("RssAnon:").unwrap_or(0)
}

fn status_bytes(name: &str) -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find(|line| line.starts_with(name))?;
    Some(line.split_ascii_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn usage_of_this_process_is_plausible() {
        let usage = usage();
        assert!(usage.resident_bytes > 100_000);
        assert!(usage.open_fds >= 3 && usage.max_fds >= usage.open_fds);
        assert!(usage.cpu_s >= 0.0);
        assert!(started_s() > 1_700_000_000.0);
    }
}
