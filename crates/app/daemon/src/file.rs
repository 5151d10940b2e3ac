//! The configuration file of etcd, in YAML.
//!
//! Its keys are the names of the options, and each value has the same meaning as on the command line. There are three
//! differences: lists are real lists, times are numbers of nanoseconds, and some options are in sections, such as
//! `client-transport-security`.
//!
//! etcd ignores unknown keys. This module refuses those that were meant to set an option: misspelt ones, and those at the wrong level.
//! It warns about the others, which old and generated files have.

use clap::{CommandFactory as _, FromArgMatches as _};
use yaml_rust2::yaml::Hash;
use yaml_rust2::{Yaml, YamlLoader};

use super::flags::Flags;
use super::spelling;
use super::variables::without_variables;

/// Options whose numbers are nanoseconds in the file.
const TIMES: [&str; 15] = [
    "backend-batch-interval",
    "clock-error",
    "compact-hash-check-time",
    "corrupt-check-time",
    "dead-after",
    "discovery-dial-timeout",
    "discovery-keepalive-time",
    "discovery-keepalive-timeout",
    "discovery-request-timeout",
    "grpc-keepalive-interval",
    "grpc-keepalive-min-time",
    "grpc-keepalive-timeout",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// Options that identify the data of a node, even if their value is empty.
const IDENTIFYING: [&str; 3] = ["data-dir", "initial-cluster-token", "name"];

/// The end of the names of the sections for TLS.
const FOR_TLS: &str = "-transport-security";

/// The sections: their names, and the options that belong to their keys.
const SECTIONS: [(&str, &[(&str, &str)]); 7] = [
    (
        "client-transport-security",
        &[
            ("cert-file", "cert-file"),
            ("key-file", "key-file"),
            ("client-cert-file", "client-cert-file"),
            ("client-key-file", "client-key-file"),
            ("client-cert-auth", "client-cert-auth"),
            ("trusted-ca-file", "trusted-ca-file"),
            ("auto-tls", "auto-tls"),
            ("crl-file", "client-crl-file"),
            ("allowed-cn", "client-cert-allowed-cn"),
            ("allowed-hostname", "client-cert-allowed-hostname"),
        ],
    ),
    (
        "peer-transport-security",
        &[
            ("cert-file", "peer-cert-file"),
            ("key-file", "peer-key-file"),
            ("client-cert-file", "peer-client-cert-file"),
            ("client-key-file", "peer-client-key-file"),
            ("client-cert-auth", "peer-client-cert-auth"),
            ("trusted-ca-file", "peer-trusted-ca-file"),
            ("auto-tls", "peer-auto-tls"),
            ("crl-file", "peer-crl-file"),
            ("allowed-cn", "peer-cert-allowed-cn"),
            ("allowed-hostname", "peer-cert-allowed-hostname"),
            ("skip-client-san-verification", "peer-skip-client-san-verification"),
        ],
    ),
    (
        "socket-options",
        &[("reuse-port", "socket-reuse-port"), ("reuse-address", "socket-reuse-address")],
    ),
    ("discovery-config", &[("token", "discovery-token")]),
    (
        "discovery-config.client",
        &[
            ("endpoints", "discovery-endpoints"),
            ("dial-timeout", "discovery-dial-timeout"),
            ("request-timeout", "discovery-request-timeout"),
            ("keepalive-time", "discovery-keepalive-time"),
            ("keepalive-timeout", "discovery-keepalive-timeout"),
        ],
    ),
    (
        "discovery-config.client.auth",
        &[("username", "discovery-user"), ("password", "discovery-password")],
    ),
    (
        "discovery-config.client.secure",
        &[
            ("cert", "discovery-cert"),
            ("key", "discovery-key"),
            ("cacert", "discovery-cacert"),
            ("insecure-transport", "discovery-insecure-transport"),
            ("insecure-skip-tls-verify", "discovery-insecure-skip-tls-verify"),
        ],
    ),
];

/// The options that a file may set. It can neither name another file nor request the version.
#[derive(Debug, clap::Parser)]
#[command(args_override_self = true)]
struct File {
    #[command(flatten)]
    flags: Flags,
}

/// The value of an option, as on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Setting {
    /// Its name, without the hyphens at the start.
    pub(crate) option: String,
    pub(crate) value: String,
}

