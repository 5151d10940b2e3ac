//! Certificates between a server and its clients.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::io::{ErrorKind, Result};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use net::tls::{
    Acceptor, Allowed, Authority, Connector, Expected, Identity, Issued, Purpose, Settings,
};
use net::{Stream, Url, certificate_of};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::HandshakeKind;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_util::either::Either;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A directory with certificates, and the authority that has issued them.
struct Files {
    dir: TempDir,
    authority: Authority,
}

impl Files {
    fn new() -> Self {
        let (authority, issued) = Authority::create("test", DAY).unwrap();
        let files = Self { dir: tempfile::tempdir().unwrap(), authority };
        files.write("ca", &issued);
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, issued: &Issued) -> Identity {
        let [cert_file, key_file] = ["crt", "key"].map(|end| self.path(&format!("{name}.{end}")));
        std::fs::write(&cert_file, &issued.certificate).unwrap();
        std::fs::write(&key_file, &issued.key).unwrap();
        Identity { cert_file, key_file }
    }

    fn issue(&self, name: &str, hosts: &[&str], purpose: Purpose) -> Identity {
        let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
        self.write(name, &self.authority.issue(name, &hosts, purpose, DAY).unwrap())
    }

    fn server(&self) -> Settings {
        Settings {
            identity: Some(self.issue("server", &["127.0.0.1"], Purpose::Member)),
            ..Settings::default()
        }
    }

    fn client(&self) -> Settings {
        Settings { trusted_ca_file: Some(self.path("ca.crt")), ..Settings::default() }
    }
}

/// Accepts one connection after the other. Answers each byte with the common name of the client.
async fn serve(settings: &Settings) -> Url {
    let acceptor = Arc::new(Acceptor::new(settings).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap()).parse().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let acceptor = Arc::clone(&acceptor);
            tokio::spawn(async move {
                let mut stream = acceptor.accept(Either::Left(socket)).await?;
                let name = certificate_of(&stream).map(|certificate| certificate.common_name());
                while stream.read_u8().await.is_ok() {
                    stream.write_all(name.as_deref().unwrap_or("-").as_bytes()).await?;
                    stream.write_all(b"\n").await?;
                    stream.flush().await?;
                }
                Result::Ok(())
            });
        }
    });
    url
}

/// Returns the name by which the server knows the client.
async fn ask(stream: &mut Stream) -> Result<String> {
    stream.write_all(b"?").await?;
    stream.flush().await?;
    let mut name = Vec::new();
    loop {
        match stream.read_u8().await? {
            b'\n' => return Ok(String::from_utf8(name).unwrap()),
            byte => name.push(byte),
        }
    }
}

async fn connect(url: &Url, settings: &Settings) -> Result<String> {
    // With TLS 1.3, a client learns from the first response whether the server accepts its certificate.
    ask(&mut Connector::new(settings).unwrap().connect(url).await?).await
}

#[tokio::test]
async fn clients_accept_only_the_expected_server() {
    let files = Files::new();
    let url = serve(&files.server()).await;
    assert_eq!(connect(&url, &files.client()).await.unwrap(), "-");
    let untrusted = Files::new();
    assert!(connect(&url, &untrusted.client()).await.is_err(), "another authority");
    let named =
        |name: &str| Settings { expected: Expected::Name(name.to_owned()), ..files.client() };
    assert!(connect(&url, &named("127.0.0.1")).await.is_ok());
    assert!(connect(&url, &named("other")).await.is_err(), "another host");
    let anything = Settings { expected: Expected::Anything, ..Settings::default() };
    assert!(connect(&url, &anything).await.is_ok());
    let plain = url.to_string().replace("https", "http").parse().unwrap();
    assert!(connect(&plain, &Settings::default()).await.is_err(), "no TLS");
}

