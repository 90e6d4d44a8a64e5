//! A simulated cluster that a test drives step by step to reproduce a known interleaving.
//!
//! There are no random faults and no clients. The test starts operations, holds back messages by type,
//! releases them later, crashes nodes or makes them lose power, and checks the responses.
//!
//! ```
//! use gramme_sim::Scenario;
//!
//! let mut cluster = Scenario::new(3);
//! // Node 1 misses the first write. A put with that write's context still supersedes it on node 1.
//! cluster.hold("Write", 0, 1);
//! let first = cluster.put(0, "key", b"", 7);
//! let context = cluster.wait_for_put(first).expect("two of three nodes are enough");
//! let second = cluster.put(1, "key", &context, 8);
//! cluster.wait_for_put(second).expect("all nodes are up");
//! assert_eq!(cluster.release(), 1, "one message was held back");
//! let read = cluster.get(1, "key", 3);
//! assert_eq!(cluster.wait_for_get(read).map(|(values, _)| values), Some(vec![8]));
//! ```

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, CoordinatorScope, Response, Stats};
use gramme_object::{Command, Content, Expiry, Key, REDIS_TYPE, Replies, Value, WriteOp};
use gramme_quorum::{GetOptions, PutError, PutOptions, Quorum};
use gramme_step::ClientRequestId;

use crate::clients::{self, TIMEOUT_MS};
use crate::cluster::{Cluster, HoldRule};
use crate::fault::FaultSet;
use crate::interpreter::Routine;
use crate::settings::Settings;

/// The maximum duration of an operation, in microseconds of simulated time.
const OPERATION_TIMEOUT_US: u64 = 3_000_000;
const BUCKET: &str = "scenario";

/// A simulated cluster without random faults, which a test controls step by step.
pub struct Scenario {
    pub(crate) cluster: Cluster,
    bucket_type: &'static str,
    write_quorum: Quorum,
}

impl std::fmt::Debug for Scenario {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scenario").finish_non_exhaustive()
    }
}

impl Scenario {
    /// Starts and connects a cluster of `nodes` nodes, numbered from 0, with N = 3 and one partition.
    ///
    /// # Panics
    /// Panics if `nodes` is less than 3.
    #[must_use]
    pub fn new(nodes: usize) -> Self {
        Self::with_type("default", nodes)
    }

    /// Starts a simulated test cluster of `nodes` nodes whose keys are stored in a last-write-wins bucket.
    ///
    /// # Panics
    /// Panics if `nodes` is less than 3.
    #[must_use]
    pub fn last_write_wins(nodes: usize) -> Self {
        Self::with_type("lww", nodes)
    }

    /// Starts a simulated test cluster of `nodes` nodes whose keys are CRDTs.
    ///
    /// # Panics
    /// Panics if `nodes` is less than 3.
    #[must_use]
    pub fn crdts(nodes: usize) -> Self {
        Self::with_type(REDIS_TYPE, nodes)
    }

    fn with_type(bucket_type: &'static str, nodes: usize) -> Self {
        assert!(nodes >= 3, "a scenario needs at least 3 nodes");
        let settings = Settings {
            seed: 0,
            operations: 0,
            nodes,
            replicas: 3,
            depth: 0,
            clients: 0,
            keys: 0,
            max_value_bytes: 100,
            staged: 1_000,
            cached: 0,
            hints: 1 << 30,
            large_value_bytes: 1,
            gc_interval_ms: gramme_step::Limits::DEFAULT.gc_interval_ms,
            fault_interval_factor: 1,
            faults: FaultSet::default(),
            is_mostly_strict: false,
            only_phase: None,
            has_mixed_versions: false,
        };
        let mut cluster = Cluster::new(settings);
        cluster.requests_may_fail = false;
        cluster.bootstrap();
        Self { cluster, bucket_type, write_quorum: Quorum::Majority }
    }

    /// Makes every owner coordinate the puts that it receives, even if they depend on the current value.
    #[must_use]
    pub fn without_routing(mut self) -> Self {
        self.cluster.set_coordinator(&[(self.bucket_type, BUCKET)], CoordinatorScope::Any);
        self
    }

    /// Sets the bucket's quorums to 1, so that provisional replicas serve it.
    #[must_use]
    pub fn with_quorums_of_one(mut self) -> Self {
        self.cluster.set_quorums_of_one(&[(self.bucket_type, BUCKET)]);
        self
    }

    /// Makes puts, deletes and touches wait for `w` replicas instead of a majority.
    pub(crate) fn with_write_quorum(self, w: u8) -> Self {
        Self { write_quorum: Quorum::Count(w), ..self }
    }

