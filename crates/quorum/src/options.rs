//! The options of reads and of writes: one struct for each, shared by the client interfaces and the coordinator.

use bytes::Bytes;

use crate::Quorum;

/// Options of a read. The bucket decides unset ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetOptions {
    /// R: how many replicas must answer.
    pub r: Quorum,
    /// How many of them must be owners.
    pub pr: Quorum,
    /// How long the client waits, in milliseconds.
    pub timeout_ms: u32,
    /// Whether fallbacks may stand in for owners. `None` as the bucket says.
    pub sloppy: Option<bool>,
    /// Contexts of this key from earlier answers. The answer must have everything that they cover.
    pub session: Vec<Bytes>,
    /// In how many zones replicas must answer. 0 or 1 for any.
    pub zones: u8,
}

/// Options of a write. The bucket decides unset ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutOptions {
    /// W: how many replicas must acknowledge.
    pub w: Quorum,
    /// How many of them must be owners.
    pub pw: Quorum,
    /// How many of them must have synced it to their disks.
    pub dw: Quorum,
    /// How long the client waits, in milliseconds.
    pub timeout_ms: u32,
    /// Whether the answer contains what is stored.
    pub return_body: bool,
    /// Whether fallbacks may stand in for owners. `None` as the bucket says.
    pub sloppy: Option<bool>,
    /// In how many zones the write must be acknowledged. 0 or 1 for any.
    pub zones: u8,
}

gramme_base::structs! {
    GetOptions {
        r: Quorum, pr: Quorum, timeout_ms: u32, sloppy: Option<bool>, session: Vec<Bytes>,
        zones: u8,
    }
    PutOptions {
        w: Quorum, pw: Quorum, dw: Quorum, timeout_ms: u32, return_body: bool, sloppy: Option<bool>,
        zones: u8,
    }
}

/// The default timeout of a request, in milliseconds.
pub const DEFAULT_TIMEOUT_MS: u32 = 5_000;

impl Default for GetOptions {
    fn default() -> Self {
        let (r, pr) = (Quorum::Default, Quorum::Default);
        Self { r, pr, timeout_ms: DEFAULT_TIMEOUT_MS, sloppy: None, session: Vec::new(), zones: 0 }
    }
}

impl Default for PutOptions {
    fn default() -> Self {
        let (w, pw, dw) = (Quorum::Default, Quorum::Default, Quorum::Default);
        Self { w, pw, dw, timeout_ms: DEFAULT_TIMEOUT_MS, return_body: false, sloppy: None, zones: 0 }
    }
}
