//! Tests for hinted handoff: the concurrency limit, the rate limit, and isolation of failing hints.

use std::collections::VecDeque;

use gramme_admission::ThrottleConfig;
use gramme_object::Key;
use gramme_ring::NodeId;
use gramme_step::{Input, Limits, StoredState};
use gramme_wire::PeerMessage;
use gramme_wire::peer::ReplicaStatus;

use crate::harness::*;
use crate::hints::version;
use crate::peers::SECOND;

impl Harness {
    /// Stores hints under `count` keys, all for the same owner, and returns that owner.
    pub(crate) fn store_hints_for_one_owner(&mut self, count: usize, value: &str) -> NodeId {
        let all = (0..).map(|number| Key::new("default", "b", format!("{number}")).expect("valid parts"));
        let owner = self.owners_of(&self.foreign_key())[0];
        let is_for_owner = |key: &Key| {
            let owners = self.owners_of(key);
            owners[0] == owner && !owners.contains(&LOCAL_ID)
        };
        for key in all.filter(is_for_owner).take(count).collect::<Vec<_>>() {
            self.receive_fallback_write(&key, 0, version(1, value));
            self.commit_all();
        }
        self.sent.clear();
        owner
    }

    pub(crate) fn advance(&mut self, micros: u64) {
        let deadline = self.now + micros;
        while self.timer <= deadline {
            self.now = self.timer.max(self.now + 1);
            self.step(Input::Timer);
        }
        self.now = deadline;
    }
}

#[test]
fn handoff_bounds_hints_in_flight() {
    let mut harness = start_harness(8, StoredState::default(), Limits { hint_bytes: 1 << 20, ..LIMITS });
    harness.verify_startup();
    let owner = harness.store_hints_for_one_owner(150, "x");
    // The rate limit allows all hints after this time.
    harness.advance(2 * SECOND);
    harness.step(Input::PeerUp(owner));
    let mut in_flight = harness.take_sent_hints();
    assert_eq!(in_flight.len(), 64);
    // The remaining hints are delivered even though the owner is slow and suspect.
    harness.step(Input::PeerSuspect(owner));
    while let Some((_, id, _)) = in_flight.pop() {
        harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
        in_flight.extend(harness.take_sent_hints());
        // Only the first reply was as fast as the fastest.
        assert!(in_flight.len() <= 65);
        harness.now += 3_000;
    }
    harness.commit_all();
    assert_eq!((harness.hints.len(), harness.replica.stats().hints_delivered), (0, 150));
}

#[test]
fn long_handoff_pauses_anti_entropy() {
    let mut harness = harness(8);
    let owner = harness.store_hints_for_one_owner(3, "x");
    harness.step(Input::PeerUp(owner));
    let hints = harness.take_sent_hints();
    harness.now += SECOND;
    for (_, id, _) in hints {
        harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
    }
    assert_eq!(harness.sent.iter().filter(|(.., message)| message.name() == "CatchingUp").count(), 1);
}

#[test]
fn handoff_follows_pace_of_overloaded_owner() {
    let mut harness = start_harness(8, StoredState::default(), Limits { hint_bytes: 1 << 20, ..LIMITS });
    harness.verify_startup();
    let owner = harness.store_hints_for_one_owner(100, "x");
    // The rate limit allows all attempts after this time.
    harness.advance(2 * SECOND);
    harness.step(Input::PeerUp(owner));
    while let mut accepted = harness.take_sent_hints()
        && !accepted.is_empty()
    {
        // The owner rejects at once what does not fit in its queue, and acknowledges the rest after a sync.
        for (_, id, _) in accepted.split_off(accepted.len().min(10)) {
            harness.reply_to_hint(owner, id, ReplicaStatus::Overloaded);
        }
        for (_, id, _) in accepted {
            harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
        }
        harness.commit_all();
    }
    assert_eq!(harness.hints.len(), 0);
}

