//! Objects in a bucket of S3, Google or Azure. The crate `object_store` finds credentials, and encodes and signs the requests.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use backup::store::{Location, NAMES_MAX, StoreError, StoreReply, StoreRequest, StoreResult};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore};
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectStore, PutMode, RetryConfig};
use random::Backoff;

use crate::address::{BucketAddress, Provider, Setting, is_endpoint_setting, is_name, prefix_of};
use crate::error::LocationError;
use crate::http::{
    BODY_BYTES_MAX, Cause, Failure, REPLY_BYTES_MAX, Transport, causes, code_between,
};
use crate::{envelope, secrets};

/// The memory limit for the names in one directory. It suffices for several times the maximum number of keyspaces.
const DIRECTORIES_BYTES_MAX: usize = 32 << 20;
/// The number of directories that one request checks for objects at a time.
const CHECKS_MAX: usize = 8;
/// How often a page is requested from a busy store, and the pauses between.
const PAGE_ATTEMPTS: u32 = 5;
const PAGE_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(1));

/// What a client needs from files and from the environment. It contains secrets.
#[derive(PartialEq, Eq)]
pub(crate) struct Access {
    /// Later ones override earlier ones.
    settings: Vec<Setting>,
    ca_pem: Option<Vec<u8>>,
    /// The contents of the key files that the settings name. The client reads them only once, so a new key needs a new client.
    named_files: Vec<Vec<u8>>,
}

impl Access {
    /// Reads the credentials and the CA file. This call blocks.
    pub(crate) fn read(
        address: &BucketAddress,
        location: &Location,
    ) -> Result<Self, LocationError> {
        let mut settings = secrets::read_credentials(address.provider, &location.credentials_file)?;
        settings.extend_from_slice(&address.settings);
        let ca_pem = address.ca_file.as_ref().map(|path| secrets::read_text("ca_file", path));
        let named_files = secrets::read_named_files(&settings)?;
        Ok(Self { settings, ca_pem: ca_pem.transpose()?.map(String::into_bytes), named_files })
    }

    /// Refuses a key of KMS that would encrypt nothing.
    pub(crate) fn check_kms_key(&self) -> Result<(), LocationError> {
        let value =
            |wanted| self.settings.iter().rfind(|(name, _)| name == wanted).map(|one| &one.1);
        let uses_kms =
            value("aws_server_side_encryption").is_some_and(|sse| sse.starts_with("aws:kms"));
        if value("aws_sse_kms_key_id").is_some() && !uses_kms {
            return Err(LocationError::UnusedKmsKey);
        }
        Ok(())
    }
}

trait Client: ObjectStore + PaginatedListStore {}

impl<T: ObjectStore + PaginatedListStore> Client for T {}

