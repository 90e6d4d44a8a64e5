//! Exports rows from a cluster and restores rows into it, for backups.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_admin::rows::Row;
use gramme_api::{
    BucketProperties, ClientGet, ClientPut, ClientRequest, ExportPage, GetResult, LeafDigests, Response,
    ScanBound, Scope,
};
use gramme_object::{
    Command, ConflictResolution, ETag, Expiry, Key, MutationError, Object, Precondition, TimeBounds,
    VisibleObject, VisibleSibling, WriteOp,
};
use gramme_quorum::{GetError, GetOptions, PutError, PutOptions, Quorum};
use gramme_ring::{NodeId, PartitionId};
use gramme_runtime::driver::Handle;
use gramme_runtime::requests::{RequestError, read, write};
use tokio::task::JoinSet;

/// The maximum number of keys that are restored concurrently.
const MAX_CONCURRENT_RESTORES: usize = 64;
const SHUTTING_DOWN: RequestError = RequestError::ShuttingDown { is_write: false };

/// Converts the read error of a backup request to a request error. The replica returns `Other` only if the
/// partition does not exist.
fn to_request_error(error: GetError) -> RequestError {
    if error == GetError::Other { RequestError::UnknownPartition } else { RequestError::Get(error) }
}

/// One page of a partition's exported rows, up to and including the bound `through`.
pub(super) struct ExportedRows {
    pub(crate) rows: Vec<Row>,
    pub(crate) through: ScanBound,
    pub(crate) missing: Vec<NodeId>,
}

pub(crate) async fn leaves(
    handle: &Handle,
    partition: PartitionId,
    is_partial: bool,
    timeout_ms: u32,
) -> Result<LeafDigests, RequestError> {
    match handle.request(ClientRequest::Leaves { partition, is_partial, timeout_ms }).await {
        Some(Response::Leaves(result)) => result.map_err(to_request_error),
        _ => Err(SHUTTING_DOWN),
    }
}

/// Reads one page of the rows in a hash range from all owners of a partition.
///
/// Keys on which the owners currently disagree are read with an ordinary get.
pub(crate) async fn export_rows(
    handle: &Handle,
    partition: PartitionId,
    (first, after, last): (Option<u64>, Option<Key>, Option<u64>),
    is_partial: bool,
    read_options: &GetOptions,
) -> Result<ExportedRows, RequestError> {
    let request = ClientRequest::ExportRange {
        partition,
        first,
        last,
        after,
        is_partial,
        timeout_ms: read_options.timeout_ms,
    };
    let Some(Response::ExportRange(result)) = handle.request(request).await else {
        return Err(SHUTTING_DOWN);
    };
    let ExportPage { rows, divergent, through, responded, missing } = result.map_err(to_request_error)?;
    // A write may exist on only one owner, so read from every owner that responded.
    let r = if missing.is_empty() { Quorum::All } else { Quorum::Count(responded) };
    let read_options = GetOptions { r, ..read_options.clone() };
    let mut rows: Vec<Row> = rows.into_iter().map(|(hash, key, object)| Row { hash, key, object }).collect();
    for (hash, key) in divergent {
        let found = read(handle, ClientGet::new(key.clone(), read_options.clone())).await?;
        rows.push(Row { hash, key, object: found.object.to_backup_row() });
    }
    rows.sort_by(|a, b| (a.hash, &a.key).cmp(&(b.hash, &b.key)));
    Ok(ExportedRows { rows, through, missing })
}

/// The result of restoring backup rows: the numbers of values written and skipped, and the keys that failed.
#[derive(Debug, Default)]
pub(super) struct RestoreResult {
    pub(crate) written: u64,
    /// The number of values that a restore skipped because they already existed or, under last-writer-wins,
    /// the key already had a value.
    pub(crate) skipped: u64,
    /// The keys that could not be restored completely, with their errors.
    pub(crate) failed: Vec<(Key, RequestError)>,
}

/// Restores backup rows by writing each missing value as a new version.
///
/// Existing values remain as siblings. An interrupted restore can be repeated. A rejected key does not
/// prevent other keys from being restored.
pub(crate) async fn restore(
    handle: &Handle,
    rows: Vec<Row>,
    read_options: &GetOptions,
    now: u64,
) -> Result<RestoreResult, RequestError> {
    let (mut all, mut tasks) = (RestoreResult::default(), JoinSet::new());
    let mut properties_cache: BTreeMap<Scope, BucketProperties> = BTreeMap::new();
    let mut add = |(key, restored): (Key, Result<RestoreResult, RequestError>)| match restored {
        Ok(restored) => {
            all.written += restored.written;
            all.skipped += restored.skipped;
        }
        Err(error) => all.failed.push((key, error)),
    };
    for Row { key, object, .. } in rows {
        let scope = Scope {
            bucket_type: key.bucket_type().to_owned(),
            bucket: Some(Bytes::copy_from_slice(key.bucket())),
        };
        let properties = match properties_cache.get(&scope) {
            Some(properties) => *properties,
            None => {
                let properties = match properties(handle, &scope).await {
                    Ok(properties) => properties,
                    Err(error) => {
                        add((key, Err(error)));
                        continue;
                    }
                };
                properties_cache.insert(scope, properties);
                properties
            }
        };
        let Ok(object) = Object::decode(&object) else {
            add((key.clone(), Err(RequestError::MalformedRow(key))));
            continue;
        };
        let object = object
            .visible(ConflictResolution::for_key(&key, properties.allow_mult), TimeBounds::exact(now))
            .unwrap_or_default();
        if tasks.len() >= MAX_CONCURRENT_RESTORES
            && let Some(finished) = tasks.join_next().await
        {
            add(finished.map_err(|_| RequestError::ShuttingDown { is_write: true })?);
        }
        let (handle, read_options) = (handle.clone(), read_options.clone());
        tasks.spawn(async move {
            let restored =
                restore_key(&handle, key.clone(), &object, &read_options, properties.allow_mult).await;
            (key, restored)
        });
    }
    while let Some(finished) = tasks.join_next().await {
        add(finished.map_err(|_| RequestError::ShuttingDown { is_write: true })?);
    }
    Ok(all)
}

