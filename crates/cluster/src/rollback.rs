//! Rollback detection: finds a data directory that is older than the writes this node has acknowledged, or
//! that belongs to another node.
//!
//! # Problem
//!
//! A lost disk or a restored snapshot cannot be detected locally, because it is a valid earlier state. The
//! node would still count toward R and W without the data that it acknowledged. Only other nodes can detect the
//! rollback.
//!
//! Comparing batch counts is not enough: a directory that is rolled back by ten batches and then writes ten
//! new ones has the expected count.
//!
//! # Design
//!
//! Nodes compare *timeline histories*. Each run draws a random timeline ID. The data directory lists its
//! timelines, each with the sequence number at which the next one began. A timeline ID and a sequence number
//! form a log position. Each node sends its latest log position with every request, reply and heartbeat.
//! Recipients store it durably and echo it in their own heartbeats. If an echoed position is not in the local
//! history, because its timeline is unknown or ended earlier, data was lost. All local partitions then become
//! *recovering*: they accept writes, merge repairs and contribute their data to reads, but do not count
//! toward R or W.
//!
//! After a restart, a replica does not count toward quorums until other owners have responded
//! ([`RollbackDetector::is_verified`]). Otherwise it would take part in quorums until one of them reported
//! the rollback. It waits for all other owners of the partition. After [`VERIFY_TIMEOUT_US`], one of them is
//! enough, so that a node can serve while another is down. So is any other member of its site, because all other
//! owners may be elsewhere. A rollback that only an unreachable node can detect is found when that node reconnects.
//!
//! If no other owner responds within [`PROVISIONAL_DELAY_US`], the replica becomes *provisional*. It stays
//! unverified, but its own node counts it for the gets and puts that need no other replica (`docs/causality.md`).
//!
//! The reporting peer can also be out of date. If it was restored from a snapshot, it echoes a timeline from
//! before a data loss that this node has already recovered from. This is not treated as a new loss
//! ([`RollbackCheck::StalePeer`]), because one old snapshot would otherwise remove two nodes from the
//! quorums.
//!
//! Stored and echoed positions carry a MAC, so that one corrupt record cannot put the whole cluster into
//! recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use gramme_base::{Codec, DecodeError};
use gramme_ring::NodeId;
use gramme_step::{BatchOp, BatchSeq, RecordKind, StoredState};
use gramme_wire::peer::{Heartbeat, LogPosition, SignedPosition, Timeline};

use crate::partition_map::PartitionMap;

/// The on-disk record kind for this data directory's history of timelines, which is used to detect rollbacks.
const TIMELINES: RecordKind<Vec<Timeline>> = RecordKind::new("lineage");
const PEER_POSITIONS: RecordKind<Vec<(NodeId, SignedPosition)>> = RecordKind::new("heard");
/// The maximum number of timelines that the data directory's history retains for rollback detection. If a
/// peer echoes a position on a timeline that was dropped from the history, the node treats this as data loss.
const MAX_TIMELINES: usize = 1_024;
/// The sentinel end position that marks a timeline which this data directory has
/// lost but a peer still remembers.
const LOST_TIMELINE_END: u64 = u64::MAX - 1;
/// How long, in microseconds from the first confirmation, a restarted node waits for the remaining owners to
/// confirm that its data was not rolled back.
pub const VERIFY_TIMEOUT_US: u64 = 2_000_000;
/// How long, in microseconds, a restarted node waits for another owner before its replicas become provisional.
pub const PROVISIONAL_DELAY_US: u64 = 3_000_000;

/// The result of checking whether this node's data was rolled back, by comparing a log position that a peer
/// remembers with the local history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackCheck {
    /// No new rollback was detected: the log position that a peer remembers is in this node's history, or its
    /// loss is already recorded.
    Consistent,
    /// The log position that a peer echoed is not in this node's history, so this node has lost data.
    RolledBack,
    /// A known peer is out of date: the log position that it remembers for this node predates a data loss
    /// that was already recorded.
    StalePeer,
    /// The log position that a peer echoed has an invalid MAC, so it is corrupt or forged.
    InvalidMac,
}

