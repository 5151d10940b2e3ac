//! `put`, `get`, `del` and `compact`.

use std::io::Read as _;
use std::time::Duration;

use bytes::Bytes;
use client::kv::prefix_end;
use client::{Delete, Get, Put};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::argument::ByteArg;
use super::time::parse_time;
use super::{Cluster, lease_id};
use crate::exit::{Exit, Result};
use crate::print::text::{duration, parse_duration, size};
use crate::print::{Format, Style, print, print_text};

/// The bound for a value on stdin. No server accepts as much.
const VALUE_BYTES_MAX: u64 = 256 << 20;

/// Write a key
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Examples:
  quorate put colour red                 write a key
  quorate put colour red --prev-kv       also print the previous value
  quorate put config < settings.toml     read the value from stdin
  quorate put job/7 run --lease 694d8c   delete the key when the lease ends
  quorate put temperature -- -3          write a value that starts with a hyphen")]
pub(crate) struct PutArgs {
    /// The key
    key: ByteArg,
    /// The value [default: all bytes of stdin, which must not be empty]
    value: Option<ByteArg>,
    /// Attach the key to this lease (hexadecimal id)
    #[arg(long, value_name = "ID", default_value = "0")]
    lease: String,
    /// Print the previous value, too
    #[arg(long)]
    prev_kv: bool,
    /// Keep the current value and change only the lease
    #[arg(long)]
    ignore_value: bool,
    /// Keep the current lease and change only the value
    #[arg(long)]
    ignore_lease: bool,
}

impl PutArgs {
    /// Creates the request. `stdin` states whether to read a missing value from stdin.
    ///
    /// # Errors
    /// If the value is missing, or is given together with `--ignore-value`.
    pub(crate) fn request(self, stdin: bool) -> Result<Put> {
        if self.key.is_empty() {
            return Err(Exit::bad_args("the key is empty"));
        }
        let value = match (self.value, self.ignore_value) {
            (Some(_), true) => {
                return Err(Exit::bad_args(
                    "put command needs only 1 argument when --ignore-value is set",
                ));
            }
            (None, true) => Bytes::new(),
            (Some(value), false) => value.into(),
            (None, false) if stdin => value_from_stdin()?,
            (None, false) => return Err(Exit::bad_args("the value is missing")),
        };
        let mut request = Put::new(self.key, value).lease(lease_id(&self.lease)?);
        request.0.prev_kv = self.prev_kv;
        request.0.ignore_value = self.ignore_value;
        request.0.ignore_lease = self.ignore_lease;
        Ok(request)
    }

    /// Runs the command.
    ///
    /// # Errors
    /// If the arguments are invalid or the request fails.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        let request = self.request(true)?;
        print(&cluster.client.put(request).await?, cluster.style)
    }
}

/// Empty input usually comes from a program that has failed, so it must not erase a value.
fn value_from_stdin() -> Result<Bytes> {
    let mut value = Vec::new();
    std::io::stdin().take(VALUE_BYTES_MAX + 1).read_to_end(&mut value).map_err(Exit::io)?;
    if value.is_empty() {
        return Err(Exit::bad_args(
            "stdin is empty, so nothing was written. For an empty value, pass '' after the key",
        ));
    }
    if value.len() as u64 > VALUE_BYTES_MAX {
        return Err(Exit::invalid_input(format!("stdin has more than {}", size(VALUE_BYTES_MAX))));
    }
    Ok(value.into())
}

/// The arguments that select a key or a range of keys.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Span {
    /// The key, or the first key of a key range
    #[arg(allow_hyphen_values = false)]
    key: ByteArg,
    /// The end of the key range, which excludes it
    range_end: Option<ByteArg>,
    /// Select all keys that start with KEY; an empty KEY selects all keys
    #[arg(long)]
    prefix: bool,
    /// Select all keys from KEY on
    #[arg(long)]
    from_key: bool,
}

