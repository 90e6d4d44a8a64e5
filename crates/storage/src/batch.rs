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
//!    | 8 put with layers  name | u128 digest | u32 length, value | u32 count | layer*
//!    | 9 test-next        (only in `ClusterVersion::TEST_NEXT`)
//!    | 10 edit object     name | u128 digest | u128 digest of the base | u32 length, delta (from cluster version 2)
//! name      = u8 namespace: 1 data, 2 hint (then u64 target), 3 index | u64 hash | u32 length, key
//! layer     = u128 ID | u8: 0 kept, 1 new | u32 length | if new: bytes
//! partition = u32 prefix | u8 depth
//! ```

use bytes::{Buf, BufMut, Bytes, TryGetError};
use gramme_base::{ClusterVersion, Codec, DecodeError};
use gramme_merkle::{Digest, Leaf};
use gramme_ring::PartitionId;

use crate::layers::{self, Layer};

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
        /// The encoded object, without its layers.
        value: Bytes,
        /// All layers of the object. Any others that the key has are removed.
        layers: Box<[Layer]>,
    },
    /// Stores an object without layers, which is described by a delta from the key's previous row. Only the store itself
    /// creates this form of a put (`edits.rs`).
    EditObject { name: RowKey, digest: Digest, base: Digest, delta: Bytes },
    /// Removes an object and its layers.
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
    /// is committed, the store opens only with an [`Options::supported_version`](crate::raw::Options::supported_version)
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

    /// Returns the approximate size of the batch in bytes.
    pub(crate) fn size(&self) -> usize {
        const OP_OVERHEAD_BYTES: usize = 40;
        let payload = |op: &BatchOp| match op {
            BatchOp::PutObject { name, value, layers, .. } => {
                name.key.len() + value.len() + layers::memory_of(layers)
            }
            BatchOp::EditObject { name, delta, .. } => name.key.len() + delta.len(),
            BatchOp::DeleteObject { name } => name.key.len(),
            BatchOp::Partition { record, .. } => record.len(),
            BatchOp::PartitionDelta { delta, .. } => delta.len(),
            BatchOp::Meta { name, value } => name.len() + value.len(),
            BatchOp::Leaf { .. } | BatchOp::Split { .. } | BatchOp::TestNext => 0,
        };
        OP_OVERHEAD_BYTES * (1 + self.ops.len()) + self.ops.iter().map(payload).sum::<usize>()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.required_version().encode_to(out);
        out.put_u32_le(self.ops.len() as u32);
        for op in &self.ops {
            op.encode(out);
        }
    }

    /// Returns `true` if an encoded batch has a version or a tag that this program does not know.
    pub(crate) fn is_newer(bytes: &Bytes) -> bool {
        matches!(Self::decode(bytes), Err(BatchDecodeError::Newer))
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, BatchDecodeError> {
        let mut rest = bytes.clone();
        let version: ClusterVersion = get(&mut rest)?;
        ClusterVersion::TEST_NEXT.check_readable(version)?;
        let count = rest.try_get_u32_le()? as usize;
        if count > rest.len() {
            return Err(BatchDecodeError::Malformed);
        }
        let mut ops = Vec::new();
        for _ in 0..count {
            let op = BatchOp::decode(&mut rest)?;
            version.check_readable(op.required_version())?;
            ops.push(op);
        }
        if rest.is_empty() { Ok(Self { version, ops }) } else { Err(BatchDecodeError::Malformed) }
    }
}

