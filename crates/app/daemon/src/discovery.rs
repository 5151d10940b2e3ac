//! Finds the members of a new cluster if the operator has not listed them in `--initial-cluster`.
//!
//! - With `--discovery-srv`, records in DNS contain the peer URLs of all members.
//! - With `--discovery-token`, the members register in another cluster of etcd or Quorate. They wait there until all of
//!   them have registered. The keys and values are those of etcd, so members of etcd and Quorate find each other.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use client::{Client, Config, Get, Put, User};
use net::dns::Resolver;
use net::tls::{Connector, Expected, Settings};
use net::{Host, Url};
use node::retry::{self, Backoff};

use super::StartConfig;
use super::config::{parse_cluster, time_or_default};
use super::flags::Flags;
use super::tls::{file, identity};
use crate::error::{DaemonError, Result};

/// The pause between two requests for the list of registered members.
const BACKOFF: Backoff = Backoff::constant(Duration::from_secs(1));

/// Where the members of a new cluster find each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Discovery {
    /// In the records of a domain.
    Dns { domain: String, suffix: String },
    /// In another cluster.
    Registry(Box<Registry>),
}

/// The cluster in which the members register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Registry {
    /// Distinguishes the new cluster from others.
    token: String,
    endpoints: Vec<String>,
    tls: Option<Settings>,
    user: Option<User>,
    connect_timeout: Duration,
    request_timeout: Duration,
    keep_alive: (Duration, Duration),
}

impl Discovery {
    /// Reads the options. Returns `None` if the operator has listed the members.
    pub(crate) fn read(flags: &Flags) -> std::result::Result<Option<Self>, String> {
        let given = |option: &Option<String>| option.clone().filter(|text| !text.is_empty());
        let (domain, token) = (given(&flags.discovery_srv), given(&flags.discovery_token));
        let endpoints = given(&flags.discovery_endpoints);
        let found = match (domain, token, endpoints) {
            (None, None, None) => return Ok(None),
            (Some(domain), None, None) => {
                let suffix = given(&flags.discovery_srv_name);
                let suffix = suffix.map(|name| format!("-{name}")).unwrap_or_default();
                Self::Dns { domain: domain.trim_end_matches('.').to_owned(), suffix }
            }
            (None, Some(token), Some(endpoints)) => {
                Self::Registry(Box::new(Registry::read(flags, token, &endpoints)?))
            }
            (None, ..) => {
                return Err("both --discovery-token and --discovery-endpoints must be set".into());
            }
            (Some(_), ..) => return Err(CONFLICT.into()),
        };
        if given(&flags.initial_cluster).is_some() {
            return Err(CONFLICT.into());
        }
        Ok(Some(found))
    }

    /// Sets the initial cluster. Waits until all members of it are known.
    pub(crate) async fn find(&self, config: &mut StartConfig) -> Result<()> {
        match self {
            Self::Dns { domain, suffix } => {
                let resolver = Resolver::of_system().map_err(DaemonError::io)?;
                let mut urls = Vec::new();
                for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
                    let service = format!("_{service}{suffix}._tcp.{domain}");
                    let servers = resolver.servers(&service).map_err(|error| {
                        DaemonError::failed(format!("--discovery-srv: {service}: {error}"))
                    })?;
                    for server in servers {
                        let url = format!("{scheme}://{}:{}", server.host, server.port);
                        urls.push(url.parse().map_err(DaemonError::failed)?);
                    }
                }
                config.use_urls(domain, urls).map_err(DaemonError::failed)
            }
            Self::Registry(registry) => {
                let found = registry.register(config).await?;
                config.initial_cluster =
                    parse_cluster("--discovery-token", &found).map_err(DaemonError::failed)?;
                config.node.initial_cluster_token.clone_from(&registry.token);
                Ok(())
            }
        }
    }
}

/// The error if more than one of these options is given.
const CONFLICT: &str = "use only one of --initial-cluster, --discovery-srv and --discovery-token";

impl StartConfig {
    /// Uses the URLs that a domain lists for the members.
    fn use_urls(&mut self, domain: &str, urls: Vec<Url>) -> std::result::Result<(), String> {
        let own: Vec<_> = self.advertise_peer_urls.iter().map(addresses).collect();
        let is_own = |url: &Url| {
            let found = addresses(url);
            let has_same_address =
                |own: &Vec<SocketAddr>| own.iter().any(|address| found.contains(address));
            self.advertise_peer_urls.contains(url) || own.iter().any(has_same_address)
        };
        let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for url in urls {
            // The other members publish their names when the cluster runs.
            let name = if is_own(&url) { self.node.name.clone() } else { url.to_string() };
            members.entry(name).or_default().push(url);
        }
        let Some(own) = members.get(&self.node.name) else {
            return Err(format!(
                "the SRV records of {domain} contain {} members, but not this one: none has a URL of \
                 --initial-advertise-peer-urls",
                members.len()
            ));
        };
        // All members must use the same URLs, because the ids of the members depend on them.
        self.advertise_peer_urls.clone_from(own);
        if own.iter().any(|url| url.tls) {
            // An attacker who can change the records must not choose the name, too.
            self.peer_tls.expect(Expected::Name(domain.to_owned()));
        }
        self.initial_cluster = members;
        Ok(())
    }
}

