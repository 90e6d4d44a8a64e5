//! The web console, an HTML status page served to browsers at `/`.
//!
//! The page shows the cluster's health and suggested actions, the nodes, the state of the partitions, recent
//! request rates and latencies, the slow log, the staged plan, and the replicas of a chosen key. It exposes the same information as the
//! admin API and requires the same roles. It is readable without JavaScript, and a small script refreshes it
//! every few seconds.

mod chart;
mod page;
mod strip;

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::explain::ExplainResponse;
use gramme_api::{ClientRequest, PlanCommand, Response as NodeResponse, Role};
use gramme_object::Key;
use gramme_runtime::access::Permission;
use gramme_runtime::driver::Handle;
use hyper::http::request::Parts;
use hyper::http::{HeaderMap, HeaderValue, header};

use crate::context::RequestContext;
use crate::error::HttpError;
use crate::params::Params;
use crate::{accept, admin, auth, explain, ring};

const STYLE: &str = include_str!("console.css");
const SCRIPT: &str = include_str!("console.js");
/// The console's Content Security Policy, which allows scripts, styles and requests only for this node's
/// origin.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src data:; form-action 'self'; \
                      base-uri 'none'; frame-ancestors 'none'";

/// Returns `true` if the client prefers HTML to JSON. Riak clients expect a JSON list of resources at `/`.
pub(crate) fn prefers_html(headers: &HeaderMap) -> bool {
    headers.contains_key(header::ACCEPT)
        && accept::weight(headers, "text", "html") > accept::weight(headers, "application", "json")
}

/// Renders the console. `handle` identifies the user, who sees only the names of keys that they may read.
pub(crate) async fn get(
    context: &RequestContext,
    handle: &Handle,
    parts: &Parts,
) -> Result<Response, HttpError> {
    let status = admin::status(handle).await?;
    let ring = match handle.request(ClientRequest::Ring).await {
        Some(NodeResponse::Ring { layout, .. }) => strip::ring_health(&layout, &status),
        _ => return Err(HttpError::shutting_down(false)),
    };
    let plan = match handle.request(ClientRequest::Plan(PlanCommand::Show)).await {
        Some(NodeResponse::Plan(Ok(view))) => Some(ring::render_plan(&view)),
        _ => None,
    };
    let key_input = Params::parse(&parts.uri)?.key.unwrap_or_default();
    let key = if key_input.is_empty() {
        None
    } else {
        Some(explain_key(context, &parts.headers, &key_input).await)
    };
    let samples = handle.shared.history.samples();
    let slow_log = handle.shared.slow_log.entries_for(admin::login(handle).as_deref());
    let page = page::render(&page::PageModel {
        status: &status,
        ring: &ring,
        plan,
        key_input: &key_input,
        key,
        samples: &samples,
        slow_log: &slow_log,
        slow_threshold: handle.shared.slow_log.threshold(),
        now: handle.shared.clock.unix_time(),
    });
    Ok(with_policy("text/html; charset=utf-8", page))
}

/// Returns each replica's versions of the key entered in the console, or an error message.
async fn explain_key(
    context: &RequestContext,
    headers: &HeaderMap,
    key_input: &str,
) -> Result<ExplainResponse, String> {
    let typed = key_input.strip_prefix("/types/").and_then(|rest| rest.split_once('/'));
    let (bucket_type, name) = typed.unwrap_or(("default", key_input));
    let (bucket, key) = name.split_once('/').ok_or("expected BUCKET/KEY or /types/TYPE/BUCKET/KEY")?;
    let permission = Permission::Bucket(Role::Read, Some(bucket.as_bytes()));
    auth::authorize(context, headers, permission).map_err(|auth_error| auth_error.to_string())?;
    let key = Key::new(bucket_type, bucket.as_bytes(), key.as_bytes()).map_err(|error| error.to_string())?;
    explain::explain(&context.handle, key).await.map_err(|error| error.message().to_owned())
}

pub(crate) fn style() -> Response {
    with_policy("text/css; charset=utf-8", STYLE.to_owned())
}

pub(crate) fn script() -> Response {
    with_policy("text/javascript; charset=utf-8", SCRIPT.to_owned())
}

fn with_policy(kind: &'static str, body: String) -> Response {
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
        .headers_mut()
        .insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_SECURITY_POLICY));
    response
}
