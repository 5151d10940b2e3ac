//! Checks that the committed code matches the `.proto` files.
//!
//! With `QUORATE_UPDATE=1` the test writes the code first:
//!
//!     QUORATE_UPDATE=1 cargo test -p quorate-proto --features generate
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use prost::Message as _;
use prost_build::Module;

/// The input files. The compiler finds their imports by itself.
const FILES: &[&str] = &[
    "auth.proto",
    "authstore.proto",
    "backups.proto",
    "clients.proto",
    "cluster.proto",
    "debug.proto",
    "election.proto",
    "guards.proto",
    "header.proto",
    "health.proto",
    "keyspaces.proto",
    "kv.proto",
    "lease.proto",
    "lock.proto",
    "maintenance.proto",
    "monitor.proto",
    "mvcc.proto",
    "nodes.proto",
    "peer.proto",
    "sources.proto",
    "times.proto",
    "watch.proto",
];

fn crate_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Generates the code and the descriptors: file name -> content.
fn generate() -> BTreeMap<String, Vec<u8>> {
    let descriptors = protox::compile(FILES, [crate_dir().join("proto")]).unwrap();
    let mut without_comments = descriptors.clone();
    without_comments.file.iter_mut().for_each(|file| file.source_code_info = None);
    let encoded = without_comments.encode_to_vec();
    let requests = descriptors
        .file
        .into_iter()
        .map(|file| (Module::from_protobuf_package_name(file.package()), file))
        .collect();
    let mut config = prost_build::Config::new();
    config.bytes(["."]);
    // Backups and the audit log have the settings of a keyspace as JSON, without the one that no request can set.
    let settings = ".quorate.v1.KeyspaceSettings";
    config.message_attribute(settings, "#[derive(serde::Serialize, serde::Deserialize)]");
    config.field_attribute(
        format!("{settings}.split"),
        r#"#[serde(default, with = "crate::settings::split_mode")]"#,
    );
    config.field_attribute(format!("{settings}.has_high_priority"), "#[serde(skip)]");
    let modules = config.generate(requests).unwrap();
    let code = modules
        .into_iter()
        // The generator converts `peerURLs` to `peer_ur_ls`.
        .map(|(module, code)| (module.to_file_name_or(""), code.replace("ur_ls", "urls").into()));
    code.chain([("descriptors.bin".to_owned(), encoded)]).collect()
}

fn committed(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| {
            let entry = entry.unwrap();
            let name = entry.file_name().into_string().unwrap();
            (name, std::fs::read(entry.path()).unwrap())
        })
        .collect()
}

#[test]
fn committed_code_matches_the_proto_files() {
    let dir = crate_dir().join("src/gen");
    let generated = generate();
    if std::env::var_os("QUORATE_UPDATE").is_some() {
        for (name, code) in &generated {
            std::fs::write(dir.join(name), code).unwrap();
        }
    }
    let committed = committed(&dir);
    assert_eq!(
        committed.keys().collect::<Vec<_>>(),
        generated.keys().collect::<Vec<_>>(),
        "the files of src/gen"
    );
    for (name, code) in &generated {
        assert!(
            committed[name] == *code,
            "src/gen/{name} is not what the .proto files generate. To update it, run: \
             QUORATE_UPDATE=1 cargo test -p quorate-proto --features generate"
        );
    }
}

#[test]
fn method_paths_match_the_proto_files() {
    let descriptors = protox::compile(FILES, [crate_dir().join("proto")]).unwrap();
    let mut declared = BTreeMap::new();
    for file in &descriptors.file {
        for service in &file.service {
            let methods: Vec<_> = service.method.iter().map(|m| m.name().to_owned()).collect();
            declared.insert(format!("{}.{}", file.package(), service.name()), methods);
        }
    }
    let named: BTreeMap<_, _> = proto::method::ALL
        .iter()
        .map(|(service, methods)| {
            ((*service).to_owned(), methods.iter().map(|m| (*m).to_owned()).collect::<Vec<_>>())
        })
        .collect();
    assert_eq!(named, declared);
}