/// The addresses of a URL. Empty if its name cannot be resolved.
fn addresses(url: &Url) -> Vec<SocketAddr> {
    match &url.host {
        Host::Tcp { name, port } => {
            (name.as_str(), *port).to_socket_addrs().map(Iterator::collect).unwrap_or_default()
        }
        Host::Unix(_) => Vec::new(),
    }
}

impl Registry {
    fn read(flags: &Flags, token: String, endpoints: &str) -> std::result::Result<Self, String> {
        let identity = identity("discovery-", &flags.discovery_cert, &flags.discovery_key)?;
        let skips_check = flags.discovery_insecure_skip_tls_verify.unwrap_or(false);
        let settings = Settings {
            identity,
            trusted_ca_file: file(&flags.discovery_cacert),
            expected: if skips_check { Expected::Anything } else { Expected::UrlHost },
            ..Settings::default()
        };
        let is_secure = endpoints.contains("https://")
            || settings != Settings::default()
            || flags.discovery_insecure_transport == Some(false);
        let time = |flag: &str, given: &Option<String>, seconds| {
            time_or_default(flag, given.as_deref(), Duration::from_secs(seconds))
        };
        Ok(Self {
            token,
            endpoints: crate::list::items(Some(endpoints)).map(str::to_owned).collect(),
            tls: is_secure.then_some(settings),
            user: user(flags)?,
            connect_timeout: time("discovery-dial-timeout", &flags.discovery_dial_timeout, 2)?,
            request_timeout: time(
                "discovery-request-timeout",
                &flags.discovery_request_timeout,
                5,
            )?,
            keep_alive: (
                time("discovery-keepalive-time", &flags.discovery_keepalive_time, 2)?,
                time("discovery-keepalive-timeout", &flags.discovery_keepalive_timeout, 6)?,
            ),
        })
    }

    fn client(&self) -> Result<Client> {
        let mut config = Config::new(&self.endpoints).map_err(DaemonError::failed)?;
        let connector =
            self.tls.as_ref().map(Connector::new).transpose().map_err(DaemonError::failed)?;
        config.tls = connector.map(Arc::new);
        config.user.clone_from(&self.user);
        config.connect_timeout = self.connect_timeout;
        config.request_timeout = self.request_timeout;
        (config.keep_alive_interval, config.keep_alive_timeout) = self.keep_alive;
        Ok(Client::new(config))
    }

    /// Registers this member, and waits for the others. Returns the members in the form of `--initial-cluster`.
    async fn register(&self, config: &StartConfig) -> Result<String> {
        let client = self.client()?;
        let urls: Vec<String> = config.advertise_peer_urls.iter().map(Url::to_string).collect();
        let id = catalog::member_id(&urls, &self.token, None);
        let prefix = format!("/_etcd/registry/{}", self.token);
        let key = format!("{prefix}/members/{id:x}");
        let value: Vec<String> =
            urls.iter().map(|url| format!("{}={url}", config.node.name)).collect();
        let mut pauses = retry::pauses(BACKOFF);
        let mut waiting_with = None;
        loop {
            match self.members(&client, &prefix).await {
                Err(Problem::Temporary(error)) => {
                    tracing::warn!(%error, "cannot reach the cluster for discovery, trying again");
                }
                Err(Problem::Lasting(reason)) => return Err(DaemonError::failed(reason)),
                Ok((size, members)) if members.contains_key(&key) => {
                    if members.len() == size {
                        return Ok(members.into_values().collect::<Vec<_>>().join(","));
                    }
                    if waiting_with.replace(members.len()) != Some(members.len()) {
                        tracing::info!(
                            registered = members.len(),
                            size,
                            "waiting for other members to register"
                        );
                    }
                }
                Ok((size, members)) if members.len() == size => {
                    return Err(DaemonError::failed(format!(
                        "the cluster with the discovery token {} already has all of its {size} members: use a \
                         new token for a new cluster",
                        self.token
                    )));
                }
                Ok(_) => {
                    if let Err(error) = client.put(Put::new(key.clone(), value.join(","))).await {
                        tracing::warn!(%error, "cannot register for discovery, trying again");
                    } else {
                        continue;
                    }
                }
            }
            tokio::time::sleep(pauses.after_failure()).await;
        }
    }

