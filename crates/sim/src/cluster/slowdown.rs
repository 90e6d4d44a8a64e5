//! Slowdowns, which are faults of a node's disk or links that can outlast every timeout.
//!
//! A fixed delay would neither build a backlog nor end when the fault does. Slow reads therefore wait for a reader
//! thread, and messages wait in a [link](crate::link).

use std::collections::VecDeque;

use gramme_step::Input;
use rand::RngExt;

use super::Cluster;
use crate::event::{Event, Heal};
use crate::fault::Fault;
use crate::link::{Arrival, LinkConfig, Liveness, StreamKind};
use crate::network::Packet;
use crate::random::{Rng, log_uniform};

/// The number of threads in each of a node's reader pools. The second pool reads only secondary indexes.
const READER_THREADS: [usize; 2] = [4, 2];

/// A slowdown of one node, with its severity.
#[derive(Clone, Copy, Debug)]
pub(super) enum Slowdown {
    Syncs { delay_us: u64 },
    Reads { delay_us: u64 },
    HungReads,
    PacketLoss { percent: u64 },
    Links(LinkConfig),
}

impl Slowdown {
    /// Chooses a severity for `fault`, which must be one of [`Fault::SLOWDOWNS`].
    pub(super) fn random(fault: Fault, rng: &mut Rng) -> Self {
        match fault {
            Fault::SlowSyncs => Self::Syncs { delay_us: log_uniform(rng, 50_000..25_000_000) },
            Fault::SlowReads => Self::Reads { delay_us: log_uniform(rng, 8_000..2_000_000) },
            Fault::HungReads => Self::HungReads,
            Fault::PacketLoss => Self::PacketLoss { percent: log_uniform(rng, 6..48) },
            Fault::SlowLink => Self::Links(congested_link(log_uniform(rng, 16_000..1_000_000), rng)),
            _ => unreachable!("{fault} is not a slowdown"),
        }
    }
}

/// Returns a link with the given bandwidth, and a random latency and random queues.
pub(super) fn congested_link(bytes_per_second: u64, rng: &mut Rng) -> LinkConfig {
    LinkConfig {
        latency_us: log_uniform(rng, 1_000..64_000),
        bytes_per_second,
        router_queue_us: log_uniform(rng, 30_000..240_000),
        buffer_bytes: log_uniform(rng, 64 << 10..8 << 20),
        loss_percent: 0,
    }
}

#[derive(Debug)]
struct WaitingRead {
    shard: usize,
    result: Box<Input>,
}

/// The slow reads of one pool of reader threads.
#[derive(Debug, Default)]
pub(super) struct ReaderPool {
    waiting: VecDeque<WaitingRead>,
    busy_threads: usize,
    longest_queue: usize,
}

impl Cluster {
    /// Slows `node` down for a random time. Does nothing during another slowdown, because several long ones would
    /// leave too few successful requests to check.
    pub(super) fn inject_slowdown(&mut self, fault: Fault, node: usize) {
        if self.nodes.iter().any(|node| node.slowdown.is_some()) {
            return;
        }
        self.counts.record(fault);
        let rng = &mut self.random.nemesis;
        let max_duration = if rng.random_range(0..8) == 0 { 200_000_000 } else { 6_000_000 };
        let duration = log_uniform(rng, max_duration / 32..max_duration);
        let slowdown = Slowdown::random(fault, rng);
        self.slow_down(node, slowdown);
        self.schedule(duration, Event::Heal(Heal::Slowdowns));
    }

    /// Slows `node` down until [`Self::end_slowdowns`] is called.
    pub(super) fn slow_down(&mut self, node: usize, slowdown: Slowdown) {
        self.nodes[node].slowdown = Some(slowdown);
        let config = match slowdown {
            Slowdown::PacketLoss { percent } => LinkConfig { loss_percent: percent, ..LinkConfig::default() },
            Slowdown::Links(config) => config,
            Slowdown::Syncs { .. } | Slowdown::Reads { .. } | Slowdown::HungReads => return,
        };
        for other in self.others(node) {
            self.network.configure_links(node, other, config);
        }
    }

    /// Restores the speed of all disks and links, which then work off their backlogs.
    pub(super) fn end_slowdowns(&mut self) {
        for node in 0..self.members() {
            self.restore_disk_speed(node);
            for other in 0..node {
                self.network.configure_links(node, other, LinkConfig::default());
            }
        }
    }

