//! The rules, broken variants and settings.

use crate::protocol::{Knob, Rule, Variant};

pub(super) const RULES: &[Rule] = &[
    Rule::promise(
        "chosen-once",
        "Only a single value is chosen in a slot: no two different values are each accepted by a \
         majority in one ballot.",
    ),
    Rule::promise("proposed", "Only a value that a client requested, or a no-op, may be chosen."),
    Rule::promise(
        "applied-is-chosen",
        "A replica applies only the value that is chosen in a slot: a majority accepted it in one \
         ballot.",
    ),
    Rule::mechanism(
        "in-order",
        "A replica applies all slots in order. It skips slots only if it installs a snapshot that \
         covers them.",
    ),
    Rule::promise(
        "same-prefix",
        "Replicas that have applied the same slots are in the same state, which follows from the \
         chosen values.",
    ),
    Rule::promise(
        "applied-once",
        "A command takes effect only once, even if it is chosen in two slots.",
    ),
    Rule::promise(
        "acknowledged",
        "An acknowledged write is chosen, and every replica that has applied its slot has the \
         write.",
    ),
    Rule::mechanism(
        "keeps-promises",
        "A replica that has promised ballot b, or accepted a proposal in it, promises and accepts \
         no lower ballot in any slot.",
    ),
    Rule::mechanism(
        "promise-tells-all",
        "For every requested slot, a promise contains the accepted proposal of the highest ballot, \
         or a snapshot that covers the slot.",
    ),
    Rule::mechanism(
        "ballot-once",
        "No ballot is begun twice, and no ballot has two values in a slot.",
    ),
    Rule::mechanism(
        "highest-ballot",
        "A leader proposes in each slot the value of the highest-numbered proposal for this slot \
         in the promises, if there is one.",
    ),
    Rule::mechanism(
        "fills-gaps",
        "A leader that proposes in a slot also proposes in every lower slot that is not chosen, at \
         least a no-op.",
    ),
    Rule::mechanism(
        "snapshot-is-applied",
        "A snapshot contains the state after the chosen values of all slots below it, and of no \
         other slots.",
    ),
    Rule::mechanism(
        "one-prepare",
        "Phase 1 covers all slots, so a replica begins a ballot only if its election timeout has \
         run out.",
    ),
    Rule::eventual(
        "ends-when-calm",
        "When all faults have been repaired, there is a leader, all replicas apply the same slots, \
         and every client gets a response.",
    ),
];

const fn with_three(name: &'static str, description: &'static str, seeds_max: u64) -> Variant {
    Variant { name, description, seeds_max, with: &[], n: Some(3) }
}

pub(super) const VARIANTS: &[Variant] = &[
    Variant::new(
        "commonest-value",
        "A new leader proposes in each slot the value that most promises contain, not the value of \
         the highest ballot.",
        2_000,
    ),
    Variant::new(
        "own-values",
        "A new leader proposes its own clients' values, whatever the promises contain.",
        100,
    ),
    Variant::new(
        "skip-gaps",
        "A new leader leaves gaps empty: slots that no promise contains, below a slot that a \
         promise contains.",
        200,
    ),
    with_three(
        "forget-promise",
        "An acceptor does not store its promise on disk, so a restart loses it.",
        200,
    ),
    with_three("forget-accepted", "An acceptor does not store accepted proposals on disk.", 200),
    with_three(
        "reuse-ballot",
        "A proposer does not store its last ballot on disk, so it uses the ballot again after a \
         restart. This causes a loss only if a message of the first use arrives after the second \
         use was answered. Searches therefore find only a broken internal rule.",
        200,
    ),
    Variant::new(
        "apply-out-of-order",
        "A replica applies a chosen value immediately, even if a lower slot is not chosen yet.",
        100,
    ),
    Variant::new(
        "apply-when-accepted",
        "A replica applies a value as soon as it has accepted it.",
        100,
    ),
    Variant::new(
        "commit-any-ballot",
        "When the leader announces that a slot is chosen, a replica applies the value that it \
         accepted there, even if it accepted it in an earlier ballot.",
        500,
    ),
    Variant::new("apply-twice", "A command that is chosen in two slots takes effect twice.", 200),
    Variant::new(
        "answer-early",
        "The leader responds to its client when it proposes the value.",
        100,
    ),
    Variant::new(
        "snapshot-beyond",
        "A snapshot claims to cover all slots up to the last accepted one, even if they are not \
         applied.",
        100,
    ),
    Variant::new(
        "forget-below-snapshot",
        "A promise reports no accepted proposals for discarded slots, and contains no snapshot.",
        200,
    ),
    Variant::new(
        "prepare-each-slot",
        "The leader runs phase 1 for every write, as if each slot were a separate Paxos.",
        100,
    ),
];

pub(super) const KNOBS: &[Knob] = &[
    Knob {
        name: "alpha",
        description: "How many slots a leader may have in progress, counted from the first slot \
                      that is not chosen.",
        default: 4,
        min: 1,
        max: 1_000,
    },
    Knob {
        name: "election_ms",
        description: "The minimum election timeout in milliseconds. The actual timeout is random \
                      and at most twice as long. Increase it if the replicas are far apart.",
        default: 60,
        min: 10,
        max: 60_000,
    },
    Knob {
        name: "heartbeat_ms",
        description: "The time between two heartbeats of the leader, in milliseconds.",
        default: 15,
        min: 1,
        max: 10_000,
    },
    Knob {
        name: "snapshot_slots",
        description: "How many slots a replica applies before it takes a snapshot and discards \
                      them.",
        default: 4,
        min: 1,
        max: 1_000_000,
    },
];
