//! The options that several commands share: where a backup is, and which of its states they mean.

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use backup::{ArchiveId, ChainId};
use proto::quorate::v1::{self as pb, backup_selection::Moment};
use url::Url;

use super::directory;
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
    /// A continuous backup, the directory of `quorate backup save`, or a snapshot of a keyspace or of any etcd [default: the targets of the
    /// cluster]
    #[arg(long, value_name = "URL|PATH")]
    pub(super) from: Option<String>,
    /// The archive to use, if several clusters or keys have used the URL: see `quorate backup list --from URL`
    #[arg(long, value_name = "ID", requires = "from", hide_short_help = true)]
    pub(super) archive: Option<ArchiveId>,
    #[command(flatten)]
    pub(super) secrets: SecretArgs,
}

/// Where a backup is, and which format it has.
#[derive(Debug, PartialEq)]
pub(super) enum Source<'a> {
    /// The continuous backups of this cluster.
    Targets,
    /// Another continuous backup.
    Store(pb::BackupLocation),
    /// The result of `quorate backup save`, which may be incomplete or missing.
    Directory(Cow<'a, Path>),
    /// A snapshot in etcd's format.
    File(Cow<'a, Path>),
}

impl SourceArgs {
    /// Detects the format. A path and its `file://` URL are the same backup.
    pub(super) fn source(&self) -> Result<Source<'_>> {
        let source = match self.from.as_deref().map(|text| (text, local_path(text))) {
            None => Source::Targets,
            Some((_, Some(path))) if path.is_file() => Source::File(path),
            Some((_, Some(path))) if directory::has_manifest(&path) => Source::Directory(path),
            // The directory of a URL may exist only on the nodes.
            Some((text, Some(path))) if !text.contains("://") && !has_archives(&path) => {
                std::fs::metadata(&path)
                    .map_err(|error| Exit::failed(format!("{text}: {error}")))?;
                Source::Directory(path)
            }
            Some((text, _)) => {
                Source::Store(self.secrets.location(&parse_url(text).map_err(Exit::io)?))
            }
        };
        let has_store_options = self.archive.is_some() || self.secrets != SecretArgs::default();
        if has_store_options && !matches!(source, Source::Store(_)) {
            return Err(Exit::bad_args(
                "--archive, --encryption-key and --credentials need --from with a continuous backup",
            ));
        }
        Ok(source)
    }
}

/// The path that a text names, also as a `file://` URL. `None` for other URLs.
fn local_path(text: &str) -> Option<Cow<'_, Path>> {
    match text.split_once("://") {
        None => Some(Path::new(text).into()),
        Some((scheme, path)) if scheme.eq_ignore_ascii_case("file") && path.starts_with('/') => {
            let url =
                Url::parse(text).ok().filter(|url| url.query().or(url.fragment()).is_none())?;
            Some(url.to_file_path().ok()?.into())
        }
        Some(_) => None,
    }
}

/// A continuous backup has a subdirectory for each archive, while a single backup has only files.
fn has_archives(dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().is_dir() && entry.file_name() != "lost+found")
}

/// Parses the URL of an object store. A path becomes a `file://` URL.
pub(super) fn parse_url(text: &str) -> std::io::Result<String> {
    if text.contains("://") {
        return Ok(text.to_owned());
    }
    // In a URL, characters such as `%`, `?` and `\` would mean something else.
    let url = Url::from_file_path(std::path::absolute(text)?);
    url.map(String::from).map_err(|()| std::io::Error::other("the path has no URL"))
}

/// Parses a directory on this machine, which may be a `file://` URL.
pub(super) fn parse_directory(text: &str) -> std::result::Result<PathBuf, &'static str> {
    let path = local_path(text).map(Cow::into_owned);
    path.ok_or("expected a directory. For an object store, use `quorate backup enable`")
}

#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub(super) struct MomentArgs {
    /// The state at this revision [default: the newest state]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// The state at this time: 14:02, '2026-12-31 14:02:30', 2026-12-31T13:02:30Z, or a duration before now such as 10m
    #[arg(long, value_name = "WHEN", value_parser = parse_time, conflicts_with = "rev")]
    pub(super) at: Option<u64>,
    /// The chain from `quorate backup list` [default: the latest one that has the moment]
    #[arg(long, value_name = "ID", hide_short_help = true)]
    chain: Option<ChainId>,
}

impl MomentArgs {
    /// A selection in the targets of the cluster.
    pub(super) fn selection(&self, keyspace: Option<String>) -> pb::BackupSelection {
        pb::BackupSelection {
            keyspace,
            chain: self.chain.map(|id| id.to_string()),
            moment: self.rev.map(Moment::Revision).or(self.at.map(Moment::TimeMs)),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_keeps_its_characters_in_its_url() {
        for path in ["/My Backups", "/100%41", "/a?b#c", "/a\\b", "/grüße"] {
            let url = parse_url(path).unwrap();
            assert_eq!(local_path(&url).unwrap(), Path::new(path), "{url}");
        }
        assert_eq!(parse_directory("FILE:///My%20Backups").unwrap(), Path::new("/My Backups"));
    }

    #[test]
    fn a_path_and_its_url_have_the_same_format() {
        let root = tempfile::tempdir().unwrap();
        for dir in ["saved", "store/archive", "interrupted/lost+found"] {
            std::fs::create_dir_all(root.path().join(dir)).unwrap();
        }
        for file in ["one.db", &format!("saved/{}", directory::MANIFEST_FILE)] {
            std::fs::write(root.path().join(file), "").unwrap();
        }
        let args = |from: String| SourceArgs {
            from: Some(from),
            archive: None,
            secrets: SecretArgs::default(),
        };
        let path = |name: &str| root.path().join(name);
        let url = |name: &str| format!("file://{}", path(name).display());
        let store = |name: &str| Source::Store(SecretArgs::default().location(&url(name)));
        for (name, expected) in [
            ("one.db", Source::File(path("one.db").into())),
            ("saved", Source::Directory(path("saved").into())),
            ("store", store("store")),
        ] {
            assert_eq!(args(path(name).display().to_string()).source().unwrap(), expected);
            assert_eq!(args(url(name)).source().unwrap(), expected);
        }
        let interrupted = args(path("interrupted").display().to_string());
        assert_eq!(interrupted.source().unwrap(), Source::Directory(path("interrupted").into()));
        assert!(args(path("missing").display().to_string()).source().is_err());
        assert_eq!(args(url("missing")).source().unwrap(), store("missing"));
    }
}
