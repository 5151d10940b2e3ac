//! The options that make a node part of a larger cluster.

use std::time::Duration;

use etcd::parse_duration;
use net::Url;

use super::flags::Flags;

/// How a node joins a cluster, where it is, and how it moves replicas. `None` selects a default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeSettings {
    pub(crate) join_urls: Vec<Url>,
    pub(crate) token: String,
    pub(crate) locality: Vec<String>,
    pub(crate) dead_after: Option<Duration>,
    pub(crate) move_bytes_per_s: Option<u64>,
    pub(crate) handshakes_max: Option<usize>,
}

fn parts(list: &Option<String>) -> impl Iterator<Item = &str> {
    list.as_deref().unwrap_or_default().split(',').map(str::trim).filter(|part| !part.is_empty())
}

impl NodeSettings {
    /// `own` are the peer URLs of this node. An address without a scheme gets theirs.
    pub(crate) fn read(flags: &Flags, own: &[Url]) -> Result<Self, String> {
        let scheme = if own.iter().any(|url| url.tls) { "https" } else { "http" };
        let url = |part: &str| {
            if part.contains("://") { part.parse() } else { format!("{scheme}://{part}").parse() }
        };
        let join_urls: Result<Vec<Url>, _> = parts(&flags.join).map(url).collect();
        let join_urls = join_urls.map_err(|error| format!("--join: {error}"))?;
        if !join_urls.is_empty()
            && (flags.initial_cluster.is_some() || flags.discovery_srv.is_some())
        {
            return Err(
                "--join finds the other members, so omit --initial-cluster and --discovery-srv"
                    .to_owned(),
            );
        }
        if join_urls.is_empty() && flags.token.as_ref().is_some_and(|token| !token.is_empty()) {
            return Err("--token needs --join, with the peer URL of a member".to_owned());
        }
        let locality: Vec<String> = parts(&flags.locality).map(str::to_owned).collect();
        placement::check_locality(&locality).map_err(|problem| format!("--locality: {problem}"))?;
        let dead_after = flags.dead_after.as_deref().map(parse_duration).transpose();
        Ok(Self {
            join_urls,
            token: flags.token.clone().unwrap_or_default(),
            locality,
            dead_after: dead_after.map_err(|problem| format!("--dead-after: {problem}"))?,
            move_bytes_per_s: flags.move_bytes_per_second,
            handshakes_max: flags.peer_handshakes_max.map(usize::from),
        })
    }

    /// The name of a node without `--name`. Commands find nodes by their names, so each needs its own.
    pub(crate) fn default_name(&self, own: &[Url]) -> String {
        let address = own.first().filter(|_| !self.join_urls.is_empty()).map(ToString::to_string);
        address
            .and_then(|url| Some(url.split_once("://")?.1.to_owned()))
            .unwrap_or_else(|| "default".to_owned())
    }
}
