//! The part of a plan that upgrades the members to the next release.

use random::SplitMix64;

use super::{Event, Fault, Plan, Planned};

impl Plan {
    /// Gives the plan a rolling upgrade, unless it has one.
    pub fn add_rolling_upgrade(&mut self) {
        if !std::mem::replace(&mut self.profile.versions.is_rolling, true) {
            let span_us = self.profile.seconds * 1_000_000;
            self.events.extend(rolling_upgrade(self.seed, self.profile.members, span_us));
            self.events.sort_by_key(|planned| planned.at_us);
        }
    }

    /// Lets all members run the present version.
    pub fn remove_upgrades(&mut self) {
        self.profile.versions = crate::profile::Versions::default();
        self.events.retain(|planned| !matches!(planned.event, Event::Fault(Fault::Upgrade { .. })));
    }
}

/// The steps of an operator who upgrades one member after the other, and then hesitates a few times. Some steps come too early.
pub(super) fn rolling_upgrade(seed: u64, members: u64, span_us: u64) -> Vec<Planned> {
    let rng = &mut SplitMix64::new(seed ^ 0x7e45_1047);
    let mut steps = Vec::new();
    let gap_us = span_us / (3 * members);
    for at in 0..members {
        steps.push((
            at * gap_us + rng.below(gap_us),
            Fault::Upgrade { at, for_us: rng.below(gap_us) },
        ));
    }
    for _ in 0..1 + rng.below(3) {
        // A member returns at about the time of a finalization, so its record may be stale.
        let at_us = span_us / 4 + rng.below(span_us / 2);
        let at = rng.below(members);
        if rng.below(3) > 0 {
            let back_us = at_us + rng.below(gap_us) - gap_us / 2;
            steps.push((back_us, Fault::RollBack { at, for_us: rng.below(gap_us) }));
            steps.push((back_us + 2 * gap_us, Fault::Upgrade { at, for_us: 1_000 }));
        }
        steps.push((at_us, Fault::Finalize { at: rng.below(members) }));
        if rng.below(3) == 0 {
            steps.push((
                at_us + rng.below(500_000),
                Fault::CancelFinalization { at: rng.below(members) },
            ));
        }
    }
    for _ in 0..8 {
        steps.push((rng.below(span_us), Fault::UseNextSetting { at: rng.below(members) }));
    }
    steps.retain(|&(at_us, _)| at_us < span_us);
    steps.into_iter().map(|(at_us, fault)| Planned { at_us, event: Event::Fault(fault) }).collect()
}
