//! Limits the CPU time of a process or a thread with a control group. That needs root.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

const TOP: &str = "/sys/fs/cgroup";
const PERIOD_US: u64 = 100_000;

/// A control group with one member. Drop it after that has ended, because only empty groups can be removed.
pub(crate) struct CpuLimit(PathBuf);

fn has_version_2() -> bool {
    Path::new(TOP).join("cgroup.controllers").exists()
}

impl CpuLimit {
    /// Limits all threads of a process together.
    pub(crate) fn of_process(pid: u32, millicores: u64) -> Result<Self> {
        Self::new("cgroup.procs", pid, millicores)
    }

    /// Limits one thread.
    pub(crate) fn of_thread(thread: u32, millicores: u64) -> Result<Self> {
        ensure!(!has_version_2(), "the limit for a thread needs control groups of version 1");
        Self::new("tasks", thread, millicores)
    }

    fn new(members_file: &str, id: u32, millicores: u64) -> Result<Self> {
        let quota_us = PERIOD_US * millicores / 1000;
        let parent = if has_version_2() { PathBuf::from(TOP) } else { Path::new(TOP).join("cpu") };
        let group = Self(parent.join(format!("quorate-{id}")));
        std::fs::create_dir_all(&group.0).context("a control group needs root")?;
        if has_version_2() {
            group.write("cpu.max", &format!("{quota_us} {PERIOD_US}"))?;
        } else {
            group.write("cpu.cfs_period_us", &PERIOD_US.to_string())?;
            group.write("cpu.cfs_quota_us", &quota_us.to_string())?;
        }
        group.write(members_file, &id.to_string())?;
        Ok(group)
    }

    fn write(&self, file: &str, value: &str) -> Result<()> {
        std::fs::write(self.0.join(file), value).with_context(|| file.to_owned())
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        let _may_not_exist = std::fs::remove_dir(&self.0);
    }
}
