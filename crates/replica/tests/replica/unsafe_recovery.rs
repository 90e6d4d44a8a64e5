//! Who may be given up for good, and when.

use gramme_api::{ClientRequest, PlanChange, PlanCommand, PlanError, PlanView, Response};
use gramme_gossip::Opinion;
use gramme_ring::NodeId;
use gramme_step::{Effect, Input, Instant, Now, RequestId, Ticket};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Hello, Read, RequestHeader};

use crate::harness::*;
use crate::peers::SECOND;

const LOST: [NodeId; 3] = [NodeId(3), NodeId(4), NodeId(5)];

impl Bench {
    pub(crate) fn force(&mut self, lost: &[NodeId]) -> Result<PlanView, PlanError> {
        self.replies.clear();
        let request = ClientRequest::Plan(PlanCommand::Force(lost.to_vec()));
        self.step(Input::Client { ticket: Ticket(1), request });
        match self.replies.pop() {
            Some((_, Response::Plan(result))) => result,
            // It is done, and the others are asked to decide what comes next.
            other => panic!("{other:?}"),
        }
    }

    /// B speaks of itself.
    fn hears(&mut self, hello: Hello) {
        self.hears_of(B, hello);
    }

    pub(crate) fn hears_of(&mut self, from: NodeId, hello: Hello) {
        let (answers, properties, wall) = (self.replica.boot(), self.digest(), WALL + self.now);
        let hello = Hello { answers, properties, wall, ..hello };
        self.step(Input::Message { from, id: RequestId(1), message: PeerMessage::Hello(Box::new(hello)) });
    }

    /// Lets time pass until the three are missed; B answers all the while.
    fn miss(&mut self) {
        self.miss_all_but(&[B]);
    }

    pub(crate) fn miss_all_but(&mut self, alive: &[NodeId]) {
        let is_down = |bench: &mut Self| {
            bench.replies.clear();
            bench.step(Input::Client { ticket: Ticket(1), request: ClientRequest::Status });
            let Response::Status(status) = bench.answer() else { panic!("a status") };
            let down = status.nodes.iter().filter(|node| node.state == Opinion::Down);
            down.count() == status.nodes.len() - 1 - alive.len()
        };
        while !is_down(self) {
            assert!(self.now < 100 * SECOND, "they are never missed");
            self.now = self.timer.max(self.now + 1);
            self.step(Input::Timer);
            for node in alive {
                self.step(Input::PeerUp(*node));
                self.hears_of(*node, greeting());
            }
        }
    }
}

/// A node that has just begun has heard of nobody: the others may all be well.
#[test]
fn member_not_yet_confirmed_down_cannot_be_given_up() {
    let mut bench = bench(5);
    bench.step(Input::PeerUp(B));
    bench.hears(greeting());
    assert_eq!(bench.force(&LOST), Err(PlanError::Answers(LOST[0])));
}

#[test]
fn forcing_requires_remaining_members_up_with_equal_layout() {
    let mut bench = bench(5);
    bench.miss();
    assert_eq!(bench.force(&[]), Err(PlanError::Apart(LOST[0])));
    assert_eq!(bench.force(&LOST[1..]), Err(PlanError::Apart(LOST[0])));
    bench.hears(Hello { layout: Rank::new(1, 2), ..greeting() });
    assert_eq!(bench.force(&LOST), Err(PlanError::Apart(B)), "it knows a later one");
    assert_eq!(bench.replica.layout().rank(), Rank::new(1, 1));
    // After a power cut it does not count before it has heard from other owners, and these are gone.
    bench.hears(Hello { counts: false, ..greeting() });
    let view = bench.force(&LOST).expect("the two can go on");
    assert_eq!((bench.replica.layout().rank(), view.nodes.len()), (Rank::new(2, 2), 2));
}

/// It may not know that it was removed, and must not change anything here.
#[test]
fn removed_node_is_told_the_layout_and_nothing_else() {
    let mut bench = bench(5);
    bench.miss();
    bench.hears(greeting());
    bench.force(&LOST).expect("the two can go on");
    bench.commit_all();
    let (from, id) = (LOST[0], RequestId(7));
    let header = RequestHeader { epoch: bench.replica.layout().rank(), ..bench.header() };
    let message = PeerMessage::Read(Read { header, key: key(), withhold: 0, asked: None });
    bench.sent.clear();
    bench.step(Input::Message { from, id, message });
    bench.commit_all();
    let told =
        |(to, _, message): &(NodeId, _, _)| *to == from && matches!(message, PeerMessage::NewLayout(_));
    assert!(bench.sent.len() == 1 && bench.sent.iter().all(told), "{:?}", bench.sent);
}

