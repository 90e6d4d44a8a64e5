//! The protocols that clients use: parses requests and formats responses. The requests are executed in `requests`.

pub(crate) mod connections;
pub(crate) mod http;
pub(crate) mod native;
pub(crate) mod redis;
pub(crate) mod sockets;
pub(crate) mod threads;
