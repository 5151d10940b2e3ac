//! `quorate client`: who uses the cluster. Also the option `--who` of leases, locks and elections.

use client::{Client, Code, Get};
use proto::quorate::v1 as pb;

use super::time::parse_time;
use super::{Cluster, hex_id};
use crate::exit::{Exit, Result};
use crate::print::clients::{self, Holder};
use crate::print::json::Object;
use crate::print::{print, print_outcome};

/// The number of contenders for a lock that `--who` lists.
const CONTENDERS_MAX: i64 = 1000;

/// Show who is connected, who causes the load, and whose calls are slow
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
An administrator sees the clients of all keyspaces, or those of --keyspace. The user root of a keyspace
adds that option, too. The commands need no quorum. A node forgets its part when it restarts.

Examples:
  quorate client list                          who is connected?
  quorate client list --keyspace shop --by lag whose watches in shop are behind?
  quorate client list --by expiry              whose certificates expire first?
  quorate client top --by written --since 1h   who has filled the disks?
  quorate client slow                          which calls were slow, and why?
  quorate client close 5f1c0e22a9b4")]
pub(crate) enum ClientCommand {
    /// List the open connections of all nodes
    #[command(after_help = "\
A connection has one line for each keyspace that it uses. WRITTEN is the size of its successful puts,
deletions and transactions, and READ that of its responses and events. LAG is the number of
revisions by which its slowest watch is behind. ISSUER and EXPIRES describe its certificate, and
appear if a listed client has one.")]
    List {
        #[command(flatten)]
        selection: Selection,
        /// The column to sort by: the largest, or the earliest expiry, first
        #[arg(long, value_name = "COLUMN", default_value = "calls", value_parser = ["calls", "written", "read", "watches", "lag", "age", "expiry"])]
        by: String,
        /// Only the connections with a certificate whose issuer contains this text
        #[arg(long, value_name = "TEXT")]
        issuer: Option<String>,
    },
    /// Rank the clients of the recent past, including those that have disconnected
    #[command(after_help = "\
A client is a user at an IP address in a keyspace. Nodes count by the minute, and remember
--console-history (1h). In a minute with more than 256 clients, a node forgets the smallest.")]
    Top {
        #[command(flatten)]
        selection: Selection,
        /// The column to sort by, the largest first
        #[arg(long, value_name = "COLUMN", default_value = "calls", value_parser = ["calls", "written", "read"])]
        by: String,
        /// How far to look back: a duration such as 5m, or a time such as 14:02. Nodes remember only --console-history
        #[arg(long, value_name = "WHEN", default_value = "1h", value_parser = parse_time)]
        since: u64,
    },
    /// List the last slow calls, with their keys and where their time went
    #[command(after_help = "\
A call is slow after --warning-unary-request-duration (300ms). Each node keeps 256 of them.

Its time can go to:
  request        the client was still sending it
  memory         it waited for --client-memory-bytes
  rate limit     it waited for the rate limit of its keyspace
  commit         the leader and a quorum stored it: see their disks and links
  read index     the leader confirmed the read, and this replica caught up
  read           this node read keys, or waited for a thread that does
  other ranges   other nodes read data ranges
  other node     this node forwarded it. The other one may list it, too
  election       the keyspace had no leader")]
    Slow {
        #[command(flatten)]
        selection: Selection,
    },
    /// Close a connection, and cancel its calls
    #[command(after_help = "\
Most clients connect again at once. To keep one out, change the password of its user, or give its
keyspace a rate limit. Its leases and locks remain until they expire.")]
    Close {
        /// Its id, from `quorate client list`
        id: String,
    },
}

/// Which entries a command lists.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Selection {
    /// The maximum number of lines
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
}

impl Selection {
    fn request(self, by: &str) -> pb::ClientListRequest {
        let order = pb::ClientOrder::from_str_name(&format!("BY_{}", by.to_uppercase()));
        pb::ClientListRequest {
            order: order.expect("the parser accepts only known columns").into(),
            limit: self.limit,
            ..Default::default()
        }
    }
}

