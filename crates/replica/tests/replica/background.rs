//! Tests of background work: the rate limit of a node with several shards, and full syncs on a full disk.

use std::collections::{BTreeMap, VecDeque};

use gramme_admission::ThrottleConfig;
use gramme_api::{ClientPut, ClientRequest, ExportSources, HashedKey, Job, Response};
use gramme_object::{Key, StoredObject};
use gramme_replica::Replica;
use gramme_ring::PartitionId;
use gramme_step::{
    BatchOp, ClientRequestId, Config, Effect, Input, Instant, Now, ScanPage, ScanRange, StoredState,
};
use gramme_vclock::{Actor, Dot, SeenSet};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRangeReply, LeavesReply, PartitionLeaves, RangeDigest, ReplicaStatus, RootsReply,
};

use crate::harness::*;
use crate::peers::{SECOND, leaf_of, same_roots_reply, value};
use crate::recovery::recovering_harness;

const SHARDS: usize = 4;
/// The rate limit of a [`ShardedNode`], in bytes per second.
const RATE: u64 = 100_000;
const TICK_US: u64 = SECOND / 100;

/// The only node of a cluster, with one row in each shard. Its disk completes all work at once.
///
/// [`Harness`] runs only one shard.
struct ShardedNode {
    replica: Replica,
    now: u64,
    rows: BTreeMap<HashedKey, StoredObject>,
    commits: u64,
    replies: Vec<(ClientRequestId, Response)>,
    /// The partition of each shard's row.
    partitions: BTreeMap<usize, PartitionId>,
}

impl ShardedNode {
    fn start() -> Self {
        let config = Config {
            shard_count: SHARDS as u8,
            background: ThrottleConfig { min_rate: RATE, max_rate: RATE, target_p99: 20_000 },
            scrub_interval_us: 86_400 * SECOND,
            ..config(1, LIMITS)
        };
        let now = Now { monotonic: Instant(0), wall_clock_us: WALL_CLOCK_US };
        let mut effects = Vec::new();
        let replica =
            Replica::start(config, StoredState::default(), [1; 32], now, &mut effects).expect("a replica");
        assert_eq!(replica.shards(), SHARDS);
        let mut node = Self {
            replica,
            now: 0,
            rows: BTreeMap::new(),
            commits: 0,
            replies: Vec::new(),
            partitions: BTreeMap::new(),
        };
        let inputs = node.apply(0, effects);
        node.run(inputs.into());
        node.tick();
        for shard in 0..SHARDS {
            node.put_row(shard);
        }
        node
    }

    fn put_row(&mut self, shard: usize) {
        let put = |key: &Key| {
            ClientRequest::Put(Box::new(ClientPut { key: key.clone(), ..client_put(&"v".repeat(2_000)) }))
        };
        let mut keys =
            (0..).map(|name: u32| Key::new("default", "b", name.to_string()).expect("valid parts"));
        let key = keys.find(|key| self.replica.shard_of(&put(key)) == shard).expect("a key");
        self.request(put(&key));
        let reply = self.replies.pop();
        assert!(matches!(reply, Some((_, Response::Put(Ok(_))))), "{reply:?}");
        let partition = self.replica.layout().partition_of(PARTITIONER.hash(key.partition_key()));
        self.partitions.insert(shard, partition);
    }

    /// Sends a client request, whose ID is the index of its shard.
    fn request(&mut self, request: ClientRequest) {
        let shard = self.replica.shard_of(&request);
        self.step(shard, Input::Client { request_id: ClientRequestId(shard as u64), request });
    }

    fn tick(&mut self) {
        self.now += TICK_US;
        for shard in 0..SHARDS {
            self.step(shard, Input::Timer);
        }
    }

    fn step(&mut self, shard: usize, input: Input) {
        self.run(VecDeque::from([(shard, input)]));
    }

    /// Handles `inputs` at their shards, and all inputs that follow from them.
    fn run(&mut self, mut inputs: VecDeque<(usize, Input)>) {
        let now = Now { monotonic: Instant(self.now), wall_clock_us: WALL_CLOCK_US + self.now };
        while let Some((shard, input)) = inputs.pop_front() {
            let mut effects = Vec::new();
            self.replica.lock_shard(shard).step(now, input, &mut effects);
            inputs.extend(self.apply(shard, effects));
        }
    }

    /// Carries out the effects of a step of `shard`, and returns the resulting inputs with their shards.
    fn apply(&mut self, shard: usize, effects: Vec<Effect>) -> Vec<(usize, Input)> {
        let mut inputs = Vec::new();
        for effect in effects {
            match effect {
                Effect::Reply { request_id, response } => self.replies.push((request_id, response)),
                Effect::ForwardToShard { shard, input } => inputs.push((shard, *input)),
                Effect::Load { load, hashed_key } => {
                    inputs.push((
                        shard,
                        Input::Loaded { load, result: Ok(self.rows.get(&hashed_key).cloned()) },
                    ));
                }
                Effect::Scan { scan, rows, after, .. } => {
                    inputs
                        .push((shard, Input::Scanned { scan, result: Ok(self.page(&rows, after.as_ref())) }));
                }
                Effect::Commit { shard, sequence, changes, .. } => {
                    for change in changes {
                        if let BatchOp::Object { hashed_key, object, .. } = change {
                            self.rows.insert(hashed_key, object);
                        }
                    }
                    self.commits += 1;
                    inputs.push((
                        shard,
                        Input::Committed { written: sequence, synced: sequence, log: self.commits },
                    ));
                }
                Effect::Fatal(why) => panic!("{why}"),
                // The node has no peers, and each tick fires the timers that are due.
                _ => {}
            }
        }
        inputs
    }

