//! `cert`: creates certificates for TLS.

mod hosts;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use daemon::create_secret;
use net::tls::{Authority, Issued, Purpose};

use self::hosts::{Hosts, parse_hosts};
use crate::exit::{Exit, Result};
use crate::print::json::Object;
use crate::print::{Style, print_outcome, text};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Create certificates, so that clients and members can use TLS
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Existing certificates are never replaced. Keep ca.key in a safe place: anyone who has it can create certificates for your cluster.

Example for a cluster of three, whose clients need certificates, too:
  quorate cert ca
  quorate cert node a 10.0.0.1 localhost
  quorate cert client alice

Do the same for b and c. Copy ca.crt, a.crt and a.key to the host of a, and use them:
  quorate start --name a \\
    --cert-file certs/a.crt --key-file certs/a.key --trusted-ca-file certs/ca.crt \\
    --peer-cert-file certs/a.crt --peer-key-file certs/a.key --peer-trusted-ca-file certs/ca.crt \\
    --listen-client-urls https://10.0.0.1:2379 ...
  quorate get colour --endpoints https://10.0.0.1:2379 \\
    --cacert certs/ca.crt --cert certs/alice.crt --key certs/alice.key")]
pub(crate) struct CertArgs {
    /// Directory for the files
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// How long the certificate is valid [default: 3650d for an authority, 365d for others]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_validity)]
    valid_for: Option<Duration>,
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Clone, clap::Subcommand)]
enum What {
    /// Create the authority that issues all other certificates: ca.crt and ca.key
    Ca,
    /// Create the certificate of a member: NAME.crt and NAME.key
    Node {
        /// Name of the member
        #[arg(value_parser = parse_node_name)]
        name: String,
        /// Host names and IP addresses of the member, or its URLs, separated by spaces or commas
        #[arg(required = true, value_parser = parse_hosts)]
        hosts: Vec<Hosts>,
    },
    /// Create the certificate of a client: NAME.crt and NAME.key
    Client {
        /// Common name in the certificate, and name of its user
        #[arg(value_parser = parse_name)]
        name: String,
        /// The keyspaces in which the certificate is valid [default: the keyspace default, and those with --accept-unscoped-certificates]
        #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = super::keyspace::parse_name)]
        only_keyspaces: Vec<String>,
        /// Name no user in the certificate. The client must then log in with a password. Clients of the JSON gateway need this
        #[arg(long)]
        no_common_name: bool,
    },
    /// Revoke certificates: writes revoked.crl, for --client-crl-file and --peer-crl-file of all nodes
    ///
    /// The list also contains all certificates that were revoked before. The command keeps them in revoked.pem.
    Revoke {
        /// The files of the certificates, such as certs/alice.crt
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
}

fn parse_validity(text: &str) -> std::result::Result<Duration, String> {
    let time = text::parse_duration(text)?;
    if (Duration::from_secs(1)..=DAY * 36_500).contains(&time) {
        Ok(time)
    } else {
        Err("expected a time from 1s to 36500d".to_owned())
    }
}

/// A name must match that of a user or a member exactly, and these differences are invisible.
fn parse_name(name: &str) -> std::result::Result<String, &'static str> {
    if name.trim() != name || name.contains(|c: char| c.is_control() || c == '\u{feff}') {
        return Err("a name has no control characters, and no spaces at its ends");
    }
    Ok(name.to_owned())
}

fn parse_node_name(name: &str) -> std::result::Result<String, &'static str> {
    if name.contains(',') {
        return Err("a certificate has one name: run the command for each member");
    }
    parse_name(name)
}

