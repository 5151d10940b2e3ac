//! The options of the web console.

use std::net::IpAddr;
use std::time::Duration;

use net::{Host, Url};
use server::ServerConfig;

use crate::config::StartConfig;
use crate::flags::Flags;
use crate::units::parse_duration;

const HISTORY_MAX: Duration = Duration::from_secs(24 * 3600);

/// Sets up the console for a server that already has its URLs. `advertised` are the advertised client URLs.
pub(crate) fn read(
    flags: &Flags,
    advertised: &[Url],
    server: &mut ServerConfig,
) -> Result<(), String> {
    if let Some(time) = &flags.console_history {
        let history =
            parse_duration(time).map_err(|problem| format!("--console-history: {problem}"))?;
        if history > HISTORY_MAX {
            return Err("--console-history is at most 24h".to_owned());
        }
        server.api.history_retention = history;
    }
    server.console = flags.console.unwrap_or_else(|| has_only_local_clients(server));
    server.access.own_hosts = own_hosts(server, advertised);
    Ok(())
}

/// The ports of keyspaces need no check, because they are on the hosts of the client URLs.
fn has_only_local_clients(server: &ServerConfig) -> bool {
    server.listen_client_urls.iter().chain(&server.listen_http_urls).all(Url::is_local)
}

/// The host names that certainly belong to this node. One that begins with a dot stands for all names below it.
fn own_hosts(server: &ServerConfig, advertised: &[Url]) -> Vec<String> {
    let advertised = advertised.iter().filter_map(Url::name).map(str::to_owned);
    advertised.chain(server.api.keyspace_domain.iter().map(|domain| format!(".{domain}"))).collect()
}

/// Logs where the console is. It needs no quorum, so this does not wait until the node is ready.
pub(crate) fn announce(config: &StartConfig) {
    let urls = config.server.listen_http_urls.iter().chain(&config.server.listen_client_urls);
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
    match config.server.console {
        true => tracing::info!("the console is at {url}{}", server::CONSOLE_PATH),
        false => tracing::info!("the console is off: --console turns it on"),
    }
}