#[tokio::test]
async fn servers_accept_only_allowed_clients() {
    let files = Files::new();
    let mut server = Settings { trusted_ca_file: Some(files.path("ca.crt")), ..files.server() };
    let url = serve(&server).await;
    let with = |identity| Settings { identity: Some(identity), ..files.client() };
    let alice = with(files.issue("alice", &["10.1.1.1"], Purpose::Client));
    assert_eq!(connect(&url, &alice).await.unwrap(), "alice");
    assert!(connect(&url, &files.client()).await.is_err(), "no certificate");
    let untrusted = Files::new();
    let other_alice = with(untrusted.issue("alice", &["10.1.1.1"], Purpose::Client));
    assert!(connect(&url, &other_alice).await.is_err(), "another authority");

    let bob = with(files.issue("bob", &["10.1.1.2"], Purpose::Client));
    let revoked = std::fs::read_to_string(files.path("bob.crt")).unwrap();
    std::fs::write(files.path("crl"), files.authority.revoke(&[revoked]).unwrap()).unwrap();
    server.crl_file = Some(files.path("crl"));
    let url = serve(&server).await;
    assert!(connect(&url, &alice).await.is_ok());
    assert!(connect(&url, &bob).await.is_err(), "revoked");
    server.crl_file = None;

    server.allowed = Allowed { common_names: vec!["alice".into()], ..Allowed::default() };
    let url = serve(&server).await;
    assert!(connect(&url, &alice).await.is_ok());
    assert!(connect(&url, &bob).await.is_err(), "another name");
    server.allowed = Allowed { host_names: vec!["10.1.1.2".into()], ..Allowed::default() };
    let url = serve(&server).await;
    assert!(connect(&url, &alice).await.is_err(), "another host");
    assert!(connect(&url, &bob).await.is_ok());
}

/// An element of DER.
fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = u8::try_from(content.len()).unwrap();
    let head: &[u8] = if length < 128 { &[tag, length] } else { &[tag, 0x81, length] };
    [head, &content].concat()
}

/// A list that revokes one serial number. Nobody checks its signature.
fn revocation_list(version: &[u8], serial: u8, extensions: &[u8]) -> Vec<u8> {
    let algorithm = der(0x30, &[b"\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02"]);
    let time = der(0x17, &[b"250101000000Z"]);
    let entries = der(0x30, &[&der(0x30, &[&[2, 1, serial], &time])]);
    let signed = der(0x30, &[version, &algorithm, &der(0x30, &[]), &time, &entries, extensions]);
    der(0x30, &[&signed, &algorithm, &[3, 1, 0]])
}

/// A server that reads the file `crl`, and a client with the serial number 7.
fn server_with_list(files: &Files) -> (Settings, Settings) {
    let (authority, issuer) = custom("clients", None, |_| {});
    let (client, _) = custom("client", Some(&issuer), |params| {
        params.is_ca = IsCa::NoCa;
        params.serial_number = Some(7.into());
    });
    std::fs::write(files.path("crl"), revocation_list(&[], 8, &[])).unwrap();
    let server = Settings {
        trusted_ca_file: Some(files.write("clients", &authority).cert_file),
        crl_file: Some(files.path("crl")),
        ..files.server()
    };
    (server, Settings { identity: Some(files.write("client", &client)), ..files.client() })
}

/// Replaces a file, as an operator should.
fn replace(files: &Files, name: &str, bytes: impl AsRef<[u8]>) {
    std::fs::write(files.path("new"), bytes).unwrap();
    std::fs::rename(files.path("new"), files.path(name)).unwrap();
}

#[tokio::test]
async fn each_form_of_a_revocation_list_counts() {
    let files = Files::new();
    let (server, client) = server_with_list(&files);
    let url = serve(&server).await;
    let indicator = der(0x30, &[b"\x06\x03\x55\x1d\x1b\x01\x01\xff\x04\x03\x02\x01\x01"]);
    let delta = der(0xa0, &[&der(0x30, &[&indicator])]);
    let first_version = revocation_list(&[], 7, &[]);
    let other = revocation_list(&[], 8, &[]);
    let armored = pem::encode(&pem::Pem::new("X509 CRL", first_version.clone()));
    for (form, list) in [
        ("version 1", first_version.clone()),
        ("no extensions", revocation_list(&[2, 1, 1], 7, &[])),
        ("delta", revocation_list(&[2, 1, 1], 7, &delta)),
        ("the second of two", [&other[..], &first_version, b"\n"].concat()),
        ("after text", format!("\u{feff}Certificate Revocation List\r\n{armored}").into_bytes()),
    ] {
        replace(&files, "crl", &other);
        assert!(connect(&url, &client).await.is_ok(), "{form}");
        replace(&files, "crl", list);
        assert!(connect(&url, &client).await.is_err(), "{form}");
    }
}

