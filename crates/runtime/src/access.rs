//! Authentication and authorization for all client interfaces.
//!
//! An interface passes in the request's secret and the permission that it needs, and receives a decision.
//!
//! While there are no users, local clients may do everything and remote clients nothing. Once the first user
//! is created, every request on every node needs a secret, permanently. Anyone who can read a node's private
//! key could impersonate that node. A credential derived from that key (`gramme_admin::operator`) therefore
//! always grants admin access on that node, so operators cannot lock themselves out.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use gramme_api::{Role, User, Users};

use crate::clock::ClusterClock;

/// The delay before a denied request receives its error, which slows down guessing of secrets and flooding of
/// the log.
pub const AUTH_FAILURE_DELAY: Duration = Duration::from_millis(500);

/// The permission that a client request requires: none, a role on a bucket, or a role on the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission<'a> {
    /// No permission is required, as for health checks.
    Nothing,
    /// The request requires the given role on the given bucket. `None` requires access to all buckets.
    Bucket(Role, Option<&'a [u8]>),
    /// The request requires the given role on the cluster.
    Cluster(Role),
}

/// Error returned when a request fails authentication or authorization.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    #[error(
        "this node has not received the cluster's users yet; try again. If all nodes have lost their \
         data, run `gramme accept-data-loss --config FILE` on each node's machine to continue with the \
         remaining users"
    )]
    UsersUnknown,
    #[error(
        "the cluster has no users, so it accepts requests only from its own machines; run `gramme user \
         add NAME --role admin --config FILE` on one of them"
    )]
    NoUsers,
    #[error(
        "only the operator of a node may add the first user, because all other clients are rejected \
         from then on; run `gramme user add NAME --role admin --config FILE` on the node's machine"
    )]
    FirstUser,
    #[error("this request needs the secret of a user, in GRAMME_SECRET or as a bearer token")]
    NoSecret,
    #[error("no user has this secret, or it has expired")]
    WrongSecret,
    #[error("the user {user} may only {allowed}")]
    Role { user: String, allowed: String },
}

/// An index of the cluster's users by secret hash, which authorizes requests.
#[derive(Debug, Default)]
pub struct Authorizer {
    by_digest: HashMap<[u8; 32], (String, User)>,
    is_auth_enabled: bool,
    clock: ClusterClock,
}

impl Authorizer {
    pub(crate) fn new(Users { users, auth_enabled: is_auth_enabled }: Users, clock: ClusterClock) -> Self {
        let by_digest = users.into_iter().map(|(name, entry)| (entry.secret_hash, (name, entry))).collect();
        Self { by_digest, is_auth_enabled, clock }
    }

    /// Checks that the secret with the [hash](gramme_api::hash_secret) `digest` grants `permission`.
    ///
    /// Returns the user's name, or `None` if the request needed no secret.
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
        // The timing of a lookup by hash reveals nothing about the secret.
        let digest = digest.ok_or(AuthError::NoSecret)?;
        let is_valid =
            |entry: &User| entry.expires_at == 0 || self.clock.unix_time().as_secs() < entry.expires_at;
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

    /// Returns the number of seconds until the next expiry of a valid user secret, if any.
    pub fn next_expiry_secs(&self) -> Option<u64> {
        let now = self.clock.unix_time().as_secs();
        self.by_digest
            .values()
            .filter_map(|(_, entry)| entry.expires_at.checked_sub(now))
            .filter(|remaining| *remaining > 0)
            .min()
    }

    /// Returns `true` if every client must authenticate with a secret.
    pub const fn requires_auth(&self) -> bool {
        self.is_auth_enabled
    }

    /// Returns all user accounts by name.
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
    fn secret_expires_by_cluster_time() {
        let clock = ClusterClock::default();
        let user = make_user("s", Role::Read, &[], clock.unix_time().as_secs() + 3_600);
        let users = Users { users: [("app".to_owned(), user)].into(), auth_enabled: true };
        let users = Authorizer::new(users, clock.clone());
        let authorize = || users.authorize(Some(hash_secret("s")), Permission::Cluster(Role::Read), true);
        assert_eq!(authorize(), Ok(Some("app")));
        clock.set_correction_ms(7_200_000);
        assert_eq!(authorize(), Err(AuthError::WrongSecret));
    }

    #[test]
    fn user_is_limited_to_role_and_buckets() {
        let entries = [
            ("root", make_user("r", Role::Admin, &[], 0)),
            ("web", make_user("w", Role::Write, &["session*"], 0)),
            ("old", make_user("o", Role::Admin, &[], 1)),
        ];
        let users = entries.map(|(name, entry)| (name.to_owned(), entry)).into();
        let users = Authorizer::new(Users { users, auth_enabled: true }, ClusterClock::default());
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
