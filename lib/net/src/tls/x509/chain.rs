//! Finds a valid path from a certificate to a trusted one (RFC 5280 §6).
//!
//! The RFC takes only the name and the key from a trusted certificate. Go also applies all its restrictions, and so does
//! this module: its validity, `CA:FALSE`, its usages, its path length and its name constraints.
//!
//! The search follows names, and checks signatures only when it has reached a trusted certificate, beginning there. So an
//! unauthenticated peer cannot make us compute with keys of its choice.

use std::collections::BTreeSet;
use std::time::SystemTime;

use super::{Certificate, Reason, Refusal, algorithms};

/// The number of possible issuers that a search tries. It bounds the length of a path, and the work for a handshake.
pub(super) const CANDIDATES_MAX: usize = 32;

/// The number of name constraints of an authority times the number of names below it.
pub(super) const COMPARISONS_MAX: usize = 25_000;

const ANY_USAGE: &[u8] = &[0x55, 29, 37, 0];

/// The role in which a certificate is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::tls) enum Usage {
    Server,
    Client,
}

/// The certificates of a trust bundle. Each is valid itself. If it is an authority, so are those that it has issued.
#[derive(Debug)]
pub(in crate::tls) struct Trusted(pub(in crate::tls) Vec<Certificate>);

struct Search<'a> {
    trusted: &'a [Certificate],
    intermediates: &'a [Certificate],
    usage: Usage,
    now: SystemTime,
    candidates_left: usize,
    /// Why the most promising path so far is invalid.
    refusal: Option<Refusal>,
}

impl Trusted {
    /// The encoded subjects, from which clients select their certificate.
    pub(in crate::tls) fn subjects(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|certificate| &certificate.subject.encoded[..])
    }

    /// Whether this very certificate is in the list.
    pub(in crate::tls) fn contains(&self, certificate: &Certificate) -> bool {
        self.0.iter().any(|trusted| trusted.encoded == certificate.encoded)
    }

    /// Checks a certificate. `intermediates` may have any order, and contain certificates that it does not need.
    pub(in crate::tls) fn verify(
        &self,
        own: &Certificate,
        intermediates: &[Certificate],
        usage: Usage,
        now: SystemTime,
    ) -> Result<(), Refusal> {
        check_itself(own, usage, now).map_err(|reason| own.refuse(reason))?;
        if self.contains(own) {
            return Ok(());
        }
        let (trusted, candidates_left) = (&self.0[..], CANDIDATES_MAX);
        let mut search =
            Search { trusted, intermediates, usage, now, candidates_left, refusal: None };
        if search.complete(&mut vec![own]) {
            return Ok(());
        }
        let unknown = || own.refuse(Reason::UnknownIssuer(own.issuer.to_string()));
        Err(search.refusal.unwrap_or_else(unknown))
    }
}

impl<'a> Search<'a> {
    /// Whether a valid path begins with these certificates, each of which names the next one as its issuer.
    fn complete(&mut self, path: &mut Vec<&'a Certificate>) -> bool {
        let last = path[path.len() - 1];
        let trusted = self.trusted.iter().map(|one| (one, true));
        for (issuer, is_trusted) in trusted.chain(self.intermediates.iter().map(|one| (one, false)))
        {
            let is_same = |one: &&Certificate| {
                (&one.subject, &one.key, one.names())
                    == (&issuer.subject, &issuer.key, issuer.names())
            };
            if issuer.subject != last.issuer || path.iter().any(is_same) {
                continue;
            }
            if self.candidates_left == 0 {
                self.remember(path[0].refuse(Reason::TooManyCandidates));
                return false;
            }
            self.candidates_left -= 1;
            path.push(issuer);
            let is_valid = match is_trusted {
                true => self.check(path).map_err(|refusal| self.remember(refusal)).is_ok(),
                false => self.complete(path),
            };
            path.pop();
            if is_valid {
                return true;
            }
        }
        false
    }

    /// A wrong signature says least, because another authority may have the same name.
    fn remember(&mut self, refusal: Refusal) {
        if self.refusal.as_ref().is_none_or(|old| matches!(old.reason, Reason::WrongSignature(_))) {
            self.refusal = Some(refusal);
        }
    }

