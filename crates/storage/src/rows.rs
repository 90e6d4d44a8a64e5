//! The key and value formats of engine rows.
//!
//! The first byte of a key is its type. The rest is, for data `hash u64 BE ‖ key`, for hints
//! `target u64 BE ‖ hash u64 BE ‖ key`, for indexes `build u64 BE ‖ row`, for leaves `prefix u32 BE ‖ depth ‖ number u32 BE`, for partitions
//! `prefix u32 BE ‖ depth`, for meta records `name`, and for chunks
//! `hash u64 BE ‖ id u64 BE ‖ number u32 BE`. One more row contains the sequence number of the last
//! checkpoint. A partition's data is thus a contiguous range of hashes, and splitting a partition moves no
//! objects.
//!
//! Every value starts with a CRC-32 of its key and content. The content of a data row is
//! `digest u128 ‖ 0 ‖ object`. Objects over 4 KiB are stored in separate chunks of at most 16 KiB, and their
//! row contains only the header `digest ‖ 1 ‖ length u32 ‖ id u64`. Chunks limit the size of an engine's
//! blocks, which a merge holds for each run, and which a read of a neighboring key must load. sled would also store large
//! values in files that it never syncs.
//!
//! If an object has layers (`layers.rs`), `2 ‖ count u32 ‖ (id u128 ‖ length u32)*` follows its digest. Each layer is stored in
//! chunks whose key is a type followed by `key of the row ‖ id u128 BE ‖ number u32 BE`.
//!
//! An object with chunks also has an empty *chunk marker*, whose key is a type followed by the key of its row. The markers are
//! stored together, so a checkpoint finds the chunks to remove without reading every row that it replaces.

use bytes::{Buf, BufMut, Bytes};
use gramme_engine::{Engine, EngineError, EngineOp};
use gramme_merkle::{Digest, Leaf};
use gramme_ring::PartitionId;

use crate::batch::{Namespace, RowKey, get_bytes, get_leaf, put_bytes};
use crate::buffer::PartitionState;
use crate::error::ReadError;
use crate::layers::{self, Layer, Row};

/// The size of one chunk of a large object.
///
/// An engine page contains a few dozen rows. It must stay far below the size at which sled writes pages to
/// separate files, which it does not sync.
pub(crate) const CHUNK_BYTES: usize = 16 << 10;

const TAG_DATA: u8 = 1;
const TAG_LEAF: u8 = 2;
const TAG_PARTITION: u8 = 3;
const TAG_META: u8 = 4;
const TAG_CHUNK: u8 = 5;
const TAG_CHECKPOINT: u8 = 6;
const TAG_HINT: u8 = 7;
const TAG_INDEX: u8 = 8;
const TAG_CHUNK_MARKER: u8 = 9;
const TAG_LAYER: u8 = 10;

/// The largest object that is stored in its own row instead of in chunks.
const INLINE_BYTES: usize = 4 << 10;

const INLINE: u8 = 0;
const CHUNKED: u8 = 1;
const LAYERED: u8 = 2;

pub(crate) fn leaf_prefix() -> [u8; 1] {
    [TAG_LEAF]
}

pub(crate) fn partition_prefix() -> [u8; 1] {
    [TAG_PARTITION]
}

pub(crate) fn meta_prefix() -> [u8; 1] {
    [TAG_META]
}

/// Returns the common prefix of all engine keys in a namespace.
pub(crate) fn namespace_prefix(namespace: Namespace) -> Vec<u8> {
    match namespace {
        Namespace::Data => vec![TAG_DATA],
        Namespace::Hint(target) => [&[TAG_HINT], &target.to_be_bytes()[..]].concat(),
        Namespace::Index => vec![TAG_INDEX],
    }
}

/// Returns the smallest engine key for `hash` in a namespace.
pub(crate) fn hash_start_key(namespace: Namespace, hash: u64) -> Vec<u8> {
    let mut out = namespace_prefix(namespace);
    out.put_u64(hash);
    out
}

