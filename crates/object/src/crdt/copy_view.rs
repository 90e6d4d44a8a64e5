//! The value of a private copy, on its way from the key's coordinator to the node that runs a transaction.

use crate::{
    ConflictResolution, Content, Excerpt, MessageObject, Object, Projection, ReadObject, Sibling, TimeBounds,
    VisibleObject,
};

/// The uncommitted state of a key, or the part of it that a [`Projection`] selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyView {
    /// The versions, which have no contents if there is an excerpt.
    object: MessageObject,
    excerpt: Option<Excerpt>,
    /// The fixed time of the copy, in Unix milliseconds.
    now_ms: u64,
}

gramme_base::structs! { CopyView { object: MessageObject, excerpt: Option<Excerpt>, now_ms: u64; } }

impl CopyView {
    pub(crate) fn new(mut state: Object, projection: Option<&Projection>, now_ms: u64) -> Self {
        let excerpt = projection.and_then(|projection| state.excerpt(projection));
        if excerpt.is_some() {
            let timestamp = state.newest_timestamp();
            state = state.collapse(|first| Sibling {
                timestamp,
                content: Some(Content::from_body(b"")),
                ..first
            });
        }
        Self { object: MessageObject::new(&state), excerpt, now_ms }
    }

    /// Returns the encoded versions.
    #[must_use]
    pub const fn object(&self) -> &MessageObject {
        &self.object
    }

    /// Returns the encoded versions, for their preparation.
    pub const fn object_mut(&mut self) -> &mut MessageObject {
        &mut self.object
    }

    /// Returns the key as a reader of the copy sees it, or `None` if the encoding is malformed.
    #[must_use]
    pub fn into_visible(self) -> Option<VisibleObject> {
        let object = self.object.decode().ok()?;
        let read = match self.excerpt {
            Some(excerpt) => object.with_excerpt(excerpt),
            None => ReadObject::Whole(object),
        };
        read.visible(ConflictResolution::CrdtMerge, TimeBounds::exact(self.now_ms))
    }
}
