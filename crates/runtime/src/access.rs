//! Authentication and authorization for all client interfaces.
//!
//! An interface passes in the request's secret and the permission that it needs, and receives a decision.
//!
//! While there are no users, local clients may do everything and remote clients nothing. Once the first user
//! is created, every request on every node needs a secret, permanently. Anyone who can read a node's private
//! key could impersonate that node. A credential derived from that key (`gramme_admin::operator`) therefore
//! always grants admin access on that node, so operators cannot lock themselves out.
//!
//! Each HTTP or Redis connection records the credential that it has last used. When that is no longer
//! [valid](Authorizer::is_valid), the node closes the connection, which ends everything that runs on it.
//!
//! A native client has no secret. Its certificate contains its [`Access`], which applies whether or not there are users.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gramme_api::{Access, INTERNAL_BUCKET_PREFIX, Login, Role, User, Users};
use gramme_connections::registry::Credential;
use gramme_transport::Role as Identity;

use crate::clock::ClusterClock;

/// The delay before a denied request receives its error, which slows down guessing of secrets and flooding of
/// the log.
pub const AUTH_FAILURE_DELAY: Duration = Duration::from_millis(500);
/// The number of a native connection's denials after which only exponentially fewer are logged.
const MAX_LOGGED_DENIALS: u64 = 16;

/// The permission that a client request requires: none, a role on a bucket or the cluster, or a node's identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission<'a> {
    /// No permission is required, as for health checks.
    Nothing,
    /// The request requires the given role on the given bucket. `None` requires access to all buckets.
    Bucket(Role, Option<&'a [u8]>),
    /// The request requires the given role on the cluster.
    Cluster(Role),
    /// The request requires the certificate of a node. No role is sufficient.
    Node,
}

impl Permission<'_> {
    /// Checks that `access` grants this permission. The error describes what it grants instead, as in "may only …".
    fn check(self, access: &Access) -> Result<(), String> {
        let is_allowed = match self {
            Self::Nothing => true,
            Self::Bucket(role, bucket) => access.role.includes(role) && access.can_access(bucket),
            Self::Cluster(role) => access.role.includes(role),
            Self::Node => false,
        };
        if is_allowed {
            return Ok(());
        }
        Err(match (access.role, self) {
            (_, Self::Node) => "send the requests of clients".to_owned(),
            (Role::Monitor, _) => "read metrics and the cluster status over HTTP".to_owned(),
            (_, Self::Bucket(_, Some(name))) if name.starts_with(INTERNAL_BUCKET_PREFIX.as_bytes()) => {
                format!("access buckets whose name does not start with {INTERNAL_BUCKET_PREFIX}")
            }
            (Role::Backup, _) => "read keys and take backups".to_owned(),
            (role, _) if access.buckets.is_empty() => format!("{} all buckets", role.name()),
            (role, _) => format!("{} {}", role.name(), access.buckets.join(" ")),
        })
    }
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
        "the cluster has no users, so it rejects this client; run `gramme user add NAME --role admin --config FILE` \
         on a node's machine, or without --config in a node's container"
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

/// The holder of the certificate on a connection of the native protocol.
#[derive(Debug)]
pub(crate) struct NativePeer {
    holder: Holder,
    denials: AtomicU64,
}

#[derive(Debug)]
enum Holder {
    /// Another node, which is trusted completely.
    Node,
    /// A client. If its certificate has no valid `access`, all of its requests are denied.
    Client { name: String, access: Option<Access> },
}

/// Error returned when the certificate of a native client does not permit a request.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NativeAuthError {
    #[error(
        "the certificate of the client {client} has no role that this node can read; issue one with `gramme \
         certificate issue-client NAME --role ROLE`"
    )]
    NoAccess { client: String },
    #[error("the client {client} may only {allowed}")]
    Role { client: String, allowed: String },
    #[error(
        "the client name {client} was revoked permanently; issue a certificate with another name with `gramme \
         certificate issue-client NAME --role ROLE`"
    )]
    Revoked { client: String },
}

