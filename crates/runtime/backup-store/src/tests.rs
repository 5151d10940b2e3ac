//! What the conformance test in `testing/e2e` cannot cause: invalid locations, foreign files, and unusual responses.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::sync::mpsc::{Receiver, channel};
use std::time::SystemTime;

use backup::store::StoreReply;
use tempfile::{TempDir, tempdir};

use super::*;

const WAIT_MAX: Duration = Duration::from_secs(60);

fn begin(stores: &RealStores, location: &Location, request: StoreRequest) -> Receiver<StoreResult> {
    let (sender, receiver) = channel();
    stores.begin(location, request, Box::new(move |result| drop(sender.send(result))));
    receiver
}

fn run(location: &Location, request: StoreRequest) -> StoreResult {
    begin(&RealStores::new(), location, request).recv_timeout(WAIT_MAX).unwrap()
}

fn create(name: &str) -> StoreRequest {
    StoreRequest::Create(name.to_owned(), "content".into())
}

fn get() -> StoreRequest {
    StoreRequest::Get("a".to_owned())
}

fn local(directory: &TempDir) -> Location {
    Location { url: format!("file://{}", directory.path().display()), ..Location::default() }
}

fn silent_server(directory: &TempDir) -> (TcpListener, Location) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let credentials_file = format!("{}/credentials", directory.path().display());
    fs::write(&credentials_file, "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=hunter2").unwrap();
    let url = format!("s3://bucket?endpoint=http://{}", listener.local_addr().unwrap());
    (listener, Location { url, credentials_file, ..Location::default() })
}

/// Returns the error of a request whose server sends these responses, each of which begins with its status.
fn error_after(request: StoreRequest, responses: &[&str]) -> StoreError {
    result_after(request, responses).unwrap_err()
}

