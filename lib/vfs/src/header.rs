//! The first bytes of a binary file, which say what it is and how to read the rest.

use std::fmt;

/// A kind of file, and the newest layout that this program knows for it.
///
/// The header has the 8 bytes of `magic`, the version, and the complement of the version. Both numbers have 2 bytes, in little endian.
/// The complement keeps a flipped bit from looking like a later version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileHeader {
    /// Distinguishes this kind of file from all others.
    pub magic: [u8; 8],
    /// The version of the layout, from 1.
    pub version: u16,
}

/// Why a file cannot be read. The text follows the name of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderError {
    /// The file is corrupt, or of another kind.
    Invalid,
    /// A later release has written the file.
    Later {
        /// The version of the file.
        found: u16,
        /// The newest version that this program knows.
        known: u16,
    },
}

impl FileHeader {
    /// The size of a header.
    pub const BYTES: usize = 12;

    /// The header of a new file.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        [&self.magic[..], &self.version.to_le_bytes(), &(!self.version).to_le_bytes()].concat()
    }

    /// Checks the beginning of a file, and returns the version of its layout.
    ///
    /// # Errors
    /// See [`HeaderError`].
    pub fn check(self, file: &[u8]) -> Result<u16, HeaderError> {
        let Some(&[a, b, c, d, ..]) = file.strip_prefix(&self.magic) else {
            return Err(HeaderError::Invalid);
        };
        let found = u16::from_le_bytes([a, b]);
        if found == 0 || found != !u16::from_le_bytes([c, d]) {
            Err(HeaderError::Invalid)
        } else if found > self.version {
            Err(HeaderError::Later { found, known: self.version })
        } else {
            Ok(found)
        }
    }
}

impl fmt::Display for HeaderError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid => write!(f, "has an invalid header"),
            Self::Later { found, known } => write!(
                f,
                "has format {found}, but this release reads only formats up to {known}: use the release that has written it"
            ),
        }
    }
}

impl std::error::Error for HeaderError {}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: FileHeader = FileHeader { magic: *b"Example!", version: 2 };

    #[test]
    fn earlier_versions_are_read_and_later_ones_are_named() {
        let check = |version| HEADER.check(&FileHeader { version, ..HEADER }.encode());
        assert_eq!(
            [1, 2, 3].map(check),
            [Ok(1), Ok(2), Err(HeaderError::Later { found: 3, known: 2 })]
        );
    }

    #[test]
    fn corruption_never_looks_like_a_later_version() {
        let bytes = HEADER.encode();
        assert_eq!(bytes.len(), FileHeader::BYTES);
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(HEADER.check(&corrupt), Err(HeaderError::Invalid), "bit {bit}");
            assert_eq!(HEADER.check(&bytes[..bit / 8]), Err(HeaderError::Invalid));
        }
    }
}
