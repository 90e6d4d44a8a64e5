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

use crate::precondition::Unmet;
use crate::sibling::write_id;
use crate::{Command, Condition, Content, Expiry, Key, Object, Sibling, Stamp, limits};

/// Up to how many bytes the siblings that remain are sent along with a new version.
const WHOLE: u64 = 64 << 10;
/// If the context has more dots than this outside its vector, they are sent along whatever their size.
const OUTSIDE: usize = 64;

/// What a write does to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Stores a value with its headers.
    Put(Content),
    /// Deletes what the writer has read.
    Delete,
    /// Gives the present value another expiry.
    Touch,
    /// Changes a string, a counter, a hash or a set. At most [`limits::COMMANDS`], which are stored together.
    Commands(Vec<Command>),
}

impl Change {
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
pub enum Resolution {
    /// All of them.
    Siblings,
    /// The one with the greatest stamp.
    LastWriter,
    /// One value of a data type, with what each has written.
    Join,
}

impl Resolution {
    /// That of a key whose bucket has this property `allow_mult`.
    #[must_use]
    pub fn of(key: &Key, allow_mult: bool) -> Self {
        if key.has_data_types() { Self::Join } else { Self::plain(allow_mult) }
    }

    const fn plain(allow_mult: bool) -> Self {
        if allow_mult { Self::Siblings } else { Self::LastWriter }
    }
}

/// A write as its writer asks for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    pub change: Change,
    /// When the value is to expire.
    pub expiry: Expiry,
    /// What the writer has read, and therefore replaces. Without that, a write that depends on the present value replaces the
    /// present state, and any other replaces nothing.
    pub read: Option<Context>,
    /// What must be true of the present state.
    pub condition: Condition,
}

gramme_base::enums! { Change { Put(content) = 1, Delete = 2, Touch = 3, Commands(commands) = 4 } }
gramme_base::structs! { Mutation { change: Change, expiry: Expiry, read: Option<Context>, condition: Condition } }

impl Mutation {
    /// A write without a context or conditions.
    #[must_use]
    pub fn new(change: Change) -> Self {
        Self { change, expiry: Expiry::AsBucket, read: None, condition: Condition::default() }
    }

    /// Whether its outcome depends on the present value, which must then be read from R owners.
    #[must_use]
    pub fn depends_on_value(&self) -> bool {
        match &self.change {
            Change::Commands(commands) => {
                self.condition.is_of_write()
                    || self.has_expiry_for_commands()
                    || commands.iter().any(Command::depends_on_value)
            }
            Change::Touch => true,
            Change::Delete => self.read.is_none() || self.condition.is_of_write(),
            Change::Put(_) => self.condition.is_of_write(),
        }
    }

    /// Whether the key gets a deadline after its commands, unless all of them fail.
    pub(crate) fn has_expiry_for_commands(&self) -> bool {
        matches!(self.change, Change::Commands(_)) && self.expiry != Expiry::AsBucket
    }

    /// The bytes of its value.
    #[must_use]
    pub fn size(&self) -> usize {
        match &self.change {
            Change::Put(content) => content.as_bytes().len(),
            Change::Commands(commands) => commands.iter().map(Command::size).sum(),
            Change::Delete | Change::Touch => 0,
        }
    }
}

/// What a bucket allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Whether readers see siblings, or the last writer among them.
    pub allow_mult: bool,
    /// The most siblings that a key may have.
    pub max_siblings: u32,
    /// The lifetime of values that ask for none, in seconds. 0 for ever.
    pub ttl: u32,
}

/// The time as a node knows it, in milliseconds since 1970. The three differ if its clock is far from another's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Time {
    pub earliest: u64,
    /// The time to go by.
    pub now: u64,
    pub latest: u64,
}

impl Time {
    /// A time that is certain.
    #[must_use]
    pub const fn at(millis: u64) -> Self {
        Self { earliest: millis, now: millis, latest: millis }
    }
}

/// What the coordinator gives to a new version.
#[derive(Clone, Copy, Debug)]
pub struct Minted {
    pub dot: Dot,
    /// Later than all stamps that the coordinator has seen.
    pub stamp: Stamp,
    /// For the write's id.
    pub random: u64,
}

/// The outcome of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutated {
    /// The new version's dot.
    pub dot: Dot,
    /// What the writer had read, or what its write was decided on.
    pub read: Context,
    /// The key's whole new state.
    pub state: Object,
    /// What other replicas are to merge, if that is not the whole state.
    pub sent: Option<Object>,
}

