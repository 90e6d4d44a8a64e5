//! The write path for CRDT keys: merges all versions, runs the commands, and replaces the versions with a
//! single one.

use gramme_base::planted;

use crate::crdt_element::WriteOrigin;
use crate::crdt_executor::CommandExecutor;
use crate::crdt_state::CrdtState;
use crate::{
    Command, ConflictResolution, Mutation, MutationError, MutationResult, NewVersion, Object, Replies,
    Sibling, TimeBounds, Timestamp, WriteOp, limits, write_id,
};

/// The number of writers in a key's state from which a new writer tries to remove the idle ones.
const MAX_WRITERS: usize = 16;

/// The coordinator's inputs to a CRDT write: the time, the new version's identity, how current its copy of
/// the key is, and limits.
#[derive(Clone, Copy, Debug)]
pub struct CommandContext {
    pub time: TimeBounds,
    /// The unique ID (dot) and timestamp of the version that a CRDT write creates. Its dot is used only if
    /// the key changes.
    pub new_version: NewVersion,
    /// The ID of the coordinating node.
    pub node: u64,
    pub freshness: Freshness,
    /// Whether W replicas are known to store the coordinator's versions of the key. If not, they are written
    /// again even if no command changes them.
    pub is_replicated: bool,
    /// The time up to which this node has received all writes to the key, in Unix milliseconds. 0 if unknown.
    pub stable_before_ms: u64,
    /// The bucket's default TTL for new keys, in seconds. 0 means no expiry.
    pub ttl: u32,
    /// The maximum size of a hash or set, in bytes.
    pub max_collection_bytes: usize,
}

/// What the coordinator knows about the other replicas of a key, which determines whether a CRDT write may
/// compact the key's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The coordinator has not tried to read the key from every owner.
    Quorum,
    /// The coordinator cannot read the key from every owner.
    Partial,
    /// The coordinator has just read the key from every owner, and no other node held data for them. Its copy
    /// includes every write that was acknowledged before the read.
    Complete {
        /// Whether all owners had the same versions as the coordinator has now.
        is_unanimous: bool,
    },
}

/// The result of applying CRDT commands to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "the large variant is the common case")]
pub enum CommandOutcome {
    /// The write could compact the metadata of earlier actors if the key were read from every owner. Apply it
    /// again with [`Freshness::Complete`] or [`Freshness::Partial`].
    WantsCompleteRead,
    /// The commands did not change the key.
    Unchanged(Replies),
    Changed(MutationResult, Replies),
}

