//! The faults of a script that a protocol does not tolerate.
//!
//! A script that was generated for one protocol can be run on another. If a rule breaks then, it may be because of such
//! a fault, and not because of a bug in the protocol.

use std::collections::BTreeSet;

use crate::protocol::{Clocks, FaultModel, Setup};
use crate::script::{Action, Conduct, Network, Script};

/// Lists the faults in a script that a protocol does not tolerate, as parts of a sentence.
#[must_use]
pub fn unsupported_faults(
    fault_model: &FaultModel,
    setup: &Setup,
    script: &Script,
) -> BTreeSet<String> {
    let mut faults: BTreeSet<String> = in_network(fault_model, &script.network).collect();
    let mut traitors = BTreeSet::new();
    for act in &script.acts {
        match &act.what {
            Action::Network(network) => faults.extend(in_network(fault_model, network)),
            Action::Traitor { node, conduct } if *conduct != Conduct::Loyal => {
                traitors.insert(*node);
            }
            what => faults.extend(in_act(fault_model, setup, what)),
        }
    }
    match fault_model.traitors.most(setup) {
        max if traitors.len() as u64 <= max => {}
        0 => _ = faults.insert("traitors".to_owned()),
        max => _ = faults.insert(format!("more than {max} traitors")),
    }
    faults
}

fn in_act(fault_model: &FaultModel, setup: &Setup, what: &Action) -> Option<String> {
    let (tolerated, fault) = match what {
        Action::Crash(_) => (fault_model.crashes || fault_model.lost_disks, "crashes"),
        Action::RestartUninitialized(_) => (fault_model.lost_disks, "lost disks"),
        Action::Pause(_) => (fault_model.pauses, "pauses"),
        Action::Cut { .. } | Action::Split(_) => (fault_model.cuts, "cut links"),
        Action::Expire(_) => (fault_model.early_timers, "timers that expire too early"),
        Action::Lose(_) => (fault_model.loss, "lost messages"),
        Action::Clock { offset_us, drift_ppm, .. } => match fault_model.clocks {
            Clocks::Wrong => return None,
            Clocks::Right => (*offset_us == 0 && *drift_ppm == 0, "clock errors"),
            Clocks::Within(knob) => {
                let max = setup.knob(knob);
                let within = offset_us.unsigned_abs() <= max && *drift_ppm == 0;
                return (!within).then(|| format!("clock errors of more than {max} us"));
            }
        },
        _ => return None,
    };
    (!tolerated).then(|| fault.to_owned())
}

fn in_network(fault_model: &FaultModel, network: &Network) -> impl Iterator<Item = String> + use<> {
    let all = [
        (fault_model.loss || network.drop_per_mille == 0, "lost messages"),
        (fault_model.duplicates || network.duplicate_per_mille == 0, "duplicated messages"),
        (fault_model.disorder || network.in_order, "reordered messages"),
    ];
    all.into_iter().filter(|(tolerated, _)| !tolerated).map(|(_, fault)| fault.to_owned())
}
