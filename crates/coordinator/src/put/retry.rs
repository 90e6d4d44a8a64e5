//! Puts that are under way when their partitions get other owners.
//!
//! What the old owners acknowledged says nothing about the new ones. So a put counts from zero, with the same dot, under a
//! new number, so that late replies do not count. A put that has written nothing begins from the start, because even the
//! place to store it may have changed.

use gramme_base::planted;
use gramme_quorum::PutOptions;
use gramme_ring::PartitionId;
use gramme_shard::ShardContext;
use gramme_step::{DurabilityLevel, RequestId, Timer};
use gramme_wire::peer;

use super::super::pending::{Coordinator, PendingPut, PutDurability};
use super::send_write;

impl Coordinator {
    /// Begins a put again from the start. Nothing of it was written, and the place to store it may have changed.
    fn retry_from_start(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(put) = self.puts.remove(&id) else { return };
        local.cx.timers.cancel(put.deadline, Timer::Put(id));
        let PendingPut {
            put_id, hashed_key, mutation: Some(mutation), options, read_options, deadline, ..
        } = *put
        else {
            return;
        };
        let timeout_ms = (deadline.since(local.cx.now.monotonic) / 1_000) as u32;
        let (key, options) = (hashed_key.key.clone(), PutOptions { timeout_ms, ..options });
        let put = peer::Put { key, mutation, options, read_options };
        let hashed_key = local.cluster.map.hash_key(hashed_key.key);
        match self.check_can_coordinate(local, &hashed_key, &put) {
            Ok(()) => self.start_put(local, put_id, hashed_key, put),
            // The node that forwarded the put tries another owner. Forwarded from here, the put could return to that node,
            // which waits for it.
            Err(error) if put_id.origin != local.cx.local_id().0 => {
                self.complete(local.cx, put_id, Err(error));
            }
            Err(_) => self.start_forward(local, put_id, hashed_key, put),
        }
    }

    /// Partitions have other owners: puts of their keys begin again.
    pub fn on_put_layout(&mut self, local: &mut ShardContext<'_>, changed: &[PartitionId]) {
        let is_changed = |put: &PendingPut| changed.binary_search(&put.hashed_key.partition).is_ok();
        let affected: Vec<RequestId> =
            self.puts.iter().filter(|(_, put)| is_changed(put)).map(|(id, _)| *id).collect();
        for old in affected {
            if planted!(CarryAcks) {
                continue;
            }
            let is_finished =
                self.puts.get(&old).is_none_or(|put| put.fsm.has_responded() && put.receipt.is_none());
            match self.puts.get(&old) {
                Some(put) if put.write.is_none() && !is_finished => self.retry_from_start(local, old),
                _ => self.restart_put(local, old, is_finished),
            }
        }
    }

    fn restart_put(&mut self, local: &mut ShardContext<'_>, old: RequestId, is_finished: bool) {
        if is_finished {
            return self.finish_put(local.cx, old);
        }
        let Some(mut put) = self.puts.remove(&old) else { return };
        local.cx.timers.cancel(put.deadline, Timer::Put(old));
        local.cx.stats.puts_restarted += 1;
        let id = local.cx.next_request_id();
        local.cx.timers.set(put.deadline, Timer::Put(id));
        let has_responded = put.fsm.has_responded();
        if !has_responded {
            reset_quorum(local, &mut put);
            put.fsm.participants().for_each(|to| send_write(local.cx, local.cluster, id, &put, to));
        }
        // If the quorum is reached, only this node's own copy was waited for. If that no longer counts, it is not either.
        let is_waiting = !has_responded && put.fsm.is_pending(local.cx.local_id());
        put.write.iter_mut().for_each(|prepared| prepared.is_stored = !is_waiting);
        self.puts.insert(id, put);
        self.respond_put(local.cx, id);
        self.assign_put_fallbacks(local, id);
    }
}

/// Counts from zero over the present owners.
fn reset_quorum(local: &mut ShardContext<'_>, put: &mut PendingPut) {
    let (map, partition) = (&local.cluster.map, put.hashed_key.partition);
    put.fsm.restart(&map.write_sets(partition, put.quorum));
    if put.durability.own == DurabilityLevel::Synced && !map.is_in_all_sets(partition, local.cx.local_id()) {
        put.durability = PutDurability::SYNCED;
    }
    put.assign_initial_fallbacks(local);
}
