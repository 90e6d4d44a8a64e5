//! What handlers of requests share.

use std::net::IpAddr;
use std::sync::Arc;

use gramme_admin::local_admin::Operator;
use gramme_runtime::driver::Handle;

use crate::origin::Guard;

#[derive(Clone)]
pub struct Served {
    pub handle: Handle,
    pub guard: Arc<Guard>,
    /// Whether other machines may send requests although there are no users.
    pub is_open: bool,
    /// Who is connected, and whether that is this machine.
    pub peer: IpAddr,
    pub is_local: bool,
    pub operator: Arc<Operator>,
}
