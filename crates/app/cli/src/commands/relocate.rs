//! `quorate node relocate`: new addresses for stopped nodes, or for copies of their disks.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::exit::{Exit, Result};
use crate::print::json::{self, Object, list};
use crate::print::{Style, print_outcome};

/// Give stopped nodes new peer URLs, or make copies of their disks a cluster of their own
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Run this command for each data directory, with the same list. Then start the nodes with their new URLs.
While the cluster has a quorum, `quorate member update` moves a single node instead.

A copy gets a new cluster id, new revisions and new keys for simple tokens. It has no backups, follows
no source, and runs no health checks. Copy the directories while all nodes are stopped.

Examples:
  quorate node relocate --data-dir a.quorate a=http://10.1.0.1:2380,b=http://10.1.0.2:2380,c=...
  quorate node relocate --data-dir copy-of-a --copy staging-1 a=http://10.9.0.1:2380,b=...,c=...")]
pub(crate) struct RelocateArgs {
    /// The new peer URLs, by the name or the id of each node that moves
    #[arg(value_name = "NAME=URL,...", required = true, value_delimiter = ',')]
    peer_urls: Vec<String>,
    /// Data directory of a stopped node
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Directory of its log, if that is elsewhere
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// The directory is a copy, and the original may still run. All its nodes need the same new token, which is no secret
    #[arg(long, value_name = "TOKEN", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    copy: Option<String>,
}

impl RelocateArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// Those of [`node::relocate`].
    pub(crate) fn run(self, style: Style) -> Result<()> {
        let mut urls = BTreeMap::<_, Vec<_>>::new();
        for pair in &self.peer_urls {
            let (name, url) = pair
                .split_once('=')
                .ok_or_else(|| Exit::bad_args(format!("{pair:?} is not of the form NAME=URL")))?;
            let parsed = url.parse::<net::Url>().map_err(Exit::bad_args)?;
            if parsed
                .name()
                .and_then(|host| host.parse().ok())
                .is_some_and(|host: std::net::IpAddr| host.is_unspecified())
            {
                return Err(Exit::bad_args(format!(
                    "no other node can connect to {url}: use the address of {name}"
                )));
            }
            urls.entry(name.to_owned()).or_default().push(url.to_owned());
        }
        if self.data_dir.exists() {
            super::replace::check_owner(&self.data_dir)?;
        }
        let config = node::Config { log_dir: self.wal_dir, ..node::Config::single(self.data_dir) };
        let node::Relocated { identity, mut members } =
            node::relocate(&config, &urls, self.copy.as_deref()).map_err(Exit::failed)?;
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let mut text =
            format!("The nodes of cluster {:x} now have these peer URLs:\n", identity.cluster_id);
        let mut nodes = Vec::new();
        for member in members {
            nodes.push(
                Object::default()
                    .with("name", member.name.as_str())
                    .with("id", json::id(member.id))
                    .with("peer_urls", list(member.peer_urls.iter().map(String::as_str))),
            );
            let urls = if member.peer_urls.is_empty() {
                "none: not copied".to_owned()
            } else {
                member.peer_urls.join(",")
            };
            let own = if member.id == identity.member_id { " (this directory)" } else { "" };
            text += &format!("  {:16x}  {}  {urls}{own}\n", member.id, member.name);
        }
        text += "Run this command for each other node, too. Then start the nodes with their new URLs.\n";
        if self.copy.is_some() {
            eprintln!("Warning: {}", daemon::SHARED_JWT_KEY_WARNING);
        }
        let object = Object::default()
            .with("cluster_id", json::id(identity.cluster_id))
            .with("nodes", list(nodes));
        print_outcome(text, object, style)
    }
}
