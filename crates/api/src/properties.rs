//! Bucket properties, such as quorum sizes, durability, and whether siblings are kept.

use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use gramme_base::ClusterVersion;
use gramme_object::{BucketPolicy, limits};
use gramme_quorum::{NamedNode, Quorum};

use crate::strict_keys::{KeyPatterns, STRICT_KEYS};
use crate::user::{Access, Login, User};

pub use gramme_object::DEFAULT_TYPE;

/// The reserved bucket type under which user accounts are stored. It has no buckets.
pub const USERS: &str = "users";
/// The reserved bucket type under which the cluster's rate limit for background work is stored. It has no buckets.
pub const BACKGROUND: &str = "background";
/// The highest rate limit for background work that an operator can set, in MiB per second.
pub const MAX_BACKGROUND_MIB_PER_SEC: u32 = 1 << 14;
/// The name of the built-in bucket type that resolves conflicts by last-writer-wins.
pub const LWW_TYPE: &str = gramme_object::BucketType::Lww.name();

/// The durability that a write must reach before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketDurability {
    /// Every acknowledging replica has synced the write to disk, so the write survives a power failure.
    Fsync,
    /// At least one acknowledging replica has synced the write to disk (section 6.1 of the Dynamo paper).
    OneOfN,
    /// Every acknowledging replica has passed the write to the operating system, so the write survives a
    /// process crash.
    Buffered,
}

gramme_base::enums! { BucketDurability { Fsync = 1, OneOfN = 2, Buffered = 3 } }

impl BucketDurability {
    /// Returns the name of this durability level as used in configuration.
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
            .ok_or_else(|| format!("invalid durability '{name}': expected fsync, one-of-n or buffered"))
    }
}

/// The set of nodes within which one node coordinates the writes that depend on a key's current value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CoordinatorScope {
    /// One of the key's owners coordinates all such writes.
    Cluster,
    /// One of the key's owners in the client's zone coordinates the writes from that zone.
    Zone,
    /// Every owner coordinates the writes that it receives.
    Any,
    /// The name of `Zone` in a layout with sites, where it is the default.
    Site,
}

impl CoordinatorScope {
    /// Returns `true` if each site has its own coordinators, or each zone if there are no sites.
    pub const fn is_per_site(self) -> bool {
        matches!(self, Self::Zone | Self::Site)
    }
}

gramme_base::enums! { CoordinatorScope { Cluster = 1, Zone = 2, Any = 3, Site = 4 => SECOND } }

/// Whether the reads and pipelines of a Redis database wait for the writes of other keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOrdering {
    /// Requests give results that one Redis server could have given.
    Serial,
    /// Reads use any quorum, and the commands of a pipeline on different keys run in any order.
    Relaxed,
}

gramme_base::enums! { CommandOrdering { Serial = 1, Relaxed = 2 } }

impl BucketProperties {
    /// Returns the properties that control how a write is applied. See [`gramme_object::Object::apply`].
    pub const fn policy(&self) -> BucketPolicy {
        BucketPolicy { allow_mult: self.allow_mult, max_siblings: self.max_siblings, ttl: self.ttl }
    }

    /// Returns `true` if none of the quorums exceeds one of the `replicas` replicas.
    pub fn needs_one_replica(&self, replicas: u8) -> bool {
        let is_at_most_one =
            |quorum: Quorum, default| quorum.resolve(replicas, default).is_ok_and(|count| count <= 1);
        self.zones <= 1
            && [self.r, self.w].into_iter().all(|quorum| is_at_most_one(quorum, Quorum::Majority))
            && [self.pr, self.pw].into_iter().all(|quorum| is_at_most_one(quorum, Quorum::Count(0)))
    }
}

/// A dynamically typed value of a bucket property, as in JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PropertyValue {
    Bool(bool),
    Number(u32),
    Text(String),
}

/// A Rust type that can be the value of a bucket property.
trait PropertyType: Copy {
    /// A description of the accepted values, for error messages.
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

impl PropertyType for CoordinatorScope {
    const EXPECTED: &str = "cluster, site, zone or any";

    fn to_value(self) -> PropertyValue {
        let name = match self {
            Self::Cluster => "cluster",
            Self::Zone => "zone",
            Self::Any => "any",
            Self::Site => "site",
        };
        PropertyValue::Text(name.to_owned())
    }