impl RowKey {
    pub(crate) fn engine_key(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(17 + self.key.len());
        out.extend_from_slice(&namespace_prefix(self.namespace));
        out.put_u64(self.hash);
        out.extend_from_slice(&self.key);
        out
    }

    /// Parses an engine key that is known to belong to `namespace`.
    pub(crate) fn from_engine_key_in(namespace: Namespace, key: &[u8]) -> Option<Self> {
        let (hash, rest) = key.get(namespace_prefix(namespace).len()..)?.split_first_chunk::<8>()?;
        Some(Self { namespace, hash: u64::from_be_bytes(*hash), key: Bytes::copy_from_slice(rest) })
    }
}

impl RowKey {
    /// Parses an engine key. Returns `None` if it belongs to no [`Namespace`].
    pub(crate) fn from_engine_key(key: &[u8]) -> Option<Self> {
        let namespace = match *key.first()? {
            TAG_DATA => Namespace::Data,
            TAG_HINT => Namespace::Hint(u64::from_be_bytes(*key.get(1..)?.first_chunk()?)),
            TAG_INDEX => Namespace::Index,
            _ => return None,
        };
        Self::from_engine_key_in(namespace, key)
    }
}

/// Returns the common prefix of the engine keys of all hints, for any target node.
pub(crate) fn hint_prefix() -> [u8; 1] {
    [TAG_HINT]
}

/// Returns the key hash that is embedded in an object's storage engine key. The object's chunks use the same
/// hash.
fn hash_of(key: &[u8]) -> Option<u64> {
    let skip = if key.first() == Some(&TAG_HINT) { 9 } else { 1 };
    key.get(skip..)?.first_chunk().map(|hash| u64::from_be_bytes(*hash))
}

/// Returns the key hashes of the data rows, chunks and layers whose engine keys lie between `first` and `last`, inclusive.
#[cfg(feature = "lsm")]
pub(crate) fn hashes_between(first: &[u8], last: &[u8]) -> Vec<std::ops::RangeInclusive<u64>> {
    let hashes = |prefix: &[u8]| {
        let padded_hash = |key: &[u8], padding: u8| {
            let rest = key.strip_prefix(prefix).unwrap_or_default();
            u64::from_be_bytes(std::array::from_fn(|at| rest.get(at).copied().unwrap_or(padding)))
        };
        let overlaps = (first <= prefix || first.starts_with(prefix)) && last >= prefix;
        overlaps.then(|| padded_hash(first, 0)..=padded_hash(last, u8::MAX))
    };
    let prefixes: [&[u8]; 3] = [&[TAG_DATA], &[TAG_CHUNK], &[TAG_LAYER, TAG_DATA]];
    prefixes.into_iter().filter_map(hashes).collect()
}

pub(crate) fn partition_key(partition: PartitionId) -> Vec<u8> {
    let mut out = vec![TAG_PARTITION];
    out.put_u32(partition.prefix);
    out.put_u8(partition.depth);
    out
}

pub(crate) fn leaf_key(partition: PartitionId, number: u32) -> Vec<u8> {
    let mut out = vec![TAG_LEAF];
    out.put_u32(partition.prefix);
    out.put_u8(partition.depth);
    out.put_u32(number);
    out
}

/// Parses the key of a partition row or leaf row into the partition and, for a leaf, its index.
pub(crate) fn parse_partition_key(mut key: &[u8]) -> Option<(PartitionId, Option<u32>)> {
    key = key.get(1..)?;
    let partition = PartitionId { prefix: key.try_get_u32().ok()?, depth: key.try_get_u8().ok()? };
    let is_valid = partition.depth <= gramme_ring::MAX_DEPTH && partition.prefix >> partition.depth == 0;
    let number = if key.is_empty() { None } else { Some(key.try_get_u32().ok()?) };
    (is_valid && key.is_empty()).then_some((partition, number))
}

/// Returns the key of the row that stores the last checkpoint's sequence number (u64 LE).
pub(crate) fn checkpoint_key() -> Vec<u8> {
    vec![TAG_CHECKPOINT]
}

pub(crate) fn meta_key(name: &[u8]) -> Vec<u8> {
    [&[TAG_META], name].concat()
}