    fn key(&self, name: &str) -> Key {
        // Fails only if the caller passes an invalid name, such as an empty one.
        Key::new(self.bucket_type, BUCKET, name).unwrap_or_else(|_| unreachable!("invalid key name"))
    }

    /// Starts a put of `value` through `node`, with `context` and a majority write quorum.
    /// [`Self::wait_for_put`] returns the result.
    pub fn put(&mut self, node: usize, key: &str, context: &[u8], value: u64) -> ClientRequestId {
        self.write(node, key, context, Some(Content::from_body(&value.to_le_bytes())))
    }

    /// Starts a delete of `key` through `node`, with `context`. [`Self::wait_for_put`] returns the result.
    pub fn delete(&mut self, node: usize, key: &str, context: &[u8]) -> ClientRequestId {
        self.write(node, key, context, None)
    }

    /// Starts a touch that makes the current value of `key` expire in one minute. [`Self::wait_for_put`]
    /// returns the result.
    pub fn touch(&mut self, node: usize, key: &str) -> ClientRequestId {
        let change = WriteOp::Touch;
        let expiry = Expiry::After(60_000);
        self.send(node, ClientPut { change, expiry, ..ClientPut::new(self.key(key), None) })
    }

    fn write(&mut self, node: usize, key: &str, context: &[u8], content: Option<Content>) -> ClientRequestId {
        let context = (!context.is_empty()).then(|| Bytes::copy_from_slice(context));
        self.send(node, ClientPut { context, ..ClientPut::new(self.key(key), content) })
    }

    fn send(&mut self, node: usize, put: ClientPut) -> ClientRequestId {
        let options = PutOptions { w: self.write_quorum, timeout_ms: TIMEOUT_MS, ..PutOptions::default() };
        self.cluster.send_request(node, ClientRequest::Put(Box::new(ClientPut { options, ..put })))
    }

    /// Starts a put that runs `command` on a CRDT key through `node`, with majority quorums.
    /// [`Self::wait_for_replies`] returns the result.
    pub fn command(&mut self, node: usize, key: &str, command: Command, timeout_ms: u32) -> ClientRequestId {
        let change = WriteOp::Commands(vec![command]);
        let options = PutOptions { timeout_ms, ..PutOptions::default() };
        let put = ClientPut { change, options, ..ClientPut::new(self.key(key), None) };
        self.cluster.send_request(node, ClientRequest::Put(Box::new(put)))
    }

    /// Starts a script that runs `command` through `node`, and ends `micros` microseconds after it has copied the key.
    /// [`Self::wait_for_replies`] returns the result.
    pub fn slow_script(&mut self, node: usize, key: &str, command: Command, micros: u64) -> ClientRequestId {
        self.cluster.next_script_us = Some(micros);
        let script = Routine::Run(vec![command]).to_command();
        self.command(node, key, script, (micros / 1_000) as u32 + TIMEOUT_MS)
    }

    /// Applies `change` through `node` with R = W = 1, and returns the result of [`Self::wait_for_replies`].
    pub fn write_one(
        &mut self,
        node: usize,
        key: &str,
        change: WriteOp,
    ) -> Option<Result<Replies, PutError>> {
        let options = PutOptions { w: Quorum::One, timeout_ms: TIMEOUT_MS, ..PutOptions::default() };
        let read_options = GetOptions { r: Quorum::One, ..GetOptions::default() };
        let put = ClientPut { change, options, read_options, ..ClientPut::new(self.key(key), None) };
        let request_id = self.cluster.send_request(node, ClientRequest::Put(Box::new(put)));
        self.wait_for_replies(request_id)
    }

    /// Reads `key` through `node` with read quorum `r`. Returns its values, or `None` if the get failed.
    pub fn read_values(&mut self, node: usize, key: &str, r: u8) -> Option<Vec<Value>> {
        let request_id = self.get(node, key, r);
        let Response::Get(Ok(found)) = self.wait_for_response(request_id)? else { return None };
        Some(found.object.contents().map(Content::value).collect())
    }

    /// Waits for the response to a put of CRDT commands. Returns their replies or the put's error, or `None` if
    /// no response arrives.
    pub fn wait_for_replies(&mut self, request_id: ClientRequestId) -> Option<Result<Replies, PutError>> {
        match self.wait_for_response(request_id)? {
            Response::Put(result) => Some(result.map(|stored| stored.replies)),
            _ => None,
        }
    }

