//! Write requests (mutations) and the pure function that applies them to an object.
//!
//! The result of a write depends on the key's current state, the requested operation, the client's context,
//! the bucket's policy and the time. This module takes all of them as inputs, so a write is decided in one
//! step on any node and can be tested without a node.
//!
//! A write that depends on the current value (a touch, a conditional write, or a delete without a context)
//! must be applied to a state read from R owners. It supersedes only that state, so a concurrent write
//! becomes a sibling. The exception is a touch, which loses to a concurrent delete ([`Object::merge`]).
//! Otherwise a touch could restore a session after logout.

use gramme_base::planted;
use gramme_vclock::{Context, Dot};

use crate::precondition::PreconditionFailed;
use crate::sibling::write_id;
use crate::{Command, Content, Expiry, Key, Object, Precondition, Sibling, Timestamp, VisibleObject, limits};

/// The maximum size in bytes of a key's other siblings for which a write replicates the key's full state
/// instead of only the new version.
const MAX_FULL_STATE_BYTES: u64 = 64 << 10;
/// The number of non-contiguous dots in a key's causal context above which a write replicates the full state
/// regardless of its size.
const MAX_EXTRA_DOTS: usize = 64;

/// The operation that a write performs on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    /// Stores a value with its headers.
    Put(Content),
    /// Deletes the versions that the client has read.
    Delete,
    /// Changes the expiry of the current value.
    Touch,
    /// Updates a CRDT string, counter, hash or set. Up to [`limits::MAX_COMMANDS`] commands are stored
    /// atomically.
    Commands(Vec<Command>),
}

impl WriteOp {
    /// Returns the size of the value or commands, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Put(content) => content.as_bytes().len(),
            Self::Commands(commands) => commands.iter().map(Command::size).sum(),
            Self::Delete | Self::Touch => 0,
        }
    }

    /// Returns `true` if the operation's outcome depends on the key's current value, even with a context and
    /// without a precondition.
    #[must_use]
    pub fn depends_on_value(&self) -> bool {
        match self {
            Self::Commands(commands) => !commands.iter().all(Command::overwrites),
            Self::Touch => true,
            Self::Put(_) | Self::Delete => false,
        }
    }

    /// Returns `true` if the operation begins by replacing a CRDT key, whatever its value.
    #[must_use]
    pub fn starts_with_overwrite(&self) -> bool {
        match self {
            Self::Commands(commands) => commands.first().is_some_and(Command::overwrites),
            Self::Put(_) => true,
            Self::Delete | Self::Touch => false,
        }
    }

    /// Returns `true` if the operation leaves a tombstone.
    #[must_use]
    pub fn is_delete(&self) -> bool {
        match self {
            Self::Commands(commands) => matches!(commands.last(), Some(Command::Delete)),
            Self::Delete => true,
            Self::Put(_) | Self::Touch => false,
        }
    }
}

/// The strategy for presenting concurrent versions of a key to readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConflictResolution {
    /// Returns all concurrent versions as siblings.
    Siblings,
    /// Returns only the version with the highest timestamp.
    LastWriteWins,
    /// Merges all versions into one CRDT value.
    CrdtMerge,
}

impl ConflictResolution {
    /// Returns the conflict resolution strategy for `key`, given its bucket's `allow_mult` property.
    #[must_use]
    pub fn for_key(key: &Key, allow_mult: bool) -> Self {
        if key.is_crdt() { Self::CrdtMerge } else { Self::from_allow_mult(allow_mult) }
    }

    const fn from_allow_mult(allow_mult: bool) -> Self {
        if allow_mult { Self::Siblings } else { Self::LastWriteWins }
    }
}

/// A client's write request: the operation with its expiry, causal context and precondition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    pub op: WriteOp,
    /// The expiry of the written value.
    pub expiry: Expiry,
    /// The causal context of the client's earlier read, whose versions the write supersedes.
    ///
    /// Without a context, a write that depends on the current value supersedes the current state, and any
    /// other write supersedes nothing.
    pub context: Option<Context>,
    /// The precondition that the key's current state must satisfy.
    pub condition: Precondition,
}