/// Parses the values. Of two for one option, the last one counts.
///
/// # Errors
/// A message if a value has the wrong type.
pub(crate) fn parse(settings: &[Setting]) -> Result<Flags, String> {
    let args = settings.iter().map(|Setting { option, value }| format!("--{option}={value}"));
    let args = std::iter::once("etcd".to_owned()).chain(args);
    let parsed = without_variables(File::command()).try_get_matches_from(args);
    let parsed = parsed.and_then(|matches| File::from_arg_matches(&matches));
    parsed.map(|file| file.flags).map_err(|error| {
        // The other lines are advice for the command line.
        let text = error.to_string();
        text.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned()
    })
}

/// Whether two settings have the same effect, such as `1s` and `1000` for an election timeout.
pub(crate) fn means_the_same(one: &Setting, other: &Setting) -> bool {
    let parsed = |setting| parse(std::slice::from_ref(setting));
    one == other || parsed(one).is_ok_and(|flags| Ok(flags) == parsed(other))
}

/// Reads the settings from the text of a file. Also returns warnings about unknown keys.
///
/// # Errors
/// A message if the text is no valid YAML, or if a setting would be lost.
pub(crate) fn read(text: &str) -> Result<(Vec<Setting>, Vec<String>), String> {
    let mut documents = YamlLoader::load_from_str(text).map_err(|error| error.to_string())?;
    documents.retain(|document| !document.is_null() && !document.is_badvalue());
    let command = File::command();
    let mut reader = Reader::new(&command);
    match &documents[..] {
        [] => {}
        [Yaml::Hash(mapping)] => reader.read_section("", mapping)?,
        [_] => return Err("expected lines of the form `key: value`".to_owned()),
        _ => return Err("it has several documents: remove the `---` between them".to_owned()),
    }
    let warnings = reader.judge_unknown()?;
    Ok((reader.settings.into_iter().map(|(_, setting)| setting).collect(), warnings))
}

fn is_of_etcd(arg: &clap::Arg) -> bool {
    arg.get_env().is_some_and(|name| name.as_encoded_bytes().starts_with(b"ETCD_"))
}

/// A key that names no option.
struct Unknown<'a> {
    section: &'a str,
    key: String,
    value: &'a Yaml,
}

struct Reader<'a> {
    command: &'a clap::Command,
    /// Each with its full key.
    settings: Vec<(String, Setting)>,
    unknown: Vec<Unknown<'a>>,
    /// The values whose settings count. An unknown key with such a value only defines an anchor.
    used: Vec<&'a Hash>,
}

impl<'a> Reader<'a> {
    fn new(command: &'a clap::Command) -> Self {
        Self { command, settings: Vec::new(), unknown: Vec::new(), used: Vec::new() }
    }

    fn read_section(&mut self, section: &'a str, mapping: &'a Hash) -> Result<(), String> {
        for (key, value) in self.entries(mapping) {
            let path = full_key(section, &key);
            if value.is_null() {
                // A template has left the value out. For our own options, that is an empty value, which each judges itself.
                if let Some(own) = self.option(section, &key).filter(|arg| !is_of_etcd(arg)) {
                    self.add(path, own, &Yaml::String(String::new()))?;
                }
                continue;
            }
            if let Some((name, _)) = SECTIONS.iter().find(|(name, _)| *name == path) {
                let nested = value.as_hash().ok_or_else(|| {
                    format!("{path}: expected indented lines of the form `key: value`")
                })?;
                self.read_section(name, nested)?;
            } else if let Some(option) = self.option(section, &key) {
                self.add(path, option, value)?;
            } else {
                self.unknown.push(Unknown { section, key, value });
            }
        }
        Ok(())
    }

    /// The keys of a mapping and of those that its merge key includes. As in etcd, their case does not count.
    fn entries(&mut self, mapping: &'a Hash) -> Vec<(String, &'a Yaml)> {
        self.used.push(mapping);
        let all = mapping.iter().map(|(key, value)| (text(key).to_lowercase(), value));
        let (merges, mut entries): (Vec<_>, Vec<_>) = all.partition(|(key, _)| key == "<<");
        for (_, merged) in merges {
            let merged = merged.as_vec().map_or(std::slice::from_ref(merged), Vec::as_slice);
            for mapping in merged.iter().filter_map(Yaml::as_hash) {
                let mut included = self.entries(mapping);
                included.retain(|(key, _)| entries.iter().all(|(own, _)| own != key));
                entries.extend(included);
            }
        }
        entries
    }

