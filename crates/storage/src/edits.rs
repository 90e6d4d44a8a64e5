//! Logs a small change to a large value as an *edit*: a delta from the key's previous row.
//!
//! That row must be in the active memtable. A replay starts at or before that memtable's first batch, so it always has the
//! row too, whatever the engine contains. The first write to a key after each checkpoint therefore logs the whole value.

use std::borrow::Cow;
use std::collections::HashMap;

use bytes::Bytes;
use gramme_base::{ClusterVersion, delta};
use gramme_merkle::Digest;

use crate::batch::{BatchOp, RowKey, WriteBatch};
use crate::buffer::Buffer;
use crate::shared::Shared;

/// The size from which a value may be logged as an edit.
const MIN_EDITED_BYTES: usize = 4 << 10;

/// The digest and the value of a row without layers.
pub(crate) type Base = (Digest, Bytes);

/// Returns a group of batches in the form in which it is logged. The buffer must not be frozen before they are.
pub(crate) fn shorten<'a>(
    shared: &Shared,
    batches: &'a [(u64, WriteBatch)],
) -> Vec<(u64, Cow<'a, WriteBatch>)> {
    let mut logged: Vec<_> =
        batches.iter().map(|(sequence, batch)| (*sequence, Cow::Borrowed(batch))).collect();
    let is_large =
        |op: &BatchOp| matches!(op, BatchOp::PutObject { value, .. } if value.len() >= MIN_EDITED_BYTES);
    if !batches
        .iter()
        .any(|(_, batch)| batch.version >= ClusterVersion::SECOND && batch.ops.iter().any(is_large))
    {
        return logged;
    }
    // The rows that the group has changed so far.
    let mut latest = HashMap::<&RowKey, Option<Base>>::new();
    for ((_, batch), (_, shortened)) in batches.iter().zip(&mut logged) {
        for (at, op) in batch.ops.iter().enumerate() {
            let (name, new) = match op {
                BatchOp::PutObject { name, digest, value, layers } if layers.is_empty() => {
                    (name, Some((*digest, value.clone())))
                }
                BatchOp::PutObject { name, .. } | BatchOp::DeleteObject { name } => (name, None),
                _ => continue,
            };
            if let Some((digest, value)) =
                new.as_ref().filter(|_| is_large(op) && batch.version >= ClusterVersion::SECOND)
                && let Some((base, old)) =
                    latest.get(name).cloned().unwrap_or_else(|| shared.buffer().active_base(name))
                && let Some(delta) = delta::encode(&old, value, 0..value.len(), delta::USEFUL_PERCENT)
            {
                shortened.to_mut().ops[at] =
                    BatchOp::EditObject { name: name.clone(), digest: *digest, base, delta: delta.into() };
            }
            latest.insert(name, new);
        }
    }
    logged
}

/// Returns the value that a replayed edit describes, or `None` if the log has lost its base.
pub(crate) fn resolve(buffer: &Buffer, name: &RowKey, base: Digest, delta: &[u8]) -> Option<Bytes> {
    let (_, old) = buffer.active_base(name).filter(|(digest, _)| *digest == base)?;
    delta::apply(&old, delta, delta::MAX_COPIES * old.len() + delta.len()).map(Bytes::from)
}
