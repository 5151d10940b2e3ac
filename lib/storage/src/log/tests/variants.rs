//! Crashes, corruption and single faults must reveal every broken variant of the log within a limited number of seeds.

use broken::Search;

use super::faults::run;

/// A broken variant and the number of the known mistake that it stands for.
const VARIANTS: &[(&str, u8)] = &[
    ("RetriesFailedSync", 11),
    ("SkipsDirectorySync", 11),
    ("TreatsCorruptionAsTornWrite", 13),
    ("ReplaysOverwrittenEntries", 13),
    ("TreatsReadErrorAsEndOfLog", 14),
];

#[test]
fn every_variant_is_caught() {
    let mut search = Search::new("storage");
    for &(name, mistake) in VARIANTS {
        search.variant(name, Some(mistake), 0..300, |seed| {
            run(seed);
            Ok(())
        });
    }
    search.end();
}
