//! A get: asks all, answers at R, collects late replies, and lists repairs.
//!
//! A fallback has only the writes since it began to stand in for an owner. So an empty answer is only given if an owner has
//! replied that the key has no versions.
//!
//! If an owner lacks a version that another one returns, it has not seen it yet, or has seen it replaced. The replacement
//! may be forgotten by now: a tombstone and its context are reclaimed once every owner has seen them. A slow reply would
//! then bring a deleted value back. So before the client is answered, each owner is asked once for the fate of the versions
//! that it lacks. A version that the owner has seen and does not hold was replaced, perhaps a moment ago. So the versions
//! that the owner holds now become part of the answer. They cause no further questions. The other replies are older, and no
//! owner can have forgotten a version that this one had not seen, unless it has expired.
//!
//! Only one owner has to send a large value. The others may withhold it, and only list their versions. If no reply contains
//! the value, it is requested from one of them, for the client or for a repair.

use std::sync::Arc;

use gramme_base::planted;
use gramme_object::Object;
use gramme_ring::NodeId;
use gramme_vclock::{Context, Dot};

use crate::tracker::{Participant, QuorumTracker, ResponseState};
use crate::{QuorumNotMet, QuorumSets, ReplicaError, ReplicaPosition};

/// One replica's reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GetReply {
    /// All versions that it holds. An empty object if there are none.
    Object(Arc<Object>),
    /// The versions of a copy that does not count, and why. They are merged into the answer.
    Ineligible(Arc<Object>, ReplicaError),
    /// A failure. A disk error belongs here, and is never an empty object.
    Failed(ReplicaError),
}

/// Next action after a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GetAction {
    /// Wait for more.
    Wait,
    /// Ask these owners for the fate of versions that they do not hold, see [`GetFsm::on_dots_checked`].
    CheckDots(Vec<DotQuery>),
    /// Ask these replicas for values that they withheld, see [`GetFsm::on_values`]. Call
    /// [`GetFsm::on_value_timeout`] a little later, since others may have them.
    FetchValues(Vec<DotQuery>),
    /// All replies so far withhold a value that another replica may still send. Call [`GetFsm::on_value_timeout`] a
    /// little later.
    WaitForValue,
    /// Answer the client with the merged replies.
    ReplicaResponse(Object),
    /// All replicas have answered, and a version that the client's session needs is missing. Ask others, or ask again later.
    SessionNotSatisfied,
    /// Answer the client that the get has failed.
    Fail(QuorumNotMet),
    /// Every replica answered or failed. Take [`GetFsm::read_repairs`], and forget the request.
    Finished,
}

/// The additional parts of a replica's reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplyExtras {
    /// The part of the session that it has merged or overwritten.
    pub seen: Context,
    /// Versions whose values were left out.
    pub omitted: Vec<Dot>,
}

/// A question to a replica: the fate of versions that it lacks, or the values that it withheld.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DotQuery {
    pub node: NodeId,
    pub dots: Vec<Dot>,
}

/// A repair for a replica that lacks versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRepair {
    pub node: NodeId,
    /// The seat that it was asked for.
    pub position: ReplicaPosition,
    /// The state to merge.
    pub object: Object,
}

#[derive(Clone, Debug)]
struct ReplicaResponse {
    object: Arc<Object>,
    /// Why the copy does not count towards R, if it does not.
    ineligible: Option<ReplicaError>,
    /// The part of the session that this replica has merged or overwritten.
    seen: Option<Box<Context>>,
    /// Versions that it holds, and sent without their values.
    omitted: Vec<Dot>,
    /// The versions that it was asked about.
    queried: Vec<Dot>,
    /// How many questions it has not answered yet: about the fate of versions, and for values.
    pending_queries: u8,
    pending_fetches: u8,
    /// Versions that it has seen replaced. They are dropped with the answer if the replica fails later.
    superseded: Vec<Dot>,
}

impl ReplicaResponse {
    fn new(object: Arc<Object>, ineligible: Option<ReplicaError>, extras: ReplyExtras) -> Self {
        let ReplyExtras { seen, omitted } = extras;
        let seen = (!seen.is_empty()).then(|| Box::new(seen));
        Self {
            object,
            ineligible,
            seen,
            omitted,
            queried: Vec::new(),
            pending_queries: 0,
            pending_fetches: 0,
            superseded: Vec::new(),
        }
    }

