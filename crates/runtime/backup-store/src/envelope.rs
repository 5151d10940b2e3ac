//! Compresses an object, binds it to its name, and encrypts it. `docs/reference/object-stores.md` has the layout.
//!
//! Each object has its own AES key, which HKDF derives from a random salt of 256 bits. So the nonce can be constant, and the number of
//! objects has no limit. Random nonces with one key would only be safe for 2³² objects (NIST SP 800-38D §8.3).
//!
//! The header has its own checksum, so that corruption is not reported as a wrong name or a wrong key.

use std::io::Read;
use std::num::NonZeroU64;

use backup::store::{OBJECT_BYTES_MAX, StoreError};
use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::rand::{SecureRandom, SystemRandom};
use ring::{digest, hkdf, hmac};

/// The maximum size with the envelope. zstd adds at most 1/256 to data that it cannot compress.
pub(crate) const fn stored_bytes_max(content_bytes: usize) -> usize {
    content_bytes + content_bytes / 128
}

const MAGIC: &[u8; 7] = b"QUORATE";
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 72;
const LEVEL: i32 = 1;
/// Limits the memory that a forged object makes zstd allocate.
const WINDOW_LOG_MAX: u32 = 23;

/// Why [`open`] refuses an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("it is not an object of a Quorate backup")]
    Foreign,
    #[error("it has format {0}, but this release reads only format {VERSION}: use a later release")]
    Newer(u8),
    #[error("it is corrupt")]
    Corrupt,
    #[error("it was written under another name")]
    Renamed,
    #[error("it is encrypted: give the key file")]
    NeedsKey,
    #[error("it is too large for this node: raise --memory-bytes")]
    NeedsMemory,
    #[error("it is encrypted with another key")]
    OtherKey,
    #[error("it is not encrypted, although a key file is given")]
    NotEncrypted,
}

impl From<OpenError> for StoreError {
    /// A lack of memory is a temporary failure. The object may be intact, and another node may be able to read it.
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::NeedsMemory => Self::Failed(error.to_string()),
            _ => Self::Invalid(error.to_string()),
        }
    }
}

/// The content of a key file.
pub(crate) struct Key([u8; 32]);

impl Key {
    pub(crate) fn new(secret: [u8; 32]) -> Self {
        Self(secret)
    }

    /// A fingerprint, which is not secret.
    pub(crate) fn id(&self) -> NonZeroU64 {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), b"quorate key id");
        let first = *tag.as_ref().first_chunk().expect("a tag has 32 bytes");
        NonZeroU64::new(u64::from_be_bytes(first)).unwrap_or(NonZeroU64::MIN)
    }

    fn for_object(&self, name: &str, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let info = [b"quorate object ", name.as_bytes()];
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        let key = secret.expand(&info, &AES_256_GCM).expect("HKDF can derive 32 bytes");
        (LessSafeKey::new(key.into()), Nonce::assume_unique_for_key([0; 12]))
    }
}

struct Header {
    key_id: Option<NonZeroU64>,
    name_hash: [u8; 16],
    /// The salt if the body is encrypted, and otherwise its hash.
    salt_or_hash: [u8; 32],
}

impl Header {
    fn encode(&self) -> Vec<u8> {
        let key_id = self.key_id.map_or(0, NonZeroU64::get).to_be_bytes();
        let mut bytes =
            [&MAGIC[..], &[VERSION], &key_id, &self.name_hash, &self.salt_or_hash].concat();
        bytes.extend(hash::<8>(&bytes));
        assert_eq!(bytes.len(), HEADER_BYTES);
        bytes
    }

    fn decode(object: &[u8]) -> Result<Self, OpenError> {
        let rest = object.strip_prefix(MAGIC).ok_or(OpenError::Foreign)?;
        let (&version, rest) = rest.split_first().ok_or(OpenError::Corrupt)?;
        let (&key_id, rest) = rest.split_first_chunk().ok_or(OpenError::Corrupt)?;
        let (&name_hash, rest) = rest.split_first_chunk().ok_or(OpenError::Corrupt)?;
        let (&salt_or_hash, rest) = rest.split_first_chunk().ok_or(OpenError::Corrupt)?;
        if !rest.starts_with(&hash::<8>(&object[..object.len() - rest.len()])) {
            return Err(OpenError::Corrupt);
        }
        if version != VERSION {
            return Err(OpenError::Newer(version));
        }
        Ok(Self { key_id: NonZeroU64::new(u64::from_be_bytes(key_id)), name_hash, salt_or_hash })
    }
}