fn chunk_marker_key(name: &[u8]) -> Vec<u8> {
    [&[TAG_CHUNK_MARKER], name].concat()
}

fn chunk_key(hash: u64, id: u64, number: u32) -> Vec<u8> {
    let mut out = Vec::with_capacity(21);
    out.put_u8(TAG_CHUNK);
    out.put_u64(hash);
    out.put_u64(id);
    out.put_u32(number);
    out
}

/// Returns the common prefix of the layers of the rows whose engine keys start with `name`.
pub(crate) fn layer_prefix(name: &[u8]) -> Vec<u8> {
    [&[TAG_LAYER], name].concat()
}

fn layer_key(name: &[u8], id: u128, number: u32) -> Vec<u8> {
    [&[TAG_LAYER][..], name, &id.to_be_bytes()[..], &number.to_be_bytes()[..]].concat()
}

/// Parses the key of a layer's chunk into the engine key of its object and the layer's ID.
pub(crate) fn parse_layer_key(key: &[u8]) -> Option<(&[u8], u128)> {
    let (rest, _number) = key.get(1..)?.split_last_chunk::<4>()?;
    let (name, id) = rest.split_last_chunk::<16>()?;
    Some((name, u128::from_be_bytes(*id)))
}

pub(crate) fn append_checksum(key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(4 + value.len());
    out.put_u32_le(checksum(key, value));
    out.extend_from_slice(value);
    out
}

pub(crate) fn verify_checksum(key: &[u8], checksummed: &Bytes) -> Result<Bytes, ReadError> {
    let (expected, value) = checksummed
        .split_first_chunk::<4>()
        .ok_or(ReadError::Corrupt("the value is too short to contain a checksum"))?;
    if checksum(key, value) != u32::from_le_bytes(*expected) {
        return Err(ReadError::Corrupt("checksum mismatch"));
    }
    Ok(checksummed.slice(4..))
}

