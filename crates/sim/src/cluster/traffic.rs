//! Client requests and responses, including the faults between clients and nodes.

use gramme_api::{ClientGet, ClientRequest, LWW_TYPE, Response};
use gramme_base::planted;
use gramme_object::{Key, limits};
use gramme_quorum::{GetOptions, PutError, Quorum};
use gramme_replica::Replica;
use gramme_ring::{NodeId, PartitionId};
use gramme_router::Action;
use gramme_step::{ClientRequestId, Input};
use rand::RngExt;

use super::indexes::MAX_KEYS;
use super::pending::{PendingRequest, Requester};
use super::{Cluster, id_of, node_of};
use crate::clients::{self, OpKind};
use crate::event::Event;
use crate::fault::Fault;
use crate::history::RuntimeViolation;
use crate::settings::partitioner;

/// The time by which a response may exceed its request's timeout, in microseconds. Simulated timers are
/// exact.
const TIMEOUT_SLACK_US: u64 = 1_000;

const fn needs_poll(request: &ClientRequest) -> bool {
    matches!(request, ClientRequest::Transfers | ClientRequest::PauseTransfers(_))
}

impl PendingRequest {
    pub(super) const fn is_at(&self, node: usize) -> bool {
        self.node == node
    }
}

impl Cluster {
    /// Starts a simulated client's next operation, if any remain.
    pub(super) fn client(&mut self, client: usize) {
        if let Some(&(number, op_kind)) = self.clients[client].required_ops.front() {
            self.start_op(client, number, op_kind);
        } else if self.ops_left > 0 && self.now < self.clients_paused_until {
            self.schedule(self.clients_paused_until - self.now, Event::Client(client));
        } else if self.ops_left > 0 {
            self.ops_left -= 1;
            self.maybe_advance_upgrade();
            if self.maybe_start_strict_op(client) {
                return;
            }
            self.maybe_start_listing();
            self.log_in_or_out();
            self.maybe_access_group();
            self.maybe_use_index();
            self.maybe_send_crdt_commands();
            let (number, op_kind) = self.clients[client].next_op(self.keys.len(), &mut self.random.clients);
            self.start_op(client, number, op_kind);
        }
    }

    /// Returns a node that has provisional replicas while faults are injected.
    fn provisional_node(&self) -> Option<NodeId> {
        let is_provisional =
            |node: &usize| self.nodes[*node].replica.as_ref().is_some_and(Replica::has_provisional_replicas);
        (0..self.members()).find(is_provisional).filter(|_| self.ops_left > 0).map(id_of)
    }

    fn start_op(&mut self, client: usize, number: usize, op_kind: OpKind) {
        let op_id = self.new_request_id();
        let wants_new_option = self.wants_new_option();
        let wanted = (number, self.keys[number].clone(), op_kind);
        let provisional_node = self.provisional_node().filter(|_| client.is_multiple_of(2));
        let history = &mut self.history;
        let rng = &mut self.random.clients;
        let pending = self.clients[client].start_op(
            op_id,
            wanted.0,
            wanted.1,
            wanted.2,
            self.now,
            self.settings.max_value_bytes,
            history,
            rng,
        );
        if let Some(node) = provisional_node {
            pending.require_only(node);
        }
        if let ClientRequest::Put(put) = &mut pending.request {
            put.options.test_next = wants_new_option;
        }
        let timeout = pending.deadline_us();
        self.schedule(timeout, Event::ClientTimeout { client, operation: op_id });
        self.advance_op(client, op_id);
    }

    /// Executes the routing actions of a simulated client's operation until it has to wait for a response or
    /// completes.
    pub(super) fn advance_op(&mut self, client: usize, operation: ClientRequestId) {
        loop {
            match self.clients[client].next(operation, self.now) {
                Some(Action::Send(node)) => self.send_client_request(client, node),
                Some(Action::Wait { deadline: Some(deadline) }) => {
                    return self.queue.push(deadline, Event::Hedge { client, operation });
                }
                Some(Action::Wait { deadline: None }) | None => return,
                Some(Action::Done(result)) => {
                    let depth = self.settings.depth;
                    let partition_of = |key: usize| PartitionId::from_hash(self.keys[key].hash, depth).prefix;
                    let this = &mut self.clients[client];
                    if this.finish_op(self.now, result, partition_of, &mut self.history) {
                        self.succeeded += 1;
                        self.clients[client].required_ops.pop_front();
                    }
                    return self.schedule_next_op(client);
                }
            }
        }
    }

