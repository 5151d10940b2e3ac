//! The options for TLS.

use std::path::{Path, PathBuf};
use std::time::Duration;

use net::Url;
use net::tls::{
    Allowed, CipherSuites, Expected, Identity, Settings, Version, Versions, self_signed,
};

use super::flags::Flags;
use super::list;
use crate::error::{DaemonError, Result};

const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The certificates for one kind of connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Security {
    /// Only URLs without TLS can be used.
    Off,
    /// With the files of the operator.
    Files(Settings),
    /// With a certificate that this node creates. Others cannot verify it.
    Automatic { valid_for: Duration, settings: Settings },
}

/// The options for one kind of connections.
struct Group<'a> {
    /// The beginning of the names of the options for files.
    prefix: &'static str,
    /// The first word of the options for revoked and allowed certificates.
    side: &'static str,
    cert_file: &'a Option<String>,
    key_file: &'a Option<String>,
    client_cert_file: &'a Option<String>,
    client_key_file: &'a Option<String>,
    trusted_ca_file: &'a Option<String>,
    crl_file: &'a Option<String>,
    common_names: &'a Option<String>,
    host_names: &'a Option<String>,
    cert_auth: Option<bool>,
    automatic: Option<bool>,
}

impl Security {
    /// Reads the options for connections with clients.
    pub(crate) fn for_clients(flags: &Flags) -> std::result::Result<Self, String> {
        Group::for_clients(flags).read(flags)
    }

    /// Reads the options for connections with other nodes.
    pub(crate) fn for_peers(flags: &Flags) -> std::result::Result<Self, String> {
        Group::for_peers(flags).read(flags)
    }

    /// Changes how this node checks the identity of others, if it checks it at all.
    pub(crate) fn expect(&mut self, expected: Expected) {
        if let Self::Files(settings) = self {
            settings.expected = expected;
        }
    }

    /// Whether the other end must present a certificate of a trusted authority.
    pub(crate) fn requires_certificates(&self) -> bool {
        matches!(self, Self::Files(settings) if settings.client_cert_auth || settings.trusted_ca_file.is_some())
    }

    /// A warning if there is a certificate, but no URL that uses it.
    pub(crate) fn unused(&self, flag: &str, urls: &[Url]) -> Option<String> {
        let is_unused = matches!(self, Self::Files(_)) && !urls.iter().any(|url| url.tls);
        is_unused.then(|| format!("--{flag} has no effect, because no URL begins with https"))
    }

    /// The settings for the connections. With `--auto-tls`, this method creates the certificate in `dir`, unless an
    /// earlier start has done so.
    pub(crate) fn settings(&self, dir: &Path, urls: &[Url]) -> Result<Option<Settings>> {
        match self {
            Self::Off => Ok(None),
            Self::Files(settings) => Ok(Some(settings.clone())),
            Self::Automatic { valid_for, settings } => {
                let identity = Some(create(dir, urls, *valid_for)?);
                Ok(Some(Settings { identity, expected: Expected::Anything, ..settings.clone() }))
            }
        }
    }
}

impl<'a> Group<'a> {
    fn for_clients(flags: &'a Flags) -> Self {
        Self {
            prefix: "",
            side: "client",
            cert_file: &flags.cert_file,
            key_file: &flags.key_file,
            client_cert_file: &flags.client_cert_file,
            client_key_file: &flags.client_key_file,
            trusted_ca_file: &flags.trusted_ca_file,
            crl_file: &flags.client_crl_file,
            common_names: &flags.client_cert_allowed_cn,
            host_names: &flags.client_cert_allowed_hostname,
            cert_auth: flags.client_cert_auth,
            automatic: flags.auto_tls,
        }
    }

    fn for_peers(flags: &'a Flags) -> Self {
        Self {
            prefix: "peer-",
            side: "peer",
            cert_file: &flags.peer_cert_file,
            key_file: &flags.peer_key_file,
            client_cert_file: &flags.peer_client_cert_file,
            client_key_file: &flags.peer_client_key_file,
            trusted_ca_file: &flags.peer_trusted_ca_file,
            crl_file: &flags.peer_crl_file,
            common_names: &flags.peer_cert_allowed_cn,
            host_names: &flags.peer_cert_allowed_hostname,
            cert_auth: flags.peer_client_cert_auth,
            automatic: flags.peer_auto_tls,
        }
    }

    /// The option that requires certificates from the other end, if one is given.
    fn requirement(&self) -> Option<String> {
        let prefix = self.prefix;
        if self.cert_auth == Some(true) {
            return Some(format!("--{prefix}client-cert-auth"));
        }
        file(self.trusted_ca_file).map(|_| format!("--{prefix}trusted-ca-file"))
    }

    /// An option that refuses some of these certificates, if one is given.
    fn filter(&self) -> std::result::Result<Option<String>, String> {
        let side = self.side;
        let mut found = file(self.crl_file).map(|_| format!("--{side}-crl-file"));
        for (name, given) in [("cn", self.common_names), ("hostname", self.host_names)] {
            if given.as_deref().is_some_and(|text| !text.is_empty()) {
                let option = format!("--{side}-cert-allowed-{name}");
                if names(given).is_empty() {
                    return Err(format!("{option} names nothing, so it would allow everyone"));
                }
                found = Some(option);
            }
        }
        Ok(found)
    }

    /// Refuses a filter for certificates that are not required.
    fn check_filter(&self) -> std::result::Result<(), String> {
        match (self.filter()?, self.requirement()) {
            (Some(option), None) => Err(format!(
                "{option} would refuse no client, because no certificate is required. Add --{}trusted-ca-file, or remove it",
                self.prefix
            )),
            _ => Ok(()),
        }
    }

