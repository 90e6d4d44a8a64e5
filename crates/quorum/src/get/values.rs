//! Withheld values: whether one is missing, whether to wait for it, and which replica to ask.

use gramme_base::planted;
use gramme_ring::NodeId;
use gramme_vclock::Dot;

use super::types::{DotQuery, GetAction, GetFsm, GetReply, ReplicaResponse, ValueWait};
use crate::ReplicaError;
use crate::tracker::{Participant, ResponseState};

impl GetFsm {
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
    pub(super) fn wait_for_value(&mut self) -> Option<GetAction> {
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
    pub(super) fn has_values(&self) -> bool {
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
    pub(super) fn value_queries(&mut self) -> Vec<DotQuery> {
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
    pub(super) fn fail_if_value_lost(&mut self, node: NodeId) {
        let participants =
            self.tracker.participants.iter_mut().filter(|participant| participant.node == node);
        for participant in participants.filter(|participant| has_omitted_values(participant)) {
            participant.response = Some(ResponseState::Failed(ReplicaError::Disk));
        }
    }

    /// Whether a request for values has no answer yet.
    pub(super) fn is_fetching(&self) -> bool {
        self.responses().any(|(_, response)| response.pending_fetches > 0)
    }
}

/// Whether a replica holds a version whose value it has not sent.
pub(super) fn has_omitted_values(participant: &Participant<ReplicaResponse>) -> bool {
    matches!(&participant.response, Some(ResponseState::Ok(response)) if !response.omitted.is_empty())
}
