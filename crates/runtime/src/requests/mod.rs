//! Executes requests for all interfaces, and applies limits.

mod objects;

pub use objects::{
    RequestError, get_result, index_page, keys_page, put_result, range, read, read_patiently, watch_key,
    watch_page, write, write_patiently,
};

/// The maximum timeout of a request, in milliseconds.
pub const MAX_TIMEOUT: u32 = 600_000;
/// The part of its timeout that a request does not spend on waiting for an overloaded node, in milliseconds. With less, a write
/// would often end with an unknown outcome instead of a rejection.
pub(crate) const MIN_RUN_TIMEOUT_MS: u32 = 1_000;

/// Limits a client request's timeout in milliseconds to the maximum of 10 minutes.
pub(crate) const fn clamp_timeout(millis: u32) -> u32 {
    if millis > MAX_TIMEOUT { MAX_TIMEOUT } else { millis }
}
