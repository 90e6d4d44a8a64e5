//! The workload on secondary indexes: clients update documents and hashes, and page through queries, while indexes are
//! created and dropped and faults are injected.
//!
//! A key is *settled* while all of its writes have been acknowledged by a primary quorum. Every quorum read then returns the
//! same value, so a complete query makes a *claim* about it: the terms that the query returned are exactly its matching terms.
//! The read that precedes the key's next write checks the claims. An earlier read would repair the replicas, and so hide the
//! faults that matter.
//!
//! Two further checks need no settled keys. The rows of each ready build must follow from the objects on its disk. At the end,
//! when the replicas have converged, queries must be exact for all keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{
    ClientGet, ClientPut, ClientRequest, GetResult, IndexResult, LWW_TYPE, PropertiesChange, Response, Scope,
};
use gramme_index::{Condition, Definition, Field, FieldType, Index, IndexName, Query, stored_rows};
use gramme_object::{
    Command, Content, DEFAULT_TYPE, Expiry, GROUPED_TYPE, Key, Object, REDIS_TYPE, STRICT_TYPE, Value,
    VisibleObject, WriteOp,
};
use gramme_quorum::{GetOptions, Quorum, RetryClass};
use gramme_step::{ClientRequestId, IndexRow};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::data_types::{key_in, new_put};
use super::finish::CONVERGENCE_TIMEOUT_US;
use super::pending::INDEXED_BUCKET;
use super::{Cluster, node_of};
use crate::clients::TIMEOUT_MS;
use crate::crdt_model::Consistency;
use crate::history::RuntimeViolation;
use crate::random::{Rng, fork};
use crate::settings::partitioner;

/// The bucket types, of which each run uses one.
const BUCKET_TYPES: [&str; 6] = [DEFAULT_TYPE, LWW_TYPE, GROUPED_TYPE, STRICT_TYPE, REDIS_TYPE, REDIS_TYPE];
/// The number of keys that are being written. One that can no longer settle is replaced, up to `MAX_KEYS` in total.
const ACTIVE_KEYS: usize = 10;
pub(super) const MAX_KEYS: usize = 40;
/// The values of the fields `a`, a string, and `b`, a number. Single digits have the same order in both types.
const VALUES: RangeInclusive<i64> = 0..=3;

/// The values of an index's fields, without a missing second one.
type Term = Vec<i64>;

/// The state of the workload on secondary indexes.
#[derive(Debug)]
pub(super) struct IndexWorkload {
    name: IndexName,
    rng: Rng,
    keys: Vec<IndexedKey>,
    query: Option<RunningQuery>,
    /// Whether all faults are healed and all replicas are equal.
    has_converged: bool,
}

#[derive(Debug)]
struct IndexedKey {
    key: Key,
    stage: Stage,
    /// Whether the value may change without another write: one had an unknown outcome, may be lost, or expires.
    is_uncertain: bool,
    /// Whether the last writes were concurrent, and one was a delete. A hash may then lack `b` only in their merge.
    has_concurrent_delete: bool,
    /// The time at which the last write was seen to have ended.
    written_at: u64,
    claims: Vec<Claim>,
}

#[derive(Debug)]
enum Stage {
    Idle,
    Reading(ClientRequestId),
    /// One write, or two concurrent ones.
    Writing(Vec<ClientRequestId>),
}

/// The terms that a query asks for.
#[derive(Clone, Debug)]
struct Search {
    index: Arc<Index>,
    /// The range of the first field.
    range: RangeInclusive<i64>,
    group: Option<Bytes>,
}

#[derive(Debug)]
struct Claim {
    search: Search,
    terms: BTreeSet<Term>,
}

#[derive(Debug)]
struct RunningQuery {
    search: Search,
    query: Query,
    started_at: u64,
    items: Vec<(Term, Key)>,
    /// The request for the current page, and its node.
    request_id: ClientRequestId,
    node: usize,
}

