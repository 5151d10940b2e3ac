//! Writes certificates, also those that no library would write. OpenSSL makes the keys and the unusual signatures.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, anyhow};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use rustls::pki_types::alg_id;

use crate::certificates::Files;
use crate::shell::output;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    P256,
    /// Another key on the curve P-256.
    Unrelated,
    P384,
    P521,
    Ed25519,
    Rsa,
    WeakRsa,
}

const KEYS: [(Key, &str); 7] = [
    (Key::P256, "EC -pkeyopt ec_paramgen_curve:P-256"),
    (Key::Unrelated, "EC -pkeyopt ec_paramgen_curve:P-256"),
    (Key::P384, "EC -pkeyopt ec_paramgen_curve:P-384"),
    (Key::P521, "EC -pkeyopt ec_paramgen_curve:P-521"),
    (Key::Ed25519, "ED25519"),
    (Key::Rsa, "RSA -pkeyopt rsa_keygen_bits:2048"),
    (Key::WeakRsa, "RSA -pkeyopt rsa_keygen_bits:768"),
];

/// The content of a certificate.
pub(super) struct Template {
    pub(super) version: u8,
    pub(super) serial: Vec<u8>,
    /// The encoded sets of attributes.
    pub(super) subject: Vec<u8>,
    /// The first and the last year.
    pub(super) years: [u16; 2],
    pub(super) key: Key,
    /// The identifier, whether it is critical, and the value.
    pub(super) extensions: Vec<(Vec<u8>, bool, Vec<u8>)>,
    /// How the issuer signs it: the hash, and with RSA whether it uses PSS.
    pub(super) hash: &'static str,
    pub(super) is_pss: bool,
    pub(super) is_forged: bool,
    /// Whether the process that presents it lacks its key.
    pub(super) is_stolen: bool,
    pub(super) mutation: Option<u64>,
}

/// An element of DER.
pub(super) fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let header = match u16::try_from(content.len()).expect("a small element").to_be_bytes() {
        [0, low @ ..0x80] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [header, content].concat()
}

pub(super) fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    element(0x30, parts)
}

pub(super) fn oid(encoded: &[u8]) -> Vec<u8> {
    element(6, &[encoded])
}

/// A set with the attribute 2.5.4.`kind`.
pub(super) fn attribute(kind: u8, tag: u8, text: &[u8]) -> Vec<u8> {
    element(0x31, &[&sequence(&[&oid(&[0x55, 4, kind]), &element(tag, &[text])])])
}

impl Template {
    pub(super) fn new(name: String, is_authority: bool) -> Self {
        let mut new = Self {
            version: 3,
            serial: vec![1],
            subject: attribute(3, 0x0c, name.as_bytes()),
            years: [2020, 2120],
            key: Key::P256,
            extensions: Vec::new(),
            hash: "sha256",
            is_pss: false,
            is_forged: false,
            is_stolen: false,
            mutation: None,
        };
        match is_authority {
            true => new.set(19, true, sequence(&[&[1, 1, 0xff]])),
            false => new.name(0x87, &[127, 0, 0, 1]),
        }
        new
    }

    /// Adds or replaces the extension 2.5.29.`number`.
    pub(super) fn set(&mut self, number: u8, is_critical: bool, value: Vec<u8>) {
        self.remove(number);
        self.extensions.push((vec![0x55, 29, number], is_critical, value));
    }

    pub(super) fn remove(&mut self, number: u8) {
        self.extensions.retain(|(id, ..)| *id != [0x55, 29, number]);
    }

    /// Sets the alternative names to the address of loopback and this name.
    pub(super) fn name(&mut self, tag: u8, name: &[u8]) {
        self.set(17, false, sequence(&[&[0x87, 4, 127, 0, 0, 1], &element(tag, &[name])]));
    }