gramme_base::enums! { WriteOp { Put(content) = 1, Delete = 2, Touch = 3, Commands(commands) = 4 } }
gramme_base::structs! { Mutation { op: WriteOp, expiry: Expiry, context: Option<Context>, condition: Precondition; } }

impl Mutation {
    /// Creates a write request with the bucket's default expiry, and without a causal context or
    /// precondition.
    #[must_use]
    pub fn new(op: WriteOp) -> Self {
        Self { op, expiry: Expiry::BucketDefault, context: None, condition: Precondition::default() }
    }

    /// Returns `true` if the write's outcome depends on the key's current value, which must then be read from
    /// a read quorum first.
    #[must_use]
    pub fn depends_on_value(&self) -> bool {
        self.condition.applies_to_write()
            || self.op.depends_on_value()
            || matches!(self.op, WriteOp::Delete) && self.context.is_none()
    }

    /// Returns `true` if the write only increments counters, sets fields or adds members. Such a write can
    /// merge with writes that it has not observed, so it need not read more replicas than it writes.
    #[must_use]
    pub fn is_additive(&self) -> bool {
        match &self.op {
            WriteOp::Commands(commands) => {
                commands.iter().all(Command::is_additive) && self.is_unconditional()
            }
            WriteOp::Put(_) | WriteOp::Delete | WriteOp::Touch => false,
        }
    }

    /// Returns `true` if the new version can contain data of the versions that it supersedes.
    #[must_use]
    pub fn can_copy_value(&self) -> bool {
        // `GETSET` and `GETDEL` keep the counts of a counter, and subtract them.
        let replaces_or_skips = |command: &Command| {
            matches!(
                command,
                Command::Set { return_previous: false, .. }
                    | Command::SetIfEqual { return_previous: false, .. }
                    | Command::Delete
                    | Command::DeleteIfEqual(_)
            )
        };
        match &self.op {
            WriteOp::Put(_) | WriteOp::Delete => false,
            WriteOp::Touch => true,
            WriteOp::Commands(commands) => {
                let starts_empty =
                    self.op.starts_with_overwrite() || commands.first() == Some(&Command::Delete);
                let only_replaces = commands.iter().all(replaces_or_skips) && !self.has_expiry_for_commands();
                !starts_empty && !only_replaces
            }
        }
    }

    /// Returns `true` if the write contains a script, which only an interpreter can run.
    #[must_use]
    pub fn has_scripts(&self) -> bool {
        self.commands().iter().any(|command| matches!(command, Command::Script(_)))
    }

    /// Returns the CRDT commands of the write, or an empty slice if it is a put, delete or touch.
    #[must_use]
    pub fn commands(&self) -> &[Command] {
        match &self.op {
            WriteOp::Commands(commands) => commands,
            WriteOp::Put(_) | WriteOp::Delete | WriteOp::Touch => &[],
        }
    }

    /// Returns `true` if the write has no precondition, and sets no expiry after its CRDT commands.
    #[must_use]
    pub fn is_unconditional(&self) -> bool {
        !self.condition.applies_to_write() && !self.has_expiry_for_commands()
    }

    /// Returns `true` if the write sets an expiry after its CRDT commands. No expiry is set if all commands
    /// fail.
    pub(crate) fn has_expiry_for_commands(&self) -> bool {
        matches!(self.op, WriteOp::Commands(_)) && self.expiry != Expiry::BucketDefault
    }

    /// Returns the size of the write's value or commands, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.op.size()
    }
}

/// The bucket properties that govern writes: sibling handling and default TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketPolicy {
    /// If `true`, reads return all siblings. Otherwise the last write wins.
    pub allow_mult: bool,
    /// The maximum number of siblings per key.
    pub max_siblings: u32,
    /// The TTL of values written without an expiry, in seconds. 0 means no expiry.
    pub ttl: u32,
}

