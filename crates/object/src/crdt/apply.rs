//! The write path for CRDT keys: merges all versions, runs the commands, and replaces the versions with a
//! single one, or with a [patch](crate::crdt::patch) and its bases.
//!
//! A write has three stages: [`Object::begin_write`] makes a private copy of the key, [`CrdtWrite::run_all`]
//! changes the copy, and [`Object::commit`] adds the result as a new version. The second stage needs no access
//! to the store, so a write with scripts runs it on another thread.

use bytes::Bytes;
use gramme_base::planted;
use gramme_vclock::{Actor, Context, Dot};

use crate::crdt::element::{Kind, WriteOrigin};
use crate::crdt::executor::CommandExecutor;
use crate::crdt::layout::EncodedState;
use crate::crdt::state::CrdtState;
use crate::strict::{ENDLESS_WRITE, HAD_VALUE};
use crate::{
    Command, CommandError, ConflictResolution, MemberRange, Mutation, MutationError, MutationResult,
    NewVersion, Object, PatchPolicy, PreconditionFailed, Projection, Replies, Reply, Score, Script, Sibling,
    TimeBounds, Timestamp, ValueView, WriteOp, limits, write_id,
};

/// The number of writers in a key's state from which a new writer tries to remove the idle ones.
const MAX_WRITERS: usize = 16;

/// The coordinator's inputs to a CRDT write: the time, the new version's identity, how current its copy of
/// the key is, and limits.
#[derive(Clone, Copy, Debug)]
pub struct CommandContext {
    pub time: TimeBounds,
    /// The dot and timestamp of the version that a CRDT write creates. Its dot is used only if the key
    /// changes.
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
    /// The time at which TTLs start if it is later than the write's timestamp, in Unix milliseconds.
    pub ttl_start_ms: u64,
    /// The maximum size of a hash, set or sorted set, in bytes.
    pub max_collection_bytes: usize,
    /// The maximum size of a string that a command extends, in bytes.
    pub max_string_bytes: usize,
    /// The conditions for a patch, or `None` if the write must create a whole version.
    pub patches: Option<PatchPolicy>,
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

/// The result of running the commands of a write. `T` describes the change, by default as an uncommitted version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrdtOutcome<T = CrdtVersion> {
    /// The write could compact the metadata of earlier actors if the key were read from every owner. Apply it
    /// again with [`Freshness::Complete`] or [`Freshness::Partial`].
    WantsCompleteRead,
    /// The commands did not change the key.
    Unchanged(Replies),
    Changed(T, Replies),
}

/// The result of a CRDT write after [`Object::commit`].
pub type CommandOutcome = CrdtOutcome<MutationResult>;

/// A private copy of a CRDT key, on which the commands of one write run at a fixed time.
///
/// Cloning takes time proportional to the changes so far, and is the way to undo later ones.
#[derive(Clone, Debug)]
pub struct CrdtWrite {
    executor: CommandExecutor,
    /// The versions that were merged into the copy.
    context: Context,
    random: u64,
    freshness: Freshness,
    has_too_many_writers: bool,
    max_collection_bytes: usize,
    patches: Option<PatchPolicy>,
    /// The whole versions that a patch does not supersede.
    bases: Vec<Dot>,
    can_grow: bool,
    /// For a strict key, whether it had a value before the write.
    strict_existed: Option<bool>,
}

/// A new version of a CRDT key that has no dot yet.
#[derive(Clone, Debug)]
pub struct CrdtVersion {
    actor: Actor,
    context: Context,
    /// The versions in `context` that remain, because the new version is a patch.
    bases: Box<[Dot]>,
    pub(crate) sibling: Sibling,
}

impl CrdtWrite {
    /// Returns the time that scripts see, in Unix milliseconds. TTLs start at this time, so a script that sets a TTL
    /// to its remaining length does not extend it.
    #[must_use]
    pub const fn now_ms(&self) -> u64 {
        self.executor.ttl_start
    }

    /// Returns the current value and its expiry time in Unix milliseconds, or `None` if the key is absent.
    ///
    /// Takes O(n) time for a hash or set of n elements that has changed or has concurrent versions.
    #[must_use]
    pub fn read(&mut self) -> Option<(ValueView, Option<u64>)> {
        self.executor.read(None)
    }

    /// Returns the current value and its expiry time as [`Self::read`] does, but a collection may provide only
    /// what `projection` selects. Takes O(log n) time per name.
    #[must_use]
    pub fn read_projected(&mut self, projection: &Projection) -> Option<(ValueView, Option<u64>)> {
        self.executor.read(Some(projection))
    }

    /// Returns the result of [`SortedSet::select`](crate::SortedSet::select) without visiting all members.
    ///
    /// Returns `None` if the key is not a sorted set, or if there have been too few calls to justify an index.
    pub fn select_indexed(
        &mut self,
        range: &MemberRange,
        is_reversed: bool,
        offset: usize,
        limit: usize,
    ) -> Option<Vec<(Bytes, Score)>> {
        let CommandExecutor { state, origin, now, .. } = &mut self.executor;
        state.update_index(true, *now);
        if state.has_expired(origin.timestamp.millis()) || state.kind() != Some(Kind::SortedSet) {
            return None;
        }
        let members = state.indexed_range(range, is_reversed, offset.saturating_add(limit))?;
        Some(members.into_iter().skip(offset).collect())
    }

