//! The hash map of the state machines.

use foldhash::fast::FixedState;

/// A map for lookups on the path of a request. Its order must not affect anything, so that a simulation can be repeated.
#[allow(clippy::disallowed_types, reason = "the hasher has no random seed")]
pub type Table<K, V> = std::collections::HashMap<K, V, FixedState>;
