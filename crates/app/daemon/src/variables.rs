//! Which environment variable sets an option, and which ones are mistakes.
//!
//! Each variable of etcd or etcdctl also exists with the prefix `QUORATE_`, and that one has priority. Like etcd, Quorate treats an empty
//! variable as not set, because templates for containers often set all variables. Those in [`NEVER_EMPTY`] are refused instead.
//!
//! An unknown `QUORATE_` variable is refused only if it resembles one that the command reads, because scripts and Kubernetes also use
//! this prefix. An unknown `ETCD_` variable is only a warning, as in etcd: the scripts around etcd use many that resemble its own.

use std::collections::BTreeSet;

use clap::Args as _;
use clap::builder::Resettable;

use crate::flags::{FORMER_PREFIX, Flags};
use crate::{Settings, spelling};

const OWN: &str = "QUORATE_";

/// Variables of etcd's scripts and container images that do not belong to an option.
const OF_ETCD_IMAGES: [&str; 2] = ["ETCD_UNSUPPORTED_ARCH", "ETCD_VERSION"];

/// Variables that change which cluster etcdctl reaches, as whom, or what it prints.
const ESSENTIAL_FOR_ETCDCTL: [&str; 3] =
    ["ETCDCTL_AUTH_JWT_TOKEN", "ETCDCTL_DISCOVERY_SRV", "ETCDCTL_HEX"];

/// The first password of a new keyspace. A node does not read it, because its environment is no place for a password.
const ROOT_PASSWORD: &str = "QUORATE_ROOT_PASSWORD";

/// Without these, a command would use another keyspace, or a store would be open. An empty one comes from a shell variable that is not set.
const NEVER_EMPTY: [&str; 3] = ["QUORATE_KEYSPACE", ROOT_PASSWORD, "QUORATE_ROOT_PASSWORD_FILE"];

/// Other names that people give to those variables, and that do not resemble them in their spelling.
const MISTAKEN: [(&str, &str); 4] = [
    ("ETCDCTL_KEYSPACE", "QUORATE_KEYSPACE"),
    ("ETCD_ROOT_PASSWORD_FILE", "QUORATE_ROOT_PASSWORD_FILE"),
    ("QUORATE_PASSWORD_FILE", "QUORATE_ROOT_PASSWORD_FILE"),
    ("QUORATE_ROOT_PW_FILE", "QUORATE_ROOT_PASSWORD_FILE"),
];

/// Our name for a variable of etcd or etcdctl: `QUORATE_DATA_DIR` for `ETCD_DATA_DIR`. `None` for other variables.
#[must_use]
pub fn own_variable(name: &str) -> Option<String> {
    let rest = name.strip_prefix("ETCD_").or_else(|| name.strip_prefix("ETCDCTL_"))?;
    Some(format!("{OWN}{rest}"))
}

/// Lets each option of a command and of its subcommands read the variable that is set in this process, if any.
#[must_use]
pub fn select_variables(command: clap::Command) -> clap::Command {
    select(command, is_set)
}

/// Lets a command ignore the environment.
pub(crate) fn without_variables(command: clap::Command) -> clap::Command {
    select(command, |_| false)
}

pub(crate) fn is_set(name: &str) -> bool {
    std::env::var_os(name).is_some_and(|value| !value.is_empty())
}

/// The variable from which an option takes its value.
pub(crate) fn selected(arg: &clap::Arg, is_set: fn(&str) -> bool) -> Option<String> {
    variables_of(arg).into_iter().find(|name| is_set(name))
}

/// All variables of an option, by their priority.
fn variables_of(arg: &clap::Arg) -> Vec<String> {
    let Some(declared) = arg.get_env().and_then(|name| name.to_str()) else { return Vec::new() };
    let aliases = arg.get_all_aliases().unwrap_or_default().into_iter();
    let former = aliases.filter(|alias| alias.starts_with(FORMER_PREFIX));
    let former = former.map(|alias| format!("ETCD_{}", in_capitals(alias)));
    let names = std::iter::once(declared.to_owned()).chain(former);
    names.flat_map(|name| [own_variable(&name), Some(name)]).flatten().collect()
}

fn in_capitals(option: &str) -> String {
    option.to_uppercase().replace('-', "_")
}

fn select(command: clap::Command, is_set: fn(&str) -> bool) -> clap::Command {
    let for_option = |arg: clap::Arg| match selected(&arg, is_set) {
        // Clap accepts only static names. A process builds its command line once.
        Some(name) => arg.env(&*name.leak()),
        None => arg.env(Resettable::Reset),
    };
    command.mut_args(for_option).mut_subcommands(|subcommand| select(subcommand, is_set))
}

