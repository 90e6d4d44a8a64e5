//! Clients that watch the keys and pages that other clients write, and the checks of what they receive.
//!
//! Under faults, every watcher must have the state that a get returns within ten seconds after the replicas have
//! converged, even if all notifications between nodes are dropped. On a cluster without faults, it must have that
//! state long before its periodic read.
//!
//! The reads of a watch repair replicas, which could hide bugs in other repair mechanisms. Only a quarter of the runs
//! therefore have watchers.

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, ClientWatch, LWW_TYPE, MAX_WAIT_MS, Response};
use gramme_object::{
    Content, DEFAULT_TYPE, ETag, Expiry, GROUPED_TYPE, Key, Precondition, REDIS_TYPE, STRICT_TYPE,
    VisibleObject, object_etag,
};
use gramme_quorum::{GetError, GetOptions};
use gramme_step::{ClientRequestId, Input};
use gramme_wire::client::RangeQuery;
use gramme_wire::peer::KeyRange;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Cluster;
use super::data_types::key_in;
use super::pending::Requester;
use crate::clients::TIMEOUT_MS;
use crate::event::Event;
use crate::fault::FaultSet;
use crate::history::RuntimeViolation;
use crate::random::{Rng, fork};
use crate::settings::Settings;

/// The time in which a watcher must receive a state that stays, in microseconds.
const MAX_DELAY_US: u64 = 10_000_000;
/// The same time on a cluster without faults. It includes the lifetime of expiring values.
const MAX_HEALTHY_DELAY_US: u64 = 1_000_000;
/// The delay before a watcher repeats a request that failed or was lost with its node, in microseconds.
const RETRY_DELAY_US: u64 = 200_000;

/// The values of a key, or of all keys of a page. Unlike an ETag, they do not change when a tombstone is collected.
type Values = Vec<Bytes>;

/// The state of the watchers of a run.
#[derive(Debug)]
pub(super) struct Watchers {
    rng: Rng,
    is_enabled: bool,
    /// Whether the network drops all messages that report a change.
    pub(super) drops_notifications: bool,
    all: Vec<Watcher>,
}

#[derive(Debug)]
struct Watcher {
    key: Key,
    key_range: Option<KeyRange>,
    /// The ETag of the last received state, or `None` if the key had no value.
    tag: Option<String>,
    values: Values,
    context: Option<Bytes>,
    request_id: Option<ClientRequestId>,
    /// The time of the watcher's next step. Events for other times are out of date.
    next_step: u64,
}

impl Watchers {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: fork(seed, "watchers"), is_enabled: false, drops_notifications: false, all: Vec::new() }
    }
}

fn options() -> GetOptions {
    GetOptions { timeout_ms: TIMEOUT_MS, ..GetOptions::default() }
}

/// Returns the ETag that a watcher keeps for the result of a read, or the read's error.
fn tag_of(response: &Response) -> Result<Option<String>, &GetError> {
    match response {
        Response::Get(result) => {
            result.as_ref().map(|found| found.object.has_value().then(|| object_etag(&found.object)))
        }
        Response::Range(result) => result.as_ref().map(|page| Some(page.etag())),
        other => unreachable!("{other:?} is not the result of a read"),
    }
}

/// Returns the values in the result of a read, or `None` if the read failed.
fn values_of(response: &Response) -> Option<Values> {
    let objects = match response {
        Response::Get(Ok(found)) => vec![&found.object],
        Response::Range(Ok(page)) => page.items.iter().map(|(_, found)| &found.object).collect(),
        _ => return None,
    };
    let contents = objects.into_iter().flat_map(VisibleObject::contents);
    Some(contents.map(|content| Bytes::copy_from_slice(content.as_bytes())).collect())
}

impl Cluster {
    pub(super) fn maybe_enable_watchers(&mut self) {
        let watchers = &mut self.watchers;
        watchers.is_enabled = watchers.rng.random_range(0..4) == 0;
        watchers.drops_notifications = watchers.rng.random();
    }

