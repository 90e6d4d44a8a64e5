//! Measures the cost of requests on three replicas, including the wire format.
//!
//! Operations run one at a time, without sockets, disks or threads. Every message is encoded and decoded, and
//! every commit is durable immediately.
//!
//! `path` counts the allocations of each operation. `path put 1000` only runs puts, so that a profiler can
//! count instructions.
#![allow(clippy::print_stdout, reason = "command-line tool")]

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;

use bytes::Bytes;
use gramme_admission::ThrottleConfig;
use gramme_api::{ClientGet, ClientPut, ClientRequest, Response, SigningKeys};
use gramme_base::ClusterVersion;
use gramme_object::{Command, Content, Key, StoredObject, WriteOp};
use gramme_quorum::GetOptions;
use gramme_replica::Replica;
use gramme_ring::{Member, NodeId, Partitioner, PlanRequest, plan};
use gramme_step::{
    BatchOp, ClientRequestId, Config, Effect, Input, Instant, Limits, Now, RequestId, StoredState,
};
use gramme_wire::PeerMessage;

/// The number of operations that each average is computed over.
const ITERATIONS: u64 = 200;
/// The number of keys in a pipeline or an `MGET`.
const BATCH_KEYS: usize = 16;

type Operation = fn(&mut Cluster);

const OPERATIONS: [(&str, Operation); 4] =
    [("put", Cluster::put), ("get", Cluster::get), ("pipeline", Cluster::pipeline), ("MGET", Cluster::mget)];

fn main() -> Result<(), Box<dyn Error>> {
    let mut cluster = Cluster::start()?;
    // Warm up, so that one-time growth of maps and buffers is not attributed to requests.
    for (_, operation) in OPERATIONS {
        cluster.repeat(operation, ITERATIONS);
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [] => {
            for (name, operation) in OPERATIONS {
                let counted = allocation_counter::measure(|| cluster.repeat(operation, ITERATIONS));
                println!("{name} {}", counted.count_total / ITERATIONS);
            }
        }
        [name, times] if let Some((_, operation)) = OPERATIONS.iter().find(|(other, _)| other == name) => {
            cluster.repeat(*operation, times.parse()?);
        }
        _ => return Err("usage: path [put|get|pipeline|MGET TIMES]".into()),
    }
    Ok(())
}

struct Cluster {
    nodes: Vec<Node>,
    now: u64,
    next: u64,
    key: Key,
    redis_keys: Vec<Key>,
    value: Content,
    context: Bytes,
    inputs: VecDeque<(usize, Input)>,
    responses: Vec<Response>,
    frame: Vec<u8>,
}

struct Node {
    replica: Replica,
    objects: BTreeMap<Key, StoredObject>,
    effects: Vec<Effect>,
}

impl Cluster {
    fn start() -> Result<Self, Box<dyn Error>> {
        let members: Vec<_> = (1..=3).map(|id| Member::new(NodeId(id))).collect();
        let layout =
            plan(&PlanRequest::new(&members, 3, 3))?.layout.with_cluster_version(ClusterVersion::LATEST);
        let mut cluster = Self {
            nodes: Vec::new(),
            now: 0,
            next: 0,
            key: Key::new("default", "bucket", "key")?,
            redis_keys: (0..BATCH_KEYS)
                .map(|at| Key::new("redis", "0", format!("key:{at}")))
                .collect::<Result<_, _>>()?,
            value: Content::from_body(&[b'v'; 100]),
            context: Bytes::new(),
            inputs: VecDeque::new(),
            responses: Vec::new(),
            frame: Vec::new(),
        };
        for at in 0..3 {
            let config = Config {
                node: NodeId(at + 1),
                layout: layout.clone(),
                supported_version: ClusterVersion::LATEST,
                partitioner: Partitioner::new([5; 32]),
                shard_count: 1,
                signing_keys: SigningKeys { current: (1, [1; 32]), previous: None },
                addresses: std::collections::BTreeMap::new(),
                max_requests: 100,
                limits: Limits {
                    // Measure the gets of a cluster that has been up for a while.
                    read_repair_window_ms: 0,
                    ..Limits::DEFAULT
                },
                background: ThrottleConfig::DEFAULT,
                scrub_interval_us: u64::MAX >> 1,
                metadata: Default::default(),
                is_lost: false,
                has_had_users: false,
                allow_provisional_updates: false,
            };
            let seed = [at as u8; 32];
            let mut effects = Vec::new();
            let replica = Replica::start(config, StoredState::default(), seed, cluster.time(), &mut effects)?;
            cluster.nodes.push(Node { replica, objects: BTreeMap::new(), effects });
        }
        for at in 0..3 {
            cluster.apply_effects(at);
            let others = (0..3).filter(|&other| other != at);
            cluster.inputs.extend(others.map(|other| (at, Input::PeerUp(NodeId(other as u64 + 1)))));
        }
        // Exchange heartbeats until the nodes agree on the keys' coordinators.
        for _ in 0..100 {
            cluster.now += 100_000;
            cluster.inputs.extend((0..3).map(|at| (at, Input::Timer)));
            cluster.run();
        }
        Ok(cluster)
    }

