//! Finds the leaves in which two trees differ, without sending the trees.
//!
//! The side that wants to know asks for the sums of subtrees, from the root down, and only goes on below those that differ. Each
//! round goes down four levels, since a round costs more than a few sums. It asks for a limited number of subtrees at a time,
//! so that two trees with nothing in common need no more memory than two that are nearly equal.

use alloc::vec::Vec;

use crate::{Leaf, Tree};

/// How many levels a round goes down.
const LEVELS_PER_ROUND: u8 = 4;
/// The most subtrees in a question.
const MAX_SUBTREES_PER_REQUEST: usize = 256;

/// All keys whose hash begins with the `depth` bits of `prefix`. Depth 0 is the whole tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Subtree {
    pub depth: u8,
    pub prefix: u32,
}

/// The search for differences between our tree and another one of as many bits.
///
/// ```
/// use gramme_merkle::{Tree, TreeDiff};
/// let (mut ours, mut theirs) = (Tree::new(12), Tree::new(12));
/// for key in 0..10_000_u32 {
///     ours.add(&key.to_le_bytes(), b"1");
///     theirs.add(&key.to_le_bytes(), if key == 77 { b"2" } else { b"1" });
/// }
/// let (mut walk, mut leaves) = (TreeDiff::new(), Vec::new());
/// while let Some(question) = walk.next_request() {
///     let answer = theirs.sums(question); // Over the network.
///     leaves.extend(walk.handle_response(&ours, &answer));
/// }
/// assert_eq!(leaves, [ours.leaf_of_key(&77_u32.to_le_bytes())]);
/// ```
#[derive(Clone, Debug)]
pub struct TreeDiff {
    /// Subtrees that may differ.
    pending: Vec<Subtree>,
    in_flight: Vec<Subtree>,
}

impl Default for TreeDiff {
    fn default() -> Self {
        Self::new()
    }
}

impl TreeDiff {
    /// A walk that begins at the root.
    #[must_use]
    pub fn new() -> Self {
        Self { pending: [Subtree { depth: 0, prefix: 0 }].into(), in_flight: Vec::new() }
    }

    /// The subtrees whose sums the other side should send next ([`Tree::sums`]). `None` at the end of the walk. Asks again if
    /// the last question was not answered.
    pub fn next_request(&mut self) -> Option<&[Subtree]> {
        if self.in_flight.is_empty() {
            self.in_flight =
                self.pending.split_off(self.pending.len().saturating_sub(MAX_SUBTREES_PER_REQUEST));
        }
        (!self.in_flight.is_empty()).then_some(&self.in_flight)
    }

    /// Takes the answer to the last question, and returns the leaves that are known to differ by now. A sum that is missing in
    /// the answer counts as different.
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
    /// The sums of subtrees, in the order of the question. O(leaves below them). Ends early if the question is too long or comes
    /// from a tree with more bits, so that everything counts as different there.
    #[must_use]
    pub fn sums(&self, request: &[Subtree]) -> Vec<Leaf> {
        let valid =
            request.iter().take(MAX_SUBTREES_PER_REQUEST).take_while(|subtree| subtree.depth <= self.bits());
        valid.map(|subtree| self.total(subtree.depth, subtree.prefix)).collect()
    }
}
