//! Replicated bucket properties, user accounts and index definitions, with one record per bucket, type, user or index.
//!
//! A single version number for all properties would be simpler, but would lose updates: concurrent changes to
//! *different* buckets on two nodes would compete for the next version. Instead, each bucket has its own
//! record, with a version and a random tiebreaker. The greater pair wins regardless of arrival order, and
//! changes to different buckets never conflict. The tiebreaker is random because a node ID would not be
//! unique: a node restored from an old disk could issue the same pair twice for different content.
//!
//! A record holds only the properties that its bucket overrides. All other properties are inherited from the
//! bucket type's record, and then from the type's initial properties.
//!
//! ```text
//! u8 required cluster version | scope: type, optional bucket | u64 version | u64 tiebreaker | the optional properties,
//! or the optional account of a user, or an optional index, or the value of a record about the whole cluster
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{
    Access, BACKGROUND, BACKUP_MAX_AGE, BucketProperties, CoordinatorScope, DEFAULT_BACKUP_MAX_AGE_SECS,
    DEFAULT_TYPE, INDEXES, INTERNAL_BUCKET_PREFIX, LAST_BACKUP, LWW_TYPE, LocationBackup,
    MAX_BACKGROUND_MIB_PER_SEC, MAX_BACKUP_LOCATIONS, PATTERN_CHANGE, PatternChange, PropertiesChange,
    PropertiesError, PropertiesPatch, Role, Scope, StrictKeys, USERS, User, Users, backup_age_secs,
};
use gramme_base::{ClusterVersion, Codec, DecodeError};
use gramme_index::{Definition, Index, IndexName, MAX_INDEXES, MAX_INDEXES_PER_BUCKET};
use gramme_object::{GROUPED_TYPE, Key, REDIS_TYPE, STRICT_TYPE};
use gramme_step::{MetaRecords, RecordKind};
use gramme_wire::peer::PropertiesVersion;

/// The on-disk record kind for bucket property overrides and user accounts.
pub const PROPERTIES: RecordKind<MetadataRecord> = RecordKind::new("properties/");

/// The maximum number of index names, including those of dropped indexes. Their records are retained, because a node that has
/// missed the drop would otherwise restore the index.
const MAX_INDEX_NAMES: usize = 16_384;

/// The reserved bucket types that hold one record about the whole cluster.
const CLUSTER_TYPES: [&str; 4] = [PATTERN_CHANGE, BACKGROUND, LAST_BACKUP, BACKUP_MAX_AGE];

/// A versioned record that holds the property overrides of one bucket or bucket type, or a user account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataRecord {
    pub scope: Scope,
    pub(crate) version: u64,
    pub(crate) tiebreaker: u64,
    content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Content {
    Properties(PropertiesPatch),
    PatternChange(PatternChange),
    /// A user account, or `None` if the user was removed.
    User(Option<User>),
    /// A secondary index, or `None` if it was dropped.
    Index(Option<Arc<Index>>),
    /// The rate limit for background work in MiB per second, or `None` if each node's own setting applies.
    BackgroundLimit(Option<u32>),
    /// The Unix time in milliseconds at which the last complete backup started, or `None` if it was forgotten.
    LastBackup(Option<u64>),
    /// The age in seconds from which the last backup is overdue.
    BackupMaxAge(u64),
}

impl Codec for MetadataRecord {
    const MIN_SIZE: usize = Scope::MIN_SIZE + 17;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.scope.encode_to(out);
        self.version.encode_to(out);
        self.tiebreaker.encode_to(out);
        match &self.content {
            Content::Properties(patch) => patch.encode_to(out),
            Content::PatternChange(change) => change.encode_to(out),
            Content::User(user) => user.encode_to(out),
            Content::Index(index) => index.as_deref().cloned().encode_to(out),
            Content::BackgroundLimit(limit) => limit.encode_to(out),
            Content::LastBackup(time) => time.encode_to(out),
            Content::BackupMaxAge(age) => age.encode_to(out),
        }
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        let scope = Scope::decode_from(input)?;
        let version = u64::decode_from(input)?;
        let tiebreaker = u64::decode_from(input)?;
        let content = match &*scope.bucket_type {
            PATTERN_CHANGE => Content::PatternChange(Codec::decode_from(input)?),
            USERS => Content::User(Codec::decode_from(input)?),
            INDEXES => Content::Index(Option::<Index>::decode_from(input)?.map(Arc::new)),
            BACKGROUND => Content::BackgroundLimit(Codec::decode_from(input)?),
            LAST_BACKUP => Content::LastBackup(Codec::decode_from(input)?),
            BACKUP_MAX_AGE => Content::BackupMaxAge(Codec::decode_from(input)?),
            _ => Content::Properties(Codec::decode_from(input)?),
        };
        Ok(Self { scope, version, tiebreaker, content })
    }

    fn required_version(&self) -> ClusterVersion {
        match &self.content {
            _ if self.scope.is_backup_location() => ClusterVersion::SECOND,
            Content::Properties(patch) => patch.required_version(),
            Content::PatternChange(change) => change.required_version().max(ClusterVersion::SECOND),
            Content::User(user) => user.required_version(),
            Content::Index(index) => index.as_deref().map(Index::required_version).unwrap_or_default(),
            Content::BackgroundLimit(limit) => limit.required_version(),
            Content::LastBackup(time) => time.required_version(),
            Content::BackupMaxAge(age) => age.required_version(),
        }
    }
}

impl MetadataRecord {
    /// Returns the pair that decides which of two metadata records for the same bucket, bucket type or user
    /// wins. The greater pair wins.
    pub(crate) const fn precedence(&self) -> (u64, u64) {
        (self.version, self.tiebreaker)
    }

