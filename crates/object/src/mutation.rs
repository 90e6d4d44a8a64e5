//! Writes as values, and the one function that decides them.
//!
//! What becomes of a key depends on its present state, on what the writer wants and has read, on what its bucket allows, and on
//! the time. All of that comes together here, so a write is decided in one step, wherever it runs, and can be tested without a
//! node.
//!
//! A write that depends on the present value (a touch, a condition, a delete without a context) must be given a
//! state that R owners have shown. It replaces what it was decided on, and nothing later: a concurrent write becomes a sibling.
//! Only a touch gives way to a concurrent delete ([`Object::merge`]), or people who have logged out would be logged in again.

use gramme_base::planted;
use gramme_vclock::{Context, Dot};

use crate::precondition::PreconditionFailed;
use crate::sibling::write_id;
use crate::{Command, Content, Expiry, Key, Object, Precondition, Sibling, Timestamp, limits};

/// Up to how many bytes the siblings that remain are sent along with a new version.
const MAX_FULL_STATE_BYTES: u64 = 64 << 10;
/// If the context has more dots than this outside its vector, they are sent along whatever their size.
const MAX_EXTRA_DOTS: usize = 64;

/// What a write does to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    /// Stores a value with its headers.
    Put(Content),
    /// Deletes what the writer has read.
    Delete,
    /// Gives the present value another expiry.
    Touch,
    /// Changes a string, a counter, a hash or a set. At most [`limits::MAX_COMMANDS`], which are stored together.
    Commands(Vec<Command>),
}

impl WriteOp {
    /// Whether it leaves a tombstone, for which even a nearly full disk has room.
    #[must_use]
    pub fn is_delete(&self) -> bool {
        match self {
            Self::Commands(commands) => matches!(commands.last(), Some(Command::Delete)),
            other => matches!(other, Self::Delete),
        }
    }
}

/// What readers are shown of concurrent versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConflictResolution {
    /// All of them.
    Siblings,
    /// The one with the greatest stamp.
    LastWriteWins,
    /// One value of a data type, with what each has written.
    CrdtMerge,
}

impl ConflictResolution {
    /// That of a key whose bucket has this property `allow_mult`.
    #[must_use]
    pub fn for_key(key: &Key, allow_mult: bool) -> Self {
        if key.is_crdt() { Self::CrdtMerge } else { Self::from_allow_mult(allow_mult) }
    }

    const fn from_allow_mult(allow_mult: bool) -> Self {
        if allow_mult { Self::Siblings } else { Self::LastWriteWins }
    }
}

/// A write as its writer asks for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    pub op: WriteOp,
    /// When the value is to expire.
    pub expiry: Expiry,
    /// What the writer has read, and therefore replaces. Without that, a write that depends on the present value replaces the
    /// present state, and any other replaces nothing.
    pub context: Option<Context>,
    /// What must be true of the present state.
    pub condition: Precondition,
}

gramme_base::enums! { WriteOp { Put(content) = 1, Delete = 2, Touch = 3, Commands(commands) = 4 } }
gramme_base::structs! { Mutation { op: WriteOp, expiry: Expiry, context: Option<Context>, condition: Precondition } }

impl Mutation {
    /// A write without a context or conditions.
    #[must_use]
    pub fn new(op: WriteOp) -> Self {
        Self { op, expiry: Expiry::BucketDefault, context: None, condition: Precondition::default() }
    }

    /// Whether its outcome depends on the present value, which must then be read from R owners.
    #[must_use]
    pub fn depends_on_value(&self) -> bool {
        match &self.op {
            WriteOp::Commands(commands) => {
                self.condition.applies_to_write()
                    || self.has_expiry_for_commands()
                    || commands.iter().any(Command::depends_on_value)
            }
            WriteOp::Touch => true,
            WriteOp::Delete => self.context.is_none() || self.condition.applies_to_write(),
            WriteOp::Put(_) => self.condition.applies_to_write(),
        }
    }

