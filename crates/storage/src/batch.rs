//! Write batches and their encoding in the commit log.
//!
//! ```text
//! u8 cluster version | u32 count | op*
//! op = 1 put object       name | u128 digest | u32 length, value
//!    | 2 delete object    name
//!    | 3 leaf             partition | u32 number | u64 count | u128 sum
//!    | 4 partition        partition | u64 count | u128 sum | u32 length, record
//!    | 5 partition delta  partition | u64 count | u128 sum | u32 length, delta
//!    | 6 meta             u32 length, name | u32 length, value
//!    | 7 split            partition
//!    | 8 put by reference name | u128 digest | u64 XXH3 of the value | u32 length, head
//!                         | u32 offset | u32 length | u32 length, tail
//!    | 9 test-next        (only in `ClusterVersion::TEST_NEXT`)
//! name      = u8 namespace: 1 data, 2 hint (then u64 target), 3 index | u64 hash | u32 length, key
//! partition = u32 prefix | u8 depth
//! ```
//!
//! The value of operation 8 is the head, a range of the key's previous row, and the tail (`reference.rs`).

use bytes::{Buf, BufMut, Bytes, TryGetError};
use gramme_base::{ClusterVersion, Codec, DecodeError};
use gramme_merkle::{Digest, Leaf};
use gramme_ring::PartitionId;
use xxhash_rust::xxh3::xxh3_64;

use crate::buffer::Buffer;
use crate::reference::{PreviousRows, find_shared_range};

/// The namespace of a row: regular data, a hint for another node, or a secondary index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Namespace {
    /// The object is regular data for a key that this node owns, rather than a hint.
    #[default]
    Data,
    /// The object is a hint for the node with this ID.
    Hint(u64),
    /// The row belongs to a secondary index, and has no value. [`RowKey::hash`] is the number of the index's build.
    Index,
}

gramme_base::enums! { Namespace { Data = 1, Hint(target) = 2, Index = 3 } }

/// The key of an object's row. Row keys are ordered by namespace, then by key hash.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowKey {
    pub namespace: Namespace,
    /// The hash of the key.
    pub hash: u64,
    /// The encoded key.
    pub key: Bytes,
}

gramme_base::structs! { RowKey { namespace: Namespace, hash: u64, key: Bytes } }

/// One operation in a write batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchOp {
    /// Stores an object.
    PutObject {
        name: RowKey,
        /// The object's contribution to its Merkle leaf.
        digest: Digest,
        /// The encoded object.
        value: Bytes,
    },
    /// Removes an object.
    DeleteObject { name: RowKey },
    /// Sets the value of a Merkle leaf.
    Leaf {
        /// The partition that contains the leaf. A leaf's row key does not change when the partition is
        /// split.
        partition: PartitionId,
        /// The leaf's index within the partition.
        number: u32,
        leaf: Leaf,
    },
    /// Replaces a partition's stored metadata record and discards the incremental changes appended to the old
    /// record.
    Partition {
        partition: PartitionId,
        /// The key count and digest sum of the whole partition after this batch.
        total: Leaf,
        /// The partition record, which is opaque to the store.
        record: Bytes,
    },
    /// Appends an incremental change to a partition's stored metadata record, instead of rewriting the whole
    /// record.
    PartitionDelta {
        partition: PartitionId,
        /// The key count and digest sum of the whole partition after this batch.
        total: Leaf,
        /// The change to the partition record, which is opaque to the store.
        delta: Bytes,
    },
    /// Stores a node-level metadata record, such as the bucket properties.
    Meta { name: Bytes, value: Bytes },
    /// Removes the stored metadata record, and its incremental changes, of a partition that was split in two.
    /// The two halves have their own records.
    Split { partition: PartitionId },
    /// The row that [`ClusterVersion::TEST_NEXT`] adds. It stores the metadata record `test-next`.
    #[doc(hidden)]
    TestNext,
}

/// A list of operations that are committed atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    /// The lowest cluster version that can read the batch's values, which are opaque to the store. Once the batch
    /// is committed, the store opens only with an [`Options::supported_version`](crate::Options::supported_version)
    /// that is at least as high.
    pub version: ClusterVersion,
    /// The operations of the batch. If two affect the same row, the later one wins.
    pub ops: Vec<BatchOp>,
}

/// Error returned if a write batch cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BatchDecodeError {
    /// The bytes are not a valid batch.
    Malformed,
    /// A value refers to a row that is missing or has other contents.
    MissingRow,
    /// The batch has a version or a tag that this program does not know.
    Newer,
}

impl From<DecodeError> for BatchDecodeError {
    fn from(error: DecodeError) -> Self {
        if matches!(error, DecodeError::UnsupportedVersion(_)) { Self::Newer } else { Self::Malformed }
    }
}

