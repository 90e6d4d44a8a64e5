//! Writes the rows of a backup or import as new versions.
//!
//! Clients may write the same keys at the same time. A read decides what to do with a key, but a client's write can arrive
//! after it. A missing key is therefore written on the condition that it is still absent. That does not exclude a put
//! on another coordinator, so the write is also [backdated](PutOptions::backdate_to_ms), and loses to that put in a merge.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_admin::backup::{Existing, Outcome};
use gramme_admin::rows::Row;
use gramme_api::{ClientGet, ClientPut, ClientRequest, GetResult, Response, Scope};
use gramme_object::{
    Command, ConflictResolution, ETag, Expiry, Key, MutationError, Object, TimeBounds, VisibleObject,
    VisibleSibling, WriteOp,
};
use gramme_quorum::{GetError, GetOptions, PutError, PutOptions, Quorum};
use gramme_runtime::driver::Handle;
use gramme_runtime::requests::{RequestError, read, write};
use tokio::task::JoinSet;

/// The maximum number of keys that are restored concurrently.
const MAX_CONCURRENT_RESTORES: usize = 64;
const SHUTTING_DOWN: RequestError = RequestError::ShuttingDown { is_write: true };

#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) existing: Existing,
    pub(super) is_dry_run: bool,
    pub(super) read: GetOptions,
}

/// Restores `rows`, and returns the result for each key. A key that fails does not prevent the others.
pub(super) async fn restore(
    handle: &Handle,
    rows: Vec<Row>,
    options: &Options,
) -> Result<Vec<(Key, Result<Outcome, RequestError>)>, RequestError> {
    let (mut results, mut tasks, mut buckets) = (Vec::new(), JoinSet::new(), BTreeMap::new());
    for Row { key, object, .. } in rows {
        if tasks.len() >= MAX_CONCURRENT_RESTORES
            && let Some(finished) = tasks.join_next().await
        {
            results.push(finished.map_err(|_| SHUTTING_DOWN)?);
        }
        let resolution = conflict_resolution(handle, &key, &mut buckets).await;
        let (handle, options) = (handle.clone(), options.clone());
        tasks.spawn(async move {
            let result = async { restore_key(&handle, &key, &object, resolution?, &options).await }.await;
            (key, result)
        });
    }
    while let Some(finished) = tasks.join_next().await {
        results.push(finished.map_err(|_| SHUTTING_DOWN)?);
    }
    Ok(results)
}

/// Returns how the bucket of `key` resolves conflicts. `known` caches the results.
async fn conflict_resolution(
    handle: &Handle,
    key: &Key,
    known: &mut BTreeMap<Scope, ConflictResolution>,
) -> Result<ConflictResolution, RequestError> {
    let scope = Scope {
        bucket_type: key.bucket_type().to_owned(),
        bucket: Some(Bytes::copy_from_slice(key.bucket())),
    };
    if let Some(resolution) = known.get(&scope) {
        return Ok(*resolution);
    }
    match handle.request(ClientRequest::Properties(scope.clone())).await {
        Some(Response::Properties(Ok(properties))) => {
            Ok(*known.entry(scope).or_insert(ConflictResolution::for_key(key, properties.allow_mult)))
        }
        Some(Response::Properties(Err(_))) => {
            Err(RequestError::Get(GetError::UnknownType(scope.bucket_type)))
        }
        _ => Err(SHUTTING_DOWN),
    }
}