    /// Sends a client's request to a node.
    fn send_client_request(&mut self, client: usize, node: NodeId) {
        let request_id = self.new_request_id();
        let Some(pending) = &mut self.clients[client].pending else { return };
        self.retries += u64::from(pending.record_request(request_id, node, self.now));
        let request = pending.request.clone();
        let node = node_of(node);
        if self.happens(Fault::LostRequest, 30) {
            return;
        }
        let node = self.pick_process(node);
        let after = self.random.clients.random_range(10..200);
        let is_named = matches!(&request, ClientRequest::Put(put) if put.put_id.is_some());
        if is_named && self.happens(Fault::RepeatedRequest, 50) {
            let later = after + self.random.clients.random_range(0..20_000);
            let request_id = self.new_request_id();
            let mut copy = request.clone();
            if let ClientRequest::Put(put) = &mut copy
                && planted!(ApplyTwice)
            {
                put.put_id = put.put_id.map(|(origin, request)| (origin, request ^ 1 << 40));
            }
            // A duplicate uses the same connection, so it never reaches a later process.
            let run_id = Some(self.nodes[node].run_id);
            let request = Box::new(copy);
            self.schedule(later, Event::Request { client: None, node, run_id, request_id, request });
        }
        let request = Box::new(request);
        self.schedule(
            after,
            Event::Request { client: Some(client), node, run_id: None, request_id, request },
        );
    }

    fn happens(&mut self, fault: Fault, per_mille: u32) -> bool {
        let may = self.has(fault) && self.ops_left > 0;
        let happens = may && self.random.clients.random_range(0..1_000) < per_mille;
        if happens {
            self.counts.record(fault);
        }
        happens
    }

    pub(super) fn new_request_id(&mut self) -> ClientRequestId {
        self.next_request_id += 1;
        ClientRequestId(self.next_request_id)
    }

    /// Sends a bucket property change, where `change` is its index in the history.
    pub(super) fn send_property_change(&mut self, node: usize, request: ClientRequest, change: usize) {
        let request_id = self.new_request_id();
        self.changes.insert(request_id, change);
        self.submit(Requester::None, node, request_id, request);
    }

    /// Sends a request and discards its response.
    pub(super) fn send_and_ignore(&mut self, node: usize, request: ClientRequest) {
        let request_id = self.new_request_id();
        self.submit(Requester::None, node, request_id, request);
    }

    /// Sends a request on behalf of the simulator and stores its response.
    pub(crate) fn send_request(&mut self, node: usize, request: ClientRequest) -> ClientRequestId {
        let request_id = self.new_request_id();
        self.submit(Requester::Driver, node, request_id, request);
        request_id
    }

    /// Sends a test read that needs all owners of a key, to check that a recovering node does not count
    /// toward quorums. The read must fail, because the owner `node` has just lost its data.
    pub(super) fn probe(&mut self, node: usize) {
        if self.has(Fault::RingChange) || self.has(Fault::DiskReplacement) {
            // Owners change in these runs, and only the nodes track the current owners.
            return;
        }
        let Some(replica) = &self.nodes[node].replica else { return };
        let layout = replica.layout();
        let owns = |partition| layout.replica_index(partition, self.id(node)).is_some();
        if replica.stats().partitions_recovering != layout.partitions().filter(|id| owns(*id)).count() as u64
        {
            // Only some partitions are affected, for example by a corrupt row.
            return;
        }
        let is_owned = |key: &Key| owns(layout.partition_of(partitioner().hash(key.partition_key())));
        let Some(number) = self.keys.iter().position(|state| is_owned(&state.key)) else { return };
        let key = self.keys[number].key.clone();
        let request_id = self.new_request_id();
        let r = Quorum::All;
        let pr = Quorum::All;
        let sloppy = Some(false);
        let options = GetOptions { r, pr, timeout_ms: 500, sloppy, ..GetOptions::default() };
        let request = ClientRequest::Get(ClientGet::new(key, options));
        self.probes.insert(request_id, (node, self.recovering_partitions(node)));
        self.submit(Requester::None, (node + 1) % self.members(), request_id, request);
    }

    /// Delivers a client request to its node.
    pub(super) fn request(
        &mut self,
        client: Option<usize>,
        node: usize,
        request_id: ClientRequestId,
        request: ClientRequest,
    ) {
        self.submit(client.map_or(Requester::None, Requester::Client), node, request_id, request);
    }

