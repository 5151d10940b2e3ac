//! The options and variables beside `--config-file`. etcd ignores them all. Here each is applied, or the node does not start.
//!
//! | beside the file | the file lacks the option | the file has another value |
//! |---|---|---|
//! | an option that changes neither safety nor results, such as `--log-level` | applied | applied |
//! | another option, or its `QUORATE_` variable | applied | refused |
//! | its `ETCD_` variable | refused | refused |
//!
//! Images and service units set `ETCD_` variables, such as a data directory or an address to listen at, and rely on etcd ignoring them. So
//! neither applying nor dropping such a variable is safe.

use clap::parser::ValueSource;
use clap::{ArgMatches, Args as _};

use crate::file::{self, Setting};
use crate::flags::Flags;
use crate::variables;

/// An option that was given on the command line or by a variable.
#[derive(Debug, Clone)]
struct Given {
    setting: Setting,
    variable: Option<String>,
}

/// The options beside the file; none without a file. It adds no options to a command, and only looks at those of [`Flags`].
#[derive(Debug, Clone, Default)]
pub(crate) struct Beside(Vec<Given>);

impl clap::Args for Beside {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

impl clap::FromArgMatches for Beside {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut all = Vec::new();
        if !matches.contains_id("config_file") {
            return Ok(Self(all));
        }
        for arg in Flags::augment_args(clap::Command::new("flags")).get_arguments() {
            let id = arg.get_id().as_str();
            let (Some(option), Some(values)) = (arg.get_long(), matches.get_raw(id)) else {
                continue;
            };
            let variable = match matches.value_source(id) {
                Some(ValueSource::EnvVariable) => variables::selected(arg, variables::is_set),
                _ => None,
            };
            let value = values.map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(",");
            all.push(Given { setting: Setting { option: option.to_owned(), value }, variable });
        }
        Ok(Self(all))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Beside {
    /// Returns the settings of the file, followed by those that apply beside it.
    ///
    /// # Errors
    /// A message with all refused options. It has no values, because some are secret.
    pub(crate) fn add_to(&self, of_file: &[Setting]) -> Result<Vec<Setting>, String> {
        let mut all = of_file.to_vec();
        let mut refused = Vec::new();
        for Given { setting, variable } in &self.0 {
            let option = &setting.option;
            let name = variable.clone().unwrap_or_else(|| format!("--{option}"));
            match of_file.iter().find(|other| other.option == *option) {
                // Limits add up, and the last value of each counts.
                _ if Flags::is_harmless(option) || option == "limit" => all.push(setting.clone()),
                Some(other) if file::means_the_same(setting, other) => {}
                Some(_) => refused.push(format!(
                    "{name} differs from `{option}` in the file: remove one of them"
                )),
                None if name.starts_with("ETCD_") => refused.push(format!(
                    "{name} is set, which etcd would ignore beside a file: unset it, or move its value to `{option}` in the file"
                )),
                None => all.push(setting.clone()),
            }
        }
        if refused.is_empty() { Ok(all) } else { Err(refused.join(". ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(
        text: &str,
        variable: Option<&str>,
        option: &str,
        value: &str,
    ) -> Result<Flags, String> {
        let setting = Setting { option: option.to_owned(), value: value.to_owned() };
        let beside = Beside(vec![Given { setting, variable: variable.map(str::to_owned) }]);
        file::parse(&beside.add_to(&file::read(text)?.0)?)
    }

    #[test]
    fn our_variable_adds_to_the_file_and_that_of_etcd_must_repeat_it() {
        let added = merged("name: a", Some("QUORATE_CLIENT_CERT_AUTH"), "client-cert-auth", "1");
        assert_eq!(added.unwrap().client_cert_auth, Some(true));
        let of_etcd = |text| merged(text, Some("ETCD_CLIENT_CERT_AUTH"), "client-cert-auth", "1");
        assert!(of_etcd("name: a").unwrap_err().contains("ETCD_CLIENT_CERT_AUTH is set"));
        assert!(of_etcd("client-cert-auth: no").unwrap_err().contains("differs"));
        assert!(of_etcd("client-transport-security: {client-cert-auth: yes}").is_ok());
    }

    #[test]
    fn a_harmless_option_replaces_that_of_the_file_and_limits_add_up() {
        let flags = merged("log-level: info", Some("ETCD_LOG_LEVEL"), "log-level", "debug");
        assert_eq!(flags.unwrap().log_level.as_deref(), Some("debug"));
        assert_eq!(merged("limit: a=1", None, "limit", "b=2").unwrap().limit, ["a=1", "b=2"]);
    }

    #[test]
    fn a_refusal_shows_no_secret() {
        let refusal = merged("join-token: first", None, "join-token", "second").unwrap_err();
        assert_eq!(
            refusal,
            "--join-token differs from `join-token` in the file: remove one of them"
        );
    }
}