    /// Whether the key gets a deadline after its commands, unless all of them fail.
    pub(crate) fn has_expiry_for_commands(&self) -> bool {
        matches!(self.op, WriteOp::Commands(_)) && self.expiry != Expiry::BucketDefault
    }

    /// The bytes of its value.
    #[must_use]
    pub fn size(&self) -> usize {
        match &self.op {
            WriteOp::Put(content) => content.as_bytes().len(),
            WriteOp::Commands(commands) => commands.iter().map(Command::size).sum(),
            WriteOp::Delete | WriteOp::Touch => 0,
        }
    }
}

/// What a bucket allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketPolicy {
    /// Whether readers see siblings, or the last writer among them.
    pub allow_mult: bool,
    /// The most siblings that a key may have.
    pub max_siblings: u32,
    /// The lifetime of values that ask for none, in seconds. 0 for ever.
    pub ttl: u32,
}

/// The time as a node knows it, in milliseconds since 1970. The three differ if its clock is far from another's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeBounds {
    pub earliest: u64,
    /// The time to go by.
    pub now: u64,
    pub latest: u64,
}

impl TimeBounds {
    /// A time that is certain.
    #[must_use]
    pub const fn exact(millis: u64) -> Self {
        Self { earliest: millis, now: millis, latest: millis }
    }
}

/// What the coordinator gives to a new version.
#[derive(Clone, Copy, Debug)]
pub struct NewVersion {
    pub dot: Dot,
    /// Later than all stamps that the coordinator has seen.
    pub stamp: Timestamp,
    /// For the write's id.
    pub random: u64,
}

/// The outcome of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MutationResult {
    /// The new version's dot.
    pub dot: Dot,
    /// What the writer had read, or what its write was decided on.
    pub context: Context,
    /// The key's whole new state.
    pub state: Object,
    /// What other replicas are to merge, if that is not the whole state.
    pub delta: Option<Object>,
}

/// Why a write is refused. Nothing is changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MutationError {
    /// Its condition does not hold.
    #[error(transparent)]
    PreconditionFailed(#[from] PreconditionFailed),
    /// There is no value to be touched.
    #[error("there is no value whose expiry could be changed")]
    NotFound,
    /// There are several values, and a touch repeats one.
    #[error(
        "the key has {0} siblings, so its expiry was not changed: read the key, merge the values, and write the result with the \
         context of that read"
    )]
    HasSiblings(u32),
    /// The value would expire at once.
    #[error("the value would expire at once: its instant is not in the future; nothing was changed")]
    ExpiryInPast,
    /// The key has as many siblings as its bucket allows.
    #[error(
        "the key has {siblings} siblings and its bucket allows {limit}: read it, merge the values, and write the result with the \
         context of that read"
    )]
    TooManySiblings { siblings: u32, limit: u32 },
    /// The key's siblings together would be larger than can be read at once.
    #[error(
        "the key's siblings would have {bytes} bytes together, and {limit} can be read at once: read it, merge the values, and \
         write the result with the context of that read"
    )]
    SiblingsTooLarge { bytes: u64, limit: u64 },
    /// The nodes' clocks are far apart, and a value has expired by one of them.
    #[error("the clocks of the nodes are far apart, and this one cannot tell whether the value has expired")]
    ClockSkew,
    /// The write has commands, and the key's bucket has no data types.
    #[error("counters, hashes and sets are kept in buckets of the type `redis`; nothing was changed")]
    NotCrdtBucket,
    /// The write has more than [`limits::MAX_COMMANDS`].
    #[error("a write has at most {} commands; nothing was changed", limits::MAX_COMMANDS)]
    TooManyCommands,
    /// A hash or a set would be over the node's limit.
    #[error(
        "a hash or a set has at most {limit} bytes: remove some of it, or use several keys; nothing was changed"
    )]
    TooLarge { limit: u64 },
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
    }
}

/// The value that a touch repeats, with the write that it came from.
struct TouchedValue {
    content: Option<Content>,
    stamp: Timestamp,
    origin: Box<Context>,
}