    /// The option of a key. In a section, the name of the option also works, as in the sample file of old releases of etcd.
    fn option(&self, section: &str, key: &str) -> Option<&'a clap::Arg> {
        let name = match section {
            "" => key,
            _ => keys_of(section).iter().find(|(known, name)| *known == key || *name == key)?.1,
        };
        self.command.get_arguments().find(|arg| names_of(arg).any(|known| known == name))
    }

    fn add(&mut self, path: String, arg: &clap::Arg, value: &Yaml) -> Result<(), String> {
        let value = plain(value)
            .ok_or_else(|| format!("{path}: expected a plain value or a list of them"))?;
        // In the file of etcd, an empty text means the default. Our own options decide for themselves.
        let option = arg.get_long().unwrap_or_default().to_owned();
        if value.is_empty() && is_of_etcd(arg) && !IDENTIFYING.contains(&option.as_str()) {
            return Ok(());
        }
        let setting = Setting { option, value: normalize(arg, value) };
        match self.settings.iter().find(|(_, other)| other.option == setting.option) {
            None => self.settings.push((path, setting)),
            Some((_, other)) if means_the_same(&setting, other) => {}
            Some((first, _)) => {
                return Err(format!(
                    "{first} and {path} set one option to different values: remove one of them"
                ));
            }
        }
        Ok(())
    }

    /// Returns a warning for each unknown key, unless one of them must be refused.
    fn judge_unknown(&self) -> Result<Vec<String>, String> {
        let mut warnings = Vec::new();
        for unknown in &self.unknown {
            let path = text::printable(full_key(unknown.section, &unknown.key));
            if let Some(remedy) = self.remedy(unknown) {
                return Err(format!("there is no key {path}: {remedy}"));
            }
            warnings.push(format!("unrecognized setting {path} in the configuration file"));
        }
        Ok(warnings)
    }

    /// What to do about an unknown key, if it is not safe to drop it.
    fn remedy(&self, Unknown { section, key, value }: &Unknown<'_>) -> Option<String> {
        let is_essential = |name: &str| match self.option(section, name) {
            Some(arg) => !Flags::is_harmless(arg.get_long().unwrap_or_default()),
            None => true,
        };
        if let Some(meant) = spelling::resembled(key, self.keys_in(section)) {
            return is_essential(meant).then(|| format!("rename it to {meant}, or remove it"));
        }
        if !section.is_empty() && self.option("", key).is_some() {
            return Some(format!(
                "remove its indentation, because it does not belong to {section}"
            ));
        }
        let is_anchor = value.as_hash().is_some_and(|mapping| self.used.contains(&mapping));
        if !is_anchor && let Some(nested) = self.nested_key(value) {
            return Some(format!(
                "the {nested} in it would be lost. Correct the key or the indentation"
            ));
        }
        let has_key = |(_, keys): &&(&str, &[(&str, &str)])| keys.iter().any(|(own, _)| own == key);
        if section.is_empty() {
            if key == "config-file" {
                return Some("a file cannot name another one".to_owned());
            }
            // A key of a section, either without its indentation or after the name of the section and a dot.
            let mut for_tls = SECTIONS.iter().filter(|(name, _)| name.ends_with(FOR_TLS));
            let (owner, _) = for_tls.find(|one| has_key(one) || key.starts_with(one.0))?;
            return Some(format!("it belongs into a section, such as {owner}"));
        }
        // Any key here may restrict who can connect. Only the value false certainly does not.
        (section.ends_with(FOR_TLS) && value.as_bool() != Some(false))
            .then(|| format!("use one of {}", self.keys_in(section).join(", ")))
    }

    /// The valid keys of a section, including those of the sections in it.
    fn keys_in(&self, section: &str) -> Vec<&'a str> {
        let mut keys: Vec<&str> = match section {
            "" => self.command.get_arguments().flat_map(names_of).collect(),
            _ => keys_of(section).iter().map(|(key, _)| *key).collect(),
        };
        let all = SECTIONS.iter().map(|(name, _)| name.rsplit_once('.').unwrap_or(("", name)));
        keys.extend(all.filter(|(parent, _)| *parent == section).map(|(_, key)| key));
        keys
    }

    /// A key of an option or of a section, somewhere inside this value.
    fn nested_key(&self, value: &Yaml) -> Option<String> {
        if let Some(items) = value.as_vec() {
            return items.iter().find_map(|item| self.nested_key(item));
        }
        value.as_hash()?.iter().find_map(|(key, inner)| {
            let key = text(key).to_lowercase();
            let is_known = self.option("", &key).is_some()
                || SECTIONS.iter().any(|(name, _)| self.option(name, &key).is_some());
            if is_known { Some(key) } else { self.nested_key(inner) }
        })
    }
}

