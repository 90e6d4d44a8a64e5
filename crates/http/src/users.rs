//! The users of the cluster: lists, adds and removes them.

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_api::{Account, ClientRequest, PropertiesChange, Response as Answer, Role, Scope, USERS};
use gramme_object::limits;
use http_body_util::{BodyExt, Limited};
use hyper::http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use crate::admin::json_page;
use crate::body::empty;
use crate::error::HttpError;
use crate::auth;
use crate::context::Served;

/// The largest accepted body.
const LIMIT: usize = 16 << 10;
/// How long a change may take, in milliseconds.
const WITHIN: u32 = 5_000;

/// The body of a request that adds a user. The client makes the secret: if the answer is lost, he still has it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wanted {
    role: String,
    /// The BLAKE3 hash of the secret, in hexadecimal digits.
    digest: String,
    #[serde(default)]
    buckets: Vec<String>,
    /// When the secret expires, in seconds since 1970; 0 for never.
    #[serde(default)]
    until: u64,
}

pub(crate) fn list(served: &Served) -> Result<Response, HttpError> {
    let users = auth::users(served)?;
    let user = |(name, account): (&str, &Account)| json!({ "name": name, "role": account.role.name(), "buckets": account.buckets, "until": account.until });
    Ok(json_page(
        &json!({ "users": users.all().into_iter().map(user).collect::<Vec<_>>(), "closed": users.is_closed() }),
    ))
}

/// Adds a user, or gives a known one another secret and role.
pub(crate) async fn put(served: &Served, name: String, body: Body) -> Result<Response, HttpError> {
    let bad = |why: String| HttpError::bad_request("bad-body", why);
    let body = Limited::new(body, LIMIT).collect().await.map_err(|error| bad(error.to_string()))?.to_bytes();
    let wanted: Wanted = serde_json::from_slice(&body).map_err(|error| bad(error.to_string()))?;
    let role: Role = wanted.role.parse().map_err(bad)?;
    let digest = blake3::Hash::from_hex(&wanted.digest).map_err(|error| bad(format!("digest: {error}")))?;
    if wanted.until > limits::LATEST_EXPIRY / 1_000 {
        return Err(bad("until: at most the end of the year 9999".to_owned()));
    }
    let account = Account { role, buckets: wanted.buckets, digest: *digest.as_bytes(), until: wanted.until };
    change(served, name, PropertiesChange::Account(account)).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(crate) async fn delete(served: &Served, name: String) -> Result<Response, HttpError> {
    if !auth::users(served)?.all().contains_key(&*name) {
        return Err(HttpError::not_found(&format!("there is no user {name}")));
    }
    change(served, name, PropertiesChange::Reset).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

async fn change(served: &Served, name: String, change: PropertiesChange) -> Result<(), HttpError> {
    if name.is_empty() || name.len() > limits::NAME || name.contains(char::is_control) {
        return Err(HttpError::bad_path("expected the name of a user"));
    }
    let scope = Scope { bucket_type: USERS.to_owned(), bucket: Some(name.into()) };
    match served.handle.ask(ClientRequest::SetProperties { scope, change, timeout: WITHIN }).await {
        Some(Answer::SetProperties(result)) => Ok(result?),
        _ => Err(HttpError::going_down(true)),
    }
}