/// The latest log position received from a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PeerPosition {
    timeline: u64,
    sequence: u64,
    boot: u64,
}

impl PeerPosition {
    const fn from_signed(signed: &SignedPosition) -> Self {
        Self {
            timeline: signed.log_position.timeline,
            sequence: signed.log_position.sequence,
            boot: signed.boot,
        }
    }
}

/// Detects that the data directory was lost or restored to an older state, by comparing its history with the
/// log positions that peers remember.
#[derive(Debug)]
pub struct RollbackDetector {
    /// The data directory's history of timelines, ending with the current one; a new timeline begins at each
    /// start or detected data loss.
    timelines: Vec<Timeline>,
    /// The log sequence number at which the current run of the node process began.
    base: u64,
    /// The sequence number of the last synced batch, counted from the creation of the log. Each shard updates
    /// it independently.
    sequence: AtomicU64,
    /// The latest log position of each peer. The entry for this node's own ID is the most recent position
    /// that it has recorded as lost.
    peer_positions: BTreeMap<NodeId, PeerPosition>,
    /// Whether the latest known log positions of the peers have changed since they were last stored.
    is_dirty: bool,
    /// The first shard's batch that last stored those positions.
    pub positions_batch: BatchSeq,
    /// The peers that have acknowledged a heartbeat since this node started, which counts as confirmation
    /// that its data was not rolled back.
    confirmed_by: BTreeSet<NodeId>,
    /// Whether the timeout for peers to verify that this node's data was not rolled back
    /// ([`VERIFY_TIMEOUT_US`]) has elapsed.
    deadline_passed: bool,
    /// The peers that had confirmed this run when [`PROVISIONAL_DELAY_US`] elapsed, or `None` before that.
    confirmed_in_time: Option<BTreeSet<NodeId>>,
}

impl RollbackDetector {
    /// Creates the rollback detector from the data directory's stored history, and starts a new timeline
    /// (this process run's writes) with the ID `timeline_id`.
    pub fn new(map: &PartitionMap, recovered: &StoredState, timeline_id: u64) -> Result<Self, DecodeError> {
        let mut timelines = TIMELINES.find(&recovered.meta)?.unwrap_or_default();
        let reported = PEER_POSITIONS.find(&recovered.meta)?.unwrap_or_default();
        if let Some(last) = timelines.last_mut() {
            last.end = recovered.position;
        }
        timelines.push(Timeline { id: timeline_id, end: u64::MAX });
        timelines.drain(..timelines.len().saturating_sub(MAX_TIMELINES));
        Ok(Self {
            timelines,
            base: recovered.position,
            sequence: recovered.position.into(),
            peer_positions: reported
                .into_iter()
                .filter_map(|(node, signed)| verify(map, node, &signed))
                .collect(),
            is_dirty: false,
            positions_batch: BatchSeq::default(),
            confirmed_by: BTreeSet::new(),
            deadline_passed: false,
            confirmed_in_time: None,
        })
    }

    /// Returns the storage write that persists the data directory's timeline history, which is used to detect
    /// rollbacks.
    pub fn record(&self) -> BatchOp {
        TIMELINES.row(&self.timelines)
    }

    /// Returns this node's latest synced log position.
    ///
    /// The timeline ID is 0 until the current timeline is durable, because after a crash another timeline
    /// could replace it.
    pub fn log_position(&self) -> LogPosition {
        let sequence = self.sequence.load(Ordering::Relaxed);
        let current = self.timelines.last().filter(|_| sequence > self.base);
        LogPosition { timeline: current.map_or(0, |timeline| timeline.id), sequence }
    }

    /// Advances this node's log position once the write batches since startup are synced to disk, up to and
    /// including batch `through`.
    pub fn on_synced(&self, through: u64) {
        self.sequence.fetch_max(self.base + through, Ordering::Relaxed);
    }