impl From<TryGetError> for BatchDecodeError {
    fn from(_: TryGetError) -> Self {
        Self::Malformed
    }
}

impl WriteBatch {
    /// Creates a batch whose values every version can read.
    #[must_use]
    pub const fn new(ops: Vec<BatchOp>) -> Self {
        Self { version: ClusterVersion::FIRST, ops }
    }

    /// Returns the lowest cluster version that can read the batch's values and operations.
    pub(crate) fn required_version(&self) -> ClusterVersion {
        self.ops.iter().map(BatchOp::required_version).fold(self.version, Ord::max)
    }

    /// Returns the approximate size of the batch in bytes, with all rows counted in full.
    pub(crate) fn size(&self) -> usize {
        const OP_OVERHEAD_BYTES: usize = 40;
        let payload = |op: &BatchOp| match op {
            BatchOp::PutObject { name, value, .. } => name.key.len() + value.len(),
            BatchOp::DeleteObject { name } => name.key.len(),
            BatchOp::Partition { record, .. } => record.len(),
            BatchOp::PartitionDelta { delta, .. } => delta.len(),
            BatchOp::Meta { name, value } => name.len() + value.len(),
            BatchOp::Leaf { .. } | BatchOp::Split { .. } | BatchOp::TestNext => 0,
        };
        OP_OVERHEAD_BYTES * (1 + self.ops.len()) + self.ops.iter().map(payload).sum::<usize>()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>, previous: &mut PreviousRows) {
        self.required_version().encode_to(out);
        out.put_u32_le(self.ops.len() as u32);
        for op in &self.ops {
            op.encode(out, previous);
        }
    }

    /// Decodes a batch. `buffer` must contain the preceding batches, to which this one may refer.
    pub(crate) fn decode(bytes: &Bytes, buffer: &Buffer) -> Result<Self, BatchDecodeError> {
        Self::parse(bytes, Some(buffer), Err)
    }

    /// Decodes a batch that follows a lost one, without the rows that refer to lost rows.
    pub(crate) fn salvage(bytes: &Bytes, buffer: &Buffer) -> Result<Self, BatchDecodeError> {
        Self::parse(bytes, Some(buffer), |_| Ok(()))
    }

    /// Returns `true` if an encoded batch has a version or a tag that this program does not know.
    pub(crate) fn is_newer(bytes: &Bytes) -> bool {
        matches!(Self::parse(bytes, None, Err), Err(BatchDecodeError::Newer))
    }

    /// Decodes a batch. Without a `buffer`, references are not resolved, and their values are empty.
    fn parse(
        bytes: &Bytes,
        buffer: Option<&Buffer>,
        on_missing_row: fn(BatchDecodeError) -> Result<(), BatchDecodeError>,
    ) -> Result<Self, BatchDecodeError> {
        let mut rest = bytes.clone();
        let version: ClusterVersion = get(&mut rest)?;
        ClusterVersion::TEST_NEXT.check_readable(version)?;
        let count = rest.try_get_u32_le()? as usize;
        if count > rest.len() {
            return Err(BatchDecodeError::Malformed);
        }
        let mut ops = Vec::new();
        for _ in 0..count {
            match BatchOp::decode(&mut rest, &ops, buffer) {
                Ok(op) => {
                    version.check_readable(op.required_version())?;
                    ops.push(op);
                }
                Err(error @ BatchDecodeError::MissingRow) => on_missing_row(error)?,
                Err(error) => return Err(error),
            }
        }
        if rest.is_empty() { Ok(Self { version, ops }) } else { Err(BatchDecodeError::Malformed) }
    }
}

impl BatchOp {
    /// Returns the cluster version that introduced this kind of operation.
    const fn required_version(&self) -> ClusterVersion {
        if matches!(self, Self::TestNext) { ClusterVersion::TEST_NEXT } else { ClusterVersion::FIRST }
    }

    fn encode(&self, out: &mut Vec<u8>, previous: &mut PreviousRows) {
        match self {
            Self::PutObject { name, digest, value } => {
                let shared =
                    previous.replace(name, Some(value)).and_then(|old| find_shared_range(&old, value));
                out.put_u8(if shared.is_some() { 8 } else { 1 });
                name.encode_to(out);
                out.put_u128_le(digest.0);
                let Some((offset, range)) = shared else { return put_bytes(out, value) };
                out.put_u64_le(xxh3_64(value));
                put_bytes(out, &value[..range.start]);
                out.put_u32_le(offset as u32);
                out.put_u32_le(range.len() as u32);
                put_bytes(out, &value[range.end..]);
            }
            Self::DeleteObject { name } => {
                previous.replace(name, None);
                out.put_u8(2);
                name.encode_to(out);
            }
            Self::Leaf { partition, number, leaf } => {
                out.put_u8(3);
                partition.encode_to(out);
                out.put_u32_le(*number);
                out.extend_from_slice(&leaf.to_bytes());
            }
            Self::Partition { partition, total, record } => put_partition(out, 4, *partition, total, record),
            Self::PartitionDelta { partition, total, delta } => {
                put_partition(out, 5, *partition, total, delta);
            }
            Self::Meta { name, value } => {
                out.put_u8(6);
                put_bytes(out, name);
                put_bytes(out, value);
            }
            Self::Split { partition } => {
                out.put_u8(7);
                partition.encode_to(out);
            }
            Self::TestNext => out.put_u8(9),
        }
    }

