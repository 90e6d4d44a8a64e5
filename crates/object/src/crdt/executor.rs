//! Runs CRDT commands against a key's merged state.
//!
//! # Counts across restarts
//!
//! Each node adds to its own count, so that concurrent increments merge. A restarted node cannot simply
//! continue its count, because it may have lost increments that other replicas have. A new count after each
//! restart would make the key grow forever. Instead, the node *takes over* its earlier counts once it has read
//! the key from every owner, and has thereby seen all acknowledged increments. Until then it uses a new count.
//!
//! A takeover keeps the identity of the oldest count. A concurrent delete therefore removes the result too,
//! and a takeover that is repeated after another crash replaces the first one instead of adding to it.

mod counters;
mod scores;

use bytes::Bytes;
use gramme_base::{ClusterVersion, planted};

use crate::crdt::element::{self, Element, ElementValue, Kind, NEVER, Union, WriteOrigin, Writer};
use crate::crdt::layout::entry_name;
use crate::crdt::patch::PatchPolicy;
use crate::crdt::state::removal::Remover;
use crate::crdt::state::{CrdtState, NewState, VersionFormat};
use crate::{
    BitOperation, Command, CommandError, Content, Expiry, HyperLogLog, MemberRange, Reply, Timestamp,
    ValueView, float, limits,
};

/// The number of members that a command changes in the time of one search for a random member.
const CHANGES_PER_SEARCH: usize = 8;

/// Applies the commands of one write to a key's CRDT state.
#[derive(Clone, Debug)]
pub(crate) struct CommandExecutor {
    pub(crate) state: CrdtState,
    pub(crate) origin: WriteOrigin,
    /// The ID of the node that runs the commands.
    pub(crate) node: u64,
    /// The bucket's default TTL for new keys, in seconds. 0 means no expiry.
    pub(crate) ttl: u32,
    /// The time at which TTLs start, in Unix milliseconds. It is not before `now`.
    pub(crate) ttl_start: u64,
    /// The current time, in Unix milliseconds.
    pub(crate) now: u64,
    /// Whether the state includes all acknowledged writes by this node's earlier actors.
    pub(crate) may_take_over: bool,
    /// The most counts of this node's earlier actors that a command has found in one value, and could not take over.
    pub(crate) earlier_counts: usize,
    /// The time up to which this node has received all writes to the key, in Unix milliseconds.
    pub(crate) stable_before_ms: u64,
    pub(crate) is_changed: bool,
    /// The version whose formats the write may use. A strict key has no concurrent writes, and needs only the first.
    pub(crate) cluster_version: ClusterVersion,
    /// The size to which a command may grow a string, in bytes.
    pub(crate) max_string_bytes: usize,
}

impl CommandExecutor {
    pub(crate) const fn new(state: CrdtState, origin: WriteOrigin, now: u64) -> Self {
        let may_take_over = false;
        let is_changed = false;
        Self {
            state,
            origin,
            node: 0,
            ttl: 0,
            ttl_start: now,
            now,
            may_take_over,
            earlier_counts: 0,
            stable_before_ms: 0,
            is_changed,
            cluster_version: ClusterVersion::FIRST,
            max_string_bytes: limits::MAX_VALUE_BYTES,
        }
    }