    /// Runs one command other than a script.
    ///
    /// # Errors
    /// Returns [`CommandError`] if the command does not apply to the current value, which is then unchanged.
    pub fn run(&mut self, command: &Command) -> Result<Reply, CommandError> {
        self.can_grow |= command.can_grow();
        self.executor.run(command)
    }

    /// Runs all commands of `mutation`, and encodes the result. `interpret` runs a script and returns its
    /// replies.
    ///
    /// # Errors
    /// Returns [`MutationError`] if the write is rejected or `interpret` fails.
    pub fn run_all(
        mut self,
        mutation: &Mutation,
        mut interpret: impl FnMut(&Script, &mut Self) -> Result<Vec<Bytes>, MutationError>,
    ) -> Result<CrdtOutcome, MutationError> {
        let commands = match &mutation.op {
            WriteOp::Put(content) => &[Command::set(content.clone(), mutation.expiry)],
            WriteOp::Delete => &[Command::Delete],
            WriteOp::Touch => &[Command::expire(mutation.expiry)],
            WriteOp::Commands(commands) => &commands[..],
        };
        let mut replies = Replies::with_capacity(commands.len());
        for command in commands {
            replies.push(match command {
                Command::Script(script) => Ok(Reply::Strings(interpret(script, &mut self)?)),
                command => self.run(command),
            });
        }
        if mutation.has_expiry_for_commands() && replies.iter().any(Result::is_ok) {
            let _ = self.run(&Command::expire(mutation.expiry));
        }
        let Self { executor, context, max_collection_bytes, patches, bases, .. } = self;
        // A strict key needs no record of deleted elements or counts, and deleting it twice changes nothing.
        let is_strict_delete = self.strict_existed.is_some() && executor.state.kind().is_none();
        if !executor.is_changed || is_strict_delete && self.strict_existed == Some(false) {
            return if mutation.op == WriteOp::Touch {
                Err(MutationError::NotFound)
            } else {
                Ok(CrdtOutcome::Unchanged(replies))
            };
        }
        if self.freshness == Freshness::Quorum && (self.has_too_many_writers || executor.wants_takeover) {
            return Ok(CrdtOutcome::WantsCompleteRead);
        }
        let WriteOrigin { actor, timestamp } = executor.origin;
        let (content, expires_at_ms) =
            if is_strict_delete { (None, None) } else { executor.into_version(patches) };
        let bytes = content.as_ref().map_or(0, |content| content.body().len());
        let limit = if commands.first() != Some(&Command::Delete) || mutation.has_scripts() {
            max_collection_bytes
        } else if mutation.has_expiry_for_commands() {
            // A restore, unlike a Redis command, has this form. It must write back a key that merges have grown.
            limits::MAX_OBJECT_BYTES as usize
        } else {
            // The copy of a full collection can have more metadata. Three such versions can still be merged.
            limits::MAX_COLLECTION_BYTES + 1_024
        };
        if bytes > limit && self.can_grow {
            return Err(MutationError::TooLarge { limit: limit as u64 });
        }
        let write_id = write_id(self.random, false);
        let sibling = Sibling { timestamp, write_id, expires_at_ms, content, origin: None, strict: None };
        let bases = if sibling.is_patch() { bases.into() } else { Box::default() };
        Ok(CrdtOutcome::Changed(CrdtVersion { actor, context, bases, sibling }, replies))
    }
}

impl Object {
    /// Applies a write to a CRDT key by merging its versions and running the write's commands.
    ///
    /// Puts, deletes and touches are converted to commands. If the write
    /// [depends on the current value](Mutation::depends_on_value), the object must include the result of a
    /// quorum read.
    ///
    /// # Errors
    /// Returns [`MutationError`] if the write is rejected or contains a script. None of the commands takes
    /// effect.
    pub fn apply_commands(
        &self,
        mutation: &Mutation,
        command_context: CommandContext,
    ) -> Result<CommandOutcome, MutationError> {
        let write = self.begin_write(mutation, command_context)?;
        let outcome = write.run_all(mutation, |_, _| Err(MutationError::ScriptTimeout { limit_ms: 0 }))?;
        Ok(self.commit(outcome, command_context.new_version.dot))
    }

