#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod accept;
mod admin;
mod auth;
mod backup;
mod body;
mod console;
mod context;
mod crowded;
mod erase;
mod error;
mod etag;
mod expires;
mod explain;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod give_up;
mod headers;
mod indexes;
mod item;
mod last_backup;
mod listing;
mod memory;
mod object;
mod operations;
mod origin;
mod params;
mod path;
mod props;
mod render;
mod ring;
mod server;
mod users;
mod waiting;
mod watch;

use axum_core::body::Body;
use axum_core::extract::Request;
use axum_core::response::Response;
use gramme_api::{ClientRequest, PlanCommand};
use gramme_runtime::driver::{ClientId, Handle};
use gramme_wire::client::ErasureAction;
use hyper::http::request::Parts;
use hyper::http::{Method, Version, header};

use crate::body::PendingBody;
use crate::console::Tab;
use crate::error::HttpError;
use crate::path::{Page, Resource};

pub use crate::context::RequestContext;
pub use crate::origin::OriginCheck;
pub use crate::server::serve;
pub use crate::waiting::serve_while_waiting;
pub use crate::watch::Interrupts;

async fn handle_request(context: &RequestContext, request: Request) -> Response {
    let wants_text = error::wants_text(request.headers());
    let (parts, mut body) = request.into_parts();
    let mut response = match route(context, &parts, &mut body).await {
        Ok(response) => response,
        Err(error) => {
            let timeout = body::drain_timeout(&context.handle);
            let error = PendingBody::new(&parts.headers, &mut body).reject(timeout, error).await;
            if console::is_page_request(&parts) {
                console::error_page(error)
            } else {
                error.render(wants_text)
            }
        }
    };
    render::add_common_headers(response.headers_mut());
    crowded::fit(response.headers_mut(), &parts.headers);
    response
}

/// Validates the `Host` and `Transfer-Encoding` headers, as the HTTP standard requires for every request.
fn check_headers(parts: &Parts) -> Result<(), HttpError> {
    let bad = |message: &str| Err(HttpError::bad_request("bad-header", message));
    let headers = &parts.headers;
    if parts.version == Version::HTTP_11 && headers.get_all(header::HOST).iter().count() != 1 {
        return bad("a request needs exactly one Host header");
    }
    let coding = headers.get_all(header::TRANSFER_ENCODING);
    if coding.iter().any(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"chunked")) {
        return bad("transfer-encoding: only chunked is supported");
    }
    // If a request has both a length and chunks, hyper ignores the length and closes the connection after the response.
    Ok(())
}

/// Handles a request. `body` keeps its content unless a handler starts to read it.
async fn route(context: &RequestContext, parts: &Parts, body: &mut Body) -> Result<Response, HttpError> {
    let RequestContext { origin_check, .. } = context;
    check_headers(parts)?;
    origin_check.check(parts, auth::has_no_users(context))?;
    if parts.method == Method::OPTIONS {
        // Some load balancers use `OPTIONS` as a health check.
        return admin::get(&context.handle, Page::Readyz, parts).await;
    }
    let mut resource = path::parse(parts.uri.path())?;
    let signed = context.local_admin.verify(parts);
    let user = auth::check(context, parts, &resource, signed.is_some()).await?;
    // This follows authentication, which gives the client more time to finish sending a rejected body.
    headers::reject_unknown(&parts.headers)?;
    if let Some(hash) = signed {
        let pending = PendingBody::new(&parts.headers, body);
        *body = body::verify_signed(&context.handle, pending, &hash).await?;
    }
    let user_handle = user.map(|user| context.handle.for_client(ClientId::User(user)));
    let handle = user_handle.as_ref().unwrap_or(&context.handle);
    if let Resource::Object(name) | Resource::Explain(name) = &mut resource {
        object::resolve_strict_name(handle, name, parts)?;
    }
    if let Some(wait_ms) = watch::wait_ms(parts, &resource)? {
        return Box::pin(watch::get(context, handle, &resource, parts, wait_ms)).await;
    }
    match (&resource, &parts.method) {
        (Resource::Object(name), &Method::GET | &Method::HEAD) => object::get(handle, name, parts, 0).await,
        (Resource::Object(name), &Method::PUT) => object::put(handle, name, parts, body).await,
        // Box the less common routes, because a future is as large as its largest state and is copied for
        // each request.
        _ => Box::pin(route_others(context, handle, resource, parts, body)).await,
    }
}

