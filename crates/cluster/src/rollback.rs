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
//! A new start does not count before other owners have answered it ([`Lineage::is_proven`]). Otherwise it would take part in
//! quorums until one of them reported a contradiction. It waits for all other owners of a partition. After [`PROVE_WITHIN`],
//! one of them is enough, so that a node can serve while another is down. A rollback that only an absent node knows of is
//! detected when that node is back.
//!
//! A witness can be out of date, too. Restored from a snapshot, it returns a start from before a loss that this node has made up
//! for long ago. That is no new loss ([`Verdict::Outdated`]): otherwise one old snapshot would take two nodes out of the quorums.
//!
//! Stored and returned points carry a keyed digest, so that one damaged record cannot make a whole cluster amnesiac.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use gramme_base::{Codec, DecodeError};
use gramme_ring::NodeId;
use gramme_step::{Change, Kind, Recovered};
use gramme_wire::peer::{Hello, Point, Standing, Start};

use crate::partition_map::Map;

/// The record of the directory's starts, and that of the last points of other nodes.
const LINEAGE: Kind<Vec<Start>> = Kind::new("lineage", 0);
const HEARD: Kind<Vec<(NodeId, Standing)>> = Kind::new("heard", 0);
/// Limit of remembered starts. If another node's last point of this one is of an earlier start, that counts as data loss.
const STARTS: usize = 1_024;
/// The end of a start that this directory has lost and another node remembers.
const CONCEDED: u64 = u64::MAX - 1;
/// How long a start waits for others after the first answer, in microseconds.
pub const PROVE_WITHIN: u64 = 2_000_000;

/// The result of checking a returned point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It lies in our history, or is known to be lost.
    Consistent,
    /// It does not lie in our history: we have lost data.
    Contradicted,
    /// It does not lie in our history, but before a point whose loss was conceded already, and its witness is known.
    Outdated,
    /// It is damaged or forged.
    Forged,
}

/// The last point that another node has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Known {
    start: u64,
    position: u64,
    boot: u64,
}

impl Known {
    const fn of(standing: &Standing) -> Self {
        Self { start: standing.point.start, position: standing.point.position, boot: standing.boot }
    }
}

/// This node's history, and the last points of other nodes.
#[derive(Debug)]
pub struct Lineage {
    /// The starts of this directory, the present one last.
    starts: Vec<Start>,
    /// The position at which this start began.
    base: u64,
    /// How far the log is synced, in batches since its very first. Each lane learns it by itself.
    position: AtomicU64,
    /// Under this node's own id: the youngest point whose loss was conceded.
    heard: BTreeMap<NodeId, Known>,
    /// Whether `heard` has changed since it was stored.
    is_news: bool,
    /// The nodes that have answered a hello of this start.
    told: BTreeSet<NodeId>,
    /// Whether [`PROVE_WITHIN`] has passed.
    is_time_over: bool,
}

impl Lineage {
    /// Continues the stored history with a new start named `fresh`.
    pub fn begin(map: &Map, recovered: &Recovered, fresh: u64) -> Result<Self, DecodeError> {
        let mut starts = LINEAGE.find(&recovered.meta)?.unwrap_or_default();
        let heard = HEARD.find(&recovered.meta)?.unwrap_or_default();
        if let Some(last) = starts.last_mut() {
            last.end = recovered.position;
        }
        starts.push(Start { id: fresh, end: u64::MAX });
        starts.drain(..starts.len().saturating_sub(STARTS));
        Ok(Self {
            starts,
            base: recovered.position,
            position: recovered.position.into(),
            heard: heard.into_iter().filter_map(|(node, standing)| unsealed(map, node, &standing)).collect(),
            is_news: false,
            told: BTreeSet::new(),
            is_time_over: false,
        })
    }

    /// The record of the directory's starts.
    pub fn record(&self) -> Change {
        LINEAGE.row(&self.starts)
    }