    /// Returns the history of timelines to send to a peer for rollback detection: from `known_timeline`
    /// onward, or all if it is unknown.
    pub fn timelines_for(&self, known_timeline: Option<u64>) -> Vec<Timeline> {
        if self.log_position().timeline == 0 {
            return Vec::new();
        }
        let from = known_timeline.and_then(|id| self.timelines.iter().position(|timeline| timeline.id == id));
        self.timelines[from.unwrap_or(0)..].to_vec()
    }

    /// Updates a peer's recorded log position from its heartbeat, unless the heartbeat's history does not
    /// contain the position already on record. Returns `true` if the peer's current timeline is new.
    ///
    /// A history that does not extend the known one is ignored. The old position is kept and echoed to the
    /// peer.
    pub fn record_heartbeat(&mut self, from: NodeId, heartbeat: &Heartbeat) -> bool {
        let Some(current) = heartbeat.timelines.last() else { return false };
        let known = self.peer_positions.get(&from).copied();
        let continues = |known: &PeerPosition| {
            heartbeat
                .timelines
                .iter()
                .any(|timeline| timeline.id == known.timeline && timeline.end >= known.sequence)
        };
        if known.as_ref().is_some_and(|known| !continues(known)) {
            return false;
        }
        let same = known.filter(|known| known.timeline == current.id);
        let sequence = same.map_or(heartbeat.log_position.sequence, |known| {
            known.sequence.max(heartbeat.log_position.sequence)
        });
        let updated = PeerPosition { timeline: current.id, sequence, boot: heartbeat.boot };
        self.is_dirty |= known != Some(updated);
        self.peer_positions.insert(from, updated);
        same.is_none()
    }

    /// Advances the log position recorded for a peer, if the new position is later and in the same timeline.
    /// New timelines are accepted only from heartbeats.
    pub fn record_position(&mut self, from: NodeId, timeline: u64, sequence: u64) {
        if let Some(known) = self.peer_positions.get_mut(&from)
            && known.timeline == timeline
            && known.sequence < sequence
        {
            known.sequence = sequence;
            self.is_dirty = true;
        }
    }

    /// Returns the ID of the latest known timeline of `node`, which identifies the process that runs as that node.
    pub fn timeline_of(&self, local_id: NodeId, node: NodeId) -> Option<u64> {
        match node == local_id {
            true => self.timelines.last().map(|timeline| timeline.id),
            false => self.peer_positions.get(&node).map(|known| known.timeline),
        }
    }

    /// Returns the latest known log position of `node`, signed with a MAC.
    pub fn signed_position(&self, map: &PartitionMap, node: NodeId) -> Option<SignedPosition> {
        self.peer_positions.get(&node).map(|known| sign(map, node, known))
    }

    /// Records that a peer has acknowledged a heartbeat since this node started, confirming that its data was
    /// not rolled back. Returns `true` if no peer had done so before.
    pub fn record_confirmation(&mut self, from: NodeId) -> bool {
        let is_first = self.confirmed_by.is_empty();
        self.confirmed_by.insert(from);
        is_first
    }

    /// Records that the timeout for rollback verification has elapsed, after which one peer's confirmation is
    /// enough.
    pub const fn on_deadline(&mut self) {
        self.deadline_passed = true;
    }

    /// Returns `true` if the data directory has been in contact with a peer, unlike a new or wiped one.
    pub fn has_known_peers(&self) -> bool {
        !self.peer_positions.is_empty()
    }

    /// Records that [`PROVISIONAL_DELAY_US`] has elapsed.
    pub fn on_provisional_delay(&mut self) {
        self.confirmed_in_time = Some(self.confirmed_by.clone());
    }

    /// Returns `true` if each unverified replica is provisional, or has already been confirmed by one owner.
    pub const fn has_provisional_delay_elapsed(&self) -> bool {
        self.confirmed_in_time.is_some()
    }

    /// Returns `true` if none of `others` has confirmed this run within [`PROVISIONAL_DELAY_US`].
    ///
    /// A later confirmation changes nothing, or the node would stop serving while it waits for the remaining owners.
    pub fn is_isolated_from(&self, mut others: impl Iterator<Item = NodeId>) -> bool {
        self.confirmed_in_time.as_ref().is_some_and(|confirmed| !others.any(|node| confirmed.contains(&node)))
    }

