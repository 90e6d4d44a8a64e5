//! Low-level API beneath [`Server`](crate::Server) and [`Pool`](crate::Pool), for Gramme's nodes and clients.
//!
//! [`Endpoint`] reports new connections, received frames and closed connections as events, and [`Connection`]
//! sends frames. If the send buffer is full, sending fails immediately. To apply backpressure instead, pass a
//! permit to [`Connection::send_guarded`], which drops it when the message leaves the buffer.
//!
//! A server that is about to exit can send [`Kind::GoAway`]. A client then starts no more calls on that
//! connection, and closes it once it has its replies, so that no call ends with an unknown outcome.

pub use crate::client::Client;
pub use crate::connection::{
    Connection, ConnectionEvent, ConnectionId, EXPIRED_REASON, Priority, RETIRED_CA_REASON, RecvPermit,
    SendPermit,
};
pub use crate::connector::Connector;
pub use crate::endpoint::Endpoint;
pub use crate::frame::{Frame, FrameError, FrameHeader, Kind, MAX_FRAME_BYTES};
pub use crate::identity::SERVER_NAME;
pub use crate::join::{JoinRequest, send_join_request};
pub use crate::pki::{NodeKey, TrustAnchor, node_id_of};
pub use crate::rpc::{RpcClient, ServerMessage};
pub use crate::runtime_pool::RuntimePool;
pub use crate::settings::Protocol;
pub use crate::tls::{TlsClient, TlsClientStream, TlsServer, certificate_expiry};
