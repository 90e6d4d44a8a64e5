//! Detects a data directory that is older than what this node has acknowledged, or that belongs to another node.
//!
//! A lost disk or a restored snapshot cannot be detected locally: it looks like a younger node. The node would still count
//! towards R and W without the data that it has acknowledged. Only other nodes can tell.
//!
//! Comparing counts of batches is not enough. A directory that fell back by ten batches, and then writes ten new ones, has the
//! right count. So *histories* are compared. Each start draws a random name. The directory's record lists its starts, each with
//! the log position where the next one began. A start's name and a position are a point of the history. Each node sends its
//! latest point with every request and reply, and in its hellos. The recipients store it durably, and send it back in their own
//! hellos. If a returned point is not in our history, because its start is unknown or had ended earlier, data was lost. From
//! then on all partitions here are *amnesiac*: they take writes, merge repairs and add their data to reads, but do not count
//! towards R or W.
//!
//! A new start does not count before other owners have answered it ([`RollbackDetector::is_verified`]). Otherwise it would take part in
//! quorums until one of them reported a contradiction. It waits for all other owners of a partition. After [`VERIFY_TIMEOUT_US`],
//! one of them is enough, so that a node can serve while another is down. A rollback that only an absent node knows of is
//! detected when that node is back.
//!
//! A witness can be out of date, too. Restored from a snapshot, it returns a start from before a loss that this node has made up
//! for long ago. That is no new loss ([`RollbackCheck::StalePeer`]): otherwise one old snapshot would take two nodes out of the quorums.
//!
//! Stored and returned points carry a keyed digest, so that one damaged record cannot make a whole cluster amnesiac.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use gramme_base::{Codec, DecodeError};
use gramme_ring::NodeId;
use gramme_step::{BatchOp, RecordKind, StoredState};
use gramme_wire::peer::{Heartbeat, LogPosition, SignedPosition, Timeline};

use crate::partition_map::PartitionMap;

/// The record of the directory's starts, and that of the last points of other nodes.
const TIMELINES: RecordKind<Vec<Timeline>> = RecordKind::new("lineage", 0);
const PEER_POSITIONS: RecordKind<Vec<(NodeId, SignedPosition)>> = RecordKind::new("heard", 0);
/// Limit of remembered starts. If another node's last point of this one is of an earlier start, that counts as data loss.
const MAX_TIMELINES: usize = 1_024;
/// The end of a start that this directory has lost and another node remembers.
const LOST_TIMELINE_END: u64 = u64::MAX - 1;
/// How long a start waits for others after the first answer, in microseconds.
pub const VERIFY_TIMEOUT_US: u64 = 2_000_000;

/// The result of checking a returned point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackCheck {
    /// It lies in our history, or is known to be lost.
    Consistent,
    /// It does not lie in our history: we have lost data.
    RolledBack,
    /// It does not lie in our history, but before a point whose loss was conceded already, and its witness is known.
    StalePeer,
    /// It is damaged or forged.
    InvalidMac,
}

/// The last point that another node has sent.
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

/// This node's history, and the last points of other nodes.
#[derive(Debug)]
pub struct RollbackDetector {
    /// The starts of this directory, the present one last.
    timelines: Vec<Timeline>,
    /// The position at which this start began.
    base: u64,
    /// How far the log is synced, in batches since its very first. Each lane learns it by itself.
    sequence: AtomicU64,
    /// Under this node's own id: the youngest point whose loss was conceded.
    peer_positions: BTreeMap<NodeId, PeerPosition>,
    /// Whether `heard` has changed since it was stored.
    is_dirty: bool,
    /// The nodes that have answered a hello of this start.
    confirmed_by: BTreeSet<NodeId>,
    /// Whether [`VERIFY_TIMEOUT_US`] has passed.
    deadline_passed: bool,
}

