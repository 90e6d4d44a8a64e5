//! HTTP handlers that get, put and delete a single key.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::UNIX_EPOCH;

use axum_core::body::Body;
use axum_core::response::Response;
use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, GetResult, PutResult};
use gramme_object::{
    Content, Expiry, GROUPED_TYPE, Key, Precondition, STRICT_TYPE, VisibleObject, WriteOp, object_etag,
};
use gramme_quorum::GetOptions;
use gramme_runtime::driver::Handle;
use gramme_runtime::requests::{self, RequestError};
use hyper::http::request::Parts;
use hyper::http::{HeaderValue, Method, StatusCode, header};

use crate::body::{PendingBody, empty};
use crate::error::HttpError;
use crate::etag::{covered_by, precondition, with_etag};
use crate::expires::expiry;
use crate::memory;
use crate::params::{Params, bad, context, pairs, parse_bool, reject_quorums, session};
use crate::path::{BucketName, ObjectName};
use crate::render::{self, HeaderPairs, SiblingFormat};

/// Changes the bucket type of `name` if Redis clients use a strict key for it, unless the request asks for the hidden key.
pub(crate) fn resolve_strict_name(
    handle: &Handle,
    name: &mut ObjectName,
    parts: &Parts,
) -> Result<(), HttpError> {
    let BucketName { bucket_type, bucket, .. } = &mut name.bucket;
    let is_strict = match handle.shared.strict_keys_for(bucket_type, bucket).map_err(RequestError::Get)? {
        Some(patterns) => patterns.is_hidden(&Key::new(bucket_type, bucket, &name.key)?),
        None => false,
    };
    let wants_hidden = match pairs(&parts.uri).find(|(name, _)| *name == "hidden") {
        Some((name, value)) => parse_bool(name, &String::from_utf8_lossy(&value))?,
        None => false,
    };
    if wants_hidden && !is_strict {
        return Err(bad(
            "hidden",
            "applies only to a key of type `redis` whose name matches the database's `strict_keys`",
        ));
    }
    if is_strict && !wants_hidden {
        STRICT_TYPE.clone_into(bucket_type);
    }
    Ok(())
}

/// Returns the key that a request names, and checks that the query parameters apply to its bucket type.
fn key_of(name: &ObjectName, parts: &Parts) -> Result<Key, HttpError> {
    let key = Key::new(&name.bucket.bucket_type, &name.bucket.bucket, &name.key)?;
    if key.is_strict() {
        reject_quorums(&parts.uri)?;
    }
    Ok(key)
}

/// Handles a read of a key, which waits for up to `wait_ms` milliseconds for a change.
pub(crate) async fn get(
    handle: &Handle,
    name: &ObjectName,
    parts: &Parts,
    wait_ms: u32,
) -> Result<Response, HttpError> {
    let params = Params::parse(&parts.uri)?;
    let precondition = precondition(&parts.headers)?;
    let options = GetOptions { session: session(&parts.headers)?, ..params.get };
    let key = key_of(name, parts)?;
    if wait_ms > 0 && params.vtag.is_some() {
        return Err(HttpError::bad_request(
            "bad-parameter",
            "wait: a single version never changes; omit `vtag`",
        ));
    }
    // A read that is repeated for lack of memory does not wait again.
    let wait_ms = AtomicU32::new(wait_ms);
    let known = &precondition;
    let read = || {
        let get = ClientGet::new(key.clone(), options.clone());
        let wait_ms = wait_ms.swap(0, Ordering::Relaxed);
        async move {
            match wait_ms {
                0 => requests::read(handle, get).await,
                _ => Box::pin(requests::watch_key(handle, get, known.clone(), wait_ms)).await,
            }
        }
    };
    let (found, permit) =
        memory::read_reserved(handle, read, |found: &GetResult| size(&found.object)).await?;
    let format = SiblingFormat::from_headers(&parts.headers, params.vtag);
    let bytes = found.object.collection_bytes();
    let response =
        handle.shared.offload.run(bytes, move || read_response(&found, &precondition, &format)).await?;
    match parts.method == Method::HEAD || response.status() == StatusCode::NOT_MODIFIED {
        true => Ok(response),
        false => Ok(memory::attach(response, permit).await),
    }
}

