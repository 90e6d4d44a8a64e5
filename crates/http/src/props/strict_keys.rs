//! Changes the property `strict_keys` without hiding a key.
//!
//! The patterns decide which of two stored keys a Redis name refers to, and no data moves when they change. A listing of the
//! affected databases therefore checks that no name with a key changes sides. It cannot see keys that are written while it
//! runs, so it is repeated after all nodes have started to reject those writes (see [`PatternChange`]). Without the first
//! listing, a mistaken pattern would block the writes to keys that are in use.

use std::sync::Arc;

use gramme_api::{
    ClientListKeys, PatternChange, PropertiesChange, PropertiesError, REDIS_DATABASES, Scope, StrictKeys,
};
use gramme_base::ClusterVersion;
use gramme_object::{Key, REDIS_TYPE, STRICT_TYPE};
use gramme_runtime::driver::Handle;
use gramme_runtime::requests;
use hyper::http::StatusCode;

use super::store;
use crate::error::HttpError;

/// The number of rows that each replica reads for one page.
const PAGE_ROWS: u32 = 1_000;
/// The time for which an announcement makes the nodes reject writes.
const LEASE_MS: u64 = 30_000;
/// The remaining time at which a lease is renewed.
const RENEWAL_MS: u64 = 20_000;
/// The remaining time at which a lease counts as expired, because the clocks of other nodes may be ahead.
const CLOCK_MARGIN_MS: u64 = 2_000;
/// The time for which a failed change waits until the other nodes accept writes again.
const RELEASE_TIMEOUT_MS: u32 = 1_000;

/// A change of the effective patterns of at least one database.
pub(super) struct Proposal<'a> {
    handle: &'a Handle,
    before: Arc<StrictKeys>,
    after: StrictKeys,
    /// The timeout of each page, and of each record that is stored.
    timeout_ms: u32,
    /// The last announcement of this change, if any.
    lease: Option<PatternChange>,
}

impl<'a> Proposal<'a> {
    /// Returns `None` if `change` leaves the effective patterns as they are.
    pub(super) fn new(
        handle: &'a Handle,
        scope: &Scope,
        change: &PropertiesChange,
        timeout_ms: u32,
    ) -> Result<Option<Self>, PropertiesError> {
        let patterns = match change {
            _ if !StrictKeys::applies_to(scope) => return Ok(None),
            PropertiesChange::Set(patch) if patch.strict_keys.is_some() => patch.strict_keys.clone(),
            PropertiesChange::Reset => None,
            _ => return Ok(None),
        };
        let before = handle.shared.strict_keys().ok_or(PropertiesError::Busy)?;
        let mut after = StrictKeys::clone(&before);
        after.set(scope, patterns);
        let is_changed = before.effective() != after.effective();
        Ok(is_changed.then_some(Self { handle, before, after, timeout_ms, lease: None }))
    }

    /// Stores `change`, unless it would make an existing key strict or plain, or that cannot be verified.
    pub(super) async fn apply(mut self, scope: Scope, change: PropertiesChange) -> Result<(), HttpError> {
        let error = match self.verify().await {
            Err(error) => error,
            Ok(()) => match store(self.handle, scope, change, self.timeout_ms).await? {
                // The lease remains for the nodes and requests that still use the old patterns.
                stored @ (Ok(()) | Err(PropertiesError::Unacknowledged { .. })) => return Ok(stored?),
                Err(error) => error.into(),
            },
        };
        if let Some(lease) = self.current_lease() {
            let ended = PropertiesChange::AnnouncePatterns(PatternChange { until_ms: 0, ..lease.clone() });
            // If this fails, the lease expires.
            let _ = store(self.handle, Scope::pattern_change(), ended, RELEASE_TIMEOUT_MS).await;
        }
        Err(error)
    }

    async fn verify(&mut self) -> Result<(), HttpError> {
        self.check_keys().await?;
        if self.handle.shared.cluster_version() >= ClusterVersion::SECOND {
            self.announce().await?;
            self.check_keys().await?;
        }
        // The result is only valid for the patterns that were compared.
        let current = self.handle.shared.strict_keys().map(|patterns| patterns.effective());
        if current == Some(self.before.effective()) { Ok(()) } else { Err(PropertiesError::Conflict.into()) }
    }

