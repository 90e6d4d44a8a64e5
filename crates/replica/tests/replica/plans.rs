//! What may be planned, and what not.

use gramme_api::{ClientRequest, PlanChange, PlanCommand, PlanError, PlanView, Response};
use gramme_ring::change::{Move, Step};
use gramme_ring::{Member, NodeId};
use gramme_step::{Effect, Input, Instant, Now, RequestId, Ticket};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{AskLayout, NewSteps};

use crate::harness::*;

fn stage(bench: &mut Bench, change: PlanChange) -> Result<PlanView, PlanError> {
    bench.replies.clear();
    let request = ClientRequest::Plan(PlanCommand::Stage(vec![change]));
    bench.step(Input::Client { ticket: Ticket(1), request });
    match bench.answer() {
        Response::Plan(result) => result,
        other => panic!("{other:?}"),
    }
}

/// A slip of the pen must not become a member that has a vote and never answers.
#[test]
fn only_joined_node_can_be_added() {
    let mut bench = bench(3);
    let add = PlanChange::Add(Member::new(NodeId(9)));
    assert_eq!(stage(&mut bench, add.clone()), Err(PlanError::NotJoined(NodeId(9))));
    let replace = PlanChange::Replace { old: B, new: NodeId(9) };
    assert_eq!(stage(&mut bench, replace), Err(PlanError::NotJoined(NodeId(9))));
    let admit = ClientRequest::Admit { node: NodeId(9), addresses: vec!["127.0.0.1:9".to_owned()] };
    bench.step(Input::Client { ticket: Ticket(1), request: admit });
    bench.commit_all();
    assert_eq!(stage(&mut bench, add).map(|view| view.changes.len()), Ok(1));
}

/// A mistyped id must not end a living node for ever.
#[test]
fn only_member_that_is_down_can_be_forgotten() {
    let mut bench = bench(4);
    let gone = NodeId(4);
    assert_eq!(stage(&mut bench, PlanChange::Forget(gone)), Err(PlanError::Answers(gone)));
    assert_eq!(stage(&mut bench, PlanChange::Forget(NodeId(9))), Err(PlanError::NoMember(NodeId(9))));
    bench.miss_all_but(&[B, C]);
    let view = stage(&mut bench, PlanChange::Forget(gone)).expect("it is missed");
    assert!(view.nodes.len() == 3 && view.copies > 0 && view.gone == 0, "{view:?}");
    // With a second one, only two are left: so many copies of each key can be kept.
    bench.miss_all_but(&[B]);
    let view = stage(&mut bench, PlanChange::Forget(C)).expect("it is missed, too");
    assert_eq!((view.replicas, view.nodes.len()), ((3, 2), 2));
    assert!(view.thinned > 0 && view.gone == 0, "{view:?}");
}

/// One node of three, cut off from the others. The operator is told that nothing was changed, and that must stay true.
#[test]
fn commit_without_majority_is_withdrawn() {
    let mut bench = bench(3);
    stage(&mut bench, PlanChange::Weight(B, 2)).expect("it can be planned");
    let plan = |command| Input::Client { ticket: Ticket(2), request: ClientRequest::Plan(command) };
    bench.step(plan(PlanCommand::Commit));
    while bench.replies.is_empty() {
        bench.commit_all();
        bench.now = bench.now.max(bench.timer);
        bench.step(Input::Timer);
    }
    assert!(matches!(bench.answer(), Response::Plan(Err(PlanError::TooFew))));
    bench.sent.clear();
    for _ in 0..200 {
        bench.commit_all();
        bench.now = bench.now.max(bench.timer);
        bench.step(Input::Timer);
    }
    assert!(bench.sent.iter().all(|(.., message)| message.name() != "Ballot"), "it goes on behind his back");
    bench.step(plan(PlanCommand::Discard));
    assert!(matches!(bench.answer(), Response::Plan(Ok(_))));
}