fn read_response(
    found: &GetResult,
    precondition: &Precondition,
    format: &SiblingFormat,
) -> Result<Response, HttpError> {
    let visible = match &format.vtag {
        Some(vtag) => {
            let wanted = render::find_version(&found.object, vtag).map(|sibling| sibling.dot);
            &found.object.filter_versions(|dot| Some(*dot) == wanted)
        }
        None => &found.object,
    };
    precondition
        .check_read(visible)
        .map_err(|failed| render::with_token(RequestError::Precondition(failed).into(), visible))?;
    let tag = (*precondition != Precondition::default()).then(|| object_etag(visible));
    if let Some(tag) = tag.filter(|tag| precondition.is_not_modified(visible, tag)) {
        return Ok(with_etag(empty(StatusCode::NOT_MODIFIED), &tag));
    }
    render::object(&found.object, &found.context, format)
        .map_err(|error| render::with_token(error, &found.object))
}

pub(crate) async fn put(
    handle: &Handle,
    name: &ObjectName,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let (result, format) = write(handle, name, parts, body).await?;
    write_response(handle, &result, &format, StatusCode::NO_CONTENT).await
}

/// Builds the response to a successful write, including the object if the client requested it.
///
/// If there is no memory for the object, the write still succeeds. The response then omits the object and
/// also the context, which would cover siblings that the client has not seen.
async fn write_response(
    handle: &Handle,
    result: &PutResult,
    format: &SiblingFormat,
    status: StatusCode,
) -> Result<Response, HttpError> {
    let visible = match &result.object {
        Some(object) => {
            let copy = object.clone();
            let context = result.context.clone();
            let format = format.clone();
            let work = move || render::object(&copy, &context, &format);
            let rendered = memory::offload(handle, object.collection_bytes(), work).await?;
            Some(memory::track_response(handle, rendered, size(object)).await.ok())
        }
        None => None,
    };
    let context = if matches!(visible, Some(None)) { &Bytes::new() } else { &result.context };
    let mut response = visible.flatten().unwrap_or_else(|| empty(status));
    render::put_write_headers(response.headers_mut(), context, result);
    Ok(response)
}

/// Estimates the memory needed for a response that contains `object`, in bytes.
pub(crate) fn size(object: &VisibleObject) -> usize {
    // In JSON, one byte of a hash or a set may become six.
    object.size() * if object.collection_bytes() > 0 { 6 } else { 1 }
}

/// Handles an HTTP `POST` to a bucket by writing the value under a generated key that starts with the
/// `prefix` parameter.
///
/// The generated part is random. In a key group, it starts with the current time.
pub(crate) async fn post(
    handle: &Handle,
    bucket: &BucketName,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let Params { touch, prefix, .. } = Params::parse(&parts.uri)?;
    let has_group = prefix.iter().position(|byte| *byte == b'/') > Some(0);
    if touch || bucket.bucket_type == GROUPED_TYPE && !has_group {
        let no_group =
            || HttpError::bad_request("bad-key", "specify the new key's group, for example ?prefix=ann/");
        return Err(if touch { bad_touch("a touch needs a key") } else { no_group() });
    }
    let generated = match bucket.bucket_type == GROUPED_TYPE {
        true => format!(
            "{}-{:016x}",
            humantime::format_rfc3339_micros(UNIX_EPOCH + handle.shared.clock.unix_time()),
            rand::random::<u64>()
        ),
        false => format!("{:032x}", rand::random::<u128>()),
    };
    let name = ObjectName { bucket: bucket.clone(), key: [prefix, generated.into_bytes()].concat() };
    let (result, format) = write(handle, &name, parts, body).await?;
    let mut response = write_response(handle, &result, &format, StatusCode::CREATED).await?;
    *response.status_mut() = StatusCode::CREATED;
    if let Ok(location) = HeaderValue::from_str(&name.path()) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    Ok(response)
}

/// The request line and headers of a write, parsed before its body is read.
pub(crate) struct WriteRequest {
    key: Key,
    params: Params,
    context: Bytes,
    precondition: Precondition,
    covered_by: Option<Bytes>,
    pub(crate) expiry: Expiry,
    stored_headers: HeaderPairs,
    format: SiblingFormat,
}