    /// Checks a path that ends with a trusted certificate.
    fn check(&self, path: &[&Certificate]) -> Result<(), Refusal> {
        assert!(path.len() >= 2, "a trusted certificate needs no path");
        for at in (1..path.len()).rev() {
            let (below, issuer) = (&path[..at], path[at]);
            check_signature(below[at - 1], issuer)?;
            check_itself(issuer, self.usage, self.now)
                .and_then(|()| check_authority(issuer, below, at == path.len() - 1))
                .and_then(|()| check_keyspaces(issuer, path[0]))
                .map_err(|reason| Refusal {
                    certificate: format!(
                        "{} was issued under the certificate {issuer}, which",
                        path[0]
                    ),
                    reason,
                })?;
        }
        let demands_policy =
            |one: &&&Certificate| one.extensions.as_ref().is_some_and(|all| all.demands_policy);
        let demanding = path[..path.len() - 1].iter().find(demands_policy);
        demanding.map_or(Ok(()), |one| Err(one.refuse(Reason::DemandsPolicy)))
    }
}

fn check_signature(issued: &Certificate, issuer: &Certificate) -> Result<(), Refusal> {
    if !issuer.key.is_supported() {
        return Err(issuer.refuse(Reason::UnsupportedKey));
    }
    let named = algorithms().all.iter().filter(|one| *one.signature_alg_id() == *issued.algorithm);
    if named.clone().next().is_none() {
        return Err(issued.refuse(Reason::UnsupportedSignature));
    }
    match issuer.key.has_signed(named.copied(), &issued.signed, &issued.signature) {
        Some(true) => Ok(()),
        _ => Err(issued.refuse(Reason::WrongSignature(issuer.to_string()))),
    }
}

/// The rules for every certificate of a path.
fn check_itself(certificate: &Certificate, usage: Usage, now: SystemTime) -> Result<(), Reason> {
    if now < certificate.not_before {
        return Err(Reason::NotYetValid(certificate.not_before));
    }
    if now > certificate.not_after {
        return Err(Reason::Expired(certificate.not_after));
    }
    if !certificate.key.is_supported() {
        return Err(Reason::UnsupportedKey);
    }
    let Some(extensions) = &certificate.extensions else { return Ok(()) };
    if let Some(id) = &extensions.unknown_critical {
        return Err(Reason::UnknownCritical(id.clone()));
    }
    let (needed, name): (&[u8], _) = match usage {
        Usage::Server => (&[0x2b, 6, 1, 5, 5, 7, 3, 1], "serverAuth"),
        Usage::Client => (&[0x2b, 6, 1, 5, 5, 7, 3, 2], "clientAuth"),
    };
    match &extensions.usages {
        Some(ids) if !ids.iter().any(|id| id == needed || id == ANY_USAGE) => {
            Err(Reason::WrongUsage(name))
        }
        _ => Ok(()),
    }
}

/// Whether `issuer` may issue a certificate for the keyspaces of `own`. Otherwise a tenant whose own certificate has `CA:TRUE`
/// could issue one for all keyspaces.
fn check_keyspaces(issuer: &Certificate, own: &Certificate) -> Result<(), Reason> {
    let (allowed, claimed) = (BTreeSet::from_iter(issuer.keyspaces()), own.keyspaces());
    let is_within = !claimed.is_empty() && claimed.iter().all(|name| allowed.contains(name));
    if allowed.is_empty() || is_within { Ok(()) } else { Err(Reason::OtherKeyspaces) }
}

/// Whether `issuer` may stand above these certificates.
fn check_authority(
    issuer: &Certificate,
    below: &[&Certificate],
    is_trusted: bool,
) -> Result<(), Reason> {
    let Some(extensions) = &issuer.extensions else {
        // Version 1 cannot say whether it is an authority. Old authorities have signed themselves, and their clients have not.
        let is_root = is_trusted && issuer.subject == issuer.issuer;
        return if is_root { Ok(()) } else { Err(Reason::NoAuthority) };
    };
    if !extensions.is_authority {
        return Err(Reason::NoAuthority);
    }
    if extensions.must_not_sign {
        return Err(Reason::MustNotSign);
    }
    if let Some(max) = extensions.path_len_max.filter(|max| below.len() - 1 > *max) {
        return Err(Reason::PathTooLong(max));
    }
    let Some(constraints) = &extensions.constraints else { return Ok(()) };
    if constraints.restrict_subjects() {
        return Err(Reason::RestrictsSubjects);
    }
    let mut names = below.iter().flat_map(|one| one.names());
    if names.clone().count().saturating_mul(constraints.count()) > COMPARISONS_MAX {
        return Err(Reason::TooManyComparisons);
    }
    let forbidden = names.find(|name| !constraints.allow(name));
    forbidden.map_or(Ok(()), |name| Err(Reason::ForbiddenName(name.to_string())))
}
