//! Formats the contents of a snapshot.

use std::fmt::Write as _;

use super::json::{Json, Object};
use super::{Show, Style, text};

/// The hash, revision and size of a snapshot.
#[derive(Debug)]
pub(crate) struct Status {
    pub(crate) status: bolt::etcd::Status,
}

impl Status {
    fn version(&self) -> &str {
        self.status.storage_version.as_deref().unwrap_or_default()
    }

    fn row(&self) -> Vec<String> {
        vec![
            format!("{:x}", self.status.hash),
            self.status.revision.to_string(),
            self.status.total_keys.to_string(),
            text::etcdctl_size(self.status.total_bytes),
            self.version().to_owned(),
        ]
    }
}

impl Show for Status {
    fn simple(&self, _style: Style, out: &mut String) {
        let _infallible = writeln!(out, "{}", self.row().join(", "));
    }

    fn fields(&self, _style: Style, out: &mut String) {
        let bolt::etcd::Status { hash, revision, total_keys, total_bytes, .. } = self.status;
        let _infallible = writeln!(
            out,
            "\"Hash\" : {hash}\n\"Revision\" : {revision}\n\"Keys\" : {total_keys}\n\
             \"Size\" : {total_bytes}\n\"Version\" : {}",
            self.version()
        );
    }

    fn json(&self, _style: Style) -> Json {
        Object::default()
            .with("hash", self.status.hash)
            .with("revision", self.status.revision)
            .with("totalKey", self.status.total_keys)
            .with("totalSize", self.status.total_bytes)
            .with("version", self.version())
            .into()
    }

    fn table(&self) -> Option<(&'static [&'static str], Vec<Vec<String>>)> {
        Some((&["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"], vec![self.row()]))
    }
}
