//! Requests about stored data, and their responses: gets, puts, listings, explanations and excerpts.

use bytes::Bytes;
use gramme_gossip::MemberState;
use gramme_object::{Content, Expiry, Key, Mutation, Object, Precondition, Replies, WriteOp};
use gramme_quorum::{ContextError, GetOptions, PutOptions, Receipt, ReplicaError};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_wire::peer::{self, RangeDigest};

use crate::hashed_key::ScanBound;
use crate::signing::SigningKeys;

/// A client's get.
#[derive(Clone, Debug)]
pub struct ClientGet {
    pub key: Key,
    pub options: GetOptions,
}

/// A client's request for a page of keys.
#[derive(Clone, Debug)]
pub struct ClientListKeys {
    pub bucket_type: String,
    /// Only this bucket.
    pub bucket: Option<Bytes>,
    /// Where the previous page ended, if there was one.
    pub after: Option<Cursor>,
    /// How long the client waits, in milliseconds.
    pub timeout_ms: u32,
}

/// A client's put or delete.
#[derive(Clone, Debug)]
pub struct ClientPut {
    pub key: Key,
    /// The context from an earlier answer, empty if the client has read nothing. `None` if it does not say: a delete then
    /// replaces what a read at R finds.
    pub context: Option<Bytes>,
    pub change: WriteOp,
    pub expiry: Expiry,
    /// What must be true of the present value.
    pub precondition: Precondition,
    /// A context from an earlier answer that must cover every present version. `None` for no such condition.
    pub covered_by: Option<Bytes>,
    pub options: PutOptions,
    /// How the present value is read, if the write depends on it: a touch, a conditional write, or a delete without a context.
    pub read_options: GetOptions,
    /// The client's own id, and its number for the put. A duplicate with the same identity gets the first one's answer.
    pub put_id: Option<(u64, u64)>,
    /// Whether an operator restores the value. Then it is written even if the bucket is read-only.
    pub is_restore: bool,
}

impl ClientGet {
    /// A get of a key.
    #[must_use]
    pub const fn new(key: Key, options: GetOptions) -> Self {
        Self { key, options }
    }
}

impl ClientPut {
    /// A put by a client that has read nothing. Without a value it is a delete.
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
        }
    }

    /// Opens its contexts.
    pub fn verify_contexts(self, signing_keys: &SigningKeys) -> Result<peer::Put, ContextError> {
        let Self {
            key, mut context, change: op, expiry, mut precondition, mut options, read_options, ..
        } = self;
        if op == WriteOp::Touch && !key.is_crdt() {
            // It replaces the value that it finds. An owner must have it: a fallback could deliver it after a concurrent
            // delete is forgotten.
            (context, options.sloppy) = (None, Some(false));
        }
        let verified = context.map(|context| signing_keys.verify(&key, &context)).transpose()?;
        precondition.covered_by =
            self.covered_by.map(|context| signing_keys.verify(&key, &context)).transpose()?;
        let mutation = Mutation { op, expiry, context: verified, condition: precondition };
        Ok(peer::Put { key, mutation, options, read_options })
    }
}

/// A get's result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetResult {
    /// The reader's new context, sealed.
    pub context: Bytes,
    /// The versions. None if the key was never written.
    pub object: Object,
    /// How many owners have answered whose copies count. If none, the versions may have been replaced already.
    pub owners: u8,
}

/// A page of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeResult {
    /// Keys that have a value, in order, each with what a get would find.
    pub items: Vec<(Key, GetResult)>,
    /// The key after which the next page begins. `None` after the last.
    pub next: Option<Key>,
}

/// Where a listing of keys stands: everything up to here has been listed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The first hash of which keys may be left.
    pub hash: KeyHash,
    /// The last key of that hash that was looked at.
    pub after: Option<Key>,
}

impl Cursor {
    /// The position before all keys of a hash.
    #[must_use]
    pub const fn at(hash: KeyHash) -> Self {
        Self { hash, after: None }
    }
}

/// A page of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysPage {
    /// Keys that have a value, each once.
    pub keys: Vec<Key>,
    /// Where the next page begins. `None` after the last.
    pub next: Option<Cursor>,
}

/// The leaves of a partition that are not empty. The same sum means the same versions of the same keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafDigests {
    /// Each leaf's number and sum. No sum if the owners that have answered differ.
    pub leaves: Vec<(u32, Option<RangeDigest>)>,
    /// Owners that have not answered, or whose copies do not count.
    pub missing: Vec<NodeId>,
}

/// The rows of a partition from one hash on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportPage {
    /// Hashes, keys and stored objects, in order.
    pub rows: Vec<(u64, Key, Bytes)>,
    /// Keys on which the owners differ at the moment. The requester must read them with ordinary gets.
    pub divergent: Vec<(u64, Key)>,
    pub through: ScanBound,
    /// How many owners have answered.
    pub responded: u8,
    /// Owners that have not answered, or whose copies do not count.
    pub missing: Vec<NodeId>,
}

/// A put that was acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutResult {
    /// The writer's context with this write added, sealed.
    pub context: Bytes,
    /// The acknowledgements known by then.
    pub receipt: Receipt,
    /// The stored object, if `return_body` was set.
    pub object: Option<Object>,
    /// The replies to commands. If those have left the key as it was, the context and the receipt are empty.
    pub replies: Replies,
}

/// The nodes' copies of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExplainResult {
    pub partition: PartitionId,
    pub epoch: u64,
    /// The owners that have not seen all replaced versions, as far as the asked node knows, so that the key cannot be
    /// reclaimed. `None` if there is nothing to reclaim, or if the asked node is no owner.
    pub gc_blockers: Option<Vec<GcBlocker>>,
    /// Owners by slot, then possible fallbacks in the order of the preference list.
    pub replicas: Vec<ReplicaInfo>,
}

/// An owner because of which a key cannot be reclaimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcBlocker {
    pub node: NodeId,
    /// True if its seen-set lacks some of the versions. False if it has not reported one since the asked node's start.
    pub is_missing_versions: bool,
}

/// One node's copy of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaInfo {
    pub node: NodeId,
    /// The slot that it owns. `None` for a possible fallback.
    pub index: Option<u8>,
    /// The asked node's opinion of it.
    pub state: MemberState,
    /// Its copy if it is an owner, or the hints that it keeps as a fallback.
    pub content: ReplicaContent,
}

/// What a node has answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaContent {
    /// Its copy. Empty if it has none.
    Object {
        object: Object,
        /// Why the copy does not count, if it does not.
        ineligible: Option<ReplicaError>,
    },
    /// Why there is no usable answer.
    Unknown(ReplicaError),
}