/// The variables of this process that are set, with their values. Bytes that are not UTF-8 are replaced.
fn environment() -> impl Iterator<Item = (String, String)> {
    let all = std::env::vars_os().filter(|(_, value)| !value.is_empty());
    all.map(|(name, value)| (name.display().to_string(), value.display().to_string()))
}

/// Whether Kubernetes or Docker sets this variable for a service: `NAME_SERVICE_HOST`, `NAME_PORT=tcp://...`, `NAME_PORT_2379_TCP_ADDR`
/// and the like.
fn is_injected(name: &str, value: &str) -> bool {
    let has_port_number =
        name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || (name.ends_with("_PORT") && value.contains("://"))
        || has_port_number
}

fn may_be_number(arg: &clap::Arg) -> bool {
    match arg.get_value_names().and_then(<[_]>::first).map(clap::builder::Str::as_str) {
        Some("DIR" | "FILE" | "NAME" | "URL") => false,
        // The other times need a unit.
        Some("TIME") => arg.is_allow_negative_numbers_set(),
        _ => true,
    }
}

/// The variables that some options read.
#[derive(Debug, Clone, Default)]
pub struct Variables {
    names: BTreeSet<String>,
    /// For each of ours, the names that people may take for it: its own, and that of its option. Both lack the prefix.
    spellings: BTreeSet<(String, String)>,
    /// Those of ours for which a number is no plausible value.
    without_numbers: BTreeSet<String>,
}

impl Variables {
    /// Those of a node.
    #[must_use]
    pub fn of_node() -> Self {
        Self::of_options(&Settings::augment_args(clap::Command::new("node")))
    }

    /// Those of the options of a command, without its subcommands.
    #[must_use]
    pub fn of_options(command: &clap::Command) -> Self {
        let mut variables = Self::default();
        for arg in command.get_arguments() {
            let names = variables_of(arg);
            if let (Some(name), Some(option)) = (names.first(), arg.get_long()) {
                variables.spellings.insert((in_capitals(option), name.clone()));
                if !may_be_number(arg) {
                    variables.without_numbers.insert(name.clone());
                }
            }
            variables = variables.with(names);
        }
        variables
    }

    /// Those of a command and of all its subcommands.
    #[must_use]
    pub fn of_all(command: &clap::Command) -> Self {
        command.get_subcommands().map(Self::of_all).fold(Self::of_options(command), Self::and)
    }

    /// Adds variables that belong to no option.
    #[must_use]
    pub fn with(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        for name in names.into_iter().map(Into::into) {
            if let Some(rest) = name.strip_prefix(OWN) {
                self.spellings.insert((rest.to_owned(), name.clone()));
            }
            self.names.insert(name);
        }
        self
    }

    /// Adds other variables.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.names.extend(other.names);
        self.spellings.extend(other.spellings);
        self.without_numbers.extend(other.without_numbers);
        self
    }

    /// Checks the environment of a command that reads these variables. `of_program` are those of all commands, which may share a shell.
    ///
    /// # Errors
    /// A message about the first variable that was meant for this command, and that it would drop.
    pub fn check(&self, of_program: &Self) -> Result<(), String> {
        let is_empty = |name: &&str| std::env::var_os(name).is_some_and(|value| value.is_empty());
        if let Some(name) =
            NEVER_EMPTY.into_iter().filter(is_empty).find(|&name| self.names.contains(name))
        {
            return Err(format!("{name} is empty: give it a value, or unset it"));
        }
        match environment().find_map(|(name, value)| self.mistake(of_program, &name, &value)) {
            Some(mistake) => Err(mistake),
            None => Ok(()),
        }
    }

    fn mistake(&self, of_program: &Self, name: &str, value: &str) -> Option<String> {
        if self.names.contains(name) || of_program.names.contains(name) || is_injected(name, value)
        {
            return None;
        }
        if ESSENTIAL_FOR_ETCDCTL.contains(&name) && self.names.contains("ETCDCTL_ENDPOINTS") {
            return Some(format!("{name} is set, but Quorate does not support it: unset it"));
        }
        let is_meant =
            |(other, meant): &(&str, &str)| *other == name && self.names.contains(*meant);
        if let Some((_, meant)) = MISTAKEN.into_iter().find(is_meant) {
            return Some(format!("there is no variable {name}: rename it to {meant}, or unset it"));
        }
        let capitals = name.to_uppercase();
        let rest = capitals.strip_prefix(OWN)?;
        let spellings = self.spellings.iter().map(|(spelling, _)| spelling.as_str());
        let found = spelling::resembled(rest, spellings)?;
        let (_, meant) = self.spellings.iter().find(|(spelling, _)| spelling == found)?;
        // A number such as QUORATE_KEYS=1000 is a size that belongs to a script, and no misspelt file.
        if self.without_numbers.contains(meant) && value.parse::<u64>().is_ok() {
            return None;
        }
        let name = text::printable(name);
        Some(format!("there is no variable {name}: rename it to {meant}, or unset it"))
    }
}

