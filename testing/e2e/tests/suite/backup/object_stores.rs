//! A directory and a real S3 server behave as `backup::store` describes.

use std::fs;
use std::sync::mpsc::channel;
use std::time::Duration;

use anyhow::Result;
use backup::store::StoreReply::{Done, Names, Object};
use backup::store::StoreRequest::{Create, Delete, Directories, Get, List, Peek};
use backup::store::{Location, NAMES_MAX, StoreError, StoreRequest, StoreResult, Stores};
use backup_store::RealStores;
use bytes::Bytes;
use e2e::random::Rng;
use e2e::seaweed::{BUCKET, SECRET, Seaweed};
use e2e::server::wait_for;

const WAIT_MAX: Duration = Duration::from_secs(120);

struct Store {
    stores: RealStores,
    location: Location,
}

impl Store {
    fn new(location: Location) -> Self {
        Self { stores: RealStores::with_silence_max(WAIT_MAX / 2), location }
    }

    fn at(&self, url: &str) -> Self {
        Self::new(Location { url: url.to_owned(), ..self.location.clone() })
    }

    /// Runs the requests concurrently.
    fn run_all(&self, requests: impl IntoIterator<Item = StoreRequest>) -> Vec<StoreResult> {
        let mut receivers = Vec::new();
        for request in requests {
            let (sender, receiver) = channel();
            self.stores.begin(
                &self.location,
                request,
                Box::new(move |result| drop(sender.send(result))),
            );
            receivers.push(receiver);
        }
        receivers
            .iter()
            .map(|receiver| receiver.recv_timeout(WAIT_MAX).expect("each request ends"))
            .collect()
    }

    fn run(&self, request: StoreRequest) -> StoreResult {
        self.run_all([request]).remove(0)
    }

    fn create(&self, names: &[impl ToString]) {
        for result in
            self.run_all(names.iter().map(|name| Create(name.to_string(), name.to_string().into())))
        {
            assert_eq!(result, Ok(Done));
        }
    }

    fn list(&self, directory: &str, after: Option<&str>) -> StoreResult {
        self.run(List {
            directory: directory.to_owned(),
            after: after.map(str::to_owned),
            skips_empty: false,
        })
    }

    #[track_caller]
    fn assert_all_fail(&self, expected: &str) {
        let name = || "failed".to_owned();
        let requests = [
            Create(name(), Bytes::new()),
            Get(name()),
            Peek(name()),
            List { directory: name(), after: None, skips_empty: false },
            Directories(name()),
            Delete(vec![name()]),
        ];
        let results = self.run_all(requests);
        for result in &results {
            let Err(StoreError::Failed(text)) = result else { panic!("{results:?}") };
            assert!(text.contains(expected) && !text.contains(SECRET), "{text}");
        }
    }
}

fn names(names: &[impl ToString]) -> StoreResult {
    Ok(Names(names.iter().map(ToString::to_string).collect()))
}

/// The store must contain only the foreign files `foreign` and `a/README`. `put` writes a file as another program would.
fn conforms(store: &Store, mut put: impl FnMut(&str, &str) -> Result<()>) -> Result<()> {
    lists_and_deletes(store);
    put("emptied/1", "")?;
    creates_once(store);
    encrypts(store)?;
    let mut rng = Rng::new(1, 1);
    let large: Bytes = (0..1 << 20).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    for (name, content) in [("large", large), ("empty", Bytes::new())] {
        assert_eq!(store.run(Get(name.into())), Err(StoreError::NotFound));
        assert_eq!(store.run(Peek(name.into())), Err(StoreError::NotFound));
        store.run(Create(name.into(), content.clone()))?;
        assert_eq!(store.run(Peek(name.into())), Ok(Done));
        assert!(store.run(Get(name.into()))? == Object(content));
    }
    store.create(&["emptied/2"]);
    assert_eq!(store.list("emptied", None), names(&["emptied/1", "emptied/2"]));
    let filled = List { directory: "emptied".to_owned(), after: None, skips_empty: true };
    assert_eq!(store.run(filled), names(&["emptied/2"]));
    assert!(matches!(store.run(Get("foreign".into())), Err(StoreError::Invalid(_))));
    Ok(())
}

fn lists_and_deletes(store: &Store) {
    let all = ["a/1", "a/b/1", "a/b/2", "a/b0", "a/c/d/1", "a/z"];
    store.create(&all);
    store.create(&["a-b/1", "ab/1"]);
    assert_eq!(store.list("a", None), names(&all));
    for (index, name) in all.iter().enumerate() {
        assert_eq!(store.list("a", Some(name)), names(&all[index + 1..]), "after {name}");
    }
    assert_eq!(store.list("a", Some("a/b/15")), names(&all[2..]));
    assert_eq!(store.list("missing", None), Ok(Names(Vec::new())));
    assert_eq!(store.run(Directories(String::new())), names(&["a", "a-b", "ab"]));
    assert_eq!(store.run(Directories("a".into())), names(&["a/b", "a/c"]));
    assert_eq!(store.run(Delete(vec!["a/c/d/1".into(), "missing/1".into()])), Ok(Done));
    assert_eq!(store.run(Delete(Vec::new())), Ok(Done));
    assert_eq!(store.run(Get("a/c/d/1".into())), Err(StoreError::NotFound));
    assert_eq!(store.run(Directories("a".into())), names(&["a/b"]));
}