/// The disks of two of three were replaced while all were well. Together they may have decided what the third has not heard.
#[test]
fn lost_votes_count_as_lost_members() {
    let mut bench = bench(3);
    [B, C].into_iter().for_each(|node| bench.step(Input::PeerUp(node)));
    [B, C].into_iter().for_each(|node| bench.hears_of(node, greeting()));
    assert_eq!(bench.force(&[]), Err(PlanError::Majority));
    for node in [B, C] {
        bench.hears_of(node, Hello { has_lost_votes: true, ..greeting() });
    }
    assert!(bench.force(&[]).is_ok());
    assert_eq!((bench.replica.layout().rank(), bench.replica.layout().members().len()), (Rank::new(2, 2), 3));
    // They vote again, but not with another loss.
    bench.hears_of(B, greeting());
    assert!(bench.says(B).pardons);
    bench.hears_of(B, Hello { boot: greeting().boot + 1, has_lost_votes: true, ..greeting() });
    assert!(!bench.says(B).pardons);
}

/// It cannot know which votes it has lost, as long as a member is silent that may have asked for one.
#[test]
fn node_regains_its_vote_once_no_member_has_voted() {
    let mut bench = with_lost_disk(3);
    bench.commit_all();
    [B, C].into_iter().for_each(|node| bench.step(Input::PeerUp(node)));
    bench.step(Input::Client { ticket: Ticket(2), request: ClientRequest::AcceptLoss });
    bench.commit_all();
    let votes = |bench: &mut Bench, heard: &[NodeId], is_open| {
        for _ in 0..5 {
            let (layout, answers_losses) = (bench.replica.layout().rank(), bench.replica.stats().losses);
            for node in heard {
                let hello = Hello { layout, answers_losses, is_open, ..greeting() };
                bench.hears_of(*node, hello);
            }
            bench.now += SECOND;
            bench.step(Input::Timer);
            bench.commit_all();
        }
        !bench.says(B).has_lost_votes
    };
    assert!(!votes(&mut bench, &[B], true), "C may have asked");
    assert!(!votes(&mut bench, &[B, C], false), "they have voted");
    assert!(votes(&mut bench, &[B, C], true));
}

/// All members have lost their disks, and one has forced a layout since.
#[test]
fn forced_layout_restores_votes_lost_before_it() {
    let mut bench = with_lost_disk(3);
    bench.commit_all();
    [B, C].into_iter().for_each(|node| bench.step(Input::PeerUp(node)));
    bench.step(Input::Client { ticket: Ticket(2), request: ClientRequest::AcceptLoss });
    bench.commit_all();
    for pardons in [false, true] {
        let (layout, answers_losses) = (bench.replica.layout().rank(), bench.replica.stats().losses);
        let lost = Hello { layout, answers_losses, has_lost_votes: true, ..greeting() };
        bench.hears_of(B, lost.clone());
        bench.hears_of(C, Hello { pardons, ..lost });
        bench.now += SECOND;
        bench.step(Input::Timer);
        bench.commit_all();
        assert_ne!(bench.says(B).has_lost_votes, pardons);
    }
}

/// Two nodes were put back from snapshots, and decided another layout of the same version.
#[test]
fn conflicting_layouts_of_one_rank_block_further_changes() {
    let mut bench = bench(3);
    let (mut effects, digest) = (Vec::new(), bench.says(B).layout_digest);
    let mut hears = |bench: &mut Bench, digest| {
        let message = PeerMessage::Hello(Box::new(Hello { layout_digest: digest, boot: 8, ..greeting() }));
        let now = Now { monotonic: Instant(bench.now), wall: WALL };
        bench.replica.turn(0).step(now, Input::Message { from: B, id: RequestId(1), message }, &mut effects);
        effects.drain(..).any(|effect| matches!(effect, Effect::ForeignLayout))
    };
    assert!(digest != 0 && !hears(&mut bench, digest) && !hears(&mut bench, 0));
    assert!(hears(&mut bench, digest ^ 1));
    let plan = |command| Input::Client { ticket: Ticket(1), request: ClientRequest::Plan(command) };
    bench.step(plan(PlanCommand::Stage(vec![PlanChange::Weight(B, 2)])));
    bench.replies.clear();
    bench.step(plan(PlanCommand::Commit));
    assert!(matches!(bench.answer(), Response::Plan(Err(PlanError::NoVote))));
}
