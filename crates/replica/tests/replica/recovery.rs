//! When a node that lost data counts again: not before nothing can be missing.

use gramme_api::{ClientRequest, PropertiesError, Response};
use gramme_object::Object;
use gramme_quorum::{GetError, PutError};
use gramme_ring::change::Move;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Input, RequestId, Ticket};
use gramme_vclock::{Actor, Dot, SeenSet};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Hello, LeavesReply, PartitionLeaves, RangeReply, RootsReply, Seen, Status, Sum};

use crate::harness::*;
use crate::peers::*;

/// A node that has lost data, is connected to both others, and has heard from them that they keep nothing for it.
pub(crate) fn forgetful() -> Bench {
    let mut bench = bench(3);
    bench.connect();
    bench.lose();
    bench
}

impl Bench {
    fn says_that_it_keeps(&mut self, from: NodeId, keeps_for: &[NodeId]) {
        let (properties, answers, keeps_for) = (self.digest(), self.replica.boot(), keeps_for.to_vec());
        let (answers_losses, wall) = (self.replica.stats().losses, WALL + self.now);
        let hello = Hello { properties, answers, answers_losses, keeps_for, wall, ..greeting() };
        self.step(Input::Message { from, id: RequestId(1), message: PeerMessage::Hello(Box::new(hello)) });
    }

    /// Lets time pass, and says which nodes it has asked for their roots meanwhile, under which numbers.
    fn asked_for_roots(&mut self, micros: u64) -> Vec<(NodeId, RequestId)> {
        let until = self.now + micros;
        self.sent.clear();
        while self.timer <= until {
            self.now = self.timer.max(self.now + 1);
            self.step(Input::Timer);
        }
        let roots = self.sent.iter().filter(|(.., message)| matches!(message, PeerMessage::Roots(_)));
        roots.map(|(to, id, _)| (*to, *id)).collect()
    }

    fn answer_roots(&mut self, (from, id): (NodeId, RequestId), roots: Vec<(PartitionId, Sum)>) {
        self.answer_roots_without((from, id), roots, Vec::new());
    }

    fn answer_roots_without(
        &mut self,
        (from, id): (NodeId, RequestId),
        roots: Vec<(PartitionId, Sum)>,
        uncounted: Vec<PartitionId>,
    ) {
        let seen =
            |partition| Seen { partition, life: header(Status::DoneSynced).life, dots: SeenSet::new() };
        let seen = self.replica.layout().partitions().map(seen).collect();
        let reply = RootsReply { is_same: roots.is_empty(), roots, uncounted, seen, fenced: Rank::new(1, 1) };
        self.step(Input::Message { from, id, message: PeerMessage::RootsReply(reply) });
    }

    fn amnesiac(&self) -> u64 {
        self.replica.stats().amnesiac_partitions
    }
}

#[test]
fn amnesia_ends_after_exchange_with_every_other_owner() {
    let mut bench = forgetful();
    [B, C].into_iter().for_each(|node| bench.says_that_it_keeps(node, &[]));
    let asked = bench.asked_for_roots(3 * SECOND);
    assert_eq!(asked.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [B, C]);
    bench.answer_roots(asked[0], Vec::new());
    assert_eq!(bench.amnesiac(), 8, "one of two");
    bench.answer_roots(asked[1], Vec::new());
    assert_eq!(bench.amnesiac(), 0);
    // And so it is after the next start.
    bench.commit_all();
    assert_eq!(started(3, bench.disk.clone(), BOUNDS).amnesiac(), 0);
}

#[test]
fn amnesia_ends_only_after_hints_are_delivered() {
    let mut bench = forgetful();
    bench.says_that_it_keeps(B, &[]);
    // Not for this node even: what the other owner lacks this one may lack as well.
    bench.says_that_it_keeps(C, &[B]);
    for asked in bench.asked_for_roots(3 * SECOND) {
        bench.answer_roots(asked, Vec::new());
    }
    // What was compared before that was drained proves nothing.
    bench.now += 1;
    bench.says_that_it_keeps(C, &[]);
    assert_eq!(bench.amnesiac(), 8);
    let mut status = Vec::new();
    for keeps_for in [&[ME][..], &[]] {
        bench.says_that_it_keeps(C, keeps_for);
        bench.replies.clear();
        bench.step(Input::Client { ticket: Ticket(90), request: ClientRequest::Status });
        let Response::Status(of) = bench.answer() else { panic!("a status") };
        status.push((of.amnesiac, of.waits_for));
    }
    assert_eq!(status, [(8, vec![C]), (8, Vec::new())]);
    for asked in bench.asked_for_roots(20 * SECOND) {
        bench.answer_roots(asked, Vec::new());
    }
    assert_eq!(bench.amnesiac(), 0);
}