    pub(super) fn submit(
        &mut self,
        requester: Requester,
        node: usize,
        request_id: ClientRequestId,
        request: ClientRequest,
    ) {
        if self.nodes[node].replica.is_some() {
            self.note_unsafe_request(node, &request);
            self.maybe_watch(&request);
            let pending = PendingRequest { requester, node, at: self.now, request: request.clone() };
            self.pending_requests.insert(request_id, pending);
            self.record_poll(node, &request);
            self.input(node, Input::Client { request_id, request });
        }
    }

    /// Sends a node more concurrent requests than it accepts, and checks that it enforces its limit.
    pub(super) fn flood(&mut self, node: usize) {
        self.counts.record(Fault::Overload);
        for _ in 0..3 * self.max_requests() {
            let key = self.keys[self.random.nemesis.random_range(0..self.keys.len())].key.clone();
            let options =
                GetOptions { r: Quorum::All, timeout_ms: clients::TIMEOUT_MS, ..GetOptions::default() };
            let request = ClientRequest::Get(ClientGet::new(key, options));
            let request_id = self.new_request_id();
            self.submit(Requester::None, node, request_id, request);
        }
        let is_limited = |pending: &PendingRequest| {
            !matches!(
                pending.request,
                ClientRequest::SetProperties { .. } | ClientRequest::Plan(_) | ClientRequest::Watch(_)
            )
        };
        let open = self
            .pending_requests
            .values()
            .filter(|pending| pending.is_at(node) && is_limited(pending))
            .count();
        let Some(replica) = self.nodes[node].replica.as_ref().filter(|_| self.nodes[node].frozen.is_none())
        else {
            return;
        };
        // Each shard may use twice its share of the limit.
        let max = self.max_requests() * replica.shards().min(2);
        let in_flight = replica.requests_in_flight();
        // Rewrites of strict keys for garbage collection have a separate limit.
        if open > max || in_flight > 4 * max + self.strict.key_count() + MAX_KEYS {
            let description = format!(
                "node {node} exceeded its limit of {max} requests: {open} open, {in_flight} in flight"
            );
            self.record_violation(RuntimeViolation::Unbounded(description));
        }
    }

    /// Checks a node's response and sends it to the requester.
    pub(super) fn reply(&mut self, request_id: ClientRequestId, mut response: Response) {
        if let Response::Put(Err(error @ PutError::Unavailable(_))) = &mut response
            && planted!(DenyChange)
        {
            *error = PutError::Disk;
        }
        let Some(pending) = self.pending_requests.remove(&request_id) else {
            return self.record_violation(RuntimeViolation::Protocol(format!(
                "{request_id:?} received two responses"
            )));
        };
        self.check_response(&pending, &response);
        if let Some((node, partitions)) = self.probes.remove(&request_id)
            && matches!(response, Response::Get(Ok(_)))
            && self.recovering_partitions(node) == partitions
        {
            let description = format!("node {node} lost data but still counted toward a quorum");
            self.record_violation(RuntimeViolation::Protocol(description));
        }
        if let Response::Put(Ok(stored)) = &response {
            let receipt = stored.receipt;
            self.recovery.fallback_writes += u64::from(receipt.fallbacks > 0);
            self.recovery.fallback_only_writes += u64::from(receipt.fallbacks > 0 && receipt.primaries == 0);
            let replica = self.nodes[pending.node].replica.as_ref();
            self.recovery.provisional_writes +=
                u64::from(receipt.acks == 1 && replica.is_some_and(Replica::has_provisional_replicas));
        }
        if let Some(change) = self.changes.remove(&request_id) {
            let is_done = matches!(response, Response::SetProperties(Ok(())));
            self.history.changes[change].result = Some((self.now, is_done));
        }
        self.on_listing_page(request_id, &response);
        match pending.requester {
            Requester::None => {}
            Requester::Driver => drop(self.responses.insert(request_id, response)),
            Requester::Strict(index) => self.on_strict_response(index, request_id, &response),
            Requester::Watcher(index) => self.on_watch_response(index, request_id, &response),
            Requester::Client(_) if self.happens(Fault::LostReply, 20) => {}
            Requester::Client(client) => {
                let after = self.random.clients.random_range(10..200);
                let response = Box::new(response);
                self.schedule(after, Event::Response { client, request_id, response });
            }
        }
    }

