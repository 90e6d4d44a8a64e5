//! HTTP handlers that list, add and remove the cluster's users.

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::backup::SavedUsers;
use gramme_admin::users::{PutUserRequest, UserInfo, UsersResponse};
use gramme_api::{ClientRequest, PropertiesChange, Response as NodeResponse, Scope, USERS, User};
use gramme_object::limits;
use http_body_util::{BodyExt, Limited};
use hyper::http::StatusCode;

use crate::admin::json_response;
use crate::auth;
use crate::body::empty;
use crate::context::RequestContext;
use crate::error::HttpError;

/// The maximum body size of a request that adds a user.
const MAX_BODY_BYTES: usize = 16 << 10;
/// The timeout for replicating the creation, change or removal of a user account to all nodes, in
/// milliseconds.
const UPDATE_TIMEOUT_MS: u32 = 5_000;

pub(crate) fn list(context: &RequestContext) -> Result<Response, HttpError> {
    let users = auth::users(context)?;
    let user = |(name, entry): (&str, &User)| UserInfo {
        name: name.to_owned(),
        role: entry.role,
        buckets: entry.buckets.clone(),
        expires_at: entry.expires_at,
    };
    let list = users.all().into_iter().map(user).collect();
    Ok(json_response(&UsersResponse { users: list, auth_enabled: users.requires_auth() }))
}

/// Responds with all users and the hashes of their secrets, for a backup.
pub(crate) fn export(context: &RequestContext) -> Result<Response, HttpError> {
    let users = auth::users(context)?;
    let save = |(name, entry): (&str, &User)| {
        let secret_hash = blake3::Hash::from_bytes(entry.secret_hash).to_string();
        let (role, buckets, expires_at) = (entry.role, entry.buckets.clone(), entry.expires_at);
        (name.to_owned(), PutUserRequest { role, secret_hash, buckets, expires_at })
    };
    let saved: SavedUsers = users.all().into_iter().map(save).collect();
    Ok(json_response(&saved))
}

/// Adds a user, or replaces an existing user's secret and permissions.
pub(crate) async fn put(context: &RequestContext, name: String, body: Body) -> Result<Response, HttpError> {
    let bad = |reason: String| HttpError::bad_request("bad-body", reason);
    let body = Limited::new(body, MAX_BODY_BYTES)
        .collect()
        .await
        .map_err(|error| bad(error.to_string()))?
        .to_bytes();
    let PutUserRequest { role, secret_hash, buckets, expires_at } =
        serde_json::from_slice(&body).map_err(|error| bad(error.to_string()))?;
    let secret_hash =
        blake3::Hash::from_hex(&secret_hash).map_err(|error| bad(format!("secret_hash: {error}")))?;
    if expires_at > limits::MAX_EXPIRY_MS / 1_000 {
        return Err(bad("expires_at: must not be later than the end of the year 9999".to_owned()));
    }
    let entry = User { role, buckets, secret_hash: *secret_hash.as_bytes(), expires_at };
    change(context, name, PropertiesChange::User(entry)).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(crate) async fn delete(context: &RequestContext, name: String) -> Result<Response, HttpError> {
    if !auth::users(context)?.all().contains_key(&*name) {
        return Err(HttpError::not_found(&format!("there is no user {name}")));
    }
    change(context, name, PropertiesChange::Reset).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

async fn change(context: &RequestContext, name: String, change: PropertiesChange) -> Result<(), HttpError> {
    if name.is_empty() || name.len() > limits::MAX_NAME_BYTES || name.contains(char::is_control) {
        return Err(HttpError::bad_path("expected a user name"));
    }
    let scope = Scope { bucket_type: USERS.to_owned(), bucket: Some(name.into()) };
    match context
        .handle
        .request(ClientRequest::SetProperties { scope, change, timeout_ms: UPDATE_TIMEOUT_MS })
        .await
    {
        Some(NodeResponse::SetProperties(result)) => Ok(result?),
        _ => Err(HttpError::shutting_down(true)),
    }
}