impl NativePeer {
    /// Parses the identity and the attribute of a verified certificate.
    pub(crate) fn new(identity: &Identity, attribute: &[u8]) -> Self {
        let holder = match identity {
            Identity::Node(_) => Holder::Node,
            Identity::Client(name) => {
                Holder::Client { name: name.clone(), access: Access::from_attribute(attribute) }
            }
        };
        Self { holder, denials: AtomicU64::new(0) }
    }

    /// Counts a denied request. Returns the number so far if this denial should be logged.
    ///
    /// If all were logged, one client could use up the log's rate limit, and hide the denials of others.
    pub(crate) fn count_denial(&self) -> Option<u64> {
        let denials = self.denials.fetch_add(1, Ordering::Relaxed) + 1;
        (denials <= MAX_LOGGED_DENIALS || denials.is_power_of_two()).then_some(denials)
    }

    /// Checks that the certificate grants `permission`.
    pub(crate) fn authorize(&self, permission: Permission<'_>) -> Result<(), NativeAuthError> {
        match &self.holder {
            Holder::Node => Ok(()),
            Holder::Client { name, access: None } => Err(NativeAuthError::NoAccess { client: name.clone() }),
            Holder::Client { name, access: Some(access) } => permission
                .check(access)
                .map_err(|allowed| NativeAuthError::Role { client: name.clone(), allowed }),
        }
    }
}

/// An index of the cluster's users by secret hash, which authorizes requests.
#[derive(Debug, Default)]
pub struct Authorizer {
    users: BTreeMap<String, User>,
    /// `None` for a secret of several users, which identifies none of them. Two nodes can add such users concurrently.
    by_digest: HashMap<[u8; 32], Option<Arc<Login>>>,
    is_auth_enabled: bool,
    clock: ClusterClock,
}

impl Authorizer {
    pub(crate) fn new(Users { users, auth_enabled: is_auth_enabled }: Users, clock: ClusterClock) -> Self {
        let mut by_digest = HashMap::new();
        for (name, user) in &users {
            for secret in user.secrets() {
                let login =
                    || Some(Arc::new(Login { name: name.as_str().into(), secret, user: user.clone() }));
                by_digest.entry(secret.hash).and_modify(|shared| *shared = None).or_insert_with(login);
            }
        }
        Self { users, by_digest, is_auth_enabled, clock }
    }

    fn login(&self, digest: &[u8; 32]) -> Option<&Arc<Login>> {
        // The timing of a lookup by hash reveals nothing about the secret.
        let login = self.by_digest.get(digest)?.as_ref()?;
        // Reading the clock for each command would be a waste.
        (login.secret.expires_at == 0 || !login.secret.is_expired(self.clock.unix_time().as_secs()))
            .then_some(login)
    }

    /// Returns `true` if `credential` still grants everything that it did when it was used.
    pub fn is_valid(&self, credential: &Credential) -> bool {
        match credential {
            Credential::Anonymous => !self.is_auth_enabled,
            Credential::Secret(then) => self.login(&then.secret.hash).is_some_and(|now| {
                Arc::ptr_eq(now, then) || now.name == then.name && now.user.access.includes(&then.user.access)
            }),
        }
    }

    /// Returns `true` if a secret of `user` is rejected, because another user has it too.
    pub fn has_shared_secret(&self, user: &User) -> bool {
        user.secrets().any(|secret| matches!(self.by_digest.get(&secret.hash), Some(None)))
    }

    /// Checks that the secret with the [hash](gramme_api::hash_secret) `digest` grants `permission`.
    ///
    /// Returns the user, or `None` if the request needed no secret. A trusted client needs none while there are no users.
    pub fn authorize(
        &self,
        digest: Option<[u8; 32]>,
        permission: Permission<'_>,
        is_trusted: bool,
    ) -> Result<Option<&Arc<Login>>, AuthError> {
        if permission == Permission::Nothing || !self.is_auth_enabled && is_trusted {
            return Ok(None);
        }
        if !self.is_auth_enabled {
            return Err(AuthError::NoUsers);
        }
        let login = self.login(&digest.ok_or(AuthError::NoSecret)?).ok_or(AuthError::WrongSecret)?;
        match permission.check(&login.user.access) {
            Ok(()) => Ok(Some(login)),
            Err(allowed) => Err(AuthError::Role { user: login.name.to_string(), allowed }),
        }
    }

