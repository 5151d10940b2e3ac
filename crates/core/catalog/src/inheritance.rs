//! Which settings a copy, a restored keyspace or a standby inherits from its original (L6).
//!
//! | | copy | restore | standby |
//! |---|---|---|---|
//! | behaviour: splits, commit-wait, automatic compaction | yes | yes | yes |
//! | rate limit | no | yes | is reported |
//! | quota, networks for checks, unscoped certificates | no | with consent | is reported |
//! | port, advertised URLs, published DNS | no | with consent, under the same name | is reported |
//!
//! The last three rows are *privileges*. They are not inherited blindly, because anyone who can write to an unencrypted backup, or who runs
//! a source, can choose their values.

use prost::Message as _;

use crate::{KeyspaceSettings, SplitMode};

/// A backup proposes privileges that no administrator has granted. The text is the question for the administrator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the backup is not encrypted, and asks for {options}. Grant that with --accept-privileges, or restore without it with \
     --accept-privileges=false"
)]
pub struct ConsentNeeded {
    /// The privileges, as options of the command line.
    options: String,
}

/// The settings of an original, divided by who may grant them. Each part has only its own fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inheritance {
    behaviour: KeyspaceSettings,
    privileges: KeyspaceSettings,
}

/// Returns `base`, with each field that is set in `over` replaced by that value.
fn merged(mut base: KeyspaceSettings, over: &KeyspaceSettings) -> KeyspaceSettings {
    base.merge(over.encode_to_vec().as_slice()).expect("an encoded message is valid");
    base
}

