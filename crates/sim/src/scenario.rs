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
//! let context = cluster.stored(first).expect("two of three nodes are enough");
//! let second = cluster.put(1, "key", &context, 8);
//! cluster.stored(second).expect("all are up");
//! assert_eq!(cluster.release(), 1, "the message that was held back");
//! let read = cluster.get(1, "key", 3);
//! assert_eq!(cluster.found(read).map(|(values, _)| values), Some(vec![8]));
//! ```

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, Response, Stats};
use gramme_object::{Change, Content, Expiry, Key};
use gramme_quorum::{GetOptions, PutOptions, Threshold};
use gramme_step::Ticket;

use crate::clients::{self, TIMEOUT};
use crate::cluster::{Cluster, Hold};
use crate::fault::FaultSet;
use crate::settings::Settings;

/// The maximum duration of an operation, in microseconds of simulated time.
const PATIENCE: u64 = 3_000_000;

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
            largest: 100,
            staged: 1_000,
            cached: 0,
            hints: 1 << 30,
            large: 1,
            calm: 1,
            faults: FaultSet::default(),
        };
        let mut cluster = Cluster::new(settings);
        cluster.found();
        Self { cluster, bucket_type }
    }

    fn key(&self, name: &str) -> Key {
        // The parts are short. An empty name is the caller's mistake.
        Key::new(self.bucket_type, "scenario", name).unwrap_or_else(|_| unreachable!("a key's name"))
    }

    /// Writes `value` through `node` with a context, at W = quorum. [`Self::stored`] returns the answer.
    pub fn put(&mut self, node: usize, key: &str, context: &[u8], value: u64) -> Ticket {
        self.write(node, key, context, Some(Content::from_body(&value.to_le_bytes())))
    }

    /// Deletes a key through `node` with a context, like [`Self::put`].
    pub fn delete(&mut self, node: usize, key: &str, context: &[u8]) -> Ticket {
        self.write(node, key, context, None)
    }

    /// Gives the present value another expiry, a minute from now, like [`Self::put`].
    pub fn touch(&mut self, node: usize, key: &str) -> Ticket {
        let (change, expiry) = (Change::Touch, Expiry::After(60_000));
        self.send(node, ClientPut { change, expiry, ..ClientPut::new(self.key(key), None) })
    }

    fn write(&mut self, node: usize, key: &str, context: &[u8], content: Option<Content>) -> Ticket {
        let context = (!context.is_empty()).then(|| Bytes::copy_from_slice(context));
        self.send(node, ClientPut { context, ..ClientPut::new(self.key(key), content) })
    }

    fn send(&mut self, node: usize, put: ClientPut) -> Ticket {
        let options = PutOptions { w: Threshold::Quorum, timeout: TIMEOUT, ..PutOptions::default() };
        self.cluster.ask_directly(node, ClientRequest::Put(Box::new(ClientPut { options, ..put })))
    }

    /// Reads through `node` at R = `r`. [`Self::found`] returns the answer.
    pub fn get(&mut self, node: usize, key: &str, r: u8) -> Ticket {
        let options = GetOptions { r: Threshold::Count(r), timeout: TIMEOUT, ..GetOptions::default() };
        self.cluster.ask_directly(node, ClientRequest::Get(ClientGet::new(self.key(key), options)))
    }

    /// Waits for a put's answer. Returns its context, or nothing if the put was not acknowledged.
    pub fn stored(&mut self, ticket: Ticket) -> Option<Bytes> {
        match self.answer(ticket)? {
            Response::Put(Ok(stored)) => Some(stored.context),
            _ => None,
        }
    }

    /// Waits for a get's answer. Returns its values, sorted, and its context.
    pub fn found(&mut self, ticket: Ticket) -> Option<(Vec<u64>, Bytes)> {
        match self.answer(ticket)? {
            Response::Get(Ok(found)) => Some((clients::values(&found.object), found.context)),
            _ => None,
        }
    }

    pub(crate) fn answer(&mut self, ticket: Ticket) -> Option<Response> {
        let until = self.cluster.now() + PATIENCE;
        while !self.cluster.has_answer(ticket) && self.cluster.now() < until {
            self.cluster.turn();
        }
        self.cluster.take_answer(ticket)
    }

    /// Runs the cluster for `micros` microseconds of simulated time.
    pub fn wait(&mut self, micros: u64) {
        let until = self.cluster.now() + micros;
        self.cluster.turn_until(until);
    }

    /// The nodes that own the keys, and the others.
    pub fn owners_and_others(&mut self) -> (Vec<usize>, Vec<usize>) {
        self.cluster.owners_and_others()
    }

    /// From now on, holds back messages of this name from one node to another. Names are such as `Write` or `ReadReply`.
    pub fn hold(&mut self, name: &'static str, from: usize, to: usize) {
        self.cluster.hold(Hold { name, from, to });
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
    pub fn cut_power(&mut self, node: usize) {
        self.cluster.cut_power_now(node);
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
