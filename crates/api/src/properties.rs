//! The properties of buckets: thresholds, durability, and whether siblings are kept.

use std::str::FromStr;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError, TrailingField};
use gramme_object::{BucketPolicy, limits};
use gramme_quorum::Quorum;
use gramme_ring::NodeId;

use crate::user::User;

pub use gramme_object::DEFAULT_TYPE;

/// The type whose scopes name users. It has no buckets.
pub const USERS: &str = "users";
/// The type of buckets that show the last writer.
pub const LWW_TYPE: &str = "lww";

/// When a write counts as acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketDurability {
    /// Each replica that acknowledges has synced the write, so that it survives a loss of power there.
    Fsync,
    /// At least one of them has (the paper's section 6.1).
    OneOfN,
    /// Each has written it, so that it survives the end of the process.
    Buffered,
}

gramme_base::enums! { BucketDurability { Fsync = 1, OneOfN = 2, Buffered = 3 } }

impl BucketDurability {
    /// Its name in configuration.
    #[must_use]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Fsync => "fsync",
            Self::OneOfN => "one-of-n",
            Self::Buffered => "buffered",
        }
    }
}

impl FromStr for BucketDurability {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        [Self::Fsync, Self::OneOfN, Self::Buffered]
            .into_iter()
            .find(|durability| durability.name() == name)
            .ok_or_else(|| format!("durability is fsync, one-of-n or buffered, not '{name}'"))
    }
}

impl BucketProperties {
    /// What decides a write, see [`gramme_object::Object::apply`].
    pub const fn policy(&self) -> BucketPolicy {
        BucketPolicy { allow_mult: self.allow_mult, max_siblings: self.max_siblings, ttl: self.ttl }
    }
}

/// A property's value without its type, as in JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PropertyValue {
    Bool(bool),
    Number(u32),
    Text(String),
}

/// A type that properties can have.
trait PropertyType: Copy {
    /// What is accepted, for people.
    const EXPECTED: &str;

    fn to_value(self) -> PropertyValue;

    fn from_value(value: &PropertyValue) -> Option<Self>;
}

impl PropertyType for Quorum {
    const EXPECTED: &str = "a number of replicas, one, quorum or all";

    fn to_value(self) -> PropertyValue {
        match self {
            Self::Count(count) => PropertyValue::Number(count.into()),
            named => PropertyValue::Text(named.to_string()),
        }
    }

    fn from_value(value: &PropertyValue) -> Option<Self> {
        match value {
            PropertyValue::Number(count) => Some(Self::Count(u8::try_from(*count).ok()?)),
            PropertyValue::Text(text) => text.parse().ok().filter(|quorum| *quorum != Self::Default),
            PropertyValue::Bool(_) => None,
        }
    }
}

impl PropertyType for bool {
    const EXPECTED: &str = "true or false";

    fn to_value(self) -> PropertyValue {
        PropertyValue::Bool(self)
    }

    fn from_value(value: &PropertyValue) -> Option<Self> {
        if let PropertyValue::Bool(flag) = value { Some(*flag) } else { None }
    }
}

impl PropertyType for u32 {
    const EXPECTED: &str = "a number";

    fn to_value(self) -> PropertyValue {
        PropertyValue::Number(self)
    }

    fn from_value(value: &PropertyValue) -> Option<Self> {
        if let PropertyValue::Number(number) = value { Some(*number) } else { None }
    }
}

impl PropertyType for BucketDurability {
    const EXPECTED: &str = "fsync, one-of-n or buffered";

    fn to_value(self) -> PropertyValue {
        PropertyValue::Text(self.name().to_owned())
    }

    fn from_value(value: &PropertyValue) -> Option<Self> {
        if let PropertyValue::Text(text) = value { text.parse().ok() } else { None }
    }
}

