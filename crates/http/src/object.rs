//! Get, put and delete of a key.

use std::time::UNIX_EPOCH;

use axum_core::body::Body;
use axum_core::response::Response;
use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, Stored};
use gramme_config::time::since_1970;
use gramme_object::{Change, Condition, Content, Expiry, GROUPED_TYPE, Key, Object, object_tag, version_tag};
use gramme_quorum::GetOptions;
use gramme_runtime::driver::Handle;
use gramme_runtime::requests::{self, Failed};
use hyper::http::request::Parts;
use hyper::http::{HeaderValue, Method, StatusCode, header};

use crate::body::{self, empty};
use crate::error::HttpError;
use crate::etag::{condition, covered_by, quoted};
use crate::expires::expiry;
use crate::params::{Params, context, session};
use crate::path::{BucketName, ObjectName};
use crate::render::{self, Pairs, Wanted};
use crate::memory;

fn key_of(name: &ObjectName) -> Result<Key, HttpError> {
    Ok(Key::new(&name.bucket.bucket_type, &name.bucket.bucket, &name.key)?)
}

pub(crate) async fn get(handle: &Handle, name: &ObjectName, parts: &Parts) -> Result<Response, HttpError> {
    let params = Params::parse(&parts.uri)?;
    let condition = condition(&parts.headers)?;
    let options = GetOptions { session: session(&parts.headers)?, ..params.get };
    let found = requests::read(handle, ClientGet::new(key_of(name)?, options)).await?;
    let shown = match &params.vtag {
        Some(vtag) => &found.object.versions_of(|dot| version_tag(*dot) == *vtag),
        None => &found.object,
    };
    condition.check_read(shown).map_err(Failed::Condition)?;
    let tag = (condition != Condition::default()).then(|| object_tag(shown));
    if let Some(tag) = tag.filter(|tag| condition.is_known(shown, tag)) {
        let mut response = empty(StatusCode::NOT_MODIFIED);
        if let Ok(tag) = HeaderValue::from_str(&quoted(&tag)) {
            response.headers_mut().insert(header::ETAG, tag);
        }
        return Ok(response);
    }
    let share = memory::take_large(handle, size(&found.object))?;
    let response = render::object(&found.object, &found.context, &Wanted::of(&parts.headers, params.vtag))?;
    match parts.method == Method::HEAD {
        true => Ok(response),
        false => Ok(memory::attach(response, share).await),
    }
}

pub(crate) async fn put(
    handle: &Handle,
    name: &ObjectName,
    parts: &Parts,
    body: Body,
) -> Result<Response, HttpError> {
    let (stored, wanted) = write(handle, name, parts, body).await?;
    written(handle, &stored, &wanted, StatusCode::NO_CONTENT).await
}

/// The response to a write, with the object if that was wanted. If there is no memory for it, the write is done all the same.
/// Then the object is left out, and with it the context, which covers siblings that the writer does not see.
async fn written(
    handle: &Handle,
    stored: &Stored,
    wanted: &Wanted,
    status: StatusCode,
) -> Result<Response, HttpError> {
    let shown = match &stored.object {
        Some(object) => {
            let rendered = render::object(object, &stored.context, wanted)?;
            Some(memory::keep(handle, rendered, size(object)).await.ok())
        }
        None => None,
    };
    let context = if matches!(shown, Some(None)) { &Bytes::new() } else { &stored.context };
    let mut response = shown.flatten().unwrap_or_else(|| empty(status));
    render::put_written(response.headers_mut(), context, &stored.receipt);
    Ok(response)
}

/// The memory that an object takes, of which a response is a part.
fn size(object: &Object) -> usize {
    // In JSON, one byte of a hash or a set may become six.
    let size = |content: &Content| content.as_bytes().len() * if content.is_table() { 6 } else { 1 };
    object.siblings().iter().filter_map(|(_, sibling)| sibling.content.as_ref().map(size)).sum()
}

/// Writes a value under a new key behind the prefix: a random one, which in groups begins with the time.
pub(crate) async fn post(
    handle: &Handle,
    bucket: &BucketName,
    parts: &Parts,
    body: Body,
) -> Result<Response, HttpError> {
    let Params { touch, prefix, .. } = Params::parse(&parts.uri)?;
    let has_group = prefix.iter().position(|byte| *byte == b'/') > Some(0);
    if touch || bucket.bucket_type == GROUPED_TYPE && !has_group {
        let no_group = || HttpError::bad_request("bad-key", "name the new key's group, such as ?prefix=ann/");
        let error = if touch { bad_touch("a touch needs a key") } else { no_group() };
        return Err(body::Unread::new(&parts.headers, body).refuse(error).await);
    }
    let picked = match bucket.bucket_type == GROUPED_TYPE {
        true => format!(
            "{}-{:016x}",
            humantime::format_rfc3339_micros(UNIX_EPOCH + since_1970()),
            rand::random::<u64>()
        ),
        false => format!("{:032x}", rand::random::<u128>()),
    };
    let name = ObjectName { bucket: bucket.clone(), key: [prefix, picked.into_bytes()].concat() };
    let (stored, wanted) = write(handle, &name, parts, body).await?;
    let mut response = written(handle, &stored, &wanted, StatusCode::CREATED).await?;
    *response.status_mut() = StatusCode::CREATED;
    if let Ok(location) = HeaderValue::from_str(&name.path()) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    Ok(response)
}