    /// Checks the preconditions of a write to a CRDT key, and merges the key's versions into a private copy.
    ///
    /// # Errors
    /// Returns [`MutationError`] if a precondition is not met or the expiry time is in the past.
    pub fn begin_write(
        &self,
        mutation: &Mutation,
        command_context: CommandContext,
    ) -> Result<CrdtWrite, MutationError> {
        let CommandContext {
            time,
            new_version,
            node,
            freshness,
            is_replicated,
            stable_before_ms,
            ttl,
            ttl_start_ms,
            max_collection_bytes,
            max_string_bytes,
            patches,
        } = command_context;
        self.check_write(mutation, time, ttl)?;
        let next = self.newest_timestamp().next();
        let timestamp =
            if next.exceeds_max_skew(time.now) { new_version.stamp } else { new_version.stamp.max(next) };
        let origin = WriteOrigin { actor: new_version.dot.actor, timestamp };
        let overwrites = mutation.op.starts_with_overwrite();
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
        let executor = CommandExecutor {
            node,
            ttl,
            ttl_start: ttl_start_ms.max(now),
            may_take_over,
            is_changed,
            max_string_bytes,
            ..CommandExecutor::new(crdt, origin, now)
        };
        let bases = self.siblings().iter().filter(|(_, sibling)| patches.is_some() && sibling.is_base());
        let bases = bases.filter(|(dot, base)| {
            EncodedState::from_sibling(dot.actor, base).has_writes_from(executor.state.cleared_before())
        });
        let bases = bases.map(|(dot, _)| *dot).collect();
        // The new version supersedes exactly the versions merged into it, regardless of the client's context.
        let context = self.context().clone();
        let random = new_version.random;
        Ok(CrdtWrite {
            executor,
            context,
            random,
            freshness,
            has_too_many_writers,
            max_collection_bytes,
            patches,
            bases,
            can_grow: false,
            strict_existed: None,
        })
    }

    /// Checks the preconditions of a write to a strict key, and makes a private copy of its value at `now_ms`
    /// (Unix milliseconds). The other parameters are as in [`CommandContext`] and [`NewVersion`].
    ///
    /// # Errors
    /// Returns [`MutationError`] if a precondition is not met or the expiry time is in the past.
    pub fn begin_strict_write(
        &self,
        mutation: &Mutation,
        now_ms: u64,
        ttl: u32,
        max_collection_bytes: usize,
        max_string_bytes: usize,
        random: u64,
    ) -> Result<CrdtWrite, MutationError> {
        self.check_write(mutation, TimeBounds::exact(now_ms), ttl)?;
        let state = self.strict_state(now_ms);
        if state.kind().is_none()
            && mutation.condition.covered_by.as_ref().is_some_and(|read| read.covers(HAD_VALUE))
        {
            return Err(PreconditionFailed::IfNotModified.into());
        }
        Ok(CrdtWrite {
            strict_existed: Some(state.kind().is_some()),
            executor: CommandExecutor {
                ttl,
                max_string_bytes,
                ..CommandExecutor::new(state, ENDLESS_WRITE, now_ms)
            },
            context: Context::new(),
            random,
            freshness: Freshness::Partial,
            has_too_many_writers: false,
            max_collection_bytes,
            patches: None,
            bases: Vec::new(),
            can_grow: false,
        })
    }

    /// Returns `true` if `outcome` can be committed with a dot of `actor`, although the key may have changed
    /// since the write began.
    ///
    /// Versions of other actors are no obstacle, because they are merely concurrent. An actor's own versions
    /// must form a chain. A key that was garbage-collected may have lost a delete that is later than the write.
    #[must_use]
    pub fn can_commit(&self, outcome: &CrdtOutcome, actor: Actor, had_versions: bool) -> bool {
        let CrdtOutcome::Changed(version, _) = outcome else { return true };
        version.actor == actor
            && !(had_versions && self.versions().is_empty())
            && self.versions().dots().all(|dot| dot.actor != actor || version.context.covers(dot))
    }

    /// Adds the version that a write has produced, if any, under `dot`.
    #[must_use]
    pub fn commit(&self, outcome: CrdtOutcome, dot: Dot) -> CommandOutcome {
        match outcome {
            CrdtOutcome::WantsCompleteRead => CommandOutcome::WantsCompleteRead,
            CrdtOutcome::Unchanged(replies) => CommandOutcome::Unchanged(replies),
            CrdtOutcome::Changed(CrdtVersion { actor, context, bases, sibling }, replies) => {
                debug_assert_eq!(actor, dot.actor);
                let (state, delta) = match sibling.is_patch() {
                    true => (self.apply_patch(&context, dot, sibling, &bases), None),
                    false => self.apply_version(&context, dot, sibling),
                };
                CommandOutcome::Changed(MutationResult { dot, context, state, delta }, replies)
            }
        }
    }

    /// Returns the state with a patch that supersedes the versions in `read`, except for its `bases`.
    ///
    /// The patch cannot be sent by itself, because its context covers the bases.
    fn apply_patch(&self, read: &Context, dot: Dot, patch: Sibling, bases: &[Dot]) -> Self {
        let mut state = self.clone();
        state.versions_mut().put(read, dot, patch);
        for base in bases {
            // A base is missing if a concurrent write has superseded it while a script ran.
            let _ = state.restore_base(*base, self);
        }
        state.versions_mut().advance_own_entry(dot);
        state
    }

    /// Checks the preconditions and the expiry time of a write to a CRDT key before its
    /// commands run.
    fn check_write(&self, mutation: &Mutation, time: TimeBounds, ttl: u32) -> Result<(), MutationError> {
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
            WriteOp::Put(_) | WriteOp::Touch | WriteOp::Delete | WriteOp::Commands(_) => Ok(()),
        }
    }
}