    /// Whether a question to it has no answer yet.
    const fn has_pending(&self, is_value_fetch: bool) -> bool {
        if is_value_fetch { self.pending_fetches > 0 } else { self.pending_queries > 0 }
    }

    /// Takes the answer to an open question: what the replica holds now, with all values, and what it has seen replaced.
    fn merge_reply(
        &mut self,
        object: &Object,
        superseded: &[Dot],
        ineligible: Option<ReplicaError>,
        is_value_fetch: bool,
    ) {
        *(if is_value_fetch { &mut self.pending_fetches } else { &mut self.pending_queries }) -= 1;
        self.superseded.extend(superseded);
        self.ineligible = self.ineligible.or(ineligible);
        let ours = Arc::make_mut(&mut self.object);
        ours.merge(object);
        ours.versions_mut().retain(|dot, _| !superseded.contains(&dot));
        let versions = (self.object.versions(), object.versions());
        self.omitted.retain(|dot| versions.0.is_live(*dot) && !versions.1.is_live(*dot));
    }
}

/// Whether to wait for a value that others have withheld.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueWait {
    /// The wait has not begun.
    NotStarted,
    /// It may come unasked.
    Waiting,
    /// The wait is over: the value is requested.
    Expired,
}

/// One get in progress.
///
/// ```
/// use gramme_object::Object;
/// use gramme_quorum::{GetReply, GetFsm, GetAction, QuorumSets};
/// use gramme_ring::NodeId;
/// let mut get = GetFsm::new(&QuorumSets::single(vec![NodeId(1), NodeId(2), NodeId(3)], 2), 0);
/// assert_eq!(get.on_reply(NodeId(1), GetReply::Object(Object::new().into())), GetAction::Wait);
/// let verdict = get.on_reply(NodeId(3), GetReply::Object(Object::new().into()));
/// assert_eq!(verdict, GetAction::ReplicaResponse(Object::new()));
/// ```
#[derive(Clone, Debug)]
pub struct GetFsm {
    /// How many owners must answer.
    pr: u8,
    tracker: QuorumTracker<ReplicaResponse>,
    /// What the client's session has read or written.
    session: Context,
    /// Versions that came with the answer to a question. No replica is asked about them.
    from_queries: Vec<Dot>,
    value_wait: ValueWait,
    /// Whether it is too late for questions.
    deadline_passed: bool,
}

impl GetFsm {
    /// A get over these sets. Each must reach its own R, and `primaries` owners must answer.
    #[must_use]
    pub fn new(sets: &QuorumSets, pr: u8) -> Self {
        let (session, from_queries) = (Context::new(), Vec::new());
        Self {
            pr,
            tracker: QuorumTracker::new(sets),
            session,
            from_queries,
            value_wait: ValueWait::NotStarted,
            deadline_passed: false,
        }
    }

    /// Sets how many more fallbacks may stand in for owners. The default is none.
    pub fn allow_fallbacks(&mut self, count: u8) {
        self.tracker.allow_fallbacks(count);
    }

    /// Requires that the answer contains each version in `session`, or its replacement.
    pub fn require_session(&mut self, session: Context) {
        self.session = session;
    }

    /// Adds a node whose reply may satisfy the session, but does not count. Returns false if it was already asked.
    pub fn add_observer(&mut self, node: NodeId) -> bool {
        self.tracker.add_observer(node)
    }

    /// No further fallback is available. Fails the request if it needed one.
    pub fn on_no_fallback(&mut self) -> GetAction {
        self.tracker.allow_fallbacks(0);
        self.next_action()
    }

    /// The next seat that needs a fallback, if one may still be added.
    #[must_use]
    pub fn next_unfilled(&self) -> Option<ReplicaPosition> {
        self.tracker.next_unfilled(needs_fallback)
    }

    /// The seat for which a replica is asked.
    #[must_use]
    pub fn position_of(&self, node: NodeId) -> Option<ReplicaPosition> {
        self.tracker.position_of(node)
    }