/// A node's estimate of the current time with lower and upper bounds, in Unix milliseconds.
///
/// The three values differ only if there is significant clock skew between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeBounds {
    pub earliest: u64,
    /// The best estimate of the current time.
    pub now: u64,
    pub latest: u64,
}

impl TimeBounds {
    /// Creates lower and upper bounds on the current time that both equal `millis`, with no uncertainty.
    #[must_use]
    pub const fn exact(millis: u64) -> Self {
        Self { earliest: millis, now: millis, latest: millis }
    }

    /// Returns the bounds on the time `millis` milliseconds ago.
    #[must_use]
    pub const fn earlier_by(self, millis: u64) -> Self {
        Self {
            earliest: self.earliest.saturating_sub(millis),
            now: self.now.saturating_sub(millis),
            latest: self.latest.saturating_sub(millis),
        }
    }
}

/// The dot, timestamp and random number that the coordinator of a write assigns to the new version.
#[derive(Clone, Copy, Debug)]
pub struct NewVersion {
    pub dot: Dot,
    /// The version's timestamp, which is later than all timestamps that the coordinator has seen.
    pub stamp: Timestamp,
    /// The random number from which a new version's write ID is derived, to distinguish writes with identical
    /// bytes.
    pub random: u64,
}

/// The result of applying a write: the key's new state and the data to replicate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MutationResult {
    /// The unique ID of the version that a write created.
    pub dot: Dot,
    /// The client's causal context, or the context of the state that the write was evaluated against.
    pub context: Context,
    /// The key's complete state after the write.
    pub state: Object,
    /// The part of a key's state to send to other replicas after a write, or `None` to send the complete
    /// state.
    pub delta: Option<Object>,
}

/// Error returned if a write is rejected because of the key's state or a limit. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MutationError {
    /// The write's precondition is not met.
    #[error(transparent)]
    PreconditionFailed(#[from] PreconditionFailed),
    /// A touch, which changes only a value's expiry, found no value.
    #[error("cannot change the expiry because the key has no value")]
    NotFound,
    /// A touch failed, because the key has the given number of siblings instead of one value.
    #[error(
        "the key has {0} siblings; its expiry was not changed. Read the key, merge the values, and \
         write the result with the context of that read"
    )]
    HasSiblings(u32),
    /// The expiry time is not in the future.
    #[error("the expiry time is not in the future; nothing was changed")]
    ExpiryInPast,
    /// The write would exceed the bucket's sibling limit.
    #[error(
        "the key would have {siblings} siblings, but its bucket allows {limit}. Read the key, merge \
         the values, and write the result with the context of that read"
    )]
    TooManySiblings { siblings: u32, limit: u32 },
    /// The total size of the key's siblings would exceed the limit for a single read.
    #[error(
        "the key's siblings would total {bytes} bytes, but a read can return at most {limit}. Read the \
         key, merge the values, and write the result with the context of that read"
    )]
    SiblingsTooLarge { bytes: u64, limit: u64 },
    /// Clock skew between nodes makes it uncertain whether a value has expired.
    #[error("cannot determine whether the value has expired because of clock skew between nodes")]
    ClockSkew,
    /// The write contains CRDT commands, but the key is not in a CRDT bucket.
    #[error("counters, hashes and sets require a bucket of type `redis`; nothing was changed")]
    NotCrdtBucket,
    /// The write has more CRDT commands than one write may contain.
    #[error("a write can contain at most {} commands; nothing was changed", limits::MAX_COMMANDS)]
    TooManyCommands,
    /// A hash or set would exceed the node's size limit.
    #[error(
        "the hash or set would exceed the limit of {limit} bytes; nothing was changed. \
         Remove elements or split it across several keys"
    )]
    TooLarge { limit: u64 },
    /// The scripts in the write exceeded their time limit.
    #[error("the script was stopped after {limit_ms} ms of CPU time; nothing was changed")]
    ScriptTimeout { limit_ms: u32 },
    /// The replies of the scripts in the write exceeded their size limit.
    #[error("the replies of the script or transaction exceed {limit} bytes; nothing was changed")]
    RepliesTooLarge { limit: u64 },
}

