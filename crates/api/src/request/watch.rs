//! The request that waits until a key, or a page of a key group, changes.

use gramme_object::{Key, Precondition, object_etag};
use gramme_quorum::GetOptions;
use gramme_wire::peer::KeyRange;

use super::Response;

/// The longest time for which a read may wait, in milliseconds.
pub const MAX_WAIT_MS: u32 = 300_000;

/// A client's read that waits until its result differs from the state that the client has.
///
/// The response is that of a get or a range query. When the time is up, it is the result of a last read.
#[derive(Clone, Debug)]
pub struct ClientWatch {
    /// The key, or the prefix of the page.
    pub key: Key,
    /// The range of the page, or `None` to watch a single key.
    pub key_range: Option<KeyRange>,
    /// The options of each read.
    pub options: GetOptions,
    /// The description of the client's state. Only `if_none_match` applies to a page.
    pub precondition: Precondition,
    /// The time for which the read may wait, in milliseconds. It is limited to [`MAX_WAIT_MS`].
    pub wait_ms: u32,
    /// A number that identifies the client, for its share of the node's watches.
    pub client: u64,
}

impl ClientWatch {
    /// Returns the ETag of the key or page in `response`, or an empty string if the read failed.
    #[must_use]
    pub fn etag_of(response: &Response) -> String {
        match response {
            Response::Get(Ok(found)) => object_etag(&found.object),
            Response::Range(Ok(page)) => page.etag(),
            _ => String::new(),
        }
    }

    /// Returns `true` if `response` tells the client nothing new, so that the read must keep waiting.
    ///
    /// This is the case if HTTP would respond with 304. Without `if_none_match`, it is also the case if the key has
    /// no value or the page is empty. `etag` is the result of [`Self::etag_of`], which many watches can share.
    #[must_use]
    pub fn is_unchanged(&self, response: &Response, etag: &str) -> bool {
        let precondition = &self.precondition;
        let has_no_tags = precondition.if_none_match.is_none();
        match response {
            Response::Get(Ok(found)) => {
                let object = &found.object;
                precondition.check_read(object).is_ok()
                    && (has_no_tags && !object.has_value() || precondition.is_not_modified(object, etag))
            }
            Response::Range(Ok(page)) if has_no_tags => page.items.is_empty() && page.next.is_none(),
            Response::Range(Ok(_)) => precondition.excludes(etag),
            _ => false,
        }
    }
}
