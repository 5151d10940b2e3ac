//! Certificates for tests with TLS.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use net::tls::{Authority, Identity, Issued, Purpose, Settings};
use tempfile::TempDir;

use crate::ports;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Certificates of two authorities.
pub struct Files {
    dir: TempDir,
    ca: Authority,
}

impl Files {
    /// Creates all certificates.
    ///
    /// - `server` is the certificate of a server on any [host](ports::host) on loopback.
    /// - `alice` is a valid client. `bob` is revoked in the file `crl`, `expired` has expired, and another authority has
    ///   issued `untrusted`.
    pub fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let (ca, issued) = Authority::create("ca", DAY)?;
        let (other, _) = Authority::create("ca", DAY)?;
        let files = Self { dir, ca };
        files.write("ca", &issued)?;
        let addresses = (1..=ports::HOSTS).map(|number| ports::host(number).to_string());
        let hosts: Vec<String> = addresses.chain(["localhost".to_owned()]).collect();
        files.write("server", &files.ca.issue("server", &hosts, Purpose::Member, DAY)?)?;
        files.issue("alice", &["alice.example"])?;
        files.issue("bob", &["bob.example"])?;
        let expired = files.ca.issue("expired", &[], Purpose::Client, Duration::ZERO)?;
        files.write("expired", &expired)?;
        let host = ["alice.example".to_owned()];
        files.write("untrusted", &other.issue("alice", &host, Purpose::Client, DAY)?)?;
        let bob = std::fs::read_to_string(files.path("bob.crt"))?;
        std::fs::write(files.path("crl"), files.ca.revoke(&[bob])?)?;
        Ok(files)
    }

    /// Issues a certificate that is valid for these hosts. Replaces an existing one with this name.
    pub fn issue(&self, name: &str, hosts: &[&str]) -> Result<()> {
        let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
        self.write(name, &self.ca.issue(name, &hosts, Purpose::Member, DAY)?)
    }

    /// Issues the certificate of a client that may use only this keyspace.
    pub fn issue_for_keyspace(&self, name: &str, keyspace: &str) -> Result<()> {
        self.write(name, &self.ca.issue_for_keyspaces(name, &[keyspace.to_owned()], DAY)?)
    }

    fn write(&self, name: &str, issued: &Issued) -> Result<()> {
        std::fs::write(self.path(&format!("{name}.crt")), &issued.certificate)?;
        std::fs::write(self.path(&format!("{name}.key")), &issued.key)?;
        Ok(())
    }

    /// Returns the path of a file.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces `@` in flags by the directory of the files.
    #[must_use]
    pub fn flags(&self, flags: &str) -> Vec<String> {
        let dir = format!("{}/", self.dir.path().display());
        flags.split_whitespace().map(|flag| flag.replace('@', &dir)).collect()
    }

    /// Returns the settings of a client. `None` stands for a client without a certificate.
    #[must_use]
    pub fn client(&self, name: Option<&str>) -> Settings {
        let identity = |name| Identity {
            cert_file: self.path(&format!("{name}.crt")),
            key_file: self.path(&format!("{name}.key")),
        };
        Settings {
            identity: name.map(identity),
            trusted_ca_file: Some(self.path("ca.crt")),
            ..Settings::default()
        }
    }
}