#[test]
fn exchange_with_uncounted_owner_does_not_end_amnesia() {
    let mut bench = forgetful();
    [B, C].into_iter().for_each(|node| bench.says_that_it_keeps(node, &[]));
    let asked = bench.asked_for_roots(3 * SECOND);
    let partition = bench.partition();
    bench.answer_roots_without(asked[0], Vec::new(), vec![partition]);
    bench.answer_roots(asked[1], Vec::new());
    assert_eq!(bench.amnesiac(), 1);
}

/// A partition that differs is whole when its leaves are, and these are when all that came was taken.
#[test]
fn amnesia_ends_only_after_missing_rows_are_durable() {
    for is_taken in [true, false] {
        let mut bench = forgetful();
        [B, C].into_iter().for_each(|node| bench.says_that_it_keeps(node, &[]));
        let asked = bench.asked_for_roots(3 * SECOND);
        bench.answer_roots(asked[1], Vec::new());
        let (partition, sum) = (bench.partition(), Sum { count: 1, sum: 5 });
        bench.answer_roots(asked[0], vec![(partition, sum)]);
        assert_eq!(bench.amnesiac(), 1, "the others are the same");
        let number = gramme_merkle::leaf_of(KEYSPACE.hash(key().as_bytes()).0 << partition.depth, 6);
        let id = bench.last_id("Leaves");
        let leaves = vec![PartitionLeaves { partition, life: 0, leaves: vec![(number, sum)] }];
        bench.step(Input::Message { from: B, id, message: PeerMessage::LeavesReply(LeavesReply { leaves }) });
        let is_range = |message: &PeerMessage| matches!(message, PeerMessage::Range(_));
        assert!(
            !bench.sent.iter().any(|(.., message)| is_range(message)),
            "rows are read with all that was staged"
        );
        bench.commit_all();
        let id = bench.last_id("Range");
        let object = value(Dot::new(Actor(9), 1));
        let stored = if is_taken { object.encode().into() } else { "damaged".into() };
        let reply = RangeReply {
            until: None,
            header: header(Status::DoneSynced),
            objects: vec![(key(), stored)],
            wants: Vec::new(),
            through: u64::MAX,
            is_damaged: false,
        };
        bench.step(Input::Message { from: B, id, message: PeerMessage::RangeReply(reply) });
        assert_eq!(bench.amnesiac(), 1, "nothing of it is durable yet");
        bench.commit_all();
        assert_eq!(bench.amnesiac(), u64::from(!is_taken));
        assert_eq!(bench.objects.contains_key(&key()), is_taken);
    }
}

#[test]
fn second_data_loss_restarts_proof_of_completeness() {
    let mut bench = forgetful();
    [B, C].into_iter().for_each(|node| bench.says_that_it_keeps(node, &[]));
    let asked = bench.asked_for_roots(3 * SECOND);
    bench.answer_roots(asked[0], Vec::new());
    let told = bench.says(C);
    let beyond = bench.remembered(&told, 100);
    bench.greet(C, Some(beyond), WALL);
    // The answer to a question from before the loss, and others that have not spoken since.
    bench.answer_roots(asked[1], Vec::new());
    assert_eq!(bench.amnesiac(), 8);
}

#[test]
fn accepting_a_loss_ends_amnesia() {
    let mut bench = forgetful();
    // B has said that it keeps nothing for anybody, and all was compared with it.
    bench.says_that_it_keeps(B, &[]);
    let losses = |bench: &mut Bench, request| {
        bench.replies.clear();
        bench.step(Input::Client { ticket: Ticket(90), request });
        match bench.answer() {
            Response::Losses(losses) => losses,
            other => panic!("{other:?}"),
        }
    };
    let shown = losses(&mut bench, ClientRequest::Losses);
    assert_eq!((shown.len(), bench.amnesiac()), (8, 8));
    assert!(shown.iter().all(|loss| loss.may_keep == [C] && loss.not_compared == [B, C]), "{shown:?}");
    assert_eq!(losses(&mut bench, ClientRequest::AcceptLoss), shown);
    assert_eq!(bench.amnesiac(), 0);
    assert_eq!(losses(&mut bench, ClientRequest::AcceptLoss), []);
    bench.commit_all();
    assert_eq!(started(3, bench.disk.clone(), BOUNDS).amnesiac(), 0);
}

