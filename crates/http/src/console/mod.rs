//! The web console: server-rendered pages that show the cluster's state and its data.
//!
//! The pages expose the same information as the HTTP API and require the same permissions. They are readable without
//! JavaScript. A small script sends the requests of the plan's buttons, and refreshes the elements that have the
//! attribute `data-refresh`. It skips and marks those that are in use, unless the attribute is `always`. The data page has
//! none, because its listings are expensive. There, the script continues a search until the page is full.
//!
//! Stored names and values are untrusted. They reach a page only as text (`text.rs`), and the Content Security Policy
//! forbids inline scripts as a second defense.

mod chart;
mod data;
mod download;
mod elements;
mod find;
mod index;
mod key;
mod location;
mod nodes;
mod overview;
mod page;
mod plan;
mod scan;
mod slow_requests;
mod strip;
mod text;
mod users;

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_api::Role;
use gramme_runtime::driver::Handle;
use hyper::http::request::Parts;
use hyper::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use maud::html;

use self::download::Download;
use crate::context::RequestContext;
use crate::error::HttpError;
use crate::{accept, admin, auth, memory};

pub(crate) use plan::{PLAN_PATH, decide};

const STYLE: &str = include_str!("console.css");
const SCRIPT: &str = include_str!("console.js");
/// The console's Content Security Policy, which allows scripts, styles and requests only for this node's
/// origin.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src data:; form-action 'self'; \
                      base-uri 'none'; frame-ancestors 'none'";

/// A page in the console's navigation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tab {
    Overview,
    Data,
    Nodes,
    SlowRequests,
    Users,
}

impl Tab {
    pub(crate) const ALL: [Self; 5] =
        [Self::Overview, Self::Data, Self::Nodes, Self::SlowRequests, Self::Users];

    pub(crate) const fn path(self) -> &'static str {
        match self {
            Self::Overview => "/",
            Self::Data => "/console/data",
            Self::Nodes => "/console/nodes",
            Self::SlowRequests => "/console/slow-requests",
            Self::Users => "/console/users",
        }
    }

    /// Returns the role that is needed to open the page.
    pub(crate) const fn role(self) -> Role {
        match self {
            Self::Overview => Role::Monitor,
            Self::Data | Self::Nodes | Self::SlowRequests => Role::Read,
            Self::Users => Role::Admin,
        }
    }

    const fn title(self) -> &'static str {
        match self {
            Self::Overview => "Overview",
            Self::Data => "Data",
            Self::Nodes => "Nodes",
            Self::SlowRequests => "Slow requests",
            Self::Users => "Users",
        }
    }
}

/// Returns `true` if the client prefers HTML to JSON. Riak clients expect a JSON list of resources at `/`.
pub(crate) fn prefers_html(headers: &HeaderMap) -> bool {
    headers.contains_key(header::ACCEPT)
        && accept::weight(headers, "text", "html") > accept::weight(headers, "application", "json")
}

/// Renders a page. `handle` identifies the user, who has the page's [role](Tab::role).
pub(crate) async fn get(
    context: &RequestContext,
    handle: &Handle,
    parts: &Parts,
    tab: Tab,
) -> Result<Response, HttpError> {
    if tab == Tab::Data
        && let Some(download) = parts.uri.query().and_then(Download::parse)
    {
        auth::check_read(context, parts, download.key.bucket()).await?;
        return download.respond(handle).await;
    }
    let reports = admin::poll_status(handle).await?;
    let status = admin::render(&reports, handle);
    let content = match tab {
        Tab::Overview => overview::render(handle, &reports, &status).await,
        Tab::Data => data::render(context, handle, parts, &reports, &status).await,
        Tab::Nodes => Ok(nodes::render(handle, &status).await),
        Tab::SlowRequests => Ok(slow_requests::render(handle, &status)),
        Tab::Users => users::render(context),
    };
    let code = content.as_ref().map_or_else(HttpError::status, |_| StatusCode::OK);
    let content = content.unwrap_or_else(|error| page::failure(&error));
    let content = html! { @if tab == Tab::Data { (data::find_form()) } (content) };
    let html = page::render(handle, tab, &status, &content).into_string();
    let mut reservation = memory::reservation(handle);
    reservation.resize(html.capacity()).await?;
    let mut response = page_response(html);
    *response.status_mut() = code;
    Ok(memory::attach(response, reservation).await)
}

/// Returns `true` if a browser has sent the request to open a page of the console.
pub(crate) fn is_page_request(parts: &Parts) -> bool {
    let path = parts.uri.path();
    parts.method == Method::GET
        && (path == "/" || path.starts_with("/console/"))
        && prefers_html(&parts.headers)
}

/// Renders an error as a page. It keeps its status and its headers, such as the challenge that makes a browser ask for a secret.
pub(crate) fn error_page(error: HttpError) -> Response {
    error.with_body(|error| page_response(page::render_error(error).into_string()))
}

fn page_response(html: String) -> Response {
    let mut response = with_policy("text/html; charset=utf-8", html);
    // The addresses of pages contain keys.
    response.headers_mut().insert(header::REFERRER_POLICY, HeaderValue::from_static("strict-origin"));
    response
}

/// Returns `true` if the user of an authorized request has `role`.
fn has_role(handle: &Handle, role: Role) -> bool {
    admin::login(handle).is_none_or(|login| login.user.access.role.includes(role))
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
