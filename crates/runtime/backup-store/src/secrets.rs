//! Reads keys and credentials. Each request reads them again, so an operator can replace them. No error shows their content.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use backup::store::Location;

use crate::address::{Provider, Setting, check_setting};
use crate::envelope::Key;
use crate::error::{CredentialsError, LocationError};

/// The maximum size of a file. Even a bundle of all public certificate authorities is smaller.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a small regular file. `what` names its purpose.
fn read_file(what: &'static str, path: &str) -> Result<Vec<u8>, LocationError> {
    if !Path::new(path).is_absolute() {
        // The error omits the path, because the user may have passed the secret itself instead.
        return Err(LocationError::RelativePath { what });
    }
    let metadata =
        std::fs::metadata(path).map_err(|cause| LocationError::NoFile { what, cause })?;
    let read = || {
        // Opening a pipe would block.
        if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
            return Err(io::Error::other("it is not a regular file of at most 1 MiB"));
        }
        let mut bytes = Vec::new();
        File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    read().map_err(|cause| LocationError::Unreadable { what, path: path.to_owned(), cause })
}

/// Like [`read_file`], for a file that a person has written.
pub(crate) fn read_text(what: &'static str, path: &str) -> Result<String, LocationError> {
    text::file::read_from(&read_file(what, path)?[..]).map_err(|cause| LocationError::Unreadable {
        what,
        path: path.to_owned(),
        cause,
    })
}

pub(crate) fn read_key(location: &Location) -> Result<Option<Key>, LocationError> {
    let path = &location.key_file;
    if path.is_empty() && location.key_id == 0 {
        return Ok(None);
    }
    let Some(secret) = parse_key(&read_file("key file", path)?) else {
        return Err(LocationError::InvalidKey { path: path.clone() });
    };
    let key = Key::new(secret);
    if location.key_id != 0 && location.key_id != key.id().get() {
        return Err(LocationError::OtherKey { path: path.clone() });
    }
    Ok(Some(key))
}

fn parse_key(bytes: &[u8]) -> Option<[u8; 32]> {
    let digit = |byte: &u8| u8::try_from(char::from(*byte).to_digit(16)?).ok();
    // Random bytes are rarely text.
    let text = text::file::read_from(bytes).ok();
    match text.and_then(|text| {
        text.as_bytes().trim_ascii().iter().map(digit).collect::<Option<Vec<u8>>>()
    }) {
        Some(digits) if digits.len() == 64 => {
            Some(std::array::from_fn(|index| digits[2 * index] * 16 + digits[2 * index + 1]))
        }
        // Refuse any other number of hexadecimal digits. In particular, 32 digits are half of a key, not 32 random bytes.
        Some(_) => None,
        None => bytes.try_into().ok(),
    }
}

/// Returns the provider's variables from the file at `path`, or from the environment if `path` is empty.
pub(crate) fn read_credentials(
    provider: Provider,
    path: &str,
) -> Result<Vec<Setting>, LocationError> {
    if path.is_empty() {
        return from_environment(provider);
    }
    let text = read_text("credentials file", path)?;
    if provider == Provider::Google && text.trim_start().starts_with('{') {
        return Ok(vec![(GOOGLE_KEY.to_owned(), text)]);
    }
    parse_credentials(provider, &text)
        .map_err(|fault| LocationError::InvalidCredentials { path: path.to_owned(), fault })
}

/// Returns the contents of the files with Google's credentials that these settings name.
pub(crate) fn read_named_files(settings: &[Setting]) -> Result<Vec<Vec<u8>>, LocationError> {
    const NAMES: [&str; 3] =
        ["google_application_credentials", "google_service_account", "google_service_account_path"];
    let named = settings.iter().filter(|(name, _)| NAMES.contains(&name.as_str()));
    let read = |(_, path): &Setting| {
        const WHAT: &str = "key file of the service account";
        let path = std::path::absolute(path)
            .map_err(|cause| LocationError::NoFile { what: WHAT, cause })?;
        read_file(WHAT, &path.to_string_lossy())
    };
    named.map(read).collect()
}

/// The setting for the key of a Google service account. Its value is JSON, usually with several lines.
const GOOGLE_KEY: &str = "google_service_account_key";

