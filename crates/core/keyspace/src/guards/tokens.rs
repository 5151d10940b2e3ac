//! The fencing tokens in the metadata of a call.

use crate::error::Error;

/// A call has at most this many tokens in its metadata. Its compares may name as many further ones for each lock.
pub const FENCING_TOKENS_MAX: usize = 8;

/// At most [`FENCING_TOKENS_MAX`] positive numbers. They name no locks, because a revision identifies the write that has created a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FencingTokens(Box<[i64]>);

impl FencingTokens {
    /// Checks the tokens of a client or a peer.
    ///
    /// # Errors
    /// [`Error::FencingTokensInvalid`].
    pub fn new(tokens: Vec<i64>) -> Result<Self, Error> {
        let is_valid = tokens.len() <= FENCING_TOKENS_MAX && tokens.iter().all(|&token| token > 0);
        if is_valid { Ok(Self(tokens.into())) } else { Err(Error::FencingTokensInvalid) }
    }

    /// Reads decimal numbers that are separated by commas. An empty text has none.
    ///
    /// # Errors
    /// [`Error::FencingTokensInvalid`].
    pub fn parse(text: &[u8]) -> Result<Self, Error> {
        let text = str::from_utf8(text).map_err(|_| Error::FencingTokensInvalid)?;
        let words = text.split_terminator(',').take(FENCING_TOKENS_MAX + 1);
        let tokens: Result<_, _> = words.map(|word| word.trim().parse()).collect();
        Self::new(tokens.map_err(|_| Error::FencingTokensInvalid)?)
    }

    /// The tokens.
    #[must_use]
    pub fn as_slice(&self) -> &[i64] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_has_a_few_positive_numbers() {
        assert_eq!(FencingTokens::parse(b"41, 57").unwrap().as_slice(), [41, 57]);
        assert_eq!(FencingTokens::parse(b""), Ok(FencingTokens::default()));
        for wrong in [&b"0"[..], b"-1", b"1,,2", b"x", b"\xff", b"1,2,3,4,5,6,7,8,9"] {
            assert_eq!(FencingTokens::parse(wrong), Err(Error::FencingTokensInvalid));
        }
    }
}
