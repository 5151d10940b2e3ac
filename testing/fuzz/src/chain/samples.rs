//! Valid chains, as sketches. Together they have each extension that our verifier reads.

use super::sketch::{ED25519, END, KEY, SEQUENCE, WRAPPER};

pub(super) const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
pub(super) const URI: u8 = 0x86;
const IP: u8 = 0x87;
const TRUE: &[u8] = &[1, 1, 0xff];
const POLICY: &[u8] = &[0x2a, 3, 4];

fn plain(tag: u8, content: &[u8]) -> Vec<u8> {
    [&[tag, u8::try_from(content.len()).expect("a short sample")], content].concat()
}

fn nested(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    [&[tag], &parts.concat()[..], &[END]].concat()
}

fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    nested(SEQUENCE, parts)
}

/// The extension 2.5.29.`number`. `critical` is [`TRUE`] or empty.
fn extension(number: u8, critical: &[u8], value: &[u8]) -> Vec<u8> {
    sequence(&[&plain(6, &[0x55, 29, number]), critical, &nested(WRAPPER, &[value])])
}

fn name(common: u8) -> Vec<u8> {
    sequence(&[&nested(0x31, &[&sequence(&[&plain(6, &[0x55, 4, 3]), &plain(0x0c, &[common])])])])
}

/// Without extensions, it has version 1.
fn certificate(subject: u8, issuer: u8, extensions: &[&[u8]]) -> Vec<u8> {
    let of_version_3 = |part: Vec<u8>| if extensions.is_empty() { Vec::new() } else { part };
    sequence(&[
        &of_version_3(nested(0xa0, &[&plain(2, &[2])])),
        &plain(2, &[1]),
        &sequence(&[&plain(6, ED25519)]),
        &name(issuer),
        &sequence(&[&plain(0x17, b"291231000000Z"), &plain(0x18, b"20500101000000Z")]),
        &name(subject),
        &[KEY],
        &of_version_3(nested(0xa3, &[&sequence(extensions)])),
    ])
}

fn authority(path_len_max: &[u8]) -> Vec<u8> {
    let limit = if path_len_max.is_empty() { Vec::new() } else { plain(2, path_len_max) };
    extension(19, TRUE, &sequence(&[TRUE, &limit]))
}

/// A chain of two, whose own certificate has one name, which the other one permits.
fn constrained(tag: u8, [name, permitted, excluded]: [&[u8]; 3]) -> Vec<u8> {
    let list = |kind, subtree| nested(kind, &[&sequence(&[&plain(tag, subtree)])]);
    let constraints =
        extension(30, TRUE, &sequence(&[&list(0xa0, permitted), &list(0xa1, excluded)]));
    let own = certificate(b'a', b'b', &[&extension(17, &[], &sequence(&[&plain(tag, name)]))]);
    [own, certificate(b'b', b'b', &[&authority(&[]), &constraints])].concat()
}

pub(crate) fn samples() -> Vec<Vec<u8>> {
    let usage = |purpose| plain(6, &[0x2b, 6, 1, 5, 5, 7, 3, purpose]);
    let usages = extension(37, &[], &sequence(&[&usage(1), &usage(2)]));
    let signs = extension(15, TRUE, &plain(3, &[2, 0x84]));
    let policy = plain(6, POLICY);
    let link = plain(URI, b"http://a.b/");
    let others: [&[u8]; 8] = [
        &authority(&[0]),
        &extension(14, &[], &plain(4, &[1])),
        &extension(31, &[], &sequence(&[&sequence(&[&nested(0xa0, &[&nested(0xa0, &[&link])])])])),
        &extension(32, TRUE, &sequence(&[&sequence(&[&policy])])),
        &extension(33, &[], &sequence(&[&sequence(&[&policy, &policy])])),
        &extension(36, TRUE, &sequence(&[&plain(0x81, &[0])])),
        &extension(54, TRUE, &plain(2, &[0])),
        &extension(99, &[], &plain(5, &[])),
    ];
    let key_of_issuer = extension(35, &[], &sequence(&[&plain(0x80, &[1])]));
    let root = certificate(b'c', b'c', &[&authority(&[1]), &signs]);
    let chains = [
        [certificate(b'a', b'b', &[]), certificate(b'b', b'b', &[])].concat(),
        [
            certificate(b'a', b'b', &[&usages]),
            certificate(b'b', b'c', &[&authority(&[0]), &usages]),
            root.clone(),
        ]
        .concat(),
        [
            certificate(b'a', b'b', &[&key_of_issuer, &signs]),
            certificate(b'b', b'c', &others),
            root,
        ]
        .concat(),
        [
            certificate(b'a', b'b', &[]),
            certificate(b'b', b'c', &[&authority(&[])]),
            certificate(b'c', b'd', &[&authority(&[1])]),
            certificate(b'd', b'e', &[&authority(&[2])]),
        ]
        .concat(),
        constrained(DNS, [b"a.b.c", b"b.c", b"x.b.c"]),
        constrained(DNS, [b"*.b.c", b".c", b".a.c"]),
        constrained(EMAIL, [b"u@b.c", b"b.c", b"v@b.c"]),
        constrained(URI, [b"s://a.b.c:1/d", b".b.c", b"x.b.c"]),
        constrained(
            IP,
            [&[10, 0, 0, 1], &[10, 0, 0, 0, 255, 0, 0, 0], &[10, 0, 1, 0, 255, 255, 255, 0]],
        ),
    ];
    chains
        .into_iter()
        .zip([0, 1].into_iter().cycle())
        .map(|(chain, usage)| [vec![usage], chain].concat())
        .collect()
}
