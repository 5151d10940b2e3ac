//! The frames that earlier releases have sent are in `formats/`. This release must read all that is in them.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use node_core::FrameContents;
use sim::Plan;

/// A sample shows its kind of message in less than this size.
const SAMPLE_BYTES_MAX: usize = 1500;

fn file_of(version: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../formats/{version}/frames.txt"))
}

#[test]
fn the_stored_frames_of_each_supported_version_are_read_completely() {
    let supported = cluster_version::supported();
    for version in supported.oldest.get()..=supported.newest.get() {
        let path = file_of(version);
        // The newest version gets its examples when it is released.
        if version > 1 && version == supported.newest.get() && !path.exists() {
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.lines().count() > 20, "{} has few frames", path.display());
        for line in text.lines() {
            let (expected, hex) = line.split_once('\t').unwrap();
            let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
            let frame: Bytes = (0..hex.len()).step_by(2).map(byte).collect();
            assert_eq!(
                FrameContents::describe(&frame).map(|all| all.join("; ")).as_deref(),
                Ok(expected)
            );
        }
    }
}

/// Collects one frame for each kind of message. `cargo xtask formats --release` sets the variable, and stores them.
#[test]
#[ignore = "night: runs many seeds"]
fn the_simulator_has_frames_for_new_examples() {
    let mut kinds = BTreeSet::new();
    let mut text = String::new();
    for seed in 1..=24 {
        let mut plan = if seed % 3 == 0 { Plan::draw(seed) } else { Plan::draw_split_merge(seed) };
        plan.add_backups(2);
        plan.remove_upgrades();
        for frame in sim::frames(&plan).iter().filter(|frame| frame.len() < SAMPLE_BYTES_MAX) {
            let parts = FrameContents::describe(frame).unwrap();
            let before = kinds.len();
            kinds.extend(parts.iter().map(|part| part.split(':').next().unwrap().to_owned()));
            if kinds.len() > before {
                let hex = String::from_iter(frame.iter().map(|byte| format!("{byte:02x}")));
                writeln!(text, "{}\t{hex}", parts.join("; ")).unwrap();
            }
        }
    }
    assert!(kinds.len() > 40, "{kinds:?}");
    if std::env::var_os("QUORATE_NEW_EXAMPLES").is_some() {
        std::fs::write(file_of(cluster_version::supported().newest.get()), text).unwrap();
    }
}