    fn from_value(value: &PropertyValue) -> Option<Self> {
        [Self::Cluster, Self::Site, Self::Zone, Self::Any]
            .into_iter()
            .find(|scope| scope.to_value() == *value)
    }
}

impl PropertyType for CommandOrdering {
    const EXPECTED: &str = "serial or relaxed";

    fn to_value(self) -> PropertyValue {
        let name = match self {
            Self::Serial => "serial",
            Self::Relaxed => "relaxed",
        };
        PropertyValue::Text(name.to_owned())
    }

    fn from_value(value: &PropertyValue) -> Option<Self> {
        [Self::Serial, Self::Relaxed].into_iter().find(|ordering| ordering.to_value() == *value)
    }
}

/// Declares the bucket properties, each with its documentation, type and default value.
///
/// The macro generates the structs, the stored encoding, and the accessors by name that the client interfaces
/// use. Properties after the semicolon are extension fields, and name the cluster version that introduces
/// them.
macro_rules! properties {
    ($($(#[doc = $help:literal])+ $name:ident: $type:ty = $default:expr,)* ; $($(#[doc = $later_help:literal])+ $later:ident: $later_type:ty = $later_default:expr => $since:ident,)*) => {
        /// The effective properties of a bucket.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct BucketProperties {
            $($(#[doc = $help])+ pub $name: $type,)*
            $($(#[doc = $later_help])+ pub $later: $later_type,)*
        }

        /// A partial set of properties, holding the overrides of a bucket or a bucket type.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct PropertiesPatch {
            $(pub $name: Option<$type>,)*
            $(pub $later: Option<$later_type>,)*
            /// The names of a Redis database's strict keys. Its effective value is in [`crate::StrictKeys`].
            pub strict_keys: Option<KeyPatterns>,
        }

        gramme_base::structs! {
            PropertiesPatch {
                $($name: Option<$type>,)* strict_keys: Option<KeyPatterns>;
                $($later: Option<$later_type> => $since,)*
            }
        }

        impl Default for BucketProperties {
            /// Returns the properties of a bucket of type `default` that has no overrides.
            fn default() -> Self {
                Self { $($name: $default,)* $($later: $later_default,)* }
            }
        }

        impl BucketProperties {
            /// The name and help text of each property.
            pub const HELP: &[(&str, &str)] = &[
                $((stringify!($name), concat!($($help),+)),)*
                $((stringify!($later), concat!($($later_help),+)),)*
            ];
        }

        impl PropertiesPatch {
            /// Creates a patch that sets every property that the cluster version `version` allows to its value in `all`.
            #[must_use]
            pub const fn from_properties(all: &BucketProperties, version: ClusterVersion) -> Self {
                Self {
                    $($name: Some(all.$name),)*
                    $($later: if ClusterVersion::$since.0 <= version.0 { Some(all.$later) } else { None },)*
                    strict_keys: None,
                }
            }

            /// Returns the name and value of each property that is set.
            #[must_use]
            pub fn settings(&self) -> Vec<(&'static str, PropertyValue)> {
                let settings = [
                    $((stringify!($name), self.$name.map(PropertyType::to_value)),)*
                    $((stringify!($later), self.$later.map(PropertyType::to_value)),)*
                    (STRICT_KEYS, self.strict_keys.as_ref().map(|patterns| PropertyValue::Text(patterns.to_string()))),
                ];
                settings.into_iter().filter_map(|(name, setting)| Some((name, setting?))).collect()
            }

            /// Sets a property by name.
            ///
            /// # Errors
            /// Returns a human-readable message if the name is unknown or the value is invalid.
            pub fn set(&mut self, name: &str, setting: &PropertyValue) -> Result<(), String> {
                match name {
                    $(stringify!($name) => self.$name = Some(read(setting)?),)*
                    $(stringify!($later) => self.$later = Some(read(setting)?),)*
                    STRICT_KEYS => match setting {
                        PropertyValue::Text(text) => self.strict_keys = Some(text.parse()?),
                        _ => return Err("expected a string of patterns separated by spaces".to_owned()),
                    },
                    _ => return Err("unknown property".to_owned()),
                }
                Ok(())
            }

            /// Returns this patch merged with `newer`, whose values take precedence.
            pub fn merge(&self, newer: &Self) -> Self {
                let strict_keys = newer.strict_keys.as_ref().or(self.strict_keys.as_ref()).cloned();
                Self { $($name: newer.$name.or(self.$name),)* $($later: newer.$later.or(self.$later),)* strict_keys }
            }

            /// Returns the properties `to` with this patch applied.
            pub fn apply_to(&self, to: &BucketProperties) -> BucketProperties {
                BucketProperties { $($name: self.$name.unwrap_or(to.$name),)* $($later: self.$later.unwrap_or(to.$later),)* }
            }
        }
    };
}

properties! {
    /// number of replicas that must respond to a read
    r: Quorum = Quorum::Majority,
    /// number of replicas that must acknowledge a write
    w: Quorum = Quorum::Majority,
    /// number of replicas responding to a read that must be owners (primaries) rather than fallbacks
    pr: Quorum = Quorum::Count(0),
    /// number of replicas acknowledging a write that must be owners (primaries) rather than fallbacks
    pw: Quorum = Quorum::Count(0),
    /// whether concurrent writes are kept as siblings; if `false`, as in the type `lww`, a read returns only
    /// the last write
    allow_mult: bool = true,
    /// durability of acknowledged writes. `fsync`: every acknowledging replica has synced to disk.
    /// `one-of-n`: at least one has. `buffered`: writes survive a process crash, but not a power failure
    durability: BucketDurability = BucketDurability::Fsync,
    /// maximum number of siblings per key; a put that would exceed it is rejected with 409
    max_siblings: u32 = limits::DEFAULT_MAX_SIBLINGS,
    /// whether fallback nodes replace unreachable owners in quorums ([sloppy
    /// quorum](replication-and-repair.md))
    sloppy: bool = true,
    /// default time to live of new values, in seconds; 0 means no expiry. Existing values keep their expiry
    ttl: u32 = 0,
    /// whether puts, deletes and touches are rejected with 403. Reads still work, values still expire, and
    /// `gramme restore` and `gramme import` still write
    read_only: bool = false,
    /// where writes that depend on the current value run. `cluster`: at one owner per key, which makes them
    /// [atomic in normal operation](atomic-commands.md). `site`, the default with sites: at one owner per key and site.
    /// `zone`: the same, for zones in a layout without sites. `any`: at any owner
    coordinator: CoordinatorScope = CoordinatorScope::Cluster,
    /// whether every read goes to all owners. If `false`, most reads start with [only as many as they
    /// need](replication-and-repair.md#hedged-reads)
    read_all: bool = false,
    ;
    /// for a Redis database. `serial`: requests give the [results of one Redis server](atomic-commands.md). `relaxed`:
    /// reads use any quorum and can see part of a transaction, and a pipeline's commands on different keys run in any order
    ordering: CommandOrdering = CommandOrdering::Serial => SECOND,
    /// number of sites that must acknowledge a write, or of zones if there are no sites; 0 or 1 means no requirement
    zones: u32 = 0 => SECOND,
    /// the property of the test-only next version: whether the coordinator rejects deletes as in a read-only bucket
    test_next: bool = false => TEST_NEXT,
}

fn read<T: PropertyType>(value: &PropertyValue) -> Result<T, String> {
    T::from_value(value).ok_or_else(|| format!("expected {}", T::EXPECTED))
}

/// A change to a user account, a secondary index, a record about the whole cluster, or the property overrides of a
/// bucket or bucket type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PropertiesChange {
    /// Sets the given properties and leaves the remaining ones unchanged.
    Set(PropertiesPatch),
    /// Removes all overrides so that the defaults apply again.
    Reset,
    /// Sets every node's highest rate for background work, in MiB per second. With `None`, each node uses its
    /// configured limit. The scope is [`Scope::background`].
    BackgroundLimit(Option<u32>),
    /// Records a complete backup, unless a later one is known. Both fields are Unix times. The scope is
    /// [`Scope::last_backup`].
    RecordBackup { started_at_ms: u64, now_ms: u64 },
    /// Forgets the last backup. The scope is [`Scope::last_backup`].
    ForgetBackup,
    /// Sets the age in seconds from which the last backup is overdue. The scope is [`Scope::backup_max_age`].
    BackupMaxAge(u64),
    /// Declares a secondary index, unless an equal one exists. The scope is [`Scope::index`].
    CreateIndex(gramme_index::Definition),
    /// Drops a secondary index. The scope is [`Scope::index`].
    DropIndex,
    /// Announces a change of `strict_keys`, or renews or ends its lease. The scope is [`Scope::pattern_change`].
    AnnouncePatterns(crate::PatternChange),
    /// Replaces the permissions of an existing user, and keeps its secrets.
    Permissions {
        access: Access,
        /// The admin who requests the change, or `None` for the node's operator.
        author: Option<Arc<Login>>,
    },
    /// Adds, replaces or removes a user.
    User {
        /// The new account, or `None` to remove it.
        user: Option<User>,
        /// The admin who requests the change, or `None` for the node's operator.
        author: Option<Arc<Login>>,
        /// The Unix time in seconds until which the existing secret stays valid too, or 0 to revoke it.
        keep_old_until: u64,
    },
}

impl PropertiesPatch {
    /// Returns the name of the first quorum that requires more than `replicas` replicas.
    pub fn quorum_above(&self, replicas: u8) -> Option<&'static str> {
        let quorums = [("r", self.r), ("w", self.w), ("pr", self.pr), ("pw", self.pw)];
        quorums.into_iter().find_map(|(name, quorum)| {
            matches!(quorum, Some(Quorum::Count(count)) if count > replicas).then_some(name)
        })
    }

    /// Checks that every property that is set is valid for a replication factor of `replicas`.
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
        if self.zones > Some(replicas.into()) {
            return Err(invalid(
                "zones",
                format!("must be at most the number of replicas, which is {replicas}"),
            ));
        }
        if self.max_siblings == Some(0) {
            return Err(invalid("max_siblings", "must be at least 1".to_owned()));
        }
        Ok(())
    }
}

/// The bucket or bucket type to which properties apply.
///
/// In the type [`USERS`], `bucket` is a user name. In [`INDEXES`](crate::INDEXES), it is the encoded name of an index.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    pub bucket_type: String,
    /// The bucket name, or `None` for the bucket type itself.
    pub bucket: Option<Bytes>,
}

impl Scope {
    /// Returns the scope of the cluster's rate limit for background work.
    #[must_use]
    pub fn background() -> Self {
        Self { bucket_type: BACKGROUND.to_owned(), bucket: None }
    }
}

gramme_base::structs! { Scope { bucket_type: String, bucket: Option<Bytes> } }

/// Error returned when bucket properties cannot be read or changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PropertiesError {
    /// The bucket type does not exist. Nothing was changed.
    #[error("there is no bucket type '{0}'")]
    UnknownType(String),
    /// A property has an invalid value. Nothing was changed.
    #[error("{0}")]
    Invalid(String),
    /// Some nodes did not acknowledge the change in time. The change takes effect on them when they receive
    /// it.
    #[error(
        "not every node acknowledged the change in time (missing: {}); it takes effect on those nodes \
         when they reconnect",
        list(missing)
    )]
    Unacknowledged {
        /// The nodes that have not acknowledged.
        missing: Vec<NamedNode>,
    },
    /// A concurrent change took precedence. This change had no effect and can be retried.
    #[error("a concurrent change of properties took precedence; this change had no effect, so retry it")]
    Conflict,
    /// This node is processing another change to the same bucket or too many changes in total, lacks disk space, or
    /// may lack the latest properties. Nothing was changed.
    #[error(
        "this node is busy with other changes of properties, lacks disk space, or has not reached the other nodes \
         since it started; nothing was changed. Try again, or check `gramme status`"
    )]
    Busy,
    /// The admin who requested a change of a user has lost that role. Nothing was changed.
    #[error("the secret of this request was revoked; nothing was changed")]
    Revoked,
    /// The maximum number of buckets with property overrides has been reached. Nothing was changed.
    #[error(
        "the limit of {limit} buckets with their own properties is reached; set the properties on a \
         bucket type instead"
    )]
    TooMany { limit: usize },
    /// The bucket has an index with this name and another definition. Nothing was changed.
    #[error(
        "the index '{0}' already exists with another definition; nothing was changed. Drop it first, or use \
         another name"
    )]
    IndexExists(String),
    /// The bucket has no index with this name. Nothing was changed.
    #[error(
        "the bucket has no index named '{0}'; nothing was changed. `gramme index list` shows all indexes"
    )]
    UnknownIndex(String),
    /// This node cannot tell whether the other nodes already have an index with this name. Nothing was changed.
    #[error(
        "an index can be created only while this node reaches a majority of the members; nothing was changed"
    )]
    NoMajority,
}

fn list(nodes: &[NamedNode]) -> String {
    nodes.iter().map(NamedNode::to_string).collect::<Vec<_>>().join(", ")
}
