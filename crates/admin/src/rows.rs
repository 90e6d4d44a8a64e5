//! The binary row format used in backup files and by the `/admin/backup` API.
//!
//! ```text
//! u32 length of the rest | u64 key hash | key | object (see gramme-object)
//! ```

use std::io::{self, ErrorKind, Read};

use bytes::Bytes;
use gramme_base::{Codec, structs};
use gramme_object::{Key, limits};

/// The maximum encoded size of a backup row, in bytes.
const MAX_ROW_BYTES: usize = limits::MAX_STORED_OBJECT_BYTES as usize + (64 << 10);

/// A key with all its versions, as stored in backup files and sent by the backup API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The hash of the key in the source cluster. Rows are sorted by this hash.
    pub hash: u64,
    pub key: Key,
    pub object: Bytes,
}

structs! { Row { hash: u64, key: Key, object: Bytes } }

impl Row {
    /// Appends the length-prefixed encoding of the row to `out`.
    pub fn write_to(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&[0; 4]);
        self.encode_to(out);
        // `MAX_ROW_BYTES` limits a row, so its length fits.
        let length = (out.len() - start - 4) as u32;
        out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    }

    /// Reads the next length-prefixed row from the input. Returns `None` at the end of the input.
    pub fn read_from(input: &mut impl Read) -> io::Result<Option<Self>> {
        let mut length = [0; 4];
        // The input may end before a row, but not within its length.
        if input.read(&mut length[..1])? == 0 {
            return Ok(None);
        }
        input.read_exact(&mut length[1..])?;
        let length = u32::from_le_bytes(length) as usize;
        let malformed = || io::Error::new(ErrorKind::InvalidData, "malformed row");
        if length > MAX_ROW_BYTES {
            return Err(malformed());
        }
        let mut bytes = Vec::new();
        if input.take(length as u64).read_to_end(&mut bytes)? < length {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Self::decode_exact(bytes.into()).map(Some).map_err(|_| malformed())
    }

    /// Reads all length-prefixed rows from the input.
    pub fn read_all(mut input: &[u8]) -> io::Result<Vec<Self>> {
        std::iter::from_fn(|| Self::read_from(&mut input).transpose()).collect()
    }
}

/// The HTTP response header that holds the last key hash covered by a page of exported backup rows.
pub const LAST_HASH_HEADER: &str = "x-gramme-last-hash";

/// The HTTP response header that holds the last key of a backup page that ends partway through the keys that
/// share one hash.
///
/// The next request passes this key as `after`.
pub const NEXT_AFTER_HEADER: &str = "x-gramme-next-after";

/// The HTTP response header that lists the partition owners that did not respond to a backup request.
pub const MISSING_REPLICAS_HEADER: &str = "x-gramme-missing-replicas";

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that the row encoding, which existing backups depend on, has not changed.
    #[test]
    fn encoding_matches_golden_bytes() {
        let key = Key::new("default", "b", "k").expect("a key");
        let row = Row { hash: 7, key, object: Bytes::from_static(b"o") };
        let mut bytes = Vec::new();
        row.write_to(&mut bytes);
        row.write_to(&mut bytes);
        let hex: String = bytes[..bytes.len() / 2].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "1d00000007000000000000000c0000000764656661756c740100626b010000006f");
        assert_eq!(Row::read_all(&bytes).expect("two rows"), [row.clone(), row]);
        for end in (1..bytes.len()).filter(|end| *end != bytes.len() / 2) {
            assert!(Row::read_all(&bytes[..end]).is_err(), "truncated at {end}");
        }
        assert!(Row::read_all(&[0xff; 8]).is_err(), "lengths are checked");
    }
}
