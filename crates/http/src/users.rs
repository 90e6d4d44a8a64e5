//! The users of the cluster: lists, adds and removes them.

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_api::{ClientRequest, PropertiesChange, Response as NodeResponse, Role, Scope, USERS, User};
use gramme_object::limits;
use http_body_util::{BodyExt, Limited};
use hyper::http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use crate::admin::json_response;
use crate::auth;
use crate::body::empty;
use crate::context::RequestContext;
use crate::error::HttpError;

/// The largest accepted body.
const MAX_BODY_BYTES: usize = 16 << 10;
/// How long a change may take, in milliseconds.
const UPDATE_TIMEOUT_MS: u32 = 5_000;

/// The body of a request that adds a user. The client makes the secret: if the answer is lost, he still has it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewUser {
    role: String,
    /// The BLAKE3 hash of the secret, in hexadecimal digits.
    digest: String,
    #[serde(default)]
    buckets: Vec<String>,
    /// When the secret expires, in seconds since 1970; 0 for never.
    #[serde(default)]
    until: u64,
}

pub(crate) fn list(context: &RequestContext) -> Result<Response, HttpError> {
    let users = auth::users(context)?;
    let user = |(name, entry): (&str, &User)| json!({ "name": name, "role": entry.role.name(), "buckets": entry.buckets, "until": entry.expires_at });
    Ok(json_response(
        &json!({ "users": users.all().into_iter().map(user).collect::<Vec<_>>(), "closed": users.requires_auth() }),
    ))
}

/// Adds a user, or gives a known one another secret and role.
pub(crate) async fn put(context: &RequestContext, name: String, body: Body) -> Result<Response, HttpError> {
    let bad = |reason: String| HttpError::bad_request("bad-body", reason);
    let body = Limited::new(body, MAX_BODY_BYTES)
        .collect()
        .await
        .map_err(|error| bad(error.to_string()))?
        .to_bytes();
    let new_user: NewUser = serde_json::from_slice(&body).map_err(|error| bad(error.to_string()))?;
    let role: Role = new_user.role.parse().map_err(bad)?;
    let digest = blake3::Hash::from_hex(&new_user.digest).map_err(|error| bad(format!("digest: {error}")))?;
    if new_user.until > limits::MAX_EXPIRY_MS / 1_000 {
        return Err(bad("until: at most the end of the year 9999".to_owned()));
    }
    let entry =
        User { role, buckets: new_user.buckets, secret_hash: *digest.as_bytes(), expires_at: new_user.until };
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
        return Err(HttpError::bad_path("expected the name of a user"));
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
