//! The native protocol, and the sockets, threads and limits that HTTP and Redis share.

mod client_socket;
pub mod connections;
pub(crate) mod native;
pub mod reservation;
mod slow_clients;
pub mod sockets;
pub mod threads;
