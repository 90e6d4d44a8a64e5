//! HTTP handlers that record or forget the last complete backup, and set the age from which it is overdue.

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::backup::{BackupMaxAge, LastBackup};
use gramme_api::{ClientRequest, PropertiesChange, PropertiesError, Response as NodeResponse, Scope};
use gramme_runtime::driver::Handle;
use hyper::http::StatusCode;
use hyper::http::request::Parts;

use crate::body::empty;
use crate::error::HttpError;
use crate::props;
use crate::ring::parse;

/// The time for which the record of a backup waits for unreachable nodes, in milliseconds.
const RECORD_TIMEOUT_MS: u32 = 1_000;

/// Records a complete backup. Succeeds once this node has stored its time or a later one, because a backup can be
/// complete while a node is down. That node receives the record when it returns.
pub(crate) async fn put(handle: &Handle, parts: &Parts, body: &mut Body) -> Result<Response, HttpError> {
    let LastBackup { started_at_ms } = parse(handle, parts, body).await?;
    let now_ms = handle.shared.clock.unix_time().as_millis() as u64;
    let scope = Scope::last_backup();
    let change = PropertiesChange::RecordBackup { started_at_ms, now_ms };
    let request = ClientRequest::SetProperties { scope, change, timeout_ms: RECORD_TIMEOUT_MS };
    let Some(NodeResponse::SetProperties(result)) = handle.request(request).await else {
        return Err(HttpError::shutting_down(true));
    };
    let is_stored = matches!(result, Err(PropertiesError::Unacknowledged { .. } | PropertiesError::Conflict))
        && last_backup_ms(handle).await >= Some(started_at_ms);
    if !is_stored {
        result?;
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

pub(crate) async fn delete(handle: &Handle, parts: &Parts) -> Result<Response, HttpError> {
    props::change(handle, Scope::last_backup(), parts, PropertiesChange::ForgetBackup).await
}

pub(crate) async fn put_max_age(
    handle: &Handle,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let BackupMaxAge { seconds } = parse(handle, parts, body).await?;
    props::change(handle, Scope::backup_max_age(), parts, PropertiesChange::BackupMaxAge(seconds.get())).await
}
