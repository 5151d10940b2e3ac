//! An object store that the hostile tenant can write. Without encryption, it can replace the base of a backup by one of its own.

use std::sync::mpsc;

use anyhow::{Context, Result, bail};
use backup::store::{Location, StoreReply, StoreRequest, Stores as _};
use backup_store::RealStores;
use prost::encoding;

/// What a forged base contains. Each kind compresses to less than 200 kB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forgery {
    /// More than a gigabyte of leases.
    Rows,
    /// A part of almost the largest size that a store may have.
    LargeObject,
    /// Settings with millions of empty rules.
    Description,
    /// A role with millions of empty permissions.
    Role,
}

/// A field of protobuf that has a length. If a message has it twice, the last one counts.
fn field(number: u32, content: Vec<u8>) -> Vec<u8> {
    let mut encoded = Vec::new();
    encoding::bytes::encode(number, &content, &mut encoded);
    encoded
}

/// An item of a packed list: a field without its number.
fn packed(message: Vec<u8>) -> Vec<u8> {
    field(1, message).split_off(1)
}

/// The change of a row, as `backup::format` encodes it.
fn row(key: String, value: Vec<u8>) -> Vec<u8> {
    packed([vec![3 << 3, 1], field(4, key.into()), field(5, value)].concat())
}

/// Replaces the last base below a URL.
pub(super) fn forge(url: &str, forgery: Forgery) -> Result<()> {
    let stores = RealStores::new();
    let location = Location { url: url.to_owned(), ..Location::default() };
    let send = |request| {
        let (sender, reply) = mpsc::channel();
        stores.begin(&location, request, Box::new(move |result| drop(sender.send(result))));
        anyhow::Ok(reply.recv()??)
    };
    let names = |request| match send(request)? {
        StoreReply::Names(names) => Ok(names),
        other => bail!("{other:?}"),
    };
    let mut all = Vec::new();
    for directory in names(StoreRequest::Directories(String::new()))? {
        all.extend(names(StoreRequest::List { directory, after: None, skips_empty: false })?);
    }
    let base = all.into_iter().rfind(|name| name.contains("/bases/")).context("no base")?;
    let (chain, file) = base.split_once("/bases/").context("no chain")?;
    let number = file.split('-').next().context("no number")?;
    let part = |content: Vec<u8>| {
        let hash = blake3::hash(&content);
        let name = format!("{chain}/data/{number}-part-{}", &hash.to_hex()[..32]);
        send(StoreRequest::Create(name, content.into()))?;
        anyhow::Ok(packed(field(1, hash.as_bytes().to_vec())))
    };
    let lease = |id: usize, mib: usize| part(row(format!("lease/{id:08}"), vec![0; mib << 20]));
    let forged = match forgery {
        Forgery::Rows => {
            field(9, (0..80).map(|id| lease(id, 15)).collect::<Result<Vec<_>>>()?.concat())
        }
        Forgery::LargeObject => field(9, lease(0, 95)?),
        Forgery::Role => {
            field(9, part(row("auth/role/a".into(), field(2, Vec::new()).repeat(7 << 20)))?)
        }
        Forgery::Description => {
            let rules = proto::quorate::v1::KeyspaceCreateRequest {
                prefix_rules: vec![Default::default()],
                ..Default::default()
            };
            field(7, field(1, prost::Message::encode_to_vec(&rules).repeat(1_300_000)))
        }
    };
    let StoreReply::Object(head) = send(StoreRequest::Get(base.clone()))? else {
        bail!("no object")
    };
    send(StoreRequest::Delete(vec![base.clone()]))?;
    send(StoreRequest::Create(base, [&head[..], &forged].concat().into())).map(drop)
}
