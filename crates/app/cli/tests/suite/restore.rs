//! Runs `quorate snapshot restore` and `status` with valid, corrupt and invalid files.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Output};

use bolt::etcd::{Alarm, Auth, Chunks, Lease, Meta, Named, RevisionKey, SnapshotWriter, Version};
use mvcc::{Record, Revision};

fn version(main: i64, key: &str, create: i64, number: i64) -> Version {
    let (create, at) = (Revision(create), Revision(main));
    let encoded = Record::new(key.as_bytes(), create, at, number, &[b'v'; 700], None).encoded;
    Version { revision: RevisionKey { main, sub: 0, tombstone: false }, encoded }
}

fn deletion(main: i64, sub: i64, key: &str) -> Version {
    let gone = proto::mvccpb::KeyValue { key: key.to_owned().into(), ..Default::default() };
    let encoded = prost::Message::encode_to_vec(&gone).into();
    Version { revision: RevisionKey { main, sub, tombstone: true }, encoded }
}

/// Forty versions of four keys. Then the deletion of one key, a key that was created and deleted by one transaction,
/// and the empty version that a restore with `--bump-revision` creates.
fn versions() -> Vec<Version> {
    let mut all: Vec<Version> =
        (0..40).map(|n| version(2 + n, &format!("k{}", n % 4), 2 + n % 4, 1 + n / 4)).collect();
    all.push(deletion(42, 0, "k3"));
    all.push(version(43, "unborn", 43, 1));
    all.push(deletion(43, 1, "unborn"));
    let revision = RevisionKey { main: 1000, sub: 0, tombstone: false };
    all.push(Version { revision, encoded: bytes::Bytes::new() });
    all
}

/// Writes a snapshot file with its checksum.
fn snapshot(path: &Path) {
    snapshot_with(path, &versions(), |_| {});
}

fn snapshot_with(path: &Path, all: &[Version], more: impl FnOnce(&mut SnapshotWriter<File>)) {
    let database = path.with_extension("db");
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&database);
    let mut writer = SnapshotWriter::create(file.unwrap()).unwrap();
    writer.versions(|put| all.iter().try_for_each(put)).unwrap();
    more(&mut writer);
    let meta = Meta { consistent_index: 50, scheduled_compact: Some(20), ..Meta::default() };
    writer.meta(&meta).unwrap();
    let (file, _) = writer.finish().unwrap();
    let chunks = Chunks::new(file, 4096).unwrap().map(|chunk| chunk.unwrap().blob);
    fs::write(path, chunks.collect::<Vec<_>>().concat()).unwrap();
}

fn quorate(dir: &Path, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(line.split_whitespace()).current_dir(dir).output().unwrap()
}

fn error_of(dir: &Path, line: &str) -> String {
    let output = quorate(dir, line);
    assert!(!output.status.success(), "{line}: {output:?}");
    assert!(!dir.join("data").exists(), "{line} left files behind");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn a_valid_file_is_restored_but_never_overwrites_data() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    snapshot(&dir.join("good"));
    let status = quorate(dir, "snapshot status good -w json");
    assert!(status.status.success(), "{status:?}");
    assert!(String::from_utf8_lossy(&status.stdout).contains("\"revision\":1000"), "{status:?}");
    let restored = quorate(dir, "snapshot restore good --data-dir data --bump-revision 0");
    assert!(restored.status.success(), "{restored:?}");
    // etcd computes the same id for the member. That of the cluster also depends on the revision.
    let text = String::from_utf8_lossy(&restored.stdout).into_owned();
    assert!(text.contains("revision 1000"), "{text}");
    assert!(text.contains("Member 8e9e05c52164694d of cluster 6380e95f707de162"), "{text}");
    let identity = fs::read(dir.join("data/identity")).unwrap();
    let again = quorate(dir, "snapshot restore good --data-dir data");
    assert!(String::from_utf8_lossy(&again.stderr).contains("not empty"), "{again:?}");
    assert_eq!(fs::read(dir.join("data/identity")).unwrap(), identity);
    // The database without a checksum, as in the data directory of etcd.
    let refused = quorate(dir, "snapshot restore good.db --data-dir alone");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--skip-hash-check"), "{refused:?}");
    let taken = quorate(dir, "snapshot restore good.db --data-dir alone --skip-hash-check");
    assert!(taken.status.success(), "{taken:?}");
    let bumped =
        quorate(dir, "snapshot restore good --data-dir later --bump-revision 500 --mark-compacted");
    assert!(String::from_utf8_lossy(&bumped.stdout).contains("revision 1500"), "{bumped:?}");
}

