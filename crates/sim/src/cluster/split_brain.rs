//! Two histories of one cluster. A founder was the whole cluster once, and its old ring file and old copies of its directory
//! still say so.
//!
//! With a new disk and only its old ring file, it must not serve. With an old copy of its directory it cannot know better. But
//! whatever it decides alone, the others must not follow when they meet.

use gramme_api::{ClientPut, ClientRequest, Response};
use gramme_quorum::{GetOptions, PutOptions, Threshold};
use gramme_ring::{Layout, Member};
use rand::seq::IndexedRandom;

use super::finish::HEALED_WITHIN;
use super::{Cluster, id_of};
use crate::disk::Disk;
use crate::event::Event;
use crate::history::Broken;

/// How many more versions the lone founder has decided than the others.
const AHEAD: u64 = 5;

impl Cluster {
    /// Starts a node as the founder that it was: first with a new disk, and then with an old copy of its directory.
    pub(super) fn part(&mut self) {
        // The copy of a directory is a second loss. If another owner lacks something as well, only an operator can end that.
        let until = self.now + HEALED_WITHIN;
        while (0..self.members()).any(|node| self.is_amnesiac(node)) && self.now < until {
            self.turn_until(self.now + 1_000_000);
        }
        let there = self.there();
        let Some(&node) = there.choose(&mut self.random.ring) else { return };
        self.kill(node);
        let (disk, founding) = (std::mem::take(&mut self.nodes[node].disk), self.founding.clone());
        self.parted = Some(node);
        let alone = |version| {
            let depth = founding.depth();
            Layout::new(version, depth, 1, vec![Member::new(id_of(node))], &vec![0; 1 << depth])
        };
        let (Ok(first), Ok(later)) = (alone(1), alone(self.layout.version() + AHEAD)) else { return };

        self.cut_off(node);
        (self.founding, self.nodes[node].is_new_disk) = (first, true);
        self.start(node);
        if self.takes_a_write(node) {
            self.broken(Broken::Misbehaved(format!("node {node} serves by an old ring file")));
        }
        self.kill(node);
        (self.nodes[node].disk, self.nodes[node].is_new_disk) = (Disk::default(), false);
        self.founding = later;
        self.start(node);
        self.reconnect(node);
        self.turn_until(self.now + 5_000_000);

        self.kill(node);
        // Its last messages are still on their way.
        self.turn_until(self.now + 5_000_000);
        self.parted = None;
        (self.nodes[node].disk, self.founding) = (disk, founding);
        self.start(node);
        self.turn_until(self.now + 20_000_000);
    }

    fn takes_a_write(&mut self, node: usize) -> bool {
        let w = Threshold::Count(1);
        let options = PutOptions { w, pw: w, timeout: 1_000, ..PutOptions::default() };
        let reading = GetOptions { r: w, timeout: 1_000, ..GetOptions::default() };
        let put = ClientPut { options, reading, ..ClientPut::new(self.keys[0].key.clone(), None) };
        let ticket = self.ask_directly(node, ClientRequest::Put(Box::new(put)));
        self.turn_until(self.now + 2_000_000);
        matches!(self.answers.remove(&ticket), Some(Response::Put(Ok(_))))
    }

    /// Cuts a node off from all others.
    pub(crate) fn cut_off(&mut self, node: usize) {
        for other in self.there().into_iter().filter(|other| *other != node) {
            self.network.cut(node, other);
            self.network.cut(other, node);
            self.silence(node, other);
        }
    }

    pub(crate) fn reconnect(&mut self, node: usize) {
        for other in self.there().into_iter().filter(|other| *other != node) {
            self.network.heal(node, other);
            self.network.heal(other, node);
            self.schedule(10_000, Event::Connect { between: (node, other) });
        }
    }
}
