//! `lease`: grants, revokes, shows and renews leases.

use super::{Cluster, lease_id};
use crate::exit::{Exit, Result};
use crate::print::lease::{Revoked, TimeToLive};
use crate::print::{print, print_text};
use proto::etcdserverpb as pb;

/// Grant, renew and revoke leases
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
A lease expires after its time to live (TTL), unless a client renews it. When a lease ends, all keys
that were written with --lease ID are deleted at one revision. Lease ids are hexadecimal.

Examples:
  quorate lease grant 60                       grant a lease of one minute and print its id
  quorate put lock/a me --lease 694d8c...      write a key that ends with the lease
  quorate lease keep-alive 694d8c...           renew the lease until you press ctrl-c
  quorate lease timetolive 694d8c... --keys    show the remaining time and the keys
  quorate lease timetolive 694d8c... --who     show who keeps the lease alive
  quorate lease revoke 694d8c...               end the lease now")]
pub(crate) enum LeaseCommand {
    /// Grant a lease
    Grant {
        /// Time to live, such as 90s or 1h. A number means seconds
        ttl: String,
        /// Id of the lease in hexadecimal; 0: the server chooses one
        #[arg(long, value_name = "ID", default_value = "0")]
        id: String,
    },
    /// End a lease and delete its keys
    Revoke {
        /// Id of the lease
        id: String,
    },
    /// Show the remaining time to live
    Timetolive {
        /// Id of the lease
        id: String,
        /// Show the attached keys, too
        #[arg(long)]
        keys: bool,
        /// Show the user and the address that have last renewed it. This needs the role root
        #[arg(long, conflicts_with = "keys")]
        who: bool,
    },
    /// List all leases
    List,
    /// Renew a lease until you press ctrl-c
    KeepAlive {
        /// Id of the lease
        id: String,
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
    },
}

/// Parses a time to live into seconds. Like etcdctl, it leaves the check of a plain number to the cluster.
pub(super) fn parse_ttl(text: &str) -> std::result::Result<i64, String> {
    match text.parse() {
        Ok(seconds) => Ok(seconds),
        Err(_) => daemon::units::parse_seconds(text)?.try_into().map_err(|_| "too long".to_owned()),
    }
}

impl LeaseCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If the arguments are invalid or the request fails.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        let Cluster { client, style } = &cluster;
        match self {
            Self::Grant { ttl, id } => {
                let ttl = parse_ttl(&ttl).map_err(|e| Exit::bad_args(format!("bad TTL ({e})")))?;
                let id = Some(lease_id(&id)?).filter(|id| *id != 0);
                print(&client.grant(ttl, id).await?, *style)
            }
            Self::Revoke { id } => {
                let id = lease_id(&id)?;
                let response = client.revoke(id).await.map_err(|error| {
                    Exit::failed(format!("failed to revoke lease ({})", Exit::from(error)))
                })?;
                print(&Revoked { id, response }, *style)
            }
            Self::Timetolive { id, who: true, .. } => {
                super::clients::show_lease(&cluster, lease_id(&id)?).await
            }
            Self::Timetolive { id, keys, who: false } => {
                let response = client.time_to_live(lease_id(&id)?, keys).await?;
                print(&TimeToLive { with_keys: keys, response }, *style)
            }
            Self::List => print(&client.leases().await?, *style),
            Self::KeepAlive { id, once: true } => {
                let response = client.keep_alive_once(lease_id(&id)?).await?;
                if response.ttl <= 0 {
                    return Err(Exit::bad_connection("etcdserver: requested lease not found"));
                }
                print(&response, *style)
            }
            Self::KeepAlive { id, once: false } => keep_alive(lease_id(&id)?, &cluster).await,
        }
    }
}

async fn keep_alive(id: i64, cluster: &Cluster) -> Result<()> {
    let expired = format!("lease {id:016x} expired or revoked.\n");
    let Some(mut lease) = cluster.client.keep_alive(id).await? else {
        return print_text(&expired);
    };
    let mut renewal = lease.alive();
    while let Ok(alive) = renewal {
        let ttl = i64::try_from(alive.ttl.as_secs()).unwrap_or(i64::MAX);
        print(&pb::LeaseKeepAliveResponse { header: None, id, ttl }, cluster.style)?;
        renewal = lease.renewed().await;
    }
    print_text(&expired)
}
