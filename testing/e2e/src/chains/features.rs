//! What can be unusual about a certificate. The numbers of extensions are the last part of their identifiers (RFC 5280).

use super::encode::{Key, Template, attribute, element, oid, sequence};
use Kind::{Malformed, OnlyForIssuers, Plain, Stricter};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// We must treat it as etcd does.
    Plain,
    /// Likewise, but a trust bundle cannot contain it.
    Malformed,
    /// Likewise, but rustls cannot present it.
    OnlyForIssuers,
    /// We may refuse it although etcd does not.
    Stricter,
}

pub(super) struct Feature {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) apply: fn(&mut Template),
}

const fn feature(name: &'static str, kind: Kind, apply: fn(&mut Template)) -> Feature {
    Feature { name, kind, apply }
}

const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const URI: u8 = 0x86;
const IP: u8 = 0x87;
const PERMITS: u8 = 0xa0;
const EXCLUDES: u8 = 0xa1;
const TRUE: &[u8] = &[1, 1, 0xff];
const POLICY: &[u8] = &[0x2a, 3, 4];
const ANY_POLICY: &[u8] = &[0x55, 29, 32, 0];

#[rustfmt::skip]
pub(super) static FEATURES: &[Feature] = &[
    feature("expired", Plain, |t| t.years = [2020, 2021]),
    feature("not yet valid", Plain, |t| t.years = [2119, 2120]),
    feature("forged", Plain, |t| t.is_forged = true),
    feature("stolen", Plain, |t| t.is_stolen = true),
    feature("version 1", Stricter, |t| t.version = 1),
    feature("version 4", Malformed, |t| t.version = 4),
    feature("negative serial", Malformed, |t| t.serial = vec![0x81]),
    feature("padded serial", Malformed, |t| t.serial = vec![0, 1]),
    feature("long serial", Plain, |t| t.serial = vec![1; 30]),
    feature("BMPString", Plain, |t| t.subject.extend(attribute(10, 0x1e, b"\0a"))),
    feature("invalid PrintableString", Malformed, |t| t.subject.extend(attribute(10, 0x13, b"a_"))),
    feature("keyspace a", Stricter, |t| t.subject.extend(attribute(11, 0x0c, b"keyspace:a"))),
    feature("CA:TRUE", Plain, |t| t.set(19, true, sequence(&[TRUE]))),
    feature("CA:FALSE", Plain, |t| t.set(19, true, sequence(&[]))),
    feature("no basicConstraints", Plain, |t| t.remove(19)),
    feature("pathlen 0", Plain, |t| t.set(19, true, sequence(&[TRUE, &[2, 1, 0]]))),
    feature("pathlen 1", Plain, |t| t.set(19, true, sequence(&[TRUE, &[2, 1, 1]]))),
    feature("keyCertSign", Plain, |t| t.set(15, true, vec![3, 2, 2, 0x84])),
    feature("only digitalSignature", Plain, |t| t.set(15, true, vec![3, 2, 7, 0x80])),
    feature("serverAuth", Plain, |t| usages(t, &[1])),
    feature("clientAuth", Plain, |t| usages(t, &[2])),
    feature("codeSigning", Plain, |t| usages(t, &[3])),
    feature("anyExtendedKeyUsage", Plain, |t| t.set(37, false, sequence(&[&oid(&[0x55, 29, 37, 0])]))),
    feature("unknown extension", Plain, |t| t.set(99, false, vec![5, 0])),
    feature("unknown critical extension", Plain, |t| t.set(99, true, vec![5, 0])),
    feature("repeated extension", Malformed, |t| t.extensions.extend(vec![(POLICY.to_vec(), false, vec![5, 0]); 2])),
    feature("critical key identifier", Malformed, |t| t.set(14, true, vec![4, 1, 1])),
    feature("critical policies", Plain, |t| t.set(32, true, sequence(&[&sequence(&[&oid(POLICY)])]))),
    feature("repeated policy", Malformed, |t| t.extensions.push((vec![0x55, 29, 32], false, sequence(&[&sequence(&[&oid(POLICY)]).repeat(2)])))),
    feature("requireExplicitPolicy", Stricter, |t| t.set(36, true, sequence(&[&[0x80, 1, 0]]))),
    feature("maps anyPolicy", Stricter, |t| t.set(33, true, sequence(&[&sequence(&[&oid(ANY_POLICY), &oid(POLICY)])]))),
    feature("inhibitAnyPolicy", Plain, |t| t.set(54, true, vec![2, 1, 0])),
    feature("many extensions", Plain, many_extensions),
    feature("SHA-1", Plain, |t| t.hash = "sha1"),
    feature("SHA-384", Plain, |t| t.hash = "sha384"),
    feature("SHA-512", Plain, |t| t.hash = "sha512"),
    feature("PSS", Plain, |t| t.is_pss = true),
    feature("P-384", Plain, |t| t.key = Key::P384),
    feature("P-521", OnlyForIssuers, |t| t.key = Key::P521),
    feature("Ed25519", Plain, |t| t.key = Key::Ed25519),
    feature("RSA", Plain, |t| t.key = Key::Rsa),
    feature("RSA of 768 bits", OnlyForIssuers, |t| t.key = Key::WeakRsa),
    feature("no names", Plain, |t| t.remove(17)),
    feature("other address", Plain, |t| t.set(17, false, sequence(&[&[IP, 4, 127, 0, 0, 2]]))),
    feature("short address", Malformed, |t| t.name(IP, &[1, 2, 3])),
    feature("invalid URI", Malformed, |t| t.name(URI, b"https://a b/")),
    feature("name a.example", Plain, |t| t.name(DNS, b"A.example")),
    feature("name b.a.example", Plain, |t| t.name(DNS, b"b.a.example")),
    feature("name ba.example", Plain, |t| t.name(DNS, b"ba.example")),
    feature("name *.example", Plain, |t| t.name(DNS, b"*.example")),
    feature("name with a final dot", Plain, |t| t.name(DNS, b"a.example.")),
    feature("name 10.0.0.1", Plain, |t| t.name(IP, &[10, 0, 0, 1])),
    feature("name in IPv6", Plain, |t| t.name(IP, &[0xfd; 16])),
    feature("name u@a.example", Plain, |t| t.name(EMAIL, b"u@a.example")),
    feature("name v@b.example", Plain, |t| t.name(EMAIL, b"v@b.example")),
    feature("name spiffe://a.example", Plain, |t| t.name(URI, b"spiffe://a.example/b")),
    feature("name https://10.0.0.1", Plain, |t| t.name(URI, b"https://10.0.0.1:1")),
    feature("name urn:a", Plain, |t| t.name(URI, b"urn:a")),
    feature("permits a.example", Plain, |t| constrain(t, PERMITS, DNS, b"a.example")),
    feature("permits .a.example", Plain, |t| constrain(t, PERMITS, DNS, b".a.example")),
    feature("excludes a.example", Plain, |t| constrain(t, EXCLUDES, DNS, b"a.example")),
    feature("excludes all hosts", Plain, |t| constrain(t, EXCLUDES, DNS, b"")),
    feature("permits 127/8", Plain, |t| constrain(t, PERMITS, IP, &[127, 0, 0, 0, 255, 0, 0, 0])),
    feature("excludes 10/7", Plain, |t| constrain(t, EXCLUDES, IP, &[10, 0, 0, 0, 254, 0, 0, 0])),
    feature("permits u@a.example", Plain, |t| constrain(t, PERMITS, EMAIL, b"u@a.example")),
    feature("excludes mail to a.example", Plain, |t| constrain(t, EXCLUDES, EMAIL, b"a.example")),
    feature("permits URIs in b.example", Plain, |t| constrain(t, PERMITS, URI, b"b.example")),
    feature("invalid mask", Malformed, |t| constrain(t, PERMITS, IP, &[127, 0, 0, 0, 255, 0, 1, 0])),
    feature("constrains subjects", Stricter, |t| {
        t.set(30, false, sequence(&[&element(PERMITS, &[&sequence(&[&element(0xa4, &[&sequence(&[])])])])]));
    }),
];

