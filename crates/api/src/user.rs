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
pub struct Account {
    pub role: Role,
    /// The buckets that the user may use, of any type: names, or prefixes followed by `*`. Empty for all.
    pub buckets: Vec<String>,
    /// The BLAKE3 hash of the secret.
    pub digest: [u8; 32],
    /// When the secret expires, in seconds since 1970. 0 for never.
    pub until: u64,
}

gramme_base::structs! { Account { role: Role, buckets: Vec<String>, digest: [u8; 32], until: u64 } }

/// All users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Accounts {
    /// By name.
    pub users: BTreeMap<String, Account>,
    /// Whether there was ever a user. The cluster then stays closed to everybody else, even if all are removed.
    pub has_begun: bool,
}

/// Limits of an account: its bucket patterns, and its encoded bytes.
const PATTERNS: usize = 64;
const BYTES: usize = 4_096;

impl Account {
    /// Whether the user may use this bucket. `None` stands for all buckets together.
    #[must_use]
    pub fn covers(&self, bucket: Option<&[u8]>) -> bool {
        let fits = |pattern: &String| match (pattern.strip_suffix('*'), bucket) {
            (Some(beginning), Some(bucket)) => bucket.starts_with(beginning.as_bytes()),
            (None, Some(bucket)) => pattern.as_bytes() == bucket,
            (_, None) => false,
        };
        self.buckets.is_empty() || self.buckets.iter().any(fits)
    }

    pub fn check(&self) -> Result<(), String> {
        if self.role == Role::Admin && !self.buckets.is_empty() {
            return Err("an admin can change all buckets, and cannot be limited to some".to_owned());
        }
        if self.buckets.len() > PATTERNS || self.to_bytes().len() > BYTES {
            return Err(format!("a user can have at most {PATTERNS} buckets, with {BYTES} bytes together"));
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
        let account = |buckets: &[&str]| Account {
            role: Role::Write,
            buckets: buckets.iter().map(|&bucket| bucket.to_owned()).collect(),
            digest: [0; 32],
            until: 0,
        };
        let some = account(&["carts", "session*"]);
        let covers = |bucket: &str| some.covers(Some(bucket.as_bytes()));
        assert!(covers("carts") && covers("session") && covers("sessions-eu"));
        assert!(!covers("carts2") && !covers("sess") && !some.covers(None));
        assert!(account(&[]).covers(None) && account(&[]).covers(Some(b"x")));
        assert!(Account { role: Role::Admin, ..some }.check().is_err());
    }
}