gramme_base::enums! {
    MutationError {
        PreconditionFailed(unmet) = 0,
        NotFound = 1,
        HasSiblings(count) = 2,
        ExpiryInPast = 3,
        TooManySiblings { siblings, limit } = 4,
        SiblingsTooLarge { bytes, limit } = 5,
        ClockSkew = 6,
        NotCrdtBucket = 7,
        TooManyCommands = 8,
        TooLarge { limit } = 9,
        ScriptTimeout { limit_ms } = 10,
        RepliesTooLarge { limit } = 11,
    }
}

/// The existing value that a touch rewrites, with the timestamp and version ID of the original write.
struct TouchedValue {
    content: Option<Content>,
    stamp: Timestamp,
    origin: Box<Context>,
}

impl Object {
    /// Evaluates a put, delete or expiry change against a key's current versions, and returns the new state
    /// or the reason for rejection.
    ///
    /// `new_version` is called only if the write is accepted.
    ///
    /// # Errors
    /// Returns [`MutationError`] if the write is rejected.
    pub fn apply(
        &self,
        mutation: Mutation,
        policy: BucketPolicy,
        time: TimeBounds,
        new_version: impl FnOnce() -> NewVersion,
    ) -> Result<MutationResult, MutationError> {
        let depends_on_value = mutation.depends_on_value();
        let Mutation { op, expiry, context, condition } = mutation;
        let context = match context {
            None if depends_on_value => self.context().clone(),
            read => read.unwrap_or_default(),
        };
        let mut touched = None;
        if depends_on_value {
            let visible = self
                .clone()
                .visible(ConflictResolution::from_allow_mult(policy.allow_mult), time)
                .ok_or(MutationError::ClockSkew)?;
            condition.check_write(&visible)?;
            touched = (op == WriteOp::Touch).then(|| Self::touched_value(&visible)).transpose()?;
        }
        let (content, timestamp, origin) = match (op, touched) {
            (_, Some(TouchedValue { content, stamp: timestamp, origin })) => {
                (content, Some(timestamp), Some(origin))
            }
            (WriteOp::Commands(_), None) => return Err(MutationError::NotCrdtBucket),
            (WriteOp::Put(content), None) => (Some(content), None, None),
            (WriteOp::Delete | WriteOp::Touch, None) => (None, None, None),
        };
        let expires_at_ms = content.as_ref().and_then(|_| expiry.expires_at(policy.ttl, time.now));
        if expires_at_ms.is_some_and(|expires| expires <= time.now) {
            return Err(MutationError::ExpiryInPast);
        }
        let mut superseded = context.clone();
        if policy.allow_mult {
            self.check_limits(&context, content.as_ref(), policy.max_siblings)?;
        } else {
            // Last-write-wins: the new timestamp is higher than that of every local sibling.
            for dot in self.versions().dots() {
                superseded.insert(dot);
            }
        }
        let version = new_version();
        let needs_no_tombstone =
            expires_at_ms.is_some_and(|expires| self.fully_expires_by(&superseded, expires));
        // The origin of a delete is the superseded context. The origin of a touch is the original write.
        let deleted = || (content.is_none() && !superseded.is_empty()).then(|| Box::new(superseded.clone()));
        let origin = origin.or_else(deleted);
        let sibling = Sibling {
            // A touch keeps the original timestamp, or it would win over later writes and deletes.
            timestamp: timestamp.unwrap_or(version.stamp),
            write_id: write_id(version.random, needs_no_tombstone),
            expires_at_ms,
            content,
            origin,
            strict: None,
        };
        let (state, delta) = self.apply_version(&superseded, version.dot, sibling);
        Ok(MutationResult { dot: version.dot, context, state, delta })
    }