    /// Assigns a fallback to a seat, to be asked like an owner. Returns false if the node is an owner, already has a seat of
    /// this set, or exceeds the limit of fallbacks.
    pub fn assign_fallback(&mut self, position: ReplicaPosition, node: NodeId) -> bool {
        self.tracker.assign_fallback(position, node)
    }

    /// Owners that have answered with a copy that counts.
    #[must_use]
    pub fn owners_responded(&self) -> u8 {
        // At most as many as there are slots.
        self.count_owners(is_eligible) as u8
    }

    /// Whether the client has its answer.
    #[must_use]
    pub const fn has_responded(&self) -> bool {
        self.tracker.responded
    }

    /// The replicas to ask, each once.
    pub fn participants(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.tracker.nodes()
    }

    /// Whether this replica is an owner, not a fallback or a witness.
    #[must_use]
    pub fn is_owner(&self, node: NodeId) -> bool {
        self.tracker.participants.iter().any(|participant| participant.node == node && participant.is_owner)
    }

    /// Whether no reply and no answer to a question is outstanding.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.tracker.is_complete()
            && !self.has_pending_queries()
            && (!self.is_fetching() || self.has_values())
    }

    /// Whether this replica's reply is outstanding.
    #[must_use]
    pub fn is_pending(&self, node: NodeId) -> bool {
        self.tracker.is_pending(node)
    }

    /// Takes a reply. Ignores a second reply of a replica, and one of a node that was not asked.
    pub fn on_reply(&mut self, from: NodeId, reply: GetReply) -> GetAction {
        self.on_reply_with(from, reply, ReplyExtras::default())
    }

    /// The same for a reply with additional parts.
    pub fn on_reply_with(&mut self, from: NodeId, reply: GetReply, extras: ReplyExtras) -> GetAction {
        let state = match reply {
            GetReply::Object(object) => ResponseState::Ok(ReplicaResponse::new(object, None, extras)),
            GetReply::Ineligible(object, reason) => {
                ResponseState::Ok(ReplicaResponse::new(object, Some(reason), extras))
            }
            GetReply::Failed(failure) => ResponseState::Failed(failure),
        };
        if self.tracker.record_response(from, state) { self.next_action() } else { GetAction::Wait }
    }

    /// An owner's answer to a question about versions: its present versions, and those in question that it has seen and no
    /// longer holds. Used even if the owner's copy does not count.
    pub fn on_dots_checked(&mut self, from: NodeId, reply: GetReply, superseded: &[Dot]) -> GetAction {
        self.on_extras(from, reply, superseded, false)
    }

    fn on_extras(
        &mut self,
        from: NodeId,
        reply: GetReply,
        superseded: &[Dot],
        is_value_fetch: bool,
    ) -> GetAction {
        let superseded = if planted!(ReadUncovered) { &[] } else { superseded };
        let before = self.merged();
        let Some(participant) =
            self.tracker.participants.iter_mut().find(|participant| participant.node == from)
        else {
            return GetAction::Wait;
        };
        match &mut participant.response {
            Some(ResponseState::Ok(response)) if response.has_pending(is_value_fetch) => match reply {
                // Without this answer its first reply does not count either.
                GetReply::Failed(failure) => abandon(participant, failure),
                GetReply::Object(object) => response.merge_reply(&object, superseded, None, is_value_fetch),
                GetReply::Ineligible(object, reason) => {
                    response.merge_reply(&object, superseded, Some(reason), is_value_fetch);
                }
            },
            _ => return GetAction::Wait,
        }
        let new = self.objects().flat_map(|object| object.versions().dots());
        let new: Vec<Dot> = new.filter(|dot| !before.context().covers(*dot)).collect();
        self.from_queries.extend(new);
        self.fail_if_value_lost(from);
        self.next_action()
    }

    fn response_mut(&mut self, node: NodeId) -> Option<&mut ReplicaResponse> {
        let participant =
            self.tracker.participants.iter_mut().find(|participant| participant.node == node)?;
        match &mut participant.response {
            Some(ResponseState::Ok(response)) => Some(response),
            _ => None,
        }
    }

    /// Discounts a replica's copy. Its versions stay in the answer, but it no longer counts towards R.
    pub fn exclude(&mut self, node: NodeId, reason: ReplicaError) -> GetAction {
        match self.response_mut(node).filter(|response| response.ineligible.is_none()) {
            Some(response) => response.ineligible = Some(reason),
            None => return GetAction::Wait,
        }
        self.next_action()
    }

    /// The deadline has passed. Replicas that have not answered are silent.
    pub fn on_deadline(&mut self) -> GetAction {
        self.tracker.on_deadline();
        self.deadline_passed = true;
        self.abandon_queries();
        self.next_action()
    }

    /// Gives up open questions, except for values that another replica has sent.
    fn abandon_queries(&mut self) {
        let has_values = self.has_values();
        let is_outstanding = |participant: &&mut Participant<ReplicaResponse>| {
            has_pending_query(participant) || has_omitted_values(participant) && !has_values
        };
        for participant in self.tracker.participants.iter_mut().filter(is_outstanding) {
            abandon(participant, ReplicaError::Timeout);
        }
    }

    /// A repair for each owner whose versions differ from the merged replies.
    #[must_use]
    pub fn read_repairs(&self) -> Vec<ReadRepair> {
        // Almost always all agree, and nothing is built. If a value is missing, the repair is left to anti-entropy.
        if self.replicas_agree() || !self.has_values() {
            return Vec::new();
        }
        let merged = self.merged();
        let is_stale = |object: &Object| !object.versions().dots().eq(merged.versions().dots());
        let repair = |(participant, response): (&Participant<ReplicaResponse>, &ReplicaResponse)| {
            let (node, position) =
                (participant.node, self.tracker.position_of(participant.node).unwrap_or_default());
            (participant.is_owner && is_stale(&response.object)).then(|| ReadRepair {
                node,
                position,
                object: merged.clone(),
            })
        };
        self.responses().filter_map(repair).collect()
    }

    fn next_action(&mut self) -> GetAction {
        if self.tracker.responded {
            return self.action_after_response();
        }
        while self.is_satisfied() {
            let queries = self.dot_queries();
            let has_queries = !queries.is_empty();
            if has_queries && !self.deadline_passed {
                return GetAction::CheckDots(queries);
            }
            if !has_queries {
                if self.has_pending_queries() {
                    return GetAction::Wait;
                }
                if self.has_values() {
                    self.tracker.responded = true;
                    return GetAction::ReplicaResponse(self.merged());
                }
                if self.is_fetching() && !self.deadline_passed {
                    return GetAction::Wait;
                }
                if let Some(wait) = self.wait_for_value() {
                    return wait;
                }
                let queries = self.value_queries();
                if !self.deadline_passed {
                    return GetAction::FetchValues(queries);
                }
            }
            self.abandon_queries();
        }
        if self.cannot_succeed() {
            self.tracker.responded = true;
            return GetAction::Fail(self.quorum_not_met());
        }
        if self.is_complete() && !self.satisfies_session() {
            return GetAction::SessionNotSatisfied;
        }
        GetAction::Wait
    }

    /// The client has its answer, but a repair may still need a value.
    fn action_after_response(&mut self) -> GetAction {
        if !self.is_complete() {
            return GetAction::Wait;
        }
        if self.deadline_passed || self.replicas_agree() || self.has_values() {
            return GetAction::Finished;
        }
        GetAction::FetchValues(self.value_queries())
    }

    /// Whether the replies contain each version that the session has read or written, or its replacement.
    fn satisfies_session(&self) -> bool {
        if self.session.is_empty() {
            return true;
        }
        let mut covered = Context::new();
        for (_, response) in self.responses() {
            covered.join(&response.object.context().intersection(&self.session));
            response.seen.iter().for_each(|seen| covered.join(seen));
        }
        covered.includes(&self.session) || planted!(IgnoreSession)
    }

    /// Whether a question about versions has no answer yet.
    fn has_pending_queries(&self) -> bool {
        self.tracker.participants.iter().any(has_pending_query)
    }

    /// Whether all replies so far have the same versions.
    fn replicas_agree(&self) -> bool {
        let mut objects = self.objects();
        let Some(first) = objects.next() else { return true };
        objects.all(|object| object.versions().dots().eq(first.versions().dots()))
    }

    /// The questions that owners must still be asked, each version once.
    fn dot_queries(&mut self) -> Vec<DotQuery> {
        if self.replicas_agree() {
            return Vec::new();
        }
        let merged = self.merged();
        let mut queries = Vec::new();
        for participant in self.tracker.participants.iter_mut().filter(|participant| participant.is_owner) {
            let Some(ResponseState::Ok(response)) = &mut participant.response else { continue };
            let is_known =
                |dot: &Dot| response.object.versions().is_live(*dot) || self.from_queries.contains(dot);
            let is_unqueried = |dot: &Dot| !is_known(dot) && !response.queried.contains(dot);
            let dots: Vec<Dot> = merged.versions().dots().filter(is_unqueried).collect();
            if !dots.is_empty() {
                response.queried.extend(&dots);
                response.pending_queries = response.pending_queries.saturating_add(1);
                queries.push(DotQuery { node: participant.node, dots });
            }
        }
        queries
    }

    fn is_satisfied(&self) -> bool {
        let owners = self.count_owners(is_eligible);
        let is_conclusive = owners > 0 || self.objects().any(|object| !object.versions().is_empty());
        self.tracker.is_quorum_reached(|participant| is_eligible(participant.response.as_ref()))
            && self.tracker.meets_zones(|participant| is_eligible(participant.response.as_ref()))
            && owners >= usize::from(self.pr)
            && is_conclusive
            && self.satisfies_session()
    }

    fn cannot_succeed(&self) -> bool {
        let owners = self.count_owners(|state| state.is_none() || is_eligible(state));
        let may_count = |participant: &Participant<ReplicaResponse>| {
            participant.response.is_none() || is_eligible(participant.response.as_ref())
        };
        !self.tracker.can_meet_quorum(may_count, needs_fallback)
            || !self.tracker.can_meet_zones(may_count, needs_fallback)
            || owners < usize::from(self.pr)
            || owners == 0 && self.is_complete() && self.next_unfilled().is_none()
    }

    fn count_owners(&self, is_eligible: impl Fn(Option<&ResponseState<ReplicaResponse>>) -> bool) -> usize {
        let owners = self.tracker.participants.iter().filter(|participant| participant.is_owner);
        owners.filter(|participant| is_eligible(participant.response.as_ref())).count()
    }

    fn responses(&self) -> impl Iterator<Item = (&Participant<ReplicaResponse>, &ReplicaResponse)> {
        self.tracker.participants.iter().filter_map(|participant| match &participant.response {
            Some(ResponseState::Ok(response)) => Some((participant, response)),
            _ => None,
        })
    }

    fn objects(&self) -> impl Iterator<Item = &Object> {
        self.responses().map(|(_, response)| &*response.object)
    }

    fn merged(&self) -> Object {
        let mut objects = self.objects();
        let mut merged = objects.next().cloned().unwrap_or_default();
        // Equal states need no merging.
        objects.for_each(|object| {
            if *object != merged {
                merged.merge(object);
            }
        });
        // The context still covers these versions, so a repair drops them where they are live.
        if self.responses().any(|(_, response)| !response.superseded.is_empty()) {
            let is_dead = |dot| self.responses().any(|(_, response)| response.superseded.contains(&dot));
            merged.versions_mut().retain(|dot, _| !is_dead(dot));
        }
        merged
    }

    fn quorum_not_met(&self) -> QuorumNotMet {
        // If only fallbacks have answered, none of them counts as an answer.
        let has_owner = self.count_owners(is_eligible) > 0;
        let mut not_met = self.tracker.quorum_not_met(
            |participant| is_eligible(participant.response.as_ref()) && (has_owner || participant.is_owner),
            |participant| match &participant.response {
                Some(ResponseState::Ok(response)) => {
                    Some(response.ineligible.unwrap_or(ReplicaError::NotOwner))
                }
                Some(ResponseState::Failed(failure)) => Some(*failure),
                None => None,
            },
        );
        not_met.required = not_met.required.max(self.pr);
        not_met
    }

    /// A replica's answer to a request for values: its present versions, with all values.
    pub fn on_values(&mut self, from: NodeId, reply: GetReply, superseded: &[Dot]) -> GetAction {
        self.on_extras(from, reply, superseded, true)
    }

    /// Ends the wait for a value, requested or not, and requests it from another replica.
    pub fn on_value_timeout(&mut self) -> GetAction {
        self.value_wait = ValueWait::Expired;
        if self.deadline_passed || self.is_complete() {
            return GetAction::Wait;
        }
        if !self.is_fetching() {
            return self.next_action();
        }
        match self.value_queries() {
            queries if queries.is_empty() => GetAction::Wait,
            queries => GetAction::FetchValues(queries),
        }
    }

    /// Whether to wait for a value that may come unasked.
    fn wait_for_value(&mut self) -> Option<GetAction> {
        let may_arrive = !self.deadline_passed && !self.tracker.is_complete();
        let action = match self.value_wait {
            ValueWait::NotStarted => GetAction::WaitForValue,
            ValueWait::Waiting => GetAction::Wait,
            ValueWait::Expired => return None,
        };
        if may_arrive {
            self.value_wait = ValueWait::Waiting;
        }
        may_arrive.then_some(action)
    }

    /// Whether no merged version lacks its value.
    fn has_values(&self) -> bool {
        planted!(ReturnOmitted)
            || self.responses().all(|(_, response)| response.omitted.is_empty())
            || self.missing_values().is_empty()
    }

    /// Versions whose value was withheld by every replica that holds them.
    fn missing_values(&self) -> Vec<Dot> {
        let has_value = |response: &ReplicaResponse, dot| {
            response.object.versions().is_live(dot) && !response.omitted.contains(&dot)
        };
        let is_missing = |dot: &Dot| !self.responses().any(|(_, response)| has_value(response, *dot));
        self.merged().versions().dots().filter(is_missing).collect()
    }

    /// Requests each missing value from one replica that withheld it and was not asked yet.
    fn value_queries(&mut self) -> Vec<DotQuery> {
        let mut missing = self.missing_values();
        let mut queries = Vec::new();
        for participant in &mut self.tracker.participants {
            let Some(ResponseState::Ok(response)) = &mut participant.response else { continue };
            let (dots, rest) = missing
                .into_iter()
                .partition(|dot| response.omitted.contains(dot) && !response.queried.contains(dot));
            missing = rest;
            if !Vec::is_empty(&dots) {
                response.queried.extend(&dots);
                response.pending_fetches = response.pending_fetches.saturating_add(1);
                queries.push(DotQuery { node: participant.node, dots });
            }
        }
        queries
    }

    /// Drops the reply of a replica that has lost a withheld value, and has no replacement for it.
    fn fail_if_value_lost(&mut self, node: NodeId) {
        let participants =
            self.tracker.participants.iter_mut().filter(|participant| participant.node == node);
        for participant in participants.filter(|participant| has_omitted_values(participant)) {
            participant.response = Some(ResponseState::Failed(ReplicaError::Disk));
        }
    }

    /// Whether a request for values has no answer yet.
    fn is_fetching(&self) -> bool {
        self.responses().any(|(_, response)| response.pending_fetches > 0)
    }
}