/// It has forgotten which ballots it used: under one of them two layouts could be decided.
#[test]
fn node_without_its_vote_proposes_no_layout() {
    let mut bench = with_lost_disk(3);
    bench.prove();
    stage(&mut bench, PlanChange::Weight(B, 2)).expect("it may be looked at");
    bench.sent.clear();
    bench.step(Input::Client { ticket: Ticket(2), request: ClientRequest::Plan(PlanCommand::Commit) });
    assert!(matches!(bench.answer(), Response::Plan(Err(PlanError::NoVote))));
    bench.commit_all();
    assert!(bench.sent.iter().all(|(.., message)| message.name() != "Ballot"));
}

/// It proposes, and then hears that its disk was rolled back. The proposal must end with the vote: its timer would be due again
/// and again.
#[test]
fn proposal_ends_when_proposer_loses_its_vote() {
    let mut bench = bench(3);
    stage(&mut bench, PlanChange::Weight(B, 2)).expect("it can be planned");
    bench.step(Input::Client { ticket: Ticket(2), request: ClientRequest::Plan(PlanCommand::Commit) });
    bench.commit_all();
    assert!(bench.sent.iter().any(|(.., message)| message.name() == "Ballot"));
    let told = bench.says(B);
    let beyond = bench.remembered(&told, 100);
    bench.greet(B, Some(beyond), WALL);
    let began = bench.now;
    for _ in 0..1_000 {
        bench.now = bench.now.max(bench.timer);
        bench.step(Input::Timer);
        bench.commit_all();
    }
    assert!(bench.now > began + 10_000_000, "{} us", bench.now - began);
}

/// The first one may be unable to reach somebody.
#[test]
fn members_take_turns_in_asking_for_progress() {
    let mut bench = bench(3);
    let layout = bench.turned(bench.partition());
    bench.tell_layout(B, layout);
    bench.commit_all();
    // Four times a second, two seconds a turn.
    let turns = (0..32).map(|_| {
        for node in [B, C] {
            bench.step(Input::PeerUp(node));
            bench.hears_of(node, greeting());
        }
        bench.sent.clear();
        bench.now += 250_000;
        bench.step(Input::Timer);
        bench.sent.iter().any(|(.., message)| message.name() == "AskProgress")
    });
    let turns: Vec<bool> = turns.collect();
    let count = |of: std::ops::Range<usize>| turns[of].iter().filter(|asked| **asked).count();
    // A member that seems to be away for a moment is left out.
    assert!(count(0..7) > 5 && count(8..23) < 3 && count(24..31) > 5, "{turns:?}");
}

/// A layout may have a megabyte, and several are decided in a second.
#[test]
fn node_slightly_behind_receives_steps_not_whole_layout() {
    let mut bench = bench(3);
    bench.hears_of(C, greeting());
    let moves = vec![(0, Move::Begin(vec![C, B, NodeId(1)]))];
    let step = Step { moves, ..bench.replica.layout().step() };
    let mut other = crate::harness::bench(3);
    other.tell_layout(B, other.replica.layout().after(&step).expect("it follows"));
    let new = NewSteps { steps: vec![step.clone()], digest: other.says(B).layout_digest };
    // The layout before may have been another one, of a second cluster that began as a copy of this one.
    let foreign = PeerMessage::NewSteps(NewSteps { digest: 1, ..new.clone() });
    let (mut effects, now) = (Vec::new(), Now { monotonic: Instant(bench.now), wall: WALL });
    bench.replica.turn(0).step(
        now,
        Input::Message { from: B, id: RequestId(1), message: foreign },
        &mut effects,
    );
    assert!(matches!(effects[..], [Effect::ForeignLayout]), "{effects:?}");
    bench.step(Input::Message { from: B, id: RequestId(1), message: PeerMessage::NewSteps(new.clone()) });
    bench.commit_all();
    assert_eq!(bench.replica.layout().rank(), step.rank);
    let mut answer = |known| {
        bench.sent.clear();
        bench.step(Input::Message {
            from: C,
            id: RequestId(2),
            message: PeerMessage::AskLayout(AskLayout { known }),
        });
        bench.sent.pop().expect("an answer").2
    };
    assert_eq!(answer(Rank::new(1, 1)), PeerMessage::NewSteps(new));
    assert_eq!(answer(Rank::default()).name(), "NewLayout");
}