    /// Lists the affected databases, and fails if a key would become strict or plain.
    async fn check_keys(&mut self) -> Result<(), HttpError> {
        let changed: Vec<usize> = (0..REDIS_DATABASES.len())
            .filter(|at| self.before.of_database(*at) != self.after.of_database(*at))
            .collect();
        let bucket = if let [database] = changed[..] { Some(REDIS_DATABASES[database]) } else { None };
        let had_patterns = changed.iter().any(|database| self.before.of_database(*database).is_some());
        let bucket_types: &[&str] = if had_patterns { &[STRICT_TYPE, REDIS_TYPE] } else { &[REDIS_TYPE] };
        let timeout_ms = self.timeout_ms;
        for &bucket_type in bucket_types {
            let bucket_type = bucket_type.to_owned();
            let bucket = bucket.map(Into::into);
            let mut request =
                ClientListKeys { bucket_type, bucket, after: None, limit: PAGE_ROWS, timeout_ms };
            loop {
                let page = requests::keys_page(self.handle, request.clone()).await?;
                if let Some(reason) =
                    page.keys.iter().find_map(|key| conflict(&self.before, &self.after, key))
                {
                    return Err(PropertiesError::Invalid(reason).into());
                }
                self.keep_lease().await?;
                let Some(next) = page.next else { break };
                request.after = Some(next);
            }
        }
        Ok(())
    }

    /// Makes all nodes reject writes to the affected names for another [`LEASE_MS`].
    async fn announce(&mut self) -> Result<(), HttpError> {
        let until_ms = self.now_ms() + LEASE_MS;
        let lease =
            PatternChange { before: self.before.effective(), after: self.after.effective(), until_ms };
        let change = PropertiesChange::AnnouncePatterns(lease.clone());
        self.lease = Some(lease);
        match store(self.handle, Scope::pattern_change(), change, self.timeout_ms).await? {
            Err(PropertiesError::Unacknowledged { missing }) => {
                let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
                let message = format!(
                    "strict_keys can change only while all nodes respond (missing: {}); nothing was changed",
                    missing.join(", ")
                );
                Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message))
            }
            stored => Ok(stored?),
        }
    }

    /// Renews the lease if there is one and that is due. Fails if writes may have been accepted since it started.
    async fn keep_lease(&mut self) -> Result<(), HttpError> {
        if self.lease.is_none() {
            return Ok(());
        }
        let until_ms = self.current_lease().ok_or(PropertiesError::Conflict)?.until_ms;
        if self.now_ms() + RENEWAL_MS >= until_ms {
            self.announce().await?;
        }
        if self.now_ms() + CLOCK_MARGIN_MS >= until_ms {
            let message = "the nodes responded too slowly to check the change of strict_keys; nothing was changed. Try again";
            return Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message));
        }
        Ok(())
    }

    /// Returns the last announcement of this change, unless another change has replaced it.
    fn current_lease(&self) -> Option<&PatternChange> {
        self.lease
            .as_ref()
            .filter(|_| self.handle.shared.strict_keys().is_some_and(|all| all.change == self.lease))
    }

    fn now_ms(&self) -> u64 {
        self.handle.shared.clock.unix_time().as_millis() as u64
    }
}

/// Returns the reason that the stored `key` prevents a change of the patterns, if it does.
fn conflict(before: &StrictKeys, after: &StrictKeys, key: &Key) -> Option<String> {
    let database = StrictKeys::database(key.bucket())?;
    let old = before.bucket_type(database, key.key());
    let new = after.bucket_type(database, key.key());
    let problem = match (key.is_strict(), old == key.bucket_type()) {
        _ if old == new => return None,
        (false, true) => "would become strict and lose its value; delete or rename such keys",
        (true, true) => "would become plain and lose its value; delete such keys",
        (false, false) => {
            "has an outdated plain value that would reappear; run `gramme delete DATABASE/KEY --hidden`"
        }
        // A restore may write strict keys before their patterns are set.
        (true, false) => return None,
    };
    Some(format!(
        "strict_keys: nothing was changed, because the key '{}' of database {database} {problem}, or choose \
         other patterns",
        key.key().escape_ascii()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_must_not_change_sides() {
        let with = |text: &str| {
            let mut all = StrictKeys::default();
            all.set(&Scope { bucket_type: REDIS_TYPE.to_owned(), bucket: None }, text.parse().ok());
            all
        };
        let before = with("old both");
        let after = with("new both");
        let rejected = |bucket_type: &str, bucket: &str| {
            ["old", "new", "both", "neither"].map(|name| {
                conflict(&before, &after, &Key::new(bucket_type, bucket, name).expect("valid parts"))
                    .is_some()
            })
        };
        assert_eq!(rejected(REDIS_TYPE, "0"), [true, true, false, false]);
        assert_eq!(rejected(STRICT_TYPE, "0"), [true, false, false, false]);
        assert_eq!(rejected(REDIS_TYPE, "scripts"), [false; 4]);
    }
}