fn has_pending_query(participant: &Participant<ReplicaResponse>) -> bool {
    matches!(&participant.response, Some(ResponseState::Ok(response)) if response.pending_queries > 0)
}

/// Drops the reply of a replica that leaves a question open. Keeps it if it does not count and withholds no value.
fn abandon(participant: &mut Participant<ReplicaResponse>, failure: ReplicaError) {
    match &mut participant.response {
        Some(ResponseState::Ok(response)) if response.ineligible.is_some() && response.omitted.is_empty() => {
            response.pending_queries = 0;
        }
        state => *state = Some(ResponseState::Failed(failure)),
    }
}

fn needs_fallback(state: &ResponseState<ReplicaResponse>) -> bool {
    match state {
        ResponseState::Ok(response) => response.ineligible.is_some(),
        ResponseState::Failed(failure) => failure.allows_fallback(),
    }
}

fn is_eligible(state: Option<&ResponseState<ReplicaResponse>>) -> bool {
    matches!(state, Some(ResponseState::Ok(response)) if response.ineligible.is_none())
}

/// Whether a replica holds a version whose value it has not sent.
fn has_omitted_values(participant: &Participant<ReplicaResponse>) -> bool {
    matches!(&participant.response, Some(ResponseState::Ok(response)) if !response.omitted.is_empty())
}
