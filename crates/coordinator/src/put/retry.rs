//! Puts that are under way when their partitions get other owners.
//!
//! What the old owners acknowledged says nothing about the new ones. So a put counts from zero, with the same dot, under a
//! new number, so that late replies do not count. A put that has written nothing begins from the start, because even the
//! place to store it may have changed.

use gramme_base::planted;
use gramme_quorum::PutOptions;
use gramme_ring::PartitionId;
use gramme_shard::Local;
use gramme_step::{Level, RequestId, Timer};
use gramme_wire::peer;

use super::super::pending::{Coordinator, Levels, Put};
use super::send_write;

impl Coordinator {
    /// Begins a put again from the start. Nothing of it was written, and the place to store it may have changed.
    fn begin_again(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(put) = self.puts.remove(&id) else { return };
        local.cx.timers.cancel(put.deadline, Timer::Put(id));
        let Put { identity, place, mutation: Some(mutation), options, reading, deadline, .. } = *put else {
            return;
        };
        let timeout = (deadline.since(local.cx.now.monotonic) / 1_000) as u32;
        let (key, options) = (place.key.clone(), PutOptions { timeout, ..options });
        let put = peer::Put { key, mutation, options, reading };
        let place = local.node.map.place(place.key);
        match self.may_coordinate(local, &place, &put) {
            Ok(()) => self.start_put(local, identity, place, put),
            // The node that forwarded the put tries another owner. Forwarded from here, the put could return to that node,
            // which waits for it.
            Err(error) if identity.origin != local.cx.me().0 => {
                self.conclude(local.cx, identity, Err(error));
            }
            Err(_) => self.start_forward(local, identity, place, put),
        }
    }

    /// Partitions have other owners: puts of their keys begin again.
    pub fn on_put_layout(&mut self, local: &mut Local<'_>, changed: &[PartitionId]) {
        let is_changed = |put: &Put| changed.binary_search(&put.place.partition).is_ok();
        let of_changed: Vec<RequestId> =
            self.puts.iter().filter(|(_, put)| is_changed(put)).map(|(id, _)| *id).collect();
        for old in of_changed {
            if planted!(CarryAcks) {
                continue;
            }
            let is_over =
                self.puts.get(&old).is_none_or(|put| put.counted.is_answered() && put.receipt.is_none());
            match self.puts.get(&old) {
                Some(put) if put.write.is_none() && !is_over => self.begin_again(local, old),
                _ => self.restart_put(local, old, is_over),
            }
        }
    }

    fn restart_put(&mut self, local: &mut Local<'_>, old: RequestId, is_over: bool) {
        if is_over {
            return self.end_put(local.cx, old);
        }
        let Some(mut put) = self.puts.remove(&old) else { return };
        local.cx.timers.cancel(put.deadline, Timer::Put(old));
        local.cx.stats.puts_restarted += 1;
        let id = local.cx.next_request();
        local.cx.timers.set(put.deadline, Timer::Put(id));
        let is_answered = put.counted.is_answered();
        if !is_answered {
            recount(local, &mut put);
            put.counted.members().for_each(|to| send_write(local.cx, local.node, id, &put, to));
        }
        // If the quorum is reached, only this node's own copy was waited for. If that no longer counts, it is not either.
        let waits = !is_answered && put.counted.awaits(local.cx.me());
        put.write.iter_mut().for_each(|kept| kept.is_stored = !waits);
        self.puts.insert(id, put);
        self.answer_put(local.cx, id);
        self.fill_put_seats(local, id);
    }
}

/// Counts from zero over the present owners.
fn recount(local: &mut Local<'_>, put: &mut Put) {
    let (map, partition) = (&local.node.map, put.place.partition);
    put.counted.restart(&map.write_sets(partition, put.need));
    if put.levels.own == Level::Synced && !map.is_in_all_sets(partition, local.cx.me()) {
        put.levels = Levels::SYNCED;
    }
    put.take_seats(local);
}