    /// Returns the key's single visible value for a touch to rewrite, or an error if there are none or
    /// several.
    fn touched_value(visible: &VisibleObject) -> Result<TouchedValue, MutationError> {
        let mut values = visible.siblings().filter(|sibling| !sibling.is_tombstone());
        let sibling = values.next().ok_or(MutationError::NotFound)?;
        match values.count() as u32 {
            0 => {}
            others => return Err(MutationError::HasSiblings(1 + others)),
        }
        // A touch of a touch still refers to the original write.
        let origin = Box::new(sibling.origin.cloned().unwrap_or_else(|| Context::from_iter([sibling.dot])));
        Ok(TouchedValue { content: sibling.content.cloned(), stamp: sibling.timestamp, origin })
    }

    /// Checks that a write does not exceed the limits on the number and total size of siblings.
    fn check_limits(
        &self,
        read: &Context,
        content: Option<&Content>,
        limit: u32,
    ) -> Result<(), MutationError> {
        let is_retained = |(dot, _): &&(Dot, Sibling)| !read.covers(*dot);
        let retained_bytes: u64 = self.siblings().iter().filter(is_retained).map(size).sum();
        let bytes = retained_bytes + content.map_or(0, |content| content.as_bytes().len() as u64);
        if retained_bytes > 0 && bytes > limits::MAX_OBJECT_BYTES {
            return Err(MutationError::SiblingsTooLarge { bytes, limit: limits::MAX_OBJECT_BYTES });
        }
        let siblings = self.versions().len_after_put(read) as u32;
        if siblings > limit { Err(MutationError::TooManySiblings { siblings, limit }) } else { Ok(()) }
    }

    /// Returns `true` if a write with causal context `read` supersedes exactly the key's stored versions, and
    /// all of them expire by `expires`.
    fn fully_expires_by(&self, read: &Context, expires: u64) -> bool {
        let expires_in_time = |(dot, sibling): &(Dot, Sibling)| {
            read.covers(*dot)
                && sibling.needs_no_tombstone()
                && sibling.expires_at_ms.is_some_and(|earlier| earlier <= expires)
        };
        let has_only_context = self.versions().is_empty() && !self.is_empty();
        let siblings = self.siblings();
        !has_only_context && self.context().includes(read) && siblings.iter().all(expires_in_time)
    }

    /// Adds a written version to a key and returns the new state, plus a delta if the full state is too large
    /// to replicate.
    ///
    /// In the full state, the coordinator's version vector entry is advanced to the write's dot. Otherwise
    /// contexts would grow by one dot per write. A replica that merges this state drops every older version
    /// from this coordinator that the state does not list, so the state must also contain the versions that
    /// superseded them. Usually only the new version remains. If large siblings remain and the context is
    /// short, only the new version is sent, and the vector is not advanced.
    pub(crate) fn apply_version(&self, read: &Context, dot: Dot, sibling: Sibling) -> (Self, Option<Self>) {
        let mut state = self.clone();
        state.versions_mut().put(read, dot, sibling.clone());
        state.drop_obsolete_touches();
        let retained_bytes: u64 = state.siblings().iter().filter(|(other, _)| *other != dot).map(size).sum();
        let send_full_state = if planted!(DecideByStoredSize) {
            self.siblings().iter().map(size).sum::<u64>() <= MAX_FULL_STATE_BYTES
        } else {
            retained_bytes <= MAX_FULL_STATE_BYTES || state.context().extra_dots().len() > MAX_EXTRA_DOTS
        };
        if !send_full_state {
            return (state, Some(Self::from_write(read, dot, sibling)));
        }
        let delta = planted!(AdvanceWithoutSuccessors).then(|| {
            let mut delta = Self::from_write(read, dot, sibling);
            delta.versions_mut().advance_own_entry(dot);
            delta
        });
        state.versions_mut().advance_own_entry(dot);
        (state, delta)
    }
}

fn size((_, sibling): &(Dot, Sibling)) -> u64 {
    sibling.content.as_ref().map_or(0, |content| content.as_bytes().len() as u64)
}
