//! A write to a key with data types: joins all versions, runs the commands, and leaves one version in their place.

use gramme_base::planted;

use crate::command::CommandExecutor;
use crate::crdt_state::{CrdtState, WriteOrigin};
use crate::{
    Command, ConflictResolution, Mutation, MutationError, MutationResult, NewVersion, Object, Replies,
    Sibling, TimeBounds, Timestamp, WriteOp, limits, write_id,
};

/// The circumstances of a write at its coordinator.
#[derive(Clone, Copy, Debug)]
pub struct CommandContext {
    pub time: TimeBounds,
    /// The dot is spent only if the key changes.
    pub new_version: NewVersion,
    pub freshness: Freshness,
    /// The time up to which all writes of the key have reached this node, in milliseconds since 1970. 0 if unknown.
    pub stable_before_ms: u64,
    /// The bucket's lifetime of new keys, in seconds. 0 for ever.
    pub ttl: u32,
    /// The largest hash or set, in bytes.
    pub max_collection_bytes: usize,
}

/// What a coordinator's state of a key includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Perhaps nothing: it is a fallback, or the partition is on its way to it.
    Unknown,
    /// Every write, unless one is under way or a message was lost.
    Local,
    /// What R replicas have just shown.
    Quorum,
}

/// The outcome of [`Object::apply_commands`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "the large one is the usual one")]
pub enum CommandOutcome {
    /// This state may be outdated in a way that matters. Read the key from R owners, and run the write again.
    NeedsQuorumRead,
    /// The commands leave the key as it is.
    Unchanged(Replies),
    Changed(MutationResult, Replies),
}

impl Object {
    /// [`Self::apply`] for a key with data types. A put, a delete and a touch are commands like the others.
    ///
    /// # Errors
    /// [`MutationError`] says why none of the commands has run.
    pub fn apply_commands(
        &self,
        mutation: &Mutation,
        command_context: CommandContext,
    ) -> Result<CommandOutcome, MutationError> {
        let CommandContext { time, new_version, freshness, stable_before_ms, ttl, max_collection_bytes } =
            command_context;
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
        let overwrites = commands
            .first()
            .is_some_and(|first| matches!(first, Command::Set { .. }) && !first.depends_on_value());
        // Where no version is, all older writes have ended. Another owner may not have forgotten them yet.
        let cleared_at = Timestamp::from_millis(if planted!(CrdtNoClearAfterGc) {
            0
        } else {
            stable_before_ms.min(time.now)
        });
        let mut crdt = if overwrites { None } else { self.merged_crdt() }
            .unwrap_or_else(|| CrdtState::with_cleared_at(cleared_at));
        crdt.clamp_timestamps(timestamp);
        // Another owner may have given the key more time.
        let has_expired = crdt.has_expired(timestamp.millis()) && !planted!(CrdtTrustLocalExpiry);
        // By a slow clock, a deadline could lie before elements that it is meant to end.
        let now = if planted!(CrdtTtlFromClock) { time.now } else { timestamp.millis() };
        let mut executor = CommandExecutor { state: crdt, origin, ttl, now, is_changed: false };
        let replies: Replies = commands.iter().map(|command| executor.run(command)).collect();
        if mutation.has_expiry_for_commands() && replies.iter().any(Result::is_ok) {
            let _ = executor.run(&Command::expire(mutation.expiry));
        }
        let is_behind = mutation.context.as_ref().is_some_and(|read| !self.context().includes(read));
        let is_blind = freshness == Freshness::Unknown && !overwrites;
        if freshness != Freshness::Quorum
            && (has_expired || is_behind || is_blind || replies.iter().any(Result::is_err))
        {
            return Ok(CommandOutcome::NeedsQuorumRead);
        }
        if !executor.is_changed {
            return if mutation.op == WriteOp::Touch {
                Err(MutationError::NotFound)
            } else {
                Ok(CommandOutcome::Unchanged(replies))
            };
        }
        let (content, expires_at_ms) = executor.state.into_version(origin);
        let bytes = content.as_ref().map_or(0, |content| content.body().len());
        // Merges grow a key beyond the limit, and a restore must be able to put such a key back.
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
        // A version replaces exactly those that it contains, whatever its writer has read.
        let context = self.context().clone();
        let (state, delta) = self.apply_version(&context, new_version.dot, sibling);
        debug_assert!(state.siblings().len() == 1 && delta.is_none());
        Ok(CommandOutcome::Changed(MutationResult { dot: new_version.dot, context, state, delta }, replies))
    }

    /// Checks the conditions and limits that concern the whole write.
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
            WriteOp::Commands(commands) if commands.len() > limits::MAX_COMMANDS => {
                Err(MutationError::TooManyCommands)
            }
            WriteOp::Put(_) | WriteOp::Touch
                if mutation.expiry.expires_at(ttl, time.now).is_some_and(|at| at <= time.now) =>
            {
                Err(MutationError::ExpiryInPast)
            }
            _ => Ok(()),
        }
    }
}
