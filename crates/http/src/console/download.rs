//! Downloads the value that a key's page shows.
//!
//! A link to the HTTP API is not enough. Browsers decompress a value that has a content encoding, cannot request the
//! names `.` and `..`, and would get the strict key in place of a plain key that it hides.

use axum_core::response::Response;
use gramme_admin::sanitize::encode_segment;
use gramme_api::{ClientGet, GetResult};
use gramme_object::Key;
use gramme_quorum::GetOptions;
use gramme_runtime::driver::Handle;
use gramme_runtime::requests;
use hyper::http::{HeaderMap, HeaderValue, header};
use percent_encoding::percent_decode_str;

use super::location::Location;
use crate::error::HttpError;
use crate::render::{self, SiblingFormat};
use crate::{memory, object};

/// A request for the stored bytes of a value. Its address is that of the key's page, with the parameter `download`.
pub(super) struct Download {
    pub(super) key: Key,
    /// The entity tag of a sibling, or `None` for the key's only value.
    pub(super) tag: Option<String>,
}

impl Download {
    /// Returns `None` if `query` is not that of a download.
    pub(super) fn parse(query: &str) -> Option<Self> {
        let tag = query.split('&').find_map(|pair| pair.strip_prefix("download="))?;
        let Ok(Location::Key { key, .. }) = Location::parse(query) else { return None };
        let tag = (!tag.is_empty()).then(|| percent_decode_str(tag).decode_utf8_lossy().into_owned());
        Some(Self { key, tag })
    }

    pub(super) fn href(&self) -> String {
        let tag = encode_segment(self.tag.as_deref().unwrap_or_default().as_bytes());
        format!("{}&download={tag}", Location::key(&self.key).href())
    }

    /// Responds with the value as a file, without any of its stored headers. The user must be allowed to read the key.
    pub(super) async fn respond(self, handle: &Handle) -> Result<Response, HttpError> {
        let Self { key, tag } = self;
        let read = || requests::read(handle, ClientGet::new(key.clone(), GetOptions::default()));
        let (found, reservation) =
            memory::read_reserved(handle, read, |found: &GetResult| object::size(&found.object)).await?;
        let format = SiblingFormat::from_headers(&HeaderMap::new(), tag);
        let bytes = found.object.collection_bytes();
        let work = move || render::object(&found.object, &found.context, &format);
        let mut response = handle.shared.offload.run(bytes, work).await?;
        let headers = response.headers_mut();
        headers.clear();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        let disposition = format!("attachment; filename*=UTF-8''{}", encode_segment(key.key()));
        // Percent-encoded text is always a valid header value.
        headers.extend(
            HeaderValue::try_from(disposition).ok().map(|value| (header::CONTENT_DISPOSITION, value)),
        );
        Ok(memory::attach(response, reservation).await)
    }
}
