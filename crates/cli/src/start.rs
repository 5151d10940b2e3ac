//! `start`: runs a member of a cluster.
//!
//! [`Flags`] contains the settings from the command line, the environment or a file, as text. [`StartConfig`] is the
//! checked configuration. All checks are complete before [`run`] opens a file or a port.

mod advertise;
mod auth;
mod compactor;
pub(crate) mod config;
mod corrupt_check;
mod discovery;
pub(crate) mod etcd;
mod feature_gates;
pub(crate) mod file;
pub(crate) mod flags;
mod ignored;
mod log;
mod member;
mod node;
pub(crate) mod settings;
mod signals;
mod systemd;
pub(crate) mod tls;

pub(crate) use config::StartConfig;
pub(crate) use flags::Flags;
pub(crate) use member::{full_node_config, node_config};
pub(crate) use settings::Settings;

use crate::exit::{Exit, Result};

/// The environment variable with which `demo` passes its process id to the members. They must end with this process.
pub(crate) const PARENT_VARIABLE: &str = "QUORATE_PARENT";

/// Runs a member until SIGTERM or SIGINT.
///
/// # Errors
/// If the member cannot start, or fails later.
pub(crate) fn run(config: &StartConfig) -> Result<()> {
    end_with_parent()?;
    member::run(config)
}

/// If the variable contains the id of a parent process, asks the system to send SIGTERM to this member when the parent
/// ends.
fn end_with_parent() -> Result<()> {
    let Some(parent) = std::env::var_os(PARENT_VARIABLE) else {
        return Ok(());
    };
    let signal = Some(rustix::process::Signal::TERM);
    rustix::process::set_parent_process_death_signal(signal).map_err(Exit::failed)?;
    // The parent may have ended before this call.
    let now = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().get().to_string());
    if now.as_deref() == parent.to_str() {
        return Ok(());
    }
    Err(Exit::failed("the process that started this member has ended"))
}
