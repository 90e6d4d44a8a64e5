//! A simulated cluster that a test drives step by step, to reproduce a known interleaving.
//!
//! There are no random faults and no clients. The test starts operations, holds back messages by their names, releases them
//! later, ends processes or cuts their power, and checks the answers.
//!
//! ```
//! use gramme_sim::Scenario;
//!
//! let mut cluster = Scenario::new(3);
//! // Node 1 does not get the first write. A client that has read it replaces it there all the same.
//! cluster.hold("Write", 0, 1);
//! let first = cluster.put(0, "key", b"", 7);
//! let context = cluster.wait_for_put(first).expect("two of three nodes are enough");
//! let second = cluster.put(1, "key", &context, 8);
//! cluster.wait_for_put(second).expect("all are up");
//! assert_eq!(cluster.release(), 1, "the message that was held back");
//! let read = cluster.get(1, "key", 3);
//! assert_eq!(cluster.wait_for_get(read).map(|(values, _)| values), Some(vec![8]));
//! ```

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, Response, Stats};
use gramme_object::{Content, Expiry, Key, WriteOp};
use gramme_quorum::{GetOptions, PutOptions, Quorum};
use gramme_step::ClientRequestId;

use crate::clients::{self, TIMEOUT_MS};
use crate::cluster::{Cluster, HoldRule};
use crate::fault::FaultSet;
use crate::settings::Settings;

/// The maximum duration of an operation, in microseconds of simulated time.
const OPERATION_TIMEOUT_US: u64 = 3_000_000;

/// A cluster without random faults.
pub struct Scenario {
    pub(crate) cluster: Cluster,
    bucket_type: &'static str,
}

impl std::fmt::Debug for Scenario {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scenario").finish_non_exhaustive()
    }
}

impl Scenario {
    /// Starts and connects nodes 0 to `nodes` - 1, with N = 3 and one partition.
    ///
    /// # Panics
    /// With fewer than three nodes.
    #[must_use]
    pub fn new(nodes: usize) -> Self {
        Self::with_type("default", nodes)
    }

    /// The same, with keys of a bucket that shows only the last writer.
    ///
    /// # Panics
    /// With fewer than three nodes.
    #[must_use]
    pub fn last_write_wins(nodes: usize) -> Self {
        Self::with_type("lww", nodes)
    }

    fn with_type(bucket_type: &'static str, nodes: usize) -> Self {
        assert!(nodes >= 3, "N is 3");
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
            fault_interval_factor: 1,
            faults: FaultSet::default(),
        };
        let mut cluster = Cluster::new(settings);
        cluster.bootstrap();
        Self { cluster, bucket_type }
    }

    fn key(&self, name: &str) -> Key {
        // The parts are short. An empty name is the caller's mistake.
        Key::new(self.bucket_type, "scenario", name).unwrap_or_else(|_| unreachable!("a key's name"))
    }

    /// Writes `value` through `node` with a context, at W = quorum. [`Self::wait_for_put`] returns the answer.
    pub fn put(&mut self, node: usize, key: &str, context: &[u8], value: u64) -> ClientRequestId {
        self.write(node, key, context, Some(Content::from_body(&value.to_le_bytes())))
    }

    /// Deletes a key through `node` with a context, like [`Self::put`].
    pub fn delete(&mut self, node: usize, key: &str, context: &[u8]) -> ClientRequestId {
        self.write(node, key, context, None)
    }

    /// Gives the present value another expiry, a minute from now, like [`Self::put`].
    pub fn touch(&mut self, node: usize, key: &str) -> ClientRequestId {
        let (change, expiry) = (WriteOp::Touch, Expiry::After(60_000));
        self.send(node, ClientPut { change, expiry, ..ClientPut::new(self.key(key), None) })
    }

    fn write(&mut self, node: usize, key: &str, context: &[u8], content: Option<Content>) -> ClientRequestId {
        let context = (!context.is_empty()).then(|| Bytes::copy_from_slice(context));
        self.send(node, ClientPut { context, ..ClientPut::new(self.key(key), content) })
    }

    fn send(&mut self, node: usize, put: ClientPut) -> ClientRequestId {
        let options = PutOptions { w: Quorum::Majority, timeout_ms: TIMEOUT_MS, ..PutOptions::default() };
        self.cluster.send_request(node, ClientRequest::Put(Box::new(ClientPut { options, ..put })))
    }

    /// Reads through `node` at R = `r`. [`Self::found`] returns the answer.
    pub fn get(&mut self, node: usize, key: &str, r: u8) -> ClientRequestId {
        let options = GetOptions { r: Quorum::Count(r), timeout_ms: TIMEOUT_MS, ..GetOptions::default() };
        self.cluster.send_request(node, ClientRequest::Get(ClientGet::new(self.key(key), options)))
    }

    /// Waits for a put's answer. Returns its context, or nothing if the put was not acknowledged.
    pub fn wait_for_put(&mut self, request_id: ClientRequestId) -> Option<Bytes> {
        match self.wait_for_response(request_id)? {
            Response::Put(Ok(stored)) => Some(stored.context),
            _ => None,
        }
    }

    /// Waits for a get's answer. Returns its values, sorted, and its context.
    pub fn wait_for_get(&mut self, request_id: ClientRequestId) -> Option<(Vec<u64>, Bytes)> {
        match self.wait_for_response(request_id)? {
            Response::Get(Ok(found)) => Some((clients::values(&found.object), found.context)),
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

    /// The nodes that own the keys, and the others.
    pub fn owners_and_others(&mut self) -> (Vec<usize>, Vec<usize>) {
        self.cluster.owners_and_others()
    }

    /// From now on, holds back messages of this name from one node to another. Names are such as `Write` or `ReadReply`.
    pub fn hold(&mut self, name: &'static str, from: usize, to: usize) {
        self.cluster.hold(HoldRule { name, from, to });
    }

    /// Sends all held messages, and holds back no more. Returns their number.
    pub fn release(&mut self) -> usize {
        self.cluster.release()
    }

    /// Ends a node's process. Written data stays.
    pub fn crash(&mut self, node: usize) {
        self.cluster.kill(node);
    }

    /// Cuts a node's power. Only synced data stays for certain.
    pub fn lose_power(&mut self, node: usize) {
        self.cluster.lose_power_now(node);
    }

    /// Ends a node's process, and replaces its disk by an empty one.
    pub fn lose_disk(&mut self, node: usize) {
        self.cluster.lose_disk_now(node);
    }

    /// Saves what is on a node's disk.
    pub fn take_snapshot(&mut self, node: usize) {
        self.cluster.take_snapshot_now(node);
    }

    /// Ends a node's process, and puts its snapshot in the place of its directory.
    pub fn roll_back(&mut self, node: usize) {
        self.cluster.roll_back_now(node);
    }

    /// Starts a node.
    pub fn start(&mut self, node: usize) {
        self.cluster.start(node);
        self.wait(100_000);
    }

    /// The counters of a running node.
    #[must_use]
    pub fn stats(&self, node: usize) -> Option<Stats> {
        self.cluster.stats(node)
    }
}
