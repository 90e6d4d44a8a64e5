//! The cluster operations that a [`Scenario`](crate::Scenario) uses to control a simulation manually.

use gramme_api::{Response, Stats};
use gramme_object::Key;
use gramme_replica::Replica;
use gramme_step::ClientRequestId;

use super::{Cluster, HoldRule};
use crate::event::Event;

impl Cluster {
    pub(crate) const fn now(&self) -> u64 {
        self.now
    }

    pub(crate) fn has_response(&self, request_id: ClientRequestId) -> bool {
        self.responses.contains_key(&request_id)
    }

    pub(crate) fn take_response(&mut self, request_id: ClientRequestId) -> Option<Response> {
        self.responses.remove(&request_id)
    }

    pub(crate) fn hold(&mut self, hold: HoldRule) {
        self.holds.push(hold);
    }

    pub(crate) fn release(&mut self) -> usize {
        self.holds.clear();
        let held = std::mem::take(&mut self.held);
        let count = held.len();
        for packet in held {
            self.schedule(100, Event::Arrive(packet));
        }
        count
    }

    /// Sets the offset of a node's wall clock, in microseconds.
    pub(crate) fn set_clock(&mut self, node: usize, offset: i64) {
        self.nodes[node].clock_offset = offset;
    }

    /// Sets the additional time that each operation on a node's disk takes, in microseconds.
    pub(crate) fn set_disk_delay(&mut self, node: usize, micros: u64) {
        self.nodes[node].disk.delay_us = micros;
    }

    pub(crate) fn accept_rollback_risk(&mut self, node: usize) {
        self.nodes[node].accepts_rollback_risk = true;
    }

    pub(crate) fn lose_power_now(&mut self, node: usize) {
        self.nodes[node].disk.lose_power(&mut self.random.disk);
        self.stop(node);
    }

    pub(crate) fn lose_disk_now(&mut self, node: usize) {
        self.nodes[node].disk.lose();
        self.stop(node);
    }

    pub(crate) fn take_snapshot_now(&mut self, node: usize) {
        self.nodes[node].disk.take_snapshot();
    }

    pub(crate) fn roll_back_now(&mut self, node: usize) {
        self.nodes[node].disk.roll_back();
        self.stop(node);
    }

    /// Returns the simulated nodes in two lists: the owners of `key` in the order in which they coordinate it, and all
    /// other nodes.
    pub(crate) fn owners_and_others(&mut self, key: &Key) -> (Vec<usize>, Vec<usize>) {
        let owners = self.owners_of(key);
        let others = (0..self.members()).filter(|node| !owners.contains(node)).collect();
        (owners, others)
    }

    pub(crate) fn stats(&self, node: usize) -> Option<Stats> {
        self.nodes[node].replica.as_ref().map(Replica::stats)
    }
}
