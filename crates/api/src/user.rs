//! User accounts, roles and bucket permissions.
//!
//! A user authenticates with a secret of 256 random bits. The cluster stores only the secret's hash, in a
//! record that is replicated like bucket properties. Every node therefore has the record, and one change
//! revokes the secret everywhere. A slow password hash would add nothing, because 2^256 secrets cannot be
//! brute-forced.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use gramme_base::Codec;

/// The start of the names of the buckets that hold the nodes' own data. Only admins can access them directly.
pub const INTERNAL_BUCKET_PREFIX: &str = "gramme:";

/// A user's access level. See [`Role::includes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Can read metrics and the cluster status.
    Monitor,
    /// Can also read keys.
    Read,
    /// Can read and write keys.
    Write,
    /// Can read keys and take backups, which include the hashes of all secrets.
    Backup,
    /// Can do everything, including changes of the cluster layout, bucket properties and users.
    Admin,
}

gramme_base::enums! { Role { Read = 1, Write = 2, Admin = 3, Monitor = 4, Backup = 5 } }

impl Role {
    /// All roles.
    pub const ALL: [Self; 5] = [Self::Monitor, Self::Read, Self::Write, Self::Backup, Self::Admin];

    /// Returns the role's name as used in commands and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Monitor => "monitor",
            Self::Read => "read",
            Self::Write => "write",
            Self::Backup => "backup",
            Self::Admin => "admin",
        }
    }

    /// Returns `true` if this role has all permissions of `other`.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        match other {
            Self::Monitor => true,
            Self::Read => self != Self::Monitor,
            Self::Write | Self::Backup | Self::Admin => self == other || self == Self::Admin,
        }
    }
}

impl std::str::FromStr for Role {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let role = Self::ALL.into_iter().find(|role| role.name() == name);
        role.ok_or_else(|| format!("invalid role '{name}': expected monitor, read, write, backup or admin"))
    }
}

/// A user's secret, as the cluster stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Secret {
    /// The BLAKE3 hash of the secret.
    pub hash: [u8; 32],
    /// The expiry as Unix time in seconds, or 0 if the secret never expires.
    pub expires_at: u64,
}

impl Secret {
    /// Returns `true` if the secret has expired at the Unix time `now`, in seconds.
    #[must_use]
    pub const fn is_expired(&self, now: u64) -> bool {
        self.expires_at != 0 && self.expires_at <= now
    }
}

/// The permissions of a user, or of a native client's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    pub role: Role,
    /// The buckets that may be accessed in any bucket type, as names or as prefixes followed by `*`.
    /// Empty means all buckets.
    pub buckets: Vec<String>,
}

/// A user account with its permissions and secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub access: Access,
    pub secret: Secret,
    /// The secret from before the last rotation, if that has kept it valid for a while.
    pub old_secret: Option<Secret>,
}

gramme_base::structs! {
    Secret { hash: [u8; 32], expires_at: u64 }
    Access { role: Role, buckets: Vec<String> }
    User { access: Access, secret: Secret, old_secret: Option<Secret>; }
}

/// The account as which a client has authenticated, in its state at that time.
#[derive(Debug, PartialEq, Eq)]
pub struct Login {
    pub name: Arc<str>,
    /// The secret that the client has used.
    pub secret: Secret,
    pub user: User,
}

/// The user accounts of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Users {
    /// The accounts by user name.
    pub users: BTreeMap<String, User>,
    /// Whether a user has ever been created. If so, authentication remains required even after all users are
    /// removed.
    pub auth_enabled: bool,
}

/// The maximum number of bucket patterns per account or certificate.
const MAX_BUCKET_PATTERNS: usize = 64;
const MAX_ENCODED_BYTES: usize = 4_096;
/// The first byte of a client certificate's attribute.
const ATTRIBUTE_VERSION: u8 = 1;

impl User {
    /// Returns the current secret, followed by the old one if there is one.
    pub fn secrets(&self) -> impl Iterator<Item = Secret> {
        std::iter::once(self.secret).chain(self.old_secret)
    }

    /// Returns this account as the successor of `before`, whose secret stays valid at most until the Unix time `until`.
    #[must_use]
    pub fn keeping_secret_of(self, before: &Self, until: u64) -> Self {
        // The request may have been repeated.
        let old = before.secrets().find(|old| old.hash != self.secret.hash);
        let shorten =
            |old: Secret| if old.is_expired(until) { old } else { Secret { expires_at: until, ..old } };
        Self { old_secret: old.filter(|_| until > 0).map(shorten), ..self }
    }
}

impl Access {
    /// Returns the access of `role` to all buckets.
    #[must_use]
    pub const fn all_buckets(role: Role) -> Self {
        Self { role, buckets: Vec::new() }
    }

    /// Encodes the access as the attribute of a client certificate.
    #[must_use]
    pub fn to_attribute(&self) -> Vec<u8> {
        let mut attribute = vec![ATTRIBUTE_VERSION];
        self.encode_to(&mut attribute);
        attribute
    }

    /// Decodes the attribute of a client certificate. Returns `None` if it is empty, invalid or from a later release.
    #[must_use]
    pub fn from_attribute(attribute: &[u8]) -> Option<Self> {
        let [ATTRIBUTE_VERSION, encoded @ ..] = attribute else { return None };
        Self::decode_exact(Bytes::copy_from_slice(encoded)).ok().filter(|access| access.validate().is_ok())
    }

