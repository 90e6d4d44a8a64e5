//! Who may do what. Interfaces say which secret came with a request and what it needs, and are told whether that is allowed.
//!
//! Without any user everybody on this machine may do everything, and nobody else may do anything. From the first user on, each
//! request needs a secret, on every node, for ever. Whoever can read a node's key could be that node. So a secret that is made
//! of the key ([`gramme_admin::operator`]) is always an admin's there, and nobody can lock himself out.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use gramme_api::{Account, Accounts, Role};
use gramme_config::time::since_1970;

/// How long somebody waits who may not do what he asks for, so that he neither guesses fast nor fills the log.
pub const PENALTY: Duration = Duration::from_millis(500);

/// What a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// Nothing: health checks.
    Nothing,
    /// This role, for this bucket. `None` stands for all buckets together.
    Bucket(Role, Option<&'a [u8]>),
    /// This role, for the cluster.
    Cluster(Role),
}

/// Why a request is not allowed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    #[error(
        "this node has not heard yet who may use the cluster; try again. If all nodes have lost their data, \
         `gramme accept-loss --config FILE` on the machine of each lets them go on without users"
    )]
    Unknown,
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
    #[error("the user {user} may only {may}")]
    Role { user: String, may: String },
}

/// The users of the cluster.
#[derive(Debug, Default)]
pub struct Users {
    by_digest: HashMap<[u8; 32], (String, Account)>,
    has_begun: bool,
}

impl Users {
    pub fn new(Accounts { users, has_begun }: Accounts) -> Self {
        let by_digest = users.into_iter().map(|(name, account)| (account.digest, (name, account))).collect();
        Self { by_digest, has_begun }
    }

    /// Whether somebody whose secret has this [hash](gramme_api::hash_secret) may do this. Returns the user's name, if users are known.
    pub fn allow(
        &self,
        digest: Option<[u8; 32]>,
        need: Need<'_>,
        is_local: bool,
    ) -> Result<Option<&str>, Denied> {
        if need == Need::Nothing || !self.has_begun && is_local {
            return Ok(None);
        }
        if !self.has_begun {
            return Err(Denied::NoUsers);
        }
        // The time that the search for a hash takes says nothing about the secret.
        let digest = digest.ok_or(Denied::NoSecret)?;
        let is_valid = |account: &Account| account.until == 0 || since_1970().as_secs() < account.until;
        let (user, account) =
            self.by_digest.get(&digest).filter(|(_, known)| is_valid(known)).ok_or(Denied::WrongSecret)?;
        let is_allowed = match need {
            Need::Nothing => true,
            Need::Bucket(role, bucket) => account.role >= role && account.covers(bucket),
            Need::Cluster(role) => account.role >= role,
        };
        if is_allowed {
            return Ok(Some(user));
        }
        let buckets =
            if account.buckets.is_empty() { "all buckets".to_owned() } else { account.buckets.join(" ") };
        Err(Denied::Role { user: user.clone(), may: format!("{} {buckets}", account.role.name()) })
    }

    /// In how many seconds the next secret of a user ends that is still valid.
    pub fn first_ends_in(&self) -> Option<u64> {
        let now = since_1970().as_secs();
        self.by_digest
            .values()
            .filter_map(|(_, account)| account.until.checked_sub(now))
            .filter(|left| *left > 0)
            .min()
    }

    /// Whether everybody needs a secret.
    pub const fn is_closed(&self) -> bool {
        self.has_begun
    }

    /// Each user's name and account.
    pub fn all(&self) -> BTreeMap<&str, &Account> {
        self.by_digest.values().map(|(name, account)| (name.as_str(), account)).collect()
    }
}

#[cfg(test)]
mod tests {
    use gramme_api::hash_secret;

    use super::*;

    fn account(secret: &str, role: Role, buckets: &[&str], until: u64) -> Account {
        let buckets = buckets.iter().map(|&bucket| bucket.to_owned()).collect();
        Account { role, buckets, digest: hash_secret(secret), until }
    }

    #[test]
    fn without_users_only_this_machine_is_served() {
        let users = Users::default();
        assert_eq!(users.allow(None, Need::Cluster(Role::Admin), true), Ok(None));
        assert_eq!(
            users.allow(Some(hash_secret("x")), Need::Bucket(Role::Read, None), false),
            Err(Denied::NoUsers)
        );
        assert_eq!(users.allow(None, Need::Nothing, false), Ok(None));
    }

    #[test]
    fn a_user_may_do_what_his_role_says_with_his_buckets() {
        let accounts = [
            ("root", account("r", Role::Admin, &[], 0)),
            ("web", account("w", Role::Write, &["session*"], 0)),
            ("old", account("o", Role::Admin, &[], 1)),
        ];
        let users = accounts.map(|(name, account)| (name.to_owned(), account)).into();
        let users = Users::new(Accounts { users, has_begun: true });
        let allow = |secret: Option<&str>, need| users.allow(secret.map(hash_secret), need, true);
        assert_eq!(allow(Some("r"), Need::Cluster(Role::Admin)), Ok(Some("root")));
        assert_eq!(allow(Some("w"), Need::Bucket(Role::Write, Some(b"sessions"))), Ok(Some("web")));
        assert_eq!(allow(Some("w"), Need::Cluster(Role::Read)), Ok(Some("web")));
        for need in [
            Need::Bucket(Role::Read, Some(b"carts")),
            Need::Bucket(Role::Read, None),
            Need::Cluster(Role::Admin),
        ] {
            assert!(matches!(allow(Some("w"), need), Err(Denied::Role { .. })), "{need:?}");
        }
        assert_eq!(allow(None, Need::Cluster(Role::Read)), Err(Denied::NoSecret));
        for wrong in ["", "R", "o"] {
            assert_eq!(allow(Some(wrong), Need::Cluster(Role::Read)), Err(Denied::WrongSecret));
        }
    }
}