    /// Returns the hash that this record contributes to the digest that nodes use to compare their bucket
    /// properties and users.
    fn digest(&self) -> u64 {
        let mut first = [0; 8];
        first.copy_from_slice(&blake3::hash(&PROPERTIES.encode(self)).as_bytes()[..8]);
        u64::from_le_bytes(first)
    }

    /// Returns the property overrides, or `None` for any other record.
    const fn patch(&self) -> Option<&PropertiesPatch> {
        if let Content::Properties(patch) = &self.content { Some(patch) } else { None }
    }

    pub(crate) fn user(&self) -> Option<&User> {
        if let Content::User(user) = &self.content { user.as_ref() } else { None }
    }

    pub(crate) const fn index(&self) -> Option<&Arc<Index>> {
        if let Content::Index(index) = &self.content { index.as_ref() } else { None }
    }

    const fn last_backup_ms(&self) -> Option<u64> {
        if let Content::LastBackup(time) = self.content { time } else { None }
    }

    const fn backup_max_age_secs(&self) -> Option<u64> {
        if let Content::BackupMaxAge(age) = self.content { Some(age) } else { None }
    }

    pub(crate) fn to_version(&self) -> PropertiesVersion {
        PropertiesVersion { scope: self.scope.to_bytes(), version: self.version, tiebreaker: self.tiebreaker }
    }
}

#[derive(Clone, Debug)]
struct BucketType {
    initial: BucketProperties,
    record: Option<MetadataRecord>,
    buckets: BTreeMap<Bytes, MetadataRecord>,
}

/// The current bucket properties and user accounts of the cluster.
///
/// Property lookups take O(log buckets) time and do not allocate.
#[derive(Clone, Debug)]
pub struct Buckets {
    types: BTreeMap<String, BucketType>,
    /// The user records, by username.
    users: BTreeMap<Bytes, MetadataRecord>,
    /// The records of the secondary indexes, including dropped ones, by encoded name.
    indexes: BTreeMap<Bytes, MetadataRecord>,
    /// The records of the [`CLUSTER_TYPES`], by type.
    cluster: BTreeMap<String, MetadataRecord>,
    /// The records about single backup locations.
    backup_locations: BTreeMap<Scope, MetadataRecord>,
    /// The `strict_keys` properties of the records in `types`.
    strict_keys: StrictKeys,
    digest: u64,
}

impl Buckets {
    /// Returns the properties of a new cluster: the built-in bucket types without overrides.
    pub(crate) fn initial() -> Self {
        let types = [
            (DEFAULT_TYPE, true),
            (LWW_TYPE, false),
            (REDIS_TYPE, false),
            (GROUPED_TYPE, true),
            (STRICT_TYPE, false),
        ]
        .map(|(name, allow_mult)| {
            let initial =
                BucketProperties { allow_mult, sloppy: name != STRICT_TYPE, ..BucketProperties::default() };
            (name.to_owned(), BucketType { initial, record: None, buckets: BTreeMap::new() })
        });
        Self {
            types: types.into(),
            users: BTreeMap::new(),
            indexes: BTreeMap::new(),
            cluster: BTreeMap::new(),
            backup_locations: BTreeMap::new(),
            strict_keys: StrictKeys::default(),
            digest: 0,
        }
    }

    /// Loads bucket properties and users from the stored metadata records.
    ///
    /// Returns [`DecodeError::UnsupportedVersion`] if a record needs a version above `supported_version`.
    pub fn from_meta(meta: &MetaRecords, supported_version: ClusterVersion) -> Result<Self, DecodeError> {
        let mut buckets = Self::initial();
        let records = PROPERTIES.with_supported_version(supported_version).all(meta)?;
        for entry in records {
            let (_, record): (Scope, _) = entry;
            buckets.insert(record);
        }
        Ok(buckets)
    }

    /// Returns the effective properties of a bucket, or `None` if the bucket type does not exist.
    pub fn get(&self, bucket_type: &str, bucket: &[u8]) -> Option<BucketProperties> {
        let type_entry = self.types.get(bucket_type)?;
        let properties = type_entry.properties();
        let patch = type_entry.buckets.get(bucket).and_then(MetadataRecord::patch);
        let properties = patch.map_or(properties, |patch| patch.apply_to(&properties));
        if bucket_type == STRICT_TYPE {
            self.inherit_from_database(bucket, properties, patch.and_then(|patch| patch.ttl))
        } else {
            Some(properties)
        }
    }

    /// Applies `read_only` and `ttl` of a Redis database to the bucket that holds its strict keys.
    #[cold]
    fn inherit_from_database(
        &self,
        bucket: &[u8],
        mut own: BucketProperties,
        own_ttl: Option<u32>,
    ) -> Option<BucketProperties> {
        if self.strict_keys.of_bucket(bucket).is_some() {
            let database = self.get(REDIS_TYPE, bucket)?;
            own.read_only |= database.read_only;
            own.ttl = own_ttl.unwrap_or(database.ttl);
        }
        Some(own)
    }

    /// Returns `true` if `key` is a plain Redis key whose name refers to a strict key instead.
    pub fn has_strict_twin(&self, key: &Key) -> bool {
        !key.is_strict() && self.strict_keys.is_hidden(key)
    }

    /// Returns the rate limit for background work that an operator has set for all nodes, in MiB per second.
    pub fn background_limit(&self) -> Option<u32> {
        if let Content::BackgroundLimit(limit) = self.cluster.get(BACKGROUND)?.content { limit } else { None }
    }