fn full_key(section: &str, key: &str) -> String {
    if section.is_empty() { key.to_owned() } else { format!("{section}.{key}") }
}

fn keys_of(section: &str) -> &'static [(&'static str, &'static str)] {
    SECTIONS.iter().find(|(name, _)| *name == section).map_or(&[], |(_, keys)| keys)
}

/// The name of an option, and its former ones.
fn names_of(arg: &clap::Arg) -> impl Iterator<Item = &str> {
    arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default())
}

/// Converts forms that only files may have: the booleans of YAML 1.1, times in nanoseconds, and whole numbers such as `8e+09`, which Helm
/// writes.
fn normalize(option: &clap::Arg, text: String) -> String {
    let kind = option.get_value_names().and_then(<[_]>::first).map(clap::builder::Str::as_str);
    let text = match (kind, text.to_lowercase().as_str()) {
        (Some("BOOL"), "y" | "yes" | "on") => true.to_string(),
        (Some("BOOL"), "n" | "no" | "off") => false.to_string(),
        (Some("N" | "SIZE" | "TIME"), number) if number.contains(['.', 'e']) => {
            number.parse::<f64>().map_or(text, |number| number.to_string())
        }
        _ => text,
    };
    let is_time = option.get_long().is_some_and(|name| TIMES.contains(&name));
    if is_time && text.parse::<i64>().is_ok() { format!("{text}ns") } else { text }
}

/// The value as on the command line.
fn plain(value: &Yaml) -> Option<String> {
    match value {
        Yaml::Array(values) => {
            Some(values.iter().map(plain).collect::<Option<Vec<_>>>()?.join(","))
        }
        Yaml::Hash(_) | Yaml::Alias(_) | Yaml::BadValue => None,
        value => Some(text(value)),
    }
}

