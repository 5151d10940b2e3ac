//! Merges segments into summaries, so that a restore needs few requests.
//!
//! The segments after a base form blocks of 12, these form blocks of 144, and so on. Each complete block gets a summary. A restore of the
//! 1,000th segment then reads 6 summaries of 144, 11 of 12, and 4 segments. The segments remain, because only they have every moment.

use std::collections::BTreeMap;

use crate::format::{Changes, Head, Writer};
use crate::names::Directory;
use crate::{BackupError, Io, Limits};

/// The number of objects that one summary merges.
pub(crate) const FANOUT: u64 = 12;

/// The numbers of segments in the summaries of each level. The last one covers 17 hours with the default interval.
pub(crate) const LENGTHS: [u64; 4] = [FANOUT, FANOUT.pow(2), FANOUT.pow(3), FANOUT.pow(4)];

/// Writes the summaries of all blocks that end with the segment `last`.
pub(crate) async fn write(
    io: &Io,
    directory: &Directory,
    base: u64,
    last: u64,
    limits: &Limits,
) -> Result<(), BackupError> {
    for len in LENGTHS.into_iter().filter(|&len| (last - base).is_multiple_of(len)) {
        let Some(inputs) = inputs(io, directory, last, len, limits).await? else { break };
        let mut newest = BTreeMap::new();
        let mut head = Head {
            name: directory.changes(last, len),
            number: last,
            previous: inputs[0].previous.clone(),
            ..Head::default()
        };
        for input in inputs {
            let mut changes = Changes::new(directory, &input);
            let mut bytes = 0;
            while let Some(change) = changes.next(io).await? {
                bytes += prost::Message::encoded_len(&change) as u64;
                if bytes > input.bytes {
                    return Err(BackupError::invalid(&input.name, "it is larger than it says"));
                }
                newest.insert((change.is_row, change.key.clone()), change);
            }
            head.hash = input.hash;
            head.end = input.end;
            head.description = input.description.or(head.description);
        }
        let mut writer = Writer::new(directory, head, limits);
        for change in newest.values() {
            writer.push(io, change).await?;
        }
        writer.finish(io).await?;
    }
    Ok(())
}

/// Reads the heads that the summary of the `len` segments up to `last` merges. Returns `None` if the block is too large for a summary.
async fn inputs(
    io: &Io,
    directory: &Directory,
    last: u64,
    len: u64,
    limits: &Limits,
) -> Result<Option<Vec<Head>>, BackupError> {
    let input_len = len / FANOUT;
    let mut inputs = Vec::<Head>::new();
    let mut bytes = 0_u64;
    for count in 1..=FANOUT {
        let name = directory.changes(last - len + count * input_len, input_len);
        let input = match Head::find(io, &name).await? {
            Some(input) => input,
            None if input_len == 1 => return Err(BackupError::missing(&name)),
            None => return Ok(None),
        };
        if let Some(earlier) = inputs.last() {
            input.check_follows(&earlier.name, &earlier.hash)?;
        }
        bytes = bytes.saturating_add(input.bytes.max(input.tail.len() as u64));
        if bytes > limits.summary_bytes {
            return Ok(None);
        }
        inputs.push(input);
    }
    Ok(Some(inputs))
}
