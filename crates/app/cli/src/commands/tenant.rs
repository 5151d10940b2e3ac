//! `quorate keyspace compact`, `disarm`, `locks`, `reset-root` and `rotate-token-key`: an administrator looks after a keyspace, without a
//! user in it.

use std::time::{Duration, Instant};

use client::Client;
use proto::etcdserverpb::AlarmType;
use proto::quorate::v1::{self as pb, KeyspaceState};

use super::confirm::Confirmation;
use super::{Cluster, clients, password, waiting};
use crate::exit::{Exit, Result};
use crate::print::{print, tenant, text};

/// How long `disarm` waits for the space that a compaction frees, and then for the state of the keyspace. And how often it asks.
const DISARM_PATIENCE: Duration = Duration::from_secs(15);
const DISARM_POLL: Duration = Duration::from_millis(200);

/// Below this share of its quota, a keyspace has room. `quorate status` warns from here on.
const ROOMY_PERCENT: u8 = 80;

/// The commands that act inside a keyspace. The audit log records each of them.
#[derive(Debug, Clone, clap::Subcommand)]
pub(crate) enum TenantCommand {
    /// Discard the history of a keyspace. Its current keys and values remain
    #[command(after_help = "\
Reads of earlier revisions then fail. So do watches that are behind, and their clients list again.
`quorate keyspace update NAME --auto-compaction 1h` compacts regularly.

Examples:
  quorate keyspace compact shop
  quorate keyspace compact shop --rev 4711 --yes")]
    Compact {
        /// The name of the keyspace
        name: String,
        /// The oldest revision that remains readable [default: the newest one]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
        rev: Option<i64>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Clear the alarms of a keyspace, so that it accepts writes again
    #[command(after_help = "\
The keyspace must be below its quota, or the next write would raise the alarm NOSPACE again. From
80 % on, the command waits up to 15 s for the space that a compaction frees. It fails if an alarm
remains.

Example:
  quorate keyspace compact shop && quorate keyspace disarm shop")]
    Disarm {
        /// The name of the keyspace
        name: String,
        /// Also clear the alarm CORRUPT. Never do that after a standby has taken over: both keyspaces would then accept writes
        #[arg(long)]
        corrupt: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Show the locks and elections of a keyspace: who holds them, and who waits
    #[command(after_help = "\
TOKEN is the fencing token. The command shows no values, and so not what a candidate has proposed.

Examples:
  quorate keyspace locks shop
  quorate keyspace locks shop --lock deploy")]
    Locks {
        /// The name of the keyspace
        name: String,
        /// Only this lock or election, with up to 1,000 clients instead of 10
        #[arg(long, value_name = "NAME")]
        lock: Option<String>,
    },
    /// Give the user root of a keyspace a new password
    #[command(after_help = "\
The command asks for the password, or reads it from stdin. Clients with the old one can no longer
log in. A client with the new one can read all values, so `quorate events` names who has set it.

Examples:
  quorate keyspace reset-root shop
  quorate keyspace reset-root shop --yes < password.txt")]
    ResetRoot {
        /// The name of the keyspace
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Replace the key with which a keyspace signs simple tokens. Its clients log in again by themselves
    #[command(after_help = "\
Each replica stores this key, so replace it after a disk was stolen. The key of default is on all
nodes. docs/guides/rotation.md also describes the key for JSON Web Tokens.

Example:
  quorate keyspace rotate-token-key default")]
    RotateTokenKey {
        /// The name of the keyspace
        name: String,
    },
}

impl TenantCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails, if the user does not confirm, or if an alarm remains.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<()> {
        let Cluster { client, style } = cluster;
        match self {
            Self::Compact { name, rev, confirmation } => {
                // A wrong name fails before the question.
                if !confirmation.is_given() {
                    client.keyspace(&name).await?;
                }
                let end =
                    rev.map_or("its newest revision".to_owned(), |rev| format!("revision {rev}"));
                confirmation
                    .ask(&format!("This discards the history of keyspace {name} before {end}"))?;
                let response = client.keyspace_compact(&name, rev.unwrap_or(0)).await?;
                print(&tenant::compacted(&name, response), *style)
            }
            Self::RotateTokenKey { name } => {
                let had_key = client.keyspace_rotate_token_key(&name).await?;
                print(&tenant::token_key_rotated(&name, had_key), *style)
            }
            Self::Disarm { name, corrupt, confirmation } => {
                if corrupt {
                    confirmation.ask(&format!(
                        "If a standby has taken over from keyspace {name}, both then accept writes, and their data diverges"
                    ))?;
                }
                disarm(cluster, &name, corrupt).await
            }
            Self::Locks { name, lock } => show_locks(cluster, &name, lock).await,
            Self::ResetRoot { name, confirmation } => {
                confirmation.ask(&format!(
                    "This locks out all who use the password of root in keyspace {name}"
                ))?;
                let password = password::read_new(&format!("root in keyspace {name}"))?;
                client.keyspace_reset_root(&name, password).await?;
                print(&tenant::root_reset(&name), *style)
            }
        }
    }
}

async fn disarm(Cluster { client, style }: &Cluster, name: &str, corrupt: bool) -> Result<()> {
    // 1. Without room, the alarm would return with the next write. A keyspace gets it a little below its quota, so wait for clearly
    //    less than that. CORRUPT is worth clearing at any size.
    let has_room = |keyspace: &pb::Keyspace| corrupt || uses_less_than(keyspace, ROOMY_PERCENT);
    let keyspace = waiting("waiting for room", wait_until(client, name, has_room)).await?;
    if !has_room(&keyspace) {
        let advice = format!(
            "keyspace {name} still uses {} of its quota of {}. If `quorate keyspace compact {name}` has not helped, let its users delete keys, or \
             raise the quota with `quorate keyspace update {name} --quota SIZE`",
            text::size(keyspace.size_bytes),
            text::size(keyspace.settings().quota_bytes())
        );
        if !uses_less_than(&keyspace, 100) {
            return Err(Exit::failed(advice));
        }
        eprintln!("Warning: the alarm may return soon: {advice}");
    }

    // 2. Clear the alarms, and explain the first one that remains.
    let response = client.keyspace_disarm(name, corrupt).await?;
    print(&tenant::disarmed(name, &response), *style)?;
    if let Some(alarm) = response.remaining.first() {
        let reason = if alarm.alarm() == AlarmType::Corrupt && !corrupt {
            "a standby may have taken over. Read \"The correct replica is unclear\" in docs/guides/runbooks.md before you add --corrupt"
        } else {
            "it ends with its cause, which `quorate status` shows"
        };
        let kind = alarm.alarm().as_str_name();
        return Err(Exit::failed(format!("the alarm {kind} remains: {reason}")));
    }

    // 3. The state follows the alarms with a delay.
    let is_over = |keyspace: &pb::Keyspace| {
        !matches!(keyspace.state(), KeyspaceState::OverQuota | KeyspaceState::Corrupt)
    };
    if is_over(&wait_until(client, name, is_over).await?) {
        Ok(())
    } else {
        Err(Exit::failed(format!("keyspace {name} still refuses writes: see `quorate status`")))
    }
}

fn uses_less_than(keyspace: &pb::Keyspace, percent: u8) -> bool {
    let quota_bytes = u128::from(keyspace.settings().quota_bytes());
    quota_bytes == 0 || u128::from(keyspace.size_bytes) * 100 < quota_bytes * u128::from(percent)
}

/// Returns the keyspace as soon as it meets a condition, or else after [`DISARM_PATIENCE`].
async fn wait_until(
    client: &Client,
    name: &str,
    condition: impl Fn(&pb::Keyspace) -> bool,
) -> Result<pb::Keyspace> {
    let began = Instant::now();
    loop {
        let keyspace = client.keyspace(name).await?;
        if condition(&keyspace) || began.elapsed() >= DISARM_PATIENCE {
            return Ok(keyspace);
        }
        tokio::time::sleep(DISARM_POLL).await;
    }
}

async fn show_locks(
    Cluster { client, style }: &Cluster,
    name: &str,
    lock: Option<String>,
) -> Result<()> {
    let found = client.keyspace_locks(name, lock.unwrap_or_default().into()).await?;
    let leases = found.locks.iter().flat_map(|lock| &lock.entries).map(|entry| entry.lease);
    let renewals = client.renewals_in(name, leases.collect()).await?;
    print(&tenant::locks(&found.locks, &renewals), *style)?;
    for lock in found.locks.iter().filter(|lock| lock.total > lock.entries.len() as u64) {
        let shown = lock.entries.len();
        eprintln!(
            "These are {shown} of the {} clients of {}.",
            lock.total,
            text::quoted(&lock.name)
        );
    }
    if found.is_incomplete {
        eprintln!(
            "Warning: the keyspace has too many leases or locks to list all. Name one with --lock."
        );
    }
    clients::warn_of_missing(renewals.coverage.as_ref());
    Ok(())
}
