//! Assembles and runs a node: its settings, its log, its core, and the server for clients.
//!
//! [`Flags`] contains the settings from the command line, the environment or a file, as text. [`StartConfig`] is the
//! checked configuration. All checks are complete before [`run`] opens a file or a port.

mod advertise;
mod advice;
pub mod as_etcd;
mod auth;
mod beside;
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
mod list;
mod log;
mod restore_wait;
mod run;
mod settings;
mod signals;
mod spelling;
mod systemd;
mod tls;
mod traces;
mod unattended;
pub mod units;
mod variables;

use rustix::process::{Signal, getpid, kill_process};

pub use config::tuning::{LimitName, limit_names};
pub use config::{Defaults, StartConfig};
pub use error::{DaemonError, Result};
pub use files::create_secret;
pub use flags::{Flags, go_bool};
pub use run::{full_node_config, node_config};
pub use settings::Settings;
pub use variables::{Variables, own_variable, select_variables};

/// The warning after the start of a new timeline. That changes the key for simple tokens, but not a JWT key, whose files belong to the
/// operator.
pub const SHARED_JWT_KEY_WARNING: &str = "if the nodes use --auth-token jwt, and the original still runs, give the copy another key. Otherwise each accepts the tokens of the other";

/// If this environment variable is set, a node stops at the end of its standard input. `demo` gives each node a pipe, which the system
/// closes even if the demo is killed.
pub const STOP_WITH_STDIN_VARIABLE: &str = "QUORATE_STOP_WITH_STDIN";

/// The warning that this build is not optimized, or `None` in a release build.
pub const QUICK_BUILD_WARNING: Option<&str> = if cfg!(debug_assertions) {
    Some(
        "this build is not optimized, so it is not for measurements or production. To get one that is, run \
         `cargo install --locked --path crates/app/cli`",
    )
} else {
    None
};

/// Runs a node until SIGTERM or SIGINT.
///
/// # Errors
/// If the node cannot start, or fails later.
pub fn run(config: &StartConfig) -> Result<()> {
    if std::env::var_os(STOP_WITH_STDIN_VARIABLE).is_some() {
        let thread = std::thread::Builder::new().name("stdin".to_owned());
        thread.spawn(stop_at_end_of_stdin).map_err(DaemonError::io)?;
    }
    run::run(config)
}

fn stop_at_end_of_stdin() {
    let _an_error_also_ends_it = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
    let _a_process_may_signal_itself = kill_process(getpid(), Signal::TERM);
}
