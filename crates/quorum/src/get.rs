//! The state machine of a quorum read: queries the replicas, responds at R, collects late replies, and lists
//! read repairs.
//!
//! A get may start with only as many owners as its quorum needs, and keep the other replicas in *reserve*. This
//! changes which replies arrive, but not the conditions for a response.
//!
//! A fallback has only the writes since it started to act for an owner. An empty result is therefore returned
//! only if an owner has replied that the key has no versions. The versions of a recovering owner do not replace that reply,
//! because they may have been deleted long ago.
//!
//! If an owner lacks a version that another replica returns, it has either not seen the version yet or has
//! seen it superseded. The superseding version may no longer exist, because a tombstone and its context are
//! garbage-collected once every owner has seen them. A delayed reply would then resurrect a deleted value.
//! Before responding to the client, the coordinator therefore sends each owner one *dot query* for the
//! versions that it lacks. A version that the owner has seen but does not hold was superseded, possibly very
//! recently, so the owner's current versions become part of the result. These versions cause no further
//! queries: the other replies are older, and no owner can have collected a version that this owner had not
//! seen, unless it has expired.
//!
//! Only one owner has to send a large value. The others may omit it and list only their versions. If no reply
//! contains the value, it is fetched from one of them, unless the client already has its response. Replies to
//! follow-up queries omit large values too, so a large version that all replicas share is not transferred because
//! they disagree about a small one.
//!
//! A read of part of a collection has a [`Projection`], and its result is an [`Excerpt`]. An owner may send an
//! excerpt in place of its large values. It describes exactly that owner's versions, so it is used only if they
//! are the versions of the merged replies. After concurrent writes, no owner may have all of them. The coordinator then sends
//! one owner the few layers that it lacks, and that owner returns an excerpt of the merge.

use gramme_base::{NodeId, debug_panic, planted};
use gramme_object::{Excerpt, MessageObject, Object, PartialObject, Projection, ReadObject};
use gramme_vclock::{Context, Dot};

use crate::tracker::{Participant, QuorumTracker, ResponseState, Round};
use crate::{QuorumNotMet, QuorumSets, ReplicaError, ReplicaPosition};

/// One replica's reply to a get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GetReply {
    /// All versions that the replica holds, or an empty object if it has none.
    Object(PartialObject),
    /// A read reply from a replica that does not count toward the quorum, with its versions and the reason.
    /// They are still merged into the result.
    Ineligible(PartialObject, ReplicaError),
    /// The replica failed. A disk error must be reported here, never as an empty object.
    Failed(ReplicaError),
}

impl GetReply {
    /// Returns the replica's versions with the reason that they do not count toward the quorum, if any.
    ///
    /// # Errors
    /// Returns the replica's failure.
    pub fn into_versions(self) -> Result<(PartialObject, Option<ReplicaError>), ReplicaError> {
        match self {
            Self::Object(object) => Ok((object, None)),
            Self::Ineligible(object, reason) => Ok((object, Some(reason))),
            Self::Failed(failure) => Err(failure),
        }
    }
}

/// The action that the coordinator of a get must take after an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GetAction {
    /// Wait for more replies.
    Wait,
    /// Ask these owners whether the versions missing from their replies to the get were superseded. See
    /// [`GetFsm::on_dots_checked`].
    CheckDots(Vec<DotQuery>),
    /// Fetch the values that were omitted from the replies to the get from these replicas. See
    /// [`GetFsm::on_values`].
    ///
    /// Call [`GetFsm::on_value_timeout`] after a short delay, so that other replicas can be tried.
    FetchValues(Vec<DotQuery>),
    /// Ask an owner for an excerpt of the merge of its versions with the encoded replies `merged`, whose versions the query
    /// lists. See [`GetFsm::on_excerpt`].
    ///
    /// Call [`GetFsm::on_value_timeout`] after a short delay, so that other owners can be tried.
    FetchExcerpt { query: DotQuery, merged: MessageObject },
    /// The read coordinator must wait for a large value that all replies so far have omitted but a pending
    /// reply may contain.
    ///
    /// Call [`GetFsm::on_value_timeout`] after a short delay.
    WaitForValue,
    /// Respond to the client with the merged replies.
    Respond(ReadObject),
    /// All replicas have replied to the read, but a version that the client's session has read or written is
    /// missing. Query other nodes or retry later.
    SessionNotSatisfied,
    /// Report to the client that the get failed.
    Fail(QuorumNotMet),
    /// Every replica has replied or failed. Send the [`GetFsm::read_repairs`] and discard the request.
    Finished,
}

/// Optional metadata in a replica's reply to a get.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplyExtras {
    /// The part of the client session's causal context that the replica has merged or seen superseded.
    pub seen: Context,
    /// The part of the replica's collection that the get's projection selects.
    pub excerpt: Option<Excerpt>,
}