impl ClientCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If the request fails.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<()> {
        let style = cluster.style;
        let list = async |request: pb::ClientListRequest| {
            let call = async |client: &Client, keyspace| {
                client.clients(&pb::ClientListRequest { keyspace, ..request.clone() }).await
            };
            as_either(cluster, call).await
        };
        match self {
            Self::List { selection, by, issuer } => {
                let issuer = issuer.unwrap_or_default();
                let list = list(pb::ClientListRequest { issuer, ..selection.request(&by) }).await?;
                print(&clients::connections(&list), style)?;
                if list.total > list.connections.len() as u64 {
                    let shown = list.connections.len();
                    eprintln!("These are {shown} of {} entries: see --limit and --by.", list.total);
                }
                warn_of_missing(list.coverage.as_ref());
            }
            Self::Top { selection, by, since } => {
                let window_ms = parse_time("0s").map_err(Exit::failed)?.saturating_sub(since);
                let window_s = u32::try_from(window_ms / 1000).unwrap_or(u32::MAX).max(1);
                let list =
                    list(pb::ClientListRequest { window_s, ..selection.request(&by) }).await?;
                print(&clients::ranking(&list), style)?;
                warn_of_missing(list.coverage.as_ref());
            }
            Self::Slow { selection: Selection { limit } } => {
                let call = async |client: &Client, keyspace| {
                    client.slow_calls(&pb::SlowCallListRequest { keyspace, limit }).await
                };
                let list = as_either(cluster, call).await?;
                print(&clients::slow_calls(&list), style)?;
                warn_of_missing(list.coverage.as_ref());
            }
            Self::Close { id } => {
                let number = hex_id(&id, "connection ID", u64::from_str_radix)?;
                let call = async |client: &Client, _| client.client_close(number).await;
                let address = as_either(cluster, call).await?;
                let text = format!("The connection from {address} is closed\n");
                print_outcome(
                    text,
                    Object::default().with("id", id).with("address", address),
                    style,
                )?;
            }
        }
        Ok(())
    }
}

/// Makes a call as an administrator of the cluster. If the cluster refuses that, the user may be the root of `--keyspace`.
/// `call` gets the keyspace that its request must name, or an empty text.
///
/// The other order would send an administrator's password to the keyspace, which passes it on if it follows a source.
async fn as_either<T>(
    cluster: &Cluster,
    call: impl AsyncFn(&Client, String) -> client::Result<T>,
) -> client::Result<T> {
    let (administrator, selected) = cluster.as_administrator();
    match call(&administrator.client, selected.clone().unwrap_or_default()).await {
        Err(client::Error::Rejected(status))
            if selected.is_some() && is_no_administrator(&status) =>
        {
            call(&cluster.client, String::new()).await
        }
        outcome => outcome,
    }
}

/// etcd's errors for a failed login and for a missing user have the code of invalid arguments.
fn is_no_administrator(status: &client::error::Status) -> bool {
    let of_login = [keyspace::Error::AuthFailed, keyspace::Error::UserEmpty];
    !matches!(status.code, Code::NotFound | Code::InvalidArgument)
        || of_login.iter().any(|error| status.message == error.to_string())
}

pub(super) fn warn_of_missing(coverage: Option<&pb::Coverage>) {
    if let Some(names) = coverage.and_then(clients::missing_nodes) {
        eprintln!("Warning: this lacks the part of {names}, which did not answer.");
    }
}

/// Prints who has last renewed a lease.
///
/// # Errors
/// If the lease does not exist, or the request fails.
pub(super) async fn show_lease(cluster: &Cluster, lease: i64) -> Result<()> {
    let ttl = cluster.client.time_to_live(lease, false).await?.ttl;
    if ttl < 0 {
        return Err(Exit::failed(format!("lease {lease:016x} already expired")));
    }
    show_holders(cluster, vec![Holder { lease, state: format!("{ttl}s left") }]).await
}

/// Prints the queue of a lock or an election, with the clients that keep its entries alive. `first` is the state of the first one.
///
/// # Errors
/// If a request fails.
pub(super) async fn show_queue(cluster: &Cluster, name: &[u8], first: &str) -> Result<()> {
    let oldest = Get::prefix([name, b"/"].concat()).oldest_first();
    // A list of only keys has no leases.
    let entries = cluster.client.get(oldest.limit(CONTENDERS_MAX)).await?.kvs;
    let mut holders = Vec::new();
    for entry in entries {
        let state = if holders.is_empty() { first } else { "waits" };
        holders.push(Holder { lease: entry.lease, state: state.to_owned() });
    }
    show_holders(cluster, holders).await
}

async fn show_holders(Cluster { client, style }: &Cluster, holders: Vec<Holder>) -> Result<()> {
    let list = client.renewals(holders.iter().map(|holder| holder.lease).collect()).await?;
    print(&clients::holders(&holders, &list), *style)?;
    warn_of_missing(list.coverage.as_ref());
    Ok(())
}