impl Bench {
    /// A partition moves to these owners, and everybody is done with it.
    fn settle(&mut self, partition: PartitionId, to: &[NodeId]) {
        for next in [Move::Begin(to.to_vec()), Move::Next, Move::Next] {
            let layout = self.after(vec![(partition.prefix, next)]);
            self.tell_layout(B, layout);
            self.commit_all();
        }
    }
}

/// N grows while the only owner of a partition lacks something. Its new owners have nothing that could prove the contrary.
#[test]
fn new_owners_cannot_end_amnesia_of_a_sole_owner() {
    let mut bench = bench(3);
    let partition = bench.partition();
    bench.connect();
    bench.settle(partition, &[ME]);
    bench.lose();
    let moved = bench.moved(partition, vec![ME, B, C]);
    bench.tell_layout(B, moved);
    bench.commit_all();
    [B, C].into_iter().for_each(|node| bench.says_that_it_keeps(node, &[]));
    bench.asked_for_roots(20 * SECOND);
    assert_eq!(bench.amnesiac(), 8);
}

/// It lost its disk long ago, has healed, and has started again. Another member is away for good, and its partitions come here:
/// nobody may wait for that one's word.
#[test]
fn partition_gained_after_amnesia_ended_is_not_amnesiac() {
    let mut bench = bench(4);
    let others = [B, C, NodeId(4)];
    others.into_iter().for_each(|node| bench.step(Input::PeerUp(node)));
    bench.lose_all();
    others.into_iter().for_each(|node| bench.says_that_it_keeps(node, &[]));
    bench.step(Input::Client { ticket: Ticket(90), request: ClientRequest::AcceptLoss });
    bench.asked_for_roots(2 * SECOND);
    bench.commit_all();
    let mut again = started(4, bench.disk.clone(), BOUNDS);
    let layout = gramme_ring::Layout::clone(&again.replica.layout());
    let foreign = layout.partitions().find(|id| !layout.is_holder(*id, ME)).expect("one of four");
    let moved = again.moved(foreign, vec![ME, B, C]);
    again.tell_layout(B, moved);
    again.commit_all();
    assert_eq!(again.amnesiac(), 0);
}

/// A damaged partition begins again with an empty seen-set, and the rows that are left have live versions.
#[test]
fn rows_left_after_an_accepted_loss_can_be_written_again() {
    let mut before = bench(3);
    let keys = [key(), before.beside()];
    (1..).zip(&keys).for_each(|(number, key)| {
        put_row(&mut before, key, &value(Dot::new(Actor(2), number)), RequestId(number));
    });
    let mut bench = restarted(&before, &[&keys[0]]);
    bench.step(Input::Client { ticket: Ticket(90), request: ClientRequest::AcceptLoss });
    assert_eq!(bench.amnesiac(), 0);
    put_row(&mut bench, &keys[1], &value(Dot::new(Actor(3), 1)), RequestId(3));
    let stored = Object::decode(&bench.objects[&keys[1]]).expect("an object");
    assert_eq!(stored.versions().len(), 2);
}

/// As its founder wrote it a ring names nobody else. With an empty disk the founder would be a cluster of its own.
#[test]
fn founder_with_lost_disk_serves_nothing_until_it_has_layout() {
    let mut bench = with_lost_disk(1);
    bench.commit_all();
    assert!(!bench.replica.is_ready());
    bench.get(1);
    assert!(matches!(bench.answer(), Response::Get(Err(GetError::Unavailable(_)))));
    bench.put(2, client_put("x"));
    assert!(matches!(bench.answer(), Response::Put(Err(PutError::NoCoordinator(_)))));
    bench.change(3, "b", 7);
    assert!(matches!(bench.answer(), Response::SetProperties(Err(PropertiesError::Busy))));
    // The cluster has grown since.
    let mut grown = gramme_ring::Layout::clone(&crate::harness::bench(3).replica.layout());
    for _ in 0..3 {
        grown = grown.after(&grown.step()).expect("it follows");
    }
    bench.tell_layout(B, grown.clone());
    bench.commit_all();
    assert_eq!(*bench.replica.layout(), grown);
    assert!(bench.amnesiac() > 0, "it has nothing yet of what it is to have");
    // Started again without a word about its disk, it still knows.
    let again = started(3, bench.disk.clone(), BOUNDS);
    assert_eq!((again.amnesiac(), &*again.replica.layout()), (bench.amnesiac(), &grown));
}
