//! Checks the exceptions to the lints for determinism, which the `clippy.toml` in the root defines.
//!
//! Clippy reads only the nearest `clippy.toml`. So a crate opts out with a file of its own, which gives the reason and repeats the other
//! settings. No crate of the core may do that, and only the files in [`CORE_EXCEPTIONS`] may silence the lints there.

const CONFIG: &str = "clippy.toml";
const REASON: &str = "# Not deterministic: ";
const CORE: &str = "crates/core/";

/// The lints, and the groups that contain them.
const LINTS: [&str; 3] = ["clippy::disallowed_", "clippy::style", "clippy::all"];

/// No node runs these files. Each gives its reason.
const CORE_EXCEPTIONS: &[&str] = &[
    "crates/core/keyspace/examples/speed.rs",
    "crates/core/keyspace/tests/suite/first_split_model.rs",
    "crates/core/keyspace/tests/suite/merge_model.rs",
];

/// What is wrong with a file. `files` are all manifests and sources, and `root_config` is the text of the root's `clippy.toml`.
pub(crate) fn fault(file: &str, text: &str, files: &[&str], root_config: &str) -> Option<String> {
    let is_config = file != CONFIG && file.ends_with(CONFIG);
    if file.starts_with(CORE) {
        let has_own_lints =
            file.ends_with("/Cargo.toml") && !text.contains("[lints]\nworkspace = true");
        let silences = LINTS.iter().any(|lint| text.contains(lint));
        let opts_out = is_config || has_own_lints || (silences && !CORE_EXCEPTIONS.contains(&file));
        return opts_out.then(|| format!("{file}: the core must be deterministic"));
    }
    if !is_config {
        return None;
    }
    if !files.contains(&file.replace(CONFIG, "Cargo.toml").as_str()) {
        return Some(format!("{file}: each crate opts out by itself, beside its Cargo.toml"));
    }
    let settings = root_config.split_once("\n\n").map_or(root_config, |(first, _)| first);
    let rest = text.strip_prefix(REASON).and_then(|rest| rest.split_once('\n'));
    let is_complete = rest.is_some_and(|(_, rest)| rest.trim() == settings);
    (!is_complete).then(|| format!("{file} must be:\n{REASON}<reason>\n{settings}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(file: &str, text: &str) -> bool {
        let manifests = ["lib/net/Cargo.toml", "crates/core/backup/Cargo.toml"];
        fault(file, text, &manifests, "a = 1\n\ndisallowed-types = []\n").is_none()
    }

    #[test]
    fn a_crate_opts_out_with_a_reason_and_the_other_settings() {
        let config = "# Not deterministic: sockets.\na = 1\n";
        assert!(is_allowed("lib/net/clippy.toml", config));
        assert!(!is_allowed("lib/clippy.toml", config));
        assert!(!is_allowed("crates/core/backup/clippy.toml", config));
        assert!(!is_allowed("lib/net/clippy.toml", "a = 1\n"));
        assert!(!is_allowed("lib/net/clippy.toml", "# Not deterministic: sockets.\n"));
    }

    #[test]
    fn only_listed_files_of_the_core_silence_the_lints() {
        let text = "#![expect(clippy::disallowed_methods)]";
        assert!(is_allowed("lib/mvcc/src/lib.rs", text));
        assert!(is_allowed(CORE_EXCEPTIONS[0], text));
        assert!(!is_allowed("crates/core/backup/src/lib.rs", text));
        assert!(!is_allowed("crates/core/backup/Cargo.toml", "[lints.clippy]\n"));
    }
}
