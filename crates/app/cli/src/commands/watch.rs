//! `watch`: prints events, or runs a command for each event.

use std::ffi::OsString;

use clap::Parser as _;
use client::{Watch, WatchError, Watcher};
use proto::mvccpb;
use text::lines::Lines;
use tokio::sync::{broadcast, mpsc};

use super::Cluster;
use super::argument::ByteArg;
use super::time::parse_time;
use super::words::split;
use crate::exit::{Exit, Result};
use crate::print::kv::Watched;
use crate::print::{print, print_text};

/// The number of progress requests that may wait for a slow watch in interactive mode.
const PROGRESS_QUEUE_MAX: usize = 16;

/// Print changes of keys as they happen
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
If a connection or a member fails, the watch continues on another one, without lost or duplicate
events.

Examples:
  quorate watch colour                        watch one key
  quorate watch /jobs/ --prefix --prev-kv     watch all jobs, and print the previous values
  quorate watch colour --rev 7                print all events since revision 7, then new ones
  quorate watch colour --since 10m            begin with the events of the last ten minutes
  quorate watch /jobs/ --prefix -- sh -c 'echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY'
                                              run a command for each event
  quorate watch -i                            read lines like: watch a --prefix, or: progress")]
pub(crate) struct WatchArgs {
    /// The key, or the first key of a key range
    #[arg(required_unless_present = "interactive")]
    key: Option<ByteArg>,
    /// The end of the key range, which excludes it
    range_end: Option<ByteArg>,
    /// Command to run for each event. Its environment contains ETCD_WATCH_{REVISION,EVENT_TYPE,KEY,VALUE}; the last three are
    /// quoted as in Go
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Watch all keys that start with KEY; an empty KEY selects all keys
    #[arg(long)]
    prefix: bool,
    /// Start at this revision; 0 for the next one
    #[arg(long, value_name = "N", default_value_t = 0)]
    rev: i64,
    /// Start after this time: 14:02, '2026-12-31 14:02:30', 2026-12-31T13:02:30Z, or a duration before now such as 10m
    #[arg(long, value_name = "WHEN", value_parser = parse_time, conflicts_with = "rev")]
    since: Option<u64>,
    /// Print the previous value, too
    #[arg(long)]
    prev_kv: bool,
    /// Print the progress of the watch from time to time
    #[arg(long)]
    progress_notify: bool,
    /// Read watches and progress requests from stdin, one per line
    #[arg(short, long, conflicts_with_all = ["key", "command", "prefix", "rev", "since", "prev_kv", "progress_notify"])]
    interactive: bool,
}

/// A line in interactive mode.
#[derive(Debug, clap::Parser)]
#[command(no_binary_name = true)]
enum Line {
    Watch(WatchArgs),
    Progress,
}

impl WatchArgs {
    fn request(&self) -> Result<Watch> {
        let key = self.key.clone().unwrap_or_default();
        let mut watch = match &self.range_end {
            Some(_) if self.prefix => {
                return Err(Exit::bad_args(
                    "`range_end` and `--prefix` are mutually exclusive: bad number of arguments",
                ));
            }
            Some(end) => Watch::range(key, end.clone()),
            None if self.prefix => Watch::prefix(key),
            None => Watch::key(key),
        };
        watch.0.start_revision = self.rev;
        watch.0.prev_kv = self.prev_kv;
        watch.0.progress_notify = self.progress_notify;
        Ok(watch)
    }

    /// Runs the command.
    ///
    /// # Errors
    /// If the arguments are invalid, or the server ends the watch.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        if self.interactive {
            return interactive(cluster).await;
        }
        let (_keep, progress) = broadcast::channel(PROGRESS_QUEUE_MAX);
        follow(self, cluster, progress).await
    }
}

/// Prints the events of one watch until the server ends it.
async fn follow(
    mut args: WatchArgs,
    cluster: Cluster,
    mut progress: broadcast::Receiver<()>,
) -> Result<()> {
    if let Some(time_ms) = args.since {
        args.rev = cluster.client.revision_at(time_ms, false).await?.saturating_add(1);
    }
    let mut watcher = match cluster.client.watch(args.request()?).await {
        Ok(watcher) => watcher,
        Err(error) => return report_end(&cluster, error),
    };
    loop {
        let Some(batch) = next_batch(&mut watcher, &mut progress).await.transpose() else {
            continue;
        };
        match batch {
            Ok(batch) => {
                let revision = batch.header.revision;
                if batch.events.is_empty() {
                    print_text(&format!("progress notify: {revision}\n"))?;
                }
                let watched =
                    Watched { header: batch.header, events: batch.events, ..Default::default() };
                print(&watched, cluster.style)?;
                for event in &watched.events {
                    run_command(&args.command, revision, event).await?;
                }
            }
            Err(error) => return report_end(&cluster, error),
        }
    }
}

