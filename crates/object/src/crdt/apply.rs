//! The write path for CRDT keys: merges all versions, runs the commands, and replaces the versions with a
//! single one, or with a [patch](crate::crdt::patch) and the layers that it keeps.
//!
//! A write has three stages: [`Object::begin_write`] makes a private copy of the key, [`CrdtWrite::run_all`]
//! changes the copy, and [`Object::commit`] adds the result as a new version. The second stage needs no access
//! to the store, so a write that has scripts or processes much data runs it on another thread.

use bytes::Bytes;
use gramme_base::{ClusterVersion, planted};
use gramme_vclock::{Actor, Context, Dot};

use crate::crdt::element::WriteOrigin;
use crate::crdt::executor::CommandExecutor;
use crate::crdt::layout::live_bytes;
use crate::crdt::state::{CrdtState, NewState};
use crate::strict::{ENDLESS_WRITE, HAD_VALUE};
use crate::{
    Command, CommandError, ConflictResolution, CopyView, Flow, Mutation, MutationError, MutationResult,
    NewVersion, Object, PatchPolicy, PreconditionFailed, Projection, Replies, Reply, Script, Sibling,
    TimeBounds, Timestamp, ValueView, WriteOp, limits, write_id,
};

/// The number of one node's earlier counts in a value at which combining them is worth a wait for another site.
const MAX_EARLIER_COUNTS: usize = 8;
/// The number of bytes that a fold processes in the time in which a command changes one member.
const BYTES_PER_MEMBER: usize = 256;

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
    /// The version whose formats the write may use.
    pub cluster_version: ClusterVersion,
    pub freshness: Freshness,
    /// Whether W replicas are known to store the coordinator's versions of the key. If not, they are written
    /// again even if no command changes them.
    pub is_replicated: bool,
    /// The time up to which this node has received all writes to the key, in Unix milliseconds. 0 if unknown.
    pub stable_before_ms: u64,
    /// The time before which every write to the key had reached an owner, in Unix milliseconds. With [`Freshness::Complete`],
    /// that must have been so before the read. The write drops only earlier writers, so 0 keeps all.
    pub delivered_before_ms: u64,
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
    /// As `Quorum`, but that read would wait for another site, so only an overdue compaction asks for it.
    LocalQuorum,
    /// The coordinator cannot read the key from every owner.
    Partial,
    /// The coordinator has read the key from every owner, and no other node held data for them. Its copy
    /// includes every write that was acknowledged before the read.
    Complete,
}

/// The result of running the commands of a write.
#[derive(Clone, Debug)]
pub enum CrdtOutcome {
    /// The write could compact the metadata of earlier actors if the key were read from every owner. Apply it
    /// again with [`Freshness::Complete`] or [`Freshness::Partial`].
    WantsCompleteRead {
        /// Whether the metadata is too large to leave that to a later write.
        is_overdue: bool,
    },
    /// The commands did not change the key.
    Unchanged(Replies),
    Changed(CrdtVersion, Replies),
    /// The copy [stays open](CrdtWrite::set_open) for further commands.
    Open(Box<CrdtWrite>, Replies),
}

impl CrdtOutcome {
    /// Returns `true` if the write has produced a version whose timestamp precedes `millis` (Unix milliseconds).
    #[must_use]
    pub const fn is_older_than(&self, millis: u64) -> bool {
        matches!(self, Self::Changed(version, _) if version.sibling.timestamp.millis() < millis)
    }
}

/// The result of a CRDT write after [`Object::commit`]. See [`CrdtOutcome`] for the variants.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "the large variant is the common case")]
pub enum CommandOutcome {
    WantsCompleteRead { is_overdue: bool },
    Unchanged(Replies),
    Changed(MutationResult, Replies),
}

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
    /// The time before which idle writers can be dropped after a read from every owner, if there are any.
    floor_limit: Option<Timestamp>,
    max_collection_bytes: usize,
    patches: Option<PatchPolicy>,
    can_grow: bool,
    /// For a strict key, whether it had a value before the write.
    strict_existed: Option<bool>,
    stays_open: bool,
    /// Whether the key had a value when the copy was made.
    had_value: bool,
    flow: Flow,
}