#[tokio::test]
async fn a_revocation_counts_while_other_files_are_invalid() {
    let files = Files::new();
    let (server, client) = server_with_list(&files);
    let url = serve(&server).await;
    replace(&files, "server.key", "half of a k");
    assert!(connect(&url, &client).await.is_ok());
    replace(&files, "crl", revocation_list(&[], 7, &[]));
    assert!(connect(&url, &client).await.is_err());
    replace(&files, "crl", "");
    assert!(connect(&url, &client).await.is_err(), "the previous list stays in use");
}

#[test]
fn a_file_without_a_list_never_means_that_nothing_is_revoked() {
    let files = Files::new();
    let (server, _) = server_with_list(&files);
    let acceptor = Acceptor::new(&server).unwrap();
    let valid = revocation_list(&[], 7, &[]);
    let certificate = std::fs::read(files.path("ca.crt")).unwrap();
    let in_der = pem::parse(&certificate).unwrap().into_contents();
    for wrong in [&b""[..], b"\n", &valid[..valid.len() - 1], &certificate, &in_der] {
        replace(&files, "crl", wrong);
        assert!(Acceptor::new(&server).is_err());
        assert_eq!(acceptor.failures()[0].file, files.path("crl"));
        replace(&files, "crl", &valid);
        assert_eq!(acceptor.failures(), []);
    }
}

#[tokio::test]
async fn an_authority_that_is_commented_out_is_not_trusted() {
    let files = Files::new();
    let (server, client) = server_with_list(&files);
    let url = serve(&server).await;
    let read = |name| std::fs::read_to_string(files.path(name)).unwrap();
    assert!(connect(&url, &client).await.is_ok());
    replace(&files, "clients.crt", format!("{}# {}", read("ca.crt"), read("clients.crt")));
    assert!(connect(&url, &client).await.is_err());
}

/// A certificate with this name and a new key. Without an issuer, it signs itself.
fn custom(
    name: &str,
    issuer: Option<&Issuer<'_, KeyPair>>,
    change: impl FnOnce(&mut CertificateParams),
) -> (Issued, Issuer<'static, KeyPair>) {
    let (mut params, key) =
        (CertificateParams::new(["127.0.0.1".to_owned()]).unwrap(), KeyPair::generate().unwrap());
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    let signed =
        issuer.map_or_else(|| params.self_signed(&key), |issuer| params.signed_by(&key, issuer));
    (
        Issued { certificate: signed.unwrap().pem(), key: key.serialize_pem() },
        Issuer::new(params, key),
    )
}

#[tokio::test]
async fn the_restrictions_of_a_trusted_certificate_apply_in_both_directions() {
    let files = Files::new();
    let changes: [(fn(&mut CertificateParams), _); 3] = [
        (|_| {}, None),
        (|params| params.is_ca = IsCa::ExplicitNoCa, Some("lacks CA:TRUE")),
        (|params| params.not_after = rcgen::date_time_ymd(2020, 1, 1), Some("has expired")),
    ];
    for (change, reason) in changes {
        let (trusted, issuer) = custom("trusted", None, change);
        let trusted_ca_file = Some(files.write("trusted", &trusted).cert_file);
        let (root, _) = custom("root", Some(&issuer), |params| params.is_ca = IsCa::NoCa);
        let identity = Some(files.write("root", &root));

        let url =
            serve(&Settings { trusted_ca_file: trusted_ca_file.clone(), ..files.server() }).await;
        let as_client =
            connect(&url, &Settings { identity: identity.clone(), ..files.client() }).await;
        assert_eq!(as_client.ok().as_deref(), reason.is_none().then_some("root"));

        let url = serve(&Settings { identity, ..Settings::default() }).await;
        match connect(&url, &Settings { trusted_ca_file, ..Settings::default() }).await {
            Ok(_) => assert_eq!(reason, None),
            Err(error) => assert!(error.to_string().contains(reason.unwrap()), "{error}"),
        }
    }
}

