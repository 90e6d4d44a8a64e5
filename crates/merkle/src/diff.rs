//! Finds the leaves in which two Merkle trees differ, without sending either tree.
//!
//! The initiator requests subtree sums from the root down, and descends only into subtrees that differ. Each
//! round descends four levels, because a round trip costs more than a few extra sums. The number of subtrees
//! per request is limited, so comparing two completely different trees needs no more memory than comparing
//! two nearly equal ones.

use alloc::vec::Vec;

use crate::{Leaf, Tree};

/// The number of Merkle tree levels that each round trip of a tree comparison descends.
const LEVELS_PER_ROUND: u8 = 4;
/// The maximum number of Merkle subtrees whose digests one request of a tree comparison asks for.
const MAX_SUBTREES_PER_REQUEST: usize = 256;

/// A Merkle subtree, covering all keys whose hash starts with the `depth` bits of `prefix`. Depth 0 is the
/// whole tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Subtree {
    pub depth: u8,
    pub prefix: u32,
}

/// A state machine that finds the differing leaves of a local and a remote Merkle tree of the same depth.
///
/// ```
/// use gramme_merkle::{Tree, TreeDiff};
/// let (mut ours, mut theirs) = (Tree::new(12), Tree::new(12));
/// for key in 0..10_000_u32 {
///     ours.add(&key.to_le_bytes(), b"1");
///     theirs.add(&key.to_le_bytes(), if key == 77 { b"2" } else { b"1" });
/// }
/// let (mut diff, mut leaves) = (TreeDiff::new(), Vec::new());
/// while let Some(request) = diff.next_request() {
///     let response = theirs.sums(request); // Over the network.
///     leaves.extend(diff.handle_response(&ours, &response));
/// }
/// assert_eq!(leaves, [ours.leaf_of_key(&77_u32.to_le_bytes())]);
/// ```
#[derive(Clone, Debug)]
pub struct TreeDiff {
    /// The Merkle subtrees that may differ from the peer's and have not been requested yet.
    pending: Vec<Subtree>,
    in_flight: Vec<Subtree>,
}

impl Default for TreeDiff {
    fn default() -> Self {
        Self::new()
    }
}

impl TreeDiff {
    /// Creates a comparison of two Merkle trees that starts at the root.
    #[must_use]
    pub fn new() -> Self {
        Self { pending: [Subtree { depth: 0, prefix: 0 }].into(), in_flight: Vec::new() }
    }

    /// Returns the Merkle subtrees whose digest sums to request from the peer next, or `None` when the tree
    /// comparison is finished.
    ///
    /// Returns the same request again if no response has been handled since the last call.
    pub fn next_request(&mut self) -> Option<&[Subtree]> {
        if self.in_flight.is_empty() {
            self.in_flight =
                self.pending.split_off(self.pending.len().saturating_sub(MAX_SUBTREES_PER_REQUEST));
        }
        (!self.in_flight.is_empty()).then_some(&self.in_flight)
    }

    /// Processes the peer's response to the last request for Merkle subtree sums and returns the differing
    /// leaves that it reveals.
    ///
    /// A sum that is missing from the response is treated as different.
    pub fn handle_response(&mut self, ours: &Tree, theirs: &[Leaf]) -> Vec<u32> {
        let mut leaves = Vec::new();
        for (index, subtree) in core::mem::take(&mut self.in_flight).into_iter().enumerate() {
            let Subtree { depth, prefix } = subtree;
            if theirs.get(index) == Some(&ours.total(depth, prefix)) {
                continue;
            }
            if depth >= ours.bits() {
                leaves.push(prefix);
                continue;
            }
            let below = LEVELS_PER_ROUND.min(ours.bits() - depth);
            let children = (0..1 << below)
                .map(|child| Subtree { depth: depth + below, prefix: prefix << below | child });
            self.pending.extend(children);
        }
        leaves
    }
}

impl Tree {
    /// Returns the key count and digest sum of each requested Merkle subtree, in request order.
    ///
    /// Takes O(leaves in the subtrees) time. The response is truncated if the request is too long or comes
    /// from a tree with more bits. The requester then treats the remaining subtrees as different.
    #[must_use]
    pub fn sums(&self, request: &[Subtree]) -> Vec<Leaf> {
        let valid =
            request.iter().take(MAX_SUBTREES_PER_REQUEST).take_while(|subtree| subtree.depth <= self.bits());
        valid.map(|subtree| self.total(subtree.depth, subtree.prefix)).collect()
    }
}
