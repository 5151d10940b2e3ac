//! Compares this crate with bbolt: each must be able to read what the other has written. bbolt must also be able to
//! change a database that this crate has written.
//!
//! It needs Go, which downloads bbolt.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use bolt::{Bucket, BucketWriter, Entry, Limits, Reader, WriteError, Writer};

const SEEDS: u32 = 12;

struct Bbolt {
    program: PathBuf,
}

impl Bbolt {
    fn build(directory: &Path) -> Self {
        let program = directory.join("bbolt");
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/bbolt");
        let mut go = Command::new("go");
        let built = go.current_dir(source).args(["build", "-o"]).arg(&program).arg(".").status();
        assert!(built.expect("go is installed").success());
        Self { program }
    }

    /// Runs a command of `bbolt/main.go`. Returns the list of all values in the database.
    fn run(&self, what: &str, seed: u32, path: &Path) -> String {
        let mut command = Command::new(&self.program);
        let output = command.args([what, &seed.to_string()]).arg(path).output().expect("runs");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "bbolt, {what} with seed {seed}: {errors}");
        std::fs::read_to_string(format!("{}.list", path.display())).expect("a list")
    }
}

fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(DIGITS[usize::from(digit)])).collect()
}

fn list(out: &mut Vec<u8>, bucket: &Bucket<'_, File>, path: &str) {
    for entry in bucket.entries() {
        match entry.expect("a valid database") {
            Entry::Value { key, value } => {
                writeln!(out, "{path}{}={}", hex(&key), hex(&value)).expect("memory");
            }
            Entry::Bucket { name, bucket } => list(out, &bucket, &format!("{path}{}/", hex(&name))),
        }
    }
}

fn read(path: &Path) -> (Reader<File>, String) {
    let file = File::open(path).expect("it was just written");
    let reader = Reader::open(file, Limits::default()).expect("a valid database");
    reader.check().expect("all pages are valid");
    let mut out = Vec::new();
    list(&mut out, &reader.root(), "");
    (reader, String::from_utf8(out).expect("hexadecimal"))
}

fn copy(from: &Bucket<'_, File>, to: &mut BucketWriter<'_, File>) -> Result<(), WriteError> {
    from.entries().try_for_each(|entry| match entry.expect("a valid database") {
        Entry::Value { key, value } => to.put(&key, &value),
        Entry::Bucket { name, bucket } => to.bucket(&name, |to| copy(&bucket, to)),
    })
}

fn rewrite(reader: &Reader<File>, path: &Path) {
    let mut writer = Writer::create(File::create(path).expect("new")).expect("writes");
    for entry in reader.root().entries() {
        let Ok(Entry::Bucket { name, bucket }) = entry else { panic!("the root has buckets only") };
        writer.bucket(&name, |to| copy(&bucket, to)).expect("sorted");
    }
    writer.finish().expect("writes");
}

#[test]
#[ignore = "night: needs Go"]
fn bbolt_and_this_crate_can_read_each_others_files() {
    let directory = tempfile::tempdir().expect("a directory");
    let bbolt = Bbolt::build(directory.path());
    for seed in 0..SEEDS {
        let path = directory.path().join(format!("bbolt {seed}"));
        let made = bbolt.run("make", seed, &path);
        let (reader, listed) = read(&path);
        assert!(listed == made, "this crate read different values, seed {seed}");
        assert!(made.len() > 10_000, "the database is too small to be a good test");

        let copy = directory.path().join(format!("copy {seed}"));
        rewrite(&reader, &copy);
        assert!(
            bbolt.run("check", seed, &copy) == made,
            "bbolt read different values, seed {seed}"
        );
        let changed = bbolt.run("change", seed, &copy);
        assert!(
            changed != made && read(&copy).1 == changed,
            "this crate read different values after a change, seed {seed}"
        );
    }
}