fn client(address: &BucketAddress, access: &Access) -> Result<Box<dyn Client>, LocationError> {
    // The builders have the same methods, but no common trait.
    macro_rules! build {
        ($builder:ty, $with_bucket:ident, $needs:literal) => {{
            let mut builder = <$builder>::new()
                .with_http_connector(Transport::new(access.ca_pem.as_deref())?)
                .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
            // Only the environment can have other names, because other programs share it.
            for (name, value) in &access.settings {
                if let Ok(key) = name.parse() {
                    builder = builder.with_config(key, value);
                }
            }
            // The text of the error may contain a secret.
            let built = builder.$with_bucket(&address.bucket).build();
            Ok(Box::new(built.map_err(|_| LocationError::NoClient { needs: $needs })?))
        }};
    }
    match address.provider {
        Provider::S3 => build!(
            object_store::aws::AmazonS3Builder,
            with_bucket_name,
            "give both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        ),
        Provider::Google => build!(
            object_store::gcp::GoogleCloudStorageBuilder,
            with_bucket_name,
            "give the JSON key of a service account"
        ),
        Provider::Azure => build!(
            object_store::azure::MicrosoftAzureBuilder,
            with_container_name,
            "give the account and its credentials"
        ),
    }
}

/// The client for one prefix of a bucket.
pub(crate) struct Bucket {
    client: Box<dyn Client>,
    access: Access,
    prefix: String,
    /// True for stores that may have real directories, such as SeaweedFS.
    lists_empty_directories: bool,
    is_known_to_exist: AtomicBool,
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bucket").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

impl Bucket {
    /// Blocks, but sends no request.
    pub(crate) fn new(address: &BucketAddress, access: Access) -> Result<Self, LocationError> {
        let has_endpoint = access.settings.iter().any(|(name, _)| is_endpoint_setting(name));
        Ok(Self {
            client: client(address, &access)?,
            access,
            prefix: address.prefix.clone(),
            lists_empty_directories: has_endpoint || address.provider != Provider::S3,
            is_known_to_exist: AtomicBool::new(false),
        })
    }

    pub(crate) fn uses(&self, access: &Access) -> bool {
        self.access == *access
    }

    pub(crate) async fn execute(
        &self,
        request: StoreRequest,
        object_bytes_max: usize,
    ) -> StoreResult {
        match request {
            StoreRequest::Create(name, object) => self.create(&name, object).await,
            StoreRequest::Get(name) => {
                self.get(&name, object_bytes_max).await.map(StoreReply::Object)
            }
            StoreRequest::Peek(name) => self.peek(&name).await,
            StoreRequest::List { directory, after, skips_empty } => self
                .list(&directory, after.as_deref(), NAMES_MAX, skips_empty)
                .await
                .map(StoreReply::Names),
            StoreRequest::Directories(directory) => {
                self.directories(&directory).await.map(StoreReply::Names)
            }
            StoreRequest::Delete(names) => self.delete(&names).await,
        }
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Returns the object name for a listed path, or `None` if the path is not a valid name in `directory`.
    fn name_in<'a>(&self, directory: &str, path: &'a Path) -> Option<&'a str> {
        let name = path.as_ref().strip_prefix(&self.prefix)?;
        (is_name(name) && name.starts_with(&prefix_of(directory))).then_some(name)
    }

    async fn create(&self, name: &str, object: Bytes) -> StoreResult {
        // Check with a listing that the bucket exists. If its name is mistyped, SeaweedFS would create it on a put.
        if !self.is_known_to_exist.load(Ordering::Relaxed) {
            self.page("", &PaginatedListOptions { max_keys: Some(1), ..Default::default() })
                .await?;
        }
        let path = self.key(name).into();
        match self.client.put_opts(&path, object.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(StoreReply::Done),
            Err(error) if is_existing(&error) => Err(StoreError::Exists),
            Err(error) => Err(failed(&error)),
        }
    }

    async fn get(&self, name: &str, bytes_max: usize) -> Result<Bytes, StoreError> {
        let path = self.key(name).into();
        match BODY_BYTES_MAX
            .scope(bytes_max, self.client.get_opts(&path, GetOptions::default()))
            .await
        {
            Ok(response) if response.meta.size > bytes_max as u64 => {
                Err(envelope::too_large(bytes_max))
            }
            Ok(response) => response.bytes().await.map_err(|error| failed(&error)),
            Err(error) if is_missing(&error) => Err(StoreError::NotFound),
            Err(error) if matches!(cause(&error), Some(Cause::TooLarge)) => {
                Err(envelope::too_large(bytes_max))
            }
            Err(error) => Err(failed(&error)),
        }
    }

    async fn peek(&self, name: &str) -> StoreResult {
        let options = GetOptions { range: Some((0..1).into()), ..GetOptions::default() };
        match self.client.get_opts(&self.key(name).into(), options).await {
            Ok(_) => Ok(StoreReply::Done),
            Err(error) if is_missing(&error) => Err(StoreError::NotFound),
            Err(error) => Err(failed(&error)),
        }
    }

    /// Retries while the store is busy. One listing can take thousands of pages, and its caller could only begin again with the first.
    async fn page(
        &self,
        directory: &str,
        options: &PaginatedListOptions,
    ) -> Result<PaginatedListResult, StoreError> {
        let prefix = self.key(&prefix_of(directory));
        let mut failures = 0;
        let mut page = loop {
            match self.client.list_paginated(Some(&prefix), options.clone()).await {
                Err(error) if is_busy(&error) && failures + 1 < PAGE_ATTEMPTS => failures += 1,
                page => break page.map_err(|error| failed(&error))?,
            }
            tokio::time::sleep(PAGE_BACKOFF.after_failures(failures)).await;
        };
        page.page_token = page.page_token.filter(|token| !token.is_empty());
        self.is_known_to_exist.store(true, Ordering::Relaxed);
        Ok(page)
    }

    async fn list(
        &self,
        directory: &str,
        after: Option<&str>,
        count_max: usize,
        skips_empty: bool,
    ) -> Result<Vec<String>, StoreError> {
        let mut options = PaginatedListOptions {
            offset: after.map(|name| self.key(name)),
            max_keys: Some(count_max),
            ..Default::default()
        };
        let mut names = Vec::new();
        loop {
            let page = self.page(directory, &options).await?;
            for object in &page.result.objects {
                let Some(name) = self.name_in(directory, &object.location) else { continue };
                // Some tools mark a directory with an empty object whose name ends with `/`. The listed path has lost that `/`, so a get
                // tells such a marker from a real empty object.
                let is_skipped = object.size == 0
                    && (skips_empty
                        || self.get(name, REPLY_BYTES_MAX).await == Err(StoreError::NotFound));
                if !is_skipped && after.is_none_or(|after| name > after) {
                    names.push(name.to_owned());
                }
            }
            if names.len() >= count_max || page.page_token.is_none() {
                names.sort_unstable();
                names.dedup();
                names.truncate(count_max);
                return Ok(names);
            }
            options = PaginatedListOptions {
                page_token: page.page_token,
                max_keys: Some(NAMES_MAX),
                ..options
            };
        }
    }

    async fn directories(&self, directory: &str) -> Result<Vec<String>, StoreError> {
        let mut options = PaginatedListOptions {
            delimiter: Some("/".into()),
            max_keys: Some(NAMES_MAX),
            ..Default::default()
        };
        let mut bytes = 0;
        let mut names = Vec::new();
        loop {
            let page = self.page(directory, &options).await?;
            for path in &page.result.common_prefixes {
                if let Some(name) = self.name_in(directory, path) {
                    bytes += size_of::<String>() + name.len();
                    names.push(name.to_owned());
                }
            }
            if bytes > DIRECTORIES_BYTES_MAX {
                return Err(StoreError::Failed("it has too many directories".to_owned()));
            }
            options.page_token = page.page_token;
            if options.page_token.is_none() {
                break;
            }
        }
        names.sort_unstable();
        names.dedup();
        if self.lists_empty_directories { self.without_empty(names).await } else { Ok(names) }
    }

    async fn without_empty(&self, directories: Vec<String>) -> Result<Vec<String>, StoreError> {
        let check = |name: String| async move { (self.list(&name, None, 1, false).await, name) };
        let mut checks = stream::iter(directories).map(check).buffered(CHECKS_MAX);
        let mut names = Vec::new();
        while let Some((objects, name)) = checks.next().await {
            if !objects?.is_empty() {
                names.push(name);
            }
        }
        Ok(names)
    }

    async fn delete(&self, names: &[String]) -> StoreResult {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.key(name).into())).collect();
        let mut results = self.client.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            match result {
                // Azure reports this for a part of a batch.
                Ok(_) | Err(Error::NotFound { .. }) => {}
                Err(error) if is_missing(&error) => {}
                Err(error) => return Err(failed(&error)),
            }
        }
        Ok(StoreReply::Done)
    }
}