impl IndexWorkload {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = fork(seed, "indexes");
        let bucket_type = BUCKET_TYPES[rng.random_range(0..BUCKET_TYPES.len())];
        let name = IndexName::new(bucket_type, INDEXED_BUCKET, "index")
            .unwrap_or_else(|_| unreachable!("a valid name"));
        Self { name, rng, keys: Vec::new(), query: None, has_converged: false }
    }

    /// Returns the number of a key to write, which may be a new one.
    fn choose_key(&mut self) -> usize {
        let active: Vec<_> = (0..self.keys.len()).filter(|number| !self.keys[*number].is_uncertain).collect();
        if active.len() >= ACTIVE_KEYS || self.keys.len() == MAX_KEYS {
            return active
                .choose(&mut self.rng)
                .copied()
                .unwrap_or_else(|| self.rng.random_range(0..MAX_KEYS));
        }
        let number = self.keys.len();
        let key = key_in(&self.name.bucket_type, INDEXED_BUCKET, format!("{}/{number}", number % 2));
        self.keys.push(IndexedKey {
            key,
            stage: Stage::Idle,
            is_uncertain: false,
            has_concurrent_delete: false,
            written_at: 0,
            claims: Vec::new(),
        });
        number
    }

    fn random_definition(&mut self) -> Definition {
        let a = Field { name: "a".to_owned(), field_type: FieldType::String };
        let b = Field { name: "b".to_owned(), field_type: FieldType::Number };
        let fields = [vec![a.clone()], vec![b.clone()], vec![a, b]][self.rng.random_range(0..3)].clone();
        let is_per_group = self.name.bucket_type == GROUPED_TYPE && self.rng.random();
        Definition { fields, is_per_group, ..Definition::default() }
    }

    /// Returns a write to key `number`. Concurrent writes to a hash change only `a`, because a term that they produce together
    /// may be missed.
    fn random_write(&mut self, number: usize, is_concurrent: bool) -> WriteOp {
        let key = &self.keys[number].key;
        let rng = &mut self.rng;
        let [a, b, other] = [(); 3].map(|()| rng.random_range(VALUES));
        let document = match rng.random_range(0..8) {
            0 => "not JSON".to_owned(),
            1 => format!(r#"{{"a":["{a}","{other}"],"b":{b}}}"#),
            2 => format!(r#"{{"a":{a},"b":null}}"#),
            _ => format!(r#"{{"b":{b},"a":"{a}"}}"#),
        };
        let content = Content::from_body(document.as_bytes());
        if !key.is_crdt() {
            return if rng.random_range(0..6) == 0 { WriteOp::Delete } else { WriteOp::Put(content) };
        }
        let field = |name: &'static str, value: i64| (Bytes::from(name), Bytes::from(value.to_string()));
        let command = match rng.random_range(0..if is_concurrent { 6 } else { 12 }) {
            0 => Command::Delete,
            _ if number.is_multiple_of(3) => Command::set(content, Expiry::Never),
            1 => Command::RemoveFields(["a".into()].into()),
            2..6 => Command::SetFields([field("a", a)].into()),
            6 => Command::Increment { field: Some("b".into()), by: 1 },
            7 => Command::SetFields([field("b", b)].into()),
            8 => Command::RemoveFields(["b".into()].into()),
            // Enough fields that later writes are stored as patches.
            _ => Command::SetFields(
                [("a", a), ("b", b), ("c", 1), ("d", 1), ("e", 1)]
                    .map(|(name, value)| field(name, value))
                    .into(),
            ),
        };
        WriteOp::Commands(vec![command])
    }

    fn random_search(&mut self, index: Arc<Index>) -> Search {
        let [one, other] = [(); 2].map(|()| self.rng.random_range(VALUES));
        let range = if self.rng.random() { 0..=9 } else { one.min(other)..=one.max(other) };
        let group = index.definition.is_per_group.then(|| self.rng.random_range(0..2).to_string().into());
        Search { index, range, group }
    }
}

impl Search {
    fn to_query(&self, rng: &mut Rng) -> Query {
        let [first, last] =
            [self.range.start(), self.range.end()].map(|bound| Bytes::from(bound.to_string()));
        Query {
            conditions: match first == last {
                true => vec![Condition::Equal(first)],
                false => vec![Condition::AtLeast(first), Condition::AtMost(last)],
            },
            group: self.group.clone(),
            is_reversed: rng.random(),
            with_values: rng.random(),
            limit: [1, 3, 100][rng.random_range(0..3)],
            timeout_ms: TIMEOUT_MS,
            ..Query::new(self.index.name.clone())
        }
    }

    /// Returns the matching terms of a value. It shares no code with the index.
    fn terms_of(&self, key: &Key, object: &VisibleObject) -> BTreeSet<Term> {
        let mut terms = BTreeSet::new();
        for content in object.contents() {
            let mut prefixes = vec![Term::new()];
            for (position, Field { name, .. }) in self.index.definition.fields.iter().enumerate() {
                let values = field_values(content, name);
                if values.is_empty() && position > 0 {
                    break;
                }
                let extend = |prefix: &Term| {
                    values.iter().map(|value| [&prefix[..], &[*value]].concat()).collect::<Vec<_>>()
                };
                prefixes = prefixes.iter().flat_map(extend).collect();
            }
            terms.extend(prefixes);
        }
        let is_in_group = self.group.as_ref().is_none_or(|group| key.group() == Some(group));
        terms.retain(|term| is_in_group && self.range.contains(&term[0]));
        terms
    }
}

fn field_values(content: &Content, name: &str) -> Vec<i64> {
    let texts: Vec<String> = match content.value() {
        Value::Hash(fields) => {
            fields.get(name.as_bytes()).map(|text| text.escape_ascii().to_string()).into_iter().collect()
        }
        Value::String(string) => {
            let value =
                &serde_json::from_slice::<serde_json::Value>(string.as_body()).unwrap_or_default()[name];
            value
                .as_array()
                .map_or(std::slice::from_ref(value), Vec::as_slice)
                .iter()
                .map(ToString::to_string)
                .collect()
        }
        _ => Vec::new(),
    };
    texts.iter().filter_map(|text| text.trim_matches('"').parse().ok()).collect()
}

impl RunningQuery {
    /// Appends the items of a page. Returns a description of the first one that is wrong by itself or out of order.
    fn add_page(&mut self, page: &IndexResult) -> Option<String> {
        for item in &page.items {
            let term: Term = item.term.values().filter_map(|value| value.to_string().parse().ok()).collect();
            let has_term = |found: &GetResult| self.search.terms_of(&item.key, &found.object).contains(&term);
            let is_right = item.value.as_ref().map_or(!self.query.with_values, has_term);
            let entry = (term, item.key.clone());
            let order = |(term, key): &(Term, Key)| (term.clone(), key.key().to_vec());
            let follows = |last| {
                order(last) != order(&entry) && (order(last) > order(&entry)) == self.query.is_reversed
            };
            if !is_right || !self.items.last().is_none_or(follows) {
                return Some(format!("{item:?} is wrong or out of order"));
            }
            self.items.push(entry);
        }
        (page.items.len() > self.query.limit as usize)
            .then(|| format!("a page has {} items", page.items.len()))
    }

    fn claim_about(&self, key: &Key) -> Claim {
        let terms = self.items.iter().filter(|(_, other)| other == key).map(|(term, _)| term.clone());
        Claim { search: self.search.clone(), terms: terms.collect() }
    }
}

impl Cluster {
    /// Occasionally advances the writes and the query, and creates or drops the index.
    pub(super) fn maybe_use_index(&mut self) {
        let Some(&node) = self.live_nodes().choose(&mut self.indexes.rng) else { return };
        for number in 0..self.indexes.keys.len() {
            self.advance_indexed_key(number);
        }
        self.advance_index_query();
        let index = self.index_at(node);
        match (self.indexes.rng.random_range(0..1_024), index) {
            (0..64, _) => {
                let number = self.indexes.choose_key();
                if matches!(self.indexes.keys[number].stage, Stage::Idle) {
                    let request_id = self.read_indexed_key(node, number);
                    self.indexes.keys[number].stage = Stage::Reading(request_id);
                }
            }
            (64..128, Some(index)) if self.indexes.query.is_none() => {
                self.assert_index_rows(node);
                let search = self.indexes.random_search(index);
                self.start_index_query(node, search);
            }
            (128, Some(_)) => {
                self.change_index(node, PropertiesChange::DropIndex);
                // Other nodes may see only the second change.
                if self.indexes.rng.random() {
                    self.create_index(node);
                }
            }
            (64..80, None) => self.create_index(node),
            _ => {}
        }
    }

    /// Returns the index as `node` knows it.
    fn index_at(&self, node: usize) -> Option<Arc<Index>> {
        self.nodes[node].replica.as_ref()?.index_builds().pop().map(|build| build.index)
    }

    fn create_index(&mut self, node: usize) {
        let definition = self.indexes.random_definition();
        self.change_index(node, PropertiesChange::CreateIndex(definition));
    }

    fn change_index(&mut self, node: usize, change: PropertiesChange) {
        let scope = Scope::index(&self.indexes.name);
        self.send_and_ignore(node, ClientRequest::SetProperties { scope, change, timeout_ms: TIMEOUT_MS });
    }

    fn read_indexed_key(&mut self, node: usize, number: usize) -> ClientRequestId {
        let options = GetOptions {
            r: Quorum::Majority,
            sloppy: Some(false),
            timeout_ms: TIMEOUT_MS,
            ..GetOptions::default()
        };
        self.send_request(
            node,
            ClientRequest::Get(ClientGet::new(self.indexes.keys[number].key.clone(), options)),
        )
    }

    /// Handles the end of a key's read, which starts its writes, or the end of those.
    fn advance_indexed_key(&mut self, number: usize) {
        let has_ended = |request_id| !self.pending_requests.contains_key(request_id);
        match &self.indexes.keys[number].stage {
            Stage::Reading(request_id) if has_ended(request_id) => {
                self.indexes.keys[number].stage = match self.responses.remove(request_id) {
                    Some(Response::Get(Ok(found))) => {
                        self.check_claims(number, &found.object);
                        Stage::Writing(self.write_indexed_key(number, &found))
                    }
                    _ => Stage::Idle,
                };
            }
            Stage::Writing(requests) if requests.iter().all(has_ended) => {
                for request_id in requests.clone() {
                    let is_certain = match self.responses.remove(&request_id) {
                        Some(Response::Put(Ok(stored))) => {
                            stored.receipt.fallbacks == 0 && self.survives_faults(stored.receipt)
                        }
                        Some(Response::Put(Err(error))) => error.retry_class() != RetryClass::Indeterminate,
                        _ => false,
                    };
                    self.indexes.keys[number].is_uncertain |= !is_certain;
                }
                let key = &mut self.indexes.keys[number];
                key.stage = Stage::Idle;
                key.written_at = self.now;
            }
            _ => {}
        }
    }

    fn write_indexed_key(&mut self, number: usize, found: &GetResult) -> Vec<ClientRequestId> {
        let nodes = self.live_nodes();
        let count = if self.indexes.rng.random_range(0..3) == 0 { 2 } else { 1 };
        self.indexes.keys[number].has_concurrent_delete = false;
        let write = |_| {
            let change = self.indexes.random_write(number, count > 1);
            let IndexWorkload { keys, rng, .. } = &mut self.indexes;
            let IndexedKey { key, is_uncertain, has_concurrent_delete, .. } = &mut keys[number];
            *has_concurrent_delete |= count > 1 && change == WriteOp::Commands(vec![Command::Delete]);
            let is_plain = matches!(change, WriteOp::Put(_) | WriteOp::Delete);
            let expires = matches!(change, WriteOp::Put(_)) && rng.random_range(0..24) == 0;
            let consistency =
                if rng.random_range(0..4) == 0 { Consistency::Sloppy } else { Consistency::Primary };
            *is_uncertain |= expires;
            let put = ClientPut {
                context: is_plain.then(|| found.context.clone()),
                expiry: if expires { Expiry::After(500) } else { Expiry::Never },
                ..new_put(
                    key.clone(),
                    change,
                    if is_plain { consistency } else { Consistency::Primary },
                    TIMEOUT_MS,
                )
            };
            let node = nodes[rng.random_range(0..nodes.len())];
            self.send_request(node, ClientRequest::Put(Box::new(put)))
        };
        (0..count).map(write).collect()
    }

    fn check_claims(&mut self, number: usize, object: &VisibleObject) {
        let key = self.indexes.keys[number].key.clone();
        for Claim { search, terms } in std::mem::take(&mut self.indexes.keys[number].claims) {
            self.recovery.index_claims += 1;
            let expected = search.terms_of(&key, object);
            if terms != expected {
                let description =
                    format!("{search:?} returned {key} with the terms {terms:?}, but it has {expected:?}");
                self.record_violation(RuntimeViolation::Protocol(description));
            }
        }
    }

    fn start_index_query(&mut self, node: usize, search: Search) {
        let query = search.to_query(&mut self.indexes.rng);
        let request_id = self.send_request(node, ClientRequest::IndexQuery(Box::new(query.clone())));
        self.indexes.query =
            Some(RunningQuery { search, query, started_at: self.now, items: Vec::new(), request_id, node });
    }

    /// Checks a page that has arrived, and requests the next at another node. Returns `true` if the query is complete.
    fn advance_index_query(&mut self) -> bool {
        let has_ended = |running: &mut RunningQuery| !self.pending_requests.contains_key(&running.request_id);
        let Some(mut running) = self.indexes.query.take_if(has_ended) else { return false };
        let Some(Response::IndexQuery(Ok(page))) = self.responses.remove(&running.request_id) else {
            return false;
        };
        // A node that was paused may have answered from another index.
        if self.index_at(running.node).as_ref() != Some(&running.search.index) {
            return false;
        }
        if let Some(description) = running.add_page(&page) {
            self.record_violation(RuntimeViolation::Protocol(format!("{running:?}: {description}")));
        }
        if page.next.is_some() {
            running.query.after = page.next;
            running.node = *self.live_nodes().choose(&mut self.indexes.rng).unwrap_or(&running.node);
            running.request_id =
                self.send_request(running.node, ClientRequest::IndexQuery(Box::new(running.query.clone())));
            self.indexes.query = Some(running);
            return false;
        }
        // Primary quorums overlap unless data is lost.
        let may_overlap = self.indexes.has_converged || !self.has_destructive_faults();
        for key in &mut self.indexes.keys {
            let may_miss_null = key.has_concurrent_delete && running.search.index.definition.fields.len() > 1;
            let is_settled = !key.is_uncertain
                && !may_miss_null
                && key.written_at < running.started_at
                && !matches!(key.stage, Stage::Writing(_));
            key.claims.extend((is_settled && may_overlap).then(|| running.claim_about(&key.key)));
        }
        true
    }

    /// Checks that a node reports damage to its index only after a row was lost.
    pub(super) fn on_index_damaged(&mut self, node: usize) {
        self.recovery.indexes_repaired += 1;
        if !self.nodes[node].disk.has_lost_index_row {
            self.record_violation(RuntimeViolation::Protocol(format!(
                "node {node} reported damage to an intact index"
            )));
        }
    }

    fn assert_index_rows(&mut self, node: usize) {
        if let Some(description) =
            self.find_wrong_rows(node).filter(|_| !self.nodes[node].disk.has_lost_index_row)
        {
            self.record_violation(RuntimeViolation::Protocol(description));
        }
    }

    /// Compares the rows of a node's build, if it is ready, with those that follow from its objects.
    fn find_wrong_rows(&self, node: usize) -> Option<String> {
        let disk = &self.nodes[node].disk;
        let replica = self.nodes[node].replica.as_ref()?;
        let build = replica.index_builds().pop().filter(|build| build.is_ready)?;
        let mut expected = BTreeSet::new();
        for IndexedKey { key, .. } in &self.indexes.keys {
            // The rows of a corrupt object are unknown.
            let object = disk.objects().get(key).map(Object::decode).transpose().ok()?.unwrap_or_default();
            let rows = stored_rows(&[&build.index], key, &object).remove(0).rows;
            expected.extend(rows.into_iter().map(|row| IndexRow { build: build.number, row }));
        }
        let stored: BTreeSet<_> = disk.index_rows(build.number).into_keys().collect();
        let row = stored.symmetric_difference(&expected).next()?;
        Some(format!(
            "node {node} {} the index row {row:?}",
            if stored.contains(row) { "still has" } else { "lacks" }
        ))
    }

    /// Finds an indexed key whose replicas differ, or a node whose index is not ready, is wrong or has rows of other builds.
    pub(super) fn find_unconverged_index(&self) -> Option<RuntimeViolation> {
        let divergent = self.indexes.keys.iter().find_map(|IndexedKey { key, .. }| {
            let dots = |node: usize| {
                let object = Object::decode(self.nodes[node].disk.objects().get(key)?).ok()?;
                Some(object.versions().dots().collect::<Vec<_>>())
            };
            let owners =
                self.layout.read_owners(self.layout.partition_of(partitioner().hash(key.partition_key())));
            let versions: BTreeMap<_, _> =
                owners.map(node_of).map(|node| (dots(node).unwrap_or_default(), node)).collect();
            (versions.len() > 1).then(|| format!("the replicas of {key} differ: {versions:?}"))
        });
        let is_member = |node: &usize| self.layout.is_member(self.id(*node));
        let members: Vec<_> = self.live_nodes().into_iter().filter(is_member).collect();
        let unfinished = |&node: &usize| {
            let replica = self.nodes[node].replica.as_ref()?;
            let (build, directory) = (replica.index_builds().pop(), replica.directory());
            let numbers: Vec<u64> = build
                .iter()
                .map(|build| build.number)
                .chain(directory.map(|directory| directory.number))
                .collect();
            if let Some(row) = self.nodes[node].disk.foreign_index_row(&numbers) {
                Some(format!("node {node} still has {row:?}, whose build has ended"))
            } else if self.index_at(node) != self.index_at(members[0])
                || build.is_some_and(|build| !build.is_ready)
                || directory.is_some_and(|directory| !directory.is_ready)
            {
                Some(format!("node {node} has not built the index"))
            } else {
                self.find_wrong_rows(node)
            }
        };
        divergent.or_else(|| members.iter().find_map(unfinished)).map(RuntimeViolation::Diverged)
    }

    /// Checks that queries are exact once the replicas have converged, and deletes all keys.
    pub(super) fn assert_index_exact(&mut self) {
        let is_member = |node: &usize| self.layout.is_member(self.id(*node));
        let Some(node) = self.live_nodes().into_iter().find(is_member) else { return };
        self.indexes.query = None;
        self.indexes.has_converged = true;
        for key in &mut self.indexes.keys {
            key.stage = Stage::Idle;
            key.is_uncertain = false;
            key.has_concurrent_delete = false;
        }
        if let Some(index) = self.index_at(node) {
            let search = Search { range: 0..=9, ..self.indexes.random_search(index) };
            let deadline = self.now + CONVERGENCE_TIMEOUT_US;
            // A node can still detect corruption, and is then unavailable for a while.
            while !self.advance_index_query() {
                if self.now > deadline {
                    return self.record_violation(RuntimeViolation::NoProgress(format!(
                        "{search:?} did not complete"
                    )));
                } else if self.indexes.query.is_none() {
                    self.accept_losses();
                    self.start_index_query(node, search.clone());
                }
                self.run_until(self.now + 20_000);
            }
        }
        // The deletes are not retried, and that of a collection may run on another thread.
        self.requests_may_fail = false;
        for number in 0..self.indexes.keys.len() {
            let key = self.indexes.keys[number].key.clone();
            let Some(object) = self.read_healed(&key) else { return };
            self.check_claims(number, &object);
            let change =
                if key.is_crdt() { WriteOp::Commands(vec![Command::Delete]) } else { WriteOp::Delete };
            let request_id = self.send_request(
                node,
                ClientRequest::Put(Box::new(new_put(key, change, Consistency::Primary, TIMEOUT_MS))),
            );
            self.wait_for(request_id);
        }
    }

    /// Checks that no index rows are left of deleted keys, dropped partitions and ended builds.
    pub(super) fn compare_index_rows(&mut self) {
        for node in self.live_nodes() {
            self.assert_index_rows(node);
            self.assert_directory(node);
        }
    }
}