/// Why a write is refused. Nothing is changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Its condition does not hold.
    #[error(transparent)]
    Unmet(#[from] Unmet),
    /// There is no value to be touched.
    #[error("there is no value whose expiry could be changed")]
    Absent,
    /// There are several values, and a touch repeats one.
    #[error(
        "the key has {0} siblings, so its expiry was not changed: read the key, merge the values, and write the result with the \
         context of that read"
    )]
    Siblings(u32),
    /// The value would expire at once.
    #[error("the value would expire at once: its instant is not in the future; nothing was changed")]
    ExpiresAtOnce,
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
    Clock,
    /// The write has commands, and the key's bucket has no data types.
    #[error("counters, hashes and sets are kept in buckets of the type `redis`; nothing was changed")]
    NoDataTypes,
    /// The write has more than [`limits::COMMANDS`].
    #[error("a write has at most {} commands; nothing was changed", limits::COMMANDS)]
    TooManyCommands,
    /// A hash or a set would be over the node's limit.
    #[error(
        "a hash or a set has at most {limit} bytes: remove some of it, or use several keys; nothing was changed"
    )]
    TooLarge { limit: u64 },
}

gramme_base::enums! {
    Refusal {
        Unmet(unmet) = 0,
        Absent = 1,
        Siblings(count) = 2,
        ExpiresAtOnce = 3,
        TooManySiblings { siblings, limit } = 4,
        SiblingsTooLarge { bytes, limit } = 5,
        Clock = 6,
        NoDataTypes = 7,
        TooManyCommands = 8,
        TooLarge { limit } = 9,
    }
}

/// The value that a touch repeats, with the write that it came from.
struct Repeated {
    content: Option<Content>,
    stamp: Stamp,
    origin: Box<Context>,
}

impl Object {
    /// What a reader is shown: no expired value, and in a bucket that goes by the last writer no other. `None` if the nodes'
    /// clocks are far apart and a value has expired by one of them: if it were hidden, the reader's next write could replace it.
    #[must_use]
    pub fn shown(self, resolution: Resolution, time: Time) -> Option<Self> {
        let mut shown = match resolution {
            Resolution::Join if !self.is_plain() => return self.joined(time.earliest, time.latest),
            Resolution::Siblings | Resolution::Join => self,
            Resolution::LastWriter => self.last_writer(time.now),
        };
        if shown.next_expiry().is_some() && !planted!(ShowExpired) {
            shown.purge(time.earliest);
            if shown.purge(time.latest) > 0 {
                return None;
            }
        }
        Some(shown)
    }

    /// Decides a write on this state. `mint` is called if it is accepted.
    ///
    /// # Errors
    /// [`Refusal`] says why the write is refused.
    pub fn mutate(
        &self,
        mutation: Mutation,
        rules: Rules,
        time: Time,
        mint: impl FnOnce() -> Minted,
    ) -> Result<Mutated, Refusal> {
        let depends_on_value = mutation.depends_on_value();
        let Mutation { change, expiry, read, condition } = mutation;
        let read = match read {
            None if depends_on_value => self.context().clone(),
            read => read.unwrap_or_default(),
        };
        let mut repeated = None;
        if depends_on_value {
            let shown =
                self.clone().shown(Resolution::plain(rules.allow_mult), time).ok_or(Refusal::Clock)?;
            condition.check_write(&shown)?;
            repeated = (change == Change::Touch).then(|| shown.repeated()).transpose()?;
        }
        let (content, stamp, origin) = match (change, repeated) {
            (_, Some(Repeated { content, stamp, origin })) => (content, Some(stamp), Some(origin)),
            (Change::Commands(_), None) => return Err(Refusal::NoDataTypes),
            (Change::Put(content), None) => (Some(content), None, None),
            (Change::Delete | Change::Touch, None) => (None, None, None),
        };
        let expires = content.as_ref().and_then(|_| expiry.instant(rules.ttl, time.now));
        if expires.is_some_and(|expires| expires <= time.now) {
            return Err(Refusal::ExpiresAtOnce);
        }
        let mut replaced = read.clone();
        if rules.allow_mult {
            self.check_room(&read, content.as_ref(), rules.max_siblings)?;
        } else {
            // The new stamp is greater than those of all siblings here.
            self.versions().dots().for_each(|dot| replaced.insert(dot));
        }
        let minted = mint();
        let ends_key = expires.is_some_and(|expires| self.ends_by(&replaced, expires));
        // A deleter's past is what it had read, a touch's the write that it repeats.
        let deleted = || (content.is_none() && !replaced.is_empty()).then(|| Box::new(replaced.clone()));
        let past = origin.or_else(deleted);
        let sibling = Sibling {
            // With a new stamp, a touch would win over what others have written or deleted since.
            stamp: stamp.unwrap_or(minted.stamp),
            write_id: write_id(minted.random, ends_key),
            expires,
            content,
            past,
        };
        let (state, sent) = self.written(&replaced, minted.dot, sibling);
        Ok(Mutated { dot: minted.dot, read, state, sent })
    }