impl WriteRequest {
    pub(crate) fn parse(name: &ObjectName, parts: &Parts) -> Result<Self, HttpError> {
        let headers = &parts.headers;
        let request = Self {
            key: key_of(name, parts)?,
            params: Params::parse(&parts.uri)?,
            context: context(headers)?,
            precondition: precondition(headers)?,
            covered_by: covered_by(headers)?,
            expiry: expiry(headers)?,
            stored_headers: render::stored_headers(headers)?,
            format: SiblingFormat::from_headers(headers, None),
        };
        match request.params.touch {
            true => request.check_touch()?,
            false if headers.contains_key(header::CONTENT_TYPE) => {}
            false => {
                return Err(HttpError::bad_request(
                    "missing-content-type",
                    "a write needs a Content-Type header",
                ));
            }
        }
        Ok(request)
    }

    /// Checks that a touch request, which changes only a value's expiry, sets an expiry and has no causal
    /// context.
    fn check_touch(&self) -> Result<(), HttpError> {
        if self.expiry == Expiry::BucketDefault {
            return Err(bad_touch("a touch needs an X-Gramme-Expires header"));
        }
        if !self.context.is_empty() {
            return Err(bad_touch(
                "a touch must not have a context, because it replaces the current value; use If-Match \
                 for a condition",
            ));
        }
        Ok(())
    }

    pub(crate) async fn send(
        self,
        handle: &Handle,
        change: WriteOp,
    ) -> Result<(PutResult, SiblingFormat), HttpError> {
        let put = ClientPut {
            context: Some(self.context).filter(|context| !context.is_empty()),
            change,
            expiry: self.expiry,
            precondition: self.precondition,
            covered_by: self.covered_by,
            options: self.params.put,
            read_options: self.params.get,
            ..ClientPut::new(self.key, None)
        };
        Ok((requests::write(handle, put).await?, self.format))
    }
}

fn bad_touch(reason: &str) -> HttpError {
    HttpError::bad_request("bad-touch", reason)
}

async fn write(
    handle: &Handle,
    name: &ObjectName,
    parts: &Parts,
    body: &mut Body,
) -> Result<(PutResult, SiblingFormat), HttpError> {
    let request = WriteRequest::parse(name, parts)?;
    let pairs: Vec<(&[u8], &[u8])> =
        request.stored_headers.iter().map(|(name, value)| (&name[..], &value[..])).collect();
    // Read the value directly after its encoded headers, to avoid a copy.
    let prefix = match Content::for_new_write(&pairs, &[]) {
        Ok(headers) => headers.as_bytes().to_vec(),
        Err(error) => {
            return Err(HttpError::bad_request("bad-header", format!("{error}; nothing was changed")));
        }
    };
    let start = prefix.len();
    let (content, _permit) =
        PendingBody::new(&parts.headers, body).read(handle, handle.shared.max_value_bytes, prefix).await?;
    if request.params.touch {
        if content.len() > start {
            return Err(HttpError::bad_request("bad-body", "a touch must have no body"));
        }
        return request.send(handle, WriteOp::Touch).await;
    }
    let content = Content::from_bytes(content)
        .map_err(|error| HttpError::bad_request("bad-header", error.to_string()))?;
    request.send(handle, WriteOp::Put(content)).await
}

/// Handles an HTTP `DELETE` of a key by deleting the versions that the causal context covers. Without a
/// context, deletes the versions that a read finds.
pub(crate) async fn delete(handle: &Handle, name: &ObjectName, parts: &Parts) -> Result<Response, HttpError> {
    let mut params = Params::parse(&parts.uri)?;
    if params.touch {
        return Err(bad_touch("a touch must be a PUT or POST request"));
    }
    // A delete has no body to return.
    params.put.return_body = false;
    let request = WriteRequest {
        key: key_of(name, parts)?,
        params,
        context: context(&parts.headers)?,
        precondition: precondition(&parts.headers)?,
        covered_by: covered_by(&parts.headers)?,
        expiry: Expiry::BucketDefault,
        stored_headers: Vec::new(),
        format: SiblingFormat::from_headers(&parts.headers, None),
    };
    let (result, _) = request.send(handle, WriteOp::Delete).await?;
    let mut response = empty(StatusCode::NO_CONTENT);
    render::put_write_headers(response.headers_mut(), &result.context, &result);
    Ok(response)
}
