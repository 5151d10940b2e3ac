//! Which environment variable sets an option.
//!
//! Each variable of etcd or etcdctl also exists with the prefix `QUORATE_`, and that one has priority. Like etcd, Quorate treats an empty
//! variable as not set, because templates for containers often set all variables.

use std::ffi::OsStr;

use clap::builder::Resettable;

/// Our name for a variable of etcd or etcdctl: `QUORATE_DATA_DIR` for `ETCD_DATA_DIR`. `None` for other variables.
#[must_use]
pub fn own_variable(name: &str) -> Option<String> {
    let rest = name.strip_prefix("ETCD_").or_else(|| name.strip_prefix("ETCDCTL_"))?;
    Some(format!("QUORATE_{rest}"))
}

/// Lets each option of a command and of its subcommands read the variable that is set in this process, if any.
#[must_use]
pub fn select_variables(command: clap::Command) -> clap::Command {
    select(command, |name| std::env::var_os(name).is_some_and(|value| !value.is_empty()))
}

/// Lets a command ignore the environment.
pub(crate) fn without_variables(command: clap::Command) -> clap::Command {
    select(command, |_| false)
}

fn select(command: clap::Command, is_set: fn(&str) -> bool) -> clap::Command {
    let for_option = |arg: clap::Arg| {
        let Some(name) = arg.get_env().and_then(OsStr::to_str) else { return arg };
        match own_variable(name).filter(|own| is_set(own)) {
            // Clap accepts only static names. A process builds its command line once.
            Some(own) => arg.env(&*own.leak()),
            None if is_set(name) => arg,
            None => arg.env(Resettable::Reset),
        }
    };
    command.mut_args(for_option).mut_subcommands(|subcommand| select(subcommand, is_set))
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
}
