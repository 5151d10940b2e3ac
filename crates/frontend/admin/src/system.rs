//! Describes the build, the machine and the limits of this process for a bug report. Other systems than Linux lack most entries.

use std::path::Path;

/// The files of the kernel that are shown in full, with their names in the report.
const FILES: [(&str, &str); 6] = [
    ("kernel", "/proc/sys/kernel/osrelease"),
    ("load", "/proc/loadavg"),
    ("cpu_pressure", "/proc/pressure/cpu"),
    ("io_pressure", "/proc/pressure/io"),
    ("memory_pressure", "/proc/pressure/memory"),
    ("clock_source", "/sys/devices/system/clocksource/clocksource0/current_clocksource"),
];

/// Single lines of the form `field: value`: the name in the report, the file, and the field.
const FIELDS: [(&str, &str, &str); 6] = [
    ("cpu", "/proc/cpuinfo", "model name"),
    ("memory", "/proc/meminfo", "MemTotal"),
    ("memory_available", "/proc/meminfo", "MemAvailable"),
    ("process_resident", "/proc/self/status", "VmRSS"),
    ("process_swapped", "/proc/self/status", "VmSwap"),
    ("process_threads", "/proc/self/status", "Threads"),
];

/// The limits of the process's control group, and how often it has reached them.
const CGROUP_FILES: [&str; 4] = ["cpu.max", "cpu.stat", "memory.max", "memory.events"];

/// Returns entries of the form `name: value`. It reads files, so it may block.
pub(crate) fn describe() -> Vec<String> {
    let mut entries = vec![
        format!("version: {}", api::VERSION),
        format!("commit: {}", api::COMMIT.unwrap_or("unknown")),
        format!("optimized: {}", !cfg!(debug_assertions)),
        format!("os: {}", std::env::consts::OS),
        format!("architecture: {}", std::env::consts::ARCH),
    ];
    let mut add = |name: &str, value: Option<String>| {
        if let Some(value) = value {
            entries.push(format!("{name}: {}", value.trim().replace('\n', "; ")));
        }
    };
    add("cores", std::thread::available_parallelism().ok().map(|cores| cores.to_string()));
    for (name, path) in FILES {
        add(name, read(path));
    }
    for (name, path, field) in FIELDS {
        add(name, value_of(path, field));
    }
    // In version 2 of control groups, the line is `0::PATH`.
    if let Some(group) = value_of("/proc/self/cgroup", "0") {
        let directory = Path::new("/sys/fs/cgroup").join(group.trim_start_matches([':', '/']));
        for file in CGROUP_FILES {
            add(&format!("cgroup_{file}"), read(directory.join(file)));
        }
    }
    entries
}

fn read(path: impl AsRef<Path>) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

fn value_of(path: &str, field: &str) -> Option<String> {
    let text = read(path)?;
    let mut pairs = text.lines().filter_map(|line| line.split_once(':'));
    pairs.find(|(name, _)| name.trim() == field).map(|(_, value)| value.to_owned())
}
