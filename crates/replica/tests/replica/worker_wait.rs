//! Tests that background work yields to the requests that wait for a worker. C sends this node far more rows than it can take.

use gramme_admission::ThrottleConfig;
use gramme_api::Job;
use gramme_object::Key;
use gramme_step::{Input, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReadDigests, Repair};

use crate::harness::*;
use crate::hints::version;
use crate::peers::SECOND;

const STEP_US: u64 = 10_000;
/// The number of rows that C keeps in flight.
const WINDOW: usize = 64;

struct Node {
    harness: Harness,
    in_flight: usize,
    /// The number of rows that C still has to send.
    unsent: usize,
}

impl Node {
    fn new() -> Self {
        let mut harness = harness_with_throttle(3, ThrottleConfig::DEFAULT);
        harness.connect();
        Self { harness, in_flight: 0, unsent: usize::MAX }
    }

    /// Runs for `seconds`, in which each timer waits `wait_us` for the worker. Returns the number of rows stored per second.
    fn run(&mut self, seconds: u64, has_clients: bool, wait_us: u64) -> u64 {
        let Self { harness, in_flight, unsent } = self;
        let key = Key::new("default", "b", "row").expect("valid parts");
        let object = version(1, "v").1.into();
        let repair = Repair { header: harness.header_for(&key), key, position: Default::default(), object };
        let end = harness.now + seconds * SECOND;
        let mut next_input_at = harness.now;
        let mut stored = 0;
        while harness.now < end {
            if next_input_at <= harness.now {
                next_input_at += STEP_US;
                let layout = harness.replica.layout().id();
                let read = ReadDigests {
                    durable_keys: Vec::new(),
                    layout,
                    offset: 0,
                    hashes: vec![1],
                    ordered_keys: Vec::new(),
                };
                let reads = has_clients.then_some(PeerMessage::ReadDigests(read));
                let count = (WINDOW - *in_flight).min(*unsent);
                let rows = std::iter::repeat_n(PeerMessage::Repair(repair.clone()), count);
                *in_flight += count;
                *unsent -= count;
                for message in reads.into_iter().chain(rows) {
                    harness.step(Input::Message { from: C, id: RequestId(0), message });
                }
            }
            harness.commit_all();
            let replies =
                harness.sent.drain(..).filter(|(.., message)| message.name() == "WriteReply").count();
            *in_flight -= replies;
            stored += replies as u64;
            harness.now = harness.now.max(next_input_at.min(harness.timer + wait_us));
            if harness.timer + wait_us <= harness.now {
                harness.step(Input::Timer);
            }
        }
        stored / seconds
    }

    fn limit(&self) -> u64 {
        self.harness.replica.stats().background_rate_limit_bytes_per_second
    }
}

#[test]
fn limit_starts_low_beside_clients_and_grows_while_workers_are_prompt() {
    let mut node = Node::new();
    node.run(2, true, 0);
    let first = node.run(1, true, 0);
    node.run(12, true, 0);
    let later = node.run(1, true, 0);
    assert!(first < 300 && later > 4_000, "{first} and {later} rows per second");
}

#[test]
fn limit_doubles_only_until_requests_wait() {
    let rows_after_start = |wait_us| {
        let mut node = Node::new();
        node.run(8, true, wait_us);
        node.run(1, true, wait_us)
    };
    let [prompt, waiting] = [1_500, 2_500].map(rows_after_start);
    assert!(prompt > 4_000 && waiting < 2_000, "{prompt} and {waiting} rows per second");
}

#[test]
fn worker_wait_throttles_peer_rows_without_stopping_them() {
    let mut node = Node::new();
    node.run(12, true, 0);
    node.run(10, true, 100_000);
    let rows = node.run(4, true, 100_000);
    assert!((50..200).contains(&rows), "{rows} rows per second");
    let stats = node.harness.replica.stats();
    assert_eq!(node.limit(), ThrottleConfig::DEFAULT.min_rate);
    // The harness delays the earliest timer, so a sample that is due soon after it waits less.
    assert!((80_000..=100_000).contains(&stats.worker_wait_p90_us), "{}", stats.worker_wait_p90_us);
    assert!(stats.background_throttled_seconds > 0);
    assert!(stats.background_share_bytes_per_second[Job::Serving as usize] > 0);
}

#[test]
fn few_rows_of_peers_take_no_share_from_other_jobs() {
    let mut node = Node::new();
    for _ in 0..5 {
        node.unsent = 5;
        assert_eq!(node.run(1, true, 0), 5);
    }
    assert_eq!(node.harness.replica.stats().background_share_bytes_per_second[Job::Serving as usize], 0);
}

#[test]
fn worker_limit_does_not_apply_without_clients() {
    let mut node = Node::new();
    node.run(10, true, 100_000);
    node.run(3, false, 100_000);
    assert!(node.run(1, false, 100_000) > 6_000);
    assert_eq!(node.limit(), ThrottleConfig::DEFAULT.max_rate);
}

#[test]
fn brief_overload_does_not_raise_tolerated_wait() {
    let mut node = Node::new();
    node.run(15, true, 70_000);
    node.run(2, true, 0);
    node.run(6, true, 40_000);
    let rows = node.run(1, true, 40_000);
    assert!(rows < 400, "{rows} rows per second");
}

#[test]
fn wait_that_clients_cause_alone_does_not_starve_background_work() {
    let mut node = Node::new();
    node.run(20, true, 10_000);
    let rows = node.run(20, true, 10_000);
    assert!(rows > 1_000, "{rows} rows per second");
}
