//! State shared by the HTTP request handlers.

use std::net::IpAddr;
use std::sync::Arc;

use gramme_admin::local_admin::LocalAdminAuth;
use gramme_runtime::driver::Handle;
use parking_lot::Mutex;

use crate::origin::OriginCheck;
use crate::watch::Interrupts;

/// The node handle, security settings and client address available to every HTTP request handler.
#[derive(Clone)]
pub struct RequestContext {
    pub handle: Handle,
    pub origin_check: Arc<OriginCheck>,
    /// Whether remote HTTP clients may send unauthenticated requests while no users are configured.
    pub is_insecure: bool,
    /// The IP address of the connected client.
    pub peer: IpAddr,
    pub is_local: bool,
    pub local_admin: Arc<LocalAdminAuth>,
    /// The events that end a waiting request early, which [`serve`](crate::serve) sets.
    pub interrupts: Interrupts,
    /// The user whose backup over this connection was last recorded in the audit log.
    pub backup_user: Arc<Mutex<Option<String>>>,
}
