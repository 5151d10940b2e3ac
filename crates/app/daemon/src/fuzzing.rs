//! Fuzz targets for the parsers of settings. The crate `fuzz` runs them.
//!
//! Each function returns whether it accepted the input, and panics if the parser violates a guarantee.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use crate::as_etcd;
use crate::config::{Defaults, StartConfig};

/// Checks the guarantees of an accepted configuration.
fn check(config: &StartConfig) {
    let lists = [
        &config.server.listen_client_urls,
        &config.advertise_client_urls,
        &config.server.listen_http_urls,
        &config.listen_peer_urls,
        &config.advertise_peer_urls,
        &config.server.listen_metrics_urls,
    ];
    let members = config.initial_cluster.values();
    for url in lists.into_iter().flatten().chain(members.clone().flatten()) {
        assert_eq!(url.to_string().parse(), Ok(url.clone()), "a printed URL can be parsed again");
    }
    assert!(!config.server.listen_client_urls.is_empty() && !config.listen_peer_urls.is_empty());
    // A node ignores the initial cluster if it has data or joins, so only the first start of an initial member refuses a wrong one.
    let is_refused =
        crate::node_config(config).validate().is_err() || config.invalid_cluster.is_some();
    let joins = !config.node.join_urls.is_empty();
    assert!(
        is_refused || joins || config.initial_cluster.contains_key(&config.node.name),
        "the initial cluster contains the member"
    );
    assert!(config.node.heartbeat_interval * 5 <= config.node.election_timeout);
    assert!(!config.logging.outputs.is_empty());
}

/// A command line of etcd without the program name. Zero bytes separate the arguments.
#[must_use]
pub fn etcd_command_line(data: &[u8]) -> bool {
    let args = data.split(|byte| *byte == 0).map(|arg| OsString::from_vec(arg.to_vec()));
    let args: Vec<OsString> = std::iter::once(OsString::from("etcd")).chain(args).collect();
    // The parser would open the file.
    let names_file = |arg: &OsString| arg.to_string_lossy().contains("config-file");
    if args.iter().any(names_file) {
        return false;
    }
    match as_etcd::read(args) {
        Ok(Ok(as_etcd::Request::Start(config))) => {
            check(&config);
            true
        }
        Ok(Ok(as_etcd::Request::Print(_))) => true,
        Ok(Err(error)) => {
            assert!(!error.to_string().is_empty(), "an error has a message");
            false
        }
        Err(usage) => {
            assert!(!usage.to_string().is_empty(), "an error has a message");
            false
        }
    }
}

/// Command lines of Kubernetes and of users.
#[must_use]
pub fn etcd_command_line_samples() -> Vec<Vec<u8>> {
    let lines: [&[u8]; 7] = [
        b"",
        b"--name\0n1",
        b"-name=n1\0-force-new-cluster\0--pre-vote=false",
        b"--version",
        b"--name=cp\0--data-dir=/d\0--listen-client-urls=http://127.0.0.1:2379,http://10.0.0.1:2379\
          \0--advertise-client-urls=http://10.0.0.1:2379\0--listen-metrics-urls=http://127.0.0.1:1\
          \0--initial-cluster=cp=http://10.0.0.1:2380\0--snapshot-count=10000\
          \0--listen-peer-urls=http://10.0.0.1:2380\0--initial-advertise-peer-urls=http://10.0.0.1:2380\
          \0--experimental-watch-progress-notify-interval=5s",
        b"--name=b\0--initial-cluster\0a=http://[::1]:1,b=http://localhost:2380\
          \0--initial-cluster-state=existing\0--heartbeat-interval=50\0--election-timeout=500\
          \0--quota-backend-bytes=-1\0--auto-compaction-mode=periodic\0--auto-compaction-retention=1h",
        b"--log-level=debug\0--log-outputs=stdout,/l\0--log-format=json\0--metrics=extensive\
          \0--max-request-bytes=1000\0--max-txn-ops=7\0--auto-compaction-mode=revision\
          \0--auto-compaction-retention=100\0--cert-file=",
    ];
    lines.map(<[u8]>::to_vec).to_vec()
}

/// A configuration file of etcd.
#[must_use]
pub fn etcd_config_file(data: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(data) else { return false };
    let flags =
        match crate::file::read(text).and_then(|(settings, _)| crate::file::parse(&settings)) {
            Ok(flags) => flags,
            Err(why) => {
                assert!(!why.is_empty(), "an error has a message");
                return false;
            }
        };
    let Ok(config) = StartConfig::new(&flags, Defaults::Etcd) else { return false };
    check(&config);
    true
}

/// Configuration files in the format of etcd's sample.
#[must_use]
pub fn etcd_config_file_samples() -> Vec<Vec<u8>> {
    let files: [&[u8]; 3] = [
        b"# a member\nname: 'm1'\ndata-dir: \"/d\" # here\nheartbeat-interval: 50\npre-vote: false\n\
          client-transport-security:\n  cert-file:\n  auto-tls: false\n",
        b"---\nname: default\nwal-dir:\nsnapshot-count: 10000\nquota-backend-bytes: 0\nlisten-peer-urls: \
          http://localhost:2380\nlisten-client-urls: http://localhost:2379\nadvertise-client-urls: \
          http://localhost:2379\ninitial-cluster-token: 'etcd-cluster'\ninitial-cluster-state: 'new'\n\
          strict-reconfig-check: false\nproxy: 'off'\nlog-outputs: [stderr]\n",
        b"auto-compaction-mode: periodic\nauto-compaction-retention: \"1\"\nlog-level: debug\n",
    ];
    files.map(<[u8]>::to_vec).to_vec()
}