/// Declares the properties of buckets: for each its documentation, type and default. The table makes the structs, the stored form,
/// and what interfaces show and read. Rows behind the semicolon are not in records of earlier versions.
macro_rules! properties {
    ($($(#[doc = $help:literal])+ $name:ident: $type:ty = $default:expr,)* ; $($(#[doc = $later_help:literal])+ $later:ident: $later_type:ty = $later_default:expr,)*) => {
        /// A bucket's properties.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct BucketProperties {
            $($(#[doc = $help])+ pub $name: $type,)*
            $($(#[doc = $later_help])+ pub $later: $later_type,)*
        }

        /// Some properties: those that a bucket or a type sets itself.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct PropertiesPatch {
            $(pub $name: Option<$type>,)*
            $(pub $later: Option<$later_type>,)*
        }

        /// Later properties are left out behind the last one that is set, so that nodes of earlier versions understand all
        /// records in which nobody uses them.
        impl Codec for PropertiesPatch {
            const MIN_SIZE: usize = 0 $(+ <Option<$type> as Codec>::MIN_SIZE)*;

            fn encode_to(&self, out: &mut Vec<u8>) {
                $(self.$name.encode_to(out);)*
                let mut end = out.len();
                $(
                    self.$later.encode_to(out);
                    end = if self.$later.is_some() { out.len() } else { end };
                )*
                out.truncate(end);
            }

            fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
                Ok(Self {
                    $($name: Codec::decode_from(input)?,)*
                    $($later: TrailingField::decode_from(input)?.0,)*
                })
            }
        }

        impl Default for BucketProperties {
            /// The properties of a bucket that sets none, in the type `default`.
            fn default() -> Self {
                Self { $($name: $default,)* $($later: $later_default,)* }
            }
        }

        impl BucketProperties {
            /// What each property does, by its name.
            pub const HELP: &[(&str, &str)] = &[
                $((stringify!($name), concat!($($help),+)),)*
                $((stringify!($later), concat!($($later_help),+)),)*
            ];
        }

        impl PropertiesPatch {
            /// A patch that sets each property to the value that it has in `all`.
            #[must_use]
            pub const fn from_properties(all: &BucketProperties) -> Self {
                Self { $($name: Some(all.$name),)* $($later: Some(all.$later),)* }
            }

            /// The properties that are set, by their names.
            #[must_use]
            pub fn settings(&self) -> Vec<(&'static str, PropertyValue)> {
                let settings = [
                    $((stringify!($name), self.$name.map(PropertyType::to_value)),)*
                    $((stringify!($later), self.$later.map(PropertyType::to_value)),)*
                ];
                settings.into_iter().filter_map(|(name, setting)| Some((name, setting?))).collect()
            }

            /// Sets a property by its name.
            ///
            /// # Errors
            /// What is wrong with the name or the value, for people.
            pub fn set(&mut self, name: &str, setting: &PropertyValue) -> Result<(), String> {
                match name {
                    $(stringify!($name) => self.$name = Some(read(setting)?),)*
                    $(stringify!($later) => self.$later = Some(read(setting)?),)*
                    _ => return Err("unknown property".to_owned()),
                }
                Ok(())
            }

            /// This patch, overridden by `newer`.
            pub fn merge(&self, newer: &Self) -> Self {
                Self { $($name: newer.$name.or(self.$name),)* $($later: newer.$later.or(self.$later),)* }
            }

            /// `to` with this patch applied.
            pub fn apply_to(&self, to: &BucketProperties) -> BucketProperties {
                BucketProperties { $($name: self.$name.unwrap_or(to.$name),)* $($later: self.$later.unwrap_or(to.$later),)* }
            }
        }
    };
}

properties! {
    /// number of replicas that must answer a read
    r: Quorum = Quorum::Majority,
    /// number of replicas that must acknowledge a write
    w: Quorum = Quorum::Majority,
    /// number of owners among those that answer a read
    pr: Quorum = Quorum::Count(0),
    /// number of owners among those that acknowledge a write
    pw: Quorum = Quorum::Count(0),
    /// keep siblings; if `false`, as in the type `lww`, a read shows only the last write
    allow_mult: bool = true,
    /// `fsync`: every acknowledged copy is synced to disk. `one-of-n`: at least one is. `buffered`: writes survive the end of
    /// the process, but not a power failure
    durability: BucketDurability = BucketDurability::Fsync,
    /// most siblings of a key; a put that would exceed it is refused with 409
    max_siblings: u32 = limits::DEFAULT_MAX_SIBLINGS,
    /// whether fallbacks stand in for owners that cannot be reached ([healing](replication-and-repair.md))
    sloppy: bool = true,
    /// default expiry of new values, in seconds; 0 for never. Existing values keep theirs
    ttl: u32 = 0,
    ;
    /// refuse puts, deletes and touches with 403; reads go on. Values still expire, and `gramme restore` and `gramme import`
    /// still write
    read_only: bool = false,
}

fn read<T: PropertyType>(value: &PropertyValue) -> Result<T, String> {
    T::from_value(value).ok_or_else(|| format!("expected {}", T::EXPECTED))
}

/// A change of the properties that a bucket or a type overrides, or of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PropertiesChange {
    /// Set these, and leave the others.
    Set(PropertiesPatch),
    /// Remove them all: the defaults apply again. Removes a user.
    Reset,
    /// Add a user, or replace its account.
    User(User),
}

impl PropertiesPatch {
    /// Whether each value that is set is possible with N replicas.
    pub fn validate(&self, replicas: u8) -> Result<(), PropertiesError> {
        let invalid = |name: &str, reason: String| PropertiesError::Invalid(format!("{name}: {reason}"));
        for (name, quorum) in [("r", self.r), ("w", self.w)] {
            let checked = quorum.map(|quorum| quorum.resolve_positive(replicas, Quorum::Majority));
            checked.transpose().map_err(|error| invalid(name, error.to_string()))?;
        }
        for (name, quorum) in [("pr", self.pr), ("pw", self.pw)] {
            let checked = quorum.map(|quorum| quorum.resolve(replicas, Quorum::Count(0)));
            checked.transpose().map_err(|error| invalid(name, error.to_string()))?;
        }
        if self.max_siblings == Some(0) {
            return Err(invalid("max_siblings", "at least one".to_owned()));
        }
        Ok(())
    }
}

/// A bucket or a bucket type. In the type [`USERS`], `bucket` is the name of a user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    pub bucket_type: String,
    /// The bucket; `None` for the type itself.
    pub bucket: Option<Bytes>,
}

gramme_base::structs! { Scope { bucket_type: String, bucket: Option<Bytes> } }

/// Why a bucket's properties were not read or changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PropertiesError {
    /// There is no such bucket type. Nothing was changed.
    #[error("there is no bucket type '{0}'")]
    UnknownType(String),
    /// A property has a value that it cannot have. Nothing was changed.
    #[error("{0}")]
    Invalid(String),
    /// Not every node has acknowledged in time. The change takes effect at the others once they have received it.
    #[error(
        "not every node acknowledged the change in time; missing: {}; it takes effect there when they are back",
        list(missing)
    )]
    Unacknowledged {
        /// The nodes that have not acknowledged.
        missing: Vec<NodeId>,
    },
    /// Another change was made at the same time and won. This one has no effect; make it again.
    #[error("another change of properties was made at the same time and won; make this one again")]
    Conflict,
    /// This node is making another change of the same bucket, or too many others. Nothing was changed.
    #[error("other changes of properties are under way on this node; try again")]
    Busy,
    /// The limit of buckets with properties of their own is reached. Nothing was changed.
    #[error(
        "{limit} buckets have properties of their own already; give buckets a type with the properties wanted"
    )]
    TooMany { limit: usize },
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}
