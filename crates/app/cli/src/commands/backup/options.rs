//! The options that several commands share: where a backup is, and which of its states they mean.

use std::path::Path;

use backup::{ArchiveId, ChainId};
use proto::quoratepb::{self as pb, backup_selection::Moment};

use crate::commands::time::parse_time;
use crate::exit::{Exit, Result};

#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub(super) struct SecretArgs {
    /// The file with the key of the objects: 64 hexadecimal digits. If nodes do the work, each needs it at this path
    #[arg(long, value_name = "FILE", value_parser = absolute)]
    encryption_key: Option<String>,
    /// A file with lines such as AWS_ACCESS_KEY_ID=... If nodes do the work, each needs it at this path [default: the environment, or the
    /// identity of the machine]
    #[arg(long, value_name = "FILE", value_parser = absolute)]
    credentials: Option<String>,
}

fn absolute(path: &str) -> std::io::Result<String> {
    Ok(std::path::absolute(path)?.display().to_string())
}

impl SecretArgs {
    pub(super) fn location(&self, url: &str) -> pb::BackupLocation {
        self.apply(pb::BackupLocation { url: url.to_owned(), ..Default::default() })
    }

    /// Replaces the files that were given.
    pub(super) fn apply(&self, location: pb::BackupLocation) -> pb::BackupLocation {
        pb::BackupLocation {
            key_file: self.encryption_key.clone().unwrap_or(location.key_file),
            credentials_file: self.credentials.clone().unwrap_or(location.credentials_file),
            ..location
        }
    }
}

#[derive(Debug, Clone, clap::Args)]
pub(super) struct SourceArgs {
    /// The URL of a continuous backup, or the directory of `quorate backup save` [default: the targets of the cluster]
    #[arg(long, value_name = "URL|DIR")]
    pub(super) from: Option<String>,
    /// The archive to use, if several clusters or keys have used the URL: see `quorate backup list --from URL`
    #[arg(long, value_name = "ID", requires = "from")]
    pub(super) archive: Option<ArchiveId>,
    #[command(flatten)]
    pub(super) secrets: SecretArgs,
}

/// Where a backup is.
pub(super) enum Source<'a> {
    Targets,
    Store(pb::BackupLocation),
    Directory(&'a Path),
}

impl SourceArgs {
    pub(super) fn source(&self) -> Result<Source<'_>> {
        match &self.from {
            Some(url) if url.contains("://") => Ok(Source::Store(self.secrets.location(url))),
            _ if self.archive.is_some() || self.secrets != SecretArgs::default() => {
                Err(Exit::bad_args(
                    "--archive, --encryption-key and --credentials need --from with a URL, such as s3://BUCKET or file:///DIR",
                ))
            }
            Some(dir) => Ok(Source::Directory(Path::new(dir))),
            None => Ok(Source::Targets),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub(super) struct MomentArgs {
    /// The state at this revision [default: the newest state]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// The state at this time: 14:02, '2026-12-31 14:02:30', 2026-12-31T13:02:30Z, or a duration before now such as 10m
    #[arg(long, value_parser = parse_time, conflicts_with = "revision")]
    pub(super) time: Option<u64>,
    /// The chain from `quorate backup list` [default: the latest one that has the moment]
    #[arg(long, value_name = "ID")]
    chain: Option<ChainId>,
}

impl MomentArgs {
    /// A selection in the targets of the cluster.
    pub(super) fn selection(&self, keyspace: Option<String>) -> pb::BackupSelection {
        pb::BackupSelection {
            keyspace,
            chain: self.chain.map(|id| id.to_string()),
            moment: self.revision.map(Moment::Revision).or(self.time.map(Moment::TimeMs)),
            ..Default::default()
        }
    }
}
