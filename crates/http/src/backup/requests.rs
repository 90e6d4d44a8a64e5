//! Copies rows from and to a cluster, for backups.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_admin::rows::Row;
use gramme_api::{
    ClientGet, ClientPut, ClientRequest, Excerpt, Found, LeafSums, Mark, Properties, Response, Scope,
};
use gramme_object::{Change, Command, Expiry, Key, Object, Refusal, Resolution, Sibling, Time};
use gramme_quorum::{GetError, GetOptions, PutError, PutOptions, Threshold};
use gramme_ring::{NodeId, PartitionId};
use gramme_runtime::driver::Handle;
use gramme_runtime::requests::{Failed, read, write};
use tokio::task::JoinSet;

/// How many keys are restored concurrently.
const AT_ONCE: usize = 64;
const GOING_DOWN: Failed = Failed::GoingDown { is_write: false };

/// The replica answers these requests with `Other` only if the partition does not exist.
fn refused(error: GetError) -> Failed {
    if error == GetError::Other { Failed::Partition } else { Failed::Get(error) }
}

/// Rows of a partition, up to the place `through`.
pub struct Copied {
    pub rows: Vec<Row>,
    pub through: Mark,
    pub missing: Vec<NodeId>,
}

pub async fn leaves(
    handle: &Handle,
    partition: PartitionId,
    is_partial: bool,
    timeout: u32,
) -> Result<LeafSums, Failed> {
    match handle.ask(ClientRequest::Leaves { partition, is_partial, timeout }).await {
        Some(Response::Leaves(result)) => result.map_err(refused),
        _ => Err(GOING_DOWN),
    }
}

/// Reads the rows between two places from all owners. Keys on which the owners currently differ are read with an ordinary
/// get.
pub async fn copy(
    handle: &Handle,
    partition: PartitionId,
    (first, after, last): (Option<u64>, Option<Key>, Option<u64>),
    is_partial: bool,
    reading: &GetOptions,
) -> Result<Copied, Failed> {
    let asked =
        ClientRequest::Excerpt { partition, first, last, after, is_partial, timeout: reading.timeout };
    let Some(Response::Excerpt(result)) = handle.ask(asked).await else { return Err(GOING_DOWN) };
    let Excerpt { rows, unsettled, through, answered, missing } = result.map_err(refused)?;
    // A write may exist on only one of the owners, so read from all that answered.
    let r = if missing.is_empty() { Threshold::All } else { Threshold::Count(answered) };
    let reading = GetOptions { r, ..reading.clone() };
    let mut rows: Vec<Row> =
        rows.into_iter().map(|(place, key, object)| Row { place, key, object }).collect();
    for (place, key) in unsettled {
        let found = read(handle, ClientGet::new(key.clone(), reading.clone())).await?;
        rows.push(Row { place, key, object: found.object.encode().into() });
    }
    rows.sort_by(|a, b| (a.place, &a.key).cmp(&(b.place, &b.key)));
    Ok(Copied { rows, through, missing })
}

/// The result of restoring rows.
#[derive(Debug, Default)]
pub struct Restored {
    pub written: u64,
    /// Values that already existed.
    pub there: u64,
    /// Keys that could not be restored, or not completely.
    pub failed: Vec<(Key, Failed)>,
}

