//! The keys on which the loads run, and their sizes.
//!
//! Loads share a fixture, so each load must leave the keys as the fixture's variant describes them.

use std::fmt;

use gramme_client::BucketType;

use super::definition::Action;

/// The ratio of the large size to the small one.
const SIZE_RATIO: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Size {
    Small,
    Large,
}

/// A kind of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fixture {
    /// No keys and no size.
    Nothing,
    /// No keys, but a `$value` of two sizes.
    Message,
    /// Positive integers.
    Counter,
    /// Strings with any content.
    Plain,
    /// Strings that are equal to `$stored`.
    Constant,
    /// Long strings of ASCII characters.
    Text,
    /// Long strings that have an expiry.
    Expiring,
    HyperLogLog,
    /// Hashes that have every `$member` as a field, with an integer as its value.
    Hash,
    /// Sets that have every `$member`. The set `$key:few` has ten of them.
    Set,
    /// Sets with any members.
    Pool,
    /// Sorted sets that have every `$member` with the score `$index`. The sorted set `$key:few` has ten of them.
    SortedSet,
    /// Sorted sets with any members.
    Queue,
    /// Sorted sets that have every `$member` with the score 0.
    Lexicon,
    /// Strings that are the only keys of the cluster. The size is their number.
    Database,
    /// Values without siblings in a bucket of the type `default`.
    Object,
    /// Values in a bucket of the type `lww`.
    Lww,
    /// Values in a bucket of the type `strict`.
    Strict,
    /// Values in one key group.
    Group,
    /// JSON objects whose field `rank` is `$rank`, with an index of the same name.
    Document,
}

/// The property of a fixture that determines its sizes and its number of keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Nothing,
    Message,
    Number,
    ShortString,
    LongString,
    Collection,
    Database,
}

impl Shape {
    /// Returns `true` if a large value has 100 kB or more.
    pub(super) const fn is_bulky(self) -> bool {
        matches!(self, Self::LongString | Self::Collection)
    }

    pub(super) const fn has_keys(self) -> bool {
        !matches!(self, Self::Nothing | Self::Message)
    }

    pub(super) const fn has_size(self) -> bool {
        !matches!(self, Self::Nothing | Self::Number)
    }
}

impl Fixture {
    pub(super) const fn shape(self) -> Shape {
        match self {
            Self::Nothing => Shape::Nothing,
            Self::Message => Shape::Message,
            Self::Counter => Shape::Number,
            Self::Plain | Self::Constant => Shape::ShortString,
            Self::Object | Self::Lww | Self::Strict | Self::Group | Self::Document => Shape::ShortString,
            Self::Text | Self::Expiring => Shape::LongString,
            Self::HyperLogLog | Self::Hash | Self::Set | Self::Pool => Shape::Collection,
            Self::SortedSet | Self::Queue | Self::Lexicon => Shape::Collection,
            Self::Database => Shape::Database,
        }
    }

    pub(super) const fn bucket_type(self) -> BucketType {
        match self {
            Self::Object | Self::Document => BucketType::Default,
            Self::Lww => BucketType::Lww,
            Self::Strict => BucketType::Strict,
            Self::Group => BucketType::Grouped,
            _ => BucketType::Redis,
        }
    }

    /// Returns the action that creates or restores one key, or `None` if the fixture has no keys.
    pub(super) const fn write(self) -> Option<Action> {
        Some(match self {
            Self::Nothing | Self::Message => return None,
            Self::Counter => Action::Redis("SET $key 1000000000"),
            Self::Plain | Self::Text | Self::Database => Action::Redis("SET $key $value"),
            Self::Constant => Action::Redis("SET $key $stored"),
            Self::Expiring => Action::Redis("SET $key $value EX 86400"),
            Self::HyperLogLog => Action::Redis("DEL $key; PFADD $key $members"),
            Self::Hash => Action::Redis("HSET $key $fields"),
            Self::Set => Action::Redis("SADD $key $members; SADD $key:few $few_members"),
            Self::Pool => Action::Redis("SADD $key $members"),
            Self::SortedSet => Action::Redis("ZADD $key $scores; ZADD $key:few $few_scores"),
            Self::Queue => Action::Redis("ZADD $key $scores"),
            Self::Lexicon => Action::Redis("ZADD $key $zero_scores"),
            Self::Lww | Self::Strict => Action::Http("PUT $path $value"),
            // The condition is always true. It makes the write replace the existing versions, if there are any.
            Self::Object | Self::Group => Action::Http(r#"PUT $path if-none-match:"none" $value"#),
            Self::Document => {
                Action::Http(r#"PUT $path if-none-match:"none" {"rank":$rank,"text":"$value"}"#)
            }
        })
    }

    /// Returns an action that loads one key into the cache of the node that receives it.
    pub(super) const fn read(self) -> Action {
        match (self, self.bucket_type()) {
            (Self::Set | Self::SortedSet, _) => Action::Redis("EXISTS $key $key:few"),
            (_, BucketType::Redis) => Action::Redis("EXISTS $key"),
            _ => Action::Http("HEAD $path"),
        }
    }
}

/// The keys of a fixture at one size.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Dataset {
    pub(super) fixture: Fixture,
    pub(super) size: Size,
}

impl Dataset {
    /// Returns the size in bytes, members or keys, depending on the shape.
    pub(super) const fn elements(self) -> usize {
        let small = if matches!(self.fixture.shape(), Shape::LongString) { 1_000 } else { 100 };
        match self.size {
            Size::Small => small,
            Size::Large => small * SIZE_RATIO,
        }
    }

    pub(super) const fn value_bytes(self) -> usize {
        match self.fixture.shape() {
            Shape::Message | Shape::ShortString | Shape::LongString => self.elements(),
            Shape::Nothing | Shape::Number | Shape::Collection | Shape::Database => 100,
        }
    }

    /// Returns the part of each key before the slash.
    pub(super) fn group(self) -> String {
        format!("{:?}{:?}", self.fixture, self.size)
    }

    pub(super) fn bucket(self) -> String {
        if self.fixture.bucket_type() == BucketType::Redis { "0".to_owned() } else { self.group() }
    }

    /// Returns the HTTP path of the bucket.
    pub(super) fn path(self) -> String {
        format!("/types/{}/buckets/{}", self.fixture.bucket_type().name(), self.bucket())
    }
}

/// Formats the size.
impl fmt::Display for Dataset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = match self.fixture.shape() {
            Shape::Nothing | Shape::Number => return f.write_str("one size"),
            Shape::Message | Shape::ShortString | Shape::LongString => "bytes",
            Shape::Collection => "members",
            Shape::Database => "keys",
        };
        write!(f, "{} {unit}", self.elements())
    }
}

/// One or more keys of a dataset with consecutive numbers.
#[derive(Clone, Copy)]
pub(super) struct KeyRange {
    pub(super) dataset: Dataset,
    pub(super) start: usize,
    pub(super) count: usize,
}
