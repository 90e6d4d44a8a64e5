//! Per-request options for reads and writes, shared by the client interfaces and the coordinator.

use bytes::Bytes;

use crate::Quorum;

/// Options for a read. Unset options default to the bucket's properties.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetOptions {
    /// The number of replicas that must respond (R).
    pub r: Quorum,
    /// The number of responding replicas that must be owners.
    pub pr: Quorum,
    /// The request timeout, in milliseconds.
    pub timeout_ms: u32,
    /// Whether fallbacks may replace owners. `None` uses the bucket's setting.
    pub sloppy: Option<bool>,
    /// The causal contexts from the client session's earlier responses for this key. The result must include
    /// everything that they cover.
    pub session: Vec<Bytes>,
    /// The number of zones from which replicas must respond. 0 or 1 means no requirement.
    pub zones: u8,
}

/// Options for a write. Unset options default to the bucket's properties.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutOptions {
    /// The number of replicas that must acknowledge the write (W).
    pub w: Quorum,
    /// The number of acknowledging replicas that must be owners.
    pub pw: Quorum,
    /// The number of acknowledging replicas that must have synced the write to disk.
    pub dw: Quorum,
    /// The request timeout, in milliseconds.
    pub timeout_ms: u32,
    /// Whether the response includes the stored object.
    pub return_body: bool,
    /// Whether fallbacks may replace owners. `None` uses the bucket's setting.
    pub sloppy: Option<bool>,
    /// The number of zones in which the write must be acknowledged. 0 or 1 means no requirement.
    pub zones: u8,
    /// The time from which the coordinator must reject the write instead of applying it, in Unix milliseconds
    /// on the coordinator's clock.
    ///
    /// A sender that waits until then before it reports an unknown outcome ensures that the write cannot be
    /// ordered after later writes by the same client.
    pub start_by_ms: Option<u64>,
    /// If this write restores a value, a time such that its read finds all writes acknowledged before, in Unix milliseconds.
    ///
    /// The new version then gets a timestamp before that time, unless it must supersede a later version. It therefore loses
    /// to every concurrent write that replaces the key. Strict keys ignore this option.
    #[doc(hidden)]
    pub backdate_to_ms: Option<u64>,
    /// Whether a write of a strict key may be stored as one version with the writes of other clients. The returned
    /// fencing token and context then describe the state after all of them, and must not be used.
    pub may_share_token: bool,
    /// The option of the test-only next version: the write is synced to disk whatever the bucket's durability.
    #[doc(hidden)]
    pub test_next: bool,
}

gramme_base::structs! {
    GetOptions {
        r: Quorum, pr: Quorum, timeout_ms: u32, sloppy: Option<bool>, session: Vec<Bytes>,
        zones: u8;
    }
    PutOptions {
        w: Quorum, pw: Quorum, dw: Quorum, timeout_ms: u32, return_body: bool, sloppy: Option<bool>,
        zones: u8, start_by_ms: Option<u64>, backdate_to_ms: Option<u64>, may_share_token: bool;
        test_next: bool => TEST_NEXT,
    }
}

/// The default timeout of a request, in milliseconds.
pub const DEFAULT_TIMEOUT_MS: u32 = 5_000;

impl Default for GetOptions {
    fn default() -> Self {
        let r = Quorum::Default;
        let pr = Quorum::Default;
        Self { r, pr, timeout_ms: DEFAULT_TIMEOUT_MS, sloppy: None, session: Vec::new(), zones: 0 }
    }
}

impl Default for PutOptions {
    fn default() -> Self {
        let w = Quorum::Default;
        let pw = Quorum::Default;
        let dw = Quorum::Default;
        Self {
            w,
            pw,
            dw,
            timeout_ms: DEFAULT_TIMEOUT_MS,
            return_body: false,
            sloppy: None,
            zones: 0,
            start_by_ms: None,
            backdate_to_ms: None,
            may_share_token: false,
            test_next: false,
        }
    }
}