    /// The directory's latest point. Its start is 0 until that is stored: after a crash, another start might take its place.
    pub fn point(&self) -> Point {
        let position = self.position.load(Ordering::Relaxed);
        let present = self.starts.last().filter(|_| position > self.base);
        Point { start: present.map_or(0, |start| start.id), position }
    }

    /// The batches of this start are synced up to this one.
    pub fn synced(&self, through: u64) {
        self.position.fetch_max(self.base + through, Ordering::Relaxed);
    }

    /// The starts to send to another node: from `remembered` on, or all if that one is unknown here.
    pub fn claim(&self, remembered: Option<u64>) -> Vec<Start> {
        if self.point().start == 0 {
            return Vec::new();
        }
        let from = remembered.and_then(|id| self.starts.iter().position(|start| start.id == id));
        self.starts[from.unwrap_or(0)..].to_vec()
    }

    /// Records another node's history, and returns whether its last start is new. A history that does not continue the known
    /// one is ignored. The old point is kept, and returned to that node.
    pub fn hear(&mut self, from: NodeId, hello: &Hello) -> bool {
        let Some(present) = hello.lineage.last() else { return false };
        let known = self.heard.get(&from).copied();
        let continues = |known: &Known| {
            hello.lineage.iter().any(|start| start.id == known.start && start.end >= known.position)
        };
        if known.as_ref().is_some_and(|known| !continues(known)) {
            return false;
        }
        let same = known.filter(|known| known.start == present.id);
        let position = same.map_or(hello.point.position, |known| known.position.max(hello.point.position));
        let now = Known { start: present.id, position, boot: hello.boot };
        self.is_news |= known != Some(now);
        self.heard.insert(from, now);
        same.is_none()
    }

    /// Records a later point of the known start. New starts are only taken from hellos.
    pub fn hear_point(&mut self, from: NodeId, start: u64, position: u64) {
        if let Some(known) = self.heard.get_mut(&from)
            && known.start == start
            && known.position < position
        {
            known.position = position;
            self.is_news = true;
        }
    }

    /// A node's last point, sealed.
    pub fn remembered(&self, map: &Map, node: NodeId) -> Option<Standing> {
        self.heard.get(&node).map(|known| sealed(map, node, known))
    }

    /// Another node has answered a hello of this start. Returns whether it is the first.
    pub fn note_told(&mut self, from: NodeId) -> bool {
        let is_first = self.told.is_empty();
        self.told.insert(from);
        is_first
    }

    pub const fn end_waiting(&mut self) {
        self.is_time_over = true;
    }

    /// Whether enough of the other owners have answered this start.
    pub fn is_proven(&self, mut others: impl Iterator<Item = NodeId> + Clone) -> bool {
        let has_others = others.clone().next().is_some();
        let all = others.clone().all(|node| self.told.contains(&node));
        all || !has_others || self.is_time_over && others.any(|node| self.told.contains(&node))
    }

    /// Checks whether a point returned to us is in our history. Call this before [`Self::hear`].
    pub fn judge(&self, map: &Map, me: NodeId, witness: NodeId, heard: &Standing) -> Verdict {
        if unsealed(map, me, heard).is_none() {
            return Verdict::Forged;
        }
        // The present start ends where the log stands now: a machine may have been rolled back while it ran.
        let end = |start: &Start| start.end.min(self.point().position);
        let lies_in = |start: &Start| start.id == heard.point.start && heard.point.position <= end(start);
        let is_conceded = |start: &Start| start.id == heard.point.start && start.end == CONCEDED;
        // Only clocks say which of two starts came first. A witness that we have never met may know a later one, of a copy.
        let conceded = self.heard.get(&me).filter(|_| self.heard.contains_key(&witness));
        if self.starts.iter().any(|start| lies_in(start) || is_conceded(start)) {
            Verdict::Consistent
        } else if conceded.is_some_and(|conceded| heard.boot < conceded.boot) {
            Verdict::Outdated
        } else {
            Verdict::Contradicted
        }
    }

