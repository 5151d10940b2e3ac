//! The options for service discovery.

use std::net::{SocketAddr, ToSocketAddrs as _};

use server::ConsulConfig;

use super::server_options::optional_urls;
use super::tuning::Tuning;
use crate::flags::Flags;
use crate::list;

/// Reads the options for service discovery. `client_bytes` is the memory for clients, which lowers some defaults on a small node.
pub(super) fn read(
    flags: &Flags,
    tuning: &Tuning,
    client_bytes: usize,
    warnings: &mut Vec<String>,
) -> Result<ConsulConfig, String> {
    let mut config = ConsulConfig {
        listen_urls: optional_urls("listen-consul-urls", &flags.listen_consul_urls)?,
        listen_dns: list::items(flags.listen_dns.as_deref())
            .map(dns_address)
            .collect::<Result<_, _>>()?,
        truncates_dns: flags.dns_truncate.unwrap_or(false),
        ..ConsulConfig::default()
    };
    if let Some(name) = flags.consul_keyspace.as_deref().filter(|name| !name.is_empty()) {
        catalog::check_keyspace_name(name)
            .map_err(|error| format!("--consul-keyspace: {error}"))?;
        name.clone_into(&mut config.keyspace);
    }
    let limits = &mut config.limits;
    limits.all_states_bytes_max = limits.all_states_bytes_max.min(client_bytes / 2);
    limits.state_bytes_max = limits.state_bytes_max.min(client_bytes / 8);
    limits.answer_cache_bytes = limits.answer_cache_bytes.min(client_bytes / 8);
    tuning.apply_to_consul(limits);
    if config.is_enabled() && flags.auto_compaction_retention.is_none() {
        let warning = "clients of Consul never compact, so the history of their keyspaces grows \
                       until the quota: set --auto-compaction-retention, for example to 1h";
        warnings.push(warning.to_owned());
    }
    Ok(config)
}

fn dns_address(text: &str) -> Result<SocketAddr, String> {
    let found = text.to_socket_addrs().ok().and_then(|all| all.min_by_key(SocketAddr::is_ipv6));
    found.ok_or_else(|| format!("--listen-dns: {text:?} is not an address like 127.0.0.1:8600"))
}