/// Refuses a password for root that the node would drop, because it would then serve clients without one.
pub(crate) fn check_root_password(flags: &Flags) -> Result<(), String> {
    if is_set(ROOT_PASSWORD) && flags.root_password_file.is_none() {
        return Err(format!(
            "{ROOT_PASSWORD} is only for commands that create a keyspace. To give this node a password, use \
             --root-password-file. Otherwise unset the variable"
        ));
    }
    Ok(())
}

/// A warning for each `ETCD_` variable that a node does not read.
pub(crate) fn unknown_of_etcd() -> Vec<String> {
    let known = Variables::of_node().with(OF_ETCD_IMAGES).names;
    let is_unknown = |(name, value): &(String, String)| {
        name.starts_with("ETCD_") && !known.contains(name) && !is_injected(name, value)
    };
    let unknown = environment().filter(is_unknown);
    unknown.map(|(name, _)| format!("unrecognized environment variable {name}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_variable_has_priority() {
        let selected = |is_set: fn(&str) -> bool| {
            let inner = clap::Command::new("inner").arg(clap::Arg::new("dir").env("ETCD_DATA_DIR"));
            let command = select(clap::Command::new("outer").subcommand(inner), is_set);
            let arg = command.get_subcommands().flat_map(clap::Command::get_arguments).next();
            arg.unwrap().get_env().map(|name| name.to_str().unwrap().to_owned())
        };
        assert_eq!(selected(|_| true).unwrap(), "QUORATE_DATA_DIR");
        assert_eq!(selected(|name| name == "ETCD_DATA_DIR").unwrap(), "ETCD_DATA_DIR");
        assert_eq!(selected(|_| false), None);
    }

    #[test]
    fn each_option_of_etcd_has_the_variable_that_etcd_derives_from_its_name() {
        for arg in Flags::augment_args(clap::Command::new("node")).get_arguments() {
            let declared = arg.get_env().unwrap().to_str().unwrap();
            if let Some(rest) = declared.strip_prefix("ETCD_") {
                assert_eq!(rest, in_capitals(arg.get_long().unwrap()));
            }
        }
        assert!(Variables::of_node().names.contains("ETCD_EXPERIMENTAL_COMPACTION_BATCH_LIMIT"));
    }

    fn mistake(assignment: &str) -> Option<String> {
        let (name, value) = assignment.split_once('=').unwrap();
        Variables::of_node().mistake(&Variables::default().with(["QUORATE_CERT"]), name, value)
    }

    #[test]
    fn a_variable_that_resembles_an_option_is_a_mistake() {
        for (assignment, meant) in [
            ("QUORATE_ROOT_PASWORD_FILE=pw", "QUORATE_ROOT_PASSWORD_FILE"),
            ("QUORATE_TRUSTED_CA=ca.crt", "QUORATE_TRUSTED_CA_FILE"),
            ("QUORATE_DATADIR=d", "QUORATE_DATA_DIR"),
            ("quorate_config_file=c", "QUORATE_CONFIG_FILE"),
            ("QUORATE_PEERS=https://q-{}:2380", "QUORATE_PEER_PATTERN"),
            ("QUORATE_QUOTA_BACKEND_BYTE=100", "QUORATE_QUOTA_BACKEND_BYTES"),
            ("QUORATE_ELECTION_TIMEOUT_MS=500", "QUORATE_ELECTION_TIMEOUT"),
        ] {
            let found = mistake(assignment).unwrap_or_default();
            assert!(found.contains(&format!("rename it to {meant},")), "{assignment}: {found}");
        }
    }

    #[test]
    fn the_variables_of_kubernetes_of_scripts_and_of_other_commands_are_none() {
        for assignment in [
            "QUORATE_PORT=tcp://10.0.0.1:2379",
            "QUORATE_DISCOVERY_PORT=tcp://10.0.0.1:2379",
            "QUORATE_SERVICE_HOST=10.0.0.1",
            "QUORATE_CLIENT_SERVICE_PORT_CLIENT=2379",
            "QUORATE_PEER_PORT_2380_TCP_PROTO=tcp",
            "QUORATE_VERSION=1.0",
            "QUORATE_PEERS=1",
            "QUORATE_SNAPSHOT_MIB=100",
            "QUORATE_CLOCK_ERROR_MS=5",
            "QUORATE_CERT=a.crt",
        ] {
            assert_eq!(mistake(assignment), None, "{assignment}");
        }
    }
}
