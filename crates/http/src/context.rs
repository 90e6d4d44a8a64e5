//! What handlers of requests share.

use std::net::IpAddr;
use std::sync::Arc;

use gramme_admin::local_admin::LocalAdminAuth;
use gramme_runtime::driver::Handle;

use crate::origin::OriginCheck;

#[derive(Clone)]
pub struct RequestContext {
    pub handle: Handle,
    pub origin_check: Arc<OriginCheck>,
    /// Whether other machines may send requests although there are no users.
    pub is_insecure: bool,
    /// Who is connected, and whether that is this machine.
    pub peer: IpAddr,
    pub is_local: bool,
    pub local_admin: Arc<LocalAdminAuth>,
}