fn checksum(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// Adds the operations that store an object, in chunks if it is large. `id` must not have been used for this row before.
pub(crate) fn put_data(
    name: Vec<u8>,
    digest: Digest,
    value: &[u8],
    layers: &[Layer],
    id: u64,
    ops: &mut Vec<EngineOp>,
) {
    let mut header = Vec::with_capacity(4 + 17 + if value.len() > INLINE_BYTES { 12 } else { value.len() });
    // The checksum is filled in last, so that the object is copied only once.
    header.put_u32_le(0);
    header.put_u128_le(digest.0);
    if value.len() > INLINE_BYTES || !layers.is_empty() {
        let marker = chunk_marker_key(&name);
        let checksummed = append_checksum(&marker, &[]);
        ops.push(EngineOp::Put(marker, checksummed));
    }
    if !layers.is_empty() {
        header.put_u8(LAYERED);
        header.put_u32_le(layers.len() as u32);
    }
    for layer in layers {
        header.put_u128_le(layer.id);
        header.put_u32_le(layer.length);
        if let Some(bytes) = &layer.bytes {
            put_chunks(bytes, |number| layer_key(&name, layer.id, number), ops);
        }
    }
    if value.len() <= INLINE_BYTES {
        header.put_u8(INLINE);
        header.extend_from_slice(value);
    } else {
        let hash = hash_of(&name).unwrap_or(0);
        header.put_u8(CHUNKED);
        header.put_u32_le(value.len() as u32);
        header.put_u64_le(id);
        put_chunks(value, |number| chunk_key(hash, id, number), ops);
    }
    let sum = checksum(&name, &header[4..]);
    header[..4].copy_from_slice(&sum.to_le_bytes());
    ops.push(EngineOp::Put(name, header));
}

fn put_chunks(value: &[u8], key_of: impl Fn(u32) -> Vec<u8>, ops: &mut Vec<EngineOp>) {
    for (number, chunk) in (0..).zip(value.chunks(CHUNK_BYTES)) {
        let key = key_of(number);
        let checksummed = append_checksum(&key, chunk);
        ops.push(EngineOp::Put(key, checksummed));
    }
}

const fn chunk_numbers(length: usize) -> std::ops::Range<u32> {
    0..length.div_ceil(CHUNK_BYTES) as u32
}

/// Adds the operations that remove the chunks of a stored object, if it has any, except those of the layers `kept`.
pub(crate) fn remove_chunks(
    engine: &dyn Engine,
    name: &[u8],
    kept: &[Layer],
    ops: &mut Vec<EngineOp>,
) -> Result<(), EngineError> {
    let marker = chunk_marker_key(name);
    if kept.is_empty() && engine.get(&marker)?.is_none() {
        return Ok(());
    }
    // If the header is corrupt, its chunks stay, which wastes disk space but loses no data.
    if let Some(header) = intact_header(engine, name)? {
        if let ValueLocation::Chunked { length, id } = header.location
            && let Some(hash) = hash_of(name)
        {
            ops.extend(chunk_numbers(length).map(|number| EngineOp::Remove(chunk_key(hash, id, number))));
        }
        for layer in header.layers.iter().filter(|layer| !layers::contains(kept, layer.id)) {
            let keys = chunk_numbers(layer.length as usize).map(|number| layer_key(name, layer.id, number));
            ops.extend(keys.map(EngineOp::Remove));
        }
    }
    // A crash can interrupt the operations before the marker is put again.
    if kept.is_empty() {
        ops.push(EngineOp::Remove(marker));
    }
    Ok(())
}

fn intact_header(engine: &dyn Engine, name: &[u8]) -> Result<Option<RowHeader>, EngineError> {
    Ok(engine.get(name)?.and_then(|header| verify_checksum(name, &header).and_then(decode_header).ok()))
}

/// Returns `true` if the engine's row `name` lists the layer `id`, or has a newer format.
pub(crate) fn may_have_layer(engine: &dyn Engine, name: &[u8], id: u128) -> Result<bool, EngineError> {
    Ok(intact_header(engine, name)?.is_some_and(|header| {
        layers::contains(&header.layers, id) || matches!(header.location, ValueLocation::Unknown)
    }))
}

/// Reads an object's digest without reading its chunks.
pub(crate) fn read_digest(name: &[u8], checksummed_header: &Bytes) -> Result<Digest, ReadError> {
    Ok(decode_header(verify_checksum(name, checksummed_header)?)?.digest)
}

/// Reads an object, including its chunks and layers.
pub(crate) fn get_data(
    engine: &dyn Engine,
    name: &[u8],
    checksummed_header: &Bytes,
) -> Result<Row, ReadError> {
    let RowHeader { location, layers, .. } = decode_header(verify_checksum(name, checksummed_header)?)?;
    let value = match location {
        ValueLocation::Inline(value) => value,
        ValueLocation::Chunked { length, id } => {
            let hash = hash_of(name).ok_or(ReadError::Corrupt("the key is too short"))?;
            collect_chunks(engine, length, |number| chunk_key(hash, id, number))?
        }
        ValueLocation::Unknown => return Err(ReadError::NewerFormat),
    };
    Ok(Row { value, layers: read_layers(engine, name, &layers)? })
}

/// Completes a buffered object with the layers that only the engine has.
pub(crate) fn complete(
    engine: &dyn Engine,
    name: &RowKey,
    value: Bytes,
    layers: &[Layer],
) -> Result<Row, ReadError> {
    let layers =
        if layers.is_empty() { Vec::new() } else { read_layers(engine, &name.engine_key(), layers)? };
    Ok(Row { value, layers })
}

fn read_layers(engine: &dyn Engine, name: &[u8], layers: &[Layer]) -> Result<Vec<Bytes>, ReadError> {
    let read = |layer: &Layer| match &layer.bytes {
        Some(bytes) => Ok(bytes.clone()),
        None => collect_chunks(engine, layer.length as usize, |number| layer_key(name, layer.id, number)),
    };
    layers.iter().map(read).collect()
}

fn collect_chunks(
    engine: &dyn Engine,
    length: usize,
    key_of: impl Fn(u32) -> Vec<u8>,
) -> Result<Bytes, ReadError> {
    let mut value = Vec::with_capacity(length);
    for key in chunk_numbers(length).map(key_of) {
        let checksummed = engine.get(&key)?.ok_or(ReadError::Corrupt("a chunk is missing"))?;
        value.extend_from_slice(&verify_checksum(&key, &checksummed)?);
    }
    if value.len() == length {
        Ok(value.into())
    } else {
        Err(ReadError::Corrupt("the chunks do not match the object's length"))
    }
}

struct RowHeader {
    digest: Digest,
    layers: Vec<Layer>,
    location: ValueLocation,
}

enum ValueLocation {
    Inline(Bytes),
    Chunked {
        length: usize,
        id: u64,
    },
    /// A location that a newer version added. The row must be kept.
    Unknown,
}

fn decode_header(mut header: Bytes) -> Result<RowHeader, ReadError> {
    let corrupt = |_| ReadError::Corrupt("the header is too short");
    let digest = Digest(header.try_get_u128_le().map_err(corrupt)?);
    let mut layers = Vec::new();
    if header.first() == Some(&LAYERED) {
        header.advance(1);
        for _ in 0..header.try_get_u32_le().map_err(corrupt)? {
            let id = header.try_get_u128_le().map_err(corrupt)?;
            layers.push(Layer::kept(id, header.try_get_u32_le().map_err(corrupt)? as usize));
        }
    }
    let location = match header.try_get_u8().map_err(corrupt)? {
        INLINE => ValueLocation::Inline(header),
        CHUNKED => ValueLocation::Chunked {
            length: header.try_get_u32_le().map_err(corrupt)? as usize,
            id: header.try_get_u64_le().map_err(corrupt)?,
        },
        _ => ValueLocation::Unknown,
    };
    Ok(RowHeader { digest, layers, location })
}

/// Encodes a partition's stored metadata: its key count and digest sum, its last full record, and the
/// incremental changes that follow.
pub(crate) fn encode_partition(state: &PartitionState) -> Vec<u8> {
    let mut out = Vec::new();
    out.extend_from_slice(&state.total.to_bytes());
    put_bytes(&mut out, &state.record);
    out.put_u32_le(state.deltas.len() as u32);
    for delta in &state.deltas {
        put_bytes(&mut out, delta);
    }
    out
}

pub(crate) fn decode_partition(mut bytes: Bytes) -> Option<PartitionState> {
    let total = get_leaf(&mut bytes).ok()?;
    let record = get_bytes(&mut bytes).ok()?;
    let count = bytes.try_get_u32_le().ok()? as usize;
    if count > bytes.len() {
        return None;
    }
    let deltas = (0..count).map(|_| get_bytes(&mut bytes).ok()).collect::<Option<_>>()?;
    Some(PartitionState { total, record, deltas })
}

/// Decodes a Merkle tree leaf from the value of its storage engine row.
pub(crate) fn decode_leaf(bytes: &Bytes) -> Option<Leaf> {
    Leaf::from_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use gramme_engine::{EngineKind, scan_prefix};

    use super::*;
    use crate::raw::Options;

    #[test]
    fn replaced_object_leaves_no_chunk_or_marker() {
        for kind in EngineKind::ALL {
            let directory = tempfile::tempdir().expect("a directory");
            let engine =
                kind.create(directory.path(), Options::new(*kind, 0).engine_sizes()).expect("an engine");
            let name = hash_start_key(Namespace::Data, 7);
            for (id, (chunks, expected_rows)) in (0..).zip([(3, 5), (1, 3), (2, 4), (0, 1)]) {
                let mut ops = Vec::new();
                remove_chunks(&*engine, &name, &[], &mut ops).expect("a read");
                put_data(name.clone(), Digest(0), &vec![0; chunks * CHUNK_BYTES], &[], id, &mut ops);
                engine.apply(ops).expect("a write");
                let mut rows = 0;
                scan_prefix(&*engine, &[], &mut |_, _| rows += 1).expect("a scan");
                assert_eq!(rows, expected_rows, "{kind:?}");
            }
        }
    }
}