    /// Returns the Unix time in milliseconds at which the last complete backup started.
    pub fn last_backup_ms(&self) -> Option<u64> {
        self.cluster.get(LAST_BACKUP)?.last_backup_ms()
    }

    /// Returns the age in seconds from which the last backup is overdue.
    pub fn backup_max_age_secs(&self) -> u64 {
        self.cluster
            .get(BACKUP_MAX_AGE)
            .and_then(MetadataRecord::backup_max_age_secs)
            .unwrap_or(DEFAULT_BACKUP_MAX_AGE_SECS)
    }

    /// Returns the last backup of each location that is monitored separately.
    pub fn backup_locations(&self) -> Vec<LocationBackup> {
        let describe = |record: &MetadataRecord| {
            let started_at_ms = record.last_backup_ms()?;
            let location = String::from_utf8_lossy(record.scope.bucket.as_ref()?).into_owned();
            let own = self.record(&Scope::backup_max_age(Some(&location)));
            let max_age_secs = own
                .and_then(MetadataRecord::backup_max_age_secs)
                .unwrap_or_else(|| self.backup_max_age_secs());
            Some(LocationBackup { location, started_at_ms, max_age_secs })
        };
        self.backup_locations.values().filter_map(describe).collect()
    }

    /// Returns the patterns of all Redis databases, or `None` if this node has not received the records yet.
    pub fn strict_keys(&self) -> Option<&StrictKeys> {
        self.has_records().then_some(&self.strict_keys)
    }

    /// Returns the properties of a bucket type, and those of each of its buckets that overrides any.
    ///
    /// The iterator is empty if the type does not exist.
    pub fn all_of_type(&self, bucket_type: &str) -> impl Iterator<Item = BucketProperties> {
        self.types.get(bucket_type).into_iter().flat_map(|type_entry| {
            let properties = type_entry.properties();
            let patches = type_entry.buckets.values().filter_map(MetadataRecord::patch);
            patches.map(move |patch| patch.apply_to(&properties)).chain([properties])
        })
    }

    /// Returns the effective properties of a bucket or bucket type, or `None` if the type does not exist.
    pub fn for_scope(&self, scope: &Scope) -> Option<BucketProperties> {
        match &scope.bucket {
            Some(bucket) => self.get(&scope.bucket_type, bucket),
            None => self.types.get(&scope.bucket_type).map(BucketType::properties),
        }
    }

    /// Returns the current metadata record for the bucket, bucket type or user `scope`, or `None` if it was
    /// never changed.
    pub(crate) fn record(&self, scope: &Scope) -> Option<&MetadataRecord> {
        if scope.bucket_type == USERS {
            return self.users.get(scope.bucket.as_ref()?);
        }
        if scope.bucket_type == INDEXES {
            return self.indexes.get(scope.bucket.as_ref()?);
        }
        if scope.is_backup_location() {
            return self.backup_locations.get(scope);
        }
        let Some(type_entry) = self.types.get(&scope.bucket_type) else {
            return self.cluster.get(&scope.bucket_type);
        };
        match &scope.bucket {
            Some(bucket) => type_entry.buckets.get(bucket),
            None => type_entry.record.as_ref(),
        }
    }

    /// Returns all property and user records, for sending to a node that is out of date.
    pub(crate) fn records(&self) -> impl Iterator<Item = &MetadataRecord> {
        let type_entries = self.types.values();
        type_entries
            .flat_map(|type_entry| type_entry.record.iter().chain(type_entry.buckets.values()))
            .chain(self.users.values())
            .chain(self.indexes.values())
            .chain(self.cluster.values())
            .chain(self.backup_locations.values())
    }

    /// Returns a bucket or bucket type that has a quorum above `replicas`, if any.
    pub fn excessive_quorum(&self, replicas: u8) -> Option<&Scope> {
        let is_excessive = |patch: &PropertiesPatch| patch.quorum_above(replicas).is_some();
        self.records().find(|record| record.patch().is_some_and(is_excessive)).map(|record| &record.scope)
    }

    /// Returns `true` if any bucket has one coordinator per zone, which shows that the zones are separate sites.
    pub(crate) fn has_zone_coordinators(&self) -> bool {
        let mut patches = self.records().filter_map(MetadataRecord::patch);
        patches.any(|patch| patch.coordinator.is_some_and(CoordinatorScope::is_per_site))
    }

    /// Sets the default of the property `coordinator`, which depends on whether the layout has sites.
    pub fn set_has_sites(&mut self, has_sites: bool) {
        for (_, bucket_type) in self.types.iter_mut().filter(|(name, _)| *name != STRICT_TYPE) {
            bucket_type.initial.coordinator =
                if has_sites { CoordinatorScope::Site } else { CoordinatorScope::Cluster };
        }
    }

    /// Returns the property overrides of every bucket and bucket type.
    pub fn all_overrides(&self) -> Vec<(Scope, PropertiesPatch)> {
        self.records().filter_map(|record| Some((record.scope.clone(), record.patch()?.clone()))).collect()
    }

    /// Returns the placeholder user record whose presence shows that a node has the complete set of user
    /// accounts and `strict_keys` properties.
    ///
    /// Without the marker, an empty data directory would look like a cluster without users. All initial
    /// members create an identical marker.
    pub fn users_marker() -> MetadataRecord {
        let scope = Scope { bucket_type: USERS.to_owned(), bucket: Some(Bytes::new()) };
        MetadataRecord { scope, version: 1, tiebreaker: 0, content: Content::User(None) }
    }

    /// Returns a record that turns authentication on without granting access, or `None` if it is already on.
    pub fn require_credentials(&self) -> Option<MetadataRecord> {
        let scope = Scope { bucket_type: USERS.to_owned(), bucket: Some(Bytes::from_static(b"(lost)")) };
        self.users.keys().all(Bytes::is_empty).then(|| MetadataRecord { scope, ..Self::users_marker() })
    }