/// A new version of a CRDT key that has no dot yet.
#[derive(Clone, Debug)]
pub struct CrdtVersion {
    actor: Actor,
    context: Context,
    /// The versions in `context` that remain beside the new one.
    kept: Box<[Dot]>,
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
    /// The time depends on the changes since the previous call. Only after concurrent folds does the first call take O(n) time.
    #[must_use]
    pub fn read(&mut self) -> Option<(ValueView, Option<u64>)> {
        self.executor.read()
    }

    /// Sets whether running commands returns this copy in [`CrdtOutcome::Open`], instead of a version to commit.
    #[must_use]
    pub fn set_open(self, stays_open: bool) -> Self {
        Self { stays_open, ..self }
    }

    /// Runs one command other than a script.
    ///
    /// # Errors
    /// Returns [`CommandError`] if the command does not apply to the current value, which is then unchanged.
    pub fn run(&mut self, command: &Command) -> Result<Reply, CommandError> {
        self.can_grow |= command.can_grow();
        if let Command::Fold { removed_by_ms } = command {
            self.patches = None;
            self.executor.fold(*removed_by_ms);
            return Ok(Reply::Number(0));
        }
        let has_value = self.executor.state.kind().is_some();
        self.executor.run(command).inspect(|_| self.flow = self.flow.and(Flow::of(command, has_value)))
    }

    /// Returns the direction in which the commands so far have moved data.
    #[must_use]
    pub const fn flow(&self) -> Flow {
        self.flow
    }

    /// Returns `true` if the key had a value when the copy was made.
    #[must_use]
    pub const fn had_value(&self) -> bool {
        self.had_value
    }

    /// Runs all commands of `mutation`, and encodes the result. `interpret` runs a script and returns its
    /// replies.
    ///
    /// # Errors
    /// Returns [`MutationError`] if the write is rejected or `interpret` fails.
    pub fn run_all(
        mut self,
        mutation: &Mutation,
        interpret: impl FnMut(&Script, &mut Self) -> Result<Vec<Bytes>, MutationError>,
    ) -> Result<CrdtOutcome, MutationError> {
        let replies = self.run_commands(mutation, interpret)?;
        self.finish(mutation, replies)
    }

    /// Returns the result of [`Self::run_all`], or `None` if `mutation` has scripts or would process more than about
    /// `max_bytes` of a collection. The caller must then begin the write again, and run it on another thread.
    #[must_use]
    pub fn try_run_all(
        mut self,
        mutation: &Mutation,
        max_bytes: usize,
    ) -> Option<Result<CrdtOutcome, MutationError>> {
        let is_large = self.executor.state.size() > max_bytes && self.executor.state.stored_entries() > 0;
        if is_large && self.allowed_floor_limit().is_some() {
            return None;
        }
        if let WriteOp::Commands(commands) = &mutation.op
            && self.executor.visits_more_than(commands, max_bytes / BYTES_PER_MEMBER)
        {
            return None;
        }
        let replies = self.run_commands(mutation, |_, _| Err(())).ok()?;
        if is_large
            && !self.stays_open
            && self.executor.is_changed
            && self.executor.rewritten_bytes(self.patches) > max_bytes
        {
            return None;
        }
        Some(self.finish(mutation, replies))
    }

    /// Returns the limit up to which the write raises the [floor](crate::crdt::state::floor), if it does.
    fn allowed_floor_limit(&self) -> Option<Timestamp> {
        self.floor_limit.filter(|_| {
            self.freshness == Freshness::Complete || planted!(CrdtForgetWriters) || planted!(CrdtEarlyFloor)
        })
    }