    fn page(&self, range: &ScanRange, after: Option<&HashedKey>) -> ScanPage {
        let ScanRange::Range { partition, first, last } = range else { return ScanPage::default() };
        let mut page = ScanPage::default();
        for (key, row) in &self.rows {
            let is_after = after.is_none_or(|after| key > after);
            if is_after && partition.contains(key.hash) && (*first..=*last).contains(&key.hash.0) {
                page.rows.push((key.clone(), row.clone()));
            }
        }
        page
    }

    fn start_export(&mut self, shard: usize) {
        self.request(ClientRequest::ExportRange {
            after: None,
            partition: self.partitions[&shard],
            first: None,
            last: None,
            sources: ExportSources::All,
            timeout_ms: 1_000,
        });
    }

    /// Repeats each export as soon as it has a response, as a backup does. Returns the size of the exported rows.
    fn continue_exports(&mut self, seconds: u64) -> u64 {
        let mut bytes = 0;
        for _ in 0..seconds * SECOND / TICK_US {
            self.tick();
            while let Some((request_id, response)) = self.replies.pop() {
                let Response::ExportRange(Ok(page)) = response else { panic!("{response:?}") };
                assert_eq!(page.rows.len(), 1);
                bytes += page.rows[0].2.len() as u64;
                assert!(bytes <= 100 * seconds * RATE, "the exports are not throttled");
                self.start_export(request_id.0 as usize);
            }
        }
        bytes
    }

    /// Returns the shares of the jobs in the node's status.
    fn shares(&mut self) -> BTreeMap<Job, u64> {
        self.request(ClientRequest::Status);
        let Some((_, Response::Status(status))) = self.replies.pop() else { panic!("no status") };
        assert_eq!(status.background.rate, RATE);
        status.background.shares.iter().copied().collect()
    }
}

#[test]
fn exports_of_all_shards_share_one_rate_limit() {
    for busy_shards in 1..=SHARDS {
        let mut node = ShardedNode::start();
        for shard in 0..busy_shards {
            node.start_export(shard);
        }
        // The tokens that the shards have at the start are used up in this time.
        node.continue_exports(10);
        let bytes = node.continue_exports(20);
        assert!(
            (16 * RATE..21 * RATE).contains(&bytes),
            "{bytes} bytes in 20 seconds from {busy_shards} shards"
        );
    }
}

#[test]
fn status_sums_shares_of_all_shards_and_omits_idle_jobs() {
    let mut node = ShardedNode::start();
    assert!(!node.shares().contains_key(&Job::Export));
    for shard in 0..SHARDS {
        node.start_export(shard);
    }
    node.continue_exports(10);
    let shares = node.shares();
    assert!(shares[&Job::Export] > RATE * 3 / 4 && shares.values().sum::<u64>() <= RATE, "{shares:?}");
    assert!(!shares.contains_key(&Job::Handoff), "{shares:?}");
    for _ in 0..5 * SECOND / TICK_US {
        node.tick();
    }
    assert!(!node.shares().contains_key(&Job::Export));
}

/// Returns the reply of a peer that has rows in one leaf of `partition`, and sends one of them.
fn reply_with_row(partition: PartitionId, has_omissions: bool, message: &PeerMessage) -> Option<PeerMessage> {
    let digest = RangeDigest { count: 2, sum: 5 };
    Some(match message {
        PeerMessage::Roots(request) => {
            let PeerMessage::RootsReply(same) = same_roots_reply(request, &SeenSet::new()) else {
                return None;
            };
            PeerMessage::RootsReply(RootsReply { is_same: false, roots: vec![(partition, digest)], ..same })
        }
        PeerMessage::Leaves(_) => {
            let leaves = vec![(leaf_of(&key(), partition), digest)];
            PeerMessage::LeavesReply(LeavesReply {
                leaves: vec![PartitionLeaves { partition, disk_id: 0, leaves }],
            })
        }
        PeerMessage::CompareRange(range) => PeerMessage::CompareRangeReply(CompareRangeReply {
            header: header(ReplicaStatus::DoneSynced),
            objects: vec![(key(), value(Dot::new(Actor(9), 1)).encode().into())],
            missing_keys: Vec::new(),
            through: range.last,
            last_key: None,
            is_corrupt: false,
            has_omissions,
        }),
        _ => return None,
    })
}

/// A recovery ends when its full syncs are complete. The omitted rows may be acknowledged writes.
#[test]
fn full_sync_that_omits_rows_for_lack_of_space_is_incomplete() {
    for has_omissions in [false, true] {
        let mut harness = recovering_harness();
        let partition = harness.partition();
        harness.drive(60 * SECOND, |_, _, message| reply_with_row(partition, has_omissions, message));
        assert!(harness.objects.contains_key(&key()), "the rows that were sent are stored");
        assert_eq!(harness.replica.stats().partitions_recovering, u64::from(has_omissions));
        harness.drive(600 * SECOND, |_, _, message| reply_with_row(partition, false, message));
        assert_eq!(harness.replica.stats().partitions_recovering, 0, "a later sync omits nothing");
    }
}
