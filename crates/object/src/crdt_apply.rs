//! The write path for CRDT keys: merges all versions, runs the commands, and replaces the versions with a
//! single one.

use gramme_base::planted;

use crate::command::CommandExecutor;
use crate::crdt_state::{CrdtState, WriteOrigin};
use crate::{
    Command, ConflictResolution, Mutation, MutationError, MutationResult, NewVersion, Object, Replies,
    Sibling, TimeBounds, Timestamp, WriteOp, limits, write_id,
};

/// The coordinator's inputs to a CRDT write: the time, the new version's identity, how current its copy of
/// the key is, and limits.
#[derive(Clone, Copy, Debug)]
pub struct CommandContext {
    pub time: TimeBounds,
    /// The unique ID (dot) and timestamp of the version that a CRDT write creates. Its dot is used only if
    /// the key changes.
    pub new_version: NewVersion,
    pub freshness: Freshness,
    /// The time up to which this node has received all writes to the key, in Unix milliseconds. 0 if unknown.
    pub stable_before_ms: u64,
    /// The bucket's default TTL for new keys, in seconds. 0 means no expiry.
    pub ttl: u32,
    /// The maximum size of a hash or set, in bytes.
    pub max_collection_bytes: usize,
}

/// How up to date the coordinator's copy of a key is, which determines whether a CRDT write needs a quorum
/// read first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The coordinator's copy of the key may lack any write, because the coordinator is a fallback node or is
    /// still receiving the partition.
    Unknown,
    /// The coordinator's local state of the key includes every write, unless one is in flight or a message
    /// was lost.
    Local,
    /// The coordinator's copy of the key includes the result of a quorum read that has just completed.
    Quorum,
}

/// The result of applying CRDT commands to a key: changed, unchanged, or a quorum read is needed first.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "the large variant is the common case")]
pub enum CommandOutcome {
    /// The CRDT write must first read the key from R owners, because stale local state could affect its
    /// result. Read the key from R owners and retry the write.
    NeedsQuorumRead,
    /// The commands did not change the key.
    Unchanged(Replies),
    Changed(MutationResult, Replies),
}

impl Object {
    /// Applies a write to a CRDT key by merging its versions and running the write's commands, or reports
    /// that a quorum read is needed first.
    ///
    /// Puts, deletes and touches are converted to commands.
    ///
    /// # Errors
    /// Returns [`MutationError`] if the write is rejected. None of the commands takes effect.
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
        // If no version exists, all older writes were deleted or expired, but another owner may still store
        // them.
        let cleared_at = Timestamp::from_millis(if planted!(CrdtNoClearAfterGc) {
            0
        } else {
            stable_before_ms.min(time.now)
        });
        let mut crdt = if overwrites { None } else { self.merged_crdt() }
            .unwrap_or_else(|| CrdtState::with_cleared_at(cleared_at));
        crdt.clamp_timestamps(timestamp);
        // Another owner may have extended the deadline.
        let has_expired = crdt.has_expired(timestamp.millis()) && !planted!(CrdtTrustLocalExpiry);
        // With a slow wall clock, a deadline could precede the elements that it should expire.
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

    /// Checks the preconditions, the command count and the expiry time of a write to a CRDT key before its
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
