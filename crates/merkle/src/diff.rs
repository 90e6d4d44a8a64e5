//! Finds the leaves in which two Merkle trees differ, without sending either tree.
//!
//! The initiator requests subtree sums from the root down, and descends only into subtrees that differ. Each
//! round descends four levels, because a round trip costs more than a few extra sums. The number of subtrees
//! per request is limited, so comparing two completely different trees needs no more memory than comparing
//! two nearly equal ones.

use alloc::vec;
use alloc::vec::Vec;

use crate::Tree;

/// The number of Merkle tree levels that each round trip of a tree comparison descends.
const LEVELS_PER_ROUND: u8 = 4;
/// The maximum number of Merkle subtrees whose digests one request of a tree comparison asks for.
const MAX_SUBTREES_PER_REQUEST: usize = 256;

/// A request for the sums of up to 256 subtrees, created by [`TreeDiff::next_request`].
///
/// It carries the depth of the requester's tree. With the `serde` feature, it can be serialized.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DiffRequest {
    /// The depth of the tree.
    bits: u8,
    /// The depth of the requested subtrees. Level 0 is the whole tree.
    level: u8,
    /// The first `level` hash bits of each subtree's keys, in ascending order.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_bounded"))]
    prefixes: Vec<u32>,
}

impl DiffRequest {
    /// Returns the number of requested subtrees. The response has a sum of 24 bytes for each.
    #[must_use]
    pub fn subtree_count(&self) -> usize {
        self.prefixes.len()
    }
}

/// The sums that a [`DiffRequest`] asked for, created by [`Tree::respond`].
///
/// It carries the depth of the responder's tree, and identifies its request. With the `serde` feature, it can
/// be serialized.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DiffResponse {
    /// The request is repeated, so that a late response is never compared with the subtrees of another one.
    request: DiffRequest,
    /// One encoded leaf per subtree. These are bytes because many formats have no 128-bit integers.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "deserialize_bounded"))]
    sums: Vec<[u8; 24]>,
}

/// Error returned if a message of a tree comparison is rejected. Nothing was changed.
///
/// With the `serde` feature, it can be serialized, so a responder can send the whole result of
/// [`Tree::respond`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum DiffError {
    /// The trees have different numbers of [bits](Tree::bits), so their leaves cover different keys.
    #[error("cannot compare trees of {requester} and {responder} bits; create both with the same number")]
    DepthMismatch { requester: u8, responder: u8 },
    /// The response does not belong to the current request, for example because it is a duplicate.
    #[error("the response does not belong to the current request and was ignored; send the request again")]
    UnexpectedResponse,
    /// The message is corrupt, or was not created by this crate.
    #[error("the message is malformed and was ignored; check the peer and the transport")]
    Malformed,
}

/// A state machine that finds the differing leaves of a local and a remote Merkle tree of the same depth.
///
/// Its memory use is bounded, regardless of the peer's responses. The trees may change during a comparison,
/// but a difference that arises after it has started may only be found by the next one.
///
/// ```
/// use gramme_merkle::{Tree, TreeDiff};
/// let (mut ours, mut theirs) = (Tree::new(12), Tree::new(12));
/// for key in 0..10_000_u32 {
///     ours.add(&key.to_le_bytes(), b"1");
///     theirs.add(&key.to_le_bytes(), if key == 77 { b"2" } else { b"1" });
/// }
/// let (mut diff, mut leaves) = (TreeDiff::new(&ours), Vec::new());
/// while let Some(request) = diff.next_request() {
///     let response = theirs.respond(request)?; // Over the network.
///     leaves.extend(diff.handle_response(&ours, &response)?);
/// }
/// assert_eq!(leaves, [ours.leaf_of_key(&77_u32.to_le_bytes())]);
/// # Ok::<(), gramme_merkle::DiffError>(())
/// ```
#[derive(Clone, Debug)]
pub struct TreeDiff {
    /// A stack of unanswered requests, whose top is the current one. Descending depth first keeps at most 16
    /// requests for each level.
    pending: Vec<DiffRequest>,
}