impl Object {
    /// Applies a write to a CRDT key by merging its versions and running the write's commands.
    ///
    /// Puts, deletes and touches are converted to commands. If the write
    /// [depends on the current value](Mutation::depends_on_value), the object must include the result of a
    /// quorum read.
    ///
    /// # Errors
    /// Returns [`MutationError`] if the write is rejected. None of the commands takes effect.
    pub fn apply_commands(
        &self,
        mutation: &Mutation,
        command_context: CommandContext,
    ) -> Result<CommandOutcome, MutationError> {
        let CommandContext {
            time,
            new_version,
            node,
            freshness,
            is_replicated,
            stable_before_ms,
            ttl,
            max_collection_bytes,
        } = command_context;
        let commands = match &mutation.op {
            WriteOp::Put(content) => &[Command::set(content.clone(), mutation.expiry)],
            WriteOp::Delete => &[Command::Delete],
            WriteOp::Touch => &[Command::expire(mutation.expiry)],
            WriteOp::Commands(commands) => &commands[..],
        };
        self.check_write(mutation, command_context)?;
        let next = self.newest_timestamp().next(0);
        let timestamp =
            if next.exceeds_max_skew(time.now) { new_version.stamp } else { new_version.stamp.max(next) };
        let origin = WriteOrigin { actor: new_version.dot.actor, timestamp };
        let overwrites = commands.first().is_some_and(Command::overwrites);
        // If no version exists, all older writes were deleted or expired, but another owner may still store
        // them.
        let cleared_at = Timestamp::from_millis(if planted!(CrdtNoClearAfterGc) {
            0
        } else {
            stable_before_ms.min(time.now)
        });
        let mut crdt = if overwrites { None } else { self.merged_crdt() }
            .unwrap_or_else(|| CrdtState::cleared(WriteOrigin::first_at(cleared_at)));
        crdt.clamp_timestamps(timestamp);
        let has_too_many_writers = crdt.writers().len() >= MAX_WRITERS
            && crdt.writers().iter().all(|writer| writer.actor != origin.actor);
        // A writer without elements is the only record that its elements were removed. It is needed until no
        // owner can write a version that still has them.
        if has_too_many_writers
            && (freshness == Freshness::Complete { is_unanimous: true } || planted!(CrdtForgetWriters))
        {
            crdt.remove_idle_writers(|_| true);
        }
        // With a slow wall clock, a deadline could precede the elements that it should expire.
        let now = if planted!(CrdtTtlFromClock) { time.now } else { timestamp.millis() };
        let may_take_over = matches!(freshness, Freshness::Complete { .. }) || planted!(CrdtTakeOverEarly);
        // A retried removal may find the result of its failed first attempt, which must then be replicated.
        // Writing an expired key would make its expiry final, although another owner may have extended it.
        let is_changed = !is_replicated
            && !self.versions().is_empty()
            && !crdt.has_expired(timestamp.millis())
            && mutation.op != WriteOp::Touch;
        let mut executor = CommandExecutor {
            node,
            ttl,
            may_take_over,
            is_changed,
            ..CommandExecutor::new(crdt, origin, now)
        };
        let replies: Replies = commands.iter().map(|command| executor.run(command)).collect();
        if mutation.has_expiry_for_commands() && replies.iter().any(Result::is_ok) {
            let _ = executor.run(&Command::expire(mutation.expiry));
        }
        if !executor.is_changed {
            return if mutation.op == WriteOp::Touch {
                Err(MutationError::NotFound)
            } else {
                Ok(CommandOutcome::Unchanged(replies))
            };
        }
        if freshness == Freshness::Quorum && (has_too_many_writers || executor.wants_takeover) {
            return Ok(CommandOutcome::WantsCompleteRead);
        }
        let (content, expires_at_ms) = executor.into_version();
        let bytes = content.as_ref().map_or(0, |content| content.body().len());
        // Merges can grow a key beyond the limit, and a restore must be able to write such a key back.
        let limit = if commands.first() == Some(&Command::Delete) {
            limits::MAX_VALUE_BYTES.max(max_collection_bytes + 1_024)
        } else {
            max_collection_bytes
        };
        if bytes > limit && commands.iter().any(Command::can_grow) {
            return Err(MutationError::TooLarge { limit: limit as u64 });
        }
        let sibling = Sibling {
            timestamp,
            write_id: write_id(new_version.random, false),
            expires_at_ms,
            content,
            origin: None,
        };
        // The new version supersedes exactly the versions merged into it, regardless of the client's context.
        let context = self.context().clone();
        let (state, delta) = self.apply_version(&context, new_version.dot, sibling);
        debug_assert!(state.siblings().len() == 1 && delta.is_none());
        Ok(CommandOutcome::Changed(MutationResult { dot: new_version.dot, context, state, delta }, replies))
    }

    /// Checks the preconditions and the expiry time of a write to a CRDT key before its
    /// commands run.
    fn check_write(
        &self,
        mutation: &Mutation,
        CommandContext { time, ttl, .. }: CommandContext,
    ) -> Result<(), MutationError> {
        if mutation.condition.applies_to_write() {
            let visible =
                self.clone().visible(ConflictResolution::CrdtMerge, time).ok_or(MutationError::ClockSkew)?;
            mutation.condition.check_write(&visible)?;
        }
        match &mutation.op {
            WriteOp::Put(_) | WriteOp::Touch
                if mutation.expiry.expires_at(ttl, time.now).is_some_and(|at| at <= time.now) =>
            {
                Err(MutationError::ExpiryInPast)
            }
            _ => Ok(()),
        }
    }
}