    /// The only value that a reader is shown.
    fn repeated(&self) -> Result<Repeated, Refusal> {
        let mut values = self.siblings().iter().filter(|(_, sibling)| !sibling.is_tombstone());
        let (dot, sibling) = values.next().ok_or(Refusal::Absent)?;
        match values.count() as u32 {
            0 => {}
            others => return Err(Refusal::Siblings(1 + others)),
        }
        // Of several touches one after the other, the last still repeats the first write.
        let origin = sibling.past.clone().unwrap_or_else(|| Box::new(Context::from_iter([*dot])));
        Ok(Repeated { content: sibling.content.clone(), stamp: sibling.stamp, origin })
    }

    /// Checks that a key whose siblings are kept has room for one more.
    fn check_room(&self, read: &Context, content: Option<&Content>, limit: u32) -> Result<(), Refusal> {
        let stays = |(dot, _): &&(Dot, Sibling)| !read.covers(*dot);
        let beside: u64 = self.siblings().iter().filter(stays).map(size).sum();
        let bytes = beside + content.map_or(0, |content| content.as_bytes().len() as u64);
        if beside > 0 && bytes > limits::OBJECT {
            return Err(Refusal::SiblingsTooLarge { bytes, limit: limits::OBJECT });
        }
        let siblings = self.versions().len_after_put(read) as u32;
        if siblings > limit { Err(Refusal::TooManySiblings { siblings, limit }) } else { Ok(()) }
    }

    /// Whether all that the key holds ends by then, and a write that has read this replaces nothing else.
    fn ends_by(&self, read: &Context, expires: u64) -> bool {
        let ends = |(dot, sibling): &(Dot, Sibling)| {
            read.covers(*dot)
                && sibling.ends_key()
                && sibling.expires.is_some_and(|earlier| earlier <= expires)
        };
        let (is_bare, siblings) = (self.versions().is_empty() && !self.is_empty(), self.siblings());
        !is_bare && self.context().includes(read) && siblings.iter().all(ends)
    }

    /// The state after a write, and what is sent if that is not the whole state.
    ///
    /// In the whole state the coordinator's own vector entry is raised to the write's dot, as contexts would otherwise grow by a
    /// dot with every write. A replica that merges it drops every older version by this coordinator that the state does not list.
    /// So the state must also contain the versions that replaced them. Normally only the new version is left. If large siblings
    /// remain, the new version is sent alone and raises nothing, as long as the context is short.
    pub(crate) fn written(&self, read: &Context, dot: Dot, sibling: Sibling) -> (Self, Option<Self>) {
        let mut state = self.clone();
        state.versions_mut().put(read, dot, sibling.clone());
        state.settle();
        let beside: u64 = state.siblings().iter().filter(|(other, _)| *other != dot).map(size).sum();
        let is_whole = if planted!(DecideByStoredSize) {
            self.siblings().iter().map(size).sum::<u64>() <= WHOLE
        } else {
            beside <= WHOLE || state.context().outside().len() > OUTSIDE
        };
        if !is_whole {
            return (state, Some(Self::from_write(read, dot, sibling)));
        }
        let alone = planted!(RaiseAlone).then(|| {
            let mut alone = Self::from_write(read, dot, sibling);
            alone.versions_mut().raise_own_entry(dot);
            alone
        });
        state.versions_mut().raise_own_entry(dot);
        (state, alone)
    }
}

fn size((_, sibling): &(Dot, Sibling)) -> u64 {
    sibling.content.as_ref().map_or(0, |content| content.as_bytes().len() as u64)
}