async fn restore_key(
    handle: &Handle,
    key: &Key,
    row: &Bytes,
    resolution: ConflictResolution,
    options: &Options,
) -> Result<Outcome, RequestError> {
    let now = TimeBounds::exact(handle.shared.clock.unix_time().as_millis() as u64);
    let saved = Object::decode(row).map_err(|_| RequestError::MalformedRow(key.clone()))?;
    let saved = saved.visible(resolution, now).unwrap_or_default();
    let saved = distinct_values(&saved);
    if saved.is_empty() {
        return Ok(Outcome::Expired);
    }
    let found = read_all(handle, key, &options.read).await?;
    let has_siblings = resolution == ConflictResolution::Siblings;
    let (outcome, values) = plan(&saved, &distinct_values(&found.object), has_siblings, options.existing);
    if options.is_dry_run {
        return Ok(outcome);
    }
    for (at, value) in values.iter().enumerate() {
        let mut put = put(key.clone(), value, options.read.timeout_ms);
        if outcome != Outcome::Replaced {
            put.options.backdate_to_ms = Some(value.timestamp.millis());
        }
        // Further values become siblings of the first one.
        if at == 0 && !found.object.has_value() {
            put.precondition.if_none_match = Some(vec![ETag::Any]);
        } else if at == 0 && outcome == Outcome::Replaced && !key.is_strict() {
            put.context = Some(found.context.clone());
        }
        match write(handle, put).await {
            Err(RequestError::Put(PutError::Rejected(MutationError::PreconditionFailed(_)))) => {
                return Ok(Outcome::Skipped);
            }
            // The value has just expired. Which of the others to write is decided again.
            Err(RequestError::Put(PutError::Rejected(MutationError::ExpiryInPast))) if values.len() > 1 => {
                return Err(RequestError::Put(PutError::ClockSkew));
            }
            Err(RequestError::Put(PutError::Rejected(MutationError::ExpiryInPast))) => {
                return Ok(Outcome::Expired);
            }
            written => drop(written?),
        }
    }
    Ok(outcome)
}

/// Decides what to do with a key that has the values `current`. Returns the `saved` values to write, in order.
fn plan<'a>(
    saved: &[VisibleSibling<'a>],
    current: &[VisibleSibling<'_>],
    has_siblings: bool,
    existing: Existing,
) -> (Outcome, Vec<VisibleSibling<'a>>) {
    let is_missing = |value: &VisibleSibling<'_>| !current.iter().any(|other| is_same(value, other));
    let missing: Vec<_> = saved.iter().copied().filter(is_missing).collect();
    // Siblings are written one at a time, so an interrupted restore leaves the first ones.
    let is_prefix = saved.get(..current.len()).is_some_and(|first| !first.iter().any(is_missing));
    match existing {
        _ if is_prefix && missing.is_empty() => (Outcome::Unchanged, missing),
        _ if is_prefix => (Outcome::Restored, missing),
        Existing::Replace => (Outcome::Replaced, saved.to_vec()),
        Existing::KeepBoth if has_siblings && missing.is_empty() => (Outcome::Unchanged, missing),
        Existing::KeepBoth if has_siblings => (Outcome::Merged, missing),
        Existing::Skip | Existing::KeepBoth => (Outcome::Skipped, Vec::new()),
    }
}

/// Returns the values of a key without duplicates, the oldest first.
fn distinct_values(object: &VisibleObject) -> Vec<VisibleSibling<'_>> {
    let mut values: Vec<VisibleSibling<'_>> = Vec::new();
    for sibling in object.siblings().filter(|sibling| !sibling.is_tombstone()) {
        if !values.iter().any(|other| is_same(&sibling, other)) {
            values.push(sibling);
        }
    }
    values.sort_by_key(|value| value.timestamp);
    values
}

fn is_same(one: &VisibleSibling<'_>, other: &VisibleSibling<'_>) -> bool {
    // The encoding of a collection also records its writers.
    let is_same_collection = || {
        let collections =
            one.content.zip(other.content).filter(|(one, other)| one.is_crdt() && other.is_crdt());
        collections.is_some_and(|(one, other)| one.value() == other.value())
    };
    one.expires_at_ms == other.expires_at_ms && (one.content == other.content || is_same_collection())
}

/// Reads a key from all its replicas, or from the requested quorum if some are unavailable.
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

/// Returns a put of `value` without a context. A strict key receives a new fencing token.
fn put(key: Key, value: &VisibleSibling<'_>, timeout_ms: u32) -> ClientPut {
    let expiry = value.expires_at_ms.map_or(Expiry::Never, Expiry::At);
    let options = PutOptions { timeout_ms, ..PutOptions::default() };
    let change = match value.content.cloned() {
        Some(crdt) if crdt.is_crdt() => WriteOp::Commands(Command::replace(crdt.value(), expiry)),
        content => content.map_or(WriteOp::Delete, WriteOp::Put),
    };
    // With an explicit expiry, the commands may write a collection that merges have grown beyond its limit.
    ClientPut { change, expiry, options, is_restore: true, ..ClientPut::new(key, None) }
}