/// Hints that fail do not block the rest. For example, hints for a removed node go to the new owners of their
/// keys, and one of those owners may be down.
#[test]
fn failing_hints_do_not_block_other_hints() {
    let mut harness = start_harness(8, StoredState::default(), Limits { hint_bytes: 1 << 20, ..LIMITS });
    harness.verify_startup();
    let owner = harness.store_hints_for_one_owner(60, "x");
    let fails: Vec<Key> = harness.hints.keys().map(|hashed_key| hashed_key.key.clone()).step_by(5).collect();
    for _ in 0..60 {
        harness.step(Input::PeerUp(owner));
        loop {
            let sent = std::mem::take(&mut harness.sent);
            let hints = sent.into_iter().filter_map(|(_, id, message)| match message {
                PeerMessage::Hint(hint) => Some((id, hint.key)),
                _ => None,
            });
            let hints: Vec<_> = hints.collect();
            if hints.is_empty() {
                break;
            }
            for (id, key) in hints {
                harness.reply_to_hint(
                    owner,
                    id,
                    if fails.contains(&key) { ReplicaStatus::Overloaded } else { ReplicaStatus::DoneSynced },
                );
            }
            harness.commit_all();
        }
    }
    assert!(
        harness.hints.keys().all(|hashed_key| fails.contains(&hashed_key.key)),
        "{:?}",
        harness.hints.keys()
    );
    assert_eq!(harness.hints.len(), fails.len());
}

#[test]
fn lost_hints_fail_and_late_reply_deletes_no_hint() {
    let mut harness = harness(8);
    let owner = harness.store_hints_for_one_owner(3, "x");
    harness.step(Input::PeerUp(owner));
    let late = harness.take_sent_hints();
    assert_eq!(late.len(), 3);
    harness.advance(11 * SECOND);
    harness.reply_to_hint(owner, late[0].1, ReplicaStatus::DoneSynced);
    harness.commit_all();
    assert_eq!((harness.hints.len(), harness.replica.stats().hint_delivery_failures), (3, 3));
}

#[test]
fn narrow_link_carries_no_hint_twice() {
    const HINTS: usize = 12;
    let limits = Limits { hint_bytes: 64 << 20, staged_bytes: 64 << 20, ..LIMITS };
    let mut harness = start_harness(8, StoredState::default(), limits);
    harness.verify_startup();
    let owner = harness.store_hints_for_one_owner(HINTS, &"x".repeat(900_000));
    assert_eq!(harness.hints.len(), HINTS);
    let mut link = VecDeque::new();
    harness.held_barriers = Some(Vec::new());
    for _ in 0..HINTS {
        // A hint takes 20 seconds.
        for _ in 0..80 {
            harness.step(Input::PeerUp(owner));
            harness.advance(SECOND / 4);
            link.extend(harness.take_sent_hints());
        }
        if let Some((_, id, _)) = link.pop_front() {
            harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
        }
        harness.commit_all();
    }
    assert_eq!((harness.hints.len(), link.len()), (0, 0));
}

#[test]
fn window_doubles_while_acknowledgments_are_prompt() {
    let mut harness = start_harness(
        8,
        StoredState::default(),
        Limits { hint_bytes: 64 << 20, staged_bytes: 64 << 20, ..LIMITS },
    );
    harness.verify_startup();
    let owner = harness.store_hints_for_one_owner(7, &"x".repeat(300_000));
    harness.advance(2 * SECOND);
    harness.sent.clear();
    harness.step(Input::PeerUp(owner));
    for expected in [1, 2, 4] {
        let sent = harness.take_sent_hints();
        assert_eq!(sent.len(), expected);
        for (_, id, _) in sent {
            harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
        }
    }
}

#[test]
fn small_hints_count_toward_background_rate_like_missed_keys() {
    let limits = ThrottleConfig { min_rate: 16_384, max_rate: 16_384, ..ThrottleConfig::DEFAULT };
    let mut harness = harness_with_throttle(8, limits);
    let owner = harness.store_hints_for_one_owner(20, &"x".repeat(400));
    harness.advance(2 * SECOND);
    harness.sent.clear();
    harness.step(Input::PeerUp(owner));
    let mut sent = 0;
    let started_at = harness.now;
    while !harness.hints.is_empty() {
        for (_, id, _) in harness.take_sent_hints() {
            sent += 1;
            harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
        }
        harness.commit_all();
        let allowed = 3 + 2 * (harness.now - started_at) / SECOND;
        assert!(sent <= allowed, "{sent} of {allowed} hints");
        harness.advance(SECOND / 10);
        // The owner does not respond to pings and would soon be marked down.
        harness.step(Input::PeerUp(owner));
        assert!(harness.now < started_at + 60 * SECOND, "{} hints are left", harness.hints.len());
    }
    assert!(harness.now - started_at > 5 * SECOND, "20 hints at 2 per second");
}
