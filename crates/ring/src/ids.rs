//! The name of a node.

use core::fmt;
use core::str::FromStr;

/// A node's id, shown as 16 hexadecimal digits. In a Gramme cluster it is the first 64 bits of the hash of the node's public
/// key; [`from_name`](Self::from_name) makes one from a name.
///
/// ```
/// use gramme_ring::NodeId;
/// assert_eq!("00000000000000ff".parse(), Ok(NodeId(255)));
/// assert_eq!(NodeId(255).to_string(), "00000000000000ff");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

#[cfg(feature = "serde")]
gramme_base::serde_id!(NodeId);

impl NodeId {
    /// An id made from a name, for machines that have one and no key: the first 64 bits of its hash.
    ///
    /// Among a million names, two have the same id with a chance of one in forty million.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        let hash = blake3::hash(name.as_bytes());
        Self(hash.as_bytes().first_chunk().map_or(0, |first| u64::from_be_bytes(*first)))
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The text is not 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a node id is 16 hexadecimal digits")]
pub struct ParseNodeIdError;

impl FromStr for NodeId {
    type Err = ParseNodeIdError;

    fn from_str(text: &str) -> Result<Self, ParseNodeIdError> {
        if text.len() != 16 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(ParseNodeIdError);
        }
        u64::from_str_radix(text, 16).map(Self).map_err(|_| ParseNodeIdError)
    }
}
