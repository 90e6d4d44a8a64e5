//! Keeps the writes of a lock's holder in a private copy of the key, until the holder commits them.
//!
//! A script may be aborted after it has written one key, and a move must store its destination before it changes its source. Both
//! therefore run their commands first, and store the results afterward. Each of these steps is an ordinary put, which works on a
//! clone of the copy, so that one that fails leaves the copy unchanged.

use std::sync::Arc;

use gramme_cluster::MAX_COPY_AGE_MS;
use gramme_object::{CrdtWrite, Key, Object, Timestamp};
use gramme_quorum::PutError;
use gramme_shard::ShardContext;
use gramme_wire::peer::{LockTicket, Put, PutOrder};

use super::LOCK_LOST;
use crate::Coordinator;

/// The uncommitted state of a locked key.
#[derive(Clone, Debug)]
pub(crate) struct PrivateCopy {
    pub(crate) write: CrdtWrite,
    /// The versions with which the copy began.
    pub(crate) base: Arc<Object>,
}

/// Returns the timestamp with which a copy of `object` begins, at the latest `issued`.
pub(crate) fn copy_timestamp(ticket: LockTicket, object: &Object, issued: Timestamp) -> Timestamp {
    ticket.locked_at.max(object.newest_timestamp().next()).min(issued)
}

impl Coordinator {
    /// Returns the copy with which a put continues, or `None` if it begins one or uses none.
    ///
    /// # Errors
    /// Returns [`LOCK_LOST`] if the copy has ended with its lock, or is too old.
    pub(crate) fn copy_for(
        &self,
        local: &ShardContext<'_>,
        put: &Put,
    ) -> Result<Option<Box<PrivateCopy>>, PutError> {
        let Some(ticket) = put.order.ticket().filter(|_| put.order.uses_copy() && !put.order.begins_copy())
        else {
            return Ok(None);
        };
        let now_ms = local.cluster.clock.now_ms(local.cx.now);
        let is_recent = |copy: &&PrivateCopy| now_ms <= copy.write.now_ms() + MAX_COPY_AGE_MS;
        let copy = self.gates.copy(&put.key, ticket).filter(is_recent).ok_or(LOCK_LOST)?;
        Ok(Some(Box::new(copy.clone())))
    }

    /// Replaces the copy of a lock's holder. `added_bytes` is the size of the commands that have changed it.
    ///
    /// # Errors
    /// Returns [`LOCK_LOST`] if the lock has ended.
    pub(crate) fn keep_copy(
        &mut self,
        key: &Key,
        order: &PutOrder,
        copy: PrivateCopy,
        added_bytes: usize,
    ) -> Result<(), PutError> {
        let memory = self.memory.acquire(added_bytes);
        if order.ticket().is_some_and(|ticket| self.gates.set_copy(key, ticket, copy, memory)) {
            Ok(())
        } else {
            Err(LOCK_LOST)
        }
    }
}
