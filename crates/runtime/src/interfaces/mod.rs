//! The native protocol, and the sockets, threads and limits that HTTP and Redis share.

pub mod connections;
pub(crate) mod native;
pub mod reservation;
pub mod sockets;
pub mod threads;
