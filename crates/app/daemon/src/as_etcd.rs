//! Parses the settings of etcd, if the binary has the name `etcd`: options, `ETCD_*` variables and `--config-file`.
//!
//! Go programs accept options with one or two hyphens, as `--flag value` or `--flag=value`. If an option is repeated,
//! the last value counts. Boolean options accept a value only after `=`. With `--config-file`, etcd ignores all other
//! options and the environment. Quorate applies or refuses them, as under its own name.

use std::ffi::OsString;
use std::path::Path;

use clap::{CommandFactory as _, FromArgMatches as _};
use server::API_VERSION;

use super::config::{Defaults, StartConfig};
use super::settings::Settings;
use super::variables::select_variables;
use crate::error::Result;

/// The command line of etcd.
#[derive(Debug, clap::Parser)]
#[command(
    name = "etcd",
    args_override_self = true,
    disable_version_flag = true,
    max_term_width = 100,
    about = "Quorate with the options, environment variables and configuration file of etcd"
)]
struct Etcd {
    #[command(flatten)]
    settings: Settings,
    /// Print the version and exit
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    version: Option<bool>,
}

/// Whether the binary has the name `etcd`.
pub fn is_etcd(program: &OsString) -> bool {
    Path::new(program).file_name().is_some_and(|name| name == "etcd")
}

/// What the command line requests.
pub enum Request {
    /// Start a node.
    Start(Box<StartConfig>),
    /// Print this text, the version, to stdout.
    Print(String),
}

/// Parses the command line of etcd. The first argument is the program name.
///
/// # Errors
/// The error of clap, which the caller must print.
pub fn read(
    args: impl IntoIterator<Item = OsString>,
) -> std::result::Result<Result<Request>, clap::Error> {
    let command = select_variables(Etcd::command());
    let etcd = Etcd::from_arg_matches(&command.try_get_matches_from(two_dashes(args))?)?;
    if etcd.version == Some(true) {
        let own = server::version();
        let text = format!("etcd Version: {API_VERSION}\nQuorate Version: {own}\n");
        return Ok(Ok(Request::Print(text)));
    }
    let config = etcd.settings.check(Defaults::Etcd);
    Ok(config.map(|config| Request::Start(Box::new(config))))
}

