//! The configuration file of etcd, in YAML.
//!
//! Its keys are the names of the options, and each value has the same meaning as on the command line. There are three
//! differences: lists are real lists, times are numbers of nanoseconds, and some options are in sections, such as
//! `client-transport-security`. Like etcd, this module ignores unknown keys, but it warns about them.

use std::ffi::OsString;

use clap::{CommandFactory as _, FromArgMatches as _};
use yaml_rust2::yaml::Hash;
use yaml_rust2::{Yaml, YamlLoader};

use super::flags::Flags;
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

/// The sections: their names, and the options that belong to their keys.
const SECTIONS: [(&str, &[(&str, &str)]); 6] = [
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

/// Reads the settings from the text of a file. Also returns warnings about unknown keys.
///
/// # Errors
/// Returns a message if the text is no valid YAML, or if a value has the wrong type.
pub(crate) fn read(text: &str) -> Result<(Flags, Vec<String>), String> {
    // Some editors write a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    let documents = YamlLoader::load_from_str(text).map_err(|error| error.to_string())?;
    let settings = match documents.first() {
        None | Some(Yaml::Null) => &Hash::new(),
        Some(Yaml::Hash(settings)) => settings,
        Some(_) => return Err("expected lines of the form `key: value`".to_owned()),
    };
    let command = without_variables(File::command());
    let option = |name: &str| command.get_arguments().find(|arg| arg.get_long() == Some(name));
    let (mut args, mut warnings) = (vec![OsString::from("etcd")], Vec::new());
    for (key, name, value) in flatten("", settings) {
        if value.is_null() {
            continue;
        }
        let Some(option) = option(name) else {
            warnings.push(format!("unrecognized setting {key} in the configuration file"));
            continue;
        };
        let text = plain(name, value)
            .ok_or_else(|| format!("{key}: expected a plain value or a list of them"))?;
        args.push(format!("--{name}={}", normalize(option, text)).into());
    }
    let parsed = command.try_get_matches_from(args);
    let parsed = parsed.and_then(|matches| File::from_arg_matches(&matches));
    Ok((parsed.map_err(|error| error.to_string())?.flags, warnings))
}

/// Converts forms that only files may have: the booleans of YAML 1.1, and whole numbers such as `8e+09`, which Helm writes.
fn normalize(option: &clap::Arg, text: String) -> String {
    let kind = option.get_value_names().and_then(<[_]>::first).map(clap::builder::Str::as_str);
    match (kind, text.to_lowercase().as_str()) {
        (Some("BOOL"), "y" | "yes" | "on") => true.to_string(),
        (Some("BOOL"), "n" | "no" | "off") => false.to_string(),
        (Some("N" | "SIZE" | "TIME"), number) if number.contains(['.', 'e']) => {
            number.parse::<f64>().map_or(text, |number| number.to_string())
        }
        _ => text,
    }
}

/// All settings of a section with their full keys and the names of their options.
fn flatten<'a>(section: &str, settings: &'a Hash) -> Vec<(String, &'a str, &'a Yaml)> {
    let options = SECTIONS.iter().find(|(name, _)| *name == section).map(|(_, options)| *options);
    let mut all = Vec::new();
    for (key, value) in settings {
        let key = key.as_str().unwrap_or_default();
        let path = if section.is_empty() { key.to_owned() } else { format!("{section}.{key}") };
        match (value, options) {
            // A merge key includes other mappings. Their settings come first, so that those of this section replace them.
            (merged, _) if key == "<<" => {
                let merged = merged.as_vec().map_or(std::slice::from_ref(merged), Vec::as_slice);
                for mapping in merged.iter().filter_map(Yaml::as_hash) {
                    all.splice(..0, flatten(section, mapping));
                }
            }
            (Yaml::Hash(nested), _) if SECTIONS.iter().any(|(name, _)| *name == path) => {
                all.extend(flatten(&path, nested));
            }
            (value, None) => all.push((path, key, value)),
            (value, Some(options)) => {
                let found = options.iter().find(|(known, _)| *known == key);
                all.push((path, found.map_or("", |(_, option)| option), value));
            }
        }
    }
    all
}

/// The value as on the command line.
fn plain(name: &str, value: &Yaml) -> Option<String> {
    match value {
        Yaml::Integer(nanoseconds) if TIMES.contains(&name) => Some(format!("{nanoseconds}ns")),
        Yaml::Array(values) => {
            let texts: Option<Vec<String>> = values.iter().map(|one| plain(name, one)).collect();
            Some(texts?.join(","))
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
quota-backend-gigabytes: 2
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
        assert!(warnings[0].contains("quota-backend-gigabytes"), "{warnings:?}");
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

    #[test]
    fn invalid_files_are_rejected() {
        assert!(read("nonsense\n").is_err());
        assert!(read("heartbeat-interval: soon\n").unwrap_err().contains("heartbeat-interval"));
        assert!(read("name:\n  nested: 1\n").unwrap_err().contains("name: expected"));
        assert!(read("").is_ok());
        assert_eq!(read("\u{feff}name: m1\n").unwrap().0.name.as_deref(), Some("m1"));
    }
}