    /// Applies one command. Takes O(log n) time per field or member that it names, if the key has n.
    #[expect(clippy::too_many_lines, reason = "a table with one short arm per command")]
    pub(crate) fn run(&mut self, command: &Command) -> Result<Reply, CommandError> {
        // An earlier delete may have left a deadline that applies to concurrent writes.
        let leftover_deadline = self.state.explicit_deadline().unwrap_or(NEVER);
        self.state.prepare_command(self.writer());
        self.state.expire(self.origin.timestamp.millis());
        let kind = self.state.kind();
        if kind.zip(command.kind()).is_some_and(|(has, needs)| has != needs) {
            return Err(CommandError::WrongType);
        }
        let exists = kind.is_some();
        let deadline = kind.map_or(NEVER, |_| self.state.deadline());
        // The reply, unless it is `number`. A command whose `number` is `None` has changed nothing.
        let mut reply = command.returns_string().then(|| Reply::String(self.string()));
        let number = match command {
            Command::Set { if_exists: Some(wanted), .. } if *wanted != exists => None,
            Command::Set { content, expiry, return_previous, .. } => {
                let expiry = expiry.or((!exists).then_some(Expiry::BucketDefault));
                let expires_at = expiry.map_or(self.kept_deadline(), |expiry| self.resolve_expiry(expiry));
                let is_reset = *return_previous && content.as_body() == b"0" && expires_at > self.now;
                match is_reset.then(|| self.reset_counter()).flatten() {
                    Some(_) if expires_at == deadline => {}
                    Some(anchor) => self.state.set_deadline(expires_at, self.origin, anchor),
                    None => self.set(content, expires_at),
                }
                Some(1)
            }
            // `GetDel` of an absent key must not delete the first increments on another node.
            Command::GetDel | Command::Expire { .. } | Command::GetEx(_) if !exists => None,
            Command::GetDel if self.delete_counter(deadline) => Some(1),
            // Delete even if the key is absent locally: it may have been written on an unreachable node.
            Command::Delete | Command::GetDel => {
                self.delete(if exists { deadline } else { leftover_deadline });
                Some(exists.into())
            }
            Command::Expire { expiry, if_expires, if_later } => {
                let expires_at = self.resolve_expiry(*expiry);
                let holds = if_expires.is_none_or(|wanted| wanted == (deadline != NEVER))
                    && if_later
                        .is_none_or(|later| expires_at != deadline && later == (expires_at > deadline));
                holds.then(|| self.expire(expires_at)).map(|()| 1)
            }
            Command::GetEx(expiry) => {
                self.expire(self.resolve_expiry(*expiry));
                Some(1)
            }
            Command::Increment { field, by } => Some(self.increment(field.as_ref(), *by)?),
            Command::SetFields(fields) => {
                Some(count_true(fields, |(field, value)| self.set_field(field, value)))
            }
            Command::SetFieldIfAbsent(field, _) if !self.state.elements(Some(field)).is_empty() => None,
            Command::SetFieldIfAbsent(field, value) => Some(self.set_field(field, value).into()),
            Command::AddMembers(members) => {
                Some(count_true(members, |member| !self.replace(Kind::Set, member, ElementValue::Member)))
            }
            Command::RemoveFields(names) | Command::RemoveMembers(names) | Command::RemoveScores(names) => {
                kind.map(|kind| count_true(names, |name| self.remove(kind, name)))
                    .filter(|removed| *removed > 0)
            }
            Command::SetIfEqual { expected, .. } | Command::DeleteIfEqual(expected)
                if self.string().as_ref() != Some(expected) =>
            {
                None
            }
            Command::SetIfEqual { content, expiry, .. } => {
                self.set(content, expiry.map_or(self.kept_deadline(), |expiry| self.resolve_expiry(expiry)));
                Some(1)
            }
            Command::DeleteIfEqual(_) => {
                self.delete(deadline);
                Some(1)
            }
            Command::Append(bytes) => Some(self.set_range(None, bytes)?),
            Command::SetRange { bytes, .. } if bytes.is_empty() => {
                reply = Some(Reply::Number(self.string().map_or(0, |string| string.len() as i64)));
                None
            }
            Command::SetRange { offset, bytes } => Some(self.set_range(Some(*offset), bytes)?),
            Command::IncrementFloat { field, by } => {
                reply = Some(Reply::String(Some(self.increment_float(field.as_ref(), by)?)));
                Some(1)
            }
            Command::PopMembers { count, seed } => {
                let members = self.pop_members(*count, *seed);
                let number = (!members.is_empty()).then_some(1);
                reply = Some(Reply::Strings(members));
                number
            }
            Command::SetScores { members, condition, count_changed } => {
                self.set_scores(members, *condition, *count_changed)
            }
            Command::IncrementScore { member, by, condition } => {
                let score = self.increment_score(member, *by, *condition)?;
                reply = Some(Reply::Score(score));
                score.map(|_| 1)
            }
            Command::WeighScores { weight, members } => {
                for (name, score) in members.iter() {
                    self.weigh_score(name, *weight, *score);
                }
                Some(1)
            }
            Command::RemoveScoreRange(range) => {
                Some(self.remove_scores(range, false, usize::MAX).len() as i64).filter(|removed| *removed > 0)
            }
            Command::PopScores { count, is_highest } => {
                let limit = usize::try_from(*count).unwrap_or(usize::MAX);
                let members = self.remove_scores(&MemberRange::ALL, *is_highest, limit);
                let number = (!members.is_empty()).then_some(1);
                reply = Some(Reply::Scores(members));
                number
            }
            Command::BitFields(operations) => {
                let mut results = Vec::with_capacity(operations.len());
                let is_changed = self.change_bits(operations, &mut results)?;
                reply = Some(Reply::Numbers(results));
                is_changed.then_some(1)
            }
            Command::AddToHyperLogLog(elements) => {
                self.extend_hyperloglog(|log| count_true(elements, |element| log.add(element)) > 0)?
            }
            Command::MergeHyperLogLog(other) => {
                let other = HyperLogLog::decode(other)?;
                self.extend_hyperloglog(|log| {
                    log.merge(&other);
                    true
                })?
            }
            Command::MergeBitmap(other) => {
                let united = Union::Bitmap.unite(self.content().as_body(), other).unwrap_or_default();
                self.extend(Union::Bitmap, || Content::from_body(&united));
                Some(1)
            }
            Command::TestNext => {
                reply = Some(Reply::Number(gramme_base::ClusterVersion::TEST_NEXT.0.into()));
                None
            }
            // `CrdtWrite` passes scripts to an interpreter, and calls `fold`.
            Command::Script(_) | Command::Fold { .. } => return Err(CommandError::WrongType),
        };
        let creates_key = !exists
            && (command.can_grow()
                || matches!(command, Command::Increment { .. } | Command::IncrementFloat { .. }));
        if creates_key && number.is_some() && self.ttl > 0 {
            self.expire(self.resolve_expiry(Expiry::BucketDefault));
        }
        if number.is_none() && !exists && self.is_changed {
            self.retain_deadline(leftover_deadline);
        }
        self.is_changed |= number.is_some();
        Ok(reply.unwrap_or(Reply::Number(number.unwrap_or(0))))
    }

