//! Frames on a peer connection: `[length: u32 le][crc32c: u32 le][payload]`.
//!
//! The checksum is necessary because TCP's own checksum misses about one of 10^7 corrupted segments, and a corrupted
//! entry would be replicated.
//!
//! On a connection for messages, each payload ends with the synced position of the sender's log: `[messages][position: u64 le]`.

use std::io;

use bytes::Bytes;
use node_core::wire::PAYLOAD_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The size of the header, which precedes the payload.
pub(crate) const HEADER_BYTES: usize = 8;

/// The minimum buffer that is allocated for a payload before its bytes arrive.
const ROOM_BYTES_MIN: usize = 64 << 10;

/// The header of a frame that carries `payload`.
///
/// # Errors
/// `InvalidInput` if the payload is longer than [`PAYLOAD_BYTES_MAX`].
pub(crate) fn header(payload: &[u8]) -> io::Result<[u8; HEADER_BYTES]> {
    header_with(payload, &[])
}

/// Like `header`, for a payload that ends with a `trailer`.
pub(crate) fn header_with(payload: &[u8], trailer: &[u8]) -> io::Result<[u8; HEADER_BYTES]> {
    let length = u32::try_from(payload.len() + trailer.len())
        .ok()
        .filter(|&n| n as usize <= PAYLOAD_BYTES_MAX)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "frame too long"))?;
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&length.to_le_bytes());
    header[4..]
        .copy_from_slice(&crc32c::crc32c_append(crc32c::crc32c(payload), trailer).to_le_bytes());
    Ok(header)
}

/// Writes one frame. The caller flushes the stream.
pub(crate) async fn write(out: &mut (impl AsyncWrite + Unpin), payload: &[u8]) -> io::Result<()> {
    out.write_all(&header(payload)?).await?;
    out.write_all(payload).await
}

/// Reads one frame. Returns `None` at the end of the stream.
///
/// # Errors
/// Returns `InvalidData` if the length or the checksum is invalid. Then the connection cannot be used any more.
pub(crate) async fn read(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Bytes>> {
    read_at_most(input, PAYLOAD_BYTES_MAX).await
}

/// Like [`read`], with a lower limit for the payload.
pub(crate) async fn read_at_most(
    input: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> io::Result<Option<Bytes>> {
    let mut header = [0; HEADER_BYTES];
    let first = input.read(&mut header).await?;
    if first == 0 {
        return Ok(None);
    }
    input.read_exact(&mut header[first..]).await?;
    let [a, b, c, d, e, f, g, h] = header;
    let length = u32::from_le_bytes([a, b, c, d]) as usize;
    let checksum = u32::from_le_bytes([e, f, g, h]);
    if length > bytes_max {
        return Err(invalid(
            "frame length out of bounds: the other end may be a client port, not a peer port",
        ));
    }
    let mut payload = Vec::new();
    while payload.len() < length {
        // Allocate memory as bytes arrive, not for the announced length. The buffer at most doubles.
        let missing = length - payload.len();
        if payload.len() == payload.capacity() {
            // A memtable may keep the buffer, so it must have no spare capacity.
            payload.reserve_exact(missing.min(payload.len().max(ROOM_BYTES_MIN)));
        }
        let got = (&mut *input).take(missing as u64).read_buf(&mut payload).await?;
        if got == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    if crc32c::crc32c(&payload) != checksum {
        return Err(invalid("frame checksum does not match"));
    }
    Ok(Some(payload.into()))
}

/// Removes the synced position from the end of a payload.
pub(crate) fn take_position(payload: &mut Bytes) -> io::Result<u64> {
    let (messages, &position) =
        payload.split_last_chunk().ok_or_else(|| invalid("frame too short"))?;
    payload.truncate(messages.len());
    Ok(u64::from_le_bytes(position))
}

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    #[test]
    fn a_written_frame_can_be_read() {
        run(async {
            let mut wire = Vec::new();
            write(&mut wire, b"hello").await.unwrap();
            write(&mut wire, b"").await.unwrap();
            let mut input = wire.as_slice();
            assert_eq!(read(&mut input).await.unwrap().unwrap(), "hello");
            assert_eq!(read(&mut input).await.unwrap().unwrap(), "");
            assert!(read(&mut input).await.unwrap().is_none());
        });
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        run(async {
            let mut wire = Vec::new();
            write(&mut wire, b"agreement").await.unwrap();
            for bit in 0..wire.len() * 8 {
                let mut bad = wire.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(read(&mut bad.as_slice()).await.is_err(), "bit {bit}");
            }
            for cut in 1..wire.len() {
                assert!(read(&mut &wire[..cut]).await.is_err(), "cut {cut}");
            }
        });
    }
}
