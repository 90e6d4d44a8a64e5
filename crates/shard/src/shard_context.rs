//! The state that a request works with: it reads the node, writes to the shard, and leaves notices for the whole node. Also the
//! headers of all requests and replies.

use gramme_api::{BucketDurability, Found};
use gramme_base::planted;
use gramme_cluster::Node;
use gramme_object::{Key, Object, Resolution};
use gramme_quorum::{Failure, GetError, Tenure};
use gramme_ring::change::Rank;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Cx, Level};
use gramme_wire::peer::{Point, ReplyHeader, RequestHeader, Status};

use crate::store::{Shard, Uncounted};

pub struct Local<'a> {
    pub cx: &'a mut Cx,
    pub node: &'a Node,
    pub shard: &'a mut Shard,
}

impl Local<'_> {
    /// What a client is shown of an object that so many owners have answered with.
    #[inline]
    pub fn found(&self, key: &Key, object: Object, allow_mult: bool, owners: u8) -> Result<Found, GetError> {
        let object = object
            .shown(Resolution::of(key, allow_mult), self.node.clock.time(self.cx.now))
            .ok_or(GetError::Clock)?;
        Ok(Found { context: self.cx.config.secrets.seal(key, object.context()), object, owners })
    }

    /// Whether this node may be a partition's fallback: a member that is neither an owner nor leaving.
    pub fn is_fallback(&self, partition: PartitionId) -> bool {
        let (layout, me) = (self.node.map.layout(), self.cx.me());
        layout.is_member(me) && !layout.is_holder(partition, me) && !self.node.map.is_leaving(me)
    }

    /// Whether this node may take part in the decision on the next layout. Other members must have answered this start, and it
    /// must have lost no vote. A node without its votes may not even propose: it no longer knows which ballots it used, and two
    /// layouts could be decided under one ballot. Nothing is decided where two layouts of one rank have met.
    pub fn may_vote(&self) -> bool {
        let Self { cx, node, shard } = self;
        (!shard.has_lost_votes() || planted!(VoteTwice))
            && !node.is_contested(cx.me(), cx.now.monotonic)
            && node.lineage.is_proven(node.map.others(cx.me()).collect::<Vec<_>>().into_iter())
    }

    /// Records an owner's tenure from its reply, or asks for its layout if that is later. Returns whether it is.
    pub fn hear_reply(&mut self, from: NodeId, partition: PartitionId, header: &ReplyHeader) -> bool {
        let is_behind = self.hear_epoch(from, partition, header);
        // After a split the reply names the tenure of one half, which must not be taken for the whole partition's.
        if !is_behind && from != self.cx.me() && self.node.map.layout().is_holder(partition, from) {
            self.shard.learn(partition, from, header.tenure);
        }
        is_behind
    }

    /// Asks the sender of a reply for its layout if that is later. Returns whether it is.
    pub fn hear_epoch(&mut self, from: NodeId, partition: PartitionId, header: &ReplyHeader) -> bool {
        let is_behind = header.epoch > self.node.map.epoch(partition);
        if is_behind {
            self.node.layouts.need(self.cx, from);
        }
        is_behind
    }

    /// Time that the owners' known clocks have reached, in milliseconds since 1970, if most are known.
    pub fn slowest_clock(&self, partition: PartitionId) -> Option<u64> {
        let Self { cx, node, .. } = self;
        if planted!(PurgeByOneClock) {
            return Some(cx.now.wall / 1_000);
        }
        node.clock.slowest(node.map.layout().holders_but(partition, cx.me()), cx.now)
    }
}

/// The header of a request that this node sends.
pub fn request_header(node: &Node, partition: PartitionId) -> RequestHeader {
    RequestHeader { epoch: node.map.epoch(partition), partition, point: node.lineage.point() }
}

#[inline]
pub fn reply_header(node: &Node, shard: &Shard, partition: PartitionId, status: Status) -> ReplyHeader {
    let (tenure, life) = shard.tenure(partition);
    let (epoch, point) = (node.map.epoch(partition), node.lineage.point());
    ReplyHeader { epoch, tenure, life, point, ..bare_header(status) }
}

/// The owners' tenures as far as known, for an acknowledgement. A fallback only knows when each owner started. Acknowledgements of
/// an owner from before that start do not count together with this node's.
pub fn known_tenures(node: &Node, shard: &Shard, partition: PartitionId) -> Vec<(NodeId, Tenure)> {
    shard.known_tenures(partition).unwrap_or_else(|| node.peers.starts(node.map.holders(partition)))
}

/// The status `done` if this replica's copy counts, else why it does not.
pub fn counted(shard: &Shard, partition: PartitionId, done: Status) -> Status {
    match shard.counts(partition) {
        Ok(()) => done,
        Err(Uncounted::Amnesiac) => Status::Amnesiac,
        Err(Uncounted::Unproven) => Status::Unproven,
    }
}

/// How durable a repaired state must be before it may be shown: as durable as its bucket wants a write.
pub fn repair_level(node: &Node, key: &Key) -> Level {
    match node.properties(key).map(|properties| properties.durability) {
        Some(BucketDurability::Buffered | BucketDurability::OneOfN) => Level::Written,
        Some(BucketDurability::Fsync) | None => Level::Synced,
    }
}

/// The header of a reply that says nothing about a partition.
pub fn bare_header(status: Status) -> ReplyHeader {
    ReplyHeader {
        status,
        epoch: Rank::default(),
        tenure: Tenure::default(),
        life: 0,
        known: Vec::new(),
        point: Point { start: 0, position: 0 },
    }
}

/// Why the request failed, if the status means failure.
pub const fn failure(status: Status) -> Option<Failure> {
    Some(match status {
        Status::DoneSynced | Status::DoneBuffered | Status::Covered => return None,
        Status::Closed | Status::Refused => Failure::Refused,
        Status::Busy => Failure::Busy,
        Status::Amnesiac => Failure::Amnesiac,
        Status::Unproven => Failure::Unproven,
        Status::WriteStopped => Failure::WriteStopped,
        Status::Stale => Failure::Stale,
        Status::NotOwner => Failure::NotOwner,
        Status::DiskError => Failure::Disk,
        Status::TooLarge => Failure::TooLarge,
        Status::HintsFull => Failure::HintsFull,
        Status::Failed => Failure::Other,
    })
}

impl From<Uncounted> for Failure {
    fn from(why: Uncounted) -> Self {
        match why {
            Uncounted::Amnesiac => Self::Amnesiac,
            Uncounted::Unproven => Self::Unproven,
        }
    }
}
