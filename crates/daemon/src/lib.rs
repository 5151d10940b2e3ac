//! Assembles and runs a node: its settings, its log, its core, and the server for clients.
//!
//! [`Flags`] contains the settings from the command line, the environment or a file, as text. [`StartConfig`] is the
//! checked configuration. All checks are complete before [`run`] opens a file or a port.

mod advertise;
pub mod as_etcd;
mod auth;
mod config;
mod console;
mod corrupt_check;
mod dialer;
mod discovery;
mod error;
mod feature_gates;
mod file;
mod files;
mod flags;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod ignored;
mod log;
mod run;
mod settings;
mod signals;
mod systemd;
mod tls;
mod unattended;

pub use config::{Defaults, StartConfig};
pub use error::{DaemonError, Result};
pub use files::create_secret;
pub use flags::{Flags, go_bool};
pub use run::{full_node_config, node_config};
pub use settings::{Settings, ignore_variables, is_empty_variable};

/// The environment variable with which `demo` passes its process id to the nodes. They must end with this process.
pub const PARENT_VARIABLE: &str = "QUORATE_PARENT";

/// Runs a node until SIGTERM or SIGINT.
///
/// # Errors
/// If the node cannot start, or fails later.
pub fn run(config: &StartConfig) -> Result<()> {
    end_with_parent()?;
    run::run(config)
}

/// If the variable contains the id of a parent process, asks the system to send SIGTERM to this node when the parent
/// ends.
fn end_with_parent() -> Result<()> {
    let Some(parent) = std::env::var_os(PARENT_VARIABLE) else {
        return Ok(());
    };
    let signal = Some(rustix::process::Signal::TERM);
    rustix::process::set_parent_process_death_signal(signal).map_err(DaemonError::failed)?;
    // The parent may have ended before this call.
    let now = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().get().to_string());
    if now.as_deref() == parent.to_str() {
        return Ok(());
    }
    Err(DaemonError::failed("the process that started this member has ended"))
}