    fn encode(&self, algorithm: &[u8], issuer: &Self, key: &[u8]) -> Vec<u8> {
        let time = |year: u16| match year {
            ..2050 => element(0x17, &[format!("{:02}0101000000Z", year % 100).as_bytes()]),
            _ => element(0x18, &[format!("{year}0101000000Z").as_bytes()]),
        };
        let extensions = self.extensions.iter().flat_map(|(id, is_critical, value)| {
            sequence(&[
                &oid(id),
                if *is_critical { &[1, 1, 0xff] } else { &[] },
                &element(4, &[value]),
            ])
        });
        let extensions = element(0xa3, &[&sequence(&[&extensions.collect::<Vec<_>>()])]);
        let version = [0xa0, 3, 2, 1, self.version - 1];
        let mut encoded = sequence(&[
            if self.version > 1 { &version } else { &[] },
            &element(2, &[&self.serial]),
            algorithm,
            &sequence(&[&issuer.subject]),
            &sequence(&[&time(self.years[0]), &time(self.years[1])]),
            &sequence(&[&self.subject]),
            key,
            if self.version == 3 { &extensions } else { &[] },
        ]);
        if let Some([low, high, how, value, ..]) = self.mutation.map(u64::to_le_bytes) {
            let at = usize::from(u16::from_le_bytes([low, high])) % encoded.len();
            encoded[at] = if how % 2 == 0 { value } else { encoded[at] ^ 1 << (value % 8) };
        }
        encoded
    }
}

/// One key of each kind.
pub(super) struct Keys<'a> {
    files: &'a Files,
    public: Vec<Vec<u8>>,
    /// Signs most certificates, without a new process.
    usual: EcdsaKeyPair,
}

fn openssl(files: &Files, line: &str) -> Result<String> {
    output(Command::new("openssl").args(files.flags(line)))
}

impl<'a> Keys<'a> {
    pub(super) fn new(files: &'a Files) -> Result<Self> {
        let create = |(key, algorithm): &(Key, &str)| {
            openssl(files, &format!("genpkey -algorithm {algorithm} -out @{key:?}.key"))?;
            Ok(pem::parse(openssl(files, &format!("pkey -in @{key:?}.key -pubout"))?)?
                .into_contents())
        };
        let public = KEYS.iter().map(create).collect::<Result<_>>()?;
        let usual = pem::parse(std::fs::read(files.path("P256.key"))?)?;
        let usual = EcdsaKeyPair::from_pkcs8(
            &ECDSA_P256_SHA256_ASN1_SIGNING,
            usual.contents(),
            &SystemRandom::new(),
        );
        Ok(Self { files, public, usual: usual.map_err(|error| anyhow!("{error}"))? })
    }

    pub(super) fn file(&self, key: Key) -> PathBuf {
        self.files.path(&format!("{key:?}.key"))
    }

    pub(super) fn sign(&self, template: &Template, issuer: &Template) -> Result<Vec<u8>> {
        let (key, hash) =
            (if template.is_forged { Key::Unrelated } else { issuer.key }, template.hash);
        let which =
            ["sha1", "sha256", "sha384", "sha512"].iter().position(|one| *one == hash).unwrap_or(0);
        let digest = format!("-digest {hash}");
        let (algorithm, options) = match key {
            Key::Ed25519 => (alg_id::ED25519.to_vec(), String::new()),
            Key::Rsa | Key::WeakRsa if template.is_pss => (
                alg_id::RSA_PSS_SHA256.to_vec(),
                "-digest sha256 -pkeyopt rsa_padding_mode:pss -pkeyopt rsa_pss_saltlen:digest"
                    .to_owned(),
            ),
            Key::Rsa | Key::WeakRsa => {
                let id = oid(&[0x2a, 0x86, 0x48, 0x86, 0xf7, 13, 1, 1, [5, 11, 12, 13][which]]);
                ([id, vec![5, 0]].concat(), digest)
            }
            _ => {
                let end: [&[u8]; 4] = [&[1], &[3, 2], &[3, 3], &[3, 4]];
                (element(6, &[&[0x2a, 0x86, 0x48, 0xce, 0x3d, 4], end[which]]), digest)
            }
        };
        let algorithm = sequence(&[&algorithm]);
        let signed = template.encode(&algorithm, issuer, &self.public[template.key as usize]);
        let signature = if (key, hash) == (Key::P256, "sha256") {
            let signature = self.usual.sign(&SystemRandom::new(), &signed);
            signature.map_err(|error| anyhow!("{error}"))?.as_ref().to_vec()
        } else {
            std::fs::write(self.files.path("signed"), &signed)?;
            let line = format!(
                "pkeyutl -sign -rawin -inkey @{key:?}.key -in @signed -out @signature {options}"
            );
            openssl(self.files, &line)?;
            std::fs::read(self.files.path("signature"))?
        };
        Ok(sequence(&[&signed, &algorithm, &element(3, &[&[0], &signature])]))
    }
}
