//! The list of all protocols. To add a protocol, add it to [`PROTOCOLS`], and its module to [`crate::protocols`].

use crate::facade::{RunError, Subject, TypedSubject};
use crate::protocols;

/// All protocols, in the recommended reading order.
#[rustfmt::skip]
pub static PROTOCOLS: &[&dyn Subject] = &[
    &TypedSubject::<protocols::generals::oral::Oral>::new(),
    &TypedSubject::<protocols::generals::signed::Signed>::new(),
    &TypedSubject::<protocols::pbft::Pbft>::new(),
    &TypedSubject::<protocols::paxos::Paxos>::new(),
    &TypedSubject::<protocols::multi_paxos::Multi>::new(),
    &protocols::raft::Raft,
    &TypedSubject::<protocols::multi_raft::MultiRaft>::new(),
    &TypedSubject::<protocols::zab::Zab>::new(),
    &TypedSubject::<protocols::kafka::isr::Isr>::new(),
    &TypedSubject::<protocols::kafka::kraft::KRaft>::new(),
    &TypedSubject::<protocols::benor::Observer>::new(),
    &TypedSubject::<crate::flp::WaitForAllObserver>::new(),
    &TypedSubject::<protocols::gossip::Gossiping>::new(),
    &TypedSubject::<protocols::lock::Lock>::new(),
    &TypedSubject::<protocols::commit_wait::CommitWait>::new(),
    &TypedSubject::<protocols::raft::bank::Bank>::new(),
];

/// Finds a protocol by its name.
///
/// # Errors
/// If there is no such protocol.
pub fn find(name: &str) -> Result<&'static dyn Subject, RunError> {
    let found = PROTOCOLS.iter().find(|subject| subject.about().name == name);
    found.copied().ok_or_else(|| {
        RunError::unknown("protocol", name, PROTOCOLS.iter().map(|one| one.about().name))
    })
}