    /// Decodes the operation that follows `earlier` in its batch.
    fn decode(rest: &mut Bytes, earlier: &[Self], buffer: Option<&Buffer>) -> Result<Self, BatchDecodeError> {
        Ok(match rest.try_get_u8()? {
            1 => Self::PutObject {
                name: get(rest)?,
                digest: Digest(rest.try_get_u128_le()?),
                value: get_bytes(rest)?,
            },
            2 => Self::DeleteObject { name: get(rest)? },
            3 => Self::Leaf { partition: get(rest)?, number: rest.try_get_u32_le()?, leaf: get_leaf(rest)? },
            4 => Self::Partition { partition: get(rest)?, total: get_leaf(rest)?, record: get_bytes(rest)? },
            5 => Self::PartitionDelta {
                partition: get(rest)?,
                total: get_leaf(rest)?,
                delta: get_bytes(rest)?,
            },
            6 => Self::Meta { name: get_bytes(rest)?, value: get_bytes(rest)? },
            7 => Self::Split { partition: get(rest)? },
            8 => {
                let name: RowKey = get(rest)?;
                let digest = Digest(rest.try_get_u128_le()?);
                let in_batch = earlier.iter().rev().find_map(|op| match op {
                    Self::PutObject { name: other, value, .. } if *other == name => Some(Some(value)),
                    Self::DeleteObject { name: other } if *other == name => Some(None),
                    _ => None,
                });
                let old = buffer.map(|buffer| {
                    in_batch.unwrap_or_else(|| buffer.active_row(&name)).map_or(&[][..], |old| old)
                });
                let value = resolve_reference(rest, old)?;
                Self::PutObject { name, digest, value }
            }
            9 => Self::TestNext,
            _ => return Err(BatchDecodeError::Newer),
        })
    }
}

/// Decodes a value that refers to a range of the row `old`, and verifies its checksum. Without `old`, only skips it.
fn resolve_reference(rest: &mut Bytes, old: Option<&[u8]>) -> Result<Bytes, BatchDecodeError> {
    let checksum = rest.try_get_u64_le()?;
    let head = get_bytes(rest)?;
    let offset = rest.try_get_u32_le()? as usize;
    let length = rest.try_get_u32_le()? as usize;
    let tail = get_bytes(rest)?;
    let Some(old) = old else { return Ok(Bytes::new()) };
    let shared = old.get(offset..).and_then(|old| old.get(..length)).ok_or(BatchDecodeError::MissingRow)?;
    let value = [&head[..], shared, &tail[..]].concat();
    if xxh3_64(&value) == checksum { Ok(value.into()) } else { Err(BatchDecodeError::MissingRow) }
}

fn get<T: Codec>(rest: &mut Bytes) -> Result<T, BatchDecodeError> {
    Ok(T::decode_from(rest)?)
}

fn put_partition(out: &mut Vec<u8>, kind: u8, partition: PartitionId, total: &Leaf, bytes: &[u8]) {
    out.put_u8(kind);
    partition.encode_to(out);
    out.extend_from_slice(&total.to_bytes());
    put_bytes(out, bytes);
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    // Keys and values are far smaller than 4 GiB, so this fits.
    out.put_u32_le(bytes.len() as u32);
    out.extend_from_slice(bytes);
}

pub(crate) fn get_bytes(rest: &mut Bytes) -> Result<Bytes, BatchDecodeError> {
    let length = rest.try_get_u32_le()? as usize;
    if length > rest.len() {
        return Err(BatchDecodeError::Malformed);
    }
    Ok(rest.split_to(length))
}