/// The first bytes of a SHA-256.
fn hash<const BYTES: usize>(bytes: &[u8]) -> [u8; BYTES] {
    *digest::digest(&digest::SHA256, bytes).as_ref().first_chunk().expect("a hash has 32 bytes")
}

pub(crate) fn random<const BYTES: usize>() -> std::io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| std::io::Error::other("the system provides no random numbers"))?;
    Ok(bytes)
}

/// The error for a stored object with more than this size.
pub(crate) fn too_large(bytes_max: usize) -> StoreError {
    if bytes_max < stored_bytes_max(OBJECT_BYTES_MAX) {
        OpenError::NeedsMemory.into()
    } else {
        StoreError::Invalid(format!("{}: it is too large", OpenError::Foreign))
    }
}

pub(crate) fn seal(name: &str, content: &[u8], key: Option<&Key>) -> Result<Bytes, StoreError> {
    let failed = |error| StoreError::Failed(format!("cannot encode it: {error}"));
    let mut body = zstd::bulk::compress(content, LEVEL).map_err(failed)?;
    let salt_or_hash = if key.is_some() { random().map_err(failed)? } else { hash(&body) };
    let header =
        Header { key_id: key.map(Key::id), name_hash: hash(name.as_bytes()), salt_or_hash }
            .encode();
    if let Some(key) = key {
        let (cipher, nonce) = key.for_object(name, &salt_or_hash);
        cipher
            .seal_in_place_append_tag(nonce, Aad::from(&header), &mut body)
            .expect("an object is below the limit of AES-GCM");
    }
    Ok([header, body].concat().into())
}

/// Returns the content of an object, or why it is invalid.
pub(crate) fn open(
    name: &str,
    mut object: Vec<u8>,
    key: Option<&Key>,
    bytes_max: usize,
) -> Result<Bytes, OpenError> {
    let header = Header::decode(&object)?;
    if header.name_hash != hash(name.as_bytes()) {
        return Err(OpenError::Renamed);
    }
    let (encoded_header, body) = object.split_at_mut(HEADER_BYTES);
    let compressed = match (header.key_id, key) {
        (None, None) if hash(body) == header.salt_or_hash => body,
        (None, None) => return Err(OpenError::Corrupt),
        // Refuse an unencrypted object if a key is given, because an attacker with access to the store could have written it.
        (None, Some(_)) => return Err(OpenError::NotEncrypted),
        (Some(_), None) => return Err(OpenError::NeedsKey),
        (Some(id), Some(key)) if id != key.id() => return Err(OpenError::OtherKey),
        (Some(_), Some(key)) => {
            let (cipher, nonce) = key.for_object(name, &header.salt_or_hash);
            cipher
                .open_in_place(nonce, Aad::from(encoded_header), body)
                .map_err(|_| OpenError::Corrupt)?
        }
    };
    // `seal` declares the size in the zstd frame, so an object that is too large for this node is recognized without decompressing it. An
    // object that exceeds the limit without declaring so is corrupt.
    match zstd::zstd_safe::get_frame_content_size(compressed) {
        Ok(Some(bytes)) if bytes > bytes_max as u64 && bytes <= OBJECT_BYTES_MAX as u64 => {
            Err(OpenError::NeedsMemory)
        }
        _ => decompress(compressed, bytes_max).ok_or(OpenError::Corrupt),
    }
}

fn decompress(compressed: &[u8], bytes_max: usize) -> Option<Bytes> {
    let mut decoder = zstd::Decoder::with_buffer(compressed).ok()?;
    decoder.window_log_max(WINDOW_LOG_MAX).ok()?;
    let mut content = Vec::new();
    decoder.take(bytes_max as u64 + 1).read_to_end(&mut content).ok()?;
    content.shrink_to_fit();
    (content.len() <= bytes_max).then(|| content.into())
}

