//! The commands of `quorate`. Those that send requests to a cluster behave like the commands of etcdctl.

// These replace the macros of the standard library, so that no warning or question passes control characters to the terminal.
macro_rules! eprint {
    ($($part:tt)+) => { $crate::print::output::to_stderr(format_args!($($part)+), "") };
}
macro_rules! eprintln {
    () => { eprint!("\n") };
    ($($part:tt)+) => { $crate::print::output::to_stderr(format_args!($($part)+), "\n") };
}

mod argument;
pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod cert;
pub(crate) mod clients;
pub(crate) mod cluster;
mod confirm;
pub(crate) mod endpoint;
mod examine;
mod follow;
mod forks;
pub(crate) mod guard;
pub(crate) mod inherited;
pub(crate) mod init;
pub(crate) mod inspect;
pub(crate) mod job;
pub(crate) mod keyspace;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod lock;
mod lost_ranges;
pub(crate) mod maintenance;
pub(crate) mod member;
pub(crate) mod node;
mod password;
pub(crate) mod range;
pub(crate) mod recover;
pub(crate) mod relocate;
pub(crate) mod replace;
pub(crate) mod restore;
mod rules;
pub(crate) mod service;
pub(crate) mod signals;
pub(crate) mod snapshot;
pub(crate) mod status;
mod tenant;
pub(crate) mod time;
pub(crate) mod top;
pub(crate) mod txn;
pub(crate) mod upgrade;
pub(crate) mod watch;
pub(crate) mod words;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use client::{Client, Config};
use daemon::go_bool;
use net::tls::{Connector, Expected, Identity, Settings};

use crate::exit::{Exit, Result};
use crate::print::{Format, Style, text};

/// The options for the cluster's address and the output format. Users may write them before or after the command.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// The client addresses of the members, separated by commas
    ///
    /// One address is enough, because every member accepts all commands and forwards them to the leader if necessary.
    /// If a member does not respond, the client tries the next address. It retries a write only if the first attempt
    /// certainly changed nothing.
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379",
        env = "ETCDCTL_ENDPOINTS",
        hide_env = true
    )]
    endpoints: Vec<String>,
    /// The keyspace to use. It also narrows the commands `backup`, `range`, `job` and `client` [default: the one that the address selects,
    /// usually default]
    #[arg(long, global = true, value_name = "NAME", env = "QUORATE_KEYSPACE", hide_env = true)]
    keyspace: Option<String>,
    /// Fencing tokens for writes to guarded keys: see `quorate guard`
    #[arg(
        long,
        global = true,
        value_name = "N,...",
        value_delimiter = ',',
        value_parser = inherited::parse_fencing_token,
        hide_short_help = true
    )]
    fencing_token: Vec<i64>,
    /// Output format: simple, fields, json (as printed by etcdctl) or table
    #[arg(
        short = 'w',
        long = "write-out",
        global = true,
        value_name = "FORMAT",
        default_value = "simple",
        env = "ETCDCTL_WRITE_OUT",
        hide_env = true
    )]
    write_out: Format,
    /// Print keys and values as \x.. (simple) and member ids in hexadecimal (json)
    #[arg(long, global = true, hide_short_help = true)]
    hex: bool,
    /// Time limit for connecting to a member, such as 2s or 500ms
    #[arg(
        long,
        global = true,
        value_name = "TIME",
        default_value = "2s",
        value_parser = text::parse_duration,
        env = "ETCDCTL_DIAL_TIMEOUT",
        hide_env = true,
        hide_short_help = true
    )]
    dial_timeout: Duration,
    /// Time limit for a request, including all attempts
    #[arg(
        long,
        global = true,
        value_name = "TIME",
        default_value = "5s",
        value_parser = text::parse_duration,
        env = "ETCDCTL_COMMAND_TIMEOUT",
        hide_env = true,
        hide_short_help = true
    )]
    command_timeout: Duration,
    /// NAME or NAME:PASSWORD, if authentication is enabled. Without a password, the command asks for it
    #[arg(long, global = true, value_name = "NAME", env = "ETCDCTL_USER", hide_env = true)]
    user: Option<String>,
    /// Password of --user. Prefer the environment variable, because other users can see options
    #[arg(
        long,
        global = true,
        value_name = "TEXT",
        env = "ETCDCTL_PASSWORD",
        hide_env = true,
        hide_short_help = true
    )]
    password: Option<String>,
    #[command(flatten)]
    tls: TlsArgs,
}

/// The options for TLS, with the names of etcdctl.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Global options")]
struct TlsArgs {
    /// Authorities for the certificates of the members [default: those of the operating system]
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "ETCDCTL_CACERT",
        hide_env = true,
        hide_short_help = true
    )]
    cacert: Option<PathBuf>,
    /// Certificate of this client
    #[arg(
        id = "client_cert",
        long = "cert",
        global = true,
        value_name = "FILE",
        env = "ETCDCTL_CERT",
        hide_env = true,
        hide_short_help = true
    )]
    cert: Option<PathBuf>,
    /// Private key of --cert
    #[arg(
        id = "client_key",
        long = "key",
        global = true,
        value_name = "FILE",
        env = "ETCDCTL_KEY",
        hide_env = true,
        hide_short_help = true
    )]
    key: Option<PathBuf>,
    /// Accept any certificate from the members. An attacker can then read and change everything
    #[arg(
        long,
        global = true,
        env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY",
        hide_env = true,
        hide_short_help = true
    )]
    insecure_skip_tls_verify: bool,
    /// Whether to connect without TLS to endpoints without a scheme, if there are no other options for TLS
    #[arg(
        long, global = true, value_name = "BOOL", default_value = "true", num_args = 0..=1,
        require_equals = true, default_missing_value = "true", value_parser = go_bool,
        action = clap::ArgAction::Set, env = "ETCDCTL_INSECURE_TRANSPORT",
        hide_env = true,
        hide_short_help = true
    )]
    insecure_transport: bool,
}