/// A follow-up request to a replica, to check whether versions were superseded or to fetch their omitted
/// values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DotQuery {
    pub node: NodeId,
    pub dots: Vec<Dot>,
}

/// A read repair to send to a replica with stale versions.
///
/// Replies become a repair only if they are complete:
///
/// ```
/// # use gramme_quorum::{ReadRepair, gramme_object::PartialObject};
/// fn repair(merged: PartialObject, target: ReadRepair) -> Option<ReadRepair> {
///     Some(ReadRepair { object: merged.complete().ok()?, ..target })
/// }
/// ```
///
/// ```compile_fail,E0308
/// # use gramme_quorum::{ReadRepair, gramme_object::PartialObject};
/// fn repair(merged: PartialObject, target: ReadRepair) -> Option<ReadRepair> {
///     Some(ReadRepair { object: merged, ..target })
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRepair {
    pub node: NodeId,
    /// The position in the preference list for which the stale replica was queried, which its read repair
    /// also targets.
    pub position: ReplicaPosition,
    /// The state of the key that a read repair sends to the stale replica to merge.
    pub object: Object,
}

#[derive(Clone, Debug)]
struct ReplicaResponse {
    object: PartialObject,
    /// The reason that the replica does not count toward R, or `None` if it is quorum-eligible.
    ineligible: Option<ReplicaError>,
    /// The part of the client session's causal context that this replica has merged or seen superseded.
    seen: Option<Box<Context>>,
    /// The versions that the get has already asked this replica about, to check for supersession.
    queried: Vec<Dot>,
    /// The versions whose values the get has already requested from this replica.
    fetched: Vec<Dot>,
    /// The number of pending queries that ask this replica whether versions were superseded.
    /// `pending_fetches` counts pending value fetches.
    pending_queries: u8,
    pending_fetches: u8,
    /// The versions that this replica reported as superseded. Discarded with its response if the replica
    /// fails later.
    superseded: Vec<Dot>,
    excerpt_source: ExcerptSource,
}

impl ReplicaResponse {
    fn new(object: PartialObject, ineligible: Option<ReplicaError>, seen: Context) -> Self {
        let seen = (!seen.is_empty()).then(|| Box::new(seen));
        Self {
            object,
            ineligible,
            seen,
            queried: Vec::new(),
            fetched: Vec::new(),
            pending_queries: 0,
            pending_fetches: 0,
            superseded: Vec::new(),
            excerpt_source: ExcerptSource::Unasked,
        }
    }

    /// Returns the number of pending follow-up requests of the given kind to this replica.
    const fn pending(&mut self, kind: FollowUp) -> &mut u8 {
        match kind {
            FollowUp::DotQuery => &mut self.pending_queries,
            FollowUp::ValueFetch => &mut self.pending_fetches,
        }
    }

    /// Returns `true` if the replica could neither supply a requested value nor report that it was superseded.
    fn has_lost_value(&self) -> bool {
        self.pending_fetches == 0 && self.object.missing().iter().any(|dot| self.fetched.contains(dot))
    }
}

/// The kinds of request that a get sends to a replica after its first reply.
#[derive(Clone, Copy, Debug)]
enum FollowUp {
    DotQuery,
    ValueFetch,
}

/// The state of a get's wait for a value that the replies so far have omitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueWait {
    /// The get has not started to wait for a value that replies omitted.
    NotStarted,
    /// The get is waiting for an omitted value that may still arrive in a pending reply.
    Waiting,
    /// The get's wait for an omitted value has timed out, so the value is fetched explicitly.
    Expired,
}

/// The part that an owner has in taking an excerpt of the merged replies.
#[derive(Clone, Debug)]
enum ExcerptSource {
    Unasked,
    /// The owner has answered or failed.
    Finished,
    /// The owner was sent these merged replies, and has not answered.
    Asked(Box<PartialObject>),
}

/// The state machine that coordinates one quorum read.
///
/// ```
/// use gramme_object::{Object, ReadObject};
/// use gramme_quorum::{GetReply, GetFsm, GetAction, QuorumSets};
/// use gramme_base::NodeId;
/// let mut get = GetFsm::new(&QuorumSets::single(vec![NodeId(1), NodeId(2), NodeId(3)], 2), 0);
/// assert_eq!(get.on_reply(NodeId(1), GetReply::Object(Object::new().into())), GetAction::Wait);
/// let action = get.on_reply(NodeId(3), GetReply::Object(Object::new().into()));
/// assert_eq!(action, GetAction::Respond(ReadObject::Whole(Object::new())));
/// ```
#[derive(Clone, Debug)]
pub struct GetFsm {
    /// The number of owners that must respond.
    pr: u8,
    tracker: QuorumTracker<ReplicaResponse>,
    /// The versions that the client's session has read or written.
    session: Context,
    /// The owners of which one must reply. See [`Self::await_one_of`].
    awaited: Vec<NodeId>,
    /// See [`Self::prefer_owners`].
    prefers_owners: bool,
    /// The versions that a get first saw in the replies to its follow-up requests. They never trigger another
    /// dot query.
    from_queries: Vec<Dot>,
    value_wait: ValueWait,
    /// The owner that was chosen to send the values, if it has omitted one because of its size.
    huge_value_source: Option<NodeId>,
    /// Whether an owner could not take an excerpt. The others would refuse too, so the values must not wait for them.
    is_excerpt_refused: bool,
    /// The part of a collection that the client needs, or `None` if it needs the whole object.
    projection: Option<Projection>,
    /// The excerpts that replicas have sent, each with the versions from which it was taken.
    excerpts: Vec<(PartialObject, Excerpt)>,
    /// Whether the quorum read's deadline has passed, after which no follow-up requests are sent to replicas.
    deadline_passed: bool,
}

