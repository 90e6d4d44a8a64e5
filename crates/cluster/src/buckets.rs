//! The properties of all buckets: one record for each bucket or type that overrides some.
//!
//! One version for the whole table would be simpler, but would lose changes: two changes of *different* buckets, made at the
//! same time on two nodes, would compete for the next version. So each bucket has a record of its own, with a version and a
//! random number. The greater pair replaces the lower one, in whatever order they arrive, and changes of different buckets
//! never meet. Ties between equal versions are broken by a random number, not by node id: a node restored from an old disk
//! could otherwise issue the same rank twice for different content.
//!
//! A record holds only what its bucket sets itself. The rest follows the type's record, and then the type's founding
//! properties.
//!
//! ```text
//! u8 format = 1 | scope: type, optional bucket | u64 version | u64 lot | the optional properties,
//! or the optional account of a user
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_api::{
    Account, Accounts, DEFAULT_TYPE, LWW_TYPE, Properties, PropertiesChange, PropertiesError,
    PropertiesPatch, Scope, USERS,
};
use gramme_base::{Codec, DecodeError};
use gramme_object::{GROUPED_TYPE, REDIS_TYPE};
use gramme_step::{Kind, Meta};
use gramme_wire::peer::PropertiesHeld;

/// The records of buckets and types that set something themselves.
pub const PROPERTIES: Kind<Record> = Kind::new("properties/", 1);

/// The overrides of one bucket or type, or a user's account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub scope: Scope,
    pub version: u64,
    pub lot: u64,
    content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Content {
    Properties(PropertiesPatch),
    /// `None` if the user was removed.
    Account(Option<Account>),
}

impl Codec for Record {
    const MIN_SIZE: usize = Scope::MIN_SIZE + 17;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.scope.encode_to(out);
        self.version.encode_to(out);
        self.lot.encode_to(out);
        match &self.content {
            Content::Properties(patch) => patch.encode_to(out),
            Content::Account(account) => account.encode_to(out),
        }
    }

    fn parse(input: &mut Bytes) -> Result<Self, DecodeError> {
        let (scope, version, lot) = (Scope::parse(input)?, u64::parse(input)?, u64::parse(input)?);
        let content = match &*scope.bucket_type {
            USERS => Content::Account(Codec::parse(input)?),
            _ => Content::Properties(Codec::parse(input)?),
        };
        Ok(Self { scope, version, lot, content })
    }
}

impl Record {
    /// The record with the greater rank wins.
    pub const fn rank(&self) -> (u64, u64) {
        (self.version, self.lot)
    }

    /// The record's part of `Buckets::digest`.
    fn digest(&self) -> u64 {
        let mut first = [0; 8];
        first.copy_from_slice(&blake3::hash(&PROPERTIES.encode(self)).as_bytes()[..8]);
        u64::from_le_bytes(first)
    }

    /// The overridden properties. `None` for a user's record.
    const fn patch(&self) -> Option<&PropertiesPatch> {
        if let Content::Properties(patch) = &self.content { Some(patch) } else { None }
    }

    fn account(&self) -> Option<&Account> {
        if let Content::Account(account) = &self.content { account.as_ref() } else { None }
    }

    pub fn held(&self) -> PropertiesHeld {
        PropertiesHeld { of: self.scope.to_bytes(), version: self.version, lot: self.lot }
    }
}

#[derive(Clone, Debug)]
struct Type {
    founding: Properties,
    record: Option<Record>,
    buckets: BTreeMap<Bytes, Record>,
}

/// The properties in force. Look-ups are O(log buckets) and allocate nothing.
#[derive(Clone, Debug)]
pub struct Buckets {
    types: BTreeMap<String, Type>,
    /// The records of all users, by name.
    users: BTreeMap<Bytes, Record>,
    digest: u64,
}