    /// Returns all users, or `None` if this node has not received the user records yet.
    pub(crate) fn users(&self) -> Option<Users> {
        self.record(&Self::users_marker().scope)?;
        let name = |name: &Bytes| String::from_utf8_lossy(name).into_owned();
        let users =
            self.users.iter().filter_map(|(username, record)| Some((name(username), record.user()?.clone())));
        Some(Users { users: users.collect(), auth_enabled: self.users.len() > 1 })
    }

    /// Returns the secondary index with the given name.
    pub fn index(&self, name: &IndexName) -> Option<&Arc<Index>> {
        self.indexes.get(&name.to_bytes())?.index()
    }

    /// Returns all secondary indexes.
    pub fn indexes(&self) -> impl Iterator<Item = &Arc<Index>> {
        self.indexes.values().filter_map(MetadataRecord::index)
    }

    /// Returns `true` if this node has received the cluster's records. A node that has joined or lost its disk has none.
    pub fn has_records(&self) -> bool {
        self.record(&Self::users_marker().scope).is_some()
    }

    /// Returns the number of buckets that have a record.
    pub(crate) fn count(&self) -> usize {
        self.types.values().map(|type_entry| type_entry.buckets.len()).sum()
    }

    /// Returns a digest of all bucket property and user records, which is equal on nodes that have the same
    /// records.
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// Applies a bucket properties or user record if it takes precedence over the current record for its
    /// scope.
    pub fn apply(&mut self, record: MetadataRecord) {
        if self.record(&record.scope).is_none_or(|current| current.precedence() < record.precedence()) {
            self.insert(record);
        }
    }

    fn insert(&mut self, record: MetadataRecord) {
        let digest = record.digest();
        let bucket = record.scope.bucket.clone();
        self.strict_keys.set(&record.scope, record.patch().and_then(|patch| patch.strict_keys.clone()));
        if let Content::PatternChange(change) = &record.content {
            self.strict_keys.change = Some(change.clone());
        }
        let before = match (self.types.get_mut(&record.scope.bucket_type), bucket) {
            (Some(type_entry), Some(bucket)) => type_entry.buckets.insert(bucket, record),
            (Some(type_entry), None) => type_entry.record.replace(record),
            (None, Some(user)) if record.scope.bucket_type == USERS => self.users.insert(user, record),
            (None, Some(name)) if record.scope.bucket_type == INDEXES => self.indexes.insert(name, record),
            (None, Some(_)) if record.scope.is_backup_location() => {
                self.backup_locations.insert(record.scope.clone(), record)
            }
            (None, None) if CLUSTER_TYPES.contains(&record.scope.bucket_type.as_str()) => {
                self.cluster.insert(record.scope.bucket_type.clone(), record)
            }
            // The bucket type comes from a newer release, so no request on this node uses it.
            (None, _) => return,
        };
        self.digest ^= digest;
        self.digest ^= before.map_or(0, |before| before.digest());
    }

    /// Validates a change of bucket properties or of a user, and builds the next version of the `newest`
    /// record from it.
    ///
    /// `tiebreaker` must be a fresh random number.
    pub(crate) fn next_record(
        &self,
        scope: &Scope,
        newest: Option<&MetadataRecord>,
        change: &PropertiesChange,
        tiebreaker: u64,
        replicas: u8,
    ) -> Result<MetadataRecord, PropertiesError> {
        let is_user = scope.bucket_type == USERS;
        let set = newest.and_then(MetadataRecord::patch).cloned().unwrap_or_default();
        let content = match change {
            PropertiesChange::User { user: Some(user), keep_old_until, .. } if is_user => {
                user.access.validate().map_err(PropertiesError::Invalid)?;
                Content::User(Some(match newest.and_then(MetadataRecord::user) {
                    Some(before) => user.clone().keeping_secret_of(before, *keep_old_until),
                    None => user.clone(),
                }))
            }
            PropertiesChange::User { user: None, .. } if is_user => Content::User(None),
            PropertiesChange::Permissions { access, .. } if is_user => {
                let user = with_access(newest.and_then(MetadataRecord::user), access);
                Content::User(Some(user.map_err(PropertiesError::Invalid)?))
            }
            PropertiesChange::CreateIndex(definition) => {
                // The existing record is sent again, because the other nodes may lack it or have dropped the index.
                let is_equal = |record: &&MetadataRecord| {
                    record.index().is_some_and(|index| index.definition.is_declared_like(definition))
                };
                if let Some(existing) = newest.filter(is_equal) {
                    return Ok(existing.clone());
                }
                Content::Index(Some(Arc::new(self.new_index(scope, newest, definition)?)))
            }
            PropertiesChange::DropIndex if newest.and_then(MetadataRecord::index).is_some() => {
                Content::Index(None)
            }
            PropertiesChange::DropIndex => {
                return Err(PropertiesError::UnknownIndex(index_name(scope)?.name));
            }
            PropertiesChange::BackgroundLimit(limit) if *scope == Scope::background() => {
                if limit.is_some_and(|limit| !(1..=MAX_BACKGROUND_MIB_PER_SEC).contains(&limit)) {
                    return Err(PropertiesError::Invalid(format!(
                        "the limit must be from 1 to {MAX_BACKGROUND_MIB_PER_SEC} MiB per second; nothing was changed"
                    )));
                }
                Content::BackgroundLimit(*limit)
            }
            PropertiesChange::RecordBackup { started_at_ms, now_ms } if scope.bucket_type == LAST_BACKUP => {
                let locations = self.backup_locations.keys().filter(|other| other.bucket_type == LAST_BACKUP);
                if newest.is_none() && scope.bucket.is_some() && locations.count() >= MAX_BACKUP_LOCATIONS {
                    return Err(PropertiesError::Invalid(format!(
                        "a cluster can monitor {MAX_BACKUP_LOCATIONS} locations, including forgotten ones, so this one is \
                         not monitored separately. Reuse the name of an earlier location"
                    )));
                }
                Content::LastBackup(Some(later_backup(newest, *started_at_ms, *now_ms)?))
            }
            PropertiesChange::ForgetBackup if scope.bucket_type == LAST_BACKUP => Content::LastBackup(None),
            PropertiesChange::BackupMaxAge(age) if scope.bucket_type == BACKUP_MAX_AGE => {
                Content::BackupMaxAge(*age)
            }
            PropertiesChange::AnnouncePatterns(change) if *scope == Scope::pattern_change() => {
                Content::PatternChange(change.clone())
            }
            PropertiesChange::Set(patch) if self.types.contains_key(&scope.bucket_type) => {
                validate_patch(scope, patch, replicas)?;
                Content::Properties(set.merge(patch))
            }
            PropertiesChange::Reset if self.types.contains_key(&scope.bucket_type) => {
                Content::Properties(PropertiesPatch::default())
            }
            _ => return Err(PropertiesError::UnknownType(scope.bucket_type.clone())),
        };
        let version = newest.map_or(1, |record| record.version.saturating_add(version_step(scope, change)));
        // The later backup must win even if its node has missed earlier records.
        let version = if let Content::LastBackup(Some(time)) = content { version.max(time) } else { version };
        Ok(MetadataRecord { scope: scope.clone(), version, tiebreaker, content })
    }

