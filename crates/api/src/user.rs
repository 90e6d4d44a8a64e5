//! User accounts, roles and bucket permissions.
//!
//! A user authenticates with a secret of 256 random bits. The cluster stores only the secret's hash, in a
//! record that is replicated like bucket properties. Every node therefore has the record, and one change
//! revokes the secret everywhere. A slow password hash would add nothing, because 2^256 secrets cannot be
//! brute-forced.

use std::collections::BTreeMap;

use gramme_base::Codec;

/// A user's access level. Each role includes the permissions of the preceding roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The user role that can read keys and the cluster status.
    Read,
    /// The user role that can write keys, in addition to reading keys and the cluster status.
    Write,
    /// The user role that can change the cluster layout, bucket properties and users, as well as read and
    /// write keys.
    Admin,
}

gramme_base::enums! { Role { Read = 1, Write = 2, Admin = 3 } }

impl Role {
    /// Returns the role's name as used in commands and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }
}

impl std::str::FromStr for Role {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let mut roles = [Self::Read, Self::Write, Self::Admin].into_iter();
        roles
            .find(|role| role.name() == name)
            .ok_or_else(|| format!("invalid role '{name}': expected read, write or admin"))
    }
}

/// A user account with its role, bucket restrictions and secret hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub role: Role,
    /// The buckets that the user may access in any bucket type, as names or as prefixes followed by `*`.
    /// Empty means all buckets.
    pub buckets: Vec<String>,
    /// The BLAKE3 hash of the secret.
    pub secret_hash: [u8; 32],
    /// The expiry of the secret as Unix time in seconds, or 0 if the secret never expires.
    pub expires_at: u64,
}

gramme_base::structs! { User { role: Role, buckets: Vec<String>, secret_hash: [u8; 32], expires_at: u64; } }

/// The user accounts of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Users {
    /// The accounts by user name.
    pub users: BTreeMap<String, User>,
    /// Whether a user has ever been created. If so, authentication remains required even after all users are
    /// removed.
    pub auth_enabled: bool,
}

/// The maximum number of bucket patterns per account.
const MAX_BUCKET_PATTERNS: usize = 64;
const MAX_ENCODED_BYTES: usize = 4_096;

impl User {
    /// Returns `true` if the user may access `bucket`. `None` checks for access to all buckets.
    #[must_use]
    pub fn can_access(&self, bucket: Option<&[u8]>) -> bool {
        let matches_bucket = |pattern: &String| match (pattern.strip_suffix('*'), bucket) {
            (Some(prefix), Some(bucket)) => bucket.starts_with(prefix.as_bytes()),
            (None, Some(bucket)) => pattern.as_bytes() == bucket,
            (_, None) => false,
        };
        self.buckets.is_empty() || self.buckets.iter().any(matches_bucket)
    }

    /// Checks that the account's bucket restrictions are valid.
    ///
    /// # Errors
    /// Returns a human-readable message if an admin has bucket restrictions, or if the account exceeds its
    /// size limits.
    pub fn validate(&self) -> Result<(), String> {
        if self.role == Role::Admin && !self.buckets.is_empty() {
            return Err("an admin can change all buckets and cannot be restricted to some of them".to_owned());
        }
        if self.buckets.len() > MAX_BUCKET_PATTERNS || self.to_bytes().len() > MAX_ENCODED_BYTES {
            return Err(format!(
                "a user can have at most {MAX_BUCKET_PATTERNS} buckets, with at most \
                 {MAX_ENCODED_BYTES} bytes in total"
            ));
        }
        Ok(())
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

    #[test]
    fn bucket_patterns_match_exactly_or_by_prefix() {
        let user = |buckets: &[&str]| User {
            role: Role::Write,
            buckets: buckets.iter().map(|&bucket| bucket.to_owned()).collect(),
            secret_hash: [0; 32],
            expires_at: 0,
        };
        let restricted = user(&["carts", "session*"]);
        let can_access = |bucket: &str| restricted.can_access(Some(bucket.as_bytes()));
        assert!(can_access("carts") && can_access("session") && can_access("sessions-eu"));
        assert!(!can_access("carts2") && !can_access("sess") && !restricted.can_access(None));
        assert!(user(&[]).can_access(None) && user(&[]).can_access(Some(b"x")));
        assert!(User { role: Role::Admin, ..restricted }.validate().is_err());
    }
}