    /// Starts a watcher for the key that `request` writes or the page that it reads, if it is the first in its bucket.
    pub(super) fn maybe_watch(&mut self, request: &ClientRequest) {
        let (key, key_range) = match request {
            _ if !self.watchers.is_enabled => return,
            ClientRequest::Put(put) => (&put.key, None),
            ClientRequest::Range(query) => (&query.prefix, Some(&query.key_range)),
            _ => return,
        };
        let is_similar = |other: &Watcher| {
            (other.key.bucket_type(), other.key.bucket(), other.key_range.is_some())
                == (key.bucket_type(), key.bucket(), key_range.is_some())
        };
        if !self.watchers.all.iter().any(is_similar) {
            // Large pages are slow to simulate.
            let key_range =
                key_range.map(|key_range| KeyRange { limit: key_range.limit.min(20), ..key_range.clone() });
            self.add_watcher(key.clone(), key_range);
        }
    }

    fn add_watcher(&mut self, key: Key, key_range: Option<KeyRange>) {
        self.watchers.all.push(Watcher {
            key,
            key_range,
            tag: None,
            values: Vec::new(),
            context: None,
            request_id: None,
            next_step: 0,
        });
        self.schedule_watcher(self.watchers.all.len() - 1, 1);
    }

    fn schedule_watcher(&mut self, index: usize, after: u64) {
        self.watchers.all[index].next_step = self.now + after;
        self.schedule(after, Event::Watcher(index));
    }

    /// Sends a watcher's next request to a random node, unless it is waiting at a member of the cluster.
    pub(super) fn advance_watcher(&mut self, index: usize) {
        let Some(watcher) = self.watchers.all.get(index).filter(|watcher| watcher.next_step == self.now)
        else {
            return;
        };
        let pending = watcher.request_id.and_then(|request_id| self.pending_requests.get(&request_id));
        let is_waiting = pending.is_some_and(|pending| !self.nodes[pending.node].is_removed);
        self.schedule_watcher(index, RETRY_DELAY_US);
        if is_waiting {
            return;
        }
        self.cancel_watcher(index);
        let live_nodes = self.live_nodes();
        let request_id = self.new_request_id();
        let Some(&node) = live_nodes.choose(&mut self.watchers.rng) else { return };
        let watcher = &mut self.watchers.all[index];
        watcher.request_id = Some(request_id);
        let if_none_match = watcher.tag.clone().map(|tag| vec![ETag::Strong(tag)]);
        let watch = ClientWatch {
            client: 0,
            key: watcher.key.clone(),
            key_range: watcher.key_range.clone(),
            options: GetOptions { session: watcher.context.iter().cloned().collect(), ..options() },
            // A watcher without a tag does not know yet whether its page is empty.
            wait_ms: if watcher.key_range.is_some() && if_none_match.is_none() { 0 } else { MAX_WAIT_MS },
            precondition: Precondition { if_none_match, ..Precondition::default() },
        };
        self.submit(Requester::Watcher(index), node, request_id, ClientRequest::Watch(Box::new(watch)));
    }

    /// Cancels a watcher's request, if a node still holds it.
    fn cancel_watcher(&mut self, index: usize) {
        if let Some(request_id) = self.watchers.all[index].request_id.take()
            && let Some(pending) = self.pending_requests.get(&request_id)
            && let Some(replica) = &self.nodes[pending.node].replica
        {
            let node = pending.node;
            let shard = replica.shard_of(&pending.request);
            self.input_at(node, shard, Input::CancelWatch(request_id));
        }
    }

    pub(super) fn on_watch_response(
        &mut self,
        index: usize,
        request_id: ClientRequestId,
        response: &Response,
    ) {
        let is_waiting = |watcher: &&mut Watcher| watcher.request_id == Some(request_id);
        let Some(watcher) = self.watchers.all.get_mut(index).filter(is_waiting) else { return };
        match tag_of(response) {
            Ok(tag) => {
                watcher.tag = tag;
                watcher.values = values_of(response).unwrap_or_default();
                if let Response::Get(Ok(found)) = response {
                    watcher.context = Some(found.context.clone());
                }
                let after = self.watchers.rng.random_range(10..2_000);
                self.schedule_watcher(index, after);
            }
            Err(GetError::SessionNotSatisfied) => watcher.context = None,
            Err(_) => {}
        }
    }

