//! The manifest describes the last checkpoint: which batches the engine contains, and the totals of each partition.
//!
//! ```text
//! "GRMMANIF" | u32 version = 4 | store id (16) | u64 sequence | u64 log segment | u64 log offset | u64 engine
//! u32 partitions | (u32 prefix | u8 depth | u64 count | u128 sum)* | u32 CRC-32
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};
use gramme_base::{Codec, NewerFormatError};
use gramme_log::raw::Position;
use gramme_merkle::Leaf;
use gramme_ring::PartitionId;

use crate::batch::get_leaf;
use crate::error::OpenError;
use crate::versions::open_envelope;

const MAGIC: &[u8; 8] = b"GRMMANIF";
const VERSION: u32 = 4;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) store_id: [u8; 16],
    /// The sequence number of the last write batch that the storage engine contains, with all earlier ones,
    /// at this checkpoint.
    pub(crate) sequence: u64,
    /// The position in the log at which the batches after `sequence` start.
    pub(crate) replay_from: Position,
    /// The number that identifies the directory of the store's current storage engine instance.
    pub(crate) engine: u64,
    /// The key count and digest sum of each partition at this checkpoint.
    pub(crate) totals: BTreeMap<PartitionId, Leaf>,
}

impl Manifest {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(68 + 29 * self.totals.len());
        out.extend_from_slice(MAGIC);
        out.put_u32_le(VERSION);
        out.extend_from_slice(&self.store_id);
        out.put_u64_le(self.sequence);
        out.put_u64_le(self.replay_from.segment);
        out.put_u64_le(self.replay_from.offset);
        out.put_u64_le(self.engine);
        out.put_u32_le(self.totals.len() as u32);
        for (partition, total) in &self.totals {
            partition.encode_to(&mut out);
            out.extend_from_slice(&total.to_bytes());
        }
        let checksum = crc32fast::hash(&out);
        out.put_u32_le(checksum);
        out
    }

    pub(crate) fn write(&self, path: &Path) -> std::io::Result<()> {
        crate::directory::write_twice(path.to_owned(), &self.encode())
    }

    pub(crate) fn read(path: &Path) -> Result<Self, OpenError> {
        let bytes = match fs::read(path) {
            Ok(bytes) => Bytes::from(bytes),
            Err(error) => return Err(OpenError::unreadable(path)(error)),
        };
        if let Some((version, _)) = open_envelope(&bytes, MAGIC) {
            NewerFormatError::check_format(path.display(), version.into(), VERSION)?;
        }
        Self::decode(&bytes).ok_or_else(|| OpenError::corrupt(path, "invalid manifest"))
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let (_, mut rest) = open_envelope(bytes, MAGIC).filter(|(version, _)| *version == VERSION)?;
        let mut manifest = Self::default();
        rest.try_copy_to_slice(&mut manifest.store_id).ok()?;
        manifest.sequence = rest.try_get_u64_le().ok()?;
        manifest.replay_from =
            Position { segment: rest.try_get_u64_le().ok()?, offset: rest.try_get_u64_le().ok()? };
        manifest.engine = rest.try_get_u64_le().ok()?;
        for _ in 0..rest.try_get_u32_le().ok()? {
            let partition = PartitionId::decode_from(&mut rest).ok()?;
            // Partitions must be in order and without duplicates.
            if manifest.totals.last_key_value().is_some_and(|(last, _)| *last >= partition) {
                return None;
            }
            manifest.totals.insert(partition, get_leaf(&mut rest).ok()?);
        }
        rest.is_empty().then_some(manifest)
    }
}

#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(bytes: &Bytes) {
    let checksummed = [&bytes[..], &crc32fast::hash(bytes).to_le_bytes()].concat();
    for bytes in [bytes.clone(), checksummed.into()] {
        if let Some(manifest) = Manifest::decode(&bytes) {
            assert_eq!(manifest.encode(), bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_format_matches_golden_file() {
        let totals = [(PartitionId { prefix: 1, depth: 4 }, Leaf { count: 2, sum: 3 })].into();
        let manifest = Manifest {
            store_id: [9; 16],
            sequence: 7,
            replay_from: Position { segment: 2, offset: 44 },
            engine: 1,
            totals,
        };
        let hex: String = manifest.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../tests/golden/manifest-4.hex").trim());
        let bytes = Bytes::from(manifest.encode());
        assert_eq!(Manifest::decode(&bytes), Some(manifest));
        assert!((0..bytes.len()).all(|end| Manifest::decode(&bytes.slice(..end)).is_none()));
    }
}