#[test]
fn the_error_for_an_invalid_file_states_the_problem() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    snapshot(&dir.join("good"));
    let good = fs::read(dir.join("good")).unwrap();
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    let half = good.len() / 2 / 4096 * 4096;
    for (name, bytes, why) in [
        ("flipped", &flipped[..], "SHA-256 does not match"),
        ("cut", &good[..good.len() - 7], "cut short"),
        ("half", &good[..half], "does not end with the checksum"),
        ("text", &b"not a database at all\n"[..], "cut short"),
        ("empty", &b""[..], "does not end with the checksum"),
    ] {
        fs::write(dir.join(name), bytes).unwrap();
        let error = error_of(dir, &format!("snapshot restore {name} --data-dir data"));
        assert!(error.contains(why) && error.contains(name), "{name}: {error}");
        if name == "flipped" {
            continue;
        }
        let skip = format!("snapshot restore {name} --data-dir data --skip-hash-check");
        if name == "cut" {
            // Only a part of the checksum is missing.
            assert!(quorate(dir, &skip).status.success());
            fs::remove_dir_all(dir.join("data")).unwrap();
            continue;
        }
        let error = error_of(dir, &skip);
        assert!(error.contains(name), "{name}: {error}");
    }
    let error = error_of(dir, "snapshot restore nowhere --data-dir data");
    assert!(error.contains("nowhere") && error.contains("No such file"), "{error}");
}

#[test]
fn invalid_options_are_rejected_first() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    snapshot(&dir.join("good"));
    for (flags, why) in [
        ("--bump-revision 5", "--mark-compacted required"),
        ("--mark-compacted", "--bump-revision"),
        ("--bump-revision 9223372036854775807 --mark-compacted", "too large"),
        ("--name b --initial-cluster a=http://localhost:2380", "couldn't find local name"),
        ("--initial-cluster default=http://localhost:1", "--initial-advertise-peer-urls"),
        ("--initial-advertise-peer-urls nonsense", "nonsense"),
    ] {
        let error = error_of(dir, &format!("snapshot restore good --data-dir data {flags}"));
        assert!(error.contains(why), "{flags}: {error}");
    }
}

#[test]
fn members_with_tls_are_restored_without_their_certificates() {
    let dir = tempfile::tempdir().unwrap();
    snapshot(&dir.path().join("good"));
    let line = "snapshot restore good --name a --initial-advertise-peer-urls https://a:2380 \
                --initial-cluster a=https://a:2380,b=https://b:2380";
    let restored = quorate(dir.path(), line);
    assert!(restored.status.success(), "{restored:?}");
}

/// The file has a valid checksum. Both commands refuse it, and `backup restore` needs no cluster for that.
#[track_caller]
fn assert_refused(all: &[Version], more: impl FnOnce(&mut SnapshotWriter<File>), why: &str) {
    let dir = tempfile::tempdir().unwrap();
    snapshot_with(&dir.path().join("bad"), all, more);
    for line in
        ["snapshot restore bad --data-dir data", "backup restore a --from bad --endpoints a:1"]
    {
        let error = error_of(dir.path(), line);
        assert!(error.contains(why) && !error.contains("panicked"), "{line}: {error}");
    }
}

#[test]
fn keys_that_a_leader_could_not_write_again_are_refused() {
    assert_refused(
        &[version(30, "k", 30, i64::MAX)],
        |_| {},
        "\"k\" at revision 30 has the version",
    );
    assert_refused(&[version(i64::MAX, "k", 30, 2)], |_| {}, "no room for writes");
    assert_refused(&[version((1 << 62) + 1, "k", 30, 2)], |_| {}, "no room for writes");
    assert_refused(&[deletion(30, 0, "")], |_| {}, "is empty");
    let long = "k".repeat(mvcc::KEY_BYTES_MAX + 1);
    assert_refused(&[deletion(30, 0, &long)], |_| {}, "has more than");
    let misplaced = Version { revision: version(31, "k", 2, 1).revision, ..version(30, "k", 2, 1) };
    assert_refused(&[misplaced], |_| {}, "another key or revision");
}

#[test]
fn impossible_leases_users_and_alarms_are_refused() {
    for (id, ttl_s, why) in [(7, i64::MAX, "time to live"), (0, 5, "id 0")] {
        let lease = Lease { id, ttl_s, remaining_ttl_s: 0 };
        assert_refused(&[], |writer| writer.leases([lease]).unwrap(), why);
    }
    let auth = Auth { enabled: true, revision: u64::MAX };
    assert_refused(&[], |writer| writer.auth(&auth).unwrap(), "auth revision");
    let root = proto::authpb::User { name: "root".into(), ..Default::default() };
    let twice = ["other", "root"].map(|name| {
        let encoded = prost::Message::encode_to_vec(&root).into();
        Ok::<_, bolt::WriteError>(Named { name: name.into(), encoded })
    });
    assert_refused(&[], |writer| writer.users(twice).unwrap(), "\"other\" is malformed");
    let alarms: Vec<_> = (0..2000).map(|member_id| Alarm { member_id, alarm: 1 }).collect();
    assert_refused(&[], |writer| writer.alarms(&alarms).unwrap(), "alarms");
}