impl RollbackDetector {
    /// Continues the stored history with a new start named `fresh`.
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
            confirmed_by: BTreeSet::new(),
            deadline_passed: false,
        })
    }

    /// The record of the directory's starts.
    pub fn record(&self) -> BatchOp {
        TIMELINES.row(&self.timelines)
    }

    /// The directory's latest point. Its start is 0 until that is stored: after a crash, another start might take its place.
    pub fn log_position(&self) -> LogPosition {
        let sequence = self.sequence.load(Ordering::Relaxed);
        let current = self.timelines.last().filter(|_| sequence > self.base);
        LogPosition { timeline: current.map_or(0, |timeline| timeline.id), sequence }
    }

    /// The batches of this start are synced up to this one.
    pub fn on_synced(&self, through: u64) {
        self.sequence.fetch_max(self.base + through, Ordering::Relaxed);
    }

    /// The starts to send to another node: from `remembered` on, or all if that one is unknown here.
    pub fn timelines_for(&self, known_timeline: Option<u64>) -> Vec<Timeline> {
        if self.log_position().timeline == 0 {
            return Vec::new();
        }
        let from = known_timeline.and_then(|id| self.timelines.iter().position(|timeline| timeline.id == id));
        self.timelines[from.unwrap_or(0)..].to_vec()
    }

    /// Records another node's history, and returns whether its last start is new. A history that does not continue the known
    /// one is ignored. The old point is kept, and returned to that node.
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

    /// Records a later point of the known start. New starts are only taken from hellos.
    pub fn record_position(&mut self, from: NodeId, timeline: u64, sequence: u64) {
        if let Some(known) = self.peer_positions.get_mut(&from)
            && known.timeline == timeline
            && known.sequence < sequence
        {
            known.sequence = sequence;
            self.is_dirty = true;
        }
    }

    /// A node's last point, sealed.
    pub fn signed_position(&self, map: &PartitionMap, node: NodeId) -> Option<SignedPosition> {
        self.peer_positions.get(&node).map(|known| sign(map, node, known))
    }

    /// Another node has answered a hello of this start. Returns whether it is the first.
    pub fn record_confirmation(&mut self, from: NodeId) -> bool {
        let is_first = self.confirmed_by.is_empty();
        self.confirmed_by.insert(from);
        is_first
    }

    pub const fn on_deadline(&mut self) {
        self.deadline_passed = true;
    }

    /// Whether enough of the other owners have answered this start.
    pub fn is_verified(&self, mut others: impl Iterator<Item = NodeId> + Clone) -> bool {
        let has_others = others.clone().next().is_some();
        let all = others.clone().all(|node| self.confirmed_by.contains(&node));
        all || !has_others || self.deadline_passed && others.any(|node| self.confirmed_by.contains(&node))
    }

    /// Checks whether a point returned to us is in our history. Call this before [`Self::record_heartbeat`].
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
        // The present start ends where the log stands now: a machine may have been rolled back while it ran.
        let end = |timeline: &Timeline| timeline.end.min(self.log_position().sequence);
        let contains = |timeline: &Timeline| {
            timeline.id == reported.log_position.timeline && reported.log_position.sequence <= end(timeline)
        };
        let is_marked_lost = |timeline: &Timeline| {
            timeline.id == reported.log_position.timeline && timeline.end == LOST_TIMELINE_END
        };
        // Only clocks say which of two starts came first. A witness that we have never met may know a later one, of a copy.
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

    /// Records the start in `heard` as lost, so that this loss is detected only once. A new start, named `fresh`, begins here,
    /// since the present one may have lost a part of its own past.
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

    /// Records an earlier start than the present one as lost, so that whoever remembers it takes our history again.
    pub fn mark_timeline_lost(&mut self, reported: &SignedPosition) {
        self.timelines.retain(|timeline| timeline.id != reported.log_position.timeline);
        let before_current = self.timelines.len().saturating_sub(1);
        self.timelines
            .insert(before_current, Timeline { id: reported.log_position.timeline, end: LOST_TIMELINE_END });
    }

    /// The row with the last points of other nodes, if they have changed.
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

    use super::*;

    const ME: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn map() -> PartitionMap {
        let members = [Member::new(ME), Member::new(B)];
        let request = PlanRequest { members: &members, replicas: 2, depth: 1, previous: None };
        PartitionMap::new(plan(&request).expect("a plan").layout, Partitioner::new([5; 32]))
    }

    /// A start on what a record and a log of so many batches hold.
    fn start_run(before: Option<&RollbackDetector>, sequence: u64, timeline_id: u64) -> RollbackDetector {
        let mut recovered = StoredState { position: sequence, ..StoredState::default() };
        if let Some(BatchOp::Meta { name, value }) = before.map(RollbackDetector::record) {
            recovered.meta.insert(name, value);
        }
        RollbackDetector::new(&map(), &recovered, timeline_id).expect("its own record")
    }

    fn heartbeat(owner: &RollbackDetector) -> Heartbeat {
        Heartbeat {
            versions: (1, 1),
            boot: 9,
            first_boot: 1,
            wall_clock_us: 0,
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
        }
    }

    fn check_against(peer: &RollbackDetector, owner: &RollbackDetector) -> RollbackCheck {
        owner.check(&map(), ME, B, &peer.signed_position(&map(), ME).expect("it was heard"))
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
        // Nor is its new history accepted as a continuation of the old one.
        assert!(!peer.record_heartbeat(ME, &heartbeat(&rolled_back)));
        assert_eq!(check_against(&peer, &rolled_back), RollbackCheck::RolledBack);
        // Once it has conceded, it is found out only once, and remembered by its new start.
        rolled_back.record_data_loss(ME, &peer.signed_position(&map(), ME).expect("it was heard"), 22);
        assert_eq!(check_against(&peer, &rolled_back), RollbackCheck::Consistent);
        assert!(peer.record_heartbeat(ME, &heartbeat(&rolled_back)));
        let restarted = start_run(Some(&rolled_back), rolled_back.log_position().sequence, 3);
        assert_eq!(check_against(&peer, &restarted), RollbackCheck::Consistent);
    }

    #[test]
    fn peer_is_stale_only_for_timeline_before_recorded_loss() {
        let reporter = |id, boot| {
            let (mut peer, node) = (start_run(None, 0, 77), start_run(None, 0, id));
            node.on_synced(10);
            peer.on_synced(1);
            peer.record_heartbeat(ME, &Heartbeat { boot, ..heartbeat(&node) });
            peer
        };
        let mut emptied = start_run(None, 0, 4);
        assert_eq!(check_against(&reporter(1, 10), &emptied), RollbackCheck::RolledBack);
        emptied.record_data_loss(ME, &reporter(2, 20).signed_position(&map(), ME).expect("it was heard"), 5);
        assert_eq!(
            check_against(&reporter(1, 10), &emptied),
            RollbackCheck::RolledBack,
            "a stranger says so"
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
        let mut reported = peer.signed_position(&map(), ME).expect("it was heard");
        reported.log_position.sequence = u64::MAX;
        assert_eq!(node.check(&map(), ME, B, &reported), RollbackCheck::InvalidMac);
    }

    #[test]
    fn restart_is_verified_by_all_peers_or_one_after_timeout() {
        let mut node = start_run(None, 0, 1);
        let others = [B, NodeId(3)];
        let is_verified = |node: &RollbackDetector| node.is_verified(others.into_iter());
        assert!(node.is_verified(std::iter::empty()) && !is_verified(&node));
        node.record_confirmation(B);
        assert!(!is_verified(&node));
        node.on_deadline();
        assert!(is_verified(&node));
        let mut alone = start_run(None, 0, 1);
        alone.on_deadline();
        assert!(!is_verified(&alone), "at least one of the others");
    }
}