    /// Records the start in `heard` as lost, so that this loss is detected only once. A new start, named `fresh`, begins here,
    /// since the present one may have lost a part of its own past.
    pub fn concede(&mut self, me: NodeId, heard: &Standing, fresh: u64) {
        let position = self.point().position;
        if let Some(present) = self.starts.last_mut() {
            present.end = position;
        }
        self.starts.push(Start { id: fresh, end: u64::MAX });
        self.write_off(heard);
        if self.heard.get(&me).is_none_or(|conceded| conceded.boot < heard.boot) {
            self.heard.insert(me, Known::of(heard));
            self.is_news = true;
        }
    }

    /// Records an earlier start than the present one as lost, so that whoever remembers it takes our history again.
    pub fn write_off(&mut self, heard: &Standing) {
        self.starts.retain(|start| start.id != heard.point.start);
        let before_present = self.starts.len().saturating_sub(1);
        self.starts.insert(before_present, Start { id: heard.point.start, end: CONCEDED });
    }

    /// The row with the last points of other nodes, if they have changed.
    pub fn take_news(&mut self, map: &Map) -> Option<Change> {
        if !std::mem::take(&mut self.is_news) {
            return None;
        }
        let heard = self.heard.iter().map(|(node, known)| (*node, sealed(map, *node, known)));
        Some(HEARD.row(&heard.collect()))
    }
}

fn seal(map: &Map, of: NodeId, known: &Known) -> u64 {
    let mut bytes = b"standing".to_vec();
    for number in [of.0, known.start, known.position, known.boot] {
        number.encode_to(&mut bytes);
    }
    map.keyed_digest(&bytes)
}

fn sealed(map: &Map, of: NodeId, known: &Known) -> Standing {
    let Known { start, position, boot } = *known;
    Standing { point: Point { start, position }, boot, seal: seal(map, of, known) }
}

fn unsealed(map: &Map, of: NodeId, standing: &Standing) -> Option<(NodeId, Known)> {
    let known = Known::of(standing);
    (seal(map, of, &known) == standing.seal).then_some((of, known))
}

#[cfg(test)]
mod tests {
    use gramme_ring::{Keyspace, Member, PlanRequest, change::Rank, plan};
    use gramme_wire::peer::Room;

    use super::*;

    const ME: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn map() -> Map {
        let members = [Member::new(ME), Member::new(B)];
        let request = PlanRequest { members: &members, replicas: 2, depth: 1, previous: None };
        Map::new(plan(&request).expect("a plan").layout, Keyspace::new([5; 32]))
    }

    /// A start on what a record and a log of so many batches hold.
    fn start(before: Option<&Lineage>, position: u64, fresh: u64) -> Lineage {
        let mut recovered = Recovered { position, ..Recovered::default() };
        if let Some(Change::Meta { name, value }) = before.map(Lineage::record) {
            recovered.meta.insert(name, value);
        }
        Lineage::begin(&map(), &recovered, fresh).expect("its own record")
    }

    fn hello(of: &Lineage) -> Hello {
        Hello {
            versions: (1, 1),
            boot: 9,
            process: 1,
            wall: 0,
            layout: Rank::new(1, 1),
            layout_digest: 0,
            properties: 0,
            keys: 0,
            bytes: 0,
            room: Room::Enough,
            lineage: of.claim(None),
            point: of.point(),
            heard: None,
            answers: 0,
            losses: 0,
            answers_losses: 0,
            counts: true,
            uncounted: Vec::new(),
            keeps_for: Vec::new(),
            delivered: gramme_wire::peer::Delivered::default(),
            hold: (0, false),
            has_lost_votes: false,
            is_open: true,
            pardons: false,
        }
    }

    fn judged(peer: &Lineage, of: &Lineage) -> Verdict {
        of.judge(&map(), ME, B, &peer.remembered(&map(), ME).expect("it was heard"))
    }

