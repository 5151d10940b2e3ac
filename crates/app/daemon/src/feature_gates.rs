//! `--feature-gates`: the switches of etcd 3.7 for new features, such as `InitialCorruptCheck=true,AllBeta=false`.
//!
//! Only `InitialCorruptCheck` and `CompactHashCheck` have an effect. The others select between two implementations in etcd, or change behaviour
//! that Quorate does not have.

use super::config::CorruptCheck;
use super::flags::go_bool;

const INITIAL_CORRUPT_CHECK: &str = "InitialCorruptCheck";
/// In contrast to etcd, this feature is on unless it is switched off by name.
const COMPACT_HASH_CHECK: &str = "CompactHashCheck";
/// Sets all alpha features that are not set by name. `InitialCorruptCheck` is one of them.
const ALL_ALPHA: &str = "AllAlpha";

/// The feature gates of etcd 3.7. (`server/features` of etcd)
const KNOWN: [&str; 11] = [
    ALL_ALPHA,
    "AllBeta",
    COMPACT_HASH_CHECK,
    "FastLeaseKeepAlive",
    INITIAL_CORRUPT_CHECK,
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "PriorityRequest",
    "SetMemberLocalAddr",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
];

/// The gates in the stage beta. All others are in the stage alpha.
const BETA: [&str; 3] = ["AllBeta", "FastLeaseKeepAlive", "TxnModeWriteWithSharedBuffer"];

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
    /// Parses a list of `NAME=BOOL`, separated by commas. The last value of a name counts.
    ///
    /// # Errors
    /// If a feature is unknown, or its value is not a boolean.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (mut by_name, mut all_alpha, mut compact_hash_check) = (None, false, true);
        let mut unused = Vec::new();
        for gate in text.split(',').map(str::trim).filter(|gate| !gate.is_empty()) {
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
            match name {
                INITIAL_CORRUPT_CHECK => by_name = Some(value),
                COMPACT_HASH_CHECK => compact_hash_check = value,
                ALL_ALPHA => all_alpha = value,
                _ => unused.push(name.to_owned()),
            }
        }
        Ok(Self { initial_corrupt_check: by_name.unwrap_or(all_alpha), compact_hash_check, unused })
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

    #[test]
    fn a_feature_is_set_by_its_name_or_with_its_group() {
        let check = |text| FeatureGates::parse(text).map(|gates| gates.initial_corrupt_check);
        assert_eq!(check("InitialCorruptCheck=true"), Ok(true));
        assert_eq!(check("AllAlpha=true"), Ok(true));
        assert_eq!(check("InitialCorruptCheck=false,AllAlpha=true"), Ok(false));
        assert_eq!(check("AllBeta=true"), Ok(false));
        assert_eq!(check(""), Ok(false));
    }

    #[test]
    fn unknown_features_are_refused_by_name() {
        let error = |text| FeatureGates::parse(text).unwrap_err();
        assert!(error("Frob=true").contains("unrecognized feature gate: Frob."));
        assert!(error("AllBeta").contains("missing bool value for AllBeta"));
        assert!(error("AllBeta=maybe").contains("AllBeta: expected true or false"));
    }

    #[test]
    fn one_message_names_all_features_without_an_effect() {
        let warning = |text| FeatureGates::parse(text).unwrap().warning();
        assert_eq!(warning("InitialCorruptCheck=true"), None);
        assert_eq!(
            warning("LeaseCheckpoint=true, PriorityRequest=false").unwrap(),
            "--feature-gates: LeaseCheckpoint, PriorityRequest: ignored, because Quorate has no such setting"
        );
    }
}
