//! Adds advice to the errors that most often prevent the start of a node.

use std::fmt::Display;
use std::io;

use node::DataDirError;
use server::ListenError;

use crate::error::DaemonError;

const ADDRESS_IN_USE: &str = "Another process, perhaps another member, already uses this address: stop it, or select \
                              other addresses with --listen-client-urls and --listen-peer-urls. Each URL needs its own port";
const FOREIGN_ADDRESS: &str = "This machine does not have this address: listen on one of its addresses or on 0.0.0.0, and \
                               set the addresses that others use with --advertise-client-urls and \
                               --initial-advertise-peer-urls";
const DIRECTORY_IN_USE: &str =
    "Another member already uses this directory: stop it, or select another --data-dir";

impl From<node::StartError> for DaemonError {
    fn from(error: node::StartError) -> Self {
        use node::StartError::{DataDir, Io, Listen, RolledBack};
        match &error {
            RolledBack => Self::corrupt(error.to_string()),
            Listen { source, .. } | Io(source) => failed(&error, for_socket(source)),
            DataDir(DataDirError::InUse { .. }) => failed(&error, Some(DIRECTORY_IN_USE)),
            _ => failed(&error, None),
        }
    }
}

impl From<ListenError> for DaemonError {
    fn from(error: ListenError) -> Self {
        let advice = match &error {
            ListenError::Socket { source, .. } | ListenError::Dns(_, source) => for_socket(source),
            ListenError::NoCertificate(_) | ListenError::Tls(_) => None,
        };
        failed(&error, advice)
    }
}

impl From<server::StartError> for DaemonError {
    fn from(error: server::StartError) -> Self {
        match error {
            server::StartError::Listen(error) => error.into(),
            error => failed(&error, None),
        }
    }
}

/// The advice depends on the kind of the error, because each C library has its own text for it.
fn for_socket(error: &io::Error) -> Option<&'static str> {
    match error.kind() {
        io::ErrorKind::AddrInUse => Some(ADDRESS_IN_USE),
        io::ErrorKind::AddrNotAvailable => Some(FOREIGN_ADDRESS),
        _ => None,
    }
}

fn failed(error: &dyn Display, advice: Option<&str>) -> DaemonError {
    match advice {
        Some(advice) => DaemonError::failed(format!("{error}. {advice}")),
        None => DaemonError::failed(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_does_not_depend_on_the_text_of_the_system() {
        let source = io::Error::new(io::ErrorKind::AddrInUse, "Address in use");
        let error = node::StartError::Listen { url: "http://localhost:2380".to_owned(), source };
        assert!(DaemonError::from(error).to_string().ends_with(ADDRESS_IN_USE));
    }
}
