#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod caller;
mod client;
mod clients;
mod dialler;
mod door;
mod endpoint;
mod error;
mod firewall;
mod frame;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod homes;
mod identity;
mod link;
#[cfg(feature = "memory")]
pub mod memory;
mod outbox;
mod per_address;
mod pki;
mod pool;
mod role;
mod server;
mod settings;
mod tls;

pub use caller::{CallError, Caller, ServerMessage};
pub use client::Client;
pub use dialler::Dialler;
pub use door::{Newcomer, ask_at_door};
pub use endpoint::Endpoint;
pub use error::{BindError, ConnectError, SendError};
pub use frame::{Frame, FrameError, Head, Kind, MAX_FRAME};
pub use homes::Homes;
pub use identity::{CredentialError, Credentials};
pub use link::{Held, Link, LinkEvent, LinkId, Urgency};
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