fn usages(template: &mut Template, purposes: &[u8]) {
    let ids = purposes.iter().flat_map(|purpose| oid(&[0x2b, 6, 1, 5, 5, 7, 3, *purpose]));
    template.set(37, false, sequence(&[&ids.collect::<Vec<_>>()]));
}

fn constrain(template: &mut Template, list: u8, tag: u8, name: &[u8]) {
    template.set(30, true, sequence(&[&element(list, &[&sequence(&[&element(tag, &[name])])])]));
}

/// One valid extension of each kind that Go reads, so that a changed byte can hit it.
fn many_extensions(template: &mut Template) {
    let link = element(URI, &[b"http://u@a.example:1/%20?a#b"]);
    let access = vec![0x2b, 6, 1, 5, 5, 7, 1, 1];
    template.set(14, false, vec![4, 1, 1]);
    template.set(15, true, vec![3, 2, 2, 0x84]);
    template.set(
        17,
        false,
        sequence(&[&[IP, 4, 127, 0, 0, 1], &link, &element(EMAIL, &[b"u@a.example"])]),
    );
    constrain(template, EXCLUDES, EMAIL, b"v@b.example");
    template.set(31, false, sequence(&[&sequence(&[&element(0xa0, &[&element(0xa0, &[&link])])])]));
    template.set(32, false, sequence(&[&sequence(&[&oid(POLICY)])]));
    template.set(33, false, sequence(&[&sequence(&[&oid(POLICY), &oid(POLICY)])]));
    template.set(35, false, sequence(&[&[0x80, 1, 1]]));
    template.set(36, false, sequence(&[&[0x81, 1, 0]]));
    usages(template, &[1, 2]);
    template.extensions.retain(|(id, ..)| *id != access);
    template.extensions.push((access, false, sequence(&[&sequence(&[&oid(POLICY), &link])])));
}