impl GetFsm {
    /// Creates the state machine of a quorum read over the given replica sets. Each set must reach its own R,
    /// and `pr` owners must respond.
    #[must_use]
    pub fn new(sets: &QuorumSets, pr: u8) -> Self {
        let session = Context::new();
        let from_queries = Vec::new();
        Self {
            pr,
            tracker: QuorumTracker::new(sets),
            session,
            awaited: Vec::new(),
            prefers_owners: false,
            from_queries,
            value_wait: ValueWait::NotStarted,
            huge_value_source: None,
            is_excerpt_refused: false,
            projection: None,
            excerpts: Vec::new(),
            deadline_passed: false,
        }
    }

    /// Sets the number of additional fallbacks that may replace failed owners. The default is 0.
    pub fn allow_fallbacks(&mut self, count: u8) {
        self.tracker.allow_fallbacks(count);
    }

    /// Counts a fallback only if the owners without one cannot form the quorum. The read then finds every write that did the same.
    pub const fn prefer_owners(&mut self) {
        self.prefers_owners = true;
    }

    /// Requires the result of a quorum read to contain or supersede each version that the client's session
    /// has read or written.
    pub fn require_session(&mut self, session: Context) {
        self.session = session;
    }

    /// Delays the response until one of `owners` has given a reply that counts, or none of them is pending.
    pub fn await_one_of(&mut self, owners: Vec<NodeId>) {
        self.awaited = owners;
    }

    /// Returns `true` if [`Self::await_one_of`] still delays the response.
    #[must_use]
    pub fn is_awaiting_owner(&self) -> bool {
        let awaited = || {
            self.tracker.participants.iter().filter(|participant| self.awaited.contains(&participant.node))
        };
        !self.awaited.is_empty()
            && awaited().any(|participant| participant.response.is_none())
            && !awaited().any(|participant| is_eligible(participant.response.as_ref()))
    }

    /// Stops delaying the response for the awaited owners that are no longer usable.
    pub fn retain_awaited(&mut self, is_usable: impl Fn(NodeId) -> bool) -> GetAction {
        self.awaited.retain(|owner| is_usable(*owner));
        if self.is_awaiting_owner() { GetAction::Wait } else { self.next_action() }
    }

    /// Sets the part of a collection that the client needs.
    pub fn set_projection(&mut self, projection: Option<Projection>) {
        self.projection = projection;
    }

    /// Returns the part of a collection that the client needs, or `None` if it needs the whole object.
    #[must_use]
    pub const fn projection(&self) -> Option<&Projection> {
        self.projection.as_ref()
    }

    /// Adds a node to a quorum read whose reply can supply versions that the client's session requires, but
    /// does not count toward R.
    ///
    /// Returns `false` if the node is already a participant.
    pub fn add_observer(&mut self, node: NodeId) -> bool {
        self.tracker.add_observer(node)
    }

    /// Records that no more fallbacks are available, and fails the get if it cannot succeed without one.
    pub fn on_no_fallback(&mut self) -> GetAction {
        self.tracker.allow_fallbacks(0);
        self.next_action()
    }

    /// Returns the next preference list position whose replica needs a fallback node for this read, if the
    /// fallback limit allows one.
    #[must_use]
    pub fn next_unfilled(&self) -> Option<ReplicaPosition> {
        self.tracker.next_unfilled(needs_fallback)
    }

    /// Returns the replica set and preference list index for which a quorum read queries `node`.
    #[must_use]
    pub fn position_of(&self, node: NodeId) -> Option<ReplicaPosition> {
        self.tracker.position_of(node)
    }

    /// Assigns a fallback to a replica position, to be queried like an owner.
    ///
    /// Returns `false` if the node is an owner, already has a position in this set, or would exceed the
    /// fallback limit.
    pub fn assign_fallback(&mut self, position: ReplicaPosition, node: NodeId) -> bool {
        self.tracker.assign_fallback(position, node)
    }