/// The text of a single value, or nothing for other ones.
fn text(value: &Yaml) -> String {
    match value {
        Yaml::String(text) | Yaml::Real(text) => text.clone(),
        Yaml::Integer(number) => number.to_string(),
        Yaml::Boolean(value) => value.to_string(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<(Flags, Vec<String>), String> {
        let (settings, warnings) = super::read(text)?;
        Ok((parse(&settings)?, warnings))
    }

    /// The kinds of values in the sample file of etcd.
    const SAMPLE: &str = "\
# This is the configuration file for the member.
name: 'm1'
data-dir: \"/d\" # here
wal-dir:
heartbeat-interval: 50
pre-vote: false
listen-client-urls: http://localhost:2379,http://localhost:4001
log-outputs: [stderr]
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
grpc-keepalive-min-time: 7000000000
proxy-failure-wait: 5000
client-transport-security:
  cert-file: /c
  key-file: /k
  client-cert-auth: true
  trusted-ca-file:
peer-transport-security:
  auto-tls: true
  allowed-cn: [a, b]
socket-options:
  reuse-port: true
discovery-config:
  token: t
  client:
    endpoints: [http://a:1, http://b:1]
    dial-timeout: 5000000000
";

    #[test]
    fn a_blank_value_is_an_empty_one() {
        for key in ["root-password-file", "cert-file"] {
            let [blank, empty] = ["", "''"].map(|value| super::read(&format!("{key}: {value}\n")));
            assert_eq!(blank, empty, "{key}");
        }
    }

    #[test]
    fn a_file_has_the_same_settings_as_the_options() {
        let (flags, warnings) = read(SAMPLE).unwrap();
        assert_eq!(flags.name.as_deref(), Some("m1"));
        assert_eq!(flags.data_dir.as_deref(), Some("/d"));
        assert_eq!(flags.wal_dir, None);
        assert_eq!((flags.heartbeat_interval, flags.pre_vote), (Some(50), Some(false)));
        assert_eq!(flags.log_outputs.as_deref(), Some("stderr"));
        assert_eq!(flags.cipher_suites.unwrap().split(',').count(), 2);
        assert_eq!(flags.grpc_keepalive_min_time.as_deref(), Some("7000000000ns"));
        assert_eq!(flags.cert_file.as_deref(), Some("/c"));
        assert_eq!((flags.client_cert_auth, flags.peer_auto_tls), (Some(true), Some(true)));
        assert_eq!(flags.peer_cert_allowed_cn.as_deref(), Some("a,b"));
        assert_eq!(flags.socket_reuse_port.as_deref(), Some("true"));
        assert_eq!(flags.discovery_token.as_deref(), Some("t"));
        assert_eq!(flags.discovery_endpoints.as_deref(), Some("http://a:1,http://b:1"));
        assert_eq!(flags.discovery_dial_timeout.as_deref(), Some("5000000000ns"));
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].contains("proxy-failure-wait"), "{warnings:?}");
    }

    #[test]
    fn generated_files_may_use_other_forms_of_yaml() {
        let text = "shared: &tls {cert-file: /c, key-file: /k}\n\
                    peer-transport-security: {key-file: /own, <<: *tls}\n\
                    pre-vote: no\nname: no\nquota-backend-bytes: 8.589934592e+09\n";
        let (flags, warnings) = read(text).unwrap();
        assert_eq!(flags.peer_cert_file.as_deref(), Some("/c"));
        assert_eq!(flags.peer_key_file.as_deref(), Some("/own"));
        assert_eq!((flags.pre_vote, flags.name.as_deref()), (Some(false), Some("no")));
        assert_eq!(flags.quota_backend_bytes, Some(8 << 30));
        assert_eq!(warnings, ["unrecognized setting shared in the configuration file"]);
    }

    /// k3s and RKE2 write the first form, and Helm the second.
    #[test]
    fn a_number_for_a_time_means_nanoseconds_under_each_name() {
        for number in ["5000000000", "5e+09", "'5000000000'"] {
            let text = format!("experimental-watch-progress-notify-interval: {number}");
            let interval = read(&text).unwrap().0.watch_progress_notify_interval;
            assert_eq!(interval.as_deref(), Some("5000000000ns"));
        }
    }

    #[test]
    fn all_that_etcd_reads_is_applied() {
        let text = "Data-Dir: /d\nlisten-client-urls: ''\nclient-transport-security: {allowed-cn: [a]}\n\
                    discovery-config: {client: {auth: {username: u, password: p}}}\n---\n";
        let (flags, warnings) = read(text).unwrap();
        assert_eq!(flags.data_dir.as_deref(), Some("/d"));
        assert_eq!(flags.listen_client_urls, None);
        assert_eq!(flags.client_cert_allowed_cn.as_deref(), Some("a"));
        assert_eq!(flags.discovery_password.as_deref(), Some("p"));
        assert_eq!(warnings, [""; 0]);
    }

    #[test]
    fn a_key_that_was_meant_for_an_option_is_refused() {
        for (text, cause) in [
            ("root-pasword-file: pw", "rename it to root-password-file"),
            ("root-password: secret", "rename it to root-password-file"),
            ("data_dir: /d", "rename it to data-dir"),
            ("client-transport-securty: {cert-file: c}", "rename it to client-transport-security"),
            ("client-transport-security: {trusted-ca: c}", "rename it to trusted-ca-file"),
            ("client-transport-security: {root-password-file: pw}", "remove its indentation"),
            ("client-transport-security: {ca-file: c}", "use one of cert-file"),
            ("client-transport-security:\n- cert-file: c", "expected indented lines"),
            ("client-transport-security.client-cert-auth: true", "belongs into a section"),
            ("peer-transport-security:\nallowed-cn: a", "belongs into a section"),
            ("etcd:\n  tls:\n    client-cert-auth: true", "client-cert-auth in it would be lost"),
            ("config-file: other.yaml", "cannot name another"),
            ("name: a\n---\nroot-password-file: pw", "several documents"),
            ("name: a\nname: b", "duplicated key"),
            ("name: a\nName: b", "different values"),
            ("cert-file: a\nclient-transport-security: {cert-file: b}", "different values"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn the_keys_of_old_releases_are_only_warnings() {
        let text = "debug: false\nlog-output: default\nlog-package-levels: etcdmain=DEBUG\n\
                    peer-transport-security: {ca-file: , peer-client-cert-auth: true}";
        let (flags, warnings) = read(text).unwrap();
        assert_eq!(flags.peer_client_cert_auth, Some(true));
        assert_eq!(warnings.len(), 3, "{warnings:?}");
    }

    #[test]
    fn invalid_files_are_rejected() {
        assert!(read("nonsense\n").is_err());
        assert!(read("heartbeat-interval: soon\n").unwrap_err().contains("heartbeat-interval"));
        assert!(read("name:\n  nested: 1\n").unwrap_err().contains("name: expected"));
        assert!(read("").is_ok());
    }
}