/// The request line and headers of a write, parsed before its body is read.
pub(crate) struct Asked {
    key: Key,
    params: Params,
    context: Bytes,
    condition: Condition,
    covered_by: Option<Bytes>,
    pub(crate) expiry: Expiry,
    stored: Pairs,
    wanted: Wanted,
}

impl Asked {
    pub(crate) fn of(name: &ObjectName, parts: &Parts) -> Result<Self, HttpError> {
        let headers = &parts.headers;
        let asked = Self {
            key: key_of(name)?,
            params: Params::parse(&parts.uri)?,
            context: context(headers)?,
            condition: condition(headers)?,
            covered_by: covered_by(headers)?,
            expiry: expiry(headers)?,
            stored: render::stored_headers(headers)?,
            wanted: Wanted::of(headers, None),
        };
        match asked.params.touch {
            true => asked.check_touch()?,
            false if headers.contains_key(header::CONTENT_TYPE) => {}
            false => {
                return Err(HttpError::bad_request(
                    "missing-content-type",
                    "a write needs a Content-Type header",
                ));
            }
        }
        Ok(asked)
    }

    /// Checks that a touch sets the expiry, and has no context.
    fn check_touch(&self) -> Result<(), HttpError> {
        if self.expiry == Expiry::AsBucket {
            return Err(bad_touch("a touch needs an X-Gramme-Expires header"));
        }
        if !self.context.is_empty() {
            return Err(bad_touch(
                "a touch takes no context, because it replaces the current value; use If-Match for a condition",
            ));
        }
        Ok(())
    }

    pub(crate) async fn send(self, handle: &Handle, change: Change) -> Result<(Stored, Wanted), HttpError> {
        let put = ClientPut {
            context: Some(self.context).filter(|context| !context.is_empty()),
            change,
            expiry: self.expiry,
            condition: self.condition,
            covered_by: self.covered_by,
            options: self.params.put,
            reading: self.params.get,
            ..ClientPut::new(self.key, None)
        };
        Ok((requests::write(handle, put).await?, self.wanted))
    }
}

fn bad_touch(why: &str) -> HttpError {
    HttpError::bad_request("bad-touch", why)
}

async fn write(
    handle: &Handle,
    name: &ObjectName,
    parts: &Parts,
    body: Body,
) -> Result<(Stored, Wanted), HttpError> {
    let body = body::Unread::new(&parts.headers, body);
    let asked = match Asked::of(name, parts) {
        Ok(asked) => asked,
        Err(error) => return Err(body.refuse(error).await),
    };
    let pairs: Vec<(&[u8], &[u8])> =
        asked.stored.iter().map(|(name, value)| (&name[..], &value[..])).collect();
    // The value follows its headers, so that it need not be copied.
    let before = match Content::new(&pairs, &[]) {
        Ok(headers) => headers.as_bytes().to_vec(),
        Err(error) => {
            let error = HttpError::bad_request("bad-header", error.to_string());
            return Err(body.refuse(error).await);
        }
    };
    let start = before.len();
    let (content, _share) = body.read(handle, handle.shared.max_value_bytes, before).await?;
    if asked.params.touch {
        if content.len() > start {
            return Err(HttpError::bad_request("bad-body", "a touch must have no body"));
        }
        return asked.send(handle, Change::Touch).await;
    }
    let content = Content::from_bytes(content)
        .map_err(|error| HttpError::bad_request("bad-header", error.to_string()))?;
    asked.send(handle, Change::Put(content)).await
}

/// Deletes the versions that the context covers. Without a context, deletes the versions that a read finds.
pub(crate) async fn delete(handle: &Handle, name: &ObjectName, parts: &Parts) -> Result<Response, HttpError> {
    let mut params = Params::parse(&parts.uri)?;
    if params.touch {
        return Err(bad_touch("a touch must be a PUT or POST request"));
    }
    // A delete has no body to return.
    params.put.return_body = false;
    let asked = Asked {
        key: key_of(name)?,
        params,
        context: context(&parts.headers)?,
        condition: condition(&parts.headers)?,
        covered_by: covered_by(&parts.headers)?,
        expiry: Expiry::AsBucket,
        stored: Vec::new(),
        wanted: Wanted::of(&parts.headers, None),
    };
    let (stored, _) = asked.send(handle, Change::Delete).await?;
    let mut response = empty(StatusCode::NO_CONTENT);
    render::put_written(response.headers_mut(), &stored.context, &stored.receipt);
    Ok(response)
}
