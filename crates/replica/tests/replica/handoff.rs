//! The pace of handoff: few hints at once, within a budget, and no hint holds up the others.

use gramme_admission::Limits;
use gramme_object::Key;
use gramme_ring::NodeId;
use gramme_step::{Bounds, Input, Recovered};
use gramme_wire::PeerMessage;
use gramme_wire::peer::Status;

use crate::harness::*;
use crate::hints::version;
use crate::peers::SECOND;

impl Bench {
    /// Keeps a hint for one node under each of this many keys.
    fn keep_for_one(&mut self, count: usize, value: &str) -> NodeId {
        let all = (0..).map(|number| Key::new("default", "b", format!("{number}")).expect("valid parts"));
        let owner = self.owners_of(&self.foreign_key())[0];
        let is_its = |key: &Key| {
            let owners = self.owners_of(key);
            owners[0] == owner && !owners.contains(&ME)
        };
        for key in all.filter(is_its).take(count).collect::<Vec<_>>() {
            self.stand_in(&key, 0, version(1, value));
            self.commit_all();
        }
        self.sent.clear();
        owner
    }

    fn pass(&mut self, micros: u64) {
        let until = self.now + micros;
        while self.timer <= until {
            self.now = self.timer.max(self.now + 1);
            self.step(Input::Timer);
        }
        self.now = until;
    }
}

#[test]
fn handoff_bounds_the_number_of_hints_in_flight() {
    let mut bench = started(8, Recovered::default(), Bounds { hints: 1 << 20, ..BOUNDS });
    bench.prove();
    let owner = bench.keep_for_one(150, "x");
    bench.step(Input::PeerUp(owner));
    let mut open = bench.handed_on();
    assert_eq!(open.len(), 32);
    // It answers late. The other hints follow all the same.
    bench.step(Input::PeerSuspect(owner));
    while let Some((_, id, _)) = open.pop() {
        bench.take(owner, id, Status::DoneSynced);
        open.extend(bench.handed_on());
        assert!(open.len() <= 32);
    }
    bench.commit_all();
    assert_eq!((bench.hints.len(), bench.replica.stats().hints_handed_on), (0, 150));
}

/// Hints for a node that was removed go to the new owners of their keys, one of which may be down.
#[test]
fn hints_that_fail_do_not_block_the_others() {
    let mut bench = started(8, Recovered::default(), Bounds { hints: 1 << 20, ..BOUNDS });
    bench.prove();
    let owner = bench.keep_for_one(60, "x");
    let fails: Vec<Key> = bench.hints.keys().map(|place| place.key.clone()).step_by(5).collect();
    for _ in 0..60 {
        bench.step(Input::PeerUp(owner));
        loop {
            let sent = std::mem::take(&mut bench.sent);
            let hints = sent.into_iter().filter_map(|(_, id, message)| match message {
                PeerMessage::Hint(hint) => Some((id, hint.key)),
                _ => None,
            });
            let hints: Vec<_> = hints.collect();
            if hints.is_empty() {
                break;
            }
            for (id, key) in hints {
                bench.take(owner, id, if fails.contains(&key) { Status::Busy } else { Status::DoneSynced });
            }
            bench.commit_all();
        }
    }
    assert!(bench.hints.keys().all(|place| fails.contains(&place.key)), "{:?}", bench.hints.keys());
    assert_eq!(bench.hints.len(), fails.len());
}

#[test]
fn silent_owner_ends_the_run_and_its_late_answer_drops_no_hint() {
    let mut bench = bench(8);
    let owner = bench.keep_for_one(3, "x");
    bench.step(Input::PeerUp(owner));
    let late = bench.handed_on();
    assert_eq!(late.len(), 3);
    bench.pass(10 * SECOND);
    bench.take(owner, late[0].1, Status::DoneSynced);
    bench.commit_all();
    assert_eq!((bench.hints.len(), bench.replica.stats().hints_failed), (3, 3));
}

#[test]
fn handoff_respects_the_background_rate() {
    let limits = Limits { least: 1_000, most: 1_000, ..Limits::USUAL };
    let mut bench = bench_with(8, limits);
    let owner = bench.keep_for_one(20, &"x".repeat(400));
    bench.pass(2 * SECOND);
    bench.sent.clear();
    bench.step(Input::PeerUp(owner));
    let (mut bytes, begun) = (0, bench.now);
    while !bench.hints.is_empty() {
        for (_, id, hint) in bench.handed_on() {
            bytes += hint.len() as u64;
            bench.take(owner, id, Status::DoneSynced);
        }
        bench.commit_all();
        let allowed = 1_000 + (bench.now - begun) / 1_000 + 500;
        assert!(bytes <= allowed, "{bytes} of {allowed} bytes");
        bench.pass(SECOND / 10);
        // It answers no pings, and would soon count as down.
        bench.step(Input::PeerUp(owner));
        assert!(bench.now < begun + 60 * SECOND, "{} hints are left", bench.hints.len());
    }
    assert!(bench.now - begun > 5 * SECOND, "8,000 bytes, and 1,000 a second");
}