/// Writes the values that do not exist yet, each as a new version. Existing values stay, as siblings. An interrupted restore
/// can be repeated. A key that is refused does not keep others from being restored.
pub async fn restore(
    handle: &Handle,
    rows: Vec<Row>,
    reading: &GetOptions,
    now: u64,
) -> Result<Restored, Failed> {
    let (mut all, mut tasks) = (Restored::default(), JoinSet::new());
    let mut known: BTreeMap<Scope, Properties> = BTreeMap::new();
    let mut add = |(key, restored): (Key, Result<Restored, Failed>)| match restored {
        Ok(restored) => {
            all.written += restored.written;
            all.there += restored.there;
        }
        Err(error) => all.failed.push((key, error)),
    };
    for Row { key, object, .. } in rows {
        let scope = Scope {
            bucket_type: key.bucket_type().to_owned(),
            bucket: Some(Bytes::copy_from_slice(key.bucket())),
        };
        let properties = match known.get(&scope) {
            Some(properties) => *properties,
            None => {
                let properties = match properties(handle, &scope).await {
                    Ok(properties) => properties,
                    Err(error) => {
                        add((key, Err(error)));
                        continue;
                    }
                };
                known.insert(scope, properties);
                properties
            }
        };
        let Ok(object) = Object::decode(&object) else {
            add((key.clone(), Err(Failed::Row(key))));
            continue;
        };
        let object =
            object.shown(Resolution::of(&key, properties.allow_mult), Time::at(now)).unwrap_or_default();
        if tasks.len() >= AT_ONCE
            && let Some(ended) = tasks.join_next().await
        {
            add(ended.map_err(|_| Failed::GoingDown { is_write: true })?);
        }
        let (handle, reading) = (handle.clone(), reading.clone());
        tasks.spawn(async move {
            let restored = restore_key(&handle, key.clone(), &object, &reading, properties.allow_mult).await;
            (key, restored)
        });
    }
    while let Some(ended) = tasks.join_next().await {
        add(ended.map_err(|_| Failed::GoingDown { is_write: true })?);
    }
    Ok(all)
}

async fn properties(handle: &Handle, scope: &Scope) -> Result<Properties, Failed> {
    match handle.ask(ClientRequest::Properties(scope.clone())).await {
        Some(Response::Properties(Ok(properties))) => Ok(properties),
        Some(Response::Properties(Err(_))) => {
            Err(Failed::Get(GetError::UnknownType(scope.bucket_type.clone())))
        }
        _ => Err(GOING_DOWN),
    }
}

async fn restore_key(
    handle: &Handle,
    key: Key,
    object: &Object,
    reading: &GetOptions,
    allow_mult: bool,
) -> Result<Restored, Failed> {
    let mut values: Vec<&Sibling> = object
        .siblings()
        .iter()
        .map(|(_, sibling)| sibling)
        .filter(|sibling| !sibling.is_tombstone())
        .collect();
    values.sort_by_key(|sibling| sibling.stamp);
    let mut restored = Restored::default();
    if values.is_empty() {
        return Ok(restored);
    }
    let found = read_all(handle, &key, reading).await?;
    // The restored value would get a newer timestamp, and replace the existing value.
    let is_hidden = !allow_mult && found.object.has_value();
    let mut there: Vec<&Sibling> = found.object.siblings().iter().map(|(_, sibling)| sibling).collect();
    for value in values {
        let is_same = |other: &&Sibling| (&other.content, other.expires) == (&value.content, value.expires);
        if is_hidden || there.iter().any(is_same) {
            restored.there += 1;
            continue;
        }
        match write(handle, blind_put(key.clone(), value, reading.timeout)).await {
            Ok(_) => restored.written += 1,
            // The value has expired in the meantime.
            Err(Failed::Put(PutError::Refused(Refusal::ExpiresAtOnce))) => {}
            Err(error) => return Err(error),
        }
        there.push(value);
    }
    Ok(restored)
}

/// Reads from all owners if they are available, because a failed write may be stored on only one of them.
async fn read_all(handle: &Handle, key: &Key, reading: &GetOptions) -> Result<Found, Failed> {
    let all = GetOptions { r: Threshold::All, ..reading.clone() };
    match read(handle, ClientGet::new(key.clone(), all)).await {
        Err(Failed::Get(GetError::Unavailable(_))) => {
            read(handle, ClientGet::new(key.clone(), reading.clone())).await
        }
        read => read,
    }
}

fn blind_put(key: Key, value: &Sibling, timeout: u32) -> ClientPut {
    let expiry = value.expires.map_or(Expiry::Never, Expiry::At);
    let options = PutOptions { timeout, ..PutOptions::default() };
    let change = match value.content.clone() {
        Some(table) if table.is_table() => Change::Commands(Command::replace(table.value(), expiry)),
        content => content.map_or(Change::Delete, Change::Put),
    };
    ClientPut { change, expiry, options, restores: true, ..ClientPut::new(key, None) }
}