/// Each of these certificates could have issued each other one, so there are 20! paths.
#[tokio::test]
async fn the_search_for_a_path_is_limited() {
    let files = Files::new();
    let (mut chain, _) = custom("loop", None, |_| {});
    (0..20).for_each(|_| chain.certificate += &custom("loop", None, |_| {}).0.certificate);
    let url =
        serve(&Settings { identity: Some(files.write("loop", &chain)), ..Settings::default() })
            .await;
    let error = connect(&url, &files.client()).await.unwrap_err();
    assert!(error.to_string().contains("possible issuers"), "{error}");
}

/// A resumed session would not check the client's certificate, which may have expired.
#[tokio::test]
async fn sessions_of_clients_with_certificates_are_not_resumed() {
    let files = Files::new();
    let client =
        Settings { identity: Some(files.issue("alice", &[], Purpose::Client)), ..files.client() };
    for (trusted_ca_file, expected) in
        [(None, HandshakeKind::Resumed), (Some(files.path("ca.crt")), HandshakeKind::Full)]
    {
        let url = serve(&Settings { trusted_ca_file, ..files.server() }).await;
        let connector = Connector::new(&client).unwrap();
        let mut last = None;
        for _ in 0..2 {
            let mut stream = connector.connect(&url).await.unwrap();
            ask(&mut stream).await.unwrap();
            let Either::Right(tls) = &stream else { panic!("no TLS") };
            last = tls.get_ref().1.handshake_kind();
        }
        assert_eq!(last, Some(expected));
    }
}

#[tokio::test]
async fn changed_files_are_used_for_new_connections() {
    let files = Files::new();
    let url = serve(&files.server()).await;
    let client = Connector::new(&files.client()).unwrap();
    let mut old = client.connect(&url).await.unwrap();
    let key = files.path("server.key");
    let mut time = std::fs::metadata(&key).unwrap().modified().unwrap();
    let mut change = |name: &str, bytes: &[u8]| {
        std::fs::write(files.path(name), bytes).unwrap();
        time += Duration::from_secs(1);
        std::fs::File::open(files.path(name)).unwrap().set_modified(time).unwrap();
    };

    change("server.key", b"half of a k");
    assert!(client.connect(&url).await.is_ok(), "the previous files stay in use");
    // Neither its time nor its size changes when the file becomes readable.
    std::fs::rename(&key, files.path("hidden")).unwrap();
    assert!(client.connect(&url).await.is_ok());

    let hosts = ["127.0.0.1".to_owned(), "new".to_owned()];
    let new = files.authority.issue("new", &hosts, Purpose::Member, DAY).unwrap();
    change("server.crt", new.certificate.as_bytes());
    change("server.key", new.key.as_bytes());
    let certificate = certificate_of(&client.connect(&url).await.unwrap()).unwrap();
    assert_eq!(certificate.common_name(), "new");
    assert!(certificate.is_valid_for("new") && !certificate.is_valid_for("old"));
    assert_eq!(ask(&mut old).await.unwrap(), "-", "existing connections continue");
}

#[tokio::test]
async fn a_client_without_tls_is_refused() {
    let files = Files::new();
    let url = serve(&files.server()).await;
    let plain: Url = url.to_string().replace("https", "http").parse().unwrap();
    let mut stream = Either::Left(net::dial(&plain).await.unwrap());
    let error = ask(&mut stream).await.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset),
        "{error}"
    );
}