    /// Checks the invariants that hold under all faults: a response matches its request, and arrives in time
    /// unless the node was paused.
    fn check_response(&mut self, pending: &PendingRequest, response: &Response) {
        // A repeated put gets the receipt of the first one.
        let first = match &pending.request {
            ClientRequest::Put(put) => put.put_id.and_then(|(_, write)| self.history.write(write)),
            _ => None,
        };
        let since = first.map_or(pending.at, |write| write.sent);
        let (min, _) = self.history.replicas_between(since, self.now);
        // At a site with an even number of owners, half can suffice.
        let newest = self.layouts.values().next_back().unwrap_or(&self.layout);
        let sites = newest.roster().sites.iter().filter(|site| site.replicas > 0);
        let min = sites.map(|site| (site.replicas - 1) | 1).min().unwrap_or(min);
        if !self.check_feature_response(pending, response)
            && let Some(description) = clients::protocol_violation(&pending.request, response, min)
        {
            self.record_violation(RuntimeViolation::Protocol(description));
        }
        self.check_context(&pending.request, response);
        let elapsed = self.now - pending.at;
        let timeout = u64::from(clients::timeout_of(&pending.request)) * 1_000
            + self.poll_allowance_us(pending.node, &pending.request);
        if elapsed > timeout + TIMEOUT_SLACK_US && self.nodes[pending.node].resumed_at < pending.at {
            let description =
                format!("{:?} took {elapsed} µs, exceeding its timeout of {timeout} µs", pending.request);
            self.record_violation(RuntimeViolation::Unbounded(description));
        }
        self.record_poll(pending.node, &pending.request);
    }

    /// Notes the round trip of the status poll that may begin when `request` arrives or ends.
    fn record_poll(&mut self, node: usize, request: &ClientRequest) {
        let node = &mut self.nodes[node];
        if let Some(replica) = node.replica.as_ref().filter(|_| needs_poll(request)) {
            node.poll_round_trip_us = node.poll_round_trip_us.max(replica.max_round_trip_us());
        }
    }

    /// Returns the time that distance adds to the timeout of `request`: two round trips for each of its two polls.
    fn poll_allowance_us(&self, node: usize, request: &ClientRequest) -> u64 {
        if needs_poll(request) { 4 * self.nodes[node].poll_round_trip_us } else { 0 }
    }

    /// Delivers a response to its client.
    pub(super) fn on_response(&mut self, client: usize, request_id: ClientRequestId, response: &Response) {
        self.maybe_update_client_layout(client);
        if let Some(operation) = self.clients[client].on_response(self.now, request_id, response) {
            self.advance_op(client, operation);
        }
    }

    /// Checks that the causal context in a response stays within a size bound based on the numbers of node
    /// starts, siblings and replicas.
    fn check_context(&mut self, request: &ClientRequest, response: &Response) {
        let (key, length, siblings) = match (request, response) {
            (ClientRequest::Get(get), Response::Get(Ok(found))) => {
                (&get.key, found.context.len(), found.object.siblings().len())
            }
            // A put's context may also cover siblings that the client had read and that the response does not
            // include.
            (ClientRequest::Put(put), Response::Put(Ok(stored))) => {
                (&put.key, stored.context.len(), limits::DEFAULT_MAX_SIBLINGS as usize)
            }
            _ => return,
        };
        if key.bucket_type() == LWW_TYPE {
            // A last-write-wins read does not return all siblings.
            return;
        }
        // A context has one entry per node run that ever wrote, and one dot per sibling. With large siblings,
        // each coordinator may add a few more dots before it receives the writes of other coordinators.
        const EXTRA_DOTS_PER_REPLICA: u64 = 64;
        let (_, replicas) = self.history.replicas_between(0, self.now);
        let extra_dots = EXTRA_DOTS_PER_REPLICA * u64::from(replicas.max(3));
        let entries = length as u64 / 16;
        let max = self.starts + siblings as u64 + extra_dots;
        if entries > max {
            let description = format!("a context has {length} bytes after only {} node starts", self.starts);
            self.record_violation(RuntimeViolation::Unbounded(description));
        }
    }

    /// Abandons a client's operation after its deadline.
    pub(super) fn on_client_timeout(&mut self, client: usize, operation: ClientRequestId) {
        self.maybe_update_client_layout(client);
        if self.clients[client].abandon(operation, self.now) {
            self.schedule_next_op(client);
        }
    }

    fn schedule_next_op(&mut self, client: usize) {
        let after = self.random.clients.random_range(0..5_000);
        self.schedule(after, Event::Client(client));
    }

    /// Checks that running nodes have responded to all requests.
    pub(super) fn assert_all_responded(&mut self) {
        if !self.pending_requests.is_empty() {
            let description =
                format!("client requests never received a response: {:?}", self.pending_requests);
            self.record_violation(RuntimeViolation::Unbounded(description));
        }
    }
}