    /// Validates the declaration of an index, whose name has the record `newest`.
    fn new_index(
        &self,
        scope: &Scope,
        newest: Option<&MetadataRecord>,
        definition: &Definition,
    ) -> Result<Index, PropertiesError> {
        let name = index_name(scope)?;
        let invalid = |reason: &dyn std::fmt::Display| {
            PropertiesError::Invalid(format!("{reason}; nothing was changed"))
        };
        if !self.types.contains_key(&name.bucket_type) {
            return Err(PropertiesError::UnknownType(name.bucket_type));
        }
        if name.bucket.starts_with(INTERNAL_BUCKET_PREFIX.as_bytes()) {
            return Err(invalid(&"the nodes' own buckets cannot have indexes"));
        }
        definition.validate(&name.bucket_type).map_err(|error| invalid(&error))?;
        if newest.and_then(MetadataRecord::index).is_some() {
            return Err(PropertiesError::IndexExists(name.name));
        }
        let in_bucket = self.indexes().filter(|other| other.name.has_bucket_of(&name)).count();
        if in_bucket >= MAX_INDEXES_PER_BUCKET || self.indexes().count() >= MAX_INDEXES {
            return Err(invalid(&format_args!(
                "a bucket can have {MAX_INDEXES_PER_BUCKET} indexes and a cluster {MAX_INDEXES}, so drop another index first"
            )));
        }
        if newest.is_none() && self.indexes.len() >= MAX_INDEX_NAMES {
            return Err(invalid(&format_args!(
                "a cluster can use {MAX_INDEX_NAMES} index names, including those of dropped indexes, so reuse the bucket and \
                 name of a dropped index"
            )));
        }
        // Nodes that declare the same index concurrently choose the same ID, so that neither discards the other's build.
        let mut index =
            Index { name, id: newest.map_or(0, |record| record.version), definition: definition.clone() };
        index.id =
            u64::from_le_bytes(*blake3::hash(&index.to_bytes()).as_bytes().first_chunk().unwrap_or(&[0; 8]));
        Ok(index)
    }
}

fn index_name(scope: &Scope) -> Result<IndexName, PropertiesError> {
    let encoded = scope.bucket.clone().filter(|_| scope.bucket_type == INDEXES);
    let name = encoded.and_then(|encoded| IndexName::decode_exact(encoded).ok());
    name.ok_or_else(|| PropertiesError::UnknownType(scope.bucket_type.clone()))
}

/// Checks that the properties in `patch` can be set for `scope`.
fn validate_patch(scope: &Scope, patch: &PropertiesPatch, replicas: u8) -> Result<(), PropertiesError> {
    patch.validate(replicas)?;
    let invalid = |reason: &str| Err(PropertiesError::Invalid(reason.to_owned()));
    if scope.bucket_type == REDIS_TYPE && patch.allow_mult == Some(true) {
        return invalid("allow_mult: CRDTs merge automatically and have no siblings");
    }
    if patch.strict_keys.is_some() && !StrictKeys::applies_to(scope) {
        return invalid("strict_keys: applies only to the type `redis` and its databases 0 to 15");
    }
    let for_strict =
        PropertiesPatch { ttl: patch.ttl, read_only: patch.read_only, ..PropertiesPatch::default() };
    if scope.bucket_type == STRICT_TYPE && *patch != for_strict {
        return invalid(
            "only ttl and read_only can be set for the type `strict`, which always uses a synced majority of the owners",
        );
    }
    Ok(())
}

/// Returns an existing user with other permissions, or the reason that they cannot be changed.
fn with_access(user: Option<&User>, access: &Access) -> Result<User, String> {
    access.validate()?;
    let user = user.ok_or("the user does not exist; nothing was changed")?;
    // This change has the lowest `version_step`, so an admin could outrank it.
    if user.access.role == Role::Admin {
        return Err("the user is an admin, and could undo this change; nothing was changed. Run `gramme user rotate-secret \
                    NAME --role ROLE`".to_owned());
    }
    Ok(User { access: access.clone(), ..user.clone() })
}

