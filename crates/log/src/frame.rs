//! Log frame encoding: a checksummed header followed by a batch.
//!
//! ```text
//! frame  "GRFM" | u32 length | u64 sequence | u64 synced | u32 CRC-32 of the header | u32 CRC-32 of the batch | batch
//! ```
//!
//! Both checksums include the store's random ID, so a client's value cannot be mistaken for a frame of this
//! log. The header has its own checksum and remains usable if the batch is corrupt. Recovery can then skip
//! the whole frame, regardless of its content and size.

use bytes::{Buf, BufMut, Bytes};

pub(crate) const MAGIC: &[u8; 4] = b"GRFM";
const CHECKSUMMED_HEADER_BYTES: usize = 4 + 4 + 8 + 8;
pub(crate) const HEADER_BYTES: usize = CHECKSUMMED_HEADER_BYTES + 4 + 4;

/// Encodes a log frame, which holds one batch of records, and appends it to `out`. `encode` writes the batch.
pub fn encode_frame(
    out: &mut Vec<u8>,
    store_id: &[u8; 16],
    sequence: u64,
    synced: u64,
    encode: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.extend_from_slice(MAGIC);
    out.put_u32_le(0);
    out.put_u64_le(sequence);
    out.put_u64_le(synced);
    out.put_u64_le(0);
    encode(out);
    let length = (out.len() - start - HEADER_BYTES) as u32;
    out[start + 4..start + 8].copy_from_slice(&length.to_le_bytes());
    let header = checksum(store_id, &out[start..start + CHECKSUMMED_HEADER_BYTES]);
    let batch = checksum(store_id, &out[start + HEADER_BYTES..]);
    out[start + CHECKSUMMED_HEADER_BYTES..start + CHECKSUMMED_HEADER_BYTES + 4]
        .copy_from_slice(&header.to_le_bytes());
    out[start + CHECKSUMMED_HEADER_BYTES + 4..start + HEADER_BYTES].copy_from_slice(&batch.to_le_bytes());
}

fn checksum(store_id: &[u8; 16], bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(store_id);
    hasher.update(bytes);
    hasher.finalize()
}

/// A frame header whose checksum has been verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    length: usize,
    pub(crate) sequence: u64,
    /// The highest log sequence number that was synced to disk when this frame was written.
    pub(crate) synced: u64,
    batch_checksum: u32,
}

impl Header {
    /// Decodes the log frame header at the start of `bytes`. Returns `None` if it is invalid.
    pub(crate) fn decode(store_id: &[u8; 16], bytes: &[u8]) -> Option<Self> {
        let header = bytes.get(..HEADER_BYTES).filter(|header| header.starts_with(MAGIC))?;
        let (checked, mut checksums) = header.split_at(CHECKSUMMED_HEADER_BYTES);
        if checksum(store_id, checked) != checksums.get_u32_le() {
            return None;
        }
        let mut rest = &checked[MAGIC.len()..];
        let length = rest.get_u32_le() as usize;
        let sequence = rest.get_u64_le();
        let synced = rest.get_u64_le();
        Some(Self { length, sequence, synced, batch_checksum: checksums.get_u32_le() })
    }

    /// Returns the size of the frame in bytes, including the header.
    pub(crate) const fn size(&self) -> usize {
        HEADER_BYTES + self.length
    }
}

/// One checksummed entry read from the write-ahead log: a sequence number and a batch of records.
pub struct Frame {
    pub sequence: u64,
    pub batch: Bytes,
}

/// Decodes one checksummed write-ahead log entry (frame) from the front of `rest` and advances past it.
/// Returns `None` if it is incomplete or invalid.
pub(crate) fn decode_frame(store_id: &[u8; 16], rest: &mut Bytes) -> Option<Frame> {
    let header = Header::decode(store_id, rest)?;
    let batch = rest.get(HEADER_BYTES..header.size())?;
    if checksum(store_id, batch) != header.batch_checksum {
        return None;
    }
    let batch = rest.split_to(header.size()).slice(HEADER_BYTES..);
    Some(Frame { sequence: header.sequence, batch })
}

/// Fuzzing entry point that decodes arbitrary bytes as a write-ahead log entry, and checks that they
/// round-trip as an entry's payload.
pub fn fuzz(bytes: &Bytes) {
    let store_id = [1; 16];
    let _ = decode_frame(&store_id, &mut bytes.clone());
    let mut framed = Vec::new();
    encode_frame(&mut framed, &store_id, 2, 1, |out| out.extend_from_slice(bytes));
    assert!(decode_frame(&store_id, &mut framed.into()).is_some_and(|frame| frame.batch == bytes));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The frame format must stay compatible with existing logs.
    #[test]
    fn frame_format_matches_golden_file() {
        let mut out = Vec::new();
        encode_frame(&mut out, &[7; 16], 3, 2, |out| out.extend_from_slice(b"batch"));
        let hex: String = out.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../tests/golden/frame-2.hex").trim());
        let mut bytes = Bytes::from(out);
        assert!(
            decode_frame(&[8; 16], &mut bytes.clone()).is_none(),
            "a frame of another store must be rejected"
        );
        let header = Header::decode(&[7; 16], &bytes).expect("valid header");
        assert_eq!((header.sequence, header.synced, header.size()), (3, 2, bytes.len()));
        let frame = decode_frame(&[7; 16], &mut bytes).expect("valid frame");
        assert_eq!((frame.sequence, &frame.batch[..], bytes.len()), (3, &b"batch"[..], 0));
    }
}
