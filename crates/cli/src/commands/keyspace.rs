//! `quorate keyspace`: creates, lists, changes, copies and deletes keyspaces.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use client::Client;
use proto::quoratepb as pb;
use tokio::task::JoinSet;

use super::{Cluster, restore};
use crate::exit::{Exit, Result};
use crate::print::keyspace::{KeyspaceDetails, KeyspaceList};
use crate::print::{Format, print, print_text, text};

/// The number of keyspaces that one command creates or deletes at the same time.
const CALLS_AT_ONCE: usize = 128;

/// How often a long command prints its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The number of chunks of an import that wait for the connection. Each has up to 256 KiB.
const CHUNKS_QUEUE_LEN: usize = 8;

/// Manage keyspaces: many isolated etcds in one cluster
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
Each keyspace has its own keys, revisions, leases, watches, users and quota. The keyspace default
always exists. If it has authentication, these commands need its role root.

Examples:
  quorate keyspace create team-a --quota 2GiB
  quorate --keyspace team-a put colour red
  quorate keyspace list

Other clients select a keyspace by its address: see --listen-keyspace-urls and --keyspace-domain
in `quorate start --help`.")]
pub(crate) enum KeyspaceCommand {
    /// Create empty keyspaces
    Create {
        /// 1 to 63 lowercase letters, digits and inner hyphens
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        settings: Settings,
    },
    /// List all keyspaces
    List,
    /// Show a keyspace with its replicas
    Show {
        /// The name of the keyspace
        name: String,
    },
    /// Change the quota of a keyspace
    Update {
        /// The name of the keyspace
        name: String,
        /// The size from which writes are refused, such as 2GiB; 0 removes the quota
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        quota: u64,
    },
    /// Create a keyspace with the keys, history, leases, users and roles of another one
    Copy {
        /// The existing keyspace. Writes to it during the copy are not copied
        from: String,
        /// The new keyspace
        to: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Create a keyspace from a snapshot of a keyspace or of any etcd
    Restore {
        /// The new keyspace
        name: String,
        /// The snapshot. The command needs about twice its size in the temporary directory (TMPDIR)
        file: PathBuf,
        /// Accept a file without a checksum, such as member/snap/db in a data directory of etcd
        #[arg(long)]
        skip_hash_check: bool,
        /// Increase the revision by this number and compact the history, so that clients discard their caches
        #[arg(long, value_name = "N", default_value_t = 0)]
        bump_revision: u64,
        #[command(flatten)]
        settings: Settings,
    },
    /// Delete keyspaces with all their data
    Delete {
        /// The names of the keyspaces
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Do not ask. Without a terminal, this option is required
        #[arg(long)]
        yes: bool,
    },
}

/// The settings of a new keyspace.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Settings {
    /// The size from which writes are refused, such as 2GiB [default: no quota]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    quota: Option<u64>,
    /// Begin with authentication enabled, and with this password for the keyspace's user root
    #[arg(long, value_name = "TEXT", env = "QUORATE_ROOT_PASSWORD", hide_env_values = true)]
    root_password: Option<String>,
    /// Allow a keyspace without authentication, although default has it. Anyone who can connect can use it
    #[arg(long, conflicts_with = "root_password")]
    anonymous: bool,
}

impl Settings {
    fn request(&self, name: String, copy_of: String) -> pb::KeyspaceCreateRequest {
        let (quota_bytes, anonymous) = (self.quota.unwrap_or(0), self.anonymous);
        let root_password = self.root_password.clone().unwrap_or_default();
        pb::KeyspaceCreateRequest { name, quota_bytes, copy_of, root_password, anonymous }
    }
}

impl KeyspaceCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails. With several names, the keyspaces of some may have changed.
    pub(crate) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let (verb, keyspaces) = match self {
            Self::List => return print(&KeyspaceList(client.keyspaces().await?), *style),
            Self::Show { name } => {
                let (keyspace, members) =
                    (client.keyspace(&name).await?, client.members(false).await?);
                return print(&KeyspaceDetails { keyspace, members: members.members }, *style);
            }
            Self::Delete { names, yes } => return delete(client, names, yes).await,
            Self::Create { names, settings } => {
                let create = |name| {
                    let (client, request) = (client.clone(), settings.request(name, String::new()));
                    async move { client.keyspace_create(&request).await }
                };
                ("created", for_each(names, create).await?)
            }
            Self::Update { name, quota } => {
                ("updated", vec![client.keyspace_update(&name, quota).await?])
            }
            Self::Copy { from, to, settings } => {
                let request = settings.request(to, from);
                ("created", vec![waiting("copying", client.keyspace_create(&request)).await?])
            }
            Self::Restore { name, file, skip_hash_check, bump_revision, settings } => {
                let request = settings.request(name, String::new());
                (
                    "restored",
                    vec![import(client, request, &file, skip_hash_check, bump_revision).await?],
                )
            }
        };
        match (style.format, &keyspaces[..]) {
            (Format::Simple, [one]) => print_text(&format!("Keyspace {} {verb}\n", one.name)),
            (Format::Simple, many) => print_text(&format!("{} keyspaces {verb}\n", many.len())),
            _ => print(&KeyspaceList(keyspaces), *style),
        }
    }
}

