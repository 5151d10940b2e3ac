//! Validates URLs and names. An error never repeats a part of a URL, because the user may have put a secret there.

use std::collections::BTreeMap;
use std::path::PathBuf;

use backup::store::{Location, NAMES_MAX, OBJECT_BYTES_MAX, StoreRequest};
use reqwest::Url;

use crate::error::{LocationError, RequestError, SettingError};

pub(crate) const TEXT_BYTES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 512;

/// What a URL names.
#[derive(Clone, Debug)]
pub(crate) enum Address {
    Directory(PathBuf),
    Bucket(BucketAddress),
}

#[derive(Clone, Debug)]
pub(crate) struct BucketAddress {
    pub(crate) provider: Provider,
    pub(crate) bucket: String,
    /// Empty, or with a final `/`.
    pub(crate) prefix: String,
    pub(crate) ca_file: Option<String>,
    /// The other options.
    pub(crate) settings: Vec<Setting>,
}

/// A lowercase name that `object_store` knows, and its value.
pub(crate) type Setting = (String, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Provider {
    S3,
    Google,
    Azure,
}

impl Provider {
    /// The options of a URL, each with its name in `object_store`.
    fn options(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::S3 => &[
                ("endpoint", "aws_endpoint_url_s3"),
                ("region", "aws_region"),
                ("virtual_hosted", "aws_virtual_hosted_style_request"),
                ("checksum", "aws_checksum_algorithm"),
                ("sse", "aws_server_side_encryption"),
                ("sse_kms_key_id", "aws_sse_kms_key_id"),
            ],
            Self::Google => &[("endpoint", "google_base_url")],
            Self::Azure => {
                &[("endpoint", "azure_storage_endpoint"), ("account", "azure_storage_account_name")]
            }
        }
    }

    /// Whether a variable in a credentials file has an effect. The URL names the bucket, and `http` has its own settings for connections.
    pub(crate) fn uses(self, name: &str) -> bool {
        use object_store::aws::AmazonS3ConfigKey as S3;
        use object_store::azure::AzureConfigKey as Azure;
        use object_store::gcp::GoogleConfigKey as Google;
        // The scheme of the endpoint allows HTTP, too.
        let is_redundant = name.split_once('_').is_some_and(|(_, rest)| rest == "allow_http");
        is_redundant
            || match self {
                Self::S3 => !matches!(name.parse(), Err(_) | Ok(S3::Client(_) | S3::Bucket)),
                Self::Google => {
                    !matches!(name.parse(), Err(_) | Ok(Google::Client(_) | Google::Bucket))
                }
                Self::Azure => {
                    !matches!(name.parse(), Err(_) | Ok(Azure::Client(_) | Azure::ContainerName))
                }
            }
    }

    /// How the names of the provider's environment variables begin.
    pub(crate) fn variable_prefix(self) -> &'static str {
        match self {
            Self::S3 => "AWS_",
            Self::Google => "GOOGLE_",
            Self::Azure => "AZURE_",
        }
    }
}

impl Address {
    pub(crate) fn of(location: &Location) -> Result<Self, LocationError> {
        for text in [&location.url, &location.key_file, &location.credentials_file] {
            if text.len() > TEXT_BYTES_MAX || text.contains(char::is_control) {
                return Err(LocationError::NotOneLine);
            }
        }
        let url = Url::parse(&location.url).map_err(|_| LocationError::UnknownForm)?;
        if has_credentials(&url) {
            return Err(LocationError::CredentialsInUrl);
        }
        let leaves_directory = location.url.split(['/', '?']).any(|part| part == "..");
        if url.fragment().is_some() || url.port().is_some() || leaves_directory {
            return Err(LocationError::UnknownForm);
        }
        let provider = match url.scheme() {
            "s3" => Provider::S3,
            "gs" => Provider::Google,
            "az" => Provider::Azure,
            "file"
                if location
                    .url
                    .split_once(':')
                    .is_some_and(|(_, rest)| rest.starts_with("///")) =>
            {
                if url.query().is_some() || !location.credentials_file.is_empty() {
                    return Err(LocationError::DirectoryWithOptions);
                }
                return Ok(Self::Directory(
                    url.to_file_path().map_err(|()| LocationError::UnknownForm)?,
                ));
            }
            _ => return Err(LocationError::UnknownForm),
        };
        BucketAddress::of(provider, &url).map(Self::Bucket)
    }
}