    /// Returns the number of owners whose responses count toward the read quorum.
    #[must_use]
    pub fn owners_responded(&self) -> u8 {
        // The count is at most the number of replica positions, so it fits.
        self.count_owners(is_eligible) as u8
    }

    /// Returns `true` if the get cannot reach its quorum, and waits for the coordinator to choose other replica sets.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        !self.tracker.responded && self.tracker.may_stall() && self.cannot_succeed()
    }

    /// Returns the owners that have failed and would have counted toward the quorum, with their errors.
    pub fn failed_owners(&self) -> impl Iterator<Item = (NodeId, ReplicaError)> {
        self.tracker.failed_owners()
    }

    /// Returns `true` if the result has been reported to the client.
    #[must_use]
    pub const fn has_responded(&self) -> bool {
        self.tracker.responded
    }

    /// Returns the replicas to query, without duplicates. Replicas in reserve are not included.
    pub fn participants(&self) -> impl Iterator<Item = NodeId> + '_ {
        let queried = self.tracker.participants.iter().filter(|participant| !participant.is_reserve());
        queried.map(|participant| participant.node)
    }

    /// Limits the read to the first of the `candidates` that satisfy R, PR and the zone requirement, and keeps
    /// all other replicas in reserve. If the candidates are not enough, keeps none in reserve.
    ///
    /// Call this before the first reply. Afterward, call [`Self::release_reserves`] as soon as
    /// [`Self::needs_reserves`] returns `true` or a reply is late.
    pub fn query_quorum_of(&mut self, candidates: impl Iterator<Item = NodeId> + Clone) {
        self.tracker.choose_first_round(candidates, self.pr);
    }

    /// Returns `true` if the read keeps replicas in reserve. They are dropped when the client gets its response.
    #[must_use]
    pub fn has_reserves(&self) -> bool {
        self.tracker.participants.iter().any(Participant::is_reserve)
    }

    /// Returns `true` if the replicas in reserve must be queried now, because a reply does not count, the replies
    /// disagree, or all replies have arrived without producing a response.
    #[must_use]
    pub fn needs_reserves(&self) -> bool {
        let participants = || self.tracker.participants.iter();
        let is_uncounted = |participant: &Participant<ReplicaResponse>| {
            participant.response.is_some() && !is_eligible(participant.response.as_ref())
        };
        self.has_reserves()
            && (participants().any(is_uncounted)
                || !self.replicas_agree()
                || participants()
                    .all(|participant| participant.response.is_some() || participant.is_reserve()))
    }

    /// Returns the replicas that were kept in reserve, which the caller must now query.
    pub fn release_reserves(&mut self) -> Vec<NodeId> {
        let mut released = Vec::new();
        for participant in self.tracker.participants.iter_mut().filter(|participant| participant.is_reserve())
        {
            participant.round = Round::Later;
            released.push(participant.node);
        }
        released
    }

    /// Returns the replicas that were queried at the start of the read and have not replied.
    pub fn pending_since_start(&self) -> impl Iterator<Item = NodeId> + '_ {
        let first = self.tracker.participants.iter().filter(|participant| participant.round == Round::First);
        first.filter(|participant| participant.response.is_none()).map(|participant| participant.node)
    }

    /// Returns `true` if `node` has replied with its versions.
    #[must_use]
    pub fn has_versions_from(&self, node: NodeId) -> bool {
        self.responses().any(|(participant, _)| participant.node == node)
    }

    /// Returns `true` if the reply from `node` shows that it has received the version `dot`, and has not purged
    /// its value.
    #[must_use]
    pub fn has_received(&self, node: NodeId, dot: Dot) -> bool {
        self.responses()
            .any(|(participant, response)| participant.node == node && response.object.has_received(dot))
    }

    /// Records that even the owner that was chosen to send the values has omitted one, and sent no excerpt. It is then
    /// fetched from that owner, without a wait for other replies. Call this before passing on the reply.
    pub const fn expect_huge_value(&mut self, source: NodeId) {
        self.huge_value_source = Some(source);
        self.is_excerpt_refused = true;
        self.value_wait = ValueWait::Expired;
    }

    /// Returns the size of the values that have been requested and are still missing, in bytes. Replies state only the
    /// sizes of layers, so a huge value of another kind counts as `max_value_bytes`.
    #[must_use]
    pub fn fetched_bytes(&self, max_value_bytes: usize) -> usize {
        let merged = self.merged();
        let is_fetched = |dot| self.responses().any(|(_, response)| response.fetched.contains(&dot));
        match merged.layer_bytes(|dot| merged.missing().contains(&dot) && is_fetched(dot)) {
            0 if self.huge_value_source.is_some() => max_value_bytes,
            bytes => bytes,
        }
    }

    /// Returns `true` if `node` has yet to answer a request for values.
    #[must_use]
    pub fn is_fetching_from(&self, node: NodeId) -> bool {
        self.responses()
            .any(|(participant, response)| participant.node == node && response.pending_fetches > 0)
    }

    /// Returns the context of the merged replies.
    #[must_use]
    pub fn known_versions(&self) -> Context {
        self.merged().context().clone()
    }

    /// Returns `true` if `node` takes part in the read as an owner, not as a fallback or an extra node
    /// outside the quorum.
    #[must_use]
    pub fn is_owner(&self, node: NodeId) -> bool {
        self.tracker.participants.iter().any(|participant| participant.node == node && participant.is_owner)
    }

    /// Returns `true` if the get has no pending replies, queries about superseded versions, or required value
    /// fetches.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.tracker.is_complete()
            && !self.has_pending_queries()
            && (!self.is_fetching() || self.has_values())
    }

    /// Returns `true` if the reply from `node` is pending, or the node is in reserve.
    #[must_use]
    pub fn is_pending(&self, node: NodeId) -> bool {
        self.tracker.is_pending(node)
    }

    /// Handles a replica's reply. Duplicate replies and replies from non-participants are ignored.
    pub fn on_reply(&mut self, from: NodeId, reply: GetReply) -> GetAction {
        self.on_reply_with(from, reply, ReplyExtras::default())
    }

    /// Handles a replica's reply to a quorum read, including which of the client session's versions it has
    /// seen.
    pub fn on_reply_with(&mut self, from: NodeId, reply: GetReply, mut extras: ReplyExtras) -> GetAction {
        if let Some(excerpt) = extras.excerpt.take().filter(|_| self.is_pending(from)) {
            self.keep_excerpt(&reply, excerpt);
        }
        let state = match reply.into_versions() {
            Ok((object, ineligible)) => {
                ResponseState::Ok(ReplicaResponse::new(object, ineligible, extras.seen))
            }
            Err(failure) => ResponseState::Failed(failure),
        };
        if self.tracker.record_response(from, state) { self.next_action() } else { GetAction::Wait }
    }

    /// Handles an owner's reply to a query about whether the versions that it lacks were superseded.
    ///
    /// `reply` holds the owner's current versions, and `superseded` the queried dots that it has seen but no
    /// longer holds. The reply is used even if the owner is not quorum-eligible.
    pub fn on_dots_checked(
        &mut self,
        from: NodeId,
        reply: GetReply,
        superseded: &[Dot],
        extras: &ReplyExtras,
    ) -> GetAction {
        self.on_follow_up(from, reply, superseded, extras, FollowUp::DotQuery)
    }

    fn on_follow_up(
        &mut self,
        from: NodeId,
        reply: GetReply,
        superseded: &[Dot],
        extras: &ReplyExtras,
        kind: FollowUp,
    ) -> GetAction {
        let superseded = if planted!(ReadUncovered) { &[] } else { superseded };
        if let Some(excerpt) = &extras.excerpt {
            self.keep_excerpt(&reply, excerpt.clone());
        }
        let reply = reply.into_versions();
        let is_new = |dot: &Dot| !self.objects().any(|object| object.context().covers(*dot));
        let new: Vec<Dot> = reply.iter().flat_map(|(object, _)| object.dots()).filter(is_new).collect();
        let Some(participant) =
            self.tracker.participants.iter_mut().find(|participant| participant.node == from)
        else {
            debug_panic!("a follow-up request went to a node that is not a participant");
            return GetAction::Wait;
        };
        // The reply is late if the replica has failed or the request was abandoned in the meantime.
        let Some(ResponseState::Ok(response)) = &mut participant.response else { return GetAction::Wait };
        if *response.pending(kind) == 0 {
            return GetAction::Wait;
        }
        match reply {
            // If the follow-up fails, the replica's first reply no longer counts toward R.
            Err(failure) => abandon(participant, failure),
            Ok((object, ineligible)) => {
                *response.pending(kind) -= 1;
                response.superseded.extend(superseded);
                response.ineligible = response.ineligible.or(ineligible);
                response.object.update(object, superseded);
                self.from_queries.extend(new.into_iter().filter(|dot| response.object.is_live(*dot)));
                if response.has_lost_value() {
                    participant.response = Some(ResponseState::Failed(ReplicaError::Disk));
                }
            }
        }
        self.next_action()
    }

    fn keep_excerpt(&mut self, reply: &GetReply, excerpt: Excerpt) {
        if let GetReply::Object(object) | GetReply::Ineligible(object, _) = reply
            && self.projection.is_some()
        {
            self.excerpts.push((object.clone(), excerpt));
        }
    }

    /// Returns the response to the client, or `None` if it needs a value that no reply contains.
    fn result(&self) -> Option<ReadObject> {
        match self.merged().complete() {
            Ok(object) => Some(object.project(self.projection())),
            Err(partial) => {
                let (_, excerpt) =
                    self.excerpts.iter().find(|(object, _)| object.dots().eq(partial.dots()))?;
                Some(partial.with_excerpt(excerpt.clone()))
            }
        }
    }

    fn response_mut(&mut self, node: NodeId) -> Option<&mut ReplicaResponse> {
        let participant =
            self.tracker.participants.iter_mut().find(|participant| participant.node == node)?;
        match &mut participant.response {
            Some(ResponseState::Ok(response)) => Some(response),
            _ => None,
        }
    }

    /// Excludes a replica's reply from the quorum. Its versions remain in the result but no longer count
    /// toward R.
    pub fn exclude(&mut self, node: NodeId, reason: ReplicaError) -> GetAction {
        match self.response_mut(node).filter(|response| response.ineligible.is_none()) {
            Some(response) => response.ineligible = Some(reason),
            None => return GetAction::Wait,
        }
        self.next_action()
    }

    /// Handles the expiry of the quorum read's deadline and returns the coordinator's next action. Replicas
    /// that have not replied are marked as timed out.
    pub fn on_deadline(&mut self) -> GetAction {
        self.tracker.on_deadline();
        self.deadline_passed = true;
        self.abandon_queries();
        self.next_action()
    }

    /// Abandons a quorum read's pending follow-up requests and marks those replicas as timed out, except for
    /// fetches of values already received.
    fn abandon_queries(&mut self) {
        let has_values = self.has_values();
        let is_outstanding = |participant: &&mut Participant<ReplicaResponse>| {
            has_pending_query(participant) || has_omitted_values(participant) && !has_values
        };
        for participant in self.tracker.participants.iter_mut().filter(is_outstanding) {
            abandon(participant, ReplicaError::Timeout);
        }
    }

    /// Returns a read repair for each owner whose versions differ from the merged replies.
    #[must_use]
    pub fn read_repairs(&self) -> Vec<ReadRepair> {
        if self.replicas_agree() {
            return Vec::new();
        }
        // If a value is missing, leave the repair to anti-entropy.
        let Ok(merged) = self.merged().complete() else { return Vec::new() };
        let stale = self.responses().filter(|(participant, response)| {
            participant.is_owner && !response.object.dots().eq(merged.versions().dots())
        });
        let repair = |node| {
            let position = self.tracker.position_of(node);
            debug_assert!(position.is_some(), "an owner has no replica position");
            ReadRepair { node, position: position.unwrap_or_default(), object: merged.clone() }
        };
        stale.map(|(participant, _)| repair(participant.node)).collect()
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
                if let Some(object) = self.result() {
                    self.mark_responded();
                    return GetAction::Respond(object);
                }
                if self.is_fetching() && !self.deadline_passed && !self.can_fetch_excerpt() {
                    return GetAction::Wait;
                }
                if let Some(wait) = self.wait_for_value() {
                    return wait;
                }
                if !self.deadline_passed {
                    return self.next_fetch();
                }
            }
            self.abandon_queries();
        }
        if self.is_stalled() {
            return GetAction::Wait;
        }
        if self.cannot_succeed() {
            let not_met = self.quorum_not_met();
            self.mark_responded();
            return GetAction::Fail(not_met);
        }
        if self.is_complete() && !self.satisfies_session() {
            return GetAction::SessionNotSatisfied;
        }
        GetAction::Wait
    }

    /// Records that the client gets its response, after which the replicas in reserve are not needed.
    fn mark_responded(&mut self) {
        self.tracker.responded = true;
        self.tracker.participants.retain(|participant| !participant.is_reserve());
    }

    /// Returns the get coordinator's next action after the client has received its response.
    ///
    /// No value is fetched only to repair it. On a narrow link, each get would request it again before it has arrived.
    fn action_after_response(&self) -> GetAction {
        if self.is_complete() { GetAction::Finished } else { GetAction::Wait }
    }

    /// Returns `true` if the replies to a read contain or supersede every version that the client's session
    /// has read or written.
    fn satisfies_session(&self) -> bool {
        if self.session.is_empty() {
            return true;
        }
        let mut covered = Context::new();
        for (_, response) in self.responses() {
            covered.join(&response.object.context().intersection(&self.session));
            if let Some(seen) = &response.seen {
                covered.join(seen);
            }
        }
        covered.includes(&self.session) || planted!(IgnoreSession)
    }

    /// Returns `true` if a query about whether versions were superseded is pending at any owner.
    fn has_pending_queries(&self) -> bool {
        self.tracker.participants.iter().any(has_pending_query)
    }

    /// Returns `true` if all replies so far have the same versions.
    #[must_use]
    pub fn replicas_agree(&self) -> bool {
        let mut objects = self.objects();
        let Some(first) = objects.next() else { return true };
        objects.all(|object| object.dots().eq(first.dots()))
    }

    /// Returns `true` if all replies so far have exactly the versions `dots`.
    #[must_use]
    pub fn replies_have(&self, dots: &[Dot]) -> bool {
        self.objects().all(|object| object.dots().eq(dots.iter().copied()))
    }

    /// Returns the queries that ask owners whether the versions they lack were superseded, and marks them as
    /// pending. Each owner is queried once per version that it lacks.
    fn dot_queries(&mut self) -> Vec<DotQuery> {
        if self.replicas_agree() {
            return Vec::new();
        }
        let merged = self.merged();
        let mut queries = Vec::new();
        for participant in self.tracker.participants.iter_mut().filter(|participant| participant.is_owner) {
            let Some(ResponseState::Ok(response)) = &mut participant.response else { continue };
            let is_known = |dot: &Dot| response.object.is_live(*dot) || self.from_queries.contains(dot);
            let is_unqueried = |dot: &Dot| !is_known(dot) && !response.queried.contains(dot);
            let dots: Vec<Dot> = merged.dots().filter(is_unqueried).collect();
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
        let has_versions = |(_, response): (_, &ReplicaResponse)| {
            response.ineligible.is_none() && response.object.dots().len() > 0
        };
        let is_conclusive = owners > 0 || self.responses().any(has_versions);
        let counts = |participant: &Participant<ReplicaResponse>| {
            is_eligible(participant.response.as_ref()) || planted!(CountReserve) && participant.is_reserve()
        };
        self.tracker.is_quorum_reached(counts)
            && self.tracker.meets_zones(|participant| is_eligible(participant.response.as_ref()))
            && owners >= usize::from(self.pr)
            && is_conclusive
            && self.satisfies_session()
            && !self.is_awaiting_owner()
            && !(self.prefers_owners && self.tracker.awaits_owners(counts))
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

    fn responses(&self) -> impl Iterator<Item = (&Participant<ReplicaResponse>, &ReplicaResponse)> + Clone {
        self.tracker.participants.iter().filter_map(|participant| match &participant.response {
            Some(ResponseState::Ok(response)) => Some((participant, response)),
            _ => None,
        })
    }

    fn objects(&self) -> impl Iterator<Item = &PartialObject> + Clone {
        self.responses().map(|(_, response)| &response.object)
    }

    fn merged(&self) -> PartialObject {
        let is_superseded = |dot| self.responses().any(|(_, response)| response.superseded.contains(&dot));
        PartialObject::merge_all(self.objects(), is_superseded)
    }

    fn quorum_not_met(&self) -> QuorumNotMet {
        // If only fallbacks have replied, none of them is reported as a response.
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

    /// Handles a replica's reply to a value fetch, which contains its current versions and the requested values.
    pub fn on_values(
        &mut self,
        from: NodeId,
        reply: GetReply,
        superseded: &[Dot],
        extras: &ReplyExtras,
    ) -> GetAction {
        self.on_follow_up(from, reply, superseded, extras, FollowUp::ValueFetch)
    }

    /// Handles an owner's reply to [`GetAction::FetchExcerpt`].
    ///
    /// The result leaves out the replies that have arrived since the request, because the earlier ones were a quorum.
    pub fn on_excerpt(
        &mut self,
        from: NodeId,
        reply: GetReply,
        superseded: &[Dot],
        extras: &ReplyExtras,
    ) -> GetAction {
        let Some(response) = self.response_mut(from) else { return GetAction::Wait };
        let ExcerptSource::Asked(sent) =
            std::mem::replace(&mut response.excerpt_source, ExcerptSource::Finished)
        else {
            return GetAction::Wait;
        };
        if let GetReply::Failed(failure) = reply
            && let Some(participant) =
                self.tracker.participants.iter_mut().find(|participant| participant.node == from)
        {
            abandon(participant, failure);
        }
        self.is_excerpt_refused |= matches!(reply, GetReply::Object(_)) && extras.excerpt.is_none();
        if let (GetReply::Object(current), Some(excerpt)) = (reply, &extras.excerpt)
            && !self.has_responded()
            && self.is_satisfied()
        {
            let merged =
                PartialObject::merge_all([&*sent, &current].into_iter(), |dot| superseded.contains(&dot));
            self.mark_responded();
            return GetAction::Respond(merged.with_excerpt(excerpt.clone()));
        }
        self.next_action()
    }

    /// Handles a quorum read's timeout while waiting for a large value that replies omitted, and fetches it
    /// from another replica.
    pub fn on_value_timeout(&mut self) -> GetAction {
        self.value_wait = ValueWait::Expired;
        if self.deadline_passed || self.is_complete() {
            return GetAction::Wait;
        }
        if !self.is_fetching() {
            return self.next_action();
        }
        if self.has_responded() {
            return GetAction::Wait;
        }
        match self.next_fetch() {
            // A replica that has yet to reply may become another source, so the delay starts again.
            GetAction::Wait if !self.tracker.is_complete() => GetAction::FetchValues(Vec::new()),
            action => action,
        }
    }

    /// Returns the next request for the data that the replies have omitted, or waits if all suitable replicas have been asked.
    fn next_fetch(&mut self) -> GetAction {
        let merged = self.merged();
        let mut missing = merged.missing().to_vec();
        let is_checked = self.is_satisfied() && !self.has_pending_queries();
        if let Some(node) = self.best_excerpt_source(&merged)
            && let Some(response) = self.response_mut(node)
        {
            missing.retain(|dot| !response.object.has_received(*dot));
            if !missing.is_empty() {
                return self.fetch_values(missing);
            }
            if !is_checked {
                // The merged replies may not become a result yet, so only the delay starts again.
                return GetAction::FetchValues(Vec::new());
            }
            let query = DotQuery { node, dots: merged.dots().collect() };
            let encoded = merged.encode_for(&response.object);
            response.excerpt_source = ExcerptSource::Asked(Box::new(merged));
            return GetAction::FetchExcerpt { query, merged: encoded };
        }
        if self.is_fetching_excerpt() { GetAction::Wait } else { self.fetch_values(missing) }
    }

    /// Returns `true` if the first request for an excerpt need not wait for the pending fetches, which were hedged.
    fn can_fetch_excerpt(&self) -> bool {
        let merged = self.merged();
        let has_missing = |node| merged.missing().iter().all(|dot| self.has_received(node, *dot));
        !self.is_fetching_excerpt() && self.best_excerpt_source(&merged).is_some_and(has_missing)
    }

    /// Returns the unasked owner that lacks the fewest bytes of `merged`. Those bytes are transferred twice, so there is
    /// none if fetching all missing values is cheaper.
    fn best_excerpt_source(&self, merged: &PartialObject) -> Option<NodeId> {
        self.projection.as_ref().filter(|_| !self.is_excerpt_refused)?;
        let suitable = self.responses().filter(|(participant, response)| {
            matches!(response.excerpt_source, ExcerptSource::Unasked)
                && response.ineligible.is_none()
                && self.is_owner(participant.node)
        });
        let (bytes, node) = suitable
            .map(|(participant, response)| {
                (merged.layer_bytes(|dot| !response.object.has_received(dot)), participant.node)
            })
            .min()?;
        (2 * bytes < merged.layer_bytes(|dot| merged.missing().contains(&dot))).then_some(node)
    }

    /// Tells the read coordinator to wait if a large value that the replies so far omitted may still arrive
    /// in a pending reply.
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

    /// Returns `true` if a quorum read has received the value of every version in its merged result, since
    /// replies may omit large values.
    fn has_values(&self) -> bool {
        self.objects().all(PartialObject::is_complete) || self.merged().is_complete()
    }

    /// Fetches each of the `missing` values from one replica that omitted it and has not been asked for it.
    fn fetch_values(&mut self, mut missing: Vec<Dot>) -> GetAction {
        let mut queries = Vec::new();
        let sources: Vec<NodeId> = self.huge_value_source.into_iter().chain(self.participants()).collect();
        for node in sources {
            let Some(response) = self.response_mut(node) else { continue };
            let (dots, rest) = missing
                .into_iter()
                .partition(|dot| response.object.missing().contains(dot) && !response.fetched.contains(dot));
            missing = rest;
            if !Vec::is_empty(&dots) {
                response.fetched.extend(&dots);
                response.pending_fetches = response.pending_fetches.saturating_add(1);
                queries.push(DotQuery { node, dots });
            }
        }
        if queries.is_empty() { GetAction::Wait } else { GetAction::FetchValues(queries) }
    }

    /// Returns `true` if a quorum read is still fetching an excerpt, or a value that the replicas' first replies omitted.
    fn is_fetching(&self) -> bool {
        self.responses().any(|(_, response)| response.pending_fetches > 0) || self.is_fetching_excerpt()
    }

    fn is_fetching_excerpt(&self) -> bool {
        !self.is_excerpt_refused
            && self
                .responses()
                .any(|(_, response)| matches!(response.excerpt_source, ExcerptSource::Asked(_)))
    }
}

fn has_pending_query(participant: &Participant<ReplicaResponse>) -> bool {
    matches!(&participant.response, Some(ResponseState::Ok(response)) if response.pending_queries > 0)
}

/// Stops counting a replica toward a read quorum because it did not complete a follow-up request, and
/// discards its reply unless it was already ineligible.
///
/// The first reply is kept if the replica is not quorum-eligible anyway and omitted no values.
fn abandon(participant: &mut Participant<ReplicaResponse>, failure: ReplicaError) {
    match &mut participant.response {
        Some(ResponseState::Ok(response))
            if response.ineligible.is_some() && response.object.missing().is_empty() =>
        {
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

/// Returns `true` if the replica holds a version whose value it has not sent.
fn has_omitted_values(participant: &Participant<ReplicaResponse>) -> bool {
    matches!(&participant.response, Some(ResponseState::Ok(response)) if !response.object.missing().is_empty())
}
