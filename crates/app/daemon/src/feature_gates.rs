//! `--feature-gates`: the switches of etcd 3.7 for new features, such as `InitialCorruptCheck=true,AllBeta=false`.
//!
//! Only `InitialCorruptCheck` and `CompactHashCheck` have an effect. The two for lease checkpoints are refused, because a lease would
//! outlive the time that they promise. The others select between two implementations in etcd, or change behaviour that Quorate does not have.

use std::collections::BTreeMap;

use super::config::CorruptCheck;
use super::flags::{Flags, go_bool};
use super::list;

const INITIAL_CORRUPT_CHECK: &str = "InitialCorruptCheck";
/// In contrast to etcd, this feature is on unless it is switched off by name.
const COMPACT_HASH_CHECK: &str = "CompactHashCheck";
/// Sets all alpha features that are not set by name. `InitialCorruptCheck` is one of them.
const ALL_ALPHA: &str = "AllAlpha";

/// With these, etcd keeps the remaining time of a lease across elections and restarts.
const LEASE_CHECKPOINT: &str = "LeaseCheckpoint";
const LEASE_CHECKPOINT_PERSIST: &str = "LeaseCheckpointPersist";

/// The feature gates of etcd 3.7. (`server/features` of etcd)
const KNOWN: [&str; 11] = [
    ALL_ALPHA,
    "AllBeta",
    COMPACT_HASH_CHECK,
    "FastLeaseKeepAlive",
    INITIAL_CORRUPT_CHECK,
    LEASE_CHECKPOINT,
    LEASE_CHECKPOINT_PERSIST,
    "PriorityRequest",
    "SetMemberLocalAddr",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
];

/// The gates in the stage beta. All others are in the stage alpha.
const BETA: [&str; 3] = ["AllBeta", "FastLeaseKeepAlive", "TxnModeWriteWithSharedBuffer"];

/// The gate that an option of etcd 3.5 has become.
pub(crate) fn of_former_option(option: &str) -> Option<&'static str> {
    match option {
        "experimental-compact-hash-check-enabled" => Some(COMPACT_HASH_CHECK),
        "experimental-enable-lease-checkpoint" => Some(LEASE_CHECKPOINT),
        "experimental-enable-lease-checkpoint-persist" => Some(LEASE_CHECKPOINT_PERSIST),
        _ => None,
    }
}

/// All gates as the metrics report them. A gate without an effect counts as disabled.
pub(crate) fn effective(checks: CorruptCheck) -> Vec<(server::FeatureGate, bool)> {
    let gate = |name| {
        let stage = if BETA.contains(&name) { "BETA" } else { "ALPHA" };
        (
            server::FeatureGate { name, stage },
            (name == INITIAL_CORRUPT_CHECK && checks.at_start)
                || (name == COMPACT_HASH_CHECK && checks.schedule.after_compaction.is_some()),
        )
    };
    KNOWN.map(gate).into()
}

/// The parsed value of `--feature-gates`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FeatureGates {
    pub(crate) initial_corrupt_check: bool,
    pub(crate) compact_hash_check: bool,
    /// The names of the given features that have no effect.
    pub(crate) unused: Vec<String>,
}

impl FeatureGates {
    /// Reads the list of `NAME=BOOL` and the former options. The last value of a name counts.
    ///
    /// # Errors
    /// If a feature is unknown or cannot be provided, or if its value is not a boolean.
    pub(crate) fn read(flags: &Flags) -> Result<Self, String> {
        let mut given = BTreeMap::new();
        for (option, value) in flags.ignored_options() {
            if let Some(name) = of_former_option(option) {
                given.insert(name, go_bool(value).map_err(|e| format!("--{option}: {e}"))?);
            }
        }
        for gate in list::items(flags.feature_gates.as_deref()) {
            let (name, value) = gate
                .split_once('=')
                .ok_or_else(|| format!("--feature-gates: missing bool value for {gate}"))?;
            let name = name.trim();
            if !KNOWN.contains(&name) {
                let known = KNOWN.join(", ");
                return Err(format!(
                    "--feature-gates: unrecognized feature gate: {name}. Known are {known}"
                ));
            }
            let value =
                go_bool(value.trim()).map_err(|e| format!("--feature-gates: {name}: {e}"))?;
            given.insert(name, value);
        }
        let all_alpha = given.remove(ALL_ALPHA).unwrap_or(false);
        let persists_leases = given.remove(LEASE_CHECKPOINT_PERSIST).unwrap_or(false);
        if given.remove(LEASE_CHECKPOINT).unwrap_or(all_alpha) || persists_leases {
            return Err(format!(
                "Quorate has no lease checkpoints: a new leader gives each lease its whole TTL again, as etcd does by default. If \
                 your clients accept that, switch off the feature gates {LEASE_CHECKPOINT} and {LEASE_CHECKPOINT_PERSIST}, which \
                 {ALL_ALPHA} and --experimental-enable-lease-checkpoint also switch on"
            ));
        }
        Ok(Self {
            initial_corrupt_check: given.remove(INITIAL_CORRUPT_CHECK).unwrap_or(all_alpha),
            compact_hash_check: given.remove(COMPACT_HASH_CHECK).unwrap_or(true),
            unused: given.into_keys().map(str::to_owned).collect(),
        })
    }

    /// One message about all features without an effect, if there are any.
    pub(crate) fn warning(&self) -> Option<String> {
        let unused = self.unused.join(", ");
        (!unused.is_empty()).then(|| {
            format!("--feature-gates: {unused}: ignored, because Quorate has no such setting")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<FeatureGates, String> {
        FeatureGates::read(&Flags { feature_gates: Some(text.to_owned()), ..Flags::default() })
    }

    #[test]
    fn lease_checkpoints_are_refused_however_they_are_enabled() {
        for text in ["LeaseCheckpoint=true", "LeaseCheckpointPersist=true", "AllAlpha=true"] {
            assert!(parse(text).unwrap_err().contains("whole TTL"), "{text}");
        }
        let former = Flags { lease_checkpoint: Some("true".to_owned()), ..Flags::default() };
        assert!(FeatureGates::read(&former).unwrap_err().contains("whole TTL"));
    }

    #[test]
    fn a_feature_is_set_by_its_name_or_with_its_group() {
        let check = |text| parse(text).map(|gates| gates.initial_corrupt_check);
        assert_eq!(check("InitialCorruptCheck=true"), Ok(true));
        assert_eq!(check("AllAlpha=true, LeaseCheckpoint=false,"), Ok(true));
        assert_eq!(
            check("InitialCorruptCheck=false,AllAlpha=true,LeaseCheckpoint=false"),
            Ok(false)
        );
        assert_eq!(check("AllBeta=true"), Ok(false));
        assert_eq!(check(""), Ok(false));
    }

    #[test]
    fn unknown_features_are_refused_by_name() {
        let error = |text| parse(text).unwrap_err();
        assert!(error("Frob=true").contains("unrecognized feature gate: Frob."));
        assert!(error("AllBeta").contains("missing bool value for AllBeta"));
        assert!(error("AllBeta=maybe").contains("AllBeta: expected true or false"));
    }

    #[test]
    fn one_message_names_all_features_without_an_effect() {
        let warning = |text| parse(text).unwrap().warning();
        assert_eq!(warning("InitialCorruptCheck=true"), None);
        assert_eq!(
            warning("AllBeta=true, PriorityRequest=false, LeaseCheckpoint=false").unwrap(),
            "--feature-gates: AllBeta, PriorityRequest: ignored, because Quorate has no such setting"
        );
    }
}
