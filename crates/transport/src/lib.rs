#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod client;
mod client_limits;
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
mod rpc;
mod runtime_pool;
mod send_buffer;
mod server;
mod settings;
#[cfg(feature = "sim")]
pub mod sim;
mod tls;

pub use client::Client;
pub use connection::{
    Connection, ConnectionEvent, ConnectionId, EXPIRED_REASON, Priority, RETIRED_CA_REASON, RecvPermit,
};
pub use connector::Connector;
pub use endpoint::Endpoint;
pub use error::{BindError, ConnectError, SendError};
pub use frame::{Frame, FrameError, FrameHeader, Kind, MAX_FRAME_BYTES};
pub use identity::{CredentialError, Credentials, Role, SERVER_NAME};
pub use join::{JoinRequest, send_join_request};
pub use pki::{CertificateAuthority, IssuedCertificate, NodeKey, PkiError, TrustAnchor, node_id_of};
pub use pool::{Pool, RequestError};
pub use rpc::{CallError, RpcClient, ServerMessage};
pub use runtime_pool::RuntimePool;
pub use server::{Request, Server};
pub use settings::Protocol;
pub use tls::{TlsClient, TlsClientStream, TlsServer, certificate_expiry};

// Re-exported because their types appear in public signatures.
pub use bytes;
pub use gramme_base;
pub use gramme_base::NodeId;
pub use quinn;
pub use rcgen;
pub use rustls;
pub use tokio;
pub use tokio_rustls;