/// The fuzz target for envelopes.
#[cfg(feature = "fuzzing")]
pub mod fuzzing {
    use super::{HEADER_BYTES, Key, decompress, open, seal};

    const KEYS: [Option<&Key>; 2] = [None, Some(&Key([7; 32]))];
    const CONTENT: &[u8] =
        b"/pods/1 /pods/2 /pods/3 /pods/4 /pods/5 /pods/6 /pods/7 /pods/8 /pods/9";

    /// Returns whether the bytes are a valid object. Also decompresses the body, as if its checksum were correct.
    #[must_use]
    pub fn envelope(data: &[u8]) -> bool {
        let _content = decompress(data.get(HEADER_BYTES..).unwrap_or_default(), 32 << 10);
        let opened = KEYS.iter().find_map(|key| open("name", data.to_vec(), *key, 32 << 10).ok());
        let Some(content) = opened else { return false };
        assert_eq!(content, CONTENT, "a changed object is rejected");
        true
    }

    /// Returns an object without and with encryption.
    #[must_use]
    pub fn envelope_samples() -> Vec<Vec<u8>> {
        KEYS.map(|key| seal("name", CONTENT, key).expect("it can be encoded").to_vec()).to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(name: &str, object: Vec<u8>, key: Option<&Key>) -> Result<Bytes, OpenError> {
        super::open(name, object, key, OBJECT_BYTES_MAX)
    }

    #[test]
    fn an_object_above_the_limit_of_its_reader_is_not_corrupt() {
        let within =
            |bytes| super::open("a", seal("a", &[0; 1000], None).unwrap().into(), None, bytes);
        assert!(within(1000).is_ok());
        assert!(matches!(within(999).map_err(StoreError::from), Err(StoreError::Failed(_))));
    }

    const KEY: Option<&Key> = Some(&Key([1; 32]));

    fn sealed(key: Option<&Key>) -> Vec<u8> {
        seal("a", b"content", key).unwrap().into()
    }

    #[test]
    fn each_changed_or_missing_byte_is_noticed() {
        for key in [None, KEY] {
            let object = sealed(key);
            assert_eq!(open("a", object.clone(), key).unwrap(), "content");
            assert_eq!(open("a", [&object[..], &[0]].concat(), key), Err(OpenError::Corrupt));
            for index in 0..object.len() {
                let expected =
                    Err(if index < MAGIC.len() { OpenError::Foreign } else { OpenError::Corrupt });
                let mut changed = object.clone();
                changed[index] ^= 1;
                assert_eq!(open("a", changed, key), expected);
                assert_eq!(open("a", object[..index].to_vec(), key), expected);
            }
        }
    }

    #[test]
    fn each_mistake_has_its_own_text() {
        assert_eq!(open("b", sealed(None), None), Err(OpenError::Renamed));
        assert_eq!(open("b", sealed(KEY), KEY), Err(OpenError::Renamed));
        assert_eq!(open("a", sealed(KEY), None), Err(OpenError::NeedsKey));
        assert_eq!(open("a", sealed(None), KEY), Err(OpenError::NotEncrypted));
        assert_eq!(open("a", sealed(KEY), Some(&Key([2; 32]))), Err(OpenError::OtherKey));
    }

    #[test]
    fn a_forged_header_does_not_rename_an_encrypted_object() {
        let mut object = sealed(KEY);
        let forged = Header { name_hash: hash(b"b"), ..Header::decode(&object).unwrap() };
        object[..HEADER_BYTES].copy_from_slice(&forged.encode());
        assert_eq!(open("b", object, KEY), Err(OpenError::Corrupt));
    }

    #[test]
    fn two_attempts_with_one_name_use_different_keys() {
        assert_ne!(sealed(KEY)[HEADER_BYTES..][..12], sealed(KEY)[HEADER_BYTES..][..12]);
    }

    #[test]
    fn decompression_is_limited() {
        let compressed = zstd::bulk::compress(&[0; 1000], LEVEL).unwrap();
        assert!(decompress(&compressed, 1000).is_some());
        assert!(decompress(&compressed, 999).is_none());
    }
}