    /// Removes the data that no read returns. Unlike other commands, it leaves the deadline of an absent key as it is, because a
    /// new one would apply to a key that is created concurrently.
    pub(crate) fn fold(&mut self, removed_by_ms: u64) {
        let now = self.origin.timestamp.millis();
        self.is_changed |= self.state.may_hide_data(now);
        self.state.prepare_command(self.writer());
        if self.state.has_expired(now) {
            self.state.expire(now);
        }
        self.state.remove_losers();
        self.state.erase_hidden(Timestamp::from_millis(removed_by_ms.min(now) + 1));
    }

    /// Returns the version that the commands have produced.
    pub(crate) fn into_version(self, patches: Option<PatchPolicy>, max_bytes: usize) -> NewState {
        let remover = self.remover();
        self.state.into_version(
            remover,
            VersionFormat {
                cluster_version: self.cluster_version,
                patches,
                max_bytes,
                stable_before_ms: self.stable_before_ms,
            },
        )
    }

    /// Returns the approximate size of the stored entries that the new version has to include.
    pub(crate) fn rewritten_bytes(&self, patches: Option<PatchPolicy>) -> usize {
        self.state.rewritten_bytes(patches.filter(|_| !self.state.has_many_obsolete(self.remover())))
    }

    /// Returns the current value and its expiry time, or `None` if the key is absent.
    pub(crate) fn read(&mut self) -> Option<(ValueView, Option<u64>)> {
        let writer = self.writer();
        let now = self.origin.timestamp.millis();
        // A read must not make the expiry part of the write.
        let mut expired = self.state.has_expired(now).then(|| self.state.clone());
        if let Some(copy) = &mut expired {
            copy.expire(now);
        }
        let state = expired.as_mut().unwrap_or(&mut self.state);
        let expires_at = Some(state.deadline()).filter(|deadline| *deadline != NEVER);
        Some((state.view(Some(writer))?, expires_at))
    }