impl Span {
    /// The key and the range end, as the protocol requires them.
    ///
    /// # Errors
    /// If the options contradict each other.
    pub(crate) fn bounds(self) -> Result<(Bytes, Bytes)> {
        if self.prefix && self.from_key {
            return Err(Exit::bad_args(
                "`--prefix` and `--from-key` cannot be set at the same time, choose one",
            ));
        }
        if (self.prefix || self.from_key) && self.range_end.is_some() {
            return Err(Exit::bad_args(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
            ));
        }
        let key = Bytes::from(self.key);
        let first = if key.is_empty() { Bytes::from_static(b"\0") } else { key.clone() };
        Ok(match self.range_end {
            Some(end) => (key, end.into()),
            None if self.prefix => (first, prefix_end(&key)),
            None if self.from_key => (first, Bytes::from_static(b"\0")),
            None => (key, Bytes::new()),
        })
    }
}

/// Read a key or a range of keys
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Examples:
  quorate get colour                          print a key and its value
  quorate get colour --print-value-only       print only the value
  quorate get /jobs/ --prefix --keys-only     list the keys that start with /jobs/
  quorate get a f                             keys from a up to f, without f
  quorate get '' --from-key --limit 10        the first ten keys
  quorate get colour --rev 7                  the value at revision 7
  quorate get colour --at 10m                 the value ten minutes ago; or --at 14:02
  quorate get /jobs/ --prefix --sort-by modify --order descend --limit 1
                                              the key that was written last
  quorate get colour -w json                  include revisions; keys and values are base64
  quorate get colour --consistency s          faster, but the value may be outdated
  quorate get colour --max-staleness 5s       as fast, and outdated by at most 5 seconds")]
pub(crate) struct GetArgs {
    #[command(flatten)]
    span: Span,
    /// Maximum number of keys; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 0)]
    limit: i64,
    /// Read at this revision; 0 for the newest
    #[arg(long, value_name = "N", default_value_t = 0)]
    rev: i64,
    /// Read at this time: 14:02, '2026-12-31 14:02:30', 2026-12-31T13:02:30Z, or a duration before now such as 10m
    #[arg(long, value_name = "WHEN", value_parser = parse_time, conflicts_with_all = ["rev", "max_staleness"])]
    pub(super) at: Option<u64>,
    /// Sort by create, key, modify, value or version
    #[arg(long, value_name = "WHAT", default_value = "")]
    sort_by: String,
    /// Sort order: ascend or descend
    #[arg(long, value_name = "ORDER", default_value = "")]
    order: String,
    /// l: linearizable, returns the latest value; s: serializable, the member responds from its own state, which may be
    /// outdated
    #[arg(long, value_name = "l|s", default_value = "l")]
    consistency: String,
    /// Accept a response that lacks the writes of this time, such as 5s. The member then rarely waits for the leader
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "consistency")]
    pub(super) max_staleness: Option<Duration>,
    /// Only keys that were created at this revision or later
    #[arg(long, value_name = "N", default_value_t = 0, hide_short_help = true)]
    min_create_rev: i64,
    /// Only keys that were created at this revision or earlier; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 0, hide_short_help = true)]
    max_create_rev: i64,
    /// Only keys that were last written at this revision or later
    #[arg(long, value_name = "N", default_value_t = 0, hide_short_help = true)]
    min_mod_rev: i64,
    /// Only keys that were last written at this revision or earlier; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 0, hide_short_help = true)]
    max_mod_rev: i64,
    /// Print keys without values
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys
    #[arg(long)]
    count_only: bool,
    /// Print only the values (simple format)
    #[arg(long)]
    print_value_only: bool,
}