    fn read(&self, flags: &Flags) -> std::result::Result<Security, String> {
        let prefix = self.prefix;
        let identity = identity(prefix, self.cert_file, self.key_file)?;
        let settings = Settings {
            client_identity: identity_of(
                (&format!("{prefix}client-cert-file"), self.client_cert_file),
                (&format!("{prefix}client-key-file"), self.client_key_file),
            )?,
            trusted_ca_file: file(self.trusted_ca_file),
            crl_file: file(self.crl_file),
            client_cert_auth: self.cert_auth.unwrap_or(false),
            allowed: Allowed {
                common_names: names(self.common_names),
                host_names: names(self.host_names),
            },
            expected: Expected::UrlHost,
            versions: versions(flags)?,
            cipher_suites: cipher_suites(flags)?,
            identity,
        };
        let Allowed { common_names, host_names } = &settings.allowed;
        if !common_names.is_empty() && !host_names.is_empty() {
            let side = self.side;
            return Err(format!(
                "--{side}-cert-allowed-cn and --{side}-cert-allowed-hostname exclude each other"
            ));
        }
        if settings.identity.is_some() {
            return Ok(Security::Files(settings));
        }
        if self.automatic == Some(true) {
            let years = flags.self_signed_cert_validity.unwrap_or(1).clamp(1, 100);
            return Ok(Security::Automatic { valid_for: YEAR * years, settings });
        }
        Ok(Security::Off)
    }
}

/// Refuses the options that restrict who may connect, if no listener would apply them. etcd only warns, and then serves everyone.
///
/// A node may have the files for peers before its peer URLs use them, because that is a step of switching a cluster to TLS. It warns
/// about open peer URLs at each start.
pub(crate) fn check_restrictions(
    flags: &Flags,
    server: &server::ServerConfig,
) -> std::result::Result<(), String> {
    let clients = Group::for_clients(flags);
    let client_urls = [
        &server.listen_client_urls,
        &server.listen_http_urls,
        &server.listen_metrics_urls,
        &server.consul.listen_urls,
    ];
    if let Some(option) = clients.requirement().or(clients.filter()?)
        && !client_urls.into_iter().flatten().any(|url| url.tls)
    {
        return Err(format!(
            "{option} would refuse no client, because no URL for clients uses TLS. Use https in --listen-client-urls, or remove it"
        ));
    }
    clients.check_filter()?;
    Group::for_peers(flags).check_filter()
}

pub(crate) fn file(given: &Option<String>) -> Option<PathBuf> {
    given.as_deref().filter(|file| !file.is_empty()).map(PathBuf::from)
}

fn names(given: &Option<String>) -> Vec<String> {
    list::items(given.as_deref()).map(str::to_owned).collect()
}

pub(crate) fn identity(
    prefix: &str,
    cert_file: &Option<String>,
    key_file: &Option<String>,
) -> std::result::Result<Option<Identity>, String> {
    identity_of(
        (&format!("{prefix}cert-file"), cert_file),
        (&format!("{prefix}key-file"), key_file),
    )
}

fn identity_of(
    (cert_flag, cert): (&str, &Option<String>),
    (key_flag, key): (&str, &Option<String>),
) -> std::result::Result<Option<Identity>, String> {
    match (file(cert), file(key)) {
        (None, None) => Ok(None),
        (Some(cert_file), Some(key_file)) => Ok(Some(Identity { cert_file, key_file })),
        _ => Err(format!("--{cert_flag} and --{key_flag} must be used together")),
    }
}

fn cipher_suites(flags: &Flags) -> std::result::Result<CipherSuites, String> {
    CipherSuites::by_names(names(&flags.cipher_suites).iter().map(String::as_str))
        .map_err(|error| format!("--cipher-suites: {error}"))
}

/// A warning if `--cipher-suites` contains some that are not supported.
pub(crate) fn ignored_suites(flags: &Flags) -> Option<String> {
    Some(format!("--cipher-suites: {}", cipher_suites(flags).ok()?.warning()?))
}

fn versions(flags: &Flags) -> std::result::Result<Versions, String> {
    let read = |flag: &str, given: &Option<String>, default: Version| match given.as_deref() {
        None | Some("") => Ok(default),
        Some(text) => text.parse().map_err(|error| format!("--{flag}: {error}")),
    };
    let default = Versions::default();
    let versions = Versions {
        min: read("tls-min-version", &flags.tls_min_version, default.min)?,
        max: read("tls-max-version", &flags.tls_max_version, default.max)?,
    };
    if versions.min > versions.max {
        return Err("--tls-min-version is higher than --tls-max-version".to_owned());
    }
    if versions.min == Version::Tls13 && !names(&flags.cipher_suites).is_empty() {
        return Err("--cipher-suites has no effect with --tls-min-version=TLS1.3".to_owned());
    }
    Ok(versions)
}

/// Creates a certificate for the hosts of these URLs in `dir`, if there is none yet.
fn create(dir: &Path, urls: &[Url], valid_for: Duration) -> Result<Identity> {
    let identity = Identity { cert_file: dir.join("cert.pem"), key_file: dir.join("key.pem") };
    if identity.cert_file.exists() && identity.key_file.exists() {
        return Ok(identity);
    }
    let hosts: Vec<String> = urls.iter().filter_map(Url::name).map(str::to_owned).collect();
    let issued = self_signed(&hosts, valid_for).map_err(DaemonError::failed)?;
    std::fs::create_dir_all(dir).map_err(DaemonError::io)?;
    crate::files::create_secret(&identity.key_file, &issued.key)?;
    std::fs::write(&identity.cert_file, &issued.certificate).map_err(DaemonError::io)?;
    tracing::warn!(
        file = %identity.cert_file.display(),
        "created a certificate that others cannot verify (--auto-tls)"
    );
    Ok(identity)
}
