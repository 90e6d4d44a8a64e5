//! HTTP handlers that record or forget the last complete backup, and set the age from which it is overdue.

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::backup::{BackupMaxAge, LastBackup};
use gramme_api::{
    ClientRequest, ClusterStatus, PropertiesChange, PropertiesError, Response as NodeResponse, Scope,
};
use gramme_runtime::driver::Handle;
use hyper::http::StatusCode;
use hyper::http::request::Parts;

use crate::body::empty;
use crate::error::HttpError;
use crate::ring::parse;
use crate::{params, props};

/// The time for which the record of a backup waits for unreachable nodes, in milliseconds.
const RECORD_TIMEOUT_MS: u32 = 1_000;
/// The maximum length of a location's name, in bytes.
const MAX_LOCATION_BYTES: usize = 1_024;

/// Records a complete backup.
pub(crate) async fn put(handle: &Handle, parts: &Parts, body: &mut Body) -> Result<Response, HttpError> {
    let LastBackup { started_at_ms, location } = parse(handle, parts, body).await?;
    let is_valid =
        |name: &str| (1..=MAX_LOCATION_BYTES).contains(&name.len()) && !name.contains(char::is_control);
    if !location.as_deref().is_none_or(is_valid) {
        let reason = format!("location: expected 1 to {MAX_LOCATION_BYTES} bytes without control characters");
        return Err(HttpError::bad_request("bad-body", reason));
    }
    record(handle, None, started_at_ms).await?;
    if let Some(location) = &location {
        record(handle, Some(location), started_at_ms).await?;
    }
    Ok(empty(StatusCode::NO_CONTENT))
}

/// Succeeds once this node has stored the time or a later one, because a backup can be complete while a node is down. That
/// node receives the record when it returns.
async fn record(handle: &Handle, location: Option<&str>, started_at_ms: u64) -> Result<(), HttpError> {
    let now_ms = handle.shared.clock.unix_time().as_millis() as u64;
    let change = PropertiesChange::RecordBackup { started_at_ms, now_ms };
    let result = props::store(handle, Scope::last_backup(location), change, RECORD_TIMEOUT_MS).await?;
    let is_stored = matches!(result, Err(PropertiesError::Unacknowledged { .. } | PropertiesError::Conflict))
        && last_backup_ms(&*status(handle).await?, location) >= Some(started_at_ms);
    if is_stored { Ok(()) } else { Ok(result?) }
}

/// Returns the status, which has the backups that this node has stored durably.
async fn status(handle: &Handle) -> Result<Box<ClusterStatus>, HttpError> {
    match handle.request(ClientRequest::Status).await {
        Some(NodeResponse::Status(status)) => Ok(status),
        _ => Err(HttpError::shutting_down(true)),
    }
}

fn last_backup_ms(status: &ClusterStatus, location: Option<&str>) -> Option<u64> {
    let Some(location) = location else { return status.last_backup_ms };
    let backup = status.backup_locations.iter().find(|backup| backup.location == location)?;
    Some(backup.started_at_ms)
}

/// Fails if `location` is set, but is not monitored separately.
async fn check_monitored(handle: &Handle, location: Option<&str>) -> Result<(), HttpError> {
    if location.is_none() || last_backup_ms(&*status(handle).await?, location).is_some() {
        return Ok(());
    }
    let reason =
        "no location with this name is monitored; nothing was changed. `gramme last-backup` lists the names";
    Err(HttpError::bad_request("bad-parameter", reason))
}

/// Forgets the last backup to the location that the query names, or else all backups.
pub(crate) async fn delete(handle: &Handle, parts: &Parts) -> Result<Response, HttpError> {
    let forget = |location: Option<&str>| {
        props::change(handle, Scope::last_backup(location), parts, PropertiesChange::ForgetBackup)
    };
    if let Some((_, name)) = params::pairs(&parts.uri).find(|(name, _)| *name == "location") {
        let location = String::from_utf8_lossy(&name);
        check_monitored(handle, Some(&location)).await?;
        return forget(Some(&location)).await;
    }
    let status = status(handle).await?;
    // While a node is down, each change reports that, but still takes effect.
    let mut result = forget(None).await;
    for backup in &status.backup_locations {
        result = result.and(forget(Some(&backup.location)).await);
    }
    result
}

pub(crate) async fn put_max_age(
    handle: &Handle,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let BackupMaxAge { seconds, location } = parse(handle, parts, body).await?;
    check_monitored(handle, location.as_deref()).await?;
    let scope = Scope::backup_max_age(location.as_deref());
    props::change(handle, scope, parts, PropertiesChange::BackupMaxAge(seconds.get())).await
}