impl GetArgs {
    /// Creates the request.
    ///
    /// # Errors
    /// If options contradict each other or have invalid values.
    pub(crate) fn request(self) -> Result<Get> {
        let (key, range_end) = self.span.bounds()?;
        let target = match self.sort_by.to_ascii_uppercase().as_str() {
            "" | "KEY" => SortTarget::Key,
            "CREATE" => SortTarget::Create,
            "MODIFY" => SortTarget::Mod,
            "VALUE" => SortTarget::Value,
            "VERSION" => SortTarget::Version,
            _ => return Err(Exit::bad_feature(format!("bad sort target {}", self.sort_by))),
        };
        let order = match self.order.to_ascii_uppercase().as_str() {
            "" => SortOrder::None,
            "ASCEND" => SortOrder::Ascend,
            "DESCEND" => SortOrder::Descend,
            _ => return Err(Exit::bad_feature(format!("bad sort order {}", self.order))),
        };
        // The server returns keys in ascending order by default.
        let order = match (target, order) {
            (SortTarget::Key, SortOrder::Ascend) => SortOrder::None,
            (_, order) => order,
        };
        let mut get = Get::range(key, range_end).sorted(target, order);
        get.0.serializable = match self.consistency.as_str() {
            "l" => false,
            "s" => true,
            other => return Err(Exit::bad_feature(format!("unknown consistency flag {other:?}"))),
        };
        get.0.limit = self.limit;
        get.0.revision = self.rev;
        get.0.min_create_revision = self.min_create_rev;
        get.0.max_create_revision = self.max_create_rev;
        get.0.min_mod_revision = self.min_mod_rev;
        get.0.max_mod_revision = self.max_mod_rev;
        get.0.keys_only = self.keys_only;
        get.0.count_only = self.count_only;
        Ok(get)
    }

    /// Runs the command.
    ///
    /// # Errors
    /// If the arguments are invalid or the request fails.
    pub(crate) async fn run(mut self, cluster: Cluster) -> Result<()> {
        let style = Style { value_only: self.print_value_only, ..cluster.style };
        if self.print_value_only && style.format != Format::Simple {
            return Err(Exit::bad_args("print-value-only is only for `--write-out=simple`"));
        }
        let count = self.count_only && style.format == Format::Simple;
        if let Some(time_ms) = self.at {
            self.rev = cluster.client.revision_at(time_ms, self.consistency == "s").await?;
        }
        let response = match self.max_staleness {
            None => cluster.client.get(self.request()?).await?,
            Some(limit) => {
                let stale = cluster.client.get_stale(self.request()?, limit).await?;
                eprintln!("staleness: at most {}", duration(stale.staleness));
                stale.response
            }
        };
        if count { print_text(&format!("{}\n", response.count)) } else { print(&response, style) }
    }
}

/// Delete a key or a range of keys
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Examples:
  quorate del colour                 delete a key and print the number of deleted keys
  quorate del /jobs/ --prefix        delete all keys that start with /jobs/
  quorate del a f --prev-kv          delete the keys from a up to f, without f, and print them")]
pub(crate) struct DelArgs {
    #[command(flatten)]
    span: Span,
    /// Print the deleted keys and values
    #[arg(long)]
    prev_kv: bool,
    /// Has no effect. etcdctl needs it to delete a key range without a delay
    #[arg(long, hide_short_help = true)]
    range: bool,
}

impl DelArgs {
    /// Creates the request.
    ///
    /// # Errors
    /// If options contradict each other.
    pub(crate) fn request(self) -> Result<Delete> {
        let (key, range_end) = self.span.bounds()?;
        let mut delete = Delete::range(key, range_end);
        delete.0.prev_kv = self.prev_kv;
        Ok(delete)
    }

    /// Runs the command.
    ///
    /// # Errors
    /// If the arguments are invalid or the request fails.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        print(&cluster.client.delete(self.request()?).await?, cluster.style)
    }
}

/// Discard the history before a revision
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Values that were overwritten or deleted before REVISION can no longer be read or watched. The
current value of every key remains.

Examples:
  quorate compact 1000
  quorate compact 1000 --physical        wait until etcd has removed the history from disk")]
pub(crate) struct CompactArgs {
    /// The oldest revision to keep
    revision: i64,
    /// Wait until the history is removed from disk (only etcd supports this; Quorate responds at once)
    #[arg(long)]
    physical: bool,
}

impl CompactArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the request fails.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        cluster.client.compact(self.revision, self.physical).await?;
        print_text(&format!("compacted revision {}\n", self.revision))
    }
}
