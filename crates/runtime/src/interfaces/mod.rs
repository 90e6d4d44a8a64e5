//! The native protocol, and the thread assignment and startup delay that HTTP and Redis share.

pub(crate) mod native;
pub mod threads;
mod warm_up;

pub use warm_up::warm_up;
