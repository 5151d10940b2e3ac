//! Compares our verifier of certificates with that of OpenSSL: whatever we accept, `openssl verify` must accept, too.
//!
//! A search can guess neither a signature nor the nested lengths of DER. So an input is a [`sketch`] of a chain, which this module
//! encodes and signs. We follow the rules of Go (`docs/design/security.md#certificates`), and [`DIFFERENCES`] lists where those of OpenSSL are stricter.

mod samples;
mod sketch;

use std::process::Command;
use std::time::{Duration, SystemTime};

pub(crate) use self::samples::samples;
use self::samples::{EMAIL, URI};
use self::sketch::Certificate;

/// A second in 2030 that no round date has, because only OpenSSL takes the last second of a certificate for expired.
const NOW: u64 = 1_900_000_001;

const KEY_USAGE: &[u8] = &[0x55, 29, 15];
const AUTHORITY_KEY: &[u8] = &[0x55, 29, 35];
const ANY_USAGE: &[u8] = &[0x55, 29, 37, 0];
/// The tags of the texts in a subject.
const TEXTS: [u8; 6] = [0x0c, 0x12, 0x13, 0x14, 0x16, 0x1e];

/// Words in a refusal of OpenSSL, and the chains for which Go and we do not share it. `security::tls` compares these rules with etcd.
type Difference = (&'static str, fn(&[Certificate]) -> bool);

const DIFFERENCES: &[Difference] = &[
    // Go skips the parts of a certificate that no rule needs, even if they are malformed. OpenSSL then checks no rule at all.
    ("Could not read", |_| true),
    ("x509v3_cache_extensions", |_| true),
    ("invalid or inconsistent certificate policy", |_| true),
    // For Go, the identifier of the issuer's key is only a hint. The signature decides.
    ("unable to get local issuer", |chain| chain.iter().any(|one| one.mentions(AUTHORITY_KEY))),
    // OpenSSL seeks no issuer for a certificate that has the name of its issuer.
    ("self-signed", |chain| chain[..chain.len() - 1].iter().any(Certificate::is_self_issued)),
    // Go reads `keyUsage` only for authorities, and accepts `anyExtendedKeyUsage`.
    ("certificate purpose", |chain| {
        chain[0].mentions(KEY_USAGE) || chain.iter().any(|one| one.mentions(ANY_USAGE))
    }),
    // For Go, a domain that is permitted for e-mail addresses or URIs includes those below it. OpenSSL also takes a colon in a path for
    // the end of the host.
    ("permitted subtree violation", has_address),
    ("invalid name syntax", has_address),
    // OpenSSL applies name constraints to a common name that looks like a host. Go and we never take it for one.
    ("subtree violation", |chain| {
        chain[0].values.iter().any(|(tag, text)| TEXTS.contains(tag) && text.contains(&b'.'))
    }),
];

fn has_address(chain: &[Certificate]) -> bool {
    let below = &chain[..chain.len() - 1];
    below.iter().flat_map(|one| &one.values).any(|(tag, _)| [EMAIL, URI].contains(tag))
}

/// Returns whether we accept the chain. The first byte says whether it is for a server.
///
/// # Panics
/// If OpenSSL refuses it then, or is not installed.
pub(crate) fn check(data: &[u8]) -> bool {
    let Some((usage, sketch)) = data.split_first() else { return false };
    let (chain, is_server) = (sketch::sign(sketch), usage % 2 == 1);
    let encoded: Vec<_> = chain.iter().map(|one| one.der.clone()).collect();
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(NOW);
    let is_valid = net::tls::fuzzing::is_valid_chain(&encoded, is_server, now);
    if is_valid && let Some(refusal) = objection(&chain, is_server) {
        panic!("only we accept this chain:\n{}{refusal}", pem(&chain));
    }
    is_valid
}

/// What OpenSSL prints if it refuses a chain, unless one of [`DIFFERENCES`] explains that.
fn objection(chain: &[Certificate], is_server: bool) -> Option<String> {
    let refusal = refusal_of_openssl(chain, is_server).expect("the program openssl must run")?;
    let is_known = |(words, applies): &Difference| refusal.contains(words) && applies(chain);
    (!DIFFERENCES.iter().any(is_known)).then_some(refusal)
}

fn refusal_of_openssl(chain: &[Certificate], is_server: bool) -> std::io::Result<Option<String>> {
    let (directory, last) = (tempfile::tempdir()?, chain.len() - 1);
    for (name, part) in
        [("own", &chain[..1]), ("presented", &chain[..last]), ("trusted", &chain[last..])]
    {
        std::fs::write(directory.path().join(name), pem(part))?;
    }
    let purpose = if is_server { "sslserver" } else { "sslclient" };
    let output = Command::new("openssl")
        .args(["verify", "-partial_chain", "-policy_check", "-policy", "anyPolicy"])
        .args(["-attime", &NOW.to_string(), "-purpose", purpose])
        .args(["-trusted", "trusted", "-untrusted", "presented", "own"])
        .current_dir(directory.path())
        .output()?;
    Ok((!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned()))
}

fn pem(certificates: &[Certificate]) -> String {
    let blocks = certificates.iter().map(|one| pem::Pem::new("CERTIFICATE", one.der.clone()));
    pem::encode_many(&blocks.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A verifier that lacked one of these rules would accept the chain, and the comparison would fail.
    #[test]
    #[ignore = "night: needs OpenSSL"]
    fn no_known_difference_hides_a_missing_rule() {
        let mistakes: [(usize, &[u8], &[u8], &str); 9] = [
            (0, b"20500101", b"20300101", "expired"),
            (0, b"291231", b"311231", "not yet valid"),
            (0, &[0x0c, 1, b'b'], &[0x0c, 1, b'x'], "local issuer"),
            (1, &[5, 7, 3, 1], &[5, 7, 3, 3], "purpose"),
            (1, &[1, 1, 0xff, 2, 1, 1], &[1, 1, 0xff, 2, 1, 0], "path length"),
            (3, &[0x30, 1, 1, 0xff, 0], &[0x30, 1, 1, 0, 0], "invalid CA"),
            (4, b"a.b.c", b"a.x.c", "permitted subtree"),
            (6, b"u@b.c", b"v@b.c", "excluded subtree"),
            (8, &[10, 0, 0, 1], &[10, 0, 1, 1], "excluded subtree"),
        ];
        for (sample, old, new, expected) in mistakes {
            let mut data = samples().swap_remove(sample);
            let at = data.windows(old.len()).position(|part| part == old).unwrap();
            data[at..at + old.len()].copy_from_slice(new);
            let objection = objection(&sketch::sign(&data[1..]), data[0] == 1);
            assert!(
                objection.as_ref().is_some_and(|text| text.contains(expected)),
                "{expected}: {objection:?}"
            );
            assert!(!check(&data), "{expected}");
        }
    }

    #[test]
    #[ignore = "night: needs OpenSSL, and starts it thousands of times"]
    fn openssl_accepts_the_samples_and_agrees_after_each_flipped_bit() {
        for sample in samples() {
            let refusal = refusal_of_openssl(&sketch::sign(&sample[1..]), sample[0] == 1).unwrap();
            assert_eq!((check(&sample), refusal), (true, None));
            for bit in 0..8 * sample.len() {
                let mut changed = sample.clone();
                changed[bit / 8] ^= 1 << (bit % 8);
                check(&changed);
            }
        }
    }
}
