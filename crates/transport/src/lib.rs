#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod client;
mod client_limits;
mod congestion;
mod connection;
mod connector;
mod endpoint;
mod error;
mod fault_socket;
mod frame;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod identity;
mod join;
mod peer_pools;
mod pki;
mod pool;
mod queue_delay;
// Only Gramme uses this module. It is not part of the stable API.
#[doc(hidden)]
pub mod raw;
mod rpc;
mod runtime_pool;
mod send_buffer;
mod server;
mod settings;
#[cfg(feature = "sim")]
#[doc(hidden)]
pub mod sim;
mod tls;

pub use error::{BindError, ConnectError, SendError};
#[doc(hidden)]
pub use identity::ring_provider;
pub use identity::{CredentialError, Credentials, Role};
pub use pki::{CertificateAuthority, IssuedCertificate, PkiError};
pub use pool::{Pool, RequestError};
pub use rpc::CallError;
pub use server::{Request, Server};

// Re-exported because their types appear in public signatures.
pub use bytes;
pub use gramme_base::NodeId;

// Re-exported because their types appear in the signatures of `raw`.
#[doc(hidden)]
pub use gramme_base;
#[doc(hidden)]
pub use quinn;
#[doc(hidden)]
pub use rcgen;
#[doc(hidden)]
pub use rustls;
#[doc(hidden)]
pub use tokio;
#[doc(hidden)]
pub use tokio_rustls;