    /// Reads what each watcher watches. Returns the values, with `None` for a read that failed.
    fn read_watched(&mut self) -> Vec<Option<Values>> {
        let node = self.live_nodes()[0];
        let count = self.watchers.all.len();
        let read = |index: usize| {
            let Watcher { key, key_range, .. } = &self.watchers.all[index];
            let key = key.clone();
            let options = options();
            let request = match key_range.clone() {
                Some(key_range) => {
                    ClientRequest::Range(Box::new(RangeQuery { prefix: key, key_range, options }))
                }
                None => ClientRequest::Get(ClientGet::new(key, options)),
            };
            let request_id = self.send_request(node, request);
            while self.pending_requests.contains_key(&request_id) && self.step() {}
            values_of(&self.responses.remove(&request_id)?)
        };
        (0..count).map(read).collect()
    }

    /// Checks that after `delay_us`, each watcher has the state that a read returns, unless that state has changed
    /// since `before` was read.
    fn assert_watched(&mut self, before: &[Option<Values>], delay_us: u64) {
        self.run_until(self.now + delay_us);
        let received: Vec<_> = self.watchers.all.iter().map(|watcher| watcher.values.clone()).collect();
        for (index, read) in self.read_watched().into_iter().enumerate() {
            let has_stayed = before.get(index).is_none_or(|before| *before == read);
            if let Some(values) = read.filter(|values| has_stayed && *values != received[index]) {
                let description = format!(
                    "after {delay_us} µs, a read returns {values:?} but {:?} had {:?}",
                    self.watchers.all[index], received[index]
                );
                self.record_violation(RuntimeViolation::NoProgress(description));
            }
        }
    }

    /// Checks that all watchers catch up with the converged replicas, and then stops them.
    pub(super) fn assert_watchers_caught_up(&mut self) {
        if !std::mem::take(&mut self.watchers.is_enabled) {
            return;
        }
        let before = self.read_watched();
        self.assert_watched(&before, MAX_DELAY_US);
        for index in 0..self.watchers.all.len() {
            self.cancel_watcher(index);
        }
        self.watchers.all.clear();
    }

    /// Checks on a new cluster without faults that no watcher needs its periodic read. Runs for an eighth of the seeds.
    pub(super) fn assert_watchers_are_woken(&mut self) {
        if self.watchers.rng.random_range(0..8) != 0 {
            return;
        }
        let mut cluster = Self::new(Settings { clients: 0, faults: FaultSet::default(), ..self.settings });
        cluster.bootstrap();
        // Reads of strict keys and of expiring values need the peers' heartbeats.
        cluster.run_until(cluster.now + 3_000_000);
        let key = |bucket_type, name: &str| key_in(bucket_type, "watched", format!("ann/{name}"));
        let mut keys = [DEFAULT_TYPE, LWW_TYPE, REDIS_TYPE, STRICT_TYPE, GROUPED_TYPE]
            .map(|bucket_type| key(bucket_type, "1"))
            .to_vec();
        for key in &keys {
            cluster.add_watcher(key.clone(), None);
        }
        cluster
            .add_watcher(key(GROUPED_TYPE, ""), Some(KeyRange { after: None, is_reversed: false, limit: 2 }));
        keys.extend(["0", "2"].map(|name| key(GROUPED_TYPE, name)));
        for _ in 0..4 {
            for _ in 0..20 {
                cluster.write_watched(&keys);
            }
            cluster.assert_watched(&[], MAX_HEALTHY_DELAY_US);
        }
        self.trace.update(cluster.trace.finalize().as_bytes());
        self.history.violations.append(&mut cluster.history.violations);
    }

    /// Puts or deletes one of `keys` through a random node, and lets a short time pass. Some values expire.
    fn write_watched(&mut self, keys: &[Key]) {
        let live_nodes = self.live_nodes();
        let rng = &mut self.watchers.rng;
        let (Some(&node), Some(key)) = (live_nodes.choose(rng), keys.choose(rng)) else { return };
        let put = ClientPut::new(key.clone(), Some(Content::from_body(self.now.to_string().as_bytes())));
        let put = match rng.random_range(0..4) {
            0 => ClientPut::new(key.clone(), None),
            1 => ClientPut { expiry: Expiry::After(300), ..put },
            _ => put,
        };
        let pause = rng.random_range(0..10_000);
        self.send_and_ignore(node, ClientRequest::Put(Box::new(put)));
        self.run_until(self.now + pause);
    }
}
