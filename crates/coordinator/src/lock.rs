//! Locks the keys of a Redis command, transaction or pipeline, so that it has the same place in the order of each key.
//!
//! A key's coordinator runs its puts one after another, which orders the requests for one key. A request for several keys first
//! locks all of them. Its gets and puts then take their usual path, and name the lock in a [ticket](LockTicket). A lock is only an
//! entry in the coordinator's memory, and nothing depends on it after a failure: a put whose lock has ended merges like any other.
//!
//! | Module | Runs at | Purpose |
//! |---|---|---|
//! | `set` | the client's node | acquires and releases the locks of a request |
//! | `gate` | each key's coordinator | grants locks, and makes other puts wait |
//! | `copy` | each key's coordinator | keeps writes private until the holder commits them |
//!
//! There are no leases. A coordinator repeats its grant of an old lock, and a node releases any lock that it does not hold. That
//! repairs lost and reordered messages, and the locks of a node that has restarted. `docs/transaction-protocol.md` has the rules.

mod copy;
mod gate;
mod set;

use gramme_cluster::Path;
use gramme_quorum::{Interruption, PutError};
use gramme_ring::NodeId;
use gramme_shard::ShardContext;
use gramme_wire::peer::{LockTicket, Put};

pub(crate) use self::copy::{PrivateCopy, copy_timestamp};
pub(crate) use self::gate::Gates;
pub(crate) use self::set::LockSets;
use crate::Coordinator;

/// The time to live of a message about locks, in microseconds.
const MESSAGE_TTL_US: u64 = 5_000_000;

/// The error of a put that has changed nothing, and cannot run without the lock that it has lost.
pub(crate) const LOCK_LOST: PutError = PutError::Interrupted(Interruption::Lock);

impl Coordinator {
    /// Returns `true` if the put's lock has ended, or if its coordinator has failed or is among the `skipped` owners.
    pub(crate) fn has_lost_lock(&self, local: &ShardContext<'_>, put: &Put, skipped: &[NodeId]) -> bool {
        let Some(ticket @ LockTicket { coordinator, .. }) = put.order.ticket() else { return false };
        skipped.contains(&coordinator)
            || match coordinator == local.cx.local_id() {
                true => !self.gates.is_held(&put.key, ticket),
                false => {
                    local.cluster.coordination.route(coordinator).path == Path::Unknown
                        || self.silence.has_failed(local, coordinator)
                }
            }
    }
}

/// Makes a put continue without its lock.
///
/// # Errors
/// Returns [`LOCK_LOST`] if the put uses a private copy.
pub(crate) fn drop_ticket(put: &mut Put) -> Result<(), PutError> {
    if put.order.uses_copy() {
        return Err(LOCK_LOST);
    }
    put.order.drop_ticket();
    Ok(())
}