    #[test]
    fn continuous_directory_stays_consistent_over_starts() {
        let mut peer = start(None, 0, 77);
        let mut node = start(None, 0, 1);
        for fresh in 2..9 {
            node.synced(10);
            peer.hear(ME, &hello(&node));
            node = start(Some(&node), node.point().position + 3, fresh);
            assert_eq!(judged(&peer, &node), Verdict::Consistent);
        }
    }

    #[test]
    fn rolled_back_directory_is_contradicted_despite_new_writes() {
        let mut peer = start(None, 0, 77);
        let node = start(None, 0, 1);
        node.synced(10);
        peer.hear(ME, &hello(&node));
        let mut back = start(Some(&node), 9, 2);
        back.synced(1_000);
        assert_eq!(judged(&peer, &back), Verdict::Contradicted);
        // Nor is its new history accepted as a continuation of the old one.
        assert!(!peer.hear(ME, &hello(&back)));
        assert_eq!(judged(&peer, &back), Verdict::Contradicted);
        // Once it has conceded, it is found out only once, and remembered by its new start.
        back.concede(ME, &peer.remembered(&map(), ME).expect("it was heard"), 22);
        assert_eq!(judged(&peer, &back), Verdict::Consistent);
        assert!(peer.hear(ME, &hello(&back)));
        let again = start(Some(&back), back.point().position, 3);
        assert_eq!(judged(&peer, &again), Verdict::Consistent);
    }

    #[test]
    fn only_a_start_before_a_conceded_one_is_outdated() {
        let witness = |id, boot| {
            let (mut peer, node) = (start(None, 0, 77), start(None, 0, id));
            node.synced(10);
            peer.synced(1);
            peer.hear(ME, &Hello { boot, ..hello(&node) });
            peer
        };
        let mut emptied = start(None, 0, 4);
        assert_eq!(judged(&witness(1, 10), &emptied), Verdict::Contradicted);
        emptied.concede(ME, &witness(2, 20).remembered(&map(), ME).expect("it was heard"), 5);
        assert_eq!(judged(&witness(1, 10), &emptied), Verdict::Contradicted, "a stranger says so");
        emptied.hear(B, &hello(&witness(7, 10)));
        assert_eq!(judged(&witness(1, 10), &emptied), Verdict::Outdated);
        assert_eq!(judged(&witness(3, 30), &emptied), Verdict::Contradicted);
    }

    #[test]
    fn emptied_or_forked_directory_is_contradicted() {
        let mut peer = start(None, 0, 77);
        let node = start(None, 0, 1);
        node.synced(10);
        let copy = start(Some(&node), 10, 2);
        node.synced(11);
        peer.hear(ME, &hello(&node));
        assert_eq!(judged(&peer, &copy), Verdict::Contradicted);
        assert_eq!(judged(&peer, &start(None, 0, 3)), Verdict::Contradicted);
        assert_eq!(judged(&peer, &node), Verdict::Consistent);
    }

    #[test]
    fn damaged_standing_is_rejected_as_forged() {
        let mut peer = start(None, 0, 77);
        let node = start(None, 0, 1);
        node.synced(1);
        peer.hear(ME, &hello(&node));
        let mut heard = peer.remembered(&map(), ME).expect("it was heard");
        heard.point.position = u64::MAX;
        assert_eq!(node.judge(&map(), ME, B, &heard), Verdict::Forged);
    }

    #[test]
    fn start_is_proven_by_all_peers_or_by_one_after_a_wait() {
        let mut node = start(None, 0, 1);
        let others = [B, NodeId(3)];
        let is_proven = |node: &Lineage| node.is_proven(others.into_iter());
        assert!(node.is_proven(std::iter::empty()) && !is_proven(&node));
        node.note_told(B);
        assert!(!is_proven(&node));
        node.end_waiting();
        assert!(is_proven(&node));
        let mut alone = start(None, 0, 1);
        alone.end_waiting();
        assert!(!is_proven(&alone), "at least one of the others");
    }
}
