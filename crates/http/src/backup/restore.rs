//! Writes the rows of a backup or import as new versions.
//!
//! Clients may write the same keys at the same time, so a missing key needs three precautions:
//!
//! - Before the restore, all hints are delivered. The owners then have every earlier write.
//! - The put requires that the key is absent on all owners. It thereby also supersedes a tombstone that only one still stores.
//! - The put is [backdated](PutOptions::backdate_to_ms) to that delivery. It loses to a put that another coordinator accepts
//!   meanwhile, which no precondition can exclude.
//!
//! The operator can waive the first two if nodes are unreachable.
//!
//! That put reads the owners itself, so a key that is probably missing is not read before it. Keys are expected to be like the
//! previous one, so that a repeated restore does not send every value in vain.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_admin::backup::{Existing, Outcome};
use gramme_admin::rows::Row;
use gramme_api::{ClientGet, ClientPut, ClientRequest, Response, Scope};
use gramme_gossip::MemberState;
use gramme_object::{
    Command, ConflictResolution, Content, ETag, Expiry, Key, MutationError, Object, TimeBounds, ValueView,
    VisibleObject, VisibleSibling, WriteOp,
};
use gramme_quorum::{GetError, GetOptions, PutError, PutOptions, Quorum, RetryClass};
use gramme_runtime::driver::Handle;
use gramme_runtime::requests::{RequestError, read, write};
use hyper::http::StatusCode;
use tokio::task::JoinSet;

use super::restore_memory::MemoryPlan;
use crate::error::HttpError;

/// The maximum number of keys that are restored concurrently.
const MAX_CONCURRENT_RESTORES: usize = 64;
const SHUTTING_DOWN: RequestError = RequestError::ShuttingDown { is_write: true };

type KeyResult = (Key, Result<Outcome, HttpError>);

#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) existing: Existing,
    pub(super) is_dry_run: bool,
    /// The time before which all writes have reached their owners, in Unix milliseconds. `None` if the operator accepts that
    /// nodes are unreachable.
    pub(super) delivered_at_ms: Option<u64>,
    pub(super) read: GetOptions,
}

/// Restores `rows`, and returns the result for each key. A key that fails does not prevent the others.
///
/// The caller must have reserved the memory of `memory_plan`.
pub(super) async fn restore(
    handle: &Handle,
    rows: Vec<Row>,
    memory_plan: &MemoryPlan,
    options: &Options,
) -> Result<Vec<KeyResult>, HttpError> {
    if options.delivered_at_ms.is_some() {
        check_members(handle).await?;
    }
    let mut results: Vec<KeyResult> = Vec::new();
    let mut tasks: JoinSet<(KeyResult, usize)> = JoinSet::new();
    let mut buckets = BTreeMap::new();
    let mut free_bytes = memory_plan.reserved_bytes();
    for (index, Row { key, object, .. }) in rows.into_iter().enumerate() {
        let need = match memory_plan.need(index) {
            Ok(need) => need,
            Err(error) => {
                results.push((key, Err(error)));
                continue;
            }
        };
        while (tasks.len() >= MAX_CONCURRENT_RESTORES || need > free_bytes)
            && let Some(finished) = tasks.join_next().await
        {
            let (result, freed_bytes) = finished.map_err(|_| SHUTTING_DOWN)?;
            results.push(result);
            free_bytes += freed_bytes;
        }
        // The reservation covers the largest row.
        free_bytes -= need;
        let resolution = conflict_resolution(handle, &key, &mut buckets).await;
        let expects_missing =
            matches!(results.last(), None | Some((_, Ok(Outcome::Restored | Outcome::Expired))));
        let handle = handle.clone();
        let options = options.clone();
        tasks.spawn(async move {
            let result =
                async { restore_key(&handle, &key, &object, resolution?, expects_missing, &options).await }
                    .await;
            ((key, result), need)
        });
    }
    while let Some(finished) = tasks.join_next().await {
        let (result, _) = finished.map_err(|_| SHUTTING_DOWN)?;
        results.push(result);
    }
    Ok(results)
}

