//! Text files, as editors save them: UTF-8, or what their byte order mark says.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The size of the largest text file.
pub const BYTES_MAX: u64 = 16 << 20;

/// Reads a text file, without its byte order mark.
///
/// # Errors
/// If the file cannot be read, is larger than [`BYTES_MAX`], or is not text. The error contains neither the path nor the contents.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_from(File::open(path)?)
}

/// Like [`read`], for a file that is open, such as the standard input.
///
/// # Errors
/// Those of [`read`].
pub fn read_from(file: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if file.take(BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > BYTES_MAX {
        let cause = format!("the file is larger than {} MiB", BYTES_MAX >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, cause));
    }
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(&bytes);
    if has_errors {
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            "the file is not UTF-8: save it as UTF-8",
        ));
    }
    Ok(text.into_owned())
}

/// Reads a password or a token: a text file without the line breaks at its end.
///
/// # Errors
/// Those of [`read`], and if the file is empty.
pub fn secret(path: impl AsRef<Path>) -> io::Result<String> {
    match read(path)?.trim_end_matches(['\r', '\n']) {
        "" => Err(io::Error::new(ErrorKind::InvalidData, "the file is empty")),
        secret => Ok(secret.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret_of(bytes: &[u8]) -> io::Result<String> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(file.path(), bytes)?;
        secret(file.path())
    }

    #[test]
    fn each_way_to_save_a_password_gives_the_same() {
        let files: [&[u8]; 4] = [
            b"p\xc3\xa4",
            b"\xef\xbb\xbfp\xc3\xa4\r\n",
            b"\xff\xfep\0\xe4\0\n\0",
            b"\xfe\xff\0p\0\xe4",
        ];
        for bytes in files {
            assert_eq!(secret_of(bytes).unwrap(), "pä");
        }
    }

    #[test]
    fn other_files_are_refused_with_the_cause() {
        assert!(secret_of(b"p\xe4").unwrap_err().to_string().contains("not UTF-8"));
        assert!(secret_of(b"\xef\xbb\xbf\n").unwrap_err().to_string().contains("empty"));
        assert_eq!(read_from(io::repeat(b'a')).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }
}
