//! "All is well" means that any one node may be taken away now, with its disk.

use gramme_api::{ClientRequest, Response, Status};
use gramme_gossip::Opinion;
use gramme_quorum::Threshold;
use gramme_step::{Input, RequestId, Ticket};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Health, Hint, Progress, RootsReply};

use crate::harness::*;
use crate::hints::version;
use crate::peers::SECOND;

const fn progress() -> Progress {
    let health = Health {
        large_groups: Vec::new(),
        is_behind: false,
        has_rival: false,
        is_mute: false,
        disk_used: 50,
    };
    Progress { layout: Rank::new(1, 1), complete: Vec::new(), uncounted: Vec::new(), keeps: false, health }
}

/// What the status says after all members were asked. C always answers that it is well.
pub(crate) fn status(bench: &mut Bench, of_b: Option<Progress>) -> Status {
    bench.step(Input::Client { ticket: Ticket(5), request: ClientRequest::Transfers });
    for (to, id, message) in std::mem::take(&mut bench.sent) {
        let said = if to == B { of_b.clone() } else { Some(progress()) };
        if let (PeerMessage::AskProgress(_), Some(said)) = (message, said) {
            bench.step(Input::Message { from: to, id, message: PeerMessage::Progress(said) });
        }
    }
    bench.commit_all();
    while !bench.replies.iter().any(|(ticket, _)| *ticket == Ticket(5)) {
        bench.now = bench.now.max(bench.timer);
        bench.step(Input::Timer);
    }
    bench.replies.clear();
    bench.step(Input::Client { ticket: Ticket(6), request: ClientRequest::Status });
    match bench.answer() {
        Response::Status(status) => status,
        other => panic!("{other:?}"),
    }
}

/// Time passes, in which the others have the same data.
pub(crate) fn compare(bench: &mut Bench) {
    bench.drive(2 * SECOND, |bench, _, message| match message {
        PeerMessage::Roots(_) => Some(PeerMessage::RootsReply(RootsReply {
            is_same: true,
            roots: Vec::new(),
            uncounted: Vec::new(),
            seen: Vec::new(),
            fenced: bench.replica.layout().rank(),
        })),
        _ => None,
    });
}

#[test]
fn cluster_is_well_only_if_any_node_may_be_lost() {
    let mut bench = bench(3);
    bench.connect();
    let early = status(&mut bench, Some(progress()));
    assert!(!early.is_well() && early.nodes[0].is_behind, "nothing was compared yet");
    compare(&mut bench);
    assert!(status(&mut bench, Some(progress())).is_well());

    assert!(!status(&mut bench, Some(Progress { keeps: true, ..progress() })).is_well());
    let behind =
        Health { large_groups: Vec::new(), is_behind: true, has_rival: false, is_mute: false, disk_used: 50 };
    assert!(!status(&mut bench, Some(Progress { health: behind, ..progress() })).is_well());

    // A frozen node passes for alive for a while.
    bench.now += 2 * SECOND;
    let silent = status(&mut bench, None);
    assert!(silent.nodes[1].state == Opinion::Alive && !silent.nodes[1].answers && !silent.is_well());

    // What it has said on an earlier connection does not count.
    bench.now += SECOND / 2;
    bench.step(Input::Timer);
    assert!(status(&mut bench, Some(progress())).nodes[1].answers);
    bench.step(Input::PeerDown(B));
    bench.now += 1;
    bench.step(Input::PeerUp(B));
    assert!(!status(&mut bench, None).nodes[1].answers);
}

/// A node that is lost takes hints with it. The owners that they were for do not know what they lack.
#[test]
fn owners_compare_again_after_a_member_lost_data() {
    let mut bench = bench(3);
    bench.connect();
    compare(&mut bench);
    assert!(status(&mut bench, Some(progress())).is_well());
    let hello = gramme_wire::peer::Hello { boot: 8, process: 8, losses: 1, ..greeting() };
    bench.step(Input::Message { from: C, id: RequestId(1), message: PeerMessage::Hello(Box::new(hello)) });
    assert!(status(&mut bench, Some(progress())).nodes[0].is_behind);
    compare(&mut bench);
    assert!(!status(&mut bench, Some(progress())).nodes[0].is_behind);
}

/// It was acknowledged by one replica, and may have no other copy.
#[test]
fn cluster_is_not_well_while_an_answered_put_waits_for_owners() {
    let mut bench = bench(3);
    bench.connect();
    compare(&mut bench);
    // What was said before the put says nothing of it.
    assert!(status(&mut bench, Some(progress())).is_well());
    let mut put = client_put("x");
    put.options.w = Threshold::One;
    bench.put(1, put);
    bench.commit_all();
    assert!(matches!(bench.answer(), Response::Put(Ok(_))));
    let writes: Vec<_> =
        bench.sent.iter().filter(|(.., message)| message.name() == "Write").cloned().collect();
    assert!(!status(&mut bench, Some(progress())).is_well());
    writes
        .into_iter()
        .for_each(|(to, id, _)| bench.acknowledge(to, id, gramme_wire::peer::Status::DoneSynced));
    assert!(status(&mut bench, Some(progress())).is_well());
}

/// The client may get its answer before the report arrives.
#[test]
fn cluster_is_not_well_while_a_put_is_being_written() {
    let mut bench = bench(3);
    bench.connect();
    compare(&mut bench);
    bench.put(1, client_put("x"));
    assert!(!status(&mut bench, Some(progress())).is_well());
}

/// The node that kept the hint drops it, so this one may have the only copy.
#[test]
fn owner_that_receives_a_hint_compares_with_the_others() {
    let mut bench = bench(3);
    bench.connect();
    compare(&mut bench);
    let (_, object) = version(1, "x");
    let hint = Hint { header: bench.header_for(&key()), key: key(), object };
    bench.step(Input::Message { from: C, id: RequestId(1), message: PeerMessage::Hint(hint) });
    bench.commit_all();
    assert!(status(&mut bench, Some(progress())).nodes[0].is_behind);
}

/// A client that comes while the members are asked would otherwise get reports that are older than its question.
#[test]
fn late_question_has_a_round_of_its_own() {
    let mut bench = bench(3);
    bench.connect();
    for ticket in [1, 2, 3] {
        bench.step(Input::Client { ticket: Ticket(ticket), request: ClientRequest::Transfers });
    }
    for expected in [&[1][..], &[2, 3]] {
        bench.replies.clear();
        for (from, id, message) in std::mem::take(&mut bench.sent) {
            if let PeerMessage::AskProgress(_) = message {
                bench.step(Input::Message { from, id, message: PeerMessage::Progress(progress()) });
            }
        }
        bench.commit_all();
        let answered: Vec<u64> = bench.replies.iter().map(|(ticket, _)| ticket.0).collect();
        assert_eq!(answered, expected);
    }
}

/// A cut may last for less time than it takes to notice it.
#[test]
fn owner_that_is_silent_about_a_put_is_compared_again() {
    let mut bench = bench(3);
    bench.connect();
    compare(&mut bench);
    bench.put(1, client_put("x"));
    bench.commit_all();
    let id = bench.last_id("Write");
    bench.acknowledge(B, id, gramme_wire::peer::Status::DoneSynced);
    bench.now += 2 * SECOND;
    bench.step(Input::Timer);
    assert!(status(&mut bench, Some(progress())).nodes[0].is_behind);
}