impl CertArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If a file exists or cannot be written, or if there is no authority yet.
    pub(crate) fn run(self, style: Style) -> Result<()> {
        let valid_for = |default: u32| self.valid_for.unwrap_or(DAY * default);
        fs::create_dir_all(&self.dir)
            .map_err(|error| Exit::io(format!("{}: {error}", self.dir.display())))?;
        let (name, issued) = match &self.what {
            What::Ca => {
                // During a rotation, `client list` tells the old authority from the new one by its name.
                let name = format!("Quorate CA {}", chrono::Utc::now().format("%Y%m%d-%H%M%S"));
                let created = Authority::create(&name, valid_for(3650));
                ("ca", created.map_err(Exit::failed)?.1)
            }
            What::Node { name, hosts } => {
                let authority = self.issuer(valid_for(365))?;
                let hosts = Vec::from_iter(hosts.iter().flat_map(|some| some.0.clone()));
                let issued = authority.issue(name, &hosts, Purpose::Member, valid_for(365));
                (name.as_str(), issued.map_err(Exit::bad_args)?)
            }
            What::Revoke { .. } if self.valid_for.is_some() => {
                return Err(Exit::bad_args(
                    "a revocation never ends, so --valid-for does not apply",
                ));
            }
            What::Revoke { files } => return self.revoke(files, style),
            What::Client { name, only_keyspaces, no_common_name } => {
                let authority = self.issuer(valid_for(365))?;
                let user = if *no_common_name { "" } else { name };
                let issued = authority.issue_for_keyspaces(user, only_keyspaces, valid_for(365));
                (name.as_str(), issued.map_err(Exit::bad_args)?)
            }
        };
        let [certificate, key] = files(&self.dir, name)?;
        if certificate.exists() {
            let path = certificate.display();
            return Err(Exit::io(format!(
                "{path} exists: move it and its key away, or select another --dir"
            )));
        }
        create_secret(&key, &issued.key)?;
        fs::write(&certificate, issued.certificate)
            .map_err(|error| Exit::io(format!("{}: {error}", certificate.display())))?;
        let [certificate, key] = [certificate, key].map(|path| path.display().to_string());
        let text = format!("created {certificate} and {key}\n");
        print_outcome(
            text,
            Object::default().with("certificate", certificate).with("key", key),
            style,
        )
    }

    /// The authority, for a certificate that should be valid for this time.
    fn issuer(&self, valid_for: Duration) -> Result<Authority> {
        let authority = self.authority()?;
        let left = authority.not_after().duration_since(SystemTime::now()).unwrap_or_default();
        if left < valid_for {
            let days = left.as_secs() / DAY.as_secs();
            eprintln!(
                "Warning: the authority expires in {days} days, and this certificate with it"
            );
        }
        Ok(authority)
    }

    fn revoke(&self, files: &[PathBuf], style: Style) -> Result<()> {
        let (all_file, list_file) = (self.dir.join("revoked.pem"), self.dir.join("revoked.crl"));
        let failed = |path: &Path, error| Exit::io(format!("{}: {error}", path.display()));
        let mut all = match ::text::file::read(&all_file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            text => certificates(&text.map_err(|error| failed(&all_file, error))?).collect(),
        };
        for file in files {
            let text = ::text::file::read(file).map_err(|error| failed(file, error))?;
            let none = || Exit::bad_args(format!("{} contains no certificate", file.display()));
            all.insert(certificates(&text).next().ok_or_else(none)?);
        }
        let all = Vec::from_iter(all);
        let list = self.authority()?.revoke(&all).map_err(Exit::bad_args)?;
        // A node may read the list at any time.
        for (path, content) in [(&all_file, all.concat().into_bytes()), (&list_file, list)] {
            vfs::replace_file(&vfs::RealDisk, path, &content)
                .map_err(|error| failed(path, error))?;
        }
        let text = format!(
            "Certificates in {}: {}. Copy it to the --client-crl-file or --peer-crl-file of all nodes\n",
            list_file.display(),
            all.len()
        );
        let object = Object::default()
            .with("file", list_file.display().to_string())
            .with("certificates", all.len() as u64);
        print_outcome(text, object, style)
    }

    fn authority(&self) -> Result<Authority> {
        let [certificate, key] = files(&self.dir, "ca")?;
        let read = |path: &Path| {
            ::text::file::read(path).map_err(|error| {
                let path = path.display();
                if error.kind() != io::ErrorKind::NotFound {
                    return Exit::io(format!("{path}: {error}"));
                }
                let dir = ::text::shell::path(&self.dir);
                Exit::io(format!(
                    "{path}: {error}. Create an authority first: quorate cert ca --dir={dir}"
                ))
            })
        };
        let issued = Issued { certificate: read(&certificate)?, key: read(&key)? };
        Authority::read(&issued).map_err(Exit::failed)
    }
}

/// The certificates in a PEM file, each in PEM.
fn certificates(text: &str) -> impl Iterator<Item = String> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let bodies = text.split(BEGIN).skip(1).filter_map(|rest| rest.split_once(END));
    bodies.map(|(body, _)| format!("{BEGIN}{body}{END}\n"))
}

fn files(dir: &Path, name: &str) -> Result<[PathBuf; 2]> {
    if name.is_empty() || name.contains(['/', '\0']) || name.starts_with('.') {
        return Err(Exit::bad_args(format!("{name:?} cannot be the name of a file")));
    }
    Ok(["crt", "key"].map(|end| dir.join(format!("{name}.{end}"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_keeps_the_earlier_ones() {
        let dir = tempfile::tempdir().unwrap();
        let run =
            |what| CertArgs { dir: dir.path().into(), valid_for: None, what }.run(Style::default());
        let revoke = |name| run(What::Revoke { files: vec![dir.path().join(name)] });
        run(What::Ca).unwrap();
        for (name, no_common_name) in [("alice", false), ("bob", true)] {
            run(What::Client { name: name.into(), only_keyspaces: vec![], no_common_name })
                .unwrap();
        }
        ["alice.crt", "bob.crt", "alice.crt"].into_iter().try_for_each(revoke).unwrap();
        assert!(revoke("alice.key").is_err());
        let all = fs::read_to_string(dir.path().join("revoked.pem")).unwrap();
        assert_eq!(certificates(&all).count(), 2);
    }

    #[test]
    fn the_advice_quotes_the_directory_and_names_are_exact() {
        let dir = tempfile::tempdir().unwrap();
        let args =
            CertArgs { dir: dir.path().join("My Certs; id"), valid_for: None, what: What::Ca };
        let error = args.authority().err().unwrap();
        assert!(
            format!("{error:?}").contains(&format!("--dir='{}'", args.dir.display())),
            "{error:?}"
        );
        assert!(
            ["alice ", "alice\r", "\u{feff}alice"].iter().all(|name| parse_name(name).is_err())
        );
        assert!(parse_name("Doe, Jo").is_ok() && parse_node_name("a,b").is_err());
    }

    #[test]
    fn a_certificate_whose_key_was_moved_away_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("ca.crt"), "in use").unwrap();
        assert!(
            CertArgs { dir: dir.path().into(), valid_for: None, what: What::Ca }
                .run(Style::default())
                .is_err()
        );
        assert_eq!(fs::read_to_string(dir.path().join("ca.crt")).unwrap(), "in use");
    }
}