/// Adds the second hyphen to options that have only one.
fn two_dashes(args: impl IntoIterator<Item = OsString>) -> impl Iterator<Item = OsString> {
    args.into_iter().map(|arg| match arg.to_str() {
        Some(text) if text.len() > 2 && text.starts_with('-') && !text.starts_with("--") => {
            let is_flag = text[1..].starts_with(|c: char| c.is_ascii_alphabetic());
            if is_flag { format!("-{text}").into() } else { arg }
        }
        _ => arg,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(args: &[&str]) -> StartConfig {
        let args = std::iter::once("etcd").chain(args.iter().copied()).map(OsString::from);
        match read(args) {
            Ok(Ok(Request::Start(config))) => *config,
            Ok(Ok(Request::Print(text))) => panic!("{text}"),
            Ok(Err(exit)) => panic!("{exit}"),
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn options_may_have_all_forms_that_go_accepts() {
        let forms: [&[&str]; 4] =
            [&["--name", "n1"], &["--name=n1"], &["-name", "n1"], &["-name=n1"]];
        for form in forms {
            assert_eq!(start(form).node.name, "n1", "{form:?}");
        }
        assert_eq!(start(&["--name=a", "-name", "b"]).node.name, "b");
        let quota = start(&["--quota-backend-bytes", "-1"]);
        assert_eq!(quota.node.limits.quota_bytes, None);
    }

    #[test]
    fn zero_and_empty_values_mean_the_same_as_in_etcd() {
        let empty = start(&["--metrics=", "--log-format=", "--compaction-batch-limit=0"]);
        assert_eq!(format!("{empty:?}"), format!("{:?}", start(&[])));
        assert_eq!(start(&["--max-learners=0"]).node.core.catalog_limits.learners_max, 0);
    }

    #[test]
    fn booleans_accept_a_value_only_after_an_equals_sign() {
        assert!(start(&["--force-new-cluster"]).node.force_new_cluster);
        assert!(!start(&["--force-new-cluster=false"]).node.force_new_cluster);
        assert!(!start(&["-pre-vote=f", "--name=x"]).node.pre_vote);
        assert!(
            start(&["--strict-reconfig-check=1"]).node.core.catalog_limits.strict_reconfig_check
        );
    }

    #[test]
    fn the_command_line_of_kubeadm_is_accepted() {
        let config = start(&[
            "--advertise-client-urls=http://10.0.0.1:2379",
            "--data-dir=/var/lib/etcd",
            "--experimental-initial-corrupt-check=true",
            "--experimental-watch-progress-notify-interval=5s",
            "--initial-advertise-peer-urls=http://10.0.0.1:2380",
            "--initial-cluster=cp=http://10.0.0.1:2380",
            "--listen-client-urls=http://127.0.0.1:2379,http://10.0.0.1:2379",
            "--listen-metrics-urls=http://127.0.0.1:2381",
            "--listen-peer-urls=http://10.0.0.1:2380",
            "--name=cp",
            "--snapshot-count=10000",
        ]);
        assert_eq!(config.server.listen_client_urls.len(), 2);
        assert_eq!(
            config.server.api.watch_limits.progress_interval,
            std::time::Duration::from_secs(5)
        );
        assert_eq!(config.server.listen_metrics_urls[0].to_string(), "http://127.0.0.1:2381");
        assert!(config.checks_data_at_start);
        assert_eq!(config.warnings.len(), 1, "{:?}", config.warnings);
        assert!(config.warnings[0].starts_with("--snapshot-count=10000 is ignored"));
        // For etcd 3.6 and newer.
        let newer = start(&[
            "--feature-gates=InitialCorruptCheck=true",
            "--watch-progress-notify-interval=5s",
            "--name=cp",
        ]);
        assert!(newer.checks_data_at_start);
        assert_eq!(
            newer.server.api.watch_limits.progress_interval,
            config.server.api.watch_limits.progress_interval
        );
        assert_eq!(newer.warnings, [""; 0]);
    }

    /// Talos uses the first of these.
    #[test]
    fn the_names_of_etcd_3_5_are_applied() {
        let config = start(&[
            "--experimental-compact-hash-check-enabled=true",
            "--experimental-max-learners=3",
        ]);
        assert_eq!(config.node.core.catalog_limits.learners_max, 3);
        assert_eq!(config.warnings, [""; 0]);
        let off = start(&["--experimental-compact-hash-check-enabled=false"]);
        assert_eq!(off.node.core.checks.after_compaction, None);
    }

    #[test]
    fn options_beside_a_file_are_applied() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "\u{feff}name: a\nelection-timeout: 2000\n").unwrap();
        let path = file.path().to_str().unwrap();
        let beside = ["--root-password-file=pw", "--election-timeout=2s", "-force-new-cluster"];
        let config = start(&[&["--config-file", path], &beside[..]].concat());
        assert_eq!(config.node.name, "a");
        assert_eq!(config.root_password_file, Some("pw".into()));
        assert!(config.node.force_new_cluster);
    }

    #[test]
    fn the_version_contains_the_line_of_etcd() {
        let args = ["etcd", "--version"].map(OsString::from);
        let Ok(Ok(Request::Print(text))) = read(args) else { panic!() };
        assert!(text.starts_with("etcd Version: 3.7."), "{text}");
    }

    #[test]
    fn unknown_options_are_rejected() {
        assert!(read(["etcd", "--no-such-flag"].map(OsString::from)).is_err());
        assert!(read(["etcd", "stray"].map(OsString::from)).is_err());
    }

    #[test]
    fn the_program_name_selects_the_command_line() {
        assert!(is_etcd(&"/usr/bin/etcd".into()));
        assert!(!is_etcd(&"/usr/bin/quorate".into()));
        assert!(!is_etcd(&"etcdctl".into()));
    }
}