/// Returns the later of a new backup's time and the one in `newest`, which does not count if it is in the future.
fn later_backup(
    newest: Option<&MetadataRecord>,
    started_at_ms: u64,
    now_ms: u64,
) -> Result<u64, PropertiesError> {
    let is_past = |time: &u64| backup_age_secs(*time, now_ms).is_some();
    if !is_past(&started_at_ms) {
        return Err(PropertiesError::Invalid(
            "started_at_ms: the time is in the future; nothing was changed. Check the clocks of the nodes"
                .to_owned(),
        ));
    }
    Ok(newest.and_then(MetadataRecord::last_backup_ms).filter(is_past).unwrap_or(0).max(started_at_ms))
}

/// Returns the amount by which a change raises its record's version.
///
/// Whoever has stolen an admin's secret can rewrite that account continuously. A revocation by another admin must
/// nevertheless win against all concurrent changes, and one by the operator against those of all admins.
///
/// A change of permissions copies the secrets, so it must lose against a concurrent revocation.
pub(crate) fn version_step(scope: &Scope, change: &PropertiesChange) -> u64 {
    match change {
        PropertiesChange::User { author: None, .. } => 1 << 32,
        PropertiesChange::User { author: Some(author), .. }
            if scope.bucket.as_deref() != Some(author.name.as_bytes()) =>
        {
            1 << 16
        }
        PropertiesChange::User { .. }
        | PropertiesChange::Permissions { .. }
        | PropertiesChange::AnnouncePatterns(_)
        | PropertiesChange::CreateIndex(_)
        | PropertiesChange::DropIndex
        | PropertiesChange::BackgroundLimit(_)
        | PropertiesChange::RecordBackup { .. }
        | PropertiesChange::ForgetBackup
        | PropertiesChange::BackupMaxAge(_)
        | PropertiesChange::Set(_)
        | PropertiesChange::Reset => 1,
    }
}

impl BucketType {
    fn properties(&self) -> BucketProperties {
        let patch = self.record.as_ref().and_then(MetadataRecord::patch);
        patch.map_or(self.initial, |patch| patch.apply_to(&self.initial))
    }
}

#[cfg(test)]
mod tests {
    use gramme_quorum::Quorum;
    use gramme_step::BatchOp;

    use super::*;

    fn scope(bucket: &'static str) -> Scope {
        let bucket = (!bucket.is_empty()).then(|| Bytes::from_static(bucket.as_bytes()));
        Scope { bucket_type: DEFAULT_TYPE.to_owned(), bucket }
    }

    fn set(r: Option<Quorum>, w: Option<Quorum>) -> PropertiesChange {
        PropertiesChange::Set(PropertiesPatch { r, w, ..Default::default() })
    }

    fn change(buckets: &mut Buckets, target: &Scope, change: &PropertiesChange) {
        let record =
            buckets.next_record(target, buckets.record(target), change, 7, 3).expect("a valid change");
        buckets.apply(record);
    }

    /// Pins the on-disk encoding of a properties record.
    #[test]
    fn index_record_matches_golden_and_limits_hold() {
        let mut buckets = Buckets::initial();
        let fields =
            vec![gramme_index::Field { name: "f".to_owned(), field_type: gramme_index::FieldType::Number }];
        let create = PropertiesChange::CreateIndex(Definition {
            fields,
            prefix: "p".to_owned(),
            is_per_group: true,
            ..Definition::default()
        });
        let scope = |bucket: usize, name: usize| {
            Scope::index(
                &IndexName::new(GROUPED_TYPE, bucket.to_string(), &name.to_string()).expect("a name"),
            )
        };
        for number in 0..MAX_INDEXES {
            change(&mut buckets, &scope(number / MAX_INDEXES_PER_BUCKET, number), &create);
            if [MAX_INDEXES_PER_BUCKET, MAX_INDEXES].contains(&(number + 1)) {
                let bucket = if number < MAX_INDEXES_PER_BUCKET { 0 } else { MAX_INDEXES };
                let refused = buckets.new_index(
                    &scope(bucket, MAX_INDEXES),
                    None,
                    &buckets.indexes().next().expect("an index").definition,
                );
                assert!(refused.is_err_and(|error| error.to_string().contains("drop another index first")));
            }
        }
        let record = buckets.record(&scope(0, 0)).expect("a record");
        let row = PROPERTIES.keyed_row(&record.scope, record);
        gramme_step::check_golden(&PROPERTIES, row, record, include_str!("../tests/golden/index-1.txt"));
    }

    #[test]
    fn names_of_dropped_indexes_are_bounded_and_reusable() {
        let mut buckets = Buckets::initial();
        let scope = |name: usize| {
            Scope::index(&IndexName::new(DEFAULT_TYPE, "b", &name.to_string()).expect("a name"))
        };
        for name in 0..MAX_INDEX_NAMES {
            buckets.apply(MetadataRecord {
                scope: scope(name),
                version: 2,
                tiebreaker: 0,
                content: Content::Index(None),
            });
        }
        assert_eq!(buckets.count(), 0, "indexes must not use up the limit on buckets");
        let fields =
            vec![gramme_index::Field { name: "f".to_owned(), field_type: gramme_index::FieldType::Number }];
        let definition = Definition { fields, ..Definition::default() };
        let refused = buckets.new_index(&scope(MAX_INDEX_NAMES), None, &definition);
        assert!(refused.is_err_and(|error| error.to_string().contains("name of a dropped index")));
        change(&mut buckets, &scope(0), &PropertiesChange::CreateIndex(definition));
    }