impl TreeDiff {
    /// Starts a comparison of the local tree `ours` with a remote tree.
    #[must_use]
    pub fn new(ours: &Tree) -> Self {
        Self { pending: vec![DiffRequest { bits: ours.bits(), level: 0, prefixes: vec![0] }] }
    }

    /// Returns the request to send to the peer, or `None` if the comparison is finished.
    ///
    /// Returns the same request until its response has been handled, so a lost message can be sent again.
    #[must_use]
    pub fn next_request(&self) -> Option<&DiffRequest> {
        self.pending.last()
    }

    /// Processes the response to the current request, and returns the indexes of the differing leaves that it
    /// reveals.
    ///
    /// Takes O(leaves in the requested subtrees) time.
    ///
    /// # Errors
    /// Returns [`DiffError`] if the response is from a tree of another depth, belongs to another request, or
    /// is malformed. The comparison can continue with a valid response.
    pub fn handle_response(&mut self, ours: &Tree, response: &DiffResponse) -> Result<Vec<u32>, DiffError> {
        let DiffResponse { request, sums } = response;
        let bits = request.bits;
        let level = request.level;
        if bits != ours.bits() {
            return Err(DiffError::DepthMismatch { requester: ours.bits(), responder: bits });
        }
        if self.next_request() != Some(request) {
            return Err(DiffError::UnexpectedResponse);
        }
        if sums.len() != request.prefixes.len() {
            return Err(DiffError::Malformed);
        }
        self.pending.pop();
        let subtrees = request.prefixes.iter().copied().zip(sums);
        let differing = subtrees
            .filter(|&(prefix, sum)| ours.total(level, prefix).to_bytes() != *sum)
            .map(|(prefix, _)| prefix);
        if level == bits {
            return Ok(differing.collect());
        }
        let below = LEVELS_PER_ROUND.min(bits - level);
        let children: Vec<u32> =
            differing.flat_map(|prefix| (prefix << below)..((prefix + 1) << below)).collect();
        for prefixes in children.chunks(MAX_SUBTREES_PER_REQUEST) {
            self.pending.push(DiffRequest { bits, level: level + below, prefixes: prefixes.to_vec() });
        }
        Ok(Vec::new())
    }
}

impl Tree {
    /// Returns the response to a peer's request.
    ///
    /// Takes O(leaves in the requested subtrees) time. No request reads a leaf more than once.
    ///
    /// # Errors
    /// Returns [`DiffError`] if the request is from a tree of another depth, or is malformed.
    pub fn respond(&self, request: &DiffRequest) -> Result<DiffResponse, DiffError> {
        let bits = request.bits;
        let level = request.level;
        let prefixes = &request.prefixes;
        if bits != self.bits() {
            return Err(DiffError::DepthMismatch { requester: bits, responder: self.bits() });
        }
        // Ascending prefixes are disjoint. Otherwise, a small request could read the whole tree 256 times.
        let is_valid = level <= bits
            && prefixes.is_sorted_by(|a, b| a < b)
            && prefixes.last().is_some_and(|&last| last >> level == 0);
        if !is_valid {
            return Err(DiffError::Malformed);
        }
        let sums = prefixes.iter().map(|&prefix| self.total(level, prefix).to_bytes()).collect();
        Ok(DiffResponse { request: request.clone(), sums })
    }
}

/// Deserializes a list with one item per subtree, and fails at the first item beyond the limit.
#[cfg(feature = "serde")]
fn deserialize_bounded<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: serde::Deserializer<'de>,
    T: serde::Deserialize<'de>,
{
    struct BoundedList<T>(Vec<T>);

    impl<'de, T: serde::Deserialize<'de>> serde::de::Visitor<'de> for BoundedList<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
            write!(f, "a list of at most {MAX_SUBTREES_PER_REQUEST} items")
        }

        fn visit_seq<A: serde::de::SeqAccess<'de>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element::<T>()? {
                if self.0.len() == MAX_SUBTREES_PER_REQUEST {
                    return Err(serde::de::Error::invalid_length(self.0.len() + 1, &self));
                }
                self.0.push(item);
            }
            Ok(self.0)
        }
    }

    deserializer.deserialize_seq(BoundedList(Vec::new()))
}
