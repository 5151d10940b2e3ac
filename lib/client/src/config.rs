//! The configuration of a client: the endpoints and all limits.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use net::Url;
use net::tls::Connector;
use random::{Backoff, SplitMix64};

use crate::user::User;

/// The configuration is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The list of endpoints is empty.
    #[error("no endpoint given: add at least one, such as http://localhost:2379")]
    NoEndpoint,
    /// An endpoint that is neither `host:port` nor a URL.
    #[error("endpoint {0:?} is invalid: expected host:port, http://host:port or https://host:port")]
    BadEndpoint(String),
}

/// The client address of a member.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Endpoint {
    given: String,
    url: Url,
    /// Whether the scheme was given. Otherwise the client uses TLS if it has certificates.
    has_scheme: bool,
    authority: http::uri::Authority,
}

impl Endpoint {
    /// Parses `host:port` or a URL with the scheme `http`, `https`, `unix` or `unixs`, like etcdctl.
    ///
    /// # Errors
    /// [`ConfigError`] if the address has another form.
    pub fn parse(given: &str) -> Result<Self, ConfigError> {
        let trimmed = given.trim();
        let bad = || ConfigError::BadEndpoint(trimmed.to_owned());
        let has_scheme = trimmed.contains("://");
        let url = if has_scheme { trimmed.parse() } else { format!("http://{trimmed}").parse() };
        let url: Url = url.map_err(|_| bad())?;
        let authority = match url.name() {
            Some(_) => url.to_string().split_once("://").and_then(|(_, rest)| rest.parse().ok()),
            None => Some(http::uri::Authority::from_static("localhost")),
        };
        let authority = authority.ok_or_else(bad)?;
        Ok(Self { given: trimmed.to_owned(), url, has_scheme, authority })
    }

    /// The endpoint as it was passed to [`Endpoint::parse`].
    pub fn as_str(&self) -> &str {
        &self.given
    }

    /// The address to connect to.
    pub(crate) fn url(&self, config: &Config) -> Url {
        let tls = if self.has_scheme { self.url.tls } else { config.tls.is_some() };
        Url { tls, ..self.url.clone() }
    }

    /// `host:port`, for HTTP/2's `:authority`.
    pub fn authority(&self) -> &http::uri::Authority {
        &self.authority
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.given)
    }
}

/// Selects the endpoint that receives a request first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Prefer {
    /// The first endpoint that responds, in the configured order. Any member can serve any request, so this suits
    /// programs that send few requests.
    #[default]
    First,
    /// The leader. The client requests the status of all endpoints before its first request, and again after a failure.
    /// This saves forwarding from a follower to the leader.
    Leader,
}

/// The configuration of a [`Client`](crate::Client).
#[derive(Debug, Clone)]
pub struct Config {
    /// The client addresses of the members; at least one.
    pub endpoints: Vec<Endpoint>,
    /// The certificates for endpoints that use TLS.
    pub tls: Option<Arc<Connector>>,
    /// The user whose permissions the client has, in a cluster with authentication.
    pub user: Option<User>,
    /// The keyspace to use in a Quorate cluster. Without it, the address selects the keyspace, usually `default`. etcd
    /// ignores this setting.
    pub keyspace: Option<String>,
    /// The endpoint that receives a request first.
    pub prefer: Prefer,
    /// The time limit for establishing a TCP and HTTP/2 connection.
    pub connect_timeout: Duration,
    /// The time limit for a unary call, including all attempts.
    pub request_timeout: Duration,
    /// The time limit for one attempt of a *read*. Then the client tries another endpoint. A write may use the whole
    /// `request_timeout`, because the client could not safely retry it anyway.
    pub read_attempt_timeout: Duration,
    /// The maximum number of attempts for one call, including the first.
    pub attempts_max: u32,
    /// The pause before the second attempt. It doubles for each further attempt, up to `backoff_max`. Each pause
    /// varies randomly by up to a quarter, so that the clients of a failed member do not all return at once.
    pub backoff_first: Duration,
    /// The longest pause between two attempts.
    pub backoff_max: Duration,
    /// The client sends a ping on a connection with open calls if it has received nothing for this long. etcd closes a
    /// connection if it receives pings more often than every 5 s.
    pub keep_alive_interval: Duration,
    /// The client closes the connection if a ping is not acknowledged within this time.
    pub keep_alive_timeout: Duration,
    /// The maximum size of a response message in bytes (default: 2 GiB - 1, as in the Go client).
    pub response_bytes_max: usize,
    /// The HTTP/2 flow-control window of each stream, in bytes.
    pub window_bytes: u32,
    /// The window that all streams of a connection share, in bytes. Keep it far above `window_bytes`. Otherwise one unread watch
    /// blocks the other calls, or its small events exceed the memory that `h2` allows for them, which ends the connection.
    pub connection_window_bytes: u32,
    /// The maximum number of messages that wait to be sent on a streaming call.
    pub stream_queue_max: usize,
    /// Whether requests contain the header `hasleader: true` (etcd's `WithRequireLeader`). A member without a leader
    /// then rejects them and ends their streams. Watches and lease renewals always send this header.
    pub require_leader: bool,
}