fn result_after(request: StoreRequest, responses: &[&str]) -> StoreResult {
    let directory = tempdir().unwrap();
    let (listener, location) = silent_server(&directory);
    let responses: Vec<String> = responses.iter().map(|text| format!("HTTP/1.0 {text}")).collect();
    std::thread::spawn(move || {
        for response in responses {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).read_line(&mut String::new()).unwrap();
            stream.write_all(response.as_bytes()).unwrap();
            let _closed = stream.shutdown(std::net::Shutdown::Write);
            let _closed = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    run(&location, request)
}

#[track_caller]
fn assert_failed(error: &StoreError, expected: &str) {
    let StoreError::Failed(text) = error else { panic!("{error:?}") };
    assert!(text.contains(expected) && !text.contains("hunter2"), "{text}");
}

#[test]
fn invalid_urls_are_refused_and_not_repeated() {
    for url in [
        "hunter2",
        "https://hunter2/a",
        "s3://a:hunter2@bucket",
        "s3://a:1/hunter2@bucket",
        "s3://bucket?secret_access_key=hunter2",
        "s3://bucket?endpoint=http://a:hunter2@host",
        "s3://bucket?endpoint=hunter2:9000",
        "s3://bucket?region=hunter2/",
        "s3://bucket?sse=hunter2",
        "s3://bucket?ca_file=/dev/zero",
        "s3://bucket/a/../b",
        "s3://bucket/a//b",
        "s3://bucket#hunter2",
        "s3://bucket?region=a&region=hunter2",
        "s3://bucket?sse_kms_key_id=hunter2",
        "s3:///a",
        "file://tmp",
        "file:tmp",
        "file:///tmp?hunter2",
    ] {
        let location = Location { url: url.to_owned(), ..Location::default() };
        assert!(
            !RealStores::new().check(location).unwrap_err().to_string().contains("hunter2"),
            "{url}"
        );
    }
}

#[test]
fn a_secret_in_place_of_its_path_is_not_repeated() {
    let directory = tempdir().unwrap();
    let (_listener, bucket) = silent_server(&directory);
    let secret = || "/home/hunter2".to_owned();
    for location in [
        Location { key_file: secret(), ..bucket.clone() },
        Location { credentials_file: secret(), ..bucket },
    ] {
        assert_failed(&RealStores::new().check(location).unwrap_err(), "not its contents");
    }
}

#[test]
fn names_cannot_leave_the_location() {
    let directory = tempdir().unwrap();
    for name in ["", "../a", "/a", "a//b", "a/", "A", ".incomplete/a"] {
        assert_failed(&run(&local(&directory), create(name)).unwrap_err(), "name");
    }
}

#[test]
fn a_conflict_does_not_mean_that_the_object_exists() {
    let responses = [
        "200 OK\r\n\r\n<ListBucketResult/>",
        "409 X\r\n\r\n<Code>ConditionalRequestConflict</Code>",
    ];
    assert_failed(&error_after(create("a"), &responses), "ConditionalRequestConflict");
}

#[test]
fn responses_of_other_servers_are_failures_and_not_shown() {
    assert_failed(&error_after(get(), &["404 hunter2\r\n\r\nhunter2"]), "404");
    assert_failed(&error_after(get(), &["302 X\r\nLocation: /hunter2\r\n\r\n"]), "302");
    for page in ["200 OK\r\n\r\nhunter2", "200 OK\r\n\r\n<html>hunter2</html>"] {
        assert_failed(&error_after(StoreRequest::Directories(String::new()), &[page]), "endpoint");
    }
}

#[test]
fn a_busy_store_is_asked_again_for_the_same_page() {
    let busy = "503 X\r\n\r\n<Code>SlowDown</Code>";
    let page = |rest: &str| format!("200 OK\r\n\r\n<ListBucketResult>{rest}</ListBucketResult>");
    let object = |name: &str| {
        format!(
            "<Contents><Key>{name}</Key><Size>9</Size><LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
        )
    };
    let first = page(&(object("a") + "<NextContinuationToken>t</NextContinuationToken>"));
    let list = || StoreRequest::List { directory: String::new(), after: None, skips_empty: false };
    let listed = result_after(list(), &[&first, busy, busy, &page(&object("b"))]);
    assert_eq!(listed, Ok(StoreReply::Names(vec!["a".to_owned(), "b".to_owned()])));
    assert_failed(&error_after(list(), &[busy; 5]), "SlowDown");
}

#[test]
fn an_object_in_an_archive_tier_is_a_failure_with_its_cause() {
    let archived = "403 X\r\n\r\n<Code>InvalidObjectState</Code>";
    assert_failed(&error_after(StoreRequest::Peek("a".to_owned()), &[archived]), "archive tier");
}

#[test]
fn a_rotated_key_of_google_needs_a_new_client() {
    let directory = tempdir().unwrap();
    let [key, credentials_file] =
        ["key.json", "credentials"].map(|name| format!("{}/{name}", directory.path().display()));
    fs::write(&credentials_file, format!("GOOGLE_APPLICATION_CREDENTIALS={key}")).unwrap();
    let location =
        Location { url: "gs://bucket".to_owned(), credentials_file, ..Location::default() };
    let Ok(Address::Bucket(address)) = Address::of(&location) else { panic!() };
    let [old, same, new] = ["old", "old", "new"].map(|content| {
        fs::write(&key, content).unwrap();
        Access::read(&address, &location).unwrap()
    });
    assert!(old == same && old != new);
}

#[test]
fn a_huge_object_is_not_downloaded() {
    assert_eq!(
        error_after(get(), &["200 OK\r\nContent-Length: 9000000000\r\n\r\n"]),
        envelope::too_large(usize::MAX)
    );
}

#[test]
fn a_silent_location_delays_no_other_and_a_drop_ends_its_requests() {
    let directory = tempdir().unwrap();
    let (_listener, silent) = silent_server(&directory);
    let stores = RealStores::with_silence_max(10 * WAIT_MAX);
    let waiting: Vec<_> = (0..100).map(|_| begin(&stores, &silent, get())).collect();
    begin(&stores, &local(&directory), create("a")).recv_timeout(WAIT_MAX).unwrap().unwrap();
    Builder::new_current_thread().build().unwrap().block_on(async { drop(stores) });
    for result in waiting {
        assert_eq!(result.recv_timeout(WAIT_MAX).unwrap(), Err(canceled()));
    }
}

#[test]
fn files_are_private_and_remainders_of_crashes_do_no_harm() {
    let directory = tempdir().unwrap();
    let location = local(&directory);
    let path = |name| directory.path().join(name);
    for name in [".incomplete", "empty/empty", "lost+found"] {
        fs::create_dir_all(path(name)).unwrap();
    }
    File::create(path(".incomplete/old")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    File::create(path(".incomplete/new")).unwrap();
    File::create(path("empty/README")).unwrap();
    run(&location, create("a/b")).unwrap();
    assert!(path(".incomplete/new").exists());
    assert_eq!(fs::read_dir(path(".incomplete")).unwrap().count(), 1);
    for name in ["a", "a/b"] {
        assert_eq!(fs::metadata(path(name)).unwrap().permissions().mode() & 0o077, 0);
    }
    let only = |name: &str| Ok(StoreReply::Names(vec![name.to_owned()]));
    assert_eq!(
        run(
            &location,
            StoreRequest::List { directory: String::new(), after: None, skips_empty: false }
        ),
        only("a/b")
    );
    assert_eq!(run(&location, StoreRequest::Directories(String::new())), only("a"));
    run(&location, StoreRequest::Delete(vec!["a/b".to_owned()])).unwrap();
    assert!(!path("a").exists());
}

/// A node on which the share is not mounted would keep its backups on its own disk.
#[test]
fn a_directory_takes_its_first_archive_only_with_the_mark() {
    let (root, progress) =
        (tempdir().unwrap(), crate::progress::Progress::new(tokio::time::Instant::now(), None));
    let execute =
        |request| crate::directory::Directory::new(root.path(), &progress).execute(request, 100);
    // A refused `backup enable` can leave files behind.
    execute(create("probes/1")).unwrap();
    let error = execute(create("00000000000000ab/index/1")).unwrap_err();
    assert!(error.to_string().contains("mount that"), "{error}");
    execute(create(backup::TARGET_MARK)).unwrap();
    execute(create("00000000000000ab/index/1")).unwrap();
    execute(StoreRequest::Delete(vec![backup::TARGET_MARK.to_owned()])).unwrap();
    execute(create("00000000000000ab/index/2")).unwrap();
}
