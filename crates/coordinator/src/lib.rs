#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod dedup;
mod export;
mod explain;
mod forward;
mod get;
mod list;
mod memory;
mod range;
mod put;
mod fallback;
mod pending;

use gramme_quorum::Failure;
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_shard::Local;
use gramme_step::{Cx, RequestId};

pub use export::within;
pub use memory::Memory;
pub use put::PutEvent;
pub use pending::{ClientExcerpt, Coordinator, Wanted};

impl Coordinator {
    /// Counts the bytes of its requests with those of other lanes.
    pub fn new(memory: Memory) -> Self {
        Self { memory, ..Self::default() }
    }

    /// How many requests are under way, including answered ones that still listen for late replies.
    pub fn under_way(&self) -> usize {
        let reads = self.gets.len() + self.lists.len() + self.explains.len() + self.excerpts.len();
        reads + self.puts.len() + self.forwards.len()
    }

    /// Whether no further request may begin.
    ///
    /// Only unanswered requests count fully. One slow replica keeps many answered requests open, and that must not make a
    /// healthy quorum refuse work.
    fn is_overloaded(&self, cx: &Cx) -> bool {
        let most = cx.max_requests();
        let is_full = self.memory.is_full(cx.bounds.under_way);
        cx.open_tickets > most || self.under_way() >= 4 * most || is_full
    }

    /// A request has certainly not been done by `to`.
    pub fn on_undelivered(&mut self, local: &mut Local<'_>, to: NodeId, id: RequestId, failure: Failure) {
        self.on_question_failure(local, id, failure);
        self.on_get_failure(local, id, to, failure);
        self.on_put_failure(local, id, to, failure);
        self.on_forward_not_begun(local, id, to, failure);
        self.on_list_failure(local, id, to, failure);
        self.on_excerpt_failure(local, id, to, failure);
        self.on_explain_failure(local, id, to, failure);
    }

    /// A node is silent, so others are asked as well.
    pub fn on_peer_suspect(&mut self, local: &mut Local<'_>, node: NodeId) {
        self.on_get_peer_suspect(local, node);
        self.on_put_peer_suspect(local, node);
    }

    /// A node is gone, and will not answer. What it was asked to write may have been done.
    pub fn on_peer_down(&mut self, local: &mut Local<'_>, node: NodeId) {
        self.on_forward_peer_down(local, node);
        for id in self.waiting_for(node) {
            self.on_undelivered(local, node, id, Failure::Silent);
        }
    }

    /// The requests that wait for a node's answer, without forwarded puts.
    fn waiting_for(&self, node: NodeId) -> Vec<RequestId> {
        let questions = self.questions.iter().filter(|(_, asked)| asked.question.node == node);
        let gets = self.gets.iter().filter(|(_, get)| get.request.awaits(node));
        let puts = self.puts.iter().filter(|(_, put)| put.write.is_some() && put.counted.awaits(node));
        let lists = self.lists.iter().filter(|(_, list)| list.asked == Some(node));
        let excerpts = self.excerpts.iter().filter(|(_, asking)| asking.waiting.contains(&node));
        let ids = gets.map(|(id, _)| id).chain(puts.map(|(id, _)| id)).chain(lists.map(|(id, _)| id));
        ids.chain(excerpts.map(|(id, _)| id)).chain(questions.map(|(id, _)| id)).copied().collect()
    }

    /// The partitions `changed`, in ascending order, have other owners: requests for their keys begin again.
    pub fn on_layout(&mut self, local: &mut Local<'_>, changed: &[PartitionId]) {
        self.place_anew(local.node.map.layout());
        self.on_get_layout(local, changed);
        self.on_put_layout(local, changed);
        self.on_list_layout(local, changed);
        self.on_excerpt_layout(local);
    }

    /// Partitions may have been split: updates where the keys are.
    fn place_anew(&mut self, layout: &Layout) {
        let gets = self.gets.values_mut().map(|get| &mut get.place);
        let puts = self.puts.values_mut().map(|put| &mut put.place);
        let forwards = self.forwards.values_mut().map(|forward| &mut forward.place);
        let explains = self.explains.values_mut().map(|explain| &mut explain.place);
        for place in gets.chain(puts).chain(forwards).chain(explains) {
            place.partition = layout.partition_of(place.hash);
        }
    }

    /// This node's own copies turn out not to count. Then neither does what they have answered.
    pub fn discount_own(&mut self, local: &mut Local<'_>) {
        self.discount_own_reads(local);
        self.discount_own_acks(local);
    }
}
