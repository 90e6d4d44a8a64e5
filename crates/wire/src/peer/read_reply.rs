//! The reply to a read, whose parts are private so that its object is decoded only together with its omitted dots.

use gramme_object::{DecodeError, PartialObject, ReplyObject};

use super::{RangeRows, ReadReplyExtras, ReplyHeader};

/// The reply to [`Read`](super::Read).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadReply {
    pub header: ReplyHeader,
    /// The replica's versions of the key.
    pub(super) object: ReplyObject,
    /// The replica's answers to a read's optional queries: superseded versions, seen session writes,
    /// omitted values and range rows.
    extras: Option<Box<ReadReplyExtras>>,
}

gramme_base::structs! {
    ReadReply { header: ReplyHeader, object: ReplyObject, extras: Option<Box<ReadReplyExtras>>; }
}

impl ReadReply {
    /// Creates a reply from its encoded parts.
    #[must_use]
    pub const fn new(header: ReplyHeader, object: ReplyObject, extras: Option<Box<ReadReplyExtras>>) -> Self {
        Self { header, object, extras }
    }

    /// Creates a reply that omits values, and lists them in its extras.
    #[must_use]
    pub fn partial(
        header: ReplyHeader,
        object: PartialObject,
        mut extras: Option<Box<ReadReplyExtras>>,
    ) -> Self {
        let (object, omitted) = object.into_reply();
        extras.get_or_insert_default().omitted = omitted;
        Self { header, object, extras }
    }

    /// Returns the replica's answers to the read's optional queries.
    #[must_use]
    pub fn extras(&self) -> Option<&ReadReplyExtras> {
        self.extras.as_deref()
    }

    /// Returns the rows of a range read.
    pub fn range_rows_mut(&mut self) -> Option<&mut RangeRows> {
        Some(&mut self.extras.as_mut()?.range_rows)
    }

    /// Returns the size of the encoded object in bytes.
    #[must_use]
    pub fn object_size(&self) -> usize {
        self.object.size()
    }
}

/// Decodes the replies to one read. Most replicas return the same object, which is decoded only once.
#[derive(Debug, Default)]
pub struct ReadReplyDecoder {
    last: ReplyObject,
}

impl ReadReplyDecoder {
    /// Returns the versions in `reply`, and its remaining extras.
    #[inline]
    pub fn decode(
        &mut self,
        reply: ReadReply,
    ) -> (Result<PartialObject, DecodeError>, Option<Box<ReadReplyExtras>>) {
        let ReadReply { object, mut extras, .. } = reply;
        if self.last != object {
            self.last = object;
        }
        let omitted = extras.as_mut().map(|extras| std::mem::take(&mut extras.omitted));
        (self.last.decode(omitted.unwrap_or_default()), extras)
    }
}
