#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod rpc;
mod client;
mod client_limits;
mod connector;
mod join;
mod endpoint;
mod error;
mod fault_socket;
mod frame;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod runtime_pool;
mod identity;
mod connection;
#[cfg(feature = "memory")]
pub mod sim;
mod send_buffer;
mod ip_limit;
mod pki;
mod pool;
mod role;
mod server;
mod settings;
mod tls;

pub use rpc::{CallError, Caller, ServerMessage};
pub use client::Client;
pub use connector::Dialler;
pub use join::{Newcomer, ask_at_door};
pub use endpoint::Endpoint;
pub use error::{BindError, ConnectError, SendError};
pub use frame::{Frame, FrameError, Head, Kind, MAX_FRAME};
pub use runtime_pool::Homes;
pub use identity::{CredentialError, Credentials};
pub use connection::{Held, Link, LinkEvent, LinkId, Urgency};
pub use pki::{Anchor, Authority, Issued, NodeKey, PkiError, node_id_of};
pub use pool::{Pool, RequestError};
pub use role::Role;
pub use server::{Request, Server};
pub use settings::Protocol;
pub use tls::TlsServer;

// Public signatures have types of these.
pub use bytes;
pub use gramme_ring;
pub use quinn;
pub use rcgen;
pub use rustls;
pub use tokio;
pub use tokio_rustls;
