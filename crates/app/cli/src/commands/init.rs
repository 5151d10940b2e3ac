//! `quorate init`: permits a node with an empty directory to found a cluster.

use std::cell::RefCell;
use std::path::Path;

use daemon::{Defaults, Settings, full_node_config, node_config};

use crate::exit::{Exit, Result};
use crate::print::json::{self, Object};
use crate::print::{Style, print_outcome};

/// Permit the first node to found a new cluster. Run it once in the life of that cluster
#[derive(Debug, Clone, clap::Args)]
#[command(
    args_override_self = true,
    after_help = "\
An empty data directory may be a lost disk, so a node that other machines can reach waits there.
Run this command on the first node's machine, as its user, before or after `quorate start`. It
accepts the same options, but needs only the data directory. Other nodes use --join instead.

Never put this command into a script that runs at each start. Nodes on loopback, and members
with --initial-cluster, do not need it.

With --peers, the command asks these nodes over the network, and waits until their cluster exists.

Examples:
  quorate init --data-dir a.data
  quorate init --config-file /etc/quorate/quorate.yaml"
)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    settings: Box<Settings>,
}

impl InitArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// Those of [`node::init`] and [`node::init_set`].
    pub(crate) fn run(self, style: Style) -> Result<()> {
        let config = self.settings.check(Defaults::Quorate)?;
        let node = node_config(&config);
        if let Some(set) = &node.set {
            return init_set(&full_node_config(&config)?, set, style);
        }
        check_user(config.data_dir())?;
        node::init(&node).map_err(Exit::failed)?;
        let directory = std::path::absolute(config.data_dir()).map_err(Exit::io)?;
        let text = format!(
            "A node with the data directory {} now founds a new cluster, at its next start or at once if it waits\n",
            text::shell::path(&directory)
        );
        print_outcome(
            text,
            Object::default().with("data_dir", directory.display().to_string()),
            style,
        )
    }
}

fn init_set(config: &node::Config, set: &node::NodeSet, style: Style) -> Result<()> {
    let last = RefCell::new(String::new());
    let waits = |reason: &str| {
        if last.replace(reason.to_owned()) != reason {
            eprintln!("Waiting: {reason}");
        }
    };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Exit::io)?;
    let id = runtime.block_on(node::init_set(config, set, waits)).map_err(Exit::failed)?;
    let text = format!("The nodes belong to cluster {id:x}\n");
    print_outcome(text, Object::default().with("cluster_id", json::id(id)), style)
}

/// A node cannot use a directory that `root` has created among the files of its user.
fn check_user(directory: &Path) -> Result<()> {
    let is_root = rustix::process::geteuid().is_root();
    match directory.ancestors().find(|ancestor| ancestor.exists()) {
        Some(existing) if is_root => super::replace::check_owner(existing),
        _ => Ok(()),
    }
}