impl Config {
    /// The default configuration for these endpoints, each `host:port` or a URL.
    ///
    /// # Errors
    /// [`ConfigError`] if the list is empty or an endpoint is invalid.
    pub fn new<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Self, ConfigError> {
        let endpoints = endpoints
            .into_iter()
            .filter(|given| !given.as_ref().trim().is_empty())
            .map(|given| Endpoint::parse(given.as_ref()))
            .collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            return Err(ConfigError::NoEndpoint);
        }
        Ok(Self {
            endpoints,
            tls: None,
            user: None,
            keyspace: None,
            prefer: Prefer::default(),
            connect_timeout: Duration::from_secs(2),
            request_timeout: Duration::from_secs(5),
            read_attempt_timeout: Duration::from_secs(2),
            attempts_max: 16,
            backoff_first: Duration::from_millis(20),
            backoff_max: Duration::from_millis(500),
            keep_alive_interval: Duration::from_secs(10),
            keep_alive_timeout: Duration::from_secs(5),
            response_bytes_max: i32::MAX as usize,
            window_bytes: 1 << 20,
            connection_window_bytes: 64 << 20,
            stream_queue_max: 1024,
            require_leader: false,
        })
    }

    /// The pause before an attempt. Attempts are numbered from 0, so the second attempt is 1.
    pub(crate) fn backoff(&self, attempt: u32) -> Duration {
        jittered(Backoff::doubling(self.backoff_first, self.backoff_max), attempt)
    }

    /// The pause for a loop that is in no hurry, and so counts no attempts.
    pub(crate) fn longest_backoff(&self) -> Duration {
        jittered(Backoff::constant(self.backoff_max), 1)
    }
}

fn jittered(backoff: Backoff, failures: u32) -> Duration {
    backoff.jittered(failures, &mut SplitMix64::new(RandomState::new().hash_one(())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_have_the_forms_that_etcdctl_accepts() {
        for good in ["127.0.0.1:2379", "http://localhost:2379", "http://[::1]:2379/", " h:1 "] {
            assert_eq!(Endpoint::parse(good).unwrap().as_str(), good.trim());
        }
        for bad in ["", "localhost", "http://", "http://:2379", "ftp://h:1", "h:1/path", "h:x"] {
            assert!(matches!(Endpoint::parse(bad), Err(ConfigError::BadEndpoint(_))), "{bad}");
        }
        let uses_tls = |endpoint: &str| {
            let config = Config::new([endpoint]).unwrap();
            let with_tls = Config { tls: Some(Connector::without_tls().into()), ..config.clone() };
            [&config, &with_tls].map(|config| config.endpoints[0].url(config).tls)
        };
        assert_eq!(uses_tls("h:1"), [false, true]);
        assert_eq!(uses_tls("http://h:1"), [false, false]);
        assert_eq!(uses_tls("https://h:1"), [true, true]);
        assert_eq!(Config::new([""; 0]).unwrap_err(), ConfigError::NoEndpoint);
    }

    #[test]
    fn backoff_doubles_with_jitter_up_to_its_limit() {
        let config = Config::new(["h:1"]).unwrap();
        let waits = [1, 2, 5, 6, u32::MAX].map(|attempt| config.backoff(attempt).as_millis());
        assert!(matches!(waits, [15..=25, 30..=50, 240..=400, 375..=500, 375..=500]), "{waits:?}");
        assert!((0..10).any(|_| config.backoff(6) != config.backoff(6)));
    }
}
