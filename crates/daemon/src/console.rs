//! The options of the web console.

use std::net::IpAddr;
use std::time::Duration;

use etcd::parse_duration;
use net::{Host, Url};

use crate::config::StartConfig;
use crate::flags::Flags;

const HISTORY_MAX: Duration = Duration::from_secs(24 * 3600);

/// The options as they were given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConsoleSettings {
    is_wanted: Option<bool>,
    pub(crate) history: Duration,
}

impl ConsoleSettings {
    pub(crate) fn read(flags: &Flags) -> Result<Self, String> {
        let history = parse_duration(flags.console_history.as_deref().unwrap_or("1h"));
        match history.map_err(|problem| format!("--console-history: {problem}"))? {
            history if history > HISTORY_MAX => Err("--console-history is at most 24h".to_owned()),
            history => Ok(Self { is_wanted: flags.console, history }),
        }
    }
}

/// Whether only this machine can reach a URL.
pub(crate) fn is_local(url: &Url) -> bool {
    url.name().is_none_or(|name| {
        name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    })
}

pub(crate) fn is_on(config: &StartConfig) -> bool {
    let of_keyspaces = config.listen_keyspace_urls.iter().map(|(_, url)| url);
    let mut urls =
        config.listen_client_urls.iter().chain(&config.listen_client_http_urls).chain(of_keyspaces);
    config.console.is_wanted.unwrap_or_else(|| urls.all(is_local))
}

/// The host names that certainly belong to this node. One that begins with a dot stands for all names below it.
pub(crate) fn own_hosts(config: &StartConfig) -> Vec<String> {
    let advertised = config.advertise_client_urls.iter().filter_map(Url::name).map(str::to_owned);
    advertised.chain(config.keyspace_domain.iter().map(|domain| format!(".{domain}"))).collect()
}

/// Logs where the console is. It needs no quorum, so this does not wait until the node is ready.
pub(crate) fn announce(config: &StartConfig) {
    let urls = config.listen_client_http_urls.iter().chain(&config.listen_client_urls);
    let Some(mut url) = urls.into_iter().find(|url| url.name().is_some()).cloned() else { return };
    if let Host::Tcp { name, .. } = &mut url.host
        && name.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
    {
        config
            .advertise_client_urls
            .iter()
            .find_map(Url::name)
            .unwrap_or("localhost")
            .clone_into(name);
    }
    match is_on(config) {
        true => tracing::info!("the console is at {url}{}", server::CONSOLE_PATH),
        false => tracing::info!("the console is off: --console turns it on"),
    }
}