    fn repeat(&mut self, operation: Operation, times: u64) {
        for _ in 0..times {
            operation(self);
        }
    }

    fn put(&mut self) {
        let content = Some(self.value.clone());
        let put =
            ClientPut { context: Some(self.context.clone()), ..ClientPut::new(self.key.clone(), content) };
        self.submit(ClientRequest::Put(Box::new(put)));
        self.run();
        let response = self.responses.pop();
        let Some(Response::Put(Ok(stored))) = response else { panic!("a put failed: {response:?}") };
        self.context = stored.context;
    }

    fn get(&mut self) {
        self.submit(ClientRequest::Get(ClientGet::new(self.key.clone(), GetOptions::default())));
        self.expect_successes(1);
    }

    /// Sends the requests for a Redis pipeline with one `SET` for each key.
    fn pipeline(&mut self) {
        for at in 0..BATCH_KEYS {
            let set = Command::Set {
                content: self.value.clone(),
                expiry: None,
                if_exists: None,
                return_previous: false,
            };
            let put = ClientPut {
                change: WriteOp::Commands(vec![set]),
                ..ClientPut::new(self.redis_keys[at].clone(), None)
            };
            self.submit(ClientRequest::Put(Box::new(put)));
        }
        self.expect_successes(BATCH_KEYS);
    }

    fn mget(&mut self) {
        for at in 0..BATCH_KEYS {
            let get = ClientGet::new(self.redis_keys[at].clone(), GetOptions::default());
            self.submit(ClientRequest::Get(ClientGet { needs_context: false, ..get }));
        }
        self.expect_successes(BATCH_KEYS);
    }

    fn submit(&mut self, request: ClientRequest) {
        self.next += 1;
        self.inputs.push_back((0, Input::Client { request_id: ClientRequestId(self.next), request }));
    }

    fn expect_successes(&mut self, count: usize) {
        self.run();
        assert_eq!(self.responses.len(), count);
        for response in self.responses.drain(..) {
            assert!(
                matches!(response, Response::Get(Ok(_)) | Response::Put(Ok(_))),
                "a request failed: {response:?}"
            );
        }
    }

    /// Processes queued inputs until the queue is empty.
    fn run(&mut self) {
        while let Some((at, input)) = self.inputs.pop_front() {
            self.now += 1;
            let now = self.time();
            let node = &mut self.nodes[at];
            node.replica.lock_shard(0).step(now, input, &mut node.effects);
            self.apply_effects(at);
        }
    }

    fn apply_effects(&mut self, at: usize) {
        let mut effects = std::mem::take(&mut self.nodes[at].effects);
        for effect in effects.drain(..) {
            match effect {
                Effect::Send { to, id, message, .. } => self.send(at, to, id, &message),
                Effect::Reply { response, .. } => self.responses.push(response),
                Effect::Load { load, hashed_key } => {
                    let result = Ok(self.nodes[at].objects.get(&hashed_key.key).cloned());
                    self.inputs.push_back((at, Input::Loaded { load, result }));
                }
                Effect::Commit { sequence, changes, .. } => {
                    for change in changes {
                        if let BatchOp::Object { hashed_key, object, .. } = change {
                            self.nodes[at].objects.insert(hashed_key.key, object);
                        }
                    }
                    self.inputs.push_back((
                        at,
                        Input::Committed { written: sequence, synced: sequence, log: sequence.0 },
                    ));
                }
                Effect::Scan { .. }
                | Effect::ReadIndex { .. }
                | Effect::RunScripts(_)
                | Effect::SetTimer(_)
                | Effect::ProbeLink(_)
                | Effect::Addresses { .. }
                | Effect::StrictKeys(_)
                | Effect::Users(_) => {}
                Effect::ForwardToShard { .. } => panic!("there is only one shard"),
                Effect::Flush => self.inputs.push_back((at, Input::Flush)),
                Effect::Fatal(why) => panic!("{why}"),
                Effect::Corruption(_)
                | Effect::IndexDamaged(_)
                | Effect::DirectoryDamaged
                | Effect::Removed { .. }
                | Effect::TooOld(_)
                | Effect::SplitBrain => {
                    panic!("the layout never changes")
                }
            }
        }
        self.nodes[at].effects = effects;
    }

    /// Encodes and decodes a message, then queues it for the recipient. As on a real connection, the received
    /// frame costs one allocation.
    fn send(&mut self, from: usize, to: NodeId, id: RequestId, message: &PeerMessage) {
        self.frame.clear();
        message.encode(&mut self.frame);
        let body = Bytes::copy_from_slice(&self.frame);
        let message = PeerMessage::decode(message.method(), body, ClusterVersion::LATEST)
            .expect("an encoded message should decode");
        let from = NodeId(from as u64 + 1);
        self.inputs.push_back((to.0 as usize - 1, Input::Message { from, id, message }));
    }

    fn time(&self) -> Now {
        Now { monotonic: Instant(self.now), wall_clock_us: 1_700_000_000_000_000 + self.now }
    }
}