    /// Starts a get through `node` with read quorum `r`. [`Self::wait_for_get`] returns the result.
    pub fn get(&mut self, node: usize, key: &str, r: u8) -> ClientRequestId {
        let options = GetOptions { r: Quorum::Count(r), timeout_ms: TIMEOUT_MS, ..GetOptions::default() };
        self.cluster.send_request(node, ClientRequest::Get(ClientGet::new(self.key(key), options)))
    }

    /// Waits for a put's response. Returns the new context, or `None` if the put was not acknowledged.
    pub fn wait_for_put(&mut self, request_id: ClientRequestId) -> Option<Bytes> {
        match self.wait_for_response(request_id)? {
            Response::Put(Ok(stored)) => Some(stored.context),
            _ => None,
        }
    }

    /// Waits for a get's response. Returns the sorted values and the context, or `None` if the get failed.
    pub fn wait_for_get(&mut self, request_id: ClientRequestId) -> Option<(Vec<u64>, Bytes)> {
        match self.wait_for_response(request_id)? {
            Response::Get(Ok(found)) => Some((clients::values(found.object.siblings()), found.context)),
            _ => None,
        }
    }

    pub(crate) fn wait_for_response(&mut self, request_id: ClientRequestId) -> Option<Response> {
        let deadline = self.cluster.now() + OPERATION_TIMEOUT_US;
        while !self.cluster.has_response(request_id) && self.cluster.now() < deadline {
            self.cluster.step();
        }
        self.cluster.take_response(request_id)
    }

    /// Runs the cluster for `micros` microseconds of simulated time.
    pub fn wait(&mut self, micros: u64) {
        let deadline = self.cluster.now() + micros;
        self.cluster.run_until(deadline);
    }

    /// Returns the simulated nodes in two lists: the owners of the test cluster's only partition, and all
    /// other nodes. The owners are in the order in which they coordinate the key named `key`.
    pub fn owners_and_others(&mut self) -> (Vec<usize>, Vec<usize>) {
        self.cluster.owners_and_others(&self.key("key"))
    }

    /// Holds back all further messages of the type `name`, such as `Write` or `ReadReply`, from `from` to
    /// `to`.
    pub fn hold(&mut self, name: &'static str, from: usize, to: usize) {
        self.cluster.hold(HoldRule { name, from, to });
    }

    /// Delivers all held messages and removes all hold rules. Returns the number of messages delivered.
    pub fn release(&mut self) -> usize {
        self.cluster.release()
    }

    /// Pauses a node's process for `micros` microseconds. Its peers close their connections within three
    /// seconds, but it still receives their earlier messages when it resumes.
    pub fn pause(&mut self, node: usize, micros: u64) {
        self.cluster.freeze(node, micros);
    }

    /// Crashes a node's process. Written data is preserved.
    pub fn crash(&mut self, node: usize) {
        self.cluster.kill(node);
    }

    /// Simulates a power failure on a node. Only synced data is guaranteed to survive.
    pub fn lose_power(&mut self, node: usize) {
        self.cluster.lose_power_now(node);
    }

    /// Stops a node and replaces its disk with an empty one.
    pub fn lose_disk(&mut self, node: usize) {
        self.cluster.lose_disk_now(node);
    }

    /// Takes a snapshot of the synced data on a node's disk.
    pub fn take_snapshot(&mut self, node: usize) {
        self.cluster.take_snapshot_now(node);
    }

    /// Stops a node and restores its data directory from the snapshot.
    pub fn roll_back(&mut self, node: usize) {
        self.cluster.roll_back_now(node);
    }

    /// Starts a stopped node of the simulated cluster, then runs the cluster for 100 ms of simulated time.
    pub fn start(&mut self, node: usize) {
        self.cluster.start(node);
        self.wait(100_000);
    }

    /// Starts a stopped node during a network partition, and waits until it no longer waits for its peers.
    pub fn start_isolated(&mut self, node: usize) {
        self.cluster.isolate(node);
        self.start(node);
        self.wait(gramme_replica::PROVISIONAL_DELAY_US);
    }

    /// Ends the network partition of [`Self::start_isolated`].
    pub fn reconnect(&mut self, node: usize) {
        self.cluster.reconnect(node);
    }

    /// Enables the setting `allow_provisional_updates` from a node's next start.
    pub fn allow_provisional_updates(&mut self, node: usize) {
        self.cluster.accept_rollback_risk(node);
    }

    /// Returns the simulated time, in microseconds.
    #[must_use]
    pub const fn now_us(&self) -> u64 {
        self.cluster.now()
    }

    /// Returns a node's statistics, or `None` if the node is not running.
    #[must_use]
    pub fn stats(&self, node: usize) -> Option<Stats> {
        self.cluster.stats(node)
    }
}