async fn properties(handle: &Handle, scope: &Scope) -> Result<BucketProperties, RequestError> {
    match handle.request(ClientRequest::Properties(scope.clone())).await {
        Some(Response::Properties(Ok(properties))) => Ok(properties),
        Some(Response::Properties(Err(_))) => {
            Err(RequestError::Get(GetError::UnknownType(scope.bucket_type.clone())))
        }
        _ => Err(SHUTTING_DOWN),
    }
}

async fn restore_key(
    handle: &Handle,
    key: Key,
    object: &VisibleObject,
    read_options: &GetOptions,
    allow_mult: bool,
) -> Result<RestoreResult, RequestError> {
    let mut values: Vec<_> = object.siblings().filter(|sibling| !sibling.is_tombstone()).collect();
    values.sort_by_key(|sibling| sibling.timestamp);
    let mut restored = RestoreResult::default();
    let Some(newest) = values.last() else { return Ok(restored) };
    if key.is_strict() {
        return restore_strict_key(handle, key, newest, read_options.timeout_ms).await;
    }
    let found = read_all(handle, &key, read_options).await?;
    // Under last-writer-wins, the restored value would get a newer timestamp and replace the existing value.
    let is_hidden = !allow_mult && found.object.has_value();
    let mut existing: Vec<_> = found.object.siblings().collect();
    for value in values {
        let is_same = |other: &VisibleSibling<'_>| {
            (other.content, other.expires_at_ms) == (value.content, value.expires_at_ms)
        };
        if is_hidden || existing.iter().any(is_same) {
            restored.skipped += 1;
            continue;
        }
        match write(handle, blind_put(key.clone(), &value, read_options.timeout_ms)).await {
            Ok(_) => restored.written += 1,
            // The value expired during the restore.
            Err(RequestError::Put(PutError::Rejected(MutationError::ExpiryInPast))) => {}
            Err(error) => return Err(error),
        }
        existing.push(value);
    }
    Ok(restored)
}

/// Writes the value of a strict key unless the key has one.
///
/// The condition is part of the write, because a separate read would let the restore overwrite a lock that a
/// client acquires in between. The value receives a new fencing token.
async fn restore_strict_key(
    handle: &Handle,
    key: Key,
    value: &VisibleSibling<'_>,
    timeout_ms: u32,
) -> Result<RestoreResult, RequestError> {
    let precondition = Precondition { if_none_match: Some(vec![ETag::Any]), ..Precondition::default() };
    let mut restored = RestoreResult::default();
    match write(handle, ClientPut { precondition, ..blind_put(key, value, timeout_ms) }).await {
        Ok(_) => restored.written += 1,
        Err(RequestError::Put(PutError::Rejected(MutationError::PreconditionFailed(_)))) => {
            restored.skipped += 1;
        }
        // The value expired during the restore.
        Err(RequestError::Put(PutError::Rejected(MutationError::ExpiryInPast))) => {}
        Err(error) => return Err(error),
    }
    Ok(restored)
}

/// Reads a key from all its replicas during a restore, falling back to the requested read quorum if some are
/// unavailable.
///
/// A failed write may be stored on only one owner.
async fn read_all(handle: &Handle, key: &Key, read_options: &GetOptions) -> Result<GetResult, RequestError> {
    let all = GetOptions { r: Quorum::All, ..read_options.clone() };
    match read(handle, ClientGet::new(key.clone(), all)).await {
        Err(RequestError::Get(GetError::Unavailable(_))) => {
            read(handle, ClientGet::new(key.clone(), read_options.clone())).await
        }
        read => read,
    }
}

fn blind_put(key: Key, value: &VisibleSibling<'_>, timeout_ms: u32) -> ClientPut {
    let expiry = value.expires_at_ms.map_or(Expiry::Never, Expiry::At);
    let options = PutOptions { timeout_ms, ..PutOptions::default() };
    let change = match value.content.cloned() {
        Some(crdt) if crdt.is_crdt() => WriteOp::Commands(Command::replace(crdt.value(), expiry)),
        content => content.map_or(WriteOp::Delete, WriteOp::Put),
    };
    // With an explicit expiry, the commands may write a collection that merges have grown beyond its limit.
    ClientPut { change, expiry, options, is_restore: true, ..ClientPut::new(key, None) }
}