    /// Returns `true` if this access has all permissions of `other`.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        let includes_pattern = |other: &String| match other.strip_suffix('*') {
            Some(prefix) => self
                .buckets
                .iter()
                .any(|own| own.strip_suffix('*').is_some_and(|own| prefix.starts_with(own))),
            None => self.can_access(Some(other.as_bytes())),
        };
        self.role.includes(other.role)
            && (self.buckets.is_empty()
                || !other.buckets.is_empty() && other.buckets.iter().all(includes_pattern))
    }

    /// Returns `true` if `bucket` may be accessed. `None` checks for access to all buckets of applications.
    #[must_use]
    pub fn can_access(&self, bucket: Option<&[u8]>) -> bool {
        if self.role == Role::Monitor
            || bucket.is_some_and(|name| name.starts_with(INTERNAL_BUCKET_PREFIX.as_bytes()))
        {
            return self.role == Role::Admin;
        }
        let matches_bucket = |pattern: &String| match (pattern.strip_suffix('*'), bucket) {
            (Some(prefix), Some(bucket)) => bucket.starts_with(prefix.as_bytes()),
            (None, Some(bucket)) => pattern.as_bytes() == bucket,
            (_, None) => false,
        };
        self.buckets.is_empty() || self.buckets.iter().any(matches_bucket)
    }

    /// Checks that the bucket restrictions are valid.
    ///
    /// # Errors
    /// Returns a human-readable message if the role does not allow bucket restrictions, or if they exceed their size
    /// limits.
    pub fn validate(&self) -> Result<(), String> {
        if !matches!(self.role, Role::Read | Role::Write) && !self.buckets.is_empty() {
            return Err(format!("the role {} cannot be restricted to buckets", self.role.name()));
        }
        if self.buckets.len() > MAX_BUCKET_PATTERNS || self.to_bytes().len() > MAX_ENCODED_BYTES {
            return Err(format!(
                "a user or client can have at most {MAX_BUCKET_PATTERNS} buckets, with at most \
                 {MAX_ENCODED_BYTES} bytes in total"
            ));
        }
        Ok(())
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "role {}", self.role.name())?;
        if !self.buckets.is_empty() {
            f.write_str(", buckets")?;
        }
        self.buckets.iter().try_for_each(|bucket| write!(f, " {}", bucket.escape_debug()))
    }
}

/// Returns the hash of a user's secret, which the cluster stores instead of the secret.
#[must_use]
pub fn hash_secret(secret: &str) -> [u8; 32] {
    *blake3::hash(secret.as_bytes()).as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writer(buckets: &[&str]) -> Access {
        Access { role: Role::Write, buckets: buckets.iter().map(|&bucket| bucket.to_owned()).collect() }
    }

    /// Issued certificates contain this encoding, so it must never change.
    #[test]
    fn attribute_matches_golden() {
        let golden = b"\x01\x02\x01\0\0\0\x06\0\0\0carts*";
        assert_eq!(writer(&["carts*"]).to_attribute(), golden);
        assert_eq!(Access::from_attribute(golden), Some(writer(&["carts*"])));
    }

    #[test]
    fn invalid_attribute_grants_no_access() {
        let valid = writer(&["carts*"]).to_attribute();
        assert!((0..valid.len()).all(|end| Access::from_attribute(&valid[..end]).is_none()));
        let mut newer = valid.clone();
        let mut unknown_role = valid.clone();
        let mut extended = valid;
        newer[0] = 2;
        unknown_role[1] = 200;
        extended.push(0);
        let restricted_admin = Access { role: Role::Admin, ..writer(&["carts*"]) }.to_attribute();
        for invalid in [newer, unknown_role, extended, restricted_admin] {
            assert_eq!(Access::from_attribute(&invalid), None, "{invalid:?}");
        }
    }

    #[test]
    fn only_admins_can_access_internal_buckets() {
        let can_access = |access: Access| access.can_access(Some(b"gramme:scripts"));
        assert!(![writer(&[]), writer(&["*"]), writer(&["gramme:scripts"])].into_iter().any(can_access));
        assert!(can_access(Access { role: Role::Admin, ..writer(&[]) }));
    }

    #[test]
    fn access_includes_only_narrower_permissions() {
        let narrowing = [
            writer(&[]),
            writer(&["a*"]),
            writer(&["ab*", "a"]),
            writer(&["ab"]),
            Access { role: Role::Read, ..writer(&["ab"]) },
        ];
        for (at, access) in narrowing.iter().enumerate() {
            assert!(
                narrowing
                    .iter()
                    .enumerate()
                    .all(|(other_at, other)| access.includes(other) == (at <= other_at)),
                "{access:?}"
            );
        }
        assert!(!Role::Backup.includes(Role::Write) && !Role::Write.includes(Role::Backup));
    }

    #[test]
    fn rotation_never_extends_old_secret() {
        let with = |byte, expires_at| User {
            access: writer(&[]),
            secret: Secret { hash: [byte; 32], expires_at },
            old_secret: None,
        };
        let old = |before: &User, until| {
            with(2, 0).keeping_secret_of(before, until).old_secret.map(|old| old.expires_at)
        };
        assert_eq!(
            [old(&with(1, 0), 50), old(&with(1, 20), 50), old(&with(1, 0), 0)],
            [Some(50), Some(20), None]
        );
        assert_eq!(old(&with(2, 0).keeping_secret_of(&with(1, 0), 50), 60), Some(50));
    }

    #[test]
    fn bucket_patterns_match_exactly_or_by_prefix() {
        let restricted = writer(&["carts", "session*"]);
        let can_access = |bucket: &str| restricted.can_access(Some(bucket.as_bytes()));
        assert!(can_access("carts") && can_access("session") && can_access("sessions-eu"));
        assert!(!can_access("carts2") && !can_access("sess") && !restricted.can_access(None));
        assert!(writer(&[]).can_access(None) && writer(&[]).can_access(Some(b"x")));
        assert!(Access { role: Role::Admin, ..restricted }.validate().is_err());
    }
}
