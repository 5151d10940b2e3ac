//! `quorate guard`: prefixes that only the holder of a lock may write.

use std::collections::BTreeMap;

use bytes::Bytes;
use client::{Client, Code, Get};

use super::argument::{ByteArg, escaped_key};
use super::inherited::parse_fencing_token;
use super::{Cluster, Global};
use crate::exit::{Exit, Result};
use crate::print::guard::{self, LockState};
use crate::print::print;

/// Let only the current holder of a lock write the keys of a prefix
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
A lock alone does not exclude: its holder can pause, lose the lock, wake up and write. So each holder
has a fencing token, a number that is higher than that of all earlier holders. A guard refuses each
write to its prefix that lacks the current fencing token, also for root. Reads need none.

Examples:
  quorate guard add /jobs/ --lock /locks/jobs
  quorate put /jobs/a 1                               refused: it has no fencing token
  quorate lock /locks/jobs -- quorate put /jobs/a 1   the fencing token is in the environment
  quorate guard list
  quorate guard check --lock /locks/jobs 41           for a resource outside the store
  quorate guard remove /jobs/")]
pub(crate) enum GuardCommand {
    /// Bind a prefix to a lock or an election. This needs the role root
    #[command(after_help = "\
The prefix may overlap neither that of another guard, nor the keys NAME/... of the lock of any guard.
Several prefixes can have the same lock. Guarded keys are still deleted when their leases end.

Examples:
  quorate guard add /jobs/ --lock /locks/jobs
  quorate guard add /schedule/ --election /primary")]
    Add {
        /// The prefix. Write a backslash as \x5c, and any other byte in the same way
        #[arg(value_parser = escaped_key())]
        prefix: Bytes,
        #[command(flatten)]
        name: LockName,
    },
    /// List the guards, with the holders of their locks
    #[command(after_help = "\
HOLDER is the value that a leader has proposed, or else the lease of the holder. The state is hidden
if you may not read the keys of the lock. `quorate lock NAME --who` shows users and addresses.")]
    List,
    /// Remove a guard, and keep its keys. This needs the role root
    Remove {
        /// The whole prefix, as in `quorate guard list`
        #[arg(value_parser = escaped_key())]
        prefix: Bytes,
    },
    /// Ask whether a fencing token is that of the current holder
    #[command(after_help = "\
This is for a resource outside the store. The lock needs no guard. It can change hands right after the
answer, so the resource should also refuse a fencing token that is lower than one it has accepted.

Exit codes:
  0   the fencing token is current
  7   it is not: the lock is free, or has another holder
  1   unknown: the cluster has not answered, or you may not read the keys of the lock

Examples:
  quorate guard check --lock deploy 41
  quorate lock deploy -- sh -c './build && quorate guard check --lock deploy && ./publish'")]
    Check {
        #[command(flatten)]
        name: LockName,
        /// The fencing token. Of several, separated by commas, one must be current [default: $QUORATE_FENCING_TOKEN]
        #[arg(value_name = "TOKEN", value_delimiter = ',', value_parser = parse_fencing_token)]
        tokens: Vec<i64>,
    },
}

/// The store does not distinguish locks from elections.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct LockName {
    /// The name that `quorate lock` or `quorate elect` uses
    #[arg(long, visible_alias = "election", value_name = "NAME")]
    lock: ByteArg,
}

impl GuardCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails, or a fencing token is not current.
    pub(crate) async fn run(
        self,
        Cluster { client, style }: &Cluster,
        global: &Global,
    ) -> Result<()> {
        match self {
            Self::Add { prefix, name } => {
                client.guard_add(prefix.clone(), name.lock.clone()).await?;
                if name.lock.ends_with(b"/") {
                    eprintln!(
                        "Warning: the last slash is part of the lock's name, so its clients must also name it"
                    );
                }
                print(&guard::added(&prefix, &name.lock), *style)
            }
            Self::Remove { prefix } => {
                client.guard_remove(prefix.clone()).await?;
                print(&guard::removed(&prefix), *style)
            }
            Self::List => {
                let guards = client.guards().await?.guards;
                let mut locks = BTreeMap::new();
                for guard in &guards {
                    if !locks.contains_key(&guard.lock) {
                        locks.insert(guard.lock.clone(), read_lock(client, &guard.lock).await?);
                    }
                }
                print(&guard::listing(&guards, &locks), *style)
            }
            Self::Check { name, tokens } => {
                let tokens = if tokens.is_empty() { global.fencing_tokens()? } else { tokens };
                let Some(&first) = tokens.first() else {
                    return Err(Exit::bad_args(
                        "name a fencing token, or run this command under `quorate lock`",
                    ));
                };
                let mut answer = client.check_fencing_token(name.lock, first).await?;
                answer.is_current |= tokens.contains(&answer.current_token);
                print(&guard::checked(&answer), *style)?;
                if answer.is_current { Ok(()) } else { Err(Exit::negative_result()) }
            }
        }
    }
}

async fn read_lock(client: &Client, name: &[u8]) -> Result<LockState> {
    let oldest = Get::prefix([name, b"/"].concat()).oldest_first().limit(1);
    let mut found = match client.get(oldest).await {
        Err(client::Error::Rejected(status)) if status.code == Code::PermissionDenied => {
            return Ok(LockState::Hidden);
        }
        outcome => outcome?,
    };
    Ok(match found.kvs.pop() {
        Some(holder) => LockState::Held { holder, waiters: found.count - 1 },
        None => LockState::Free,
    })
}
