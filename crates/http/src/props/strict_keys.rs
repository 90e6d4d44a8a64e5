//! Checks that a change of the property `strict_keys` hides no existing key.
//!
//! The patterns decide which of two stored keys a Redis name refers to, and no data moves when they change. The
//! check lists the affected databases one page at a time. It cannot see keys that are written while it runs.

use gramme_api::{ClientListKeys, PropertiesChange, PropertiesError, REDIS_DATABASES, Scope, StrictKeys};
use gramme_object::{Key, REDIS_TYPE, STRICT_TYPE};
use gramme_runtime::driver::Handle;
use gramme_runtime::requests;

use crate::error::HttpError;

/// The number of rows that each replica reads for one page.
const PAGE_ROWS: u32 = 1_000;

/// Fails if `change` would make an existing Redis key strict or plain, or if the keys cannot be listed.
/// `timeout_ms` applies to each page.
pub(super) async fn check(
    handle: &Handle,
    scope: &Scope,
    change: &PropertiesChange,
    timeout_ms: u32,
) -> Result<(), HttpError> {
    let patterns = match change {
        _ if !StrictKeys::applies_to(scope) => return Ok(()),
        PropertiesChange::Set(patch) if patch.strict_keys.is_some() => patch.strict_keys.clone(),
        PropertiesChange::Reset => None,
        _ => return Ok(()),
    };
    let before = handle.shared.strict_keys().ok_or(PropertiesError::Busy)?;
    let mut after = StrictKeys::clone(&before);
    after.set(scope, patterns);
    let changed: Vec<usize> =
        (0..REDIS_DATABASES.len()).filter(|at| before.of_database(*at) != after.of_database(*at)).collect();
    let bucket = match changed[..] {
        [] => return Ok(()),
        [database] => Some(REDIS_DATABASES[database]),
        _ => None,
    };
    let had_patterns = changed.iter().any(|database| before.of_database(*database).is_some());
    let bucket_types: &[&str] = if had_patterns { &[STRICT_TYPE, REDIS_TYPE] } else { &[REDIS_TYPE] };
    for &bucket_type in bucket_types {
        let bucket_type = bucket_type.to_owned();
        let bucket = bucket.map(Into::into);
        let mut request = ClientListKeys { bucket_type, bucket, after: None, limit: PAGE_ROWS, timeout_ms };
        loop {
            let page = requests::keys_page(handle, request.clone()).await?;
            if let Some(reason) = page.keys.iter().find_map(|key| conflict(&before, &after, key)) {
                return Err(PropertiesError::Invalid(reason).into());
            }
            let Some(next) = page.next else { break };
            request.after = Some(next);
        }
    }
    // The result is only valid for the patterns that were compared.
    if handle.shared.strict_keys() == Some(before) { Ok(()) } else { Err(PropertiesError::Conflict.into()) }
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