impl Buckets {
    /// The properties of a new cluster: the built-in types, with nothing set.
    pub fn founding() -> Self {
        let types = [(DEFAULT_TYPE, true), (LWW_TYPE, false), (REDIS_TYPE, false), (GROUPED_TYPE, true)].map(
            |(name, allow_mult)| {
                let founding = Properties { allow_mult, ..Properties::default() };
                (name.to_owned(), Type { founding, record: None, buckets: BTreeMap::new() })
            },
        );
        Self { types: types.into(), users: BTreeMap::new(), digest: 0 }
    }

    /// Restores the stored records.
    pub fn recovered(meta: &Meta) -> Result<Self, DecodeError> {
        let mut buckets = Self::founding();
        PROPERTIES.all(meta)?.into_iter().for_each(|(_, record): (Scope, _)| buckets.insert(record));
        Ok(buckets)
    }

    /// The properties of a bucket. `None` if there is no such type.
    pub fn get(&self, bucket_type: &str, bucket: &[u8]) -> Option<Properties> {
        let of_type = self.types.get(bucket_type)?;
        let properties = of_type.properties();
        let patch = of_type.buckets.get(bucket).and_then(Record::patch);
        Some(patch.map_or(properties, |patch| patch.over(&properties)))
    }

    pub fn of_scope(&self, scope: &Scope) -> Option<Properties> {
        match &scope.bucket {
            Some(bucket) => self.get(&scope.bucket_type, bucket),
            None => self.types.get(&scope.bucket_type).map(Type::properties),
        }
    }

    /// The record in force. `None` if this scope was never changed.
    pub fn record(&self, scope: &Scope) -> Option<&Record> {
        if scope.bucket_type == USERS {
            return self.users.get(scope.bucket.as_ref()?);
        }
        let of_type = self.types.get(&scope.bucket_type)?;
        match &scope.bucket {
            Some(bucket) => of_type.buckets.get(bucket),
            None => of_type.record.as_ref(),
        }
    }

    /// All records, to send to a node that lacks some.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        let of_types = self.types.values();
        of_types
            .flat_map(|of_type| of_type.record.iter().chain(of_type.buckets.values()))
            .chain(self.users.values())
    }

    /// The overrides of each bucket and type.
    pub fn all_set(&self) -> Vec<(Scope, PropertiesPatch)> {
        self.records().filter_map(|record| Some((record.scope.clone(), *record.patch()?))).collect()
    }

    /// The record that marks the user records as complete. Without it, a new directory would look like a cluster without users.
    /// Every founder creates the same one.
    pub fn first_user() -> Record {
        let scope = Scope { bucket_type: USERS.to_owned(), bucket: Some(Bytes::new()) };
        Record { scope, version: 1, lot: 0, content: Content::Account(None) }
    }

    /// All users, by name. `None` until this node has received them.
    pub fn accounts(&self) -> Option<Accounts> {
        self.record(&Self::first_user().scope)?;
        let name = |name: &Bytes| String::from_utf8_lossy(name).into_owned();
        let users =
            self.users.iter().filter_map(|(user, record)| Some((name(user), record.account()?.clone())));
        Some(Accounts { users: users.collect(), has_begun: self.users.len() > 1 })
    }

    /// How many buckets have a record of their own.
    pub fn count(&self) -> usize {
        self.types.values().map(|of_type| of_type.buckets.len()).sum()
    }

    /// A digest that is equal on nodes with the same records.
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// Applies a record unless the present one is greater.
    pub fn apply(&mut self, record: Record) {
        if self.record(&record.scope).is_none_or(|held| held.rank() < record.rank()) {
            self.insert(record);
        }
    }

    fn insert(&mut self, record: Record) {
        let (digest, bucket) = (record.digest(), record.scope.bucket.clone());
        let before = match (self.types.get_mut(&record.scope.bucket_type), bucket) {
            (Some(of_type), Some(bucket)) => of_type.buckets.insert(bucket, record),
            (Some(of_type), None) => of_type.record.replace(record),
            (None, Some(user)) if record.scope.bucket_type == USERS => self.users.insert(user, record),
            // The type belongs to a later version. No request here uses it.
            (None, _) => return,
        };
        self.digest ^= digest;
        self.digest ^= before.map_or(0, |before| before.digest());
    }

    /// The record that replaces `newest` after `change`. `lot` is a fresh random number.
    pub fn changed(
        &self,
        scope: &Scope,
        newest: Option<&Record>,
        change: &PropertiesChange,
        lot: u64,
        replicas: u8,
    ) -> Result<Record, PropertiesError> {
        let is_user = scope.bucket_type == USERS;
        let set = newest.and_then(Record::patch).copied().unwrap_or_default();
        let content = match change {
            PropertiesChange::Account(account) if is_user => {
                account.check().map_err(PropertiesError::Invalid)?;
                Content::Account(Some(account.clone()))
            }
            PropertiesChange::Reset if is_user => Content::Account(None),
            PropertiesChange::Set(patch) if self.types.contains_key(&scope.bucket_type) => {
                patch.check(replicas)?;
                if scope.bucket_type == REDIS_TYPE && patch.allow_mult == Some(true) {
                    return Err(PropertiesError::Invalid(
                        "allow_mult: data types merge, and have no siblings".to_owned(),
                    ));
                }
                Content::Properties(set.and(patch))
            }
            PropertiesChange::Reset if self.types.contains_key(&scope.bucket_type) => {
                Content::Properties(PropertiesPatch::default())
            }
            _ => return Err(PropertiesError::UnknownType(scope.bucket_type.clone())),
        };
        let version = newest.map_or(1, |record| record.version + 1);
        Ok(Record { scope: scope.clone(), version, lot, content })
    }
}

