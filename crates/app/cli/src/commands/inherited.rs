//! What a `quorate` command inherits from the `quorate lock` or `quorate elect` that runs it: the fencing tokens, and the
//! options that select the cluster, the keyspace and the user.
//!
//! The options cannot simply be in the variables `ETCDCTL_*`. etcdctl fails if it gets both a variable and its flag, so that
//! would break the scripts that run etcdctl under a lock. They are in `QUORATE_LOCK_*`, which count only if the inner command
//! has neither the flag nor one of its usual variables.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use client::User;

use super::Global;
use crate::exit::{Exit, Result};

const FENCING_TOKENS: &str = "QUORATE_FENCING_TOKEN";
/// The keyspace of the fencing tokens. In another keyspace, a token could equal that of a holder by chance.
const KEYSPACE_OF_TOKENS: &str = "QUORATE_LOCK_KEYSPACE";

/// The variables for an option, by their priority: ours, that of etcdctl, and that of an enclosing lock.
struct Variable {
    own: &'static str,
    usual: &'static str,
    fallback: &'static str,
}

macro_rules! variables {
    ($($name:ident),*) => {
        $(const $name: Variable = Variable {
            own: concat!("QUORATE_", stringify!($name)),
            usual: concat!("ETCDCTL_", stringify!($name)),
            fallback: concat!("QUORATE_LOCK_", stringify!($name)),
        };)*
        const VARIABLES: &[Variable] = &[$($name),*];
    };
}
variables!(
    ENDPOINTS,
    USER,
    PASSWORD,
    CACERT,
    CERT,
    KEY,
    INSECURE_SKIP_TLS_VERIFY,
    INSECURE_TRANSPORT,
    DIAL_TIMEOUT,
    COMMAND_TIMEOUT
);

impl Variable {
    /// The name under which an inner command looks for the option.
    fn name(&self) -> &'static str {
        [self.own, self.usual]
            .into_iter()
            .find(|name| read(name).is_some())
            .unwrap_or(self.fallback)
    }
}

/// An empty variable counts as not set.
fn read(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

fn is_quorate(program: &OsStr) -> bool {
    let name = Path::new(program).file_name();
    name == Some("quorate".as_ref())
        || std::env::current_exe().is_ok_and(|own| own.file_name() == name)
}

/// Lets the global options default to those of an enclosing lock.
pub(crate) fn with_fallbacks(command: clap::Command) -> clap::Command {
    command.mut_args(|arg| {
        match VARIABLES.iter().find(|variable| arg.get_env() == Some(variable.usual.as_ref())) {
            Some(variable) if read(variable.fallback).is_some() => arg.env(variable.name()),
            _ => arg,
        }
    })
}

/// Parses one fencing token.
pub(super) fn parse_fencing_token(text: &str) -> std::result::Result<i64, String> {
    let token = text.trim().parse().ok().filter(|token| *token > 0);
    token.ok_or_else(|| format!("a fencing token is a positive number, not {text:?}"))
}

impl Global {
    fn keyspace_name(&self) -> &str {
        self.keyspace.as_deref().unwrap_or("default")
    }

    /// The fencing tokens of the option, or else of the environment.
    ///
    /// # Errors
    /// If the variable is invalid.
    pub(super) fn fencing_tokens(&self) -> Result<Vec<i64>> {
        let is_foreign = read(KEYSPACE_OF_TOKENS).is_some_and(|name| name != self.keyspace_name());
        if !self.fencing_token.is_empty() || is_foreign {
            return Ok(self.fencing_token.clone());
        }
        let Some(list) = read(FENCING_TOKENS) else { return Ok(Vec::new()) };
        let invalid = |error| Exit::bad_args(format!("{FENCING_TOKENS}: {error}"));
        list.to_string_lossy()
            .split(',')
            .map(|text| parse_fencing_token(text).map_err(invalid))
            .collect()
    }

    /// Passes the options and the fencing tokens to `command`, with `token` as the last one. Only `quorate` itself gets the
    /// `user`, because another program could log the password with its environment.
    ///
    /// # Errors
    /// If the current directory does not exist.
    pub(super) fn pass_to(
        &self,
        command: &mut tokio::process::Command,
        user: Option<&User>,
        token: i64,
    ) -> Result<()> {
        let mut tokens: Vec<String> = self.fencing_tokens()?.iter().map(i64::to_string).collect();
        tokens.push(token.to_string());
        command.env(FENCING_TOKENS, tokens.join(","));
        command.env(KEYSPACE_OF_TOKENS, self.keyspace_name());
        if let Some(keyspace) = &self.keyspace {
            command.env("QUORATE_KEYSPACE", keyspace);
        }
        command.env(ENDPOINTS.name(), self.endpoints.join(","));
        command.env(DIAL_TIMEOUT.name(), format!("{}ms", self.dial_timeout.as_millis()));
        command.env(COMMAND_TIMEOUT.name(), format!("{}ms", self.command_timeout.as_millis()));
        if let Some(User { name, password }) = user
            && is_quorate(command.as_std().get_program())
        {
            // A separate password would also apply to an inner `--user NAME:PASSWORD`, so it is the exception.
            if name.contains(':') || read(PASSWORD.name()).is_some() {
                command.env(USER.name(), name).env(PASSWORD.name(), password);
            } else {
                command.env(USER.name(), format!("{name}:{password}"));
            }
        }
        let tls = &self.tls;
        command.env(INSECURE_SKIP_TLS_VERIFY.name(), tls.insecure_skip_tls_verify.to_string());
        command.env(INSECURE_TRANSPORT.name(), tls.insecure_transport.to_string());
        for (variable, file) in [(CACERT, &tls.cacert), (CERT, &tls.cert), (KEY, &tls.key)] {
            if let Some(file) = file.as_ref().filter(|file| !file.as_os_str().is_empty()) {
                // The command may change its directory.
                command.env(variable.name(), std::path::absolute(file).map_err(Exit::io)?);
            }
        }
        Ok(())
    }
}