/// Routes every request other than a `GET`, `HEAD` or `PUT` of an object.
#[expect(clippy::too_many_lines, reason = "a table with one short arm per route")]
async fn route_others(
    context: &RequestContext,
    handle: &Handle,
    resource: Resource,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    match (resource, parts.method.clone()) {
        (Resource::Object(name), Method::POST)
            if [gramme_object::REDIS_TYPE, gramme_object::STRICT_TYPE]
                .contains(&&*name.bucket.bucket_type) =>
        {
            operations::post(handle, &name, parts, body).await
        }
        (Resource::Object(name), Method::POST) => object::put(handle, &name, parts, body).await,
        (Resource::Object(name), Method::DELETE) => object::delete(handle, &name, parts).await,
        (Resource::Object(_), _) => Err(HttpError::method("GET, HEAD, PUT, POST, DELETE")),
        (Resource::Keys(bucket), Method::GET | Method::HEAD) => {
            listing::keys(handle, &bucket, parts, 0).await
        }
        (Resource::Keys(bucket), Method::POST) => object::post(handle, &bucket, parts, body).await,
        (Resource::Keys(_), _) => Err(HttpError::method("GET, HEAD, POST")),
        (Resource::Buckets(bucket_type), Method::GET | Method::HEAD) => {
            listing::buckets(handle, &bucket_type, parts).await
        }
        (Resource::Buckets(_), _) => Err(HttpError::method("GET, HEAD")),
        (Resource::Properties(bucket), Method::GET | Method::HEAD) => {
            props::get(handle, props::bucket_scope(&bucket)?).await
        }
        (Resource::Properties(bucket), Method::PUT) => {
            props::put(handle, props::bucket_scope(&bucket)?, parts, body).await
        }
        (Resource::Properties(bucket), Method::DELETE) => {
            props::delete(handle, props::bucket_scope(&bucket)?, parts).await
        }

        (Resource::TypeProperties(name), Method::GET | Method::HEAD) => {
            props::get(handle, props::type_scope(name)).await
        }
        (Resource::TypeProperties(name), Method::PUT) => {
            props::put(handle, props::type_scope(name), parts, body).await
        }
        (Resource::TypeProperties(name), Method::DELETE) => {
            props::delete(handle, props::type_scope(name), parts).await
        }
        (Resource::Properties(_) | Resource::TypeProperties(_), _) => {
            Err(HttpError::method("GET, HEAD, PUT, DELETE"))
        }
        (Resource::Indexes(bucket), Method::GET | Method::HEAD) => {
            indexes::list(handle, bucket.as_ref()).await
        }
        (Resource::IndexKeys(index), Method::GET | Method::HEAD) => {
            indexes::query(handle, &index, parts).await
        }
        (Resource::Indexes(_) | Resource::IndexKeys(_), _) => Err(HttpError::method("GET, HEAD")),
        (Resource::Index(index), Method::GET | Method::HEAD) => indexes::get(handle, &index).await,
        (Resource::Index(index), Method::PUT) => indexes::put(handle, &index, parts, body).await,
        (Resource::Index(index), Method::DELETE) => indexes::delete(handle, &index, parts).await,
        (Resource::Index(_), _) => Err(HttpError::method("GET, HEAD, PUT, DELETE")),
        (Resource::Explain(name), Method::GET | Method::HEAD) => explain::get(handle, &name).await,
        (Resource::Explain(_), _) => Err(HttpError::method("GET, HEAD")),
        (Resource::AcceptDataLoss, Method::GET | Method::HEAD) => admin::losses(handle, false).await,
        (Resource::AcceptDataLoss, Method::POST) => admin::losses(handle, true).await,
        (Resource::AcceptDataLoss, _) => Err(HttpError::method("GET, HEAD, POST")),
        (Resource::Erase, Method::GET | Method::HEAD) => {
            erase::respond(handle, parts, ErasureAction::Show).await
        }
        (Resource::Erase, Method::POST) => erase::respond(handle, parts, ErasureAction::Start).await,
        (Resource::Erase, _) => Err(HttpError::method("GET, HEAD, POST")),
        (Resource::Plan, Method::GET | Method::HEAD) => ring::plan(handle, PlanCommand::Show).await,
        (Resource::Plan, Method::POST) => ring::stage(handle, parts, body).await,
        (Resource::Plan, Method::DELETE) => ring::plan(handle, PlanCommand::Discard).await,
        (Resource::Plan, _) => Err(HttpError::method("GET, HEAD, POST, DELETE")),
        (Resource::Commit, Method::POST) => ring::commit(handle, parts, body).await,
        (Resource::Preview, Method::POST) => ring::preview(handle, parts, body).await,
        (Resource::Apply, Method::POST) => ring::apply(handle, parts, body).await,
        (Resource::Commit | Resource::Preview | Resource::Apply, _) => Err(HttpError::method("POST")),
        (Resource::UnsafeRecover, Method::POST) => ring::unsafe_recover(handle, parts, body).await,
        (Resource::UnsafeRecover, _) => Err(HttpError::method("POST")),
        (Resource::Transfers, Method::GET | Method::HEAD) => {
            ring::transfers(handle, ClientRequest::Transfers).await
        }
        (Resource::Transfers, Method::POST) => ring::pause_transfers(handle, parts, body).await,
        (Resource::Transfers, Method::DELETE) => ring::plan(handle, PlanCommand::Cancel).await,
        (Resource::Transfers, _) => Err(HttpError::method("GET, HEAD, POST, DELETE")),
        (Resource::TransferLimit, Method::PUT) => ring::put_limit(handle, parts, body).await,
        (Resource::TransferLimit, Method::DELETE) => ring::set_limit(handle, parts, None).await,
        (Resource::TransferLimit, _) => Err(HttpError::method("PUT, DELETE")),
        (Resource::Ring, Method::GET | Method::HEAD) => ring::get(handle).await,
        (Resource::Ring, _) => Err(HttpError::method("GET, HEAD")),
        (Resource::Rows, Method::GET) => backup::rows(handle, parts).await,
        (Resource::Rows, Method::POST) => backup::restore(handle, parts, body).await,
        (Resource::Rows, _) => Err(HttpError::method("GET, POST")),
        (Resource::BackupStart, Method::GET) => backup::start(handle, parts).await,
        (Resource::Leaves, Method::GET) => backup::leaves(handle, parts).await,
        (Resource::AllProperties, Method::GET) => backup::properties(handle).await,
        (Resource::SavedUsers, Method::GET) => users::export(context),
        (Resource::BackupStart | Resource::Leaves | Resource::AllProperties | Resource::SavedUsers, _) => {
            Err(HttpError::method("GET"))
        }
        (Resource::LastBackup, Method::PUT) => last_backup::put(handle, parts, body).await,
        (Resource::LastBackup, Method::DELETE) => last_backup::delete(handle, parts).await,
        (Resource::LastBackup, _) => Err(HttpError::method("PUT, DELETE")),
        (Resource::BackupMaxAge, Method::PUT) => last_backup::put_max_age(handle, parts, body).await,
        (Resource::BackupMaxAge, _) => Err(HttpError::method("PUT")),
        (Resource::Users, Method::GET | Method::HEAD) => users::list(context),
        (Resource::Users, _) => Err(HttpError::method("GET, HEAD")),
        (Resource::User(name), Method::PUT) => users::put(context, handle, name, parts, body).await,
        (Resource::User(name), Method::DELETE) => users::delete(context, handle, name).await,
        (Resource::User(name), Method::PATCH) => users::patch(handle, name, parts, body).await,
        (Resource::User(_), _) => Err(HttpError::method("PUT, PATCH, DELETE")),
        (Resource::AuthChallenge(number), Method::GET) => {
            Ok(admin::json_response(&context.local_admin.respond_to_challenge(&number)))
        }
        (Resource::AuthChallenge(_), _) => Err(HttpError::method("GET")),
        (Resource::Admin(Page::Index), Method::GET | Method::HEAD)
            if console::prefers_html(&parts.headers) =>
        {
            console::get(context, handle, parts, Tab::Overview).await
        }
        (Resource::Console(tab), Method::GET | Method::HEAD) => {
            console::get(context, handle, parts, tab).await
        }
        (Resource::Console(_), _) => Err(HttpError::method("GET, HEAD")),
        (Resource::ConsolePlan, Method::POST) => console::decide(handle, parts, body).await,
        (Resource::ConsolePlan, _) => Err(HttpError::method("POST")),
        (Resource::Admin(Page::Style), Method::GET | Method::HEAD) => Ok(console::style()),
        (Resource::Admin(Page::Script), Method::GET | Method::HEAD) => Ok(console::script()),
        (Resource::Admin(page), Method::GET | Method::HEAD) => admin::get(handle, page, parts).await,
        (Resource::Admin(_), _) => Err(HttpError::method("GET, HEAD")),
    }
}
