//! The properties of the parser of certificates and of the check of chains, for `testing/fuzz`.

use std::time::SystemTime;

use super::{Certificate, Trusted, Usage};

/// An authority with name constraints, and a client's certificate from it.
///
/// # Panics
/// If the file with these samples is corrupt.
#[must_use]
pub fn certificate_samples() -> Vec<Vec<u8>> {
    let blocks = pem::parse_many(include_str!("samples.pem")).expect("valid samples");
    blocks.into_iter().map(pem::Pem::into_contents).collect()
}

/// Reads a certificate, and uses it at each position of a chain. Returns whether it is well-formed.
///
/// # Panics
/// If the authority of the samples seems to have signed anything else.
#[must_use]
pub fn certificate(bytes: &[u8]) -> bool {
    let Ok(input) = Certificate::parse(bytes) else { return false };
    let samples = certificate_samples();
    let [authority, client] =
        [0, 1].map(|at| Certificate::parse(&samples[at]).expect("a valid sample"));
    let is_valid = |trusted: &Certificate, own: &Certificate| {
        let (trusted, others) = (Trusted(vec![trusted.clone()]), [input.clone()]);
        let outcome =
            trusted.verify(own, &others, Usage::Client, client.not_after.min(authority.not_after));
        outcome.map_err(|refusal| refusal.to_string()).is_ok()
    };
    assert_eq!(is_valid(&authority, &input), samples.iter().any(|sample| sample == bytes));
    assert!(
        is_valid(&authority, &client),
        "a certificate that the chain does not need has no effect"
    );
    assert!(!is_valid(&input, &client) || input.key == authority.key || bytes == samples[1]);
    if let Some(constraints) = authority.extensions.and_then(|all| all.constraints) {
        input
            .names()
            .iter()
            .for_each(|name| _ = (constraints.allow(name), name.matches_host("a.example")));
    }
    true
}

/// Whether the first certificate is valid for a server or for a client, if only the last one is trusted.
#[must_use]
pub fn is_valid_chain(chain: &[Vec<u8>], is_server: bool, now: SystemTime) -> bool {
    let parsed: Result<Vec<_>, _> = chain.iter().map(|one| Certificate::parse(one)).collect();
    let Ok([own, others @ .., trusted]) = parsed.as_deref() else { return false };
    let usage = if is_server { Usage::Server } else { Usage::Client };
    Trusted(vec![trusted.clone()]).verify(own, others, usage, now).is_ok()
}