fn cause(error: &Error) -> Option<&Cause> {
    causes(error).find_map(|cause| cause.downcast_ref::<Failure>()).map(|failure| &failure.cause)
}

/// Whether the error means that the object does not exist. The status 404 is not enough, because a missing bucket and a proxy without a
/// route also return it.
fn is_missing(error: &Error) -> bool {
    let Some(Cause::Refused { status, code }) = cause(error) else { return false };
    matches!((status.as_u16(), code.as_deref()), (404, Some("NoSuchKey" | "BlobNotFound")))
}

/// Whether the store asks for another attempt, as S3 does with `SlowDown` and `InternalError`.
fn is_busy(error: &Error) -> bool {
    matches!(cause(error), Some(Cause::Refused { status, .. }) if matches!(status.as_u16(), 429 | 500 | 502..=504))
}

/// Whether the error means that the object already exists. The status 409 is not enough, because S3 also returns it for a concurrent put,
/// which may still fail.
fn is_existing(error: &Error) -> bool {
    let Some(Cause::Refused { status, code }) = cause(error) else { return false };
    matches!((status.as_u16(), code.as_deref()), (304 | 412, _) | (409, Some("BlobAlreadyExists")))
}

/// Converts an error of `object_store` without copying its text, which may contain a URL with a token, or parts of a response.
fn failed(error: &Error) -> StoreError {
    let original = error.to_string();
    let known = causes(error).find(|cause| cause.is::<Failure>() || cause.is::<std::io::Error>());
    StoreError::Failed(if let Some(cause) = known {
        cause.to_string()
    } else if let Some(code) = code_between(&original, "(code: ", ")") {
        format!("the store refuses to delete an object ({code})")
    } else if original.contains("token file") {
        "cannot read the token file that the credentials name".to_owned()
    } else if matches!(error, Error::InvalidPath { .. }) {
        "a foreign object has a name with '//', '..' or a control character: remove it".to_owned()
    } else {
        "the response is not that of an object store: check the endpoint".to_owned()
    })
}
