//! Drives the reads of split keyspaces, as a frontend does.

use std::collections::BTreeMap;
use std::sync::Arc;

use keyspace::split::{Read, ReadKind, ReadStep};
use multiraft::NodeId;
use node_core::Input;

use super::Cluster;
use super::catalog::Catalog;
use crate::check::Finding;

/// The reads of a process that wait for queries or for a newer sequencer, by the numbers of their requests.
pub(crate) type SplitReads = BTreeMap<u64, Read>;

impl Cluster {
    /// Begins to read in the current state of the sequencer. Returns false if the request needs no data range.
    pub(super) fn begin_split_read(&mut self, number: u64) -> Result<bool, Finding> {
        let Some(op) = self.clients.op(number).filter(|op| op.request.reads_keys()) else {
            return Ok(false);
        };
        let (at, kind) = (op.at, ReadKind::Response(&op.request));
        let Some(process) = self.hosts.get_mut(&at).and_then(|host| host.process.as_mut()) else {
            return Ok(false);
        };
        let Some(machine) = process.core.machine_of(op.range()) else { return Ok(false) };
        let Some(layout) = machine.layout() else { return Ok(false) };
        let (sequencer, limits) = (machine.view(), &machine.config().limits);
        let read = match process.split_reads.remove(&number) {
            Some(outdated) => outdated.begin_again(&sequencer, kind, limits),
            None => {
                let cache = process.sequencer_caches.entry(op.range()).or_default();
                let sequencer = cache.of(&sequencer, || Ok(Arc::clone(layout)));
                sequencer.and_then(|sequencer| Read::begin(sequencer, kind, limits))
            }
        };
        match read {
            Ok(read) => self.advance_read(at, number, read)?,
            Err(error) => self.answered(number, Err(error)),
        }
        Ok(true)
    }

    fn advance_read(&mut self, at: NodeId, number: u64, mut read: Read) -> Result<(), Finding> {
        // A frontend only has the views of ranges that were read recently.
        let has_views = self.net.draw(3) > 0;
        let Some(sequencer) = self.clients.range_of(number) else { return Ok(()) };
        let Some(process) = self.process(at) else { return Ok(()) };
        let local = |range| process.core.with(range).sound_view(range).filter(|_| has_views);
        match read
            .advance(&local, &process.core.as_first().machine().config().limits, &mut |_| true)
        {
            Ok(ReadStep::Ask(queries)) => {
                process.split_reads.insert(number, read);
                for (range, query) in queries {
                    self.query(at, range, query, move |cluster, result| {
                        let reads = &mut cluster.process(at).expect("it has answered").split_reads;
                        let mut read = reads.remove(&number).expect("the read waits");
                        read.receive(result, &mut |_| true);
                        if read.is_waiting() {
                            reads.insert(number, read);
                            return Ok(());
                        }
                        cluster.advance_read(at, number, read)
                    })?;
                }
            }
            Ok(ReadStep::Outdated) => {
                let (token, sequencer) =
                    (process.next_token(), Catalog::of(&process.core).reference(sequencer));
                process.split_reads.insert(number, read);
                process.waiting.insert(token, number);
                self.tally.count("split read overtaken by a compaction");
                self.step(at, Input::ReadIndex(sequencer, token))?;
            }
            Ok(ReadStep::Done(response)) => self.answered(number, Ok(response)),
            Ok(ReadStep::Interrupted) => unreachable!("the views have no monitor"),
            Ok(ReadStep::Part(_) | ReadStep::Previewed(_)) => {
                unreachable!("the read is neither a stream nor a preview")
            }
            Err(error) => self.answered(number, Err(error)),
        }
        Ok(())
    }
}
