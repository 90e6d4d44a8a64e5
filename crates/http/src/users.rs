//! HTTP handlers that list, add and remove the cluster's users.

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::backup::SavedUsers;
use gramme_admin::users::{PermissionsRequest, PutUserRequest, UserInfo, UsersResponse};
use gramme_api::{
    Access, ClientRequest, PropertiesChange, Response as NodeResponse, Scope, Secret, USERS, User,
};
use gramme_config::config::AUDIT_TARGET;
use gramme_object::limits;
use gramme_runtime::driver::Handle;
use hyper::http::StatusCode;
use hyper::http::request::Parts;

use crate::admin::{self, json_response};
use crate::auth;
use crate::body::{PendingBody, empty};
use crate::context::RequestContext;
use crate::error::HttpError;

/// The maximum body size of a request that adds a user.
const MAX_BODY_BYTES: usize = 16 << 10;
/// The timeout for replicating the creation, change or removal of a user account to all nodes, in
/// milliseconds.
const UPDATE_TIMEOUT_MS: u32 = 5_000;

pub(crate) fn list(context: &RequestContext) -> Result<Response, HttpError> {
    let users = auth::users(context)?;
    let now = context.handle.shared.clock.unix_time().as_secs();
    let describe = |(name, user): (&String, &User)| UserInfo {
        name: name.clone(),
        role: user.access.role,
        buckets: user.access.buckets.clone(),
        expires_at: user.secret.expires_at,
        old_secret_expires_at: user.old_secret.filter(|old| !old.is_expired(now)).map(|old| old.expires_at),
        shared_secret: users.has_shared_secret(user),
    };
    let list = users.all().iter().map(describe).collect();
    Ok(json_response(&UsersResponse { users: list, auth_enabled: users.requires_auth() }))
}

/// Responds with all users and the hashes of their current secrets, for a backup.
pub(crate) fn export(context: &RequestContext) -> Result<Response, HttpError> {
    let users = auth::users(context)?;
    let save = |(name, user): (&String, &User)| {
        let secret_hash = blake3::Hash::from_bytes(user.secret.hash).to_string();
        let Access { role, buckets } = user.access.clone();
        let expires_at = user.secret.expires_at;
        (name.clone(), PutUserRequest { role, secret_hash, buckets, expires_at, keep_old_until: None })
    };
    let saved: SavedUsers = users.all().iter().map(save).collect();
    Ok(json_response(&saved))
}

/// Adds a user, or replaces an existing user's secret and permissions.
pub(crate) async fn put(
    context: &RequestContext,
    handle: &Handle,
    name: String,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let bad = |reason: String| HttpError::bad_request("bad-body", reason);
    let (body, _) = PendingBody::new(&parts.headers, body).read(handle, MAX_BODY_BYTES, Vec::new()).await?;
    let PutUserRequest { role, secret_hash, buckets, expires_at, keep_old_until } =
        crate::body::parse_json(&body).map_err(|error| bad(error.to_string()))?;
    let hash = blake3::Hash::from_hex(&secret_hash).map_err(|error| bad(format!("secret_hash: {error}")))?;
    let secret = Secret { hash: hash.into(), expires_at };
    let keep_old_until = keep_old_until.unwrap_or(0);
    if expires_at.max(keep_old_until) > limits::MAX_EXPIRY_MS / 1_000 {
        return Err(bad(
            "expires_at, keep_old_until: must not be later than the end of the year 9999".to_owned()
        ));
    }
    let has_secret = |user: &User| user.secrets().any(|other| other.hash == secret.hash);
    if let Some((other, _)) =
        auth::users(context)?.all().iter().find(|(other, user)| **other != name && has_secret(user))
    {
        let message = format!("the user {other} has this secret; nothing was changed. Use another secret");
        return Err(HttpError::new(StatusCode::CONFLICT, "secret-in-use", message));
    }
    let user = User { access: Access { role, buckets }, secret, old_secret: None };
    let by = &handle.client_id;
    let role = role.name();
    let buckets = &user.access.buckets;
    tracing::info!(target: AUDIT_TARGET, user = %by, name, role, ?buckets, expires_at, keep_old_until, "audit: new account or secret requested");
    change(
        handle,
        name,
        PropertiesChange::User { user: Some(user), author: admin::login(handle), keep_old_until },
    )
    .await
}

/// Replaces a user's permissions.
pub(crate) async fn patch(
    handle: &Handle,
    name: String,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let (body, _) = PendingBody::new(&parts.headers, body).read(handle, MAX_BODY_BYTES, Vec::new()).await?;
    let PermissionsRequest { role, buckets } = crate::body::parse_json(&body)
        .map_err(|error| HttpError::bad_request("bad-body", error.to_string()))?;
    tracing::info!(target: AUDIT_TARGET, user = %handle.client_id, name, role = role.name(), ?buckets, "audit: new permissions requested");
    change(
        handle,
        name,
        PropertiesChange::Permissions { access: Access { role, buckets }, author: admin::login(handle) },
    )
    .await
}

pub(crate) async fn delete(
    context: &RequestContext,
    handle: &Handle,
    name: String,
) -> Result<Response, HttpError> {
    if !auth::users(context)?.all().contains_key(&name) {
        return Err(HttpError::not_found(&format!("there is no user {name}")));
    }
    change(
        handle,
        name,
        PropertiesChange::User { user: None, author: admin::login(handle), keep_old_until: 0 },
    )
    .await
}

async fn change(handle: &Handle, name: String, change: PropertiesChange) -> Result<Response, HttpError> {
    // Names must be distinguishable in lists and in the audit log, where `-` stands for an anonymous client.
    let is_visible = |character: char| character.is_alphanumeric() || character.is_ascii_graphic();
    if matches!(change, PropertiesChange::User { user: Some(_), .. })
        && (name.is_empty()
            || name == "-"
            || name.len() > limits::MAX_NAME_BYTES
            || !name.chars().all(is_visible))
    {
        return Err(HttpError::bad_path("expected a user name of letters, digits and punctuation"));
    }
    let scope = Scope { bucket_type: USERS.to_owned(), bucket: Some(name.into()) };
    // An admin who revokes their own secret must still receive the response.
    let credential = handle.connection.as_ref().and_then(|connection| connection.replace_credential(None));
    let response =
        handle.request(ClientRequest::SetProperties { scope, change, timeout_ms: UPDATE_TIMEOUT_MS }).await;
    if let Some(connection) = &handle.connection {
        connection.replace_credential(credential);
    }
    match response {
        Some(NodeResponse::SetProperties(result)) => Ok(result.map(|()| empty(StatusCode::NO_CONTENT))?),
        _ => Err(HttpError::shutting_down(true)),
    }
}
