//! Versions and cipher suites, by the names that etcd uses for them.

use std::fmt;
use std::str::FromStr;

use rustls::{CipherSuite, SupportedProtocolVersion, version};

/// The lowest and the highest accepted version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The lowest version.
    pub min: Version,
    /// The highest version.
    pub max: Version,
}

/// A version of TLS. Older ones are insecure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// `TLS1.2`
    Tls12,
    /// `TLS1.3`
    Tls13,
}

impl Default for Versions {
    fn default() -> Self {
        Self { min: Version::Tls12, max: Version::Tls13 }
    }
}

impl Versions {
    pub(super) fn supported(self) -> Vec<&'static SupportedProtocolVersion> {
        let all = [(Version::Tls13, &version::TLS13), (Version::Tls12, &version::TLS12)];
        let accepted = all.into_iter().filter(|(at, _)| (self.min..=self.max).contains(at));
        accepted.map(|(_, version)| version).collect()
    }
}

/// A text names no supported [`Version`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unexpected TLS version {0:?}: use TLS1.2 or TLS1.3")]
pub struct UnknownVersion(String);

impl FromStr for Version {
    type Err = UnknownVersion;

    fn from_str(text: &str) -> Result<Self, UnknownVersion> {
        match text {
            "TLS1.2" => Ok(Self::Tls12),
            "TLS1.3" => Ok(Self::Tls13),
            other => Err(UnknownVersion(other.to_owned())),
        }
    }
}

/// The accepted cipher suites for TLS 1.2. An empty list accepts all secure ones. Like in etcd, those of TLS 1.3 cannot
/// be restricted.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct CipherSuites {
    accepted: Vec<CipherSuite>,
    ignored: Vec<&'static str>,
}

/// Go's names, and ours.
const SUITES: [(&str, CipherSuite); 6] = [
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
];

/// Suites of TLS 1.3. They are always accepted, so a list with only these accepts no suite of TLS 1.2.
const TLS_13: [(&str, CipherSuite); 3] = [
    ("TLS_AES_128_GCM_SHA256", CipherSuite::TLS13_AES_128_GCM_SHA256),
    ("TLS_AES_256_GCM_SHA384", CipherSuite::TLS13_AES_256_GCM_SHA384),
    ("TLS_CHACHA20_POLY1305_SHA256", CipherSuite::TLS13_CHACHA20_POLY1305_SHA256),
];

/// The other suites that etcd knows. They have no forward secrecy, or use CBC or RC4, and rustls does not implement them.
const WEAK: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// Why a list of names gives no [`CipherSuites`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CipherSuiteError {
    /// No suite has this name.
    #[error("the cipher suite {0:?} is unknown. {advice}", advice = advice())]
    Unknown(String),
    /// The list has only suites that are ignored.
    #[error("all these cipher suites are weak, and not supported. {}", advice())]
    AllWeak,
}

impl CipherSuites {
    /// Finds cipher suites by their names. Weak ones are [ignored](CipherSuites::warning).
    ///
    /// # Errors
    /// If a name is unknown, or if all suites are weak.
    pub fn by_names<'a>(
        names: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, CipherSuiteError> {
        let mut suites = Self::default();
        for name in names {
            // etcd accepts the names of these two also without their end.
            let has_name = |full: &str| {
                full == name
                    || full
                        .strip_suffix("_SHA256")
                        .is_some_and(|short| short == name && short.ends_with("POLY1305"))
            };
            if let Some((_, suite)) = SUITES.iter().chain(&TLS_13).find(|(full, _)| has_name(full))
            {
                suites.accepted.push(*suite);
            } else if let Some(weak) = WEAK.into_iter().find(|weak| *weak == name) {
                suites.ignored.push(weak);
            } else {
                return Err(CipherSuiteError::Unknown(name.to_owned()));
            }
        }
        if suites.accepted.is_empty() && !suites.ignored.is_empty() {
            return Err(CipherSuiteError::AllWeak);
        }
        Ok(suites)
    }

    /// What the operator should know, if the list contains suites that we do not support.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        (!self.ignored.is_empty()).then(|| {
            format!(
                "ignoring {}, which Quorate does not support because of known weaknesses. Clients need TLS 1.3 or \
                 another suite of the list. Remove these names",
                self.ignored.join(", ")
            )
        })
    }

    pub(super) fn allows(&self, suite: CipherSuite) -> bool {
        let is_of_12 = SUITES.iter().any(|(_, of_12)| *of_12 == suite);
        self.accepted.is_empty() || !is_of_12 || self.accepted.contains(&suite)
    }
}

fn advice() -> String {
    format!("Use some of these: {}", SUITES.map(|(name, _)| name).join(", "))
}

impl fmt::Debug for CipherSuites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.accepted).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ignored_suite_never_widens_the_list() {
        let allowed =
            |suites: &CipherSuites| SUITES.iter().filter(|(_, one)| suites.allows(*one)).count();
        let mixed = CipherSuites::by_names([WEAK[0], SUITES[0].0]).unwrap();
        assert_eq!(allowed(&mixed), 1);
        assert!(mixed.warning().unwrap().contains(WEAK[0]));
        assert_eq!(allowed(&CipherSuites::by_names([WEAK[0], TLS_13[0].0]).unwrap()), 0);
        assert_eq!(allowed(&CipherSuites::by_names([]).unwrap()), SUITES.len());
        assert!(CipherSuites::by_names([WEAK[0]]).is_err());
        assert!(CipherSuites::by_names([SUITES[0].0, "TLS_MISSPELLED"]).is_err());
    }
}
