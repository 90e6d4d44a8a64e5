#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod buckets;
mod metadata_update;
mod metadata_pending;
mod clock;
mod hint_watermark;
mod layout_sync;
mod rollback;
mod partition_map;
mod members;
mod peers;

use gramme_api::{Place, Properties};
use gramme_gossip::Input as Heard;
use gramme_object::Key;
use gramme_ring::NodeId;
use gramme_ring::change::Rank;
use gramme_step::{Cx, Effect, Instant};

use metadata_pending::Changes;

pub use buckets::{Buckets, PROPERTIES};
pub use clock::Clock;
pub use layout_sync::{LAYOUT, Layouts};
pub use rollback::{Lineage, PROVE_WITHIN, Verdict};
pub use partition_map::{Map, Need};
pub use members::Members;
pub use peers::{Peers, STALE};

/// What all lanes have together.
#[derive(Clone, Copy, Debug, Default)]
pub struct Census {
    pub keys: u64,
    /// Bytes of all objects.
    pub bytes: u64,
    /// Partitions that may lack acknowledged writes.
    pub amnesiac: u64,
    /// Partitions whose other owners have not confirmed this start yet.
    pub unproven: u64,
    /// Whether all partitions count.
    pub counts: bool,
}

#[derive(Debug)]
pub struct Node {
    /// As of the beginning of the last step of the whole node.
    pub census: Census,
    pub map: Map,
    pub buckets: Buckets,
    pub lineage: Lineage,
    pub clock: Clock,
    pub members: Members,
    pub layouts: Layouts,
    pub peers: Peers,
    changes: Changes,
}

impl Node {
    pub fn new(map: Map, buckets: Buckets, lineage: Lineage, members: Members) -> Self {
        let clock = Clock::new(map.layout().members().len() == 1);
        let (peers, changes) = (Peers::default(), Changes::default());
        let layouts = Layouts::stored(map.layout().rank());
        let census = Census::default();
        Self { census, map, buckets, lineage, clock, members, layouts, peers, changes }
    }

    /// Reports the users to the driver, once they are known.
    pub fn tell_users(&self, cx: &mut Cx) {
        cx.out.extend(self.buckets.accounts().map(Effect::Accounts));
    }

    /// The properties of a key's bucket. `None` if there is no such type.
    pub fn properties(&self, key: &Key) -> Option<Properties> {
        self.buckets.get(key.bucket_type(), key.bucket())
    }

    /// [`Self::settled_by`] of a key's partition, if the key's bucket shows only the last writer.
    pub fn last_writer_by(&self, me: NodeId, place: &Place) -> Option<u64> {
        let is_by_clock = self.properties(&place.key).is_some_and(|properties| !properties.allow_mult);
        is_by_clock.then(|| self.settled_by(me, place.partition))
    }

    /// Whether another member has another layout of the same rank.
    pub fn is_contested(&self, me: NodeId, now: Instant) -> bool {
        let said = |other| self.peers.said_lately(other, now);
        self.map.others(me).any(|other| said(other).is_some_and(|hello| self.map.is_contested_by(hello)))
    }

    /// A node has an earlier layout than ours.
    pub fn tell_layout(&mut self, cx: &mut Cx, to: NodeId) {
        self.layouts.tell(cx, &self.map, to);
    }

    /// A node asks for a layout that is later than the one it knows.
    pub fn on_ask_layout(&self, cx: &mut Cx, from: NodeId, known: Rank) {
        if known < self.map.layout().rank() {
            self.layouts.send(cx, &self.map, from, known);
        }
    }

    /// Passes an event to gossip.
    pub fn gossip(&mut self, cx: &mut Cx, heard: Heard) {
        self.members.gossip(cx, &mut self.peers, heard);
    }
}