    /// Ends the slowdown of `node`, without changing its links.
    pub(super) fn restore_disk_speed(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        let slowdown = this.slowdown.take();
        if matches!(slowdown, Some(Slowdown::Syncs { .. })) && this.disk.is_syncing {
            // The new number cancels the completion that is already scheduled.
            this.disk.sync += 1;
            let event = Event::Synced { node, run_id: this.run_id, sync: this.disk.sync };
            self.schedule(1_000, event);
        }
        for pool in 0..READER_THREADS.len() {
            self.start_reads(node, pool);
        }
    }

    /// Passes the `result` of a read to its shard once a reader thread has spent the time for it.
    pub(super) fn queue_read(&mut self, node: usize, shard: usize, result: Input) {
        let pool = usize::from(matches!(result, Input::IndexRead { .. }));
        self.nodes[node].readers[pool].waiting.push_back(WaitingRead { shard, result: Box::new(result) });
        self.start_reads(node, pool);
        let readers = &mut self.nodes[node].readers[pool];
        readers.longest_queue = readers.longest_queue.max(readers.waiting.len());
    }

    /// Returns `true` if a read of objects has queued for so long that it took more than four times the disk's latency.
    pub(super) fn was_overloaded_by_reads(&self, node: usize) -> bool {
        self.nodes[node].readers[0].longest_queue > 3 * READER_THREADS[0]
    }

    pub(super) fn on_reader_idle(&mut self, node: usize, run_id: u64, pool: usize) {
        if self.is_alive(node, run_id) {
            self.nodes[node].readers[pool].busy_threads -= 1;
            self.start_reads(node, pool);
        }
    }

    fn start_reads(&mut self, node: usize, pool: usize) {
        let this = &mut self.nodes[node];
        let run_id = this.run_id;
        let slow_us = match this.slowdown {
            Some(Slowdown::HungReads) => return,
            Some(Slowdown::Reads { delay_us }) => delay_us,
            _ => 0,
        };
        let readers = &mut this.readers[pool];
        while readers.busy_threads < READER_THREADS[pool] {
            let Some(WaitingRead { shard, result }) = readers.waiting.pop_front() else { return };
            let at = self.now + self.random.disk.random_range(5..200_u64) + this.disk.delay_us + slow_us;
            self.queue.push(at, Event::Local { node, run_id, shard, input: result });
            if slow_us > 0 {
                readers.busy_threads += 1;
                self.queue.push(at, Event::ReaderIdle { node, run_id, pool });
            }
        }
    }

    /// Queues a message that would otherwise arrive at `at` on its link. `shard` is the sender's shard.
    pub(super) fn queue_packet(&mut self, shard: usize, kind: StreamKind, packet: Packet, at: u64) {
        let Packet { from, to, id, is_reply, .. } = packet;
        if self.network.link(from, to).push(kind, packet, at - self.now) {
            self.schedule_transmission(from, to);
        } else if !is_reply {
            self.notify_undelivered((from, shard), to, id, true);
        }
    }

    fn schedule_transmission(&mut self, from: usize, to: usize) {
        let link = self.network.link(from, to);
        if let Some(at) = link.next_deadline(self.now)
            && link.timer.is_none_or(|timer| at < timer)
        {
            link.timer = Some(at);
            self.queue.push(at, Event::Transmit { from, to });
        }
    }

    pub(super) fn transmit(&mut self, from: usize, to: usize) {
        let is_running =
            |node: usize| self.nodes[node].replica.is_some() && self.nodes[node].frozen.is_none();
        let is_open = self.network.is_open(from, to) && is_running(from) && is_running(to);
        let link = self.network.link(from, to);
        if link.timer != Some(self.now) {
            return;
        }
        link.timer = None;
        let before = link.liveness;
        for Arrival { at, packet } in link.transmit(self.now, is_open, &mut self.random.links) {
            self.queue.push(at, Event::Arrive(packet));
        }
        let liveness = link.liveness;
        self.schedule_transmission(from, to);
        if liveness != before {
            self.report_liveness(from, to, liveness);
        }
    }

    fn report_liveness(&mut self, from: usize, to: usize, liveness: Liveness) {
        let peer = self.id(to);
        match liveness {
            // The peer has given up on the connection, or has restarted.
            Liveness::Responsive if !self.network.is_connected(to, from) => self.connect(from, to),
            Liveness::Responsive => {
                self.network.set_connected(from, to, true);
                self.input(from, Input::PeerUp(peer));
            }
            _ if !self.network.is_connected(from, to) => {}
            Liveness::Suspect => self.input(from, Input::PeerSuspect(peer)),
            Liveness::Unresponsive => {
                self.network.set_connected(from, to, false);
                self.input(from, Input::PeerDown(peer));
            }
        }
    }
}
