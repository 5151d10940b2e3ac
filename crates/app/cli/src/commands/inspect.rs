//! `inspect`: reads the data directory of a stopped node.

use std::collections::BTreeMap;
use std::io::{BufWriter, ErrorKind, Write as _};
use std::path::PathBuf;

use catalog::Catalog as _;
use storage::DataDirError;
use storage::inspect::{Corruption, InspectError, Inspector, LogRecord, Replica};

use crate::exit::{Exit, Result};
use crate::print::{Format, Style, inspect, print};

/// Read the data directory of a stopped node, and verify its checksums
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
A node stores each write in its log first. From time to time a flush writes the state of a range
to the files of the engine. Without a command, this prints a summary of both.

Stop the node first, or use a copy of its directory. The command changes nothing, and only needs
the permission to read. The exit code is 65 if it finds corruption.

Examples:
  quorate debug inspect --data-dir /var/lib/quorate/data
  quorate debug inspect verify                  is anything corrupt, and where?
  quorate debug inspect ranges                  how far has each replica come?
  quorate debug inspect log --range 1 | tail    what did a replica write last?
  quorate debug inspect files -w json")]
pub(crate) struct InspectArgs {
    /// Directory with the data
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        default_value = "quorate.data",
        env = "ETCD_DATA_DIR",
        hide_env_values = true
    )]
    data_dir: PathBuf,
    /// Directory with the log, if the node runs with --wal-dir
    #[arg(long, global = true, value_name = "DIR", env = "ETCD_WAL_DIR", hide_env_values = true)]
    wal_dir: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<InspectCommand>,
}

#[derive(Debug, Clone, clap::Subcommand)]
enum InspectCommand {
    /// List the replicas with their Raft state and their flushed state
    #[command(after_help = "\
TERM, VOTE and COMMIT are the hard state of Raft. The log has the entries FIRST to LAST.
APPLIED is the last flushed entry. REVISION, KEYS and SIZE describe the flushed state, so they
lack later entries; the next start applies those again. SIZE includes the history, uncompressed.
KEYSPACE comes from the flushed state of range 1, the catalog, so it is missing for a newer range.")]
    Ranges,
    /// List the records of the log, the oldest first
    #[command(after_help = "\
An `entry` replaces the entries of its range from its index on. `carried` is a copy that has freed an
old file. `state` stores the hard state of Raft, and removes the entries up to its index. `reset`
removes all entries, and `forget` the range. The node also keeps its liveness record in the log.

The list includes replaced records, and continues after corruption. -w json prints an object per line.")]
    Log {
        /// List only the records of this range
        #[arg(long, value_name = "ID")]
        range: Option<u64>,
        /// Print the bytes of each entry. They contain keys and values
        #[arg(long)]
        data: bool,
    },
    /// List the files of the engine
    #[command(after_help = "\
The engine has four tables, which all ranges share. A table consists of runs; run 0 is the oldest.
A run uses slices of files. DISK is the size of a file, ROWS that of its rows before compression, and
USED that of the rows in its slices.")]
    Files,
    /// Verify all checksums, and name the file and the offset of each corruption
    #[command(after_help = "\
An incomplete write at the end of the log is not corruption: no client has received a response for it.
`quorate node repair` restores a corrupt node from the others.")]
    Verify,
}

impl InspectArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If a node uses the directory, or the directory is corrupt or cannot be read.
    pub(crate) fn run(self, style: Style) -> Result<()> {
        let inspector = Inspector::open(&self.data_dir, self.wal_dir.as_deref())?;
        match self.command {
            None => {
                let (identity, log) = (inspector.identity()?, inspector.log()?);
                let (files, replicas) = (inspector.files()?, inspector.replicas(&log)?);
                print(&inspect::summary(identity, &log, &files, &replicas), style)
            }
            Some(InspectCommand::Ranges) => {
                let replicas = inspector.replicas(&inspector.log()?)?;
                print(&inspect::ranges(&replicas, &keyspaces(&inspector, &replicas)), style)
            }
            Some(InspectCommand::Log { range, data }) => records(&inspector, range, data, style),
            Some(InspectCommand::Files) => print(&inspect::files(&inspector.files()?), style),
            Some(InspectCommand::Verify) => {
                let verified = inspector.verify();
                print(&inspect::verified(&verified), style)?;
                match verified.corruption.is_empty() {
                    true => Ok(()),
                    false => Err(Exit::corrupt(
                        "the data is corrupt. `quorate node repair` restores it from the other nodes",
                    )),
                }
            }
        }
    }
}

/// The names of the keyspaces by their ranges, as far as the flushed state of the catalog has them.
fn keyspaces(inspector: &Inspector, replicas: &BTreeMap<u64, Replica>) -> BTreeMap<u64, String> {
    let system = catalog::SYSTEM_RANGE.0;
    let flushed_state = replicas.get(&system).and_then(|replica| replica.flushed_state);
    let view = flushed_state.and_then(|state| inspector.view(system, &state));
    let placed = view.and_then(|view| view.all_placed().ok()).unwrap_or_default();
    let name = |one: &catalog::Placed| match one.range.sequencer() {
        Some(_) => format!("{} (from {})", one.keyspace.name, mvcc::shown_key(&one.range.start)),
        None if one.is_sequencer() => format!("{} (sequencer)", one.keyspace.name),
        None => one.keyspace.name.clone(),
    };
    let names = placed.iter().map(|one| (one.range.id().0, name(one)));
    names.chain([(system, catalog::SYSTEM_KEYSPACE.to_owned())]).collect()
}

/// Prints the records one by one, because a log may be larger than the memory.
fn records(inspector: &Inspector, range: Option<u64>, data: bool, style: Style) -> Result<()> {
    if !matches!(style.format, Format::Simple | Format::Json) {
        return Err(Exit::bad_feature("the log has only the output formats simple and json"));
    }
    let mut out = BufWriter::new(std::io::stdout().lock());
    let is_wanted = |record: &LogRecord<'_>| range.is_none_or(|range| range == record.group.0);
    let mut write = || {
        out.write_all(inspect::record_headings(style).as_bytes())?;
        inspector.records(|record| match is_wanted(record) {
            true => out.write_all(inspect::record(record, data, style)?.as_bytes()),
            false => Ok(()),
        })?;
        out.flush()
    };
    match write() {
        Ok(()) => Ok(inspector.log().map(drop)?),
        // A reader such as `head` has seen enough.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        Err(error) => Err(Exit::io(error)),
    }
}

impl From<InspectError> for Exit {
    fn from(error: InspectError) -> Self {
        match error {
            InspectError::DataDir(DataDirError::InUse { .. }) => {
                Self::failed(format!("{error}. Stop the node before you inspect its data"))
            }
            InspectError::DataDir(DataDirError::Io { .. }) => Self::io(error),
            InspectError::DataDir(_) => Self::failed(error),
            InspectError::NoData(_) => Self::failed(format!("{error}. Check --data-dir")),
        }
    }
}

impl From<Corruption> for Exit {
    fn from(corruption: Corruption) -> Self {
        Self::corrupt(format!("{corruption}. `quorate debug inspect verify` lists all corruption"))
    }
}