    /// Returns `true` if all other `owners` have confirmed that this node was not rolled back. After the deadline, one of them
    /// is enough, or one of the other members `at_site`.
    pub fn is_verified(
        &self,
        owners: impl Iterator<Item = NodeId> + Clone,
        at_site: impl Iterator<Item = NodeId>,
    ) -> bool {
        let has_confirmed = |node| self.confirmed_by.contains(&node);
        owners.clone().all(has_confirmed) || self.deadline_passed && owners.chain(at_site).any(has_confirmed)
    }

    /// Checks whether this node's data was rolled back, by looking up a log position echoed by a peer in the
    /// local history.
    ///
    /// Call this before [`Self::record_heartbeat`].
    pub fn check(
        &self,
        map: &PartitionMap,
        local_id: NodeId,
        reporter: NodeId,
        reported: &SignedPosition,
    ) -> RollbackCheck {
        if verify(map, local_id, reported).is_none() {
            return RollbackCheck::InvalidMac;
        }
        // The current timeline ends at the current log position: a machine can be rolled back while it is
        // running.
        let end = |timeline: &Timeline| timeline.end.min(self.log_position().sequence);
        let contains = |timeline: &Timeline| {
            timeline.id == reported.log_position.timeline && reported.log_position.sequence <= end(timeline)
        };
        let is_marked_lost = |timeline: &Timeline| {
            timeline.id == reported.log_position.timeline && timeline.end == LOST_TIMELINE_END
        };
        // Timelines are ordered only by wall clocks. A peer that this node has never seen may know a later
        // timeline, from a copy of the directory.
        let last_loss =
            self.peer_positions.get(&local_id).filter(|_| self.peer_positions.contains_key(&reporter));
        if self.timelines.iter().any(|timeline| contains(timeline) || is_marked_lost(timeline)) {
            RollbackCheck::Consistent
        } else if last_loss.is_some_and(|last_loss| reported.boot < last_loss.boot) {
            RollbackCheck::StalePeer
        } else {
            RollbackCheck::RolledBack
        }
    }

    /// Records a detected rollback by starting a new timeline and marking the `reported` one as lost, so it
    /// is detected only once.
    ///
    /// Also starts a new timeline with the ID `timeline_id`, because part of the current timeline may have
    /// been lost.
    pub fn record_data_loss(&mut self, local_id: NodeId, reported: &SignedPosition, timeline_id: u64) {
        let sequence = self.log_position().sequence;
        if let Some(current) = self.timelines.last_mut() {
            current.end = sequence;
        }
        self.timelines.push(Timeline { id: timeline_id, end: u64::MAX });
        self.mark_timeline_lost(reported);
        if self.peer_positions.get(&local_id).is_none_or(|last_loss| last_loss.boot < reported.boot) {
            self.peer_positions.insert(local_id, PeerPosition::from_signed(reported));
            self.is_dirty = true;
        }
    }

    /// Marks an earlier timeline as lost, so that peers that remember it accept
    /// this node's history again.
    pub fn mark_timeline_lost(&mut self, reported: &SignedPosition) {
        self.timelines.retain(|timeline| timeline.id != reported.log_position.timeline);
        let before_current = self.timelines.len().saturating_sub(1);
        self.timelines
            .insert(before_current, Timeline { id: reported.log_position.timeline, end: LOST_TIMELINE_END });
    }

    /// Returns the row that persists the peers' log positions, if they have changed since the last call.
    pub fn take_dirty_row(&mut self, map: &PartitionMap) -> Option<BatchOp> {
        if !std::mem::take(&mut self.is_dirty) {
            return None;
        }
        let reported = self.peer_positions.iter().map(|(node, known)| (*node, sign(map, *node, known)));
        Some(PEER_POSITIONS.row(&reported.collect()))
    }
}

