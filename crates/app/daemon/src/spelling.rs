//! Decides whether an unknown name was meant to be a known one.

/// From this length on, a name with two mistakes is still closer to its original than to any other word.
const LONG_CHARS: usize = 8;

/// The known name that `unknown` resembles most, if any. Case, hyphens and underscores do not count, nor does the ending `file`. Besides
/// that, one letter may be missing, added, wrong or swapped, and two in a long name.
pub(crate) fn resembled<'a>(
    unknown: &str,
    known: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let unknown = letters(unknown);
    let with_distance = |name: &'a str| {
        let known = letters(name);
        let distance_max = if known.len() < LONG_CHARS { 1 } else { 2 };
        let distance = if unknown != known && stem(&unknown) == stem(&known) {
            1
        } else {
            strsim::osa_distance(&unknown, &known)
        };
        (distance <= distance_max).then_some((distance, name))
    };
    known.into_iter().filter_map(with_distance).min().map(|(_, name)| name)
}

fn letters(name: &str) -> String {
    name.to_lowercase().replace(['-', '_', ' '], "")
}

fn stem(letters: &str) -> &str {
    letters.strip_suffix("file").unwrap_or(letters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_may_have_one_mistake_and_long_ones_two() {
        let known = ["join", "data-dir", "root-password-file", "peer-key-file", "peer-crl-file"];
        for (unknown, meant) in [
            ("jion", Some("join")),
            ("bin", None),
            ("DATA_DIR", Some("data-dir")),
            ("dataDir", Some("data-dir")),
            ("data-mib", None),
            ("rot-pasword-file", Some("root-password-file")),
            ("root-password", Some("root-password-file")),
            ("peer-cr-file", Some("peer-crl-file")),
            ("", None),
        ] {
            assert_eq!(resembled(unknown, known), meant, "{unknown}");
        }
    }
}