fn from_environment(provider: Provider) -> Result<Vec<Setting>, LocationError> {
    let mut settings = Vec::new();
    for (variable, value) in std::env::vars_os() {
        let Some((variable, value)) = variable.to_str().zip(value.to_str().map(str::trim)) else {
            continue;
        };
        let is_azure_identity = provider == Provider::Azure && variable == "IDENTITY_ENDPOINT";
        if value.is_empty()
            || !(variable.starts_with(provider.variable_prefix()) || is_azure_identity)
        {
            continue;
        }
        let name = variable.to_ascii_lowercase();
        if name != GOOGLE_KEY {
            check_setting(&name, value).map_err(|rule| LocationError::InvalidVariable {
                variable: variable.to_owned(),
                rule,
            })?;
        }
        settings.push((name, value.to_owned()));
    }
    Ok(settings)
}

fn parse_credentials(provider: Provider, text: &str) -> Result<Vec<Setting>, CredentialsError> {
    let prefix = provider.variable_prefix();
    let mut settings = Vec::<Setting>::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') || line == "[default]" {
            continue;
        }
        let assignment = line.trim_start_matches("export ").split_once('=');
        let Some((name, value)) =
            assignment.filter(|(name, _)| name.to_ascii_uppercase().starts_with(prefix))
        else {
            return Err(CredentialsError::NoAssignment { line: number, prefix });
        };
        let name = name.trim().to_ascii_lowercase();
        let value = value.trim().trim_matches(['"', '\'']);
        check_setting(&name, value)
            .map_err(|rule| CredentialsError::InvalidValue { line: number, rule })?;
        if !provider.uses(&name) {
            return Err(CredentialsError::UnusedVariable { line: number });
        }
        if settings.iter().any(|earlier| earlier.0 == name && earlier.1 != value) {
            return Err(CredentialsError::RepeatedVariable { line: number });
        }
        settings.push((name, value.to_owned()));
    }
    if settings.is_empty() {
        return Err(CredentialsError::Empty { prefix });
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_64_digits_or_32_bytes() {
        assert_eq!(parse_key(format!("{}\n", "1F".repeat(32)).as_bytes()), Some([0x1f; 32]));
        assert_eq!(parse_key(&[0x1f; 32]), Some([0x1f; 32]));
        for wrong in [&b""[..], &[b'a'; 32], &[b'a'; 63], &[b'g'; 64], &[0x1f; 33]] {
            assert_eq!(parse_key(wrong), None);
        }
    }

    #[test]
    fn a_byte_order_mark_changes_neither_a_key_nor_credentials() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        let utf8 = |text: &str| format!("\u{feff}{text}\r\n").into_bytes();
        let utf16 = |text: &str| {
            format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect()
        };
        let encodings: [fn(&str) -> Vec<u8>; 2] = [utf8, utf16];
        for encode in encodings {
            assert_eq!(parse_key(&encode(&"1f".repeat(32))), Some([0x1f; 32]));
            std::fs::write(path, encode("AWS_TOKEN=a")).unwrap();
            assert_eq!(
                read_credentials(Provider::S3, path).unwrap(),
                [("aws_token".into(), "a".into())]
            );
            std::fs::write(path, encode("{}")).unwrap();
            assert_eq!(read_credentials(Provider::Google, path).unwrap()[0].1.trim(), "{}");
        }
    }

    #[test]
    fn a_variable_without_an_effect_is_refused() {
        for (provider, known, dropped) in [
            (Provider::S3, "AWS_ALLOW_HTTP", "AWS_ENDPOINT_URL_S4=http://hunter2"),
            (Provider::S3, "AWS_SESSION_TOKEN", "AWS_PROXY_URL=http://hunter2"),
            (Provider::S3, "AWS_ACCESS_KEY_ID", "AWS_BUCKET=hunter2"),
            (Provider::S3, "AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY_ID=hunter2"),
            (Provider::Google, "GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_CREDENTIALS=hunter2"),
            (Provider::Azure, "AZURE_STORAGE_SAS_TOKEN", "AZURE_STORAGE_KEY=hunter2"),
        ] {
            let error = parse_credentials(provider, &format!("{known}=a\n{dropped}"))
                .unwrap_err()
                .to_string();
            assert!(error.starts_with("line 2 ") && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn credentials_are_assignments() {
        let parse = |text| parse_credentials(Provider::S3, text);
        for text in ["# Backups\nexport AWS_TOKEN='a='\r\n", "[default]\naws_token = a="] {
            assert_eq!(parse(text).unwrap(), [("aws_token".to_owned(), "a=".to_owned())]);
        }
        for wrong in ["", "hunter2", "hunter2=", "AWS_TOKEN=hunter2\0", "AWS_TOKEN=a\n[hunter2]"] {
            assert!(!parse(wrong).unwrap_err().to_string().contains("hunter2"));
        }
    }
}
