//! The extensions of a certificate (RFC 5280 §4.2). Like Go, this module also checks the form of those that no rule needs.

use std::collections::BTreeSet;

use super::der::{Elements, INTEGER, OCTET_STRING, SEQUENCE, constructed, dotted, primitive};
use super::names::{AltName, Constraints};

/// The bit `keyCertSign` in the first byte of `keyUsage`.
const SIGNS_CERTIFICATES: u8 = 0x04;

const AUTHORITY_INFO_ACCESS: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 1, 1];
const ANY_POLICY: &[u8] = &[0x55, 29, 32, 0];

/// What the extensions say. The default is that of a certificate without any.
#[derive(Clone, Default)]
pub(super) struct Extensions {
    /// `CA:TRUE`
    pub(super) is_authority: bool,
    /// The number of authorities that may follow below this one.
    pub(super) path_len_max: Option<usize>,
    /// Whether there is a `keyUsage` without `keyCertSign`.
    pub(super) must_not_sign: bool,
    /// The identifiers in `extendedKeyUsage`.
    pub(super) usages: Option<Vec<Vec<u8>>>,
    pub(super) names: Vec<AltName>,
    pub(super) constraints: Option<Constraints>,
    /// Whether the validity of a chain depends on its policies. Without such a demand any policy is acceptable, because
    /// etcd asks for none.
    pub(super) demands_policy: bool,
    /// The identifier of a critical extension that we do not understand.
    pub(super) unknown_critical: Option<String>,
}

impl Extensions {
    /// Sets `part` to the name of the extension that it reads.
    pub(super) fn read(list: Elements<'_>, part: &mut &'static str) -> Option<Self> {
        let (mut all, mut seen) = (Self::default(), BTreeSet::new());
        list.all(|list| {
            *part = "list of extensions";
            let mut extension = list.enter(SEQUENCE)?;
            let (id, is_critical) = (extension.oid()?, extension.flag()?);
            let value = extension.last(OCTET_STRING).filter(|_| seen.insert(id))?;
            let is_understood = match known(id, is_critical) {
                Some((name, read)) => {
                    *part = name;
                    read(&mut all, value)?
                }
                None => false,
            };
            if is_critical && !is_understood {
                all.unknown_critical = Some(dotted(id));
            }
            Some(())
        })?;
        Some(all)
    }
}

/// Reads the value of an extension. Returns whether it has understood all of it.
type Read = fn(&mut Extensions, Elements<'_>) -> Option<bool>;

fn known(id: &[u8], is_critical: bool) -> Option<(&'static str, Read)> {
    Some(match id {
        [0x55, 29, 14 | 35] | AUTHORITY_INFO_ACCESS if is_critical => {
            ("extension: key identifiers and authorityInfoAccess must not be critical", |_, _| None)
        }
        [0x55, 29, 14] => ("subjectKeyIdentifier", |_, id| id.last(OCTET_STRING).map(|_| true)),
        [0x55, 29, 15] => ("keyUsage", key_usage),
        [0x55, 29, 17] => ("subjectAltName", alt_names),
        [0x55, 29, 19] => ("basicConstraints", basic_constraints),
        [0x55, 29, 30] => ("nameConstraints", name_constraints),
        [0x55, 29, 31] => ("crlDistributionPoints", distribution_points),
        [0x55, 29, 32] => ("certificatePolicies", policies),
        [0x55, 29, 33] => ("policyMappings", policy_mappings),
        [0x55, 29, 35] => ("authorityKeyIdentifier", authority_key),
        [0x55, 29, 36] => ("policyConstraints", policy_constraints),
        [0x55, 29, 37] => ("extendedKeyUsage", usages),
        [0x55, 29, 54] => ("inhibitAnyPolicy", |_, mut skip| skip.number(INTEGER).map(|_| true)),
        AUTHORITY_INFO_ACCESS => ("authorityInfoAccess", info_access),
        _ => return None,
    })
}

fn key_usage(all: &mut Extensions, mut value: Elements<'_>) -> Option<bool> {
    all.must_not_sign = value.bits()?.first().is_none_or(|bits| bits & SIGNS_CERTIFICATES == 0);
    Some(true)
}

fn alt_names(all: &mut Extensions, value: Elements<'_>) -> Option<bool> {
    let names = value.last(SEQUENCE)?.all(|names| AltName::read(names.any()?))?;
    all.names = names.into_iter().flatten().collect();
    Some(!all.names.is_empty())
}

fn basic_constraints(all: &mut Extensions, value: Elements<'_>) -> Option<bool> {
    let mut fields = value.last(SEQUENCE)?;
    all.is_authority = fields.flag()?;
    all.path_len_max = if fields.0.is_empty() { None } else { Some(fields.number(INTEGER)?) };
    fields.end().map(|()| true)
}

fn name_constraints(all: &mut Extensions, value: Elements<'_>) -> Option<bool> {
    Some(all.constraints.insert(Constraints::read(value)?).is_understood())
}

fn distribution_points(_: &mut Extensions, value: Elements<'_>) -> Option<bool> {
    value.last(SEQUENCE)?.all(|points| {
        match points.enter(SEQUENCE)?.optional(constructed(0))? {
            Some(name) => name.last(constructed(0))?.all(Elements::any).map(drop),
            None => Some(()),
        }
    })?;
    Some(true)
}

fn policies(_: &mut Extensions, value: Elements<'_>) -> Option<bool> {
    let ids = value.last(SEQUENCE)?.all(|policies| policies.enter(SEQUENCE)?.long_oid())?;
    (BTreeSet::from_iter(&ids).len() == ids.len()).then_some(true)
}

fn policy_mappings(all: &mut Extensions, value: Elements<'_>) -> Option<bool> {
    let ids = value.last(SEQUENCE)?.all(|mappings| {
        let mut mapping = mappings.enter(SEQUENCE)?;
        Some([mapping.long_oid()?, mapping.long_oid()?])
    })?;
    all.demands_policy |= ids.as_flattened().contains(&ANY_POLICY);
    Some(true)
}

fn authority_key(_: &mut Extensions, value: Elements<'_>) -> Option<bool> {
    value.last(SEQUENCE)?.all(Elements::any).map(|_| true)
}

fn policy_constraints(all: &mut Extensions, value: Elements<'_>) -> Option<bool> {
    let mut fields = value.last(SEQUENCE)?;
    // `requireExplicitPolicy`
    if fields.0.first() == Some(&primitive(0)) {
        fields.number(primitive(0))?;
        all.demands_policy = true;
    }
    fields.all(|rest| rest.number(primitive(1))).map(|_| true)
}

fn usages(all: &mut Extensions, value: Elements<'_>) -> Option<bool> {
    all.usages = Some(value.last(SEQUENCE)?.all(|ids| Some(ids.oid()?.to_vec()))?);
    Some(true)
}

fn info_access(_: &mut Extensions, value: Elements<'_>) -> Option<bool> {
    value.last(SEQUENCE)?.all(|descriptions| {
        let mut description = descriptions.enter(SEQUENCE)?;
        description.oid().and_then(|_| description.any())
    })?;
    Some(true)
}