    fn run_commands<E>(
        &mut self,
        mutation: &Mutation,
        mut interpret: impl FnMut(&Script, &mut Self) -> Result<Vec<Bytes>, E>,
    ) -> Result<Replies, E> {
        if let Some(limit) = self.allowed_floor_limit() {
            self.executor.state.raise_floor(limit);
        }
        let commands = match &mutation.op {
            WriteOp::Put(content) => &[Command::set(content.clone(), mutation.expiry)],
            WriteOp::Delete => &[Command::Delete],
            WriteOp::Touch => &[Command::expire(mutation.expiry)],
            WriteOp::Commands(commands) => &commands[..],
        };
        let mut replies = Replies::with_capacity(commands.len());
        for command in commands {
            replies.push(match command {
                Command::Script(script) => Ok(Reply::Strings(interpret(script, self)?)),
                command => self.run(command),
            });
        }
        if mutation.has_expiry_for_commands() && replies.iter().any(Result::is_ok) {
            let _ = self.run(&Command::expire(mutation.expiry));
        }
        Ok(replies)
    }

    /// Returns the outcome that asks for a read from every owner, if that would let the write compact the key's metadata.
    fn wanted_read(&self) -> Option<CrdtOutcome> {
        let earlier_counts = self.executor.earlier_counts;
        let is_overdue = self.floor_limit.is_some() || earlier_counts >= MAX_EARLIER_COUNTS;
        let wants_read = match self.freshness {
            Freshness::Quorum => is_overdue || earlier_counts > 0,
            Freshness::LocalQuorum => is_overdue,
            Freshness::Partial | Freshness::Complete => false,
        };
        wants_read.then_some(CrdtOutcome::WantsCompleteRead { is_overdue })
    }

    /// Returns the size to which `mutation` may grow a collection, in bytes.
    fn size_limit(&self, mutation: &Mutation) -> usize {
        let replaces = matches!(&mutation.op, WriteOp::Commands(commands) if commands.len() > 1 && commands[0] == Command::Delete);
        if !replaces || mutation.has_scripts() {
            self.max_collection_bytes
        } else if mutation.has_expiry_for_commands() {
            // A restore, unlike a Redis command, has this form. It must write back a key that merges have grown.
            limits::MAX_OBJECT_BYTES as usize
        } else {
            // The copy of a full collection can have more metadata. Three such versions can still be merged.
            limits::MAX_COLLECTION_BYTES + 1_024
        }
    }

