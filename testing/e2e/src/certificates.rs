//! Certificates for tests with TLS.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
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
    /// Held while a certificate is issued on demand.
    issuing: Mutex<()>,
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
        let files = Self { dir, ca, issuing: Mutex::default() };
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

    /// Returns the name of the files with which a user reaches both `default` and a keyspace. For `default`, that is the name of the user.
    pub fn for_keyspace(&self, user: &str, keyspace: &str) -> Result<String> {
        if ["default", "system"].contains(&keyspace) {
            return Ok(user.to_owned());
        }
        let name = format!("{user}-in-{keyspace}");
        let _issuing = self.issuing.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.path(&format!("{name}.key")).exists() {
            let keyspaces = ["default".to_owned(), keyspace.to_owned()];
            self.write(&name, &self.ca.issue_for_keyspaces(user, &keyspaces, DAY)?)?;
        }
        Ok(name)
    }

    /// Like [`Files::for_keyspace`], for the keyspace that a command line selects.
    pub fn for_command(&self, user: &str, line: &str) -> Result<String> {
        let mut words = line.split([' ', '=']).skip_while(|word| *word != "--keyspace");
        self.for_keyspace(user, words.nth(1).unwrap_or("default"))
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
