//! Who may do what. Interfaces say which secret came with a request and what it needs, and are told whether that is allowed.
//!
//! Without any user everybody on this machine may do everything, and nobody else may do anything. From the first user on, each
//! request needs a secret, on every node, for ever. Whoever can read a node's key could be that node. So a secret that is made
//! of the key ([`gramme_admin::operator`]) is always an admin's there, and nobody can lock himself out.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use gramme_api::{Role, User, Users};
use gramme_config::time::unix_time;

/// How long somebody waits who may not do what he asks for, so that he neither guesses fast nor fills the log.
pub const AUTH_FAILURE_DELAY: Duration = Duration::from_millis(500);

/// What a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission<'a> {
    /// Nothing: health checks.
    Nothing,
    /// This role, for this bucket. `None` stands for all buckets together.
    Bucket(Role, Option<&'a [u8]>),
    /// This role, for the cluster.
    Cluster(Role),
}

/// Why a request is not allowed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    #[error(
        "this node has not heard yet who may use the cluster; try again. If all nodes have lost their data, \
         `gramme accept-data-loss --config FILE` on the machine of each lets them go on without users"
    )]
    UsersUnknown,
    #[error(
        "without users, the cluster only answers requests from its own machines: run `gramme user add NAME --role admin --config FILE` there"
    )]
    NoUsers,
    #[error(
        "only the operator of a node may add the first user, as all others are refused from then on: run \
         `gramme user add NAME --role admin --config FILE` on its machine"
    )]
    FirstUser,
    #[error("this request needs the secret of a user, in GRAMME_SECRET or as a bearer token")]
    NoSecret,
    #[error("no user has this secret, or it has expired")]
    WrongSecret,
    #[error("the user {user} may only {allowed}")]
    Role { user: String, allowed: String },
}

/// The users of the cluster.
#[derive(Debug, Default)]
pub struct Authorizer {
    by_digest: HashMap<[u8; 32], (String, User)>,
    is_auth_enabled: bool,
}

impl Authorizer {
    pub(crate) fn new(Users { users, auth_enabled: is_auth_enabled }: Users) -> Self {
        let by_digest = users.into_iter().map(|(name, entry)| (entry.secret_hash, (name, entry))).collect();
        Self { by_digest, is_auth_enabled }
    }

    /// Whether somebody whose secret has this [hash](gramme_api::hash_secret) may do this. Returns the user's name, if users are known.
    pub fn authorize(
        &self,
        digest: Option<[u8; 32]>,
        permission: Permission<'_>,
        is_local: bool,
    ) -> Result<Option<&str>, AuthError> {
        if permission == Permission::Nothing || !self.is_auth_enabled && is_local {
            return Ok(None);
        }
        if !self.is_auth_enabled {
            return Err(AuthError::NoUsers);
        }
        // The time that the search for a hash takes says nothing about the secret.
        let digest = digest.ok_or(AuthError::NoSecret)?;
        let is_valid = |entry: &User| entry.expires_at == 0 || unix_time().as_secs() < entry.expires_at;
        let (user, entry) = self
            .by_digest
            .get(&digest)
            .filter(|(_, candidate)| is_valid(candidate))
            .ok_or(AuthError::WrongSecret)?;
        let is_allowed = match permission {
            Permission::Nothing => true,
            Permission::Bucket(role, bucket) => entry.role >= role && entry.can_access(bucket),
            Permission::Cluster(role) => entry.role >= role,
        };
        if is_allowed {
            return Ok(Some(user));
        }
        let buckets =
            if entry.buckets.is_empty() { "all buckets".to_owned() } else { entry.buckets.join(" ") };
        Err(AuthError::Role { user: user.clone(), allowed: format!("{} {buckets}", entry.role.name()) })
    }

    /// In how many seconds the next secret of a user ends that is still valid.
    pub fn next_expiry_secs(&self) -> Option<u64> {
        let now = unix_time().as_secs();
        self.by_digest
            .values()
            .filter_map(|(_, entry)| entry.expires_at.checked_sub(now))
            .filter(|remaining| *remaining > 0)
            .min()
    }

    /// Whether everybody needs a secret.
    pub const fn requires_auth(&self) -> bool {
        self.is_auth_enabled
    }

    /// Each user's name and account.
    pub fn all(&self) -> BTreeMap<&str, &User> {
        self.by_digest.values().map(|(name, entry)| (name.as_str(), entry)).collect()
    }
}

#[cfg(test)]
mod tests {
    use gramme_api::hash_secret;

    use super::*;

    fn make_user(secret: &str, role: Role, buckets: &[&str], expires_at: u64) -> User {
        let buckets = buckets.iter().map(|&bucket| bucket.to_owned()).collect();
        User { role, buckets, secret_hash: hash_secret(secret), expires_at }
    }

    #[test]
    fn only_local_requests_are_allowed_without_users() {
        let users = Authorizer::default();
        assert_eq!(users.authorize(None, Permission::Cluster(Role::Admin), true), Ok(None));
        assert_eq!(
            users.authorize(Some(hash_secret("x")), Permission::Bucket(Role::Read, None), false),
            Err(AuthError::NoUsers)
        );
        assert_eq!(users.authorize(None, Permission::Nothing, false), Ok(None));
    }

    #[test]
    fn user_is_limited_to_role_and_buckets() {
        let entries = [
            ("root", make_user("r", Role::Admin, &[], 0)),
            ("web", make_user("w", Role::Write, &["session*"], 0)),
            ("old", make_user("o", Role::Admin, &[], 1)),
        ];
        let users = entries.map(|(name, entry)| (name.to_owned(), entry)).into();
        let users = Authorizer::new(Users { users, auth_enabled: true });
        let authorize =
            |secret: Option<&str>, permission| users.authorize(secret.map(hash_secret), permission, true);
        assert_eq!(authorize(Some("r"), Permission::Cluster(Role::Admin)), Ok(Some("root")));
        assert_eq!(authorize(Some("w"), Permission::Bucket(Role::Write, Some(b"sessions"))), Ok(Some("web")));
        assert_eq!(authorize(Some("w"), Permission::Cluster(Role::Read)), Ok(Some("web")));
        for permission in [
            Permission::Bucket(Role::Read, Some(b"carts")),
            Permission::Bucket(Role::Read, None),
            Permission::Cluster(Role::Admin),
        ] {
            assert!(
                matches!(authorize(Some("w"), permission), Err(AuthError::Role { .. })),
                "{permission:?}"
            );
        }
        assert_eq!(authorize(None, Permission::Cluster(Role::Read)), Err(AuthError::NoSecret));
        for wrong in ["", "R", "o"] {
            assert_eq!(authorize(Some(wrong), Permission::Cluster(Role::Read)), Err(AuthError::WrongSecret));
        }
    }
}
