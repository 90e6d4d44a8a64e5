#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod accept;
mod admin;
mod body;
mod console;
mod backup;
mod error;
mod etag;
mod expires;
mod explain;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod origin;
mod item;
mod listing;
mod auth;
mod object;
mod operations;
mod params;
mod path;
mod props;
mod render;
mod ring;
mod memory;
mod context;
mod server;
mod users;

use axum_core::body::Body;
use axum_core::extract::Request;
use axum_core::response::Response;
use gramme_api::{ClientRequest, PlanCommand};
use gramme_runtime::driver::{Handle, Holder};
use hyper::http::request::Parts;
use hyper::http::{Method, Version, header};

use crate::body::Unread;
use crate::error::HttpError;
use crate::path::{Page, Resource};

pub use crate::origin::Guard;
pub use crate::context::Served;
pub use crate::server::serve;

async fn answer(served: &Served, request: Request) -> Response {
    let wants_text = error::wants_text(request.headers());
    let mut response = route(served, request).await.unwrap_or_else(|error| error.render(wants_text));
    origin::disarm(response.headers_mut());
    response
}

/// Checks that apply to every request, required by the HTTP standard.
fn check(parts: &Parts) -> Result<(), HttpError> {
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

async fn route(served: &Served, request: Request) -> Result<Response, HttpError> {
    let Served { guard, .. } = served;
    let (parts, body) = request.into_parts();
    check(&parts)?;
    guard.check(&parts, auth::has_no_users(served))?;
    if parts.method == Method::OPTIONS {
        // Some load balancers ask in this way whether a server is there.
        return admin::get(&served.handle, Page::Readyz, &parts.headers).await;
    }
    let resource = path::parse(parts.uri.path())?;
    let signed = served.operator.signed(&parts);
    let user = auth::check(served, &parts, &resource, signed.is_some()).await?;
    let body = match signed {
        Some(hash) => body::check(&served.handle, Unread::new(&parts.headers, body), &hash).await?,
        None => body,
    };
    let of_user = user.map(|user| served.handle.held_by(Holder::User(user.into())));
    let handle = of_user.as_ref().unwrap_or(&served.handle);
    match (&resource, &parts.method) {
        (Resource::Object(name), &Method::GET | &Method::HEAD) => object::get(handle, name, &parts).await,
        (Resource::Object(name), &Method::PUT) => object::put(handle, name, &parts, body).await,
        // A future is as large as its largest step, and is copied for each request.
        _ => Box::pin(route_others(served, handle, resource, parts, body)).await,
    }
}

/// All but the gets and puts of keys.
async fn route_others(
    served: &Served,
    handle: &Handle,
    resource: Resource,
    parts: Parts,
    body: Body,
) -> Result<Response, HttpError> {
    match (resource, parts.method.clone()) {
        (Resource::Object(name), Method::POST) if name.bucket.bucket_type == gramme_object::REDIS_TYPE => {
            operations::post(handle, &name, &parts, body).await
        }
        (Resource::Object(name), Method::POST) => object::put(handle, &name, &parts, body).await,
        (Resource::Object(name), Method::DELETE) => object::delete(handle, &name, &parts).await,
        (Resource::Object(_), _) => Err(HttpError::method("GET, HEAD, PUT, POST, DELETE")),
        (Resource::Keys(bucket), Method::GET | Method::HEAD) => listing::keys(handle, &bucket, &parts).await,
        (Resource::Keys(bucket), Method::POST) => object::post(handle, &bucket, &parts, body).await,
        (Resource::Keys(_), _) => Err(HttpError::method("GET, HEAD, POST")),
        (Resource::Buckets(bucket_type), Method::GET | Method::HEAD) => {
            listing::buckets(handle, &bucket_type, &parts).await
        }
        (Resource::Buckets(_), _) => Err(HttpError::method("GET, HEAD")),
        (Resource::Properties(bucket), Method::GET | Method::HEAD) => {
            props::get(handle, props::of_bucket(&bucket)?).await
        }
        (Resource::Properties(bucket), Method::PUT) => {
            props::put(handle, props::of_bucket(&bucket)?, &parts, body).await
        }
        (Resource::Properties(bucket), Method::DELETE) => {
            props::delete(handle, props::of_bucket(&bucket)?, &parts).await
        }

        (Resource::TypeProperties(name), Method::GET | Method::HEAD) => {
            props::get(handle, props::of_type(name)).await
        }
        (Resource::TypeProperties(name), Method::PUT) => {
            props::put(handle, props::of_type(name), &parts, body).await
        }
        (Resource::TypeProperties(name), Method::DELETE) => {
            props::delete(handle, props::of_type(name), &parts).await
        }
        (Resource::Properties(_) | Resource::TypeProperties(_), _) => {
            Err(HttpError::method("GET, HEAD, PUT, DELETE"))
        }
        (Resource::Explain(name), Method::GET | Method::HEAD) => explain::get(handle, &name).await,
        (Resource::Explain(_), _) => Err(HttpError::method("GET, HEAD")),
        (Resource::AcceptLoss, Method::GET | Method::HEAD) => admin::losses(handle, false).await,
        (Resource::AcceptLoss, Method::POST) => admin::losses(handle, true).await,
        (Resource::AcceptLoss, _) => Err(HttpError::method("GET, HEAD, POST")),
        (Resource::Plan, Method::GET | Method::HEAD) => ring::plan(handle, PlanCommand::Show).await,
        (Resource::Plan, Method::POST) => ring::stage(handle, &parts, body).await,
        (Resource::Plan, Method::DELETE) => ring::plan(handle, PlanCommand::Discard).await,
        (Resource::Plan, _) => Err(HttpError::method("GET, HEAD, POST, DELETE")),
        (Resource::Commit, Method::POST) => ring::plan(handle, PlanCommand::Commit).await,
        (Resource::Commit, _) => Err(HttpError::method("POST")),
        (Resource::Force, Method::POST) => ring::force(handle, &parts, body).await,
        (Resource::Force, _) => Err(HttpError::method("POST")),
        (Resource::Transfers, Method::GET | Method::HEAD) => {
            ring::transfers(handle, ClientRequest::Transfers).await
        }
        (Resource::Transfers, Method::POST) => ring::hold(handle, &parts, body).await,
        (Resource::Transfers, Method::DELETE) => ring::plan(handle, PlanCommand::Cancel).await,
        (Resource::Transfers, _) => Err(HttpError::method("GET, HEAD, POST, DELETE")),
        (Resource::Ring, Method::GET | Method::HEAD) => ring::get(handle).await,
        (Resource::Ring, _) => Err(HttpError::method("GET, HEAD")),
        (Resource::Rows, Method::GET) => backup::rows(handle, &parts).await,
        (Resource::Rows, Method::POST) => backup::restore(handle, &parts, body).await,
        (Resource::Rows, _) => Err(HttpError::method("GET, POST")),
        (Resource::Leaves, Method::GET) => backup::leaves(handle, &parts).await,
        (Resource::AllProperties, Method::GET) => backup::properties(handle).await,
        (Resource::Leaves | Resource::AllProperties, _) => Err(HttpError::method("GET")),
        (Resource::Users, Method::GET | Method::HEAD) => users::list(served),
        (Resource::Users, _) => Err(HttpError::method("GET, HEAD")),
        (Resource::User(name), Method::PUT) => users::put(served, name, body).await,
        (Resource::User(name), Method::DELETE) => users::delete(served, name).await,
        (Resource::User(_), _) => Err(HttpError::method("PUT, DELETE")),
        (Resource::Operator(number), Method::GET) => {
            Ok(admin::json_page(&serde_json::json!(served.operator.prove(&number))))
        }
        (Resource::Operator(_), _) => Err(HttpError::method("GET")),
        (Resource::Admin(Page::Index), Method::GET | Method::HEAD) if console::is_wanted(&parts.headers) => {
            console::get(served, &parts).await
        }
        (Resource::Admin(Page::Style), Method::GET | Method::HEAD) => Ok(console::style()),
        (Resource::Admin(Page::Script), Method::GET | Method::HEAD) => Ok(console::script()),
        (Resource::Admin(page), Method::GET | Method::HEAD) => admin::get(handle, page, &parts.headers).await,
        (Resource::Admin(_), _) => Err(HttpError::method("GET, HEAD")),
    }
}
