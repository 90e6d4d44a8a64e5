//! The native protocol, and the sockets, threads and connection limits that HTTP and Redis share.

pub mod connections;
pub(crate) mod native;
pub mod sockets;
pub mod threads;
