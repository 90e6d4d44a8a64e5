//! Requests and responses for stored data: gets, puts, key listings, explain requests and exports.

use bytes::Bytes;
use gramme_gossip::MemberState;
use gramme_object::{
    Content, Expiry, Key, MessageObject, Mutation, Object, Precondition, Projection, Rank, Replies,
    VisibleObject, WriteOp, page_etag,
};
use gramme_quorum::{ContextError, GetOptions, PutOptions, Receipt, ReplicaError};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_wire::peer::{self, RangeDigest};

use crate::hashed_key::ScanBound;
use crate::signing::SigningKeys;

/// A client request to read a key.
#[derive(Clone, Debug)]
pub struct ClientGet {
    pub key: Key,
    pub options: GetOptions,
    /// The part of a collection that the client needs, or `None` for the whole object. With a projection, the
    /// result may describe only that part, and its ETag may differ from the key's. Strict keys ignore it.
    pub projection: Option<Projection>,
    /// The client's lock on the key.
    pub ticket: Option<peer::LockTicket>,
    /// Whether the client only reads the locked key. The value then does not expire after the lock was granted.
    pub has_read_lock: bool,
    /// Whether the client uses [`GetResult::context`]. If not, it may be empty.
    pub needs_context: bool,
}

/// A client request to list one page of keys from a quorum of their owners.
#[derive(Clone, Debug)]
pub struct ClientListKeys {
    pub bucket_type: String,
    /// The bucket to list, or `None` for all buckets of the type.
    pub bucket: Option<Bytes>,
    /// The cursor returned with the previous page, or `None` for the first page.
    pub after: Option<Cursor>,
    /// The maximum number of rows that each replica reads for the page. Replicas read at most 1,000.
    pub limit: u32,
    /// The request timeout in milliseconds.
    pub timeout_ms: u32,
}

/// A client request to write or delete a key.
#[derive(Clone, Debug)]
pub struct ClientPut {
    pub key: Key,
    /// The signed causal context from an earlier response, or an empty context if the client has not read the
    /// key.
    ///
    /// If `None`, a delete supersedes the versions that a read from R replicas finds. For a strict key, a context
    /// is a condition like `covered_by`.
    pub context: Option<Bytes>,
    pub change: WriteOp,
    pub expiry: Expiry,
    /// The condition that the current value must satisfy for the write to be applied.
    pub precondition: Precondition,
    /// A signed causal context from an earlier response that must include every current version of the key
    /// for the write to be applied. `None` disables this condition.
    pub covered_by: Option<Bytes>,
    pub options: PutOptions,
    /// Options for reading the current value, used by touches, conditional writes and deletes without a
    /// context.
    pub read_options: GetOptions,
    /// The client ID and sequence number that deduplicate retries. A put with the same ID receives the result
    /// of the original put.
    pub put_id: Option<(u64, u64)>,
    /// Whether the write is part of a restore, which is allowed even if the bucket is read-only.
    pub is_restore: bool,
    pub order: peer::PutOrder,
}

impl ClientGet {
    /// Creates a request to read `key`.
    #[must_use]
    pub const fn new(key: Key, options: GetOptions) -> Self {
        Self { key, options, projection: None, ticket: None, has_read_lock: false, needs_context: true }
    }
}

impl ClientPut {
    /// Creates a put without a causal context, or a delete if `content` is `None`.
    #[must_use]
    pub fn new(key: Key, content: Option<Content>) -> Self {
        Self {
            key,
            context: None,
            change: content.map_or(WriteOp::Delete, WriteOp::Put),
            expiry: Expiry::BucketDefault,
            precondition: Precondition::default(),
            covered_by: None,
            options: PutOptions::default(),
            read_options: GetOptions::default(),
            put_id: None,
            is_restore: false,
            order: peer::PutOrder::Queued,
        }
    }

    /// Verifies and decodes the request's signed contexts, and converts the request to its internal form.
    pub fn verify_contexts(self, signing_keys: &SigningKeys) -> Result<peer::Put, ContextError> {
        let Self {
            key,
            mut context,
            change: op,
            expiry,
            mut precondition,
            mut options,
            read_options,
            order,
            ..
        } = self;
        if op == WriteOp::Touch && !key.is_crdt() {
            // A touch supersedes the value that it reads. It must be stored on owners, because a fallback
            // could deliver it after the tombstone of a concurrent delete has been garbage-collected.
            context = None;
            options.sloppy = Some(false);
        }
        let context = context.filter(|context| !context.is_empty() || !key.is_strict());
        let mut verified = context.map(|context| signing_keys.verify(&key, &context)).transpose()?;
        precondition.covered_by =
            self.covered_by.map(|context| signing_keys.verify(&key, &context)).transpose()?;
        // A strict key has no siblings, so a write can spare a version that it has not read only by failing.
        if let Some(read) = verified.take_if(|_| key.is_strict()) {
            precondition.require_unchanged(read);
        }
        let mutation = Mutation { op, expiry, context: verified, condition: precondition };
        Ok(peer::Put { order, ..peer::Put::new(key, mutation, options, read_options) })
    }
}

