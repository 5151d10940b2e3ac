//! A bucket in memory, with the latency and the errors of a cloud provider. It counts its requests.
//!
//! It answers those calls of the S3 API that backups need, and checks no signature. [`crate::seaweed`] is a real server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use http::header::{CONTENT_RANGE, ETAG, LAST_MODIFIED, RANGE};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use random::SplitMix64;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

const BUCKET: &str = "backups";

/// The objects of a bucket, and how it behaves.
#[derive(Default)]
pub struct Bucket {
    /// The content of each object, by its key.
    pub objects: BTreeMap<String, Bytes>,
    /// The time before each answer.
    pub latency: Duration,
    /// One in this many requests gets the error `SlowDown`. 0 means none.
    pub slow_down_one_in: u64,
    /// The objects whose keys contain this text are in an archive tier: they are listed, but reads get the status 403.
    pub archived: Option<&'static str>,
    /// The numbers of requests so far, by their kind: `PUT`, `GET`, `LIST` or `DELETE`.
    pub requests: BTreeMap<&'static str, u64>,
}

/// The server. Dropping it closes its port.
pub struct Provider {
    bucket: Arc<Mutex<Bucket>>,
    address: SocketAddr,
    credentials: NamedTempFile,
    _runtime: Runtime,
}

fn lock(bucket: &Mutex<Bucket>) -> MutexGuard<'_, Bucket> {
    bucket.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Provider {
    /// Listens on loopback, with an empty bucket that never fails.
    pub fn start() -> Result<Self> {
        let credentials = NamedTempFile::new()?;
        std::fs::write(&credentials, "AWS_ACCESS_KEY_ID=key\nAWS_SECRET_ACCESS_KEY=secret\n")?;
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let address = listener.local_addr()?;
        let bucket = Arc::<Mutex<Bucket>>::default();
        runtime.spawn(accept(listener, Arc::clone(&bucket)));
        Ok(Self { bucket, address, credentials, _runtime: runtime })
    }

    /// The URL of the bucket, followed by the option with its credentials.
    #[must_use]
    pub fn arguments(&self) -> String {
        let credentials = self.credentials.path().display();
        format!("s3://{BUCKET}?endpoint=http://{} --credentials={credentials}", self.address)
    }

    /// All requests wait while the caller has the bucket.
    pub fn bucket(&self) -> MutexGuard<'_, Bucket> {
        lock(&self.bucket)
    }
}

async fn accept(listener: TcpListener, bucket: Arc<Mutex<Bucket>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let bucket = Arc::clone(&bucket);
        let service =
            hyper::service::service_fn(move |request| serve(Arc::clone(&bucket), request));
        let builder = hyper::server::conn::http1::Builder::new();
        tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
    }
}

async fn serve(bucket: Arc<Mutex<Bucket>>, request: Request<Incoming>) -> Result<Answer> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let latency = lock(&bucket).latency;
    tokio::time::sleep(latency).await;
    lock(&bucket).answer(&head, body)
}

type Answer = Response<Full<Bytes>>;

fn error(status: StatusCode, code: &str) -> Result<Answer> {
    let body = format!("<Error><Code>{code}</Code></Error>");
    Ok(Response::builder().status(status).body(body.into())?)
}

impl Bucket {
    fn answer(&mut self, head: &Parts, body: Bytes) -> Result<Answer> {
        let key = head.uri.path().splitn(3, '/').nth(2).unwrap_or_default();
        let kind = match head.method {
            Method::GET if key.is_empty() => "LIST",
            Method::GET => "GET",
            Method::PUT => "PUT",
            _ => "DELETE",
        };
        *self.requests.entry(kind).or_default() += 1;
        let draw = SplitMix64::new(self.requests.values().sum()).next_u64();
        if draw.checked_rem(self.slow_down_one_in) == Some(0) {
            return error(StatusCode::SERVICE_UNAVAILABLE, "SlowDown");
        }
        match kind {
            "LIST" => Ok(Response::new(self.list(head.uri.query().unwrap_or_default())?.into())),
            "GET" => self.get(key, head.headers.contains_key(RANGE)),
            "PUT" if self.objects.contains_key(key) => {
                error(StatusCode::PRECONDITION_FAILED, "PreconditionFailed")
            }
            "PUT" => {
                self.objects.insert(key.to_owned(), Bytes::copy_from_slice(&body));
                Ok(Response::builder().header(ETAG, "1").body(Full::default())?)
            }
            _ => Ok(Response::new(self.delete(str::from_utf8(&body)?).into())),
        }
    }

    /// The only range that a backup asks for is the first byte.
    fn get(&self, key: &str, is_range: bool) -> Result<Answer> {
        let Some(content) = self.objects.get(key) else {
            return error(StatusCode::NOT_FOUND, "NoSuchKey");
        };
        if self.archived.is_some_and(|text| key.contains(text)) {
            return error(StatusCode::FORBIDDEN, "InvalidObjectState");
        }
        let response = Response::builder()
            .header(ETAG, "1")
            .header(LAST_MODIFIED, "Thu, 01 Jan 2026 00:00:00 GMT");
        if !is_range {
            return Ok(response.body(content.clone().into())?);
        }
        if content.is_empty() {
            return error(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange");
        }
        let response = response
            .status(StatusCode::PARTIAL_CONTENT)
            .header(CONTENT_RANGE, format!("bytes 0-0/{}", content.len()));
        Ok(response.body(content.slice(..1).into())?)
    }

    /// Keys need no escaping, because backups use few characters.
    fn list(&self, query: &str) -> Result<String> {
        let query: BTreeMap<_, _> = form_urlencoded::parse(query.as_bytes()).collect();
        let option = |name| query.get(name).map_or("", |value| value.as_ref());
        let prefix = option("prefix");
        let mut after =
            option("start-after").max(option("continuation-token")).max(prefix).to_owned();
        let mut items = Vec::new();
        let count_max: usize = option("max-keys").parse()?;
        while let Some((key, content)) = self.objects.range(after.clone() + "\0"..).next()
            && let Some(rest) = key.strip_prefix(prefix)
        {
            if items.len() == count_max {
                items.push(format!("<NextContinuationToken>{after}</NextContinuationToken>"));
                break;
            }
            if let ("/", Some((directory, _))) = (option("delimiter"), rest.split_once('/')) {
                let directory = format!("{prefix}{directory}/");
                items
                    .push(format!("<CommonPrefixes><Prefix>{directory}</Prefix></CommonPrefixes>"));
                after = directory + "~";
            } else {
                let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
                let size = content.len();
                items.push(format!(
                    "<Contents><Key>{key}</Key>{time}<Size>{size}</Size></Contents>"
                ));
                after.clone_from(key);
            }
        }
        // The client needs the items of one kind together.
        items.sort();
        Ok(format!("<ListBucketResult>{}</ListBucketResult>", items.concat()))
    }

    fn delete(&mut self, request: &str) -> String {
        let mut items = Vec::new();
        for (key, _) in request.split("<Key>").filter_map(|rest| rest.split_once("</Key>")) {
            self.objects.remove(key);
            items.push(format!("<Deleted><Key>{key}</Key></Deleted>"));
        }
        format!("<DeleteResult>{}</DeleteResult>", items.concat())
    }
}