    #[test]
    fn record_encoding_matches_golden() {
        let buckets = Buckets::initial();
        let change = set(None, Some(Quorum::Count(1)));
        let record = buckets.next_record(&scope("b"), None, &change, 7, 3).expect("a valid change");
        let hex = |record: &MetadataRecord| -> String {
            PROPERTIES.encode(record).iter().map(|byte| format!("{byte:02x}")).collect()
        };
        let golden = include_str!("../tests/golden/properties-1.hex").trim();
        assert_eq!(hex(&record), golden, "the encoding of a record without newer properties must not change");
        assert_eq!(PROPERTIES.decode(PROPERTIES.encode(&record)).as_ref(), Ok(&record));
        // A newer property changes only the records that set it.
        let patch = PropertiesPatch { test_next: Some(true), ..record.patch().expect("properties").clone() };
        let newer = MetadataRecord { content: Content::Properties(patch), ..record };
        let bytes = PROPERTIES.encode(&newer);
        let next = ClusterVersion::TEST_NEXT;
        assert_eq!(bytes[0], next.0);
        assert_eq!(PROPERTIES.decode(bytes.clone()), Err(DecodeError::UnsupportedVersion(next.0)));
        assert_eq!(PROPERTIES.with_supported_version(next).decode(bytes), Ok(newer));
    }

    #[test]
    fn change_of_permissions_does_not_undo_concurrent_rotation() {
        let buckets = Buckets::initial();
        let scope = Scope { bucket_type: USERS.to_owned(), bucket: Some("web".into()) };
        let access = Access { role: Role::Read, buckets: Vec::new() };
        let set_secret = |byte| {
            let secret = gramme_api::Secret { hash: [byte; 32], expires_at: 0 };
            let user = User { access: access.clone(), secret, old_secret: None };
            PropertiesChange::User { user: Some(user), author: None, keep_old_until: 0 }
        };
        let permissions = PropertiesChange::Permissions { access: access.clone(), author: None };
        assert!(buckets.next_record(&scope, None, &permissions, 0, 3).is_err());
        let added = buckets.next_record(&scope, None, &set_secret(1), 0, 3).expect("a valid change");
        let next = |change, tiebreaker| {
            buckets.next_record(&scope, Some(&added), &change, tiebreaker, 3).expect("a valid change")
        };
        assert!(next(set_secret(2), 0).precedence() > next(permissions, 1).precedence());
    }

    /// User records are stored with the bucket properties and survive a restart.
    #[test]
    fn users_are_stored_alongside_properties() {
        let mut buckets = Buckets::initial();
        let user_scope =
            |name: &str| Scope { bucket_type: USERS.to_owned(), bucket: Some(name.to_owned().into()) };
        let user = |role| User {
            access: Access { role, buckets: vec!["b*".to_owned()] },
            secret: gramme_api::Secret { hash: [7; 32], expires_at: 0 },
            old_secret: None,
        };
        change(
            &mut buckets,
            &user_scope("web"),
            &PropertiesChange::User { user: Some(user(Role::Write)), author: None, keep_old_until: 0 },
        );
        assert_eq!(buckets.users(), None, "the user list is incomplete without the marker");
        buckets.apply(Buckets::users_marker());
        assert!(buckets.users().is_some_and(|users| users.users.contains_key("web") && users.auth_enabled));
        let web = buckets.record(&user_scope("web")).expect("a record");
        gramme_step::check_golden(
            &PROPERTIES,
            PROPERTIES.keyed_row(&web.scope, web),
            web,
            include_str!("../tests/golden/user-1.txt"),
        );
        change(
            &mut buckets,
            &user_scope("web"),
            &PropertiesChange::User { user: None, author: None, keep_old_until: 0 },
        );
        let none = Users { users: BTreeMap::new(), auth_enabled: true };
        assert_eq!(buckets.users(), Some(none), "authentication stays enabled");
        assert!(buckets.all_overrides().is_empty(), "backups contain no users");
    }

    #[test]
    fn unset_bucket_property_inherits_from_type() {
        let mut buckets = Buckets::initial();
        change(&mut buckets, &scope("b"), &set(None, Some(Quorum::One)));
        change(&mut buckets, &scope("b"), &set(Some(Quorum::One), None));
        change(&mut buckets, &scope(""), &set(Some(Quorum::All), Some(Quorum::All)));
        let quorums = |buckets: &Buckets, bucket: &str| {
            buckets.get(DEFAULT_TYPE, bucket.as_bytes()).map(|properties| (properties.r, properties.w))
        };
        assert_eq!(quorums(&buckets, "b"), Some((Quorum::One, Quorum::One)));
        assert_eq!(quorums(&buckets, "c"), Some((Quorum::All, Quorum::All)));
        change(&mut buckets, &scope("b"), &PropertiesChange::Reset);
        assert_eq!(quorums(&buckets, "b"), Some((Quorum::All, Quorum::All)));
        assert_eq!(buckets.get("none", b"b"), None);
        let rows = buckets.records().map(|record| match PROPERTIES.keyed_row(&record.scope, record) {
            BatchOp::Meta { name, value } => (name, value),
            _ => panic!("a small record"),
        });
        let restored =
            Buckets::from_meta(&rows.collect(), ClusterVersion::LATEST).expect("stored records decode");
        assert_eq!((restored.digest(), quorums(&restored, "b")), (buckets.digest(), quorums(&buckets, "b")));
    }