    /// Returns `true` if running `commands` may have to visit more than `limit` fields or members.
    pub(crate) fn visits_more_than(&mut self, commands: &[Command], limit: usize) -> bool {
        let stored = self.state.stored_entries();
        let is_large = stored > limit;
        if is_large && self.state.unmerged_entries() > limit {
            return true;
        }
        let mut visited = 0;
        let mut has_new_scores = false;
        for command in commands {
            has_new_scores |= matches!(
                command,
                Command::SetScores { .. } | Command::IncrementScore { .. } | Command::WeighScores { .. }
            );
            visited += match command {
                Command::PopScores { count, .. } if is_large => (*count).min(stored as u64) as usize,
                Command::PopMembers { count, .. } if is_large => {
                    (*count).min(stored as u64) as usize * CHANGES_PER_SEARCH
                }
                Command::Fold { .. } => stored,
                Command::Delete if self.is_upgraded() && self.state.has_other_writers(self.remover()) => {
                    stored
                }
                Command::RemoveScoreRange(MemberRange::Names { .. }) if is_large && has_new_scores => stored,
                Command::RemoveScoreRange(range) if is_large => range
                    .ranks(&self.state.layers(Some(self.writer())), false)
                    .map_or(stored, |ranks| ranks.len()),
                _ => command.listed_members(),
            };
        }
        visited > limit
    }

    fn is_upgraded(&self) -> bool {
        self.cluster_version >= ClusterVersion::SECOND
    }

    const fn remover(&self) -> Remover {
        Remover {
            writer: self.writer(),
            settled_before_ms: if self.may_take_over { u64::MAX } else { self.stable_before_ms },
        }
    }

    const fn writer(&self) -> Writer {
        Writer { actor: self.origin.actor, node: self.node, observed: self.origin.timestamp }
    }

    fn resolve_expiry(&self, expiry: Expiry) -> u64 {
        // A TTL of zero deletes the key at once.
        let start = if expiry == Expiry::After(0) { self.now } else { self.ttl_start };
        expiry.expires_at(self.ttl, start).unwrap_or(NEVER)
    }

    /// Returns the deadline that a new value of an existing key inherits. The retention of a drained counter is not one.
    fn kept_deadline(&self) -> u64 {
        self.state.explicit_deadline().unwrap_or(NEVER)
    }

    fn set(&mut self, content: &Content, expires_at: u64) {
        self.state = CrdtState::cleared(self.origin);
        self.state.key_elements_mut().push(Element::new(self.origin, ElementValue::String(content.clone())));
        if expires_at != NEVER {
            self.expire(expires_at);
        }
    }

    fn string(&self) -> Option<Bytes> {
        self.state.string().map(|content| content.body())
    }

    /// Returns the key's string, which is empty if the key is absent.
    fn content(&self) -> Content {
        self.state.string().unwrap_or_else(|| Content::from_body(&[]))
    }

    /// Replaces the key's string and keeps its deadline. A new key gets the bucket's TTL.
    ///
    /// `content` runs after the old string is dropped, so that a write's repeated edits can reuse one buffer.
    fn rewrite(&mut self, content: impl FnOnce() -> Content) {
        let expires_at = match self.state.kind() {
            Some(_) => self.kept_deadline(),
            None => self.resolve_expiry(Expiry::BucketDefault),
        };
        self.state = CrdtState::cleared(self.origin);
        self.set(&content(), expires_at);
    }

