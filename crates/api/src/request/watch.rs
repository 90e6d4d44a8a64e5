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
}

impl ClientWatch {
    /// Returns `true` if `response` tells the client nothing new, so that the read must keep waiting.
    ///
    /// This is the case if HTTP would respond with 304. Without `if_none_match`, it is also the case if the key has
    /// no value or the page is empty.
    #[must_use]
    pub fn is_unchanged(&self, response: &Response) -> bool {
        let precondition = &self.precondition;
        let has_no_tags = precondition.if_none_match.is_none();
        match response {
            Response::Get(Ok(found)) => {
                let object = &found.object;
                precondition.check_read(object).is_ok()
                    && (has_no_tags && !object.has_value()
                        || precondition.is_not_modified(object, &object_etag(object)))
            }
            Response::Range(Ok(page)) if has_no_tags => page.items.is_empty() && page.next.is_none(),
            Response::Range(Ok(page)) => precondition.excludes(&page.etag()),
            _ => false,
        }
    }
}