/// The options of the command line that give a keyspace these settings.
fn options(settings: &KeyspaceSettings) -> Vec<(&'static str, String)> {
    let KeyspaceSettings {
        quota_bytes,
        rate_limit,
        port,
        split,
        range_bytes,
        has_high_priority: _,
        publish_dns,
        check_networks,
        commit_wait,
        auto_compaction,
        shared_consul_node,
        accept_unscoped_certificates,
        advertise_client_urls,
    } = settings;
    let mode = |mode: SplitMode| mode.as_str_name().to_lowercase().replace('_', "-");
    let all = [
        (
            "quota",
            quota_bytes.map(|bytes| if bytes == 0 { "none".to_owned() } else { bytes.to_string() }),
        ),
        ("rate-limit", rate_limit.map(|rate| rate.to_string())),
        ("port", port.map(|port| port.to_string())),
        ("split", split.map(|_| mode(settings.split()))),
        ("range-bytes", range_bytes.map(|bytes| bytes.to_string())),
        ("publish-dns", publish_dns.map(|is_on| is_on.to_string())),
        ("check-networks", check_networks.clone()),
        ("commit-wait", commit_wait.map(|is_on| is_on.to_string())),
        ("auto-compaction", auto_compaction.clone()),
        ("shared-consul-node", shared_consul_node.map(|is_on| is_on.to_string())),
        (
            "accept-unscoped-certificates",
            accept_unscoped_certificates.map(|is_on| is_on.to_string()),
        ),
        ("advertise-client-urls", advertise_client_urls.clone()),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Whether `quota_bytes` is a larger quota than `other`. A quota of 0 means no limit, so it is the largest.
fn is_larger(quota_bytes: u64, other: u64) -> bool {
    quota_bytes.wrapping_sub(1) > other.wrapping_sub(1)
}

/// Returns the command-line options that enable something in `wanted` and differ from `own`, or `None` if there are none. `counts` selects
/// the options by name.
fn missing(
    wanted: &KeyspaceSettings,
    own: &KeyspaceSettings,
    counts: impl Fn(&str) -> bool,
) -> Option<String> {
    let quota_bytes = wanted.quota_bytes.filter(|&bytes| is_larger(bytes, own.quota_bytes()));
    let own = options(own);
    let mut found = options(&KeyspaceSettings { quota_bytes, ..wanted.clone() });
    found.retain(|option| {
        !["", "0", "false", "on-demand", "default"].contains(&&*option.1)
            && !own.contains(option)
            && counts(option.0)
    });
    let word = |(name, value): &(&str, String)| format!("--{name}={}", text::shell::word(value));
    let words = Vec::from_iter(found.iter().map(word));
    (!words.is_empty()).then(|| words.join(" "))
}

impl Inheritance {
    /// Divides the settings into behaviour and privileges. The pattern lists all fields, so a new setting does not compile until it is
    /// classified here.
    #[must_use]
    pub fn of(original: KeyspaceSettings) -> Self {
        let KeyspaceSettings {
            quota_bytes,
            rate_limit,
            port,
            split,
            range_bytes,
            has_high_priority: _,
            publish_dns,
            check_networks,
            commit_wait,
            auto_compaction,
            shared_consul_node,
            accept_unscoped_certificates,
            advertise_client_urls,
        } = original;
        Self {
            behaviour: KeyspaceSettings {
                split,
                range_bytes,
                commit_wait,
                auto_compaction,
                shared_consul_node,
                ..Default::default()
            },
            privileges: KeyspaceSettings {
                quota_bytes,
                rate_limit,
                port,
                publish_dns,
                check_networks,
                accept_unscoped_certificates,
                advertise_client_urls,
                ..Default::default()
            },
        }
    }

    /// Returns the settings of a copy or a standby: the behaviour of the original, overridden by the settings that the administrator has
    /// `given`.
    #[must_use]
    pub fn without_privileges(self, given: &KeyspaceSettings) -> KeyspaceSettings {
        merged(self.behaviour, given)
    }

    /// Drops the port, the advertised URLs and the published DNS. A keyspace that is restored under another name must not take the clients of its original.
    #[must_use]
    pub fn renamed(mut self) -> Self {
        self.privileges.port = None;
        self.privileges.advertise_client_urls = None;
        self.privileges.publish_dns = None;
        self
    }

    /// Returns the settings of a restored keyspace. `consent` is the administrator's answer on privileges, if there is one. No consent is
    /// needed for privileges that the `original` still has in this cluster, or for a quota up to the default.
    ///
    /// # Errors
    /// If the administrator must answer first.
    pub fn restored(
        self,
        consent: Option<bool>,
        original: Option<KeyspaceSettings>,
        default_quota_bytes: u64,
    ) -> Result<KeyspaceSettings, ConsentNeeded> {
        let mut granted = original.unwrap_or_default();
        if granted.quota_bytes.is_none_or(|bytes| is_larger(default_quota_bytes, bytes)) {
            granted.quota_bytes = Some(default_quota_bytes);
        }
        // A new keyspace has no rate limit, so an inherited one only restricts it, and needs no consent.
        granted.rate_limit = self.privileges.rate_limit;
        let quota_bytes =
            self.privileges.quota_bytes.filter(|&bytes| !is_larger(bytes, granted.quota_bytes()));
        match (consent, missing(&self.privileges, &granted, |_| true)) {
            (Some(false), _) => Ok(KeyspaceSettings {
                quota_bytes,
                rate_limit: granted.rate_limit,
                ..self.behaviour
            }),
            (Some(true), _) | (None, None) => Ok(merged(self.behaviour, &self.privileges)),
            (None, Some(options)) => Err(ConsentNeeded { options }),
        }
    }

    /// Returns the settings of the source that a standby with the settings `own` lacks, as command-line options.
    #[must_use]
    pub fn differences(self, own: &KeyspaceSettings) -> Option<String> {
        missing(&merged(self.behaviour, &self.privileges), own, |_| true)
    }

    /// Like `differences`, but only the settings for which the administrator of the standby has not chosen any value.
    #[must_use]
    pub fn undecided(self, own: &KeyspaceSettings) -> Option<String> {
        let chosen = options(own);
        missing(&merged(self.behaviour, &self.privileges), own, |name| {
            chosen.iter().all(|one| one.0 != name)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn original() -> KeyspaceSettings {
        KeyspaceSettings {
            quota_bytes: Some(500),
            rate_limit: Some(9),
            publish_dns: Some(true),
            check_networks: Some("10.0.0.0/8".to_owned()),
            commit_wait: Some(true),
            auto_compaction: Some("1h".to_owned()),
            ..KeyspaceSettings::default()
        }
    }

    #[test]
    fn a_restore_asks_only_for_what_nobody_has_granted() {
        let all = || Inheritance::of(original());
        let question = all().restored(None, None, 100).unwrap_err().to_string();
        assert!(
            question.contains("for --quota=500 --publish-dns=true --check-networks=10.0.0.0/8."),
            "{question}"
        );
        let question = all().renamed().restored(None, None, 0).unwrap_err().to_string();
        assert!(question.contains("for --check-networks"), "{question}");
        assert_eq!(all().restored(None, Some(original()), 100), Ok(original()));
        assert_eq!(all().restored(Some(true), None, 100), Ok(original()));
        let plain = KeyspaceSettings {
            rate_limit: Some(9),
            commit_wait: Some(true),
            auto_compaction: Some("1h".to_owned()),
            ..Default::default()
        };
        assert_eq!(all().restored(Some(false), None, 100), Ok(plain));
        assert_eq!(all().restored(Some(false), None, 900).unwrap().quota_bytes, Some(500));
    }

    #[test]
    fn access_by_certificate_and_urls_need_consent_and_are_quoted() {
        let all = || {
            Inheritance::of(KeyspaceSettings {
                accept_unscoped_certificates: Some(true),
                advertise_client_urls: Some("http://a;reboot:1".to_owned()),
                ..Default::default()
            })
        };
        let none = KeyspaceSettings::default();
        assert_eq!(all().without_privileges(&none), none);
        assert_eq!(all().restored(Some(false), None, 0), Ok(none));
        let question = all().restored(None, None, 0).unwrap_err();
        assert_eq!(
            question.options,
            "--accept-unscoped-certificates=true --advertise-client-urls='http://a;reboot:1'"
        );
        let renamed = all().renamed().restored(Some(true), None, 0).unwrap();
        assert!(renamed.accept_unscoped_certificates() && renamed.advertise_client_urls.is_none());
    }

    #[test]
    fn a_standby_reports_privileges_until_its_administrator_has_chosen() {
        let all = || Inheritance::of(original());
        let given = KeyspaceSettings {
            quota_bytes: Some(900),
            rate_limit: Some(9),
            publish_dns: Some(false),
            ..Default::default()
        };
        let own = all().without_privileges(&given);
        assert_eq!(
            all().differences(&own).unwrap(),
            "--publish-dns=true --check-networks=10.0.0.0/8"
        );
        assert_eq!(all().undecided(&own).unwrap(), "--check-networks=10.0.0.0/8");
        assert_eq!(all().differences(&original()), None);
    }
}
