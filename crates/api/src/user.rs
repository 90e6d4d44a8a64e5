//! Users and their permissions.
//!
//! A user authenticates with a secret of 256 random bits. The cluster keeps only its hash, in a record like those of bucket
//! properties. So every node has it, and one change revokes it everywhere. A slow hash, as for passwords, would add nothing:
//! 2^256 secrets cannot be tried.

use std::collections::BTreeMap;

use gramme_base::Codec;

/// What a user may do. Each role may do what those before it may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Read keys, and the state of the cluster.
    Read,
    /// Write keys.
    Write,
    /// Change the cluster, its buckets and its users.
    Admin,
}

gramme_base::enums! { Role { Read = 1, Write = 2, Admin = 3 } }

impl Role {
    /// Its name in commands and JSON.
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
            .ok_or_else(|| format!("a role is read, write or admin, not '{name}'"))
    }
}

/// A user of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub role: Role,
    /// The buckets that the user may use, of any type: names, or prefixes followed by `*`. Empty for all.
    pub buckets: Vec<String>,
    /// The BLAKE3 hash of the secret.
    pub secret_hash: [u8; 32],
    /// When the secret expires, in seconds since 1970. 0 for never.
    pub expires_at: u64,
}

gramme_base::structs! { User { role: Role, buckets: Vec<String>, secret_hash: [u8; 32], expires_at: u64 } }

/// All users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Users {
    /// By name.
    pub users: BTreeMap<String, User>,
    /// Whether there was ever a user. The cluster then stays closed to everybody else, even if all are removed.
    pub auth_enabled: bool,
}

/// Limits of an account: its bucket patterns, and its encoded bytes.
const MAX_BUCKET_PATTERNS: usize = 64;
const MAX_ENCODED_BYTES: usize = 4_096;

impl User {
    /// Whether the user may use this bucket. `None` stands for all buckets together.
    #[must_use]
    pub fn can_access(&self, bucket: Option<&[u8]>) -> bool {
        let matches_bucket = |pattern: &String| match (pattern.strip_suffix('*'), bucket) {
            (Some(prefix), Some(bucket)) => bucket.starts_with(prefix.as_bytes()),
            (None, Some(bucket)) => pattern.as_bytes() == bucket,
            (_, None) => false,
        };
        self.buckets.is_empty() || self.buckets.iter().any(matches_bucket)
    }

    pub fn validate(&self) -> Result<(), String> {
        if self.role == Role::Admin && !self.buckets.is_empty() {
            return Err("an admin can change all buckets, and cannot be limited to some".to_owned());
        }
        if self.buckets.len() > MAX_BUCKET_PATTERNS || self.to_bytes().len() > MAX_ENCODED_BYTES {
            return Err(format!(
                "a user can have at most {MAX_BUCKET_PATTERNS} buckets, with {MAX_ENCODED_BYTES} bytes together"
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
