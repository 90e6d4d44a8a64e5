//! Messages between native clients and nodes.

use bytes::Bytes;
use gramme_object::{Expiry, Key, Replies, WriteOp};
use gramme_quorum::{GetError, GetOptions, PutError, PutOptions, Receipt};
use gramme_ring::{Layout, NodeId};

use crate::message::{message_enum, messages};
use crate::peer::KeyRange;

messages! {
    /// Asks for the ring.
    pub struct GetRing {
        /// The version of the layout that the client has. 0 for none.
        pub version: u64,
    }

    /// Answers [`GetRing`].
    pub struct RingReply {
        pub cluster: String,
        /// The key of the hash that places keys.
        pub placement_key: [u8; 32],
        /// Each node's addresses.
        pub addresses: Vec<(NodeId, Vec<String>)>,
        pub layout: Layout,
    }

    /// Reads a key.
    pub struct Get {
        pub key: Key,
        pub options: GetOptions,
    }

    /// What a get found.
    pub struct GetResult {
        /// The reader's context. Opaque, for a later put of this key.
        pub context: Bytes,
        /// The versions, as a stored object.
        pub object: Bytes,
    }

    /// Answers [`Get`].
    pub struct GetReply {
        /// The version of the node's layout.
        pub ring: u64,
        /// The result. The object of a key that was never written has no versions.
        pub outcome: Result<GetResult, GetError>,
    }

    /// Reads keys of a group with their values, in order.
    pub struct RangeQuery {
        /// What all keys begin with: at least the group's name and a `/`.
        pub prefix: Key,
        pub key_range: KeyRange,
        pub options: GetOptions,
    }

    /// What a page found.
    pub struct RangeResult {
        /// Keys that have a value.
        pub items: Vec<(Key, GetResult)>,
        /// The key after which the next page begins. `None` after the last.
        pub next: Option<Key>,
    }

    /// Answers [`RangeQuery`].
    pub struct RangeQueryReply {
        /// The version of the node's layout.
        pub ring: u64,
        pub outcome: Result<RangeResult, GetError>,
    }

    /// Writes or deletes a key.
    pub struct Put {
        /// The client's own random id.
        pub origin: u64,
        /// The client's number for the put. A duplicate gets the first one's answer.
        pub request: u64,
        pub key: Key,
        /// The context from an earlier answer. Empty for none.
        pub context: Bytes,
        pub change: WriteOp,
        pub expiry: Expiry,
        pub options: PutOptions,
    }

    /// A put that was acknowledged.
    pub struct PutResult {
        /// The writer's context: its reads and its own write. Opaque, for a later put of this key.
        pub context: Bytes,
        /// The acknowledgements known by then.
        pub receipt: Receipt,
        /// With `return_body`, the versions as a stored object.
        pub object: Option<Bytes>,
        pub replies: Replies,
    }

    /// Answers [`Put`].
    pub struct PutReply {
        /// The version of the node's layout.
        pub ring: u64,
        pub outcome: Result<PutResult, PutError>,
    }

    /// Answers a message that the node does not know, because it runs an earlier version.
    pub struct Unsupported {
        /// The number of the unknown message.
        pub method: u16,
    }
}

message_enum! {
    /// Any message between a native client and a node.
    pub enum ClientMessage {
        GetRing(GetRing) = 1,
        RingReply(RingReply) = 2,
        Get(Get) = 3,
        GetReply(GetReply) = 4,
        Put(Put) = 5,
        PutReply(PutReply) = 6,
        Unsupported(Unsupported) = 7,
        RangeQuery(RangeQuery) = 8,
        RangeQueryReply(RangeQueryReply) = 9,
    }
}