fn compute_mac(map: &PartitionMap, owner: NodeId, known: &PeerPosition) -> u64 {
    let mut bytes = b"standing".to_vec();
    for number in [owner.0, known.timeline, known.sequence, known.boot] {
        number.encode_to(&mut bytes);
    }
    map.keyed_digest(&bytes)
}

fn sign(map: &PartitionMap, owner: NodeId, known: &PeerPosition) -> SignedPosition {
    let PeerPosition { timeline, sequence, boot } = *known;
    SignedPosition {
        log_position: LogPosition { timeline, sequence },
        boot,
        mac: compute_mac(map, owner, known),
    }
}

fn verify(map: &PartitionMap, owner: NodeId, signed: &SignedPosition) -> Option<(NodeId, PeerPosition)> {
    let known = PeerPosition::from_signed(signed);
    (compute_mac(map, owner, &known) == signed.mac).then_some((owner, known))
}

#[cfg(test)]
mod tests {
    use gramme_ring::change::LayoutId;
    use gramme_ring::{Member, Partitioner, PlanRequest, plan};
    use gramme_wire::peer::DiskPressure;
    use std::iter::{empty, once};

    use super::*;

    const ME: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn map() -> PartitionMap {
        let members = [Member::new(ME), Member::new(B)];
        let request = PlanRequest::new(&members, 2, 1);
        PartitionMap::new(plan(&request).expect("a plan").layout, Partitioner::new([5; 32]))
    }

    /// Simulates a restart from the timeline history of `before` and a log of `sequence` batches.
    fn start_run(before: Option<&RollbackDetector>, sequence: u64, timeline_id: u64) -> RollbackDetector {
        let mut recovered = StoredState { position: sequence, ..StoredState::default() };
        if let Some(BatchOp::Meta { name, value }) = before.map(RollbackDetector::record) {
            recovered.meta.insert(name, value);
        }
        RollbackDetector::new(&map(), &recovered, timeline_id).expect("stored record decodes")
    }

    fn heartbeat(owner: &RollbackDetector) -> Heartbeat {
        Heartbeat {
            supported_version: gramme_base::ClusterVersion::FIRST,
            cluster_version: gramme_base::ClusterVersion::FIRST,
            boot: 9,
            process: 1,
            wall_clock_us: 0,
            monotonic_us: 0,
            echo: None,
            layout: LayoutId::new(1, 1),
            layout_digest: 0,
            properties: 0,
            keys: 0,
            bytes: 0,
            disk_pressure: DiskPressure::Normal,
            timelines: owner.timelines_for(None),
            log_position: owner.log_position(),
            recipient_position: None,
            acked_boot: 0,
            data_loss_count: 0,
            acked_data_loss_count: 0,
            is_quorum_eligible: true,
            ineligible: Vec::new(),
            hint_targets: Vec::new(),
            handoff_watermark: gramme_wire::peer::HandoffWatermark::default(),
            transfer_pause: (0, false),
            lost_acceptor_state: false,
            has_not_voted: true,
            waives_lost_votes: false,
            latencies: None,
        }
    }

    fn check_against(peer: &RollbackDetector, owner: &RollbackDetector) -> RollbackCheck {
        owner.check(&map(), ME, B, &peer.signed_position(&map(), ME).expect("position was recorded"))
    }

    #[test]
    fn intact_directory_stays_consistent_across_restarts() {
        let mut peer = start_run(None, 0, 77);
        let mut node = start_run(None, 0, 1);
        for timeline_id in 2..9 {
            node.on_synced(10);
            peer.record_heartbeat(ME, &heartbeat(&node));
            node = start_run(Some(&node), node.log_position().sequence + 3, timeline_id);
            assert_eq!(check_against(&peer, &node), RollbackCheck::Consistent);
        }
    }