pub(crate) fn get_leaf(rest: &mut Bytes) -> Result<Leaf, BatchDecodeError> {
    if rest.len() < 24 {
        return Err(BatchDecodeError::Malformed);
    }
    Leaf::from_bytes(&rest.split_to(24)).ok_or(BatchDecodeError::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch() -> WriteBatch {
        let leaf = Leaf { count: 2, sum: 3 };
        let partition = PartitionId { prefix: 6, depth: 4 };
        let name = |namespace, key: &'static str| RowKey { namespace, hash: 1, key: key.into() };
        WriteBatch {
            version: ClusterVersion::FIRST,
            ops: vec![
                BatchOp::PutObject { name: name(Namespace::Data, "k"), digest: Digest(4), value: "v".into() },
                BatchOp::PutObject {
                    name: name(Namespace::Hint(9), "k"),
                    digest: Digest(4),
                    value: "h".into(),
                },
                BatchOp::DeleteObject { name: name(Namespace::Data, "gone") },
                BatchOp::Leaf { partition, number: 5, leaf },
                BatchOp::Partition { partition, total: leaf, record: "r".into() },
                BatchOp::PartitionDelta { partition, total: leaf, delta: "n".into() },
                BatchOp::Meta { name: "props".into(), value: "p".into() },
            ],
        }
    }

    /// Pins the batch format used in commit logs. To change the format, add a new version.
    #[test]
    fn batch_format_matches_golden_file() {
        let hex = |batch: WriteBatch| {
            let bytes = encode(&batch, &Buffer::default());
            assert_eq!(WriteBatch::decode(&bytes, &Buffer::default()), Ok(batch));
            bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
        };
        assert_eq!(hex(batch()), include_str!("../tests/golden/batch-1.hex").trim());
        // `Split` is not in the golden file. Logs contain it only after a partition split.
        let split = BatchOp::Split { partition: PartitionId { prefix: 6, depth: 4 } };
        assert_eq!(hex(WriteBatch::new(vec![split])), "0101000000070600000004");
        let next = WriteBatch { version: ClusterVersion::TEST_NEXT, ops: vec![BatchOp::TestNext] };
        assert_eq!(hex(next), "020100000009");
        // A reference follows the row that it refers to.
        let row = [&b"h"[..], &[0; 4_096][..], &b"t"[..]].concat();
        let checksum = xxh3_64(&row).swap_bytes();
        let reference = format!(
            "08 01 0100000000000000 010000006b 04{:030} {checksum:016x} 0100000068 01000000 ff0f0000 020000000074",
            0
        );
        let both = hex(WriteBatch::new(vec![put(Namespace::Data, &[0; 4_096]), put(Namespace::Data, &row)]));
        assert!(both.ends_with(&reference.replace(' ', "")));
    }

    fn encode(batch: &WriteBatch, buffer: &Buffer) -> Bytes {
        let mut bytes = Vec::new();
        batch.encode(&mut bytes, &mut PreviousRows::new(buffer, std::iter::once(batch)));
        bytes.into()
    }

    fn put(namespace: Namespace, value: &[u8]) -> BatchOp {
        let name = RowKey { namespace, hash: 1, key: "k".into() };
        BatchOp::PutObject { name, digest: Digest(4), value: Bytes::copy_from_slice(value) }
    }

    fn buffer_with(ops: Vec<BatchOp>) -> Buffer {
        let mut buffer = Buffer::default();
        buffer.apply(1, WriteBatch::new(ops));
        buffer
    }

    #[test]
    fn reference_is_rejected_without_its_row() {
        let batch = WriteBatch::new(vec![put(Namespace::Data, &[1; 5_000])]);
        let buffer = buffer_with(batch.ops.clone());
        let bytes = encode(&batch, &buffer);
        assert!(bytes.len() < 100);
        assert_eq!(WriteBatch::decode(&bytes, &buffer), Ok(batch));
        for other in [
            put(Namespace::Data, &[2; 5_000]),
            put(Namespace::Data, &[1; 4_999]),
            put(Namespace::Hint(9), &[1; 5_000]),
        ] {
            assert_eq!(
                WriteBatch::decode(&bytes, &buffer_with(vec![other])),
                Err(BatchDecodeError::MissingRow)
            );
        }
    }

    #[test]
    fn replaced_or_frozen_row_is_not_referred_to() {
        let large = put(Namespace::Data, &[1; 5_000]);
        let mut buffer = buffer_with(vec![large.clone()]);
        let name = RowKey { namespace: Namespace::Data, hash: 1, key: "k".into() };
        for between in [BatchOp::DeleteObject { name }, put(Namespace::Data, b"small")] {
            let batch = WriteBatch::new(vec![between, large.clone()]);
            assert_eq!(WriteBatch::decode(&encode(&batch, &buffer), &buffer), Ok(batch));
        }
        buffer.freeze(gramme_log::raw::Position::default());
        let batch = WriteBatch::new(vec![large]);
        assert_eq!(WriteBatch::decode(&encode(&batch, &buffer), &Buffer::default()), Ok(batch));
    }

    #[test]
    fn truncated_batch_is_rejected() {
        let buffer = Buffer::default();
        let bytes = encode(&batch(), &buffer);
        assert_eq!(WriteBatch::decode(&bytes, &buffer), Ok(batch()));
        for end in 0..bytes.len() {
            assert_eq!(
                WriteBatch::decode(&bytes.slice(..end), &buffer),
                Err(BatchDecodeError::Malformed),
                "truncated at {end}"
            );
        }
    }
}