impl TlsArgs {
    /// The connector for TLS, if an option or an endpoint requires it.
    fn connector(&self, endpoints: &[String]) -> Result<Option<Arc<Connector>>> {
        let given =
            |file: &Option<PathBuf>| file.clone().filter(|file| !file.as_os_str().is_empty());
        let identity = match (given(&self.cert), given(&self.key)) {
            (None, None) => None,
            (Some(cert_file), Some(key_file)) => Some(Identity { cert_file, key_file }),
            _ => return Err(Exit::bad_args("--cert and --key must be used together")),
        };
        let trusted_ca_file = given(&self.cacert);
        let is_secure =
            |endpoint: &String| endpoint.contains("https://") || endpoint.contains("unixs://");
        let is_needed = identity.is_some()
            || trusted_ca_file.is_some()
            || self.insecure_skip_tls_verify
            || !self.insecure_transport
            || endpoints.iter().any(is_secure);
        if !is_needed {
            return Ok(None);
        }
        let expected = match self.insecure_skip_tls_verify {
            true => Expected::Anything,
            false => Expected::UrlHost,
        };
        let settings = Settings { identity, trusted_ca_file, expected, ..Settings::default() };
        Ok(Some(Arc::new(Connector::new(&settings).map_err(Exit::bad_args)?)))
    }
}

impl Global {
    /// The configuration of the client.
    ///
    /// # Errors
    /// If an endpoint is invalid.
    pub(crate) fn config(&self) -> Result<Config> {
        let mut config = Config::new(&self.endpoints).map_err(Exit::bad_args)?;
        config.tls = self.tls.connector(&self.endpoints)?;
        config.user = self.user()?;
        config.keyspace = self.keyspace.clone();
        config.connect_timeout = self.dial_timeout;
        config.request_timeout = self.command_timeout;
        config.read_attempt_timeout = config.read_attempt_timeout.min(self.command_timeout);
        Ok(config)
    }

    fn user(&self) -> Result<Option<client::User>> {
        let Some(user) = self.user.as_deref().filter(|user| !user.is_empty()) else {
            return Ok(None);
        };
        let password = self.password.as_ref().filter(|password| !password.is_empty());
        let (name, password) = match (password, user.split_once(':')) {
            (Some(password), _) => (user, password.clone()),
            (None, Some((name, password))) => (name, password.to_owned()),
            (None, None) => (user, password::read("Password")?),
        };
        Ok(Some(client::User { name: name.to_owned(), password }))
    }

    /// Whether the output format is JSON.
    pub(crate) fn wants_json(&self) -> bool {
        self.write_out == Format::Json
    }

    /// Creates the client and the output style.
    ///
    /// # Errors
    /// If an endpoint is invalid.
    pub(crate) fn cluster(&self) -> Result<Cluster> {
        let mut client = Client::new(self.config()?);
        for token in self.fencing_tokens()? {
            client = client.with_fencing_token(token);
        }
        Ok(Cluster { client, style: self.style() })
    }

    /// The output style.
    pub(crate) fn style(&self) -> Style {
        Style { format: self.write_out, hex: self.hex, value_only: false }
    }
}

/// The client and the output style of a command.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    pub(crate) client: Client,
    pub(crate) style: Style,
}

impl Cluster {
    /// For a command of administrators that `--keyspace` narrows. Returns a client without this option, and its value: the caller is a
    /// user of the cluster, and not of the selected keyspace.
    pub(crate) fn as_administrator(&self) -> (Self, Option<String>) {
        let mut config = self.client.config().clone();
        let selected = config.keyspace.take();
        (Self { client: self.client.with_config(config), style: self.style }, selected)
    }
}

/// Fails if `--keyspace` has `selected` another keyspace than the one that a command names. The user may have meant either.
pub(crate) fn check_selected(selected: Option<&str>, named: &str) -> Result<()> {
    match selected {
        Some(other) if other != named => Err(Exit::bad_args(format!(
            "this concerns keyspace {named}, but --keyspace or QUORATE_KEYSPACE selects {other}. Omit that, or correct the command"
        ))),
        _ => Ok(()),
    }
}

/// Parses a hexadecimal id, as etcdctl prints it.
pub(crate) fn hex_id<T>(text: &str, what: &str, parse: fn(&str, u32) -> Parsed<T>) -> Result<T> {
    parse(text, 16)
        .map_err(|_| Exit::bad_args(format!("bad {what} ({text:?}), expecting ID in Hex")))
}

type Parsed<T> = std::result::Result<T, std::num::ParseIntError>;

/// Parses the id of a lease.
///
/// # Errors
/// If it is not a hexadecimal number.
pub(crate) fn lease_id(text: &str) -> Result<i64> {
    hex_id(text, "lease ID", i64::from_str_radix)
}

/// Parses the id of a member.
///
/// # Errors
/// If it is not a hexadecimal number.
pub(crate) fn member_id(text: &str) -> Result<u64> {
    hex_id(text, "member ID", u64::from_str_radix)
}

/// Reports regularly that a call is still running.
async fn waiting<T>(what: &str, call: impl Future<Output = T>) -> T {
    let (began, mut call) = (std::time::Instant::now(), std::pin::pin!(call));
    loop {
        match tokio::time::timeout(Duration::from_secs(2), call.as_mut()).await {
            Ok(result) => return result,
            Err(_) => eprintln!("{what}: {} s", began.elapsed().as_secs()),
        }
    }
}
