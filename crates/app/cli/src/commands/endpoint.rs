//! `endpoint`: requests the status, health or hash of each endpoint separately.

use std::time::Instant;

use client::{Client, Endpoint, Get};
use proto::etcdserverpb as pb;

use super::Cluster;
use crate::exit::{Exit, Result};
use crate::print::cluster::{Hashes, Health, Healths, Statuses};
use crate::print::print;

/// The key that a health check reads. It need not exist.
const HEALTH_KEY: &str = "health";

/// Show the status, health or data hash of each endpoint
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Examples:
  quorate endpoint status -w table             the endpoints given by --endpoints
  quorate endpoint status --cluster -w table   all members of the cluster
  quorate endpoint health                      can each endpoint serve linearizable reads?
  quorate endpoint hashkv --cluster            members with equal hashes have equal data")]
pub(crate) struct EndpointArgs {
    #[command(subcommand)]
    command: EndpointCommand,
    /// Query all members of the cluster instead of the given endpoints
    #[arg(long, global = true)]
    cluster: bool,
}

#[derive(Debug, Clone, clap::Subcommand)]
enum EndpointCommand {
    /// Show the leader, term, log indexes and database size
    Status,
    /// Check whether each endpoint can serve a linearizable read
    Health,
    /// Show the hash of each member's keys
    Hashkv {
        /// Include keys up to this revision; 0 is the newest of each member
        #[arg(long, value_name = "N", default_value_t = 0)]
        rev: i64,
    },
}

impl EndpointArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the request to an endpoint fails. The command still prints the results of the others.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        let endpoints = endpoints(&cluster.client, self.cluster).await?;
        match self.command {
            EndpointCommand::Status => {
                let mut statuses = Statuses::default();
                let mut failed = Vec::new();
                for (endpoint, one) in client_of_each(&cluster.client, &endpoints) {
                    match one.status().await {
                        Ok(status) => statuses.0.push((endpoint, status)),
                        Err(error) => failed.push((endpoint, error)),
                    }
                }
                print(&statuses, cluster.style)?;
                report_failures("status", &failed)
            }
            EndpointCommand::Health => {
                let checks: Vec<_> = client_of_each(&cluster.client, &endpoints)
                    .map(|(endpoint, one)| tokio::spawn(health(endpoint, one)))
                    .collect();
                let mut healths = Healths::default();
                for check in checks {
                    healths.0.push(check.await.map_err(Exit::failed)?);
                }
                print(&healths, cluster.style)?;
                if healths.0.iter().any(|health| health.error.is_some()) {
                    return Err(Exit::failed("unhealthy cluster"));
                }
                Ok(())
            }
            EndpointCommand::Hashkv { rev } => {
                let mut hashes = Hashes::default();
                let mut failed = Vec::new();
                for (endpoint, one) in client_of_each(&cluster.client, &endpoints) {
                    match one.hash_kv(rev).await {
                        Ok(hash) => hashes.0.push((endpoint, hash)),
                        Err(error) => failed.push((endpoint, error)),
                    }
                }
                print(&hashes, cluster.style)?;
                report_failures("hash", &failed)
            }
        }
    }
}

/// The endpoints to query: the configured ones, or those that the members advertise.
///
/// # Errors
/// If the members cannot be listed, or advertise an invalid URL.
pub(crate) async fn endpoints(client: &Client, whole_cluster: bool) -> Result<Vec<Endpoint>> {
    if !whole_cluster {
        return Ok(client.config().endpoints.clone());
    }
    let members = client.members(true).await?.members;
    let urls = members.iter().flat_map(|member| &member.client_urls);
    urls.map(|url| Endpoint::parse(url).map_err(Exit::failed)).collect()
}

/// Creates a separate client for each endpoint.
pub(crate) fn client_of_each(
    client: &Client,
    endpoints: &[Endpoint],
) -> impl Iterator<Item = (String, Client)> {
    endpoints.iter().map(|endpoint| (endpoint.to_string(), client.only(endpoint)))
}

fn report_failures(what: &str, failed: &[(String, client::Error)]) -> Result<()> {
    for (endpoint, error) in failed {
        eprintln!("Failed to get the {what} of endpoint {endpoint} ({error})");
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(Exit::failed("some endpoints did not respond; the errors are listed above"))
    }
}

/// Sends a linearizable read and then checks for alarms, like etcdctl.
async fn health(endpoint: String, one: Client) -> Health {
    let started = Instant::now();
    let read = one.get(Get::key(HEALTH_KEY)).await;
    let took = started.elapsed();
    let error = match read {
        // A member that denies the read is able to serve requests.
        Err(error)
            if error
                .status()
                .is_none_or(|status| status.code != client::Code::PermissionDenied) =>
        {
            Some(error.to_string())
        }
        _ => match one.alarms().await {
            Ok(list) => active_alarms(&list.alarms),
            Err(error) => Some(format!("Unable to fetch the alarm list: {error}")),
        },
    };
    Health { endpoint, took, error }
}

fn active_alarms(alarms: &[pb::AlarmMember]) -> Option<String> {
    let raised: Vec<&str> = alarms
        .iter()
        .filter_map(|alarm| match alarm.alarm() {
            pb::AlarmType::None => None,
            pb::AlarmType::Nospace => Some("NOSPACE"),
            pb::AlarmType::Corrupt => Some("CORRUPT"),
        })
        .collect();
    (!raised.is_empty()).then(|| format!("Active Alarm(s): {}", raised.join(", ")))
}