impl BatchOp {
    /// Returns the cluster version that introduced this kind of operation.
    const fn required_version(&self) -> ClusterVersion {
        match self {
            Self::TestNext => ClusterVersion::TEST_NEXT,
            Self::EditObject { .. } => ClusterVersion::SECOND,
            _ => ClusterVersion::FIRST,
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::PutObject { name, digest, value, layers } => {
                out.put_u8(if layers.is_empty() { 1 } else { 8 });
                name.encode_to(out);
                out.put_u128_le(digest.0);
                put_bytes(out, value);
                if !layers.is_empty() {
                    put_layers(out, layers);
                }
            }
            Self::DeleteObject { name } => {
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
            Self::EditObject { name, digest, base, delta } => {
                out.put_u8(10);
                name.encode_to(out);
                out.put_u128_le(digest.0);
                out.put_u128_le(base.0);
                put_bytes(out, delta);
            }
        }
    }

    fn decode(rest: &mut Bytes) -> Result<Self, BatchDecodeError> {
        Ok(match rest.try_get_u8()? {
            tag @ (1 | 8) => Self::PutObject {
                name: get(rest)?,
                digest: Digest(rest.try_get_u128_le()?),
                value: get_bytes(rest)?,
                layers: if tag == 8 { get_layers(rest)? } else { Box::default() },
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
            9 => Self::TestNext,
            10 => Self::EditObject {
                name: get(rest)?,
                digest: Digest(rest.try_get_u128_le()?),
                base: Digest(rest.try_get_u128_le()?),
                delta: get_bytes(rest)?,
            },
            _ => return Err(BatchDecodeError::Newer),
        })
    }
}

fn put_layers(out: &mut Vec<u8>, layers: &[Layer]) {
    out.put_u32_le(layers.len() as u32);
    for layer in layers {
        out.put_u128_le(layer.id);
        out.put_u8(u8::from(layer.bytes.is_some()));
        out.put_u32_le(layer.length);
        out.extend_from_slice(layer.bytes.as_deref().unwrap_or_default());
    }
}

fn get_layers(rest: &mut Bytes) -> Result<Box<[Layer]>, BatchDecodeError> {
    let mut layers = Vec::new();
    for _ in 0..rest.try_get_u32_le()? {
        let id = rest.try_get_u128_le()?;
        layers.push(match rest.try_get_u8()? {
            0 => Layer::kept(id, rest.try_get_u32_le()? as usize),
            // A reader may hold a layer for long, which must not keep the log segment in memory.
            1 => Layer::new(id, Bytes::copy_from_slice(&get_bytes(rest)?)),
            _ => return Err(BatchDecodeError::Newer),
        });
    }
    Ok(layers.into())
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
                BatchOp::PutObject {
                    name: name(Namespace::Data, "k"),
                    digest: Digest(4),
                    value: "v".into(),
                    layers: Box::default(),
                },
                BatchOp::PutObject {
                    name: name(Namespace::Hint(9), "k"),
                    digest: Digest(4),
                    value: "h".into(),
                    layers: Box::default(),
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
            let bytes = encode(&batch);
            assert_eq!(WriteBatch::decode(&bytes), Ok(batch));
            bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
        };
        assert_eq!(hex(batch()), include_str!("../tests/golden/batch-1.hex").trim());
        // `Split` is not in the golden file. Logs contain it only after a partition split.
        let split = BatchOp::Split { partition: PartitionId { prefix: 6, depth: 4 } };
        assert_eq!(hex(WriteBatch::new(vec![split])), "0101000000070600000004");
        let next = WriteBatch { version: ClusterVersion::TEST_NEXT, ops: vec![BatchOp::TestNext] };
        assert_eq!(hex(next), "030100000009");
        let layers = [Layer::kept(2, 3), Layer::new(5, "l".into())].into();
        let put =
            BatchOp::PutObject { name: RowKey::default(), digest: Digest(4), value: "v".into(), layers };
        let expected = format!(
            "0101000000 08 01{0:024} 04{0:030} 0100000076 02000000 02{0:030} 00 03000000 05{0:030} 01 010000006c",
            0
        );
        assert_eq!(hex(WriteBatch::new(vec![put])), expected.replace(' ', ""));
        let edit = BatchOp::EditObject {
            name: RowKey::default(),
            digest: Digest(4),
            base: Digest(5),
            delta: "d".into(),
        };
        let expected = format!("0201000000 0a 01{0:024} 04{0:030} 05{0:030} 0100000064", 0);
        assert_eq!(
            hex(WriteBatch { version: ClusterVersion::SECOND, ops: vec![edit] }),
            expected.replace(' ', "")
        );
    }

    fn encode(batch: &WriteBatch) -> Bytes {
        let mut bytes = Vec::new();
        batch.encode(&mut bytes);
        bytes.into()
    }

    #[test]
    fn truncated_batch_is_rejected() {
        let bytes = encode(&batch());
        assert_eq!(WriteBatch::decode(&bytes), Ok(batch()));
        for end in 0..bytes.len() {
            assert_eq!(
                WriteBatch::decode(&bytes.slice(..end)),
                Err(BatchDecodeError::Malformed),
                "truncated at {end}"
            );
        }
    }
}