    /// Writes `bytes` at `offset`, or at the end if there is none. Returns the new length.
    fn set_range(&mut self, offset: Option<u64>, bytes: &[u8]) -> Result<i64, CommandError> {
        let content = self.content();
        let old_length = content.as_body().len();
        let start = offset.map_or(old_length, |offset| usize::try_from(offset).unwrap_or(usize::MAX));
        let end = start.saturating_add(bytes.len());
        if end > self.max_string_bytes.max(old_length) {
            return Err(CommandError::TooLarge);
        }
        let length = end.max(old_length);
        self.rewrite(|| content.edited(length, |string| string[start..end].copy_from_slice(bytes)));
        Ok(length as i64)
    }

    /// Replaces the key's string with one that only adds to it, and keeps its deadline. A new key gets the bucket's TTL.
    ///
    /// The new element contains the old data, and therefore has the oldest anchor. Otherwise it would undo a concurrent
    /// delete. `content` runs as in [`Self::rewrite`].
    fn extend(&mut self, union: Union, content: impl FnOnce() -> Content) {
        let origin = self.origin;
        let exists = self.state.kind().is_some();
        let deleted = self.state.horizon().values();
        let elements = self.state.key_elements_mut();
        let replaced = elements.extract_if(.., |element| !element.is_deadline()).filter(Element::is_data);
        let oldest = replaced.map(|element| element.anchor.max(deleted)).min();
        let value = ElementValue::Extended(union, content());
        elements.push(Element { origin, anchor: oldest.filter(|_| exists).unwrap_or(origin), value });
        if !exists && self.ttl > 0 {
            self.expire(self.resolve_expiry(Expiry::BucketDefault));
        }
    }

    /// Runs operations on bit fields, and appends their results to `results`. Returns `true` if any has changed the string.
    /// Only the first change of a write copies the string.
    fn change_bits(
        &mut self,
        operations: &[BitOperation],
        results: &mut Vec<Option<i64>>,
    ) -> Result<bool, CommandError> {
        let content = self.content();
        let before = content.as_body();
        let length = operations.iter().map(BitOperation::min_bytes).fold(before.len(), usize::max);
        if length > self.max_string_bytes.max(before.len()) {
            return Err(CommandError::TooLarge);
        }
        let evaluations = operations.iter().map(|operation| operation.evaluate(before));
        if length == before.len() && evaluations.clone().all(|evaluation| evaluation.new_value.is_none()) {
            results.extend(evaluations.map(|evaluation| evaluation.result));
            return Ok(false);
        }
        let edited = || {
            content.edited(length, |string| {
                results.extend(operations.iter().map(|operation| operation.apply(string)));
            })
        };
        if operations.iter().all(BitOperation::only_sets_bit) {
            self.extend(Union::Bitmap, edited);
        } else {
            self.rewrite(edited);
        }
        Ok(true)
    }

    /// Creates the key's HyperLogLog if it is absent, and calls `add`, which returns whether to store the result. Returns
    /// the reply, or `None` if nothing has changed.
    fn extend_hyperloglog(
        &mut self,
        add: impl FnOnce(&mut HyperLogLog) -> bool,
    ) -> Result<Option<i64>, CommandError> {
        let current = self.string();
        let mut log = current.as_deref().map(HyperLogLog::decode).transpose()?.unwrap_or_default();
        if !add(&mut log) && current.is_some() {
            return Ok(None);
        }
        self.extend(Union::HyperLogLog, || Content::from_body(&log.encode()));
        Ok(Some(1))
    }

    /// Removes up to `count` random members.
    fn pop_members(&mut self, count: u64, seed: u64) -> Vec<Bytes> {
        let layers = self.state.layers(Some(self.writer()));
        let sample = layers.sample(i64::try_from(count).unwrap_or(i64::MAX), seed);
        // A shared buffer would keep the whole set in memory.
        let members: Vec<_> =
            sample.iter().map(|member| Bytes::copy_from_slice(entry_name(member.entry))).collect();
        for member in &members {
            self.remove(Kind::Set, member);
        }
        members
    }