fn creates_once(store: &Store) {
    let content = |number: usize| Bytes::from(number.to_string());
    let mut results = store.run_all((0..8).map(|number| Create("once/1".into(), content(number))));
    let winner = results.iter().position(Result::is_ok).expect("one creation succeeds");
    results[winner] = store.run(Create("once/1".into(), "later".into()));
    assert_eq!(results, vec![Err(StoreError::Exists); 8]);
    assert_eq!(store.run(Get("once/1".into())), Ok(Object(content(winner))));
}

fn encrypts(plain: &Store) -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, "1".repeat(64))?;
    let location =
        Location { key_file: file.path().display().to_string(), ..plain.location.clone() };
    let store = Store::new(plain.stores.check(location).map_err(anyhow::Error::msg)?);
    store.create(&["encrypted"]);
    assert_eq!(store.run(Get("encrypted".into()))?, Object("encrypted".into()));
    assert!(matches!(plain.run(Get("encrypted".into())), Err(StoreError::Invalid(_))));
    fs::write(&file, "2".repeat(64))?;
    store.assert_all_fail("another key");
    Ok(())
}

fn many_names() -> Vec<String> {
    (0..NAMES_MAX + 5).map(|number| format!("many/{}/{number:04}", number / 600)).collect()
}

/// The store must contain [`many_names`], and a foreign name among them.
fn lists_in_pages(store: &Store) {
    let all = many_names();
    let (first, second) = all.split_at(NAMES_MAX);
    assert_eq!(store.list("many", None), names(first));
    assert_eq!(store.list("many", first.last().map(String::as_str)), names(second));
    assert_eq!(store.run(Delete(first.to_vec())), Ok(Done));
    assert_eq!(store.list("many", None), names(second));
}

#[test]
fn a_directory_conforms() -> Result<()> {
    let root = tempfile::tempdir()?;
    let write = |name: &str, content: &str| {
        let path = root.path().join(name);
        fs::create_dir_all(path.with_file_name(""))?;
        Ok(fs::write(path, content)?)
    };
    let put = |name: &str| write(name, "text");
    let url = format!("file://{}", root.path().display());
    let store = Store::new(Location { url: url.clone(), ..Location::default() });
    put("foreign")?;
    put("a/README")?;
    conforms(&store, write)?;
    for name in many_names() {
        put(&name)?;
    }
    put("many/0/README")?;
    lists_in_pages(&store);
    store.at(&format!("{url}/missing")).assert_all_fail("create or mount");
    assert!(!root.path().join("missing").exists());
    Ok(())
}

/// One test, because the server starts slowly.
#[test]
#[ignore = "ci: needs SeaweedFS"]
fn an_s3_server_conforms() -> Result<()> {
    let mut server = Seaweed::start()?;
    let store = Store::new(Location {
        url: server.https_url("x/y"),
        credentials_file: server.credentials_file(),
        ..Location::default()
    });
    server.put("x/y/foreign", "text")?;
    server.put("x/y/a/README", "text")?;
    conforms(&store, |name, content| server.put(&format!("x/y/{name}"), content))?;
    let store = store.at(&server.url(""));
    store.create(&many_names());
    server.put("many/0/README", "text")?;
    lists_in_pages(&store);
    explains_wrong_settings(&store, &server)?;
    survives_outages(&store, &mut server)
}

fn explains_wrong_settings(store: &Store, server: &Seaweed) -> Result<()> {
    store.at(&server.url("").replace(BUCKET, "missing")).assert_all_fail("NoSuchBucket");
    let url = server.https_url("");
    let (without_ca, _) = url.split_once("&ca_file").expect("the URL has this option");
    store.at(without_ca).assert_all_fail("certificate");
    let credentials = fs::read_to_string(server.credentials_file())?;
    fs::write(server.credentials_file(), credentials.replace(SECRET, &format!("{SECRET}-2")))?;
    store.assert_all_fail("check the credentials");
    Ok(fs::write(server.credentials_file(), credentials)?)
}

fn survives_outages(store: &Store, server: &mut Seaweed) -> Result<()> {
    server.pause()?;
    let stores = RealStores::with_silence_max(Duration::from_millis(300));
    Store { stores, location: store.location.clone() }.assert_all_fail("has not responded");
    server.resume()?;
    store.create(&["last"]);
    server.kill()?;
    store.assert_all_fail("the connection to 127.0.0.1");
    server.restart()?;
    let result = wait_for("the server reads its volumes", WAIT_MAX, || {
        match store.run(Get("last".into())) {
            Err(StoreError::Failed(_)) => None,
            result => Some(result),
        }
    })?;
    assert_eq!(result, Ok(Object("last".into())));
    Ok(())
}