    /// Returns the number of seconds until the next expiry of a user's current secret, if any.
    pub fn next_expiry_secs(&self) -> Option<u64> {
        let now = self.clock.unix_time().as_secs();
        self.users
            .values()
            .filter_map(|user| user.secret.expires_at.checked_sub(now))
            .filter(|remaining| *remaining > 0)
            .min()
    }

    /// Returns the number of seconds since the latest expiry of a user's current secret, if any.
    pub fn last_expiry_secs(&self) -> Option<u64> {
        let now = self.clock.unix_time().as_secs();
        let expired = self.users.values().filter(|user| user.secret.is_expired(now));
        expired.map(|user| now - user.secret.expires_at).min()
    }

    /// Returns `true` if every client must authenticate with a secret.
    pub const fn requires_auth(&self) -> bool {
        self.is_auth_enabled
    }

    /// Returns all user accounts by name.
    pub const fn all(&self) -> &BTreeMap<String, User> {
        &self.users
    }
}

#[cfg(test)]
mod tests {
    use gramme_api::{Secret, hash_secret};

    use super::*;

    fn make_user(secret: &str, role: Role, buckets: &[&str], expires_at: u64) -> User {
        let buckets = buckets.iter().map(|&bucket| bucket.to_owned()).collect();
        User {
            access: Access { role, buckets },
            secret: Secret { hash: hash_secret(secret), expires_at },
            old_secret: None,
        }
    }

    fn name(login: Option<&Arc<Login>>) -> Option<&str> {
        login.map(|login| &*login.name)
    }

    #[test]
    fn repeated_denials_of_native_client_are_logged_exponentially_less_often() {
        let peer = NativePeer::new(&Identity::Client("app".to_owned()), b"");
        let logged = Vec::from_iter((0..200).filter_map(|_| peer.count_denial()));
        assert_eq!(logged, Vec::from_iter((1..=16_u64).chain([32, 64, 128])));
    }

    #[test]
    fn secret_of_two_users_is_rejected_and_both_are_listed() {
        let users = ["a", "b"].map(|name| (name.to_owned(), make_user("s", Role::Admin, &[], 0))).into();
        let users = Authorizer::new(Users { users, auth_enabled: true }, ClusterClock::default());
        let authorized = users.authorize(Some(hash_secret("s")), Permission::Cluster(Role::Read), true);
        assert_eq!(authorized.map(name), Err(AuthError::WrongSecret));
        assert_eq!(users.all().values().filter(|user| users.has_shared_secret(user)).count(), 2);
    }

    #[test]
    fn only_local_requests_are_allowed_without_users() {
        let users = Authorizer::default();
        assert_eq!(users.authorize(None, Permission::Cluster(Role::Admin), true).map(name), Ok(None));
        assert_eq!(
            users.authorize(Some(hash_secret("x")), Permission::Bucket(Role::Read, None), false).map(name),
            Err(AuthError::NoUsers)
        );
        assert_eq!(users.authorize(None, Permission::Nothing, false).map(name), Ok(None));
    }

    #[test]
    fn secret_expires_by_cluster_time() {
        let clock = ClusterClock::default();
        let user = make_user("s", Role::Read, &[], clock.unix_time().as_secs() + 3_600);
        let users = Users { users: [("app".to_owned(), user)].into(), auth_enabled: true };
        let users = Authorizer::new(users, clock.clone());
        let authorize =
            || users.authorize(Some(hash_secret("s")), Permission::Cluster(Role::Read), true).map(name);
        assert_eq!(authorize(), Ok(Some("app")));
        assert_eq!(users.last_expiry_secs(), None);
        clock.set_correction_ms(7_200_000);
        assert!(users.last_expiry_secs().is_some_and(|elapsed| elapsed >= 3_600));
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
        let authorize = |secret: Option<&str>, permission| {
            users.authorize(secret.map(hash_secret), permission, true).map(name)
        };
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