/// Makes one call for each name, several at the same time. After an error, it begins no further ones.
async fn for_each<T, F>(names: Vec<String>, call: impl Fn(String) -> F) -> Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = client::Result<T>> + Send + 'static,
{
    for name in &names {
        etcd::check_keyspace_name(name)
            .map_err(|error| Exit::bad_args(format!("{name:?}: {error}")))?;
    }
    let (count, mut names) = (names.len(), names.into_iter());
    let (mut running, mut done, mut failure) = (JoinSet::new(), Vec::new(), None);
    let mut reported = Instant::now();
    loop {
        let room = if failure.is_none() { CALLS_AT_ONCE - running.len() } else { 0 };
        names.by_ref().take(room).for_each(|name| drop(running.spawn(call(name))));
        let Some(result) = running.join_next().await else { break };
        match result.map_err(Exit::failed)? {
            Ok(value) => done.push(value),
            Err(error) => failure = failure.or(Some(error)),
        }
        if reported.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("{} of {count}", done.len());
            reported = Instant::now();
        }
    }
    if failure.is_some() && count > 1 {
        eprintln!("{} of {count} have succeeded: see `quorate keyspace list`", done.len());
    }
    failure.map_or(Ok(done), |error| Err(error.into()))
}

/// Reports regularly that a call is still running.
async fn waiting<T>(what: &str, call: impl Future<Output = T>) -> T {
    let (began, mut call) = (Instant::now(), std::pin::pin!(call));
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, call.as_mut()).await {
            Ok(result) => return result,
            Err(_) => eprintln!("{what}: {} s", began.elapsed().as_secs()),
        }
    }
}

async fn delete(client: &Client, names: Vec<String>, yes: bool) -> Result<()> {
    let what = match &names[..] {
        [name] => format!("keyspace {name}"),
        _ => format!("{} keyspaces", names.len()),
    };
    if !yes && !is_confirmed(&format!("Delete {what} with all data? This cannot be undone"))? {
        return Err(Exit::failed("nothing was deleted"));
    }
    let delete = |name: String| {
        let client = client.clone();
        async move { client.keyspace_delete(&name).await }
    };
    for_each(names, delete).await?;
    print_text(&format!("Deleted {what}\n"))
}

fn is_confirmed(question: &str) -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        return Err(Exit::bad_args("a deletion cannot be undone: confirm it with --yes"));
    }
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(Exit::io)?;
    Ok(["y", "yes"].contains(&answer.trim()))
}

/// Converts a snapshot to a state in a temporary directory, and sends this state.
async fn import(
    client: &Client,
    request: pb::KeyspaceCreateRequest,
    file: &Path,
    skip_hash_check: bool,
    bump_revision: u64,
) -> Result<pb::Keyspace> {
    etcd::check_keyspace_name(&request.name).map_err(Exit::bad_args)?;
    let dir = tempfile::tempdir().map_err(Exit::io)?;
    let view = restore::temporarily(file, skip_hash_check, bump_revision, dir.path())?;
    let client = Client::new(client::Config {
        stream_queue_max: CHUNKS_QUEUE_LEN,
        ..client.config().clone()
    });
    let mut chunks = view.export().map(|chunk| chunk.map_err(Exit::io));
    let import =
        client.keyspace_import(request, chunks.next().transpose()?.unwrap_or_default()).await?;
    let (mut sent, mut reported) = (0, Instant::now());
    for chunk in chunks {
        let chunk = chunk?;
        sent += chunk.len() as u64;
        if !import.send(chunk).await {
            break;
        }
        if reported.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("sent: {}", text::size(sent));
            reported = Instant::now();
        }
    }
    Ok(waiting("replicating", import.finish()).await?)
}

/// Parses a number of bytes with an optional decimal or binary unit.
fn parse_size(text: &str) -> std::result::Result<u64, String> {
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let unit = unit.trim().to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let (prefix, base) = unit.strip_suffix('i').map_or((unit, 1000_u64), |prefix| (prefix, 1024));
    let power = (0..)
        .zip(["", "k", "m", "g", "t"])
        .find_map(|(power, known)| (known == prefix).then_some(power));
    let bytes = || number.parse::<u64>().ok()?.checked_mul(base.pow(power?));
    bytes().ok_or_else(|| {
        "expected a whole number with an optional unit, such as 500MB or 2GiB".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_decimal_or_binary_units() {
        for (text, bytes) in
            [("0", 0), ("7B", 7), ("500MB", 500_000_000), ("2GiB", 2 << 30), ("3 Ki", 3072)]
        {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in ["", "GiB", "-1", "1.5GB", "2XB", "99999999999TB"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }
}