    /// Encodes the result of the commands, unless the copy stays open.
    fn finish(self, mutation: &Mutation, replies: Replies) -> Result<CrdtOutcome, MutationError> {
        let wanted_read = self.wanted_read();
        let limit = self.size_limit(mutation);
        if self.stays_open {
            // Once it has returned replies, the write cannot start again.
            let open = || Self { freshness: Freshness::Partial, max_collection_bytes: limit, ..self };
            return Ok(wanted_read.unwrap_or_else(|| CrdtOutcome::Open(Box::new(open()), replies)));
        }
        let Self { executor, context, patches, .. } = self;
        // A strict key needs no record of deleted elements or counts, and deleting it twice changes nothing.
        let is_strict_delete = self.strict_existed.is_some() && executor.state.kind().is_none();
        if !executor.is_changed || is_strict_delete && self.strict_existed == Some(false) {
            return if mutation.op == WriteOp::Touch {
                Err(MutationError::NotFound)
            } else {
                Ok(CrdtOutcome::Unchanged(replies))
            };
        }
        if let Some(outcome) = wanted_read {
            return Ok(outcome);
        }
        let WriteOrigin { actor, timestamp } = executor.origin;
        let NewState { content, expires_at_ms, kept } =
            if is_strict_delete { NewState::default() } else { executor.into_version(patches, limit) };
        let bytes = content.as_ref().map_or(0, live_bytes);
        if bytes > limit && self.can_grow {
            return Err(MutationError::TooLarge { limit: limit as u64 });
        }
        let write_id = write_id(self.random, false);
        let sibling = Sibling { timestamp, write_id, expires_at_ms, content, origin: None, strict: None };
        Ok(CrdtOutcome::Changed(CrdtVersion { actor, context, kept: kept.into(), sibling }, replies))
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
            cluster_version,
            freshness,
            is_replicated,
            stable_before_ms,
            delivered_before_ms,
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
        let is_early = planted!(CrdtForgetWriters) || planted!(CrdtEarlyFloor);
        let delivered_before = if is_early { timestamp } else { Timestamp::from_millis(delivered_before_ms) };
        let floor_limit = crdt.floor_limit(delivered_before);
        // With a slow wall clock, a deadline could precede the elements that it should expire.
        let now = if planted!(CrdtTtlFromClock) { time.now } else { timestamp.millis() };
        let may_take_over = freshness == Freshness::Complete || planted!(CrdtTakeOverEarly);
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
            stable_before_ms,
            is_changed,
            cluster_version,
            max_string_bytes,
            ..CommandExecutor::new(crdt, origin, now)
        };
        // The new version supersedes exactly the versions merged into it, regardless of the client's context.
        let context = self.context().clone();
        let random = new_version.random;
        Ok(CrdtWrite {
            had_value: executor.state.kind().is_some(),
            flow: Flow::None,
            executor,
            context,
            random,
            freshness,
            floor_limit,
            max_collection_bytes,
            patches,
            can_grow: false,
            strict_existed: None,
            stays_open: false,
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
            had_value: state.kind().is_some(),
            flow: Flow::None,
            executor: CommandExecutor {
                ttl,
                max_string_bytes,
                ..CommandExecutor::new(state, ENDLESS_WRITE, now_ms)
            },
            context: Context::new(),
            random,
            freshness: Freshness::Partial,
            floor_limit: None,
            max_collection_bytes,
            patches: None,
            can_grow: false,
            stays_open: false,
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
            CrdtOutcome::WantsCompleteRead { is_overdue } => CommandOutcome::WantsCompleteRead { is_overdue },
            CrdtOutcome::Unchanged(replies) | CrdtOutcome::Open(_, replies) => {
                CommandOutcome::Unchanged(replies)
            }
            CrdtOutcome::Changed(CrdtVersion { actor, context, kept, sibling }, replies) => {
                debug_assert_eq!(actor, dot.actor);
                let (state, delta) = match kept.is_empty() {
                    true => self.apply_version(&context, dot, sibling),
                    false => (self.apply_patch(&context, dot, sibling, &kept), None),
                };
                CommandOutcome::Changed(MutationResult { dot, context, state, delta }, replies)
            }
        }
    }

    /// Returns what a reader would see if `copy`, which began with this object, were committed under `dot`.
    ///
    /// # Errors
    /// Returns [`MutationError`] if the commit would be rejected.
    pub fn view_copy(
        &self,
        copy: &CrdtWrite,
        dot: Dot,
        projection: Option<&Projection>,
    ) -> Result<CopyView, MutationError> {
        let WriteOrigin { actor, timestamp } = copy.executor.origin;
        let no_commands = Mutation::new(WriteOp::Commands(Vec::new()));
        let outcome = copy.clone().set_open(false).finish(&no_commands, Replies::new())?;
        let state = match self.commit(outcome, Dot { actor, ..dot }) {
            CommandOutcome::Changed(result, _) => result.state,
            CommandOutcome::Unchanged(_) | CommandOutcome::WantsCompleteRead { .. } => self.clone(),
        };
        Ok(CopyView::new(state, projection, timestamp.millis()))
    }

    /// Returns the state with a patch that supersedes the versions in `read`, except for the `kept` ones.
    ///
    /// The patch cannot be sent by itself, because its context covers the kept versions.
    fn apply_patch(&self, read: &Context, dot: Dot, patch: Sibling, kept: &[Dot]) -> Self {
        let mut state = self.clone();
        state.versions_mut().put(read, dot, patch);
        // A layer is missing only if a concurrent write has superseded it while this one ran on another thread.
        for (layer, sibling) in self.siblings().iter().filter(|(layer, _)| kept.contains(layer)) {
            state.versions_mut().put(&Context::new(), *layer, sibling.clone());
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