impl Object {
    /// What a reader is shown: no expired value, and in a bucket that goes by the last writer no other. `None` if the nodes'
    /// clocks are far apart and a value has expired by one of them: if it were hidden, the reader's next write could replace it.
    #[must_use]
    pub fn visible(self, resolution: ConflictResolution, time: TimeBounds) -> Option<Self> {
        let mut visible = match resolution {
            ConflictResolution::CrdtMerge if !self.is_plain() => {
                return self.crdt_value_at(time.earliest, time.latest);
            }
            ConflictResolution::Siblings | ConflictResolution::CrdtMerge => self,
            ConflictResolution::LastWriteWins => self.resolve_lww(time.now),
        };
        if visible.next_expiry().is_some() && !planted!(ReturnExpired) {
            visible.purge(time.earliest);
            if visible.purge(time.latest) > 0 {
                return None;
            }
        }
        Some(visible)
    }

    /// Decides a write on this state. `mint` is called if it is accepted.
    ///
    /// # Errors
    /// [`MutationError`] says why the write is refused.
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
            touched = (op == WriteOp::Touch).then(|| visible.touched_value()).transpose()?;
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
            // The new stamp is greater than those of all siblings here.
            self.versions().dots().for_each(|dot| superseded.insert(dot));
        }
        let version = new_version();
        let needs_no_tombstone =
            expires_at_ms.is_some_and(|expires| self.fully_expires_by(&superseded, expires));
        // A deleter's past is what it had read, a touch's the write that it repeats.
        let deleted = || (content.is_none() && !superseded.is_empty()).then(|| Box::new(superseded.clone()));
        let origin = origin.or_else(deleted);
        let sibling = Sibling {
            // With a new stamp, a touch would win over what others have written or deleted since.
            timestamp: timestamp.unwrap_or(version.stamp),
            write_id: write_id(version.random, needs_no_tombstone),
            expires_at_ms,
            content,
            origin,
        };
        let (state, delta) = self.apply_version(&superseded, version.dot, sibling);
        Ok(MutationResult { dot: version.dot, context, state, delta })
    }

    /// The only value that a reader is shown.
    fn touched_value(&self) -> Result<TouchedValue, MutationError> {
        let mut values = self.siblings().iter().filter(|(_, sibling)| !sibling.is_tombstone());
        let (dot, sibling) = values.next().ok_or(MutationError::NotFound)?;
        match values.count() as u32 {
            0 => {}
            others => return Err(MutationError::HasSiblings(1 + others)),
        }
        // Of several touches one after the other, the last still repeats the first write.
        let origin = sibling.origin.clone().unwrap_or_else(|| Box::new(Context::from_iter([*dot])));
        Ok(TouchedValue { content: sibling.content.clone(), stamp: sibling.timestamp, origin })
    }

    /// Checks that a key whose siblings are kept has room for one more.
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

    /// Whether all that the key holds ends by then, and a write that has read this replaces nothing else.
    fn fully_expires_by(&self, read: &Context, expires: u64) -> bool {
        let expires_in_time = |(dot, sibling): &(Dot, Sibling)| {
            read.covers(*dot)
                && sibling.needs_no_tombstone()
                && sibling.expires_at_ms.is_some_and(|earlier| earlier <= expires)
        };
        let (has_only_context, siblings) = (self.versions().is_empty() && !self.is_empty(), self.siblings());
        !has_only_context && self.context().includes(read) && siblings.iter().all(expires_in_time)
    }

    /// The state after a write, and what is sent if that is not the whole state.
    ///
    /// In the whole state the coordinator's own vector entry is raised to the write's dot, as contexts would otherwise grow by a
    /// dot with every write. A replica that merges it drops every older version by this coordinator that the state does not list.
    /// So the state must also contain the versions that replaced them. Normally only the new version is left. If large siblings
    /// remain, the new version is sent alone and raises nothing, as long as the context is short.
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