impl BucketAddress {
    fn of(provider: Provider, url: &Url) -> Result<Self, LocationError> {
        let bucket = url.host_str().ok_or(LocationError::UnknownForm)?.to_owned();
        let parts: Vec<&str> = url.path().split_terminator('/').skip(1).collect();
        if !is_word(&bucket) || !parts.iter().all(|part| is_word(part)) {
            return Err(LocationError::InvalidBucket);
        }
        let prefix = parts.iter().flat_map(|part| [part, "/"]).collect();
        let mut address = Self { provider, bucket, prefix, ca_file: None, settings: Vec::new() };
        for (option, value) in url.query_pairs() {
            if option == "ca_file" {
                address.ca_file = Some(value.into_owned());
            } else if let Some(&(option, name)) =
                provider.options().iter().find(|(known, _)| *known == option)
            {
                check_setting(name, &value)
                    .map_err(|rule| LocationError::InvalidOption { option, rule })?;
                address.settings.push((name.to_owned(), value.into_owned()));
            } else {
                let known = provider.options().iter().map(|(known, _)| *known).collect();
                return Err(LocationError::UnknownOption { known });
            }
        }
        Ok(address)
    }
}

/// Refuses a URL that gives an option two values, of which only the last would count.
pub(crate) fn check_repeats(url: &str) -> Result<(), LocationError> {
    let url = Url::parse(url).map_err(|_| LocationError::UnknownForm)?;
    let last: BTreeMap<_, _> = url.query_pairs().collect();
    if url.query_pairs().all(|(option, value)| last[&option] == value) {
        Ok(())
    } else {
        Err(LocationError::RepeatedOption)
    }
}

/// Checks the value of a setting, and returns the violated rule as the error. `object_store` panics on a value that is not valid in a URL
/// or a header.
pub(crate) fn check_setting(name: &str, value: &str) -> Result<(), SettingError> {
    if value.is_empty() || !value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
        return Err(SettingError::Unprintable);
    }
    if is_endpoint_setting(name) && !is_endpoint(value) {
        return Err(SettingError::InvalidEndpoint);
    }
    let is_in_host = name.ends_with("_region") || name.ends_with("_account_name");
    if is_in_host && !(is_word(value) && is_endpoint(&format!("https://{value}.example"))) {
        return Err(SettingError::InvalidHostLabel);
    }
    Ok(())
}

/// Whether a setting replaces the URL of one of the provider's services.
pub(crate) fn is_endpoint_setting(name: &str) -> bool {
    name.contains("_endpoint_url")
        || [
            "aws_endpoint",
            "aws_metadata_endpoint",
            "azure_endpoint",
            "azure_storage_endpoint",
            "google_base_url",
        ]
        .contains(&name)
}

fn is_endpoint(text: &str) -> bool {
    let Some(("http" | "https", rest)) = text.split_once("://") else { return false };
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/[]".contains(&byte);
    rest.bytes().all(is_allowed) && !rest.starts_with('/') && Url::parse(text).is_ok()
}

fn has_credentials(url: &Url) -> bool {
    !url.username().is_empty() || url.password().is_some()
}

fn is_word(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    text.bytes().all(is_allowed) && !text.trim_matches('.').is_empty() && !text.contains("xn--")
}

/// Whether an object or a directory of a backup can have this name.
pub(crate) fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    name.len() <= NAME_BYTES_MAX
        && name.split('/').all(|part| !part.is_empty() && part.bytes().all(is_allowed))
}

/// Returns the common prefix of all names in a directory.
pub(crate) fn prefix_of(directory: &str) -> String {
    if directory.is_empty() { String::new() } else { format!("{directory}/") }
}

pub(crate) fn check_request(request: &StoreRequest) -> Result<(), RequestError> {
    let is_directory = |name: &str| name.is_empty() || is_name(name);
    let is_valid = match request {
        StoreRequest::Create(_, content) if content.len() > OBJECT_BYTES_MAX => {
            return Err(RequestError::ObjectTooLarge);
        }
        StoreRequest::Delete(names) if names.len() > NAMES_MAX => {
            return Err(RequestError::TooManyNames);
        }
        StoreRequest::Create(name, _) | StoreRequest::Get(name) | StoreRequest::Peek(name) => {
            is_name(name)
        }
        StoreRequest::List { directory, after, .. } => {
            is_directory(directory) && after.as_deref().is_none_or(is_name)
        }
        StoreRequest::Directories(directory) => is_directory(directory),
        StoreRequest::Delete(names) => names.iter().all(|name| is_name(name)),
    };
    if is_valid { Ok(()) } else { Err(RequestError::InvalidName) }
}