    #[test]
    fn rollback_is_detected_despite_new_writes() {
        let mut peer = start_run(None, 0, 77);
        let node = start_run(None, 0, 1);
        node.on_synced(10);
        peer.record_heartbeat(ME, &heartbeat(&node));
        let mut rolled_back = start_run(Some(&node), 9, 2);
        rolled_back.on_synced(1_000);
        assert_eq!(check_against(&peer, &rolled_back), RollbackCheck::RolledBack);
        // The new history is not accepted as an extension of the old one either.
        assert!(!peer.record_heartbeat(ME, &heartbeat(&rolled_back)));
        assert_eq!(check_against(&peer, &rolled_back), RollbackCheck::RolledBack);
        // Once the loss is recorded, it is not detected again, and the peer accepts the new timeline.
        rolled_back.record_data_loss(
            ME,
            &peer.signed_position(&map(), ME).expect("position was recorded"),
            22,
        );
        assert_eq!(check_against(&peer, &rolled_back), RollbackCheck::Consistent);
        assert!(peer.record_heartbeat(ME, &heartbeat(&rolled_back)));
        let restarted = start_run(Some(&rolled_back), rolled_back.log_position().sequence, 3);
        assert_eq!(check_against(&peer, &restarted), RollbackCheck::Consistent);
    }

    #[test]
    fn peer_is_stale_only_for_timeline_before_recorded_loss() {
        let reporter = |id, boot| {
            let mut peer = start_run(None, 0, 77);
            let node = start_run(None, 0, id);
            node.on_synced(10);
            peer.on_synced(1);
            peer.record_heartbeat(ME, &Heartbeat { boot, ..heartbeat(&node) });
            peer
        };
        let mut emptied = start_run(None, 0, 4);
        assert_eq!(check_against(&reporter(1, 10), &emptied), RollbackCheck::RolledBack);
        emptied.record_data_loss(
            ME,
            &reporter(2, 20).signed_position(&map(), ME).expect("position was recorded"),
            5,
        );
        assert_eq!(
            check_against(&reporter(1, 10), &emptied),
            RollbackCheck::RolledBack,
            "the reporting peer is unknown"
        );
        emptied.record_heartbeat(B, &heartbeat(&reporter(7, 10)));
        assert_eq!(check_against(&reporter(1, 10), &emptied), RollbackCheck::StalePeer);
        assert_eq!(check_against(&reporter(3, 30), &emptied), RollbackCheck::RolledBack);
    }

    #[test]
    fn wiped_or_forked_directory_is_detected_as_rollback() {
        let mut peer = start_run(None, 0, 77);
        let node = start_run(None, 0, 1);
        node.on_synced(10);
        let copy = start_run(Some(&node), 10, 2);
        node.on_synced(11);
        peer.record_heartbeat(ME, &heartbeat(&node));
        assert_eq!(check_against(&peer, &copy), RollbackCheck::RolledBack);
        assert_eq!(check_against(&peer, &start_run(None, 0, 3)), RollbackCheck::RolledBack);
        assert_eq!(check_against(&peer, &node), RollbackCheck::Consistent);
    }

    #[test]
    fn corrupt_signed_position_fails_mac_check() {
        let mut peer = start_run(None, 0, 77);
        let node = start_run(None, 0, 1);
        node.on_synced(1);
        peer.record_heartbeat(ME, &heartbeat(&node));
        let mut reported = peer.signed_position(&map(), ME).expect("position was recorded");
        reported.log_position.sequence = u64::MAX;
        assert_eq!(node.check(&map(), ME, B, &reported), RollbackCheck::InvalidMac);
    }

    #[test]
    fn restart_is_verified_by_all_peers_or_one_after_timeout() {
        let mut node = start_run(None, 0, 1);
        let others = [B, NodeId(3)];
        let is_verified_by_site = |node: &RollbackDetector| node.is_verified(once(NodeId(3)), once(B));
        let is_verified = |node: &RollbackDetector| node.is_verified(others.into_iter(), empty());
        assert!(node.is_verified(empty(), empty()) && !is_verified(&node));
        node.record_confirmation(B);
        assert!(!is_verified(&node) && !is_verified_by_site(&node));
        node.on_deadline();
        assert!(is_verified(&node) && is_verified_by_site(&node));
        let mut alone = start_run(None, 0, 1);
        alone.on_deadline();
        assert!(!is_verified(&alone), "at least one peer must confirm");
    }
}