/// The result of a successful get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetResult {
    /// The signed causal context for the client's next write.
    pub context: Bytes,
    /// The versions of the key. Empty if the key was never written.
    pub object: VisibleObject,
    /// The number of quorum-eligible owners that responded to the read. If 0, the versions may already be
    /// superseded.
    pub owners: u8,
    pub validity: super::Validity,
}

/// One page of the result of a range query on a key group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeResult {
    /// The keys in a page of a range query that have a value, in key order, each with the result that a get
    /// would return.
    pub items: Vec<(Key, GetResult)>,
    /// The key after which the next page begins, or `None` on the last page.
    pub next: Option<Key>,
}

impl RangeResult {
    /// Returns the ETag of the page, which changes with its keys, their values and `next`.
    #[must_use]
    pub fn etag(&self) -> String {
        page_etag(self.items.iter().map(|(key, found)| (key, &found.object)), self.next.as_ref())
    }
}

/// The position at which a key listing resumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The first key hash that may still have keys that the listing has not returned.
    pub hash: KeyHash,
    /// The last key that the listing scanned among the keys with the cursor's hash, if any.
    pub after: Option<Key>,
}

impl Cursor {
    /// Creates a key listing cursor positioned before all keys with `hash`.
    #[must_use]
    pub const fn at(hash: KeyHash) -> Self {
        Self { hash, after: None }
    }
}

/// One page of a key listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysPage {
    /// The keys in this page of a key listing that have a value, without duplicates.
    pub keys: Vec<Key>,
    /// The cursor for the next page, or `None` on the last page.
    pub next: Option<Cursor>,
}

/// The digests of a partition's non-empty Merkle leaves.
///
/// Equal digests imply the same versions of the same keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafDigests {
    /// The index and digest of each non-empty Merkle leaf of the partition. The digest is `None` if the
    /// responding owners disagree.
    pub leaves: Vec<(u32, Option<RangeDigest>)>,
    /// The owners that did not respond or are not quorum-eligible.
    pub missing: Vec<NodeId>,
}

/// One page of the rows exported from a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportPage {
    /// The hash, key and object of each row in this page of a partition export, in sorted order.
    pub rows: Vec<(u64, Key, MessageObject)>,
    pub through: ScanBound,
    /// The owners that did not respond or are not quorum-eligible.
    pub missing: Vec<NodeId>,
}

/// The result of an acknowledged put.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutResult {
    /// The client's signed causal context, extended to include this write.
    pub context: Bytes,
    /// The replica acknowledgments that had been received when the put completed.
    pub receipt: Receipt,
    /// The key as a reader sees it after the put, if the client requested it with `return_body` or read a private copy.
    pub object: Option<VisibleObject>,
    /// The replies to CRDT commands. If the commands did not modify the key, `context` and `receipt` are
    /// empty.
    pub replies: Replies,
    /// The fencing token of a strict key after the put, if the key has a version.
    pub token: Option<Rank>,
    /// The effect of all commands that have run on a private copy.
    pub flow: gramme_object::Flow,
}

/// The state of a key on each of its replicas, for diagnostics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExplainResult {
    pub partition: PartitionId,
    pub epoch: u64,
    /// The owner that runs the routed puts that the queried node receives, or `None` if no single owner does.
    pub coordinator: Option<NodeId>,
    /// The owners that block tombstone GC of the key because they are not known to have seen all superseded
    /// versions.
    ///
    /// `None` if there is nothing to collect, or if the queried node is not an owner.
    pub gc_blockers: Option<Vec<GcBlocker>>,
    /// The owners by replica index, followed by the potential fallbacks in preference list order.
    pub replicas: Vec<ReplicaInfo>,
}

/// An owner that blocks tombstone GC of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcBlocker {
    pub node: NodeId,
    /// Whether the owner's seen-set lacks some of the key's versions. `false` means that the owner has not
    /// reported a seen-set since the queried node started.
    pub is_missing_versions: bool,
}

/// The state of a key on one owner or potential fallback.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaInfo {
    pub node: NodeId,
    /// The node's replica index in the partition, or `None` for a potential fallback.
    pub index: Option<u8>,
    /// The node's member state, as seen by the queried node.
    pub state: MemberState,
    /// The node's replica of the key if it is an owner, or its hints for the key if it is a fallback.
    pub content: ReplicaContent,
}

/// One node's response to an explain request: the object that it stores for the key, or the reason that this
/// is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaContent {
    /// The object that the node stores for the key. Empty if the node has none.
    Object {
        object: Object,
        /// The reason that the replica is not quorum-eligible, or `None` if it is eligible.
        ineligible: Option<ReplicaError>,
    },
    /// The node's copy of the key is unknown because it did not return a usable response, for the given
    /// reason.
    Unknown(ReplicaError),
}
