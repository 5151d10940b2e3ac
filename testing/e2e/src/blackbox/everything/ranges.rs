//! Splits and merges the ranges with the pods, as an operator would. Also counts the changes that `default` makes by itself.
//!
//! Caveat: the counts lack a boundary that comes and goes between two looks.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use proto::{method, quorate::v1};

use super::progress::{MERGES, SPLITS};
use super::site::Site;
use crate::kubernetes::NAMESPACES;
use crate::random::Rng;

const LOOK: Duration = Duration::from_secs(3);
/// The number of looks between two commands.
const LOOKS_PER_COMMAND: u64 = 5;

/// Adds or removes a boundary among the pods of a random namespace, again and again.
pub fn work(site: &Site) -> Result<()> {
    let mut rng = Rng::new(site.seed, 3);
    let mut known = BTreeSet::new();
    for look in (1_u64..).take_while(|_| !site.is_over()) {
        let request = v1::KeyspaceGetRequest { name: "default".to_owned(), allow_outdated: false };
        let keyspace: v1::Keyspace = site.at_any_member("the boundaries", "default", |member| {
            member.call(method::keyspaces::GET, &request)
        })?;
        let boundaries: BTreeSet<Bytes> = keyspace.split_at.into_iter().collect();
        site.progress.add(SPLITS, boundaries.difference(&known).count() as u64);
        site.progress.add(MERGES, known.difference(&boundaries).count() as u64);
        known = boundaries;
        if look.is_multiple_of(LOOKS_PER_COMMAND) {
            let key = format!("/registry/pods/{}/p2", rng.choose(&NAMESPACES));
            let verb = if known.contains(key.as_bytes()) { "merge" } else { "split --yes" };
            // A recent write prevents a merge, and a fault can interrupt either command.
            let outcome = site.run(&format!("range {verb} {key}"));
            site.note(&format!(
                "range {verb} {key}: {}",
                outcome.unwrap_or_else(|error| error.to_string())
            ));
        }
        site.pause(LOOK);
    }
    Ok(())
}