impl Type {
    fn properties(&self) -> Properties {
        let patch = self.record.as_ref().and_then(Record::patch);
        patch.map_or(self.founding, |patch| patch.over(&self.founding))
    }
}

#[cfg(test)]
mod tests {
    use gramme_api::Role;
    use gramme_quorum::Threshold;
    use gramme_step::Change;

    use super::*;

    fn scope(bucket: &'static str) -> Scope {
        let bucket = (!bucket.is_empty()).then(|| Bytes::from_static(bucket.as_bytes()));
        Scope { bucket_type: DEFAULT_TYPE.to_owned(), bucket }
    }

    fn set(r: Option<Threshold>, w: Option<Threshold>) -> PropertiesChange {
        PropertiesChange::Set(PropertiesPatch { r, w, ..Default::default() })
    }

    fn change(buckets: &mut Buckets, of: &Scope, change: &PropertiesChange) {
        let record = buckets.changed(of, buckets.record(of), change, 7, 3).expect("a valid change");
        buckets.apply(record);
    }

    /// The bytes on every disk.
    #[test]
    fn golden() {
        let buckets = Buckets::founding();
        let change = set(None, Some(Threshold::Count(1)));
        let record = buckets.changed(&scope("b"), None, &change, 7, 3).expect("a valid change");
        let hex = |record: &Record| -> String {
            PROPERTIES.encode(record).iter().map(|byte| format!("{byte:02x}")).collect()
        };
        let golden = include_str!("../tests/golden/properties-1.hex").trim();
        assert_eq!(hex(&record), golden, "records without new properties stay as they are on disks");
        assert_eq!(PROPERTIES.decode(PROPERTIES.encode(&record)).as_ref(), Ok(&record));
        // A later property only makes the record longer where it is set.
        let patch = PropertiesPatch { read_only: Some(false), ..*record.patch().expect("properties") };
        let newer = Record { content: Content::Properties(patch), ..record };
        assert_eq!(hex(&newer), format!("{golden}0100"));
        assert_eq!(PROPERTIES.decode(PROPERTIES.encode(&newer)), Ok(newer));
    }