    fn delete(&mut self, deadline: u64) {
        // No node is counting in a set or in text, whose delete can therefore be a plain tombstone.
        let may_have_counts = match self.state.kind() {
            Some(Kind::Set) => false,
            Some(Kind::String) => self.string().is_some_and(|string| float::is_number(&string)),
            Some(Kind::Hash | Kind::SortedSet) | None => true,
        };
        if self.is_upgraded() && may_have_counts {
            self.state.delete(self.remover());
        } else {
            self.state = CrdtState::cleared(self.origin);
        }
        self.retain_deadline(deadline);
    }

    /// Keeps a deleted CRDT key's expiry time so that it applies to concurrent writes.
    ///
    /// Otherwise a rate limit counter that is reset would never expire.
    fn retain_deadline(&mut self, deadline: u64) {
        if (self.now + 1..NEVER).contains(&deadline) && !planted!(CrdtDropDeadline) {
            self.state.set_deadline(deadline, self.origin, self.origin);
        }
    }

    fn expire(&mut self, expires_at: u64) {
        if expires_at > self.now {
            self.state.set_deadline(expires_at, self.origin, self.origin);
        } else {
            self.delete(self.state.deadline());
        }
    }

    /// Replaces all elements of a hash field or set member. Returns `true` if it existed.
    fn replace(&mut self, kind: Kind, name: &Bytes, value: ElementValue) -> bool {
        let elements = vec![Element::new(self.origin, value)];
        element::is_present(&std::mem::replace(self.state.entry_mut(kind, name), elements))
    }

    /// Removes what this write has observed of a hash field or set member. Returns `true` if it existed.
    fn remove(&mut self, kind: Kind, name: &Bytes) -> bool {
        let elements = std::mem::take(self.state.entry_mut(kind, name));
        let existed = element::is_present(&elements);
        if self.is_upgraded()
            && let hidden = self.state.remainders(self.remover(), elements)
            && !hidden.is_empty()
        {
            *self.state.entry_mut(kind, name) = hidden;
        }
        existed
    }

    /// Sets a hash field. Returns `true` if the field is new.
    fn set_field(&mut self, field: &Bytes, value: &Bytes) -> bool {
        !self.replace(Kind::Hash, field, ElementValue::Field(value.clone()))
    }
}

/// Calls `change` on each item and returns the number of calls that returned `true`.
fn count_true<T>(items: &[T], change: impl FnMut(&T) -> bool) -> i64 {
    items.iter().map(change).map(i64::from).sum()
}

#[cfg(test)]
mod tests {
    use gramme_vclock::Actor;

    use super::*;
    use crate::{BitField, Overflow};

    #[test]
    fn repeated_edits_reuse_buffer_and_spare_clones() {
        let set_bit = |offset: u32, value: i64| {
            let field = BitField::bit(offset);
            Command::BitFields(vec![BitOperation::Set { field, value, overflow: Overflow::Wrap }])
        };
        let origin = WriteOrigin { timestamp: Timestamp::from_millis(1), actor: Actor(1) };
        let mut executor = CommandExecutor::new(CrdtState::cleared(origin), origin, 1);
        executor.run(&set_bit(23, 1)).unwrap();
        let undo = executor.clone();
        executor.run(&set_bit(0, 1)).unwrap();
        let address = executor.string().unwrap().as_ptr();
        for command in [set_bit(1, 1), set_bit(0, 0), Command::SetRange { offset: 1, bytes: "x".into() }] {
            executor.run(&command).unwrap();
            assert_eq!(executor.string().unwrap().as_ptr(), address, "{command:?}");
        }
        assert_eq!(executor.string(), Some(Bytes::from_static(b"@x\x01")));
        assert_eq!(undo.string(), Some(Bytes::from_static(b"\0\0\x01")));
    }
}