    /// The size of the new cluster, and the first members that have registered, by their keys.
    async fn members(
        &self,
        client: &Client,
        prefix: &str,
    ) -> std::result::Result<(usize, BTreeMap<String, String>), Problem> {
        let key = format!("{prefix}/_config/size");
        let found = client.get(Get::key(key.clone())).await?;
        let size = found.kvs.first().ok_or_else(|| {
            Problem::Lasting(format!(
                "the cluster for discovery has no key {key}: set it to the number of members"
            ))
        })?;
        let size = std::str::from_utf8(&size.value).ok().and_then(|text| text.trim().parse().ok());
        let size: usize = size.filter(|size| *size > 0).ok_or_else(|| {
            Problem::Lasting(format!("the value of {key} is not a number of members"))
        })?;
        let mut members = client.get(Get::prefix(format!("{prefix}/members/"))).await?.kvs;
        members.sort_by_key(|member| member.create_revision);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let first = members.iter().take(size);
        Ok((size, first.map(|member| (text(&member.key), text(&member.value))).collect()))
    }
}

/// The user in the cluster for discovery. The password is a separate option, or follows the name after a colon.
fn user(flags: &Flags) -> std::result::Result<Option<User>, String> {
    let user = |name: &str, password: &str| {
        Ok(Some(User { name: name.to_owned(), password: password.to_owned() }))
    };
    match (flags.discovery_user.as_deref(), flags.discovery_password.as_deref()) {
        (None | Some(""), None | Some("")) => Ok(None),
        (None | Some(""), Some(_)) => Err("--discovery-password requires --discovery-user".into()),
        (Some(name), Some(password)) if !password.is_empty() => user(name, password),
        (Some(both), _) => match both.split_once(':') {
            Some((name, password)) => user(name, password),
            None => Err("--discovery-user requires --discovery-password".into()),
        },
    }
}

/// Why the registered members are not known.
enum Problem {
    /// Another attempt may succeed.
    Temporary(client::Error),
    /// The operator must act.
    Lasting(String),
}

impl From<client::Error> for Problem {
    fn from(error: client::Error) -> Self {
        Self::Temporary(error)
    }
}

#[cfg(test)]
mod tests {
    use super::super::config::Defaults;
    use super::*;

    fn config(change: impl FnOnce(&mut Flags)) -> std::result::Result<StartConfig, DaemonError> {
        let mut flags = Flags::default();
        change(&mut flags);
        StartConfig::new(&flags, Defaults::Quorate)
    }

    fn some(text: &str) -> Option<String> {
        Some(text.to_owned())
    }

    #[test]
    fn the_records_of_a_domain_name_all_members() {
        let mut config = config(|flags| {
            flags.name = some("a");
            flags.discovery_srv = some("example.com");
            flags.initial_advertise_peer_urls = some("http://127.0.0.1:2380");
        })
        .unwrap();
        let urls = |text: &str| Url::list(text).unwrap();
        // One record has the name of this member instead of its address.
        let all = urls("http://localhost:2380,http://127.0.0.1:2381");
        config.use_urls("example.com", all).unwrap();
        assert_eq!(config.initial_cluster["a"], urls("http://localhost:2380"));
        assert_eq!(config.initial_cluster.len(), 2);
        crate::node_config(&config).validate().unwrap();
        let error = config.use_urls("example.com", urls("http://127.0.0.1:9")).unwrap_err();
        assert!(error.contains("contain 1 members, but not this one"), "{error}");
    }

    #[test]
    fn the_options_exclude_each_other() {
        let error = |change: fn(&mut Flags)| config(change).unwrap_err().to_string();
        let both = error(|flags| {
            flags.discovery_srv = some("example.com");
            flags.initial_cluster = some("default=http://localhost:2380");
        });
        assert!(both.contains("only one of"), "{both}");
        let half = error(|flags| flags.discovery_token = some("t"));
        assert!(half.contains("--discovery-endpoints"), "{half}");
    }

    #[test]
    fn the_password_follows_the_name_or_is_an_option() {
        let read = |name: &str, password: &str| {
            let (name, password) = (some(name), some(password));
            let flags =
                Flags { discovery_user: name, discovery_password: password, ..Flags::default() };
            user(&flags).map(|user| user.map(|user| (user.name, user.password)))
        };
        let with = |name: &str, password: &str| Ok(Some((name.to_owned(), password.to_owned())));
        assert_eq!(read("root", "a:b"), with("root", "a:b"));
        assert_eq!(read("root:a:b", ""), with("root", "a:b"));
        assert_eq!(read("", ""), Ok(None));
        assert!(read("root", "").is_err() && read("", "a").is_err());
    }
}