/// Fails if a member is unreachable, because it may be accepting writes as a fallback.
async fn check_members(handle: &Handle) -> Result<(), HttpError> {
    let Some(Response::Status(status)) = handle.request(ClientRequest::Status).await else {
        return Err(HttpError::shutting_down(false));
    };
    if status.nodes.iter().all(|node| node.state == MemberState::Alive) {
        return Ok(());
    }
    let message = "a node is unreachable, and may have newer values; see --allow-unreachable";
    Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "not-ready", message))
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
    expects_missing: bool,
    options: &Options,
) -> Result<Outcome, HttpError> {
    let now_ms = handle.shared.clock.unix_time().as_millis() as u64;
    let offload = &handle.shared.offload;
    let row_bytes = if key.is_crdt() { row.len() } else { 0 };
    let row = row.clone();
    let saved = offload.run(row_bytes, move || Object::decode(&row)).await;
    let saved = saved.map_err(|_| RequestError::MalformedRow(key.clone()))?;
    let saved = saved.visible(resolution, TimeBounds::exact(now_ms)).unwrap_or_default();
    if !saved.has_value() {
        return Ok(Outcome::Expired);
    }
    let read_options = match options.delivered_at_ms.filter(|_| !key.is_strict()) {
        Some(_) => GetOptions { r: Quorum::All, pr: Quorum::All, ..options.read.clone() },
        None => options.read.clone(),
    };
    let backdate_to_ms = options.delivered_at_ms.unwrap_or(now_ms);
    let has_siblings = resolution == ConflictResolution::Siblings;
    let existing = options.existing;
    let plan_puts = |current: VisibleObject| {
        let saved = saved.clone();
        let key = key.clone();
        let read_options = read_options.clone();
        offload.run(saved.collection_bytes() + current.collection_bytes(), move || {
            let (outcome, values) =
                plan(&distinct_values(&saved), &distinct_values(&current), has_siblings, existing);
            let puts: Vec<ClientPut> =
                values.iter().map(|value| put(key.clone(), value, &read_options)).collect();
            (outcome, puts)
        })
    };
    if expects_missing
        && !options.is_dry_run
        && let Ok([mut put]) = <[ClientPut; 1]>::try_from(plan_puts(VisibleObject::default()).await.1)
    {
        put.options.backdate_to_ms = Some(backdate_to_ms);
        put.precondition.if_none_match = Some(vec![ETag::Any]);
        match write(handle, put).await {
            Ok(_) => return Ok(Outcome::Restored),
            // Nothing was changed. The key may have a value, in which case even a full disk is no reason to fail.
            Err(RequestError::Put(error)) if !matches!(error.retry_class(), RetryClass::Indeterminate) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let found = read(handle, ClientGet::new(key.clone(), read_options.clone())).await?;
    let (outcome, puts) = plan_puts(found.object).await;
    if options.is_dry_run || puts.is_empty() {
        return Ok(outcome);
    }
    let mut has_written = false;
    for mut put in puts {
        put.options.backdate_to_ms = (outcome == Outcome::Restored).then_some(backdate_to_ms);
        match outcome {
            // Further values become siblings of the first one.
            _ if has_written => {}
            Outcome::Restored => put.precondition.if_none_match = Some(vec![ETag::Any]),
            Outcome::Replaced if !key.is_strict() => put.context = Some(found.context.clone()),
            _ => {}
        }
        match write(handle, put).await {
            Ok(_) => has_written = true,
            Err(RequestError::Put(PutError::Rejected(MutationError::PreconditionFailed(_)))) => {
                return Ok(Outcome::Skipped);
            }
            Err(RequestError::Put(PutError::Rejected(MutationError::ExpiryInPast))) => {}
            // A retry would skip the key, because it now has a value.
            Err(error) if has_written && options.existing == Existing::Skip => {
                let cause = HttpError::from(error);
                let message = format!(
                    "not all siblings were written; repeat with --existing keep-both: {}",
                    cause.message()
                );
                return Err(HttpError::new(StatusCode::CONFLICT, "partly-restored", message));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(if has_written { outcome } else { Outcome::Expired })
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
    match existing {
        _ if current.is_empty() => (Outcome::Restored, missing),
        _ if missing.is_empty() && current.len() == saved.len() => (Outcome::Unchanged, missing),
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
        collections.is_some_and(|(one, other)| has_same_members(one, other))
    };
    one.expires_at_ms == other.expires_at_ms && (one.content == other.content || is_same_collection())
}

/// Compares two CRDT values without decoding them as a whole, because no memory is reserved for a key's current value.
fn has_same_members(one: &Content, other: &Content) -> bool {
    match (&one.view(), &other.view()) {
        (ValueView::String(one), ValueView::String(other)) => one == other,
        (ValueView::Hash(one), ValueView::Hash(other)) => one.fields().eq(other.fields()),
        (ValueView::Set(one), ValueView::Set(other)) => one.names().eq(other.names()),
        (ValueView::SortedSet(one), ValueView::SortedSet(other)) => one.members().eq(other.members()),
        _ => false,
    }
}

/// Returns a put of `value` without a context. A strict key receives a new fencing token.
fn put(key: Key, value: &VisibleSibling<'_>, read_options: &GetOptions) -> ClientPut {
    let expiry = value.expires_at_ms.map_or(Expiry::Never, Expiry::At);
    let options = PutOptions { timeout_ms: read_options.timeout_ms, ..PutOptions::default() };
    let change = match value.content.cloned() {
        Some(crdt) if crdt.is_crdt() => WriteOp::Commands(Command::replace(crdt.value(), expiry)),
        content => content.map_or(WriteOp::Delete, WriteOp::Put),
    };
    let read_options = read_options.clone();
    // With an explicit expiry, the commands may write a collection that merges have grown beyond its limit.
    ClientPut { change, expiry, options, read_options, is_restore: true, ..ClientPut::new(key, None) }
}