    #[test]
    fn strict_keys_are_stored_and_inherit_from_their_database() {
        let mut buckets = Buckets::initial();
        let database = Scope { bucket_type: REDIS_TYPE.to_owned(), ..scope("0") };
        let patch = PropertiesPatch { ttl: Some(9), read_only: Some(true), ..PropertiesPatch::default() };
        change(&mut buckets, &database, &PropertiesChange::Set(patch));
        let inherited =
            |buckets: &Buckets| buckets.get(STRICT_TYPE, b"0").map(|own| (own.ttl, own.read_only));
        assert_eq!(inherited(&buckets), Some((0, false)));
        let patch = PropertiesPatch { strict_keys: "lock:*".parse().ok(), ..PropertiesPatch::default() };
        let patterns = PropertiesChange::Set(patch);
        assert!(buckets.next_record(&scope("0"), None, &patterns, 1, 3).is_err());
        change(&mut buckets, &database, &patterns);
        assert_eq!(inherited(&buckets), Some((9, true)));
        let record = buckets.record(&database).expect("a record");
        assert_eq!(PROPERTIES.decode(PROPERTIES.encode(record)).as_ref(), Ok(record));
        assert_eq!(buckets.strict_keys(), None, "the records may be incomplete without the marker");
        buckets.apply(Buckets::users_marker());
        assert_eq!(buckets.strict_keys().map(|all| all.bucket_type(0, b"lock:a")), Some(STRICT_TYPE));
        change(&mut buckets, &database, &PropertiesChange::Reset);
        assert_eq!(buckets.strict_keys(), Some(&StrictKeys::default()));
    }

    #[test]
    fn property_records_converge_in_any_order() {
        let record = |tiebreaker| {
            let buckets = Buckets::initial();
            let w = Some(Quorum::Count(tiebreaker as u8));
            buckets.next_record(&scope("b"), None, &set(None, w), tiebreaker, 3).expect("a valid change")
        };
        let mut one = Buckets::initial();
        let mut other = Buckets::initial();
        for tiebreaker in [1, 2] {
            one.apply(record(tiebreaker));
        }
        for tiebreaker in [2, 1] {
            other.apply(record(tiebreaker));
        }
        assert_eq!(one.digest(), other.digest());
        assert_eq!(one.get(DEFAULT_TYPE, b"b").map(|properties| properties.w), Some(Quorum::Count(2)));
    }

    fn backup(started_at_ms: u64, now_ms: u64) -> PropertiesChange {
        PropertiesChange::RecordBackup { started_at_ms, now_ms }
    }

    #[test]
    fn last_backup_moves_back_only_from_future() {
        let mut buckets = Buckets::initial();
        let scope = Scope::last_backup(None);
        change(&mut buckets, &Scope::backup_max_age(None), &PropertiesChange::BackupMaxAge(9));
        for (next, expected) in [
            (backup(2_000, 3_000), Some(2_000)),
            (backup(1_000, 3_000), Some(2_000)),
            (backup(1 << 50, 1 << 50), Some(1 << 50)),
            (backup(4_000, 5_000), Some(4_000)),
            (PropertiesChange::ForgetBackup, None),
            (backup(6_000, 7_000), Some(6_000)),
        ] {
            change(&mut buckets, &scope, &next);
            let rows = buckets.records().map(|record| match PROPERTIES.keyed_row(&record.scope, record) {
                BatchOp::Meta { name, value } => (name, value),
                _ => panic!("a small record"),
            });
            let restarted =
                Buckets::from_meta(&rows.collect(), ClusterVersion::LATEST).expect("stored records decode");
            assert_eq!((restarted.last_backup_ms(), restarted.backup_max_age_secs()), (expected, 9));
        }
        assert!(buckets.next_record(&scope, None, &backup(u64::MAX, 7_000), 1, 3).is_err());
    }

    #[test]
    fn backup_locations_need_second_version_and_are_limited() {
        let mut buckets = Buckets::initial();
        let scope = |number: usize| Scope::last_backup(Some(&format!("/{number}")));
        for number in 0..MAX_BACKUP_LOCATIONS {
            change(&mut buckets, &scope(number), &backup(1_000, 1_000));
        }
        assert!(buckets.records().all(|record| record.required_version() == ClusterVersion::SECOND));
        assert!(
            buckets.next_record(&scope(MAX_BACKUP_LOCATIONS), None, &backup(1_000, 1_000), 1, 3).is_err()
        );
        change(&mut buckets, &scope(0), &backup(2_000, 2_000));
        assert_eq!(buckets.backup_locations()[0].started_at_ms, 2_000);
    }

    #[test]
    fn later_backup_wins_from_node_that_missed_records() {
        let mut buckets = Buckets::initial();
        let scope = Scope::last_backup(None);
        for time in [1_000, 2_000] {
            change(&mut buckets, &scope, &backup(time, time));
        }
        let record = Buckets::initial().next_record(&scope, None, &backup(3_000, 3_000), 1, 3);
        buckets.apply(record.expect("a valid change"));
        assert_eq!(buckets.last_backup_ms(), Some(3_000));
    }

    #[test]
    fn out_of_range_property_is_rejected() {
        let buckets = Buckets::initial();
        let rejected = |change: PropertiesChange| {
            buckets.next_record(&scope("b"), None, &change, 1, 3).expect_err("refused")
        };
        let error = rejected(set(Some(Quorum::Count(4)), None));
        assert_eq!(
            error,
            PropertiesError::Invalid("r: 4 replicas were requested, but there are only 3".into())
        );
        assert!(matches!(rejected(set(None, Some(Quorum::Count(0)))), PropertiesError::Invalid(_)));
        let none = PropertiesPatch { max_siblings: Some(0), ..Default::default() };
        assert!(matches!(rejected(PropertiesChange::Set(none)), PropertiesError::Invalid(_)));
    }
}