    /// Users stand in the same table, and lose nothing in a restart.
    #[test]
    fn users_are_kept_beside_properties() {
        let mut buckets = Buckets::founding();
        let of = |name: &str| Scope { bucket_type: USERS.to_owned(), bucket: Some(name.to_owned().into()) };
        let account = |role| Account { role, buckets: vec!["b*".to_owned()], digest: [7; 32], until: 0 };
        change(&mut buckets, &of("web"), &PropertiesChange::Account(account(Role::Write)));
        assert_eq!(buckets.accounts(), None, "there may be others");
        buckets.apply(Buckets::first_user());
        assert!(
            buckets
                .accounts()
                .is_some_and(|accounts| accounts.users.contains_key("web") && accounts.has_begun)
        );
        let web = buckets.record(&of("web")).expect("a record");
        gramme_step::check_golden(
            &PROPERTIES,
            PROPERTIES.row_of(&web.scope, web),
            web,
            include_str!("../tests/golden/user-1.txt"),
        );
        change(&mut buckets, &of("web"), &PropertiesChange::Reset);
        let none = Accounts { users: BTreeMap::new(), has_begun: true };
        assert_eq!(buckets.accounts(), Some(none), "it stays closed");
        assert!(buckets.all_set().is_empty(), "backups contain no users");
    }

    #[test]
    fn unset_bucket_property_follows_its_type() {
        let mut buckets = Buckets::founding();
        change(&mut buckets, &scope("b"), &set(None, Some(Threshold::One)));
        change(&mut buckets, &scope("b"), &set(Some(Threshold::One), None));
        change(&mut buckets, &scope(""), &set(Some(Threshold::All), Some(Threshold::All)));
        let shown = |buckets: &Buckets, bucket: &str| {
            buckets.get(DEFAULT_TYPE, bucket.as_bytes()).map(|properties| (properties.r, properties.w))
        };
        assert_eq!(shown(&buckets, "b"), Some((Threshold::One, Threshold::One)));
        assert_eq!(shown(&buckets, "c"), Some((Threshold::All, Threshold::All)));
        change(&mut buckets, &scope("b"), &PropertiesChange::Reset);
        assert_eq!(shown(&buckets, "b"), Some((Threshold::All, Threshold::All)));
        assert_eq!(buckets.get("none", b"b"), None);
        let rows = buckets.records().map(|record| match PROPERTIES.row_of(&record.scope, record) {
            Change::Meta { name, value } => (name, value),
            _ => panic!("a small record"),
        });
        let restored = Buckets::recovered(&rows.collect()).expect("its own records");
        assert_eq!((restored.digest(), shown(&restored, "b")), (buckets.digest(), shown(&buckets, "b")));
    }

    #[test]
    fn property_records_converge_in_any_order() {
        let record = |lot| {
            let buckets = Buckets::founding();
            let w = Some(Threshold::Count(lot as u8));
            buckets.changed(&scope("b"), None, &set(None, w), lot, 3).expect("a valid change")
        };
        let (mut one, mut other) = (Buckets::founding(), Buckets::founding());
        [1, 2].into_iter().for_each(|lot| one.apply(record(lot)));
        [2, 1].into_iter().for_each(|lot| other.apply(record(lot)));
        assert_eq!(one.digest(), other.digest());
        assert_eq!(one.get(DEFAULT_TYPE, b"b").map(|properties| properties.w), Some(Threshold::Count(2)));
    }

    #[test]
    fn out_of_range_property_is_refused() {
        let buckets = Buckets::founding();
        let refused = |change: PropertiesChange| {
            buckets.changed(&scope("b"), None, &change, 1, 3).expect_err("refused")
        };
        let error = refused(set(Some(Threshold::Count(4)), None));
        assert_eq!(error, PropertiesError::Invalid("r: 4 replicas were asked for, and there are 3".into()));
        assert!(matches!(refused(set(None, Some(Threshold::Count(0)))), PropertiesError::Invalid(_)));
        let none = PropertiesPatch { max_siblings: Some(0), ..Default::default() };
        assert!(matches!(refused(PropertiesChange::Set(none)), PropertiesError::Invalid(_)));
    }
}