/// Returns the next batch, or `None` after a progress request.
async fn next_batch(
    watcher: &mut Watcher,
    progress: &mut broadcast::Receiver<()>,
) -> std::result::Result<Option<client::Batch>, WatchError> {
    tokio::select! {
        batch = watcher.next() => batch.map(Some),
        Ok(()) = progress.recv() => {
            watcher.request_progress().await;
            Ok(None)
        }
    }
}

fn report_end(cluster: &Cluster, error: WatchError) -> Result<()> {
    let (compact_revision, reason) = match &error {
        WatchError::Compacted { compact_revision } => {
            (*compact_revision, "etcdserver: mvcc: required revision has been compacted".to_owned())
        }
        WatchError::Canceled(reason) => (0, reason.clone()),
        WatchError::Rejected(_) | WatchError::Malformed(_) => return Err(error.into()),
    };
    eprintln!("watch was canceled ({reason})");
    let cancel_reason = if compact_revision == 0 { reason } else { String::new() };
    let end = Watched { compact_revision, canceled: true, cancel_reason, ..Default::default() };
    print(&end, cluster.style)?;
    Err(Exit::interrupted("watch is canceled by the server"))
}

async fn run_command(command: &[OsString], revision: i64, event: &mvccpb::Event) -> Result<()> {
    let Some((program, args)) = command.split_first() else {
        return Ok(());
    };
    let kind = match event.r#type() {
        mvccpb::event::EventType::Put => "PUT",
        mvccpb::event::EventType::Delete => "DELETE",
    };
    let kv = event.kv.clone().unwrap_or_default();
    let quoted = |bytes: &[u8]| crate::print::text::quoted(bytes);
    let status = tokio::process::Command::new(program)
        .args(args)
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", quoted(kind.as_bytes()))
        .env("ETCD_WATCH_KEY", quoted(&kv.key))
        .env("ETCD_WATCH_VALUE", quoted(&kv.value))
        .status()
        .await
        .map_err(|e| Exit::failed(format!("{}: {e}", program.display())))?;
    if status.success() {
        return Ok(());
    }
    Err(Exit::child(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}

/// Reads stdin in a thread, which ends with the process. A line that is cut off could name another key, so it counts as the end.
fn lines_of_stdin() -> mpsc::Receiver<std::io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut lines = Lines::new(std::io::stdin().lock());
        loop {
            let line = match lines.read() {
                Ok(Some(line)) if line.is_complete => Ok(line.bytes),
                Ok(_) => return,
                Err(error) => Err(error),
            };
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Starts a watch for each line `watch ...` from stdin. The line `progress` requests the progress of all watches.
async fn interactive(cluster: Cluster) -> Result<()> {
    let (progress, _) = broadcast::channel(PROGRESS_QUEUE_MAX);
    let (ends, mut ended) = mpsc::channel::<Exit>(1);
    let mut lines = lines_of_stdin();
    loop {
        let line = tokio::select! {
            line = lines.recv() => line.transpose().map_err(Exit::invalid_input)?,
            Some(exit) = ended.recv() => return Err(exit),
        };
        let Some(line) = line else {
            return Err(Exit::invalid_input("error reading watch request line: EOF"));
        };
        let shown = text::printable(&line);
        let words =
            split(&line).map_err(|cause| Exit::invalid_input(format!("{shown}: {cause}")))?;
        if words.is_empty() {
            continue;
        }
        match Line::try_parse_from(words) {
            Ok(Line::Progress) => {
                let _fails_without_watches = progress.send(());
            }
            Ok(Line::Watch(args)) => {
                let (cluster, progress) = (cluster.clone(), progress.subscribe());
                let ends = ends.clone();
                tokio::spawn(async move {
                    if let Err(exit) = follow(args, cluster, progress).await {
                        let _already_ending = ends.send(exit).await;
                    }
                });
            }
            Err(error) => eprintln!("Invalid command {shown}: {error}"),
        }
    }
}
