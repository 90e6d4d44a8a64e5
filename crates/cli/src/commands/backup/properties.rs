//! Compares the bucket properties of a backup with those of the cluster, and restores them.

use anyhow::{Context, ensure};
use gramme_admin::backup::{PropertiesBody, SavedProperties};
use gramme_admin::sanitize::encode_segment;
use gramme_api::{REDIS_DATABASES, STRICT_KEYS, Scope, StrictKeys};
use gramme_object::REDIS_TYPE;
use serde_json::{Map, Value};

use super::source::successful;
use crate::cli::Selection;
use crate::commands::get::write_stdout;
use crate::http_client::{HttpClient, HttpRequest};
use crate::logging::print_stderr;

pub(super) const ALL_PATH: &str = "/admin/backup/properties";

/// Returns the path of the properties of a bucket, or of a bucket type.
pub(super) fn path(bucket_type: &str, bucket: Option<&[u8]>) -> String {
    let bucket = bucket.map(|bucket| format!("/buckets/{}", encode_segment(bucket))).unwrap_or_default();
    format!("/types/{}{bucket}/props", encode_segment(bucket_type.as_bytes()))
}

/// The choice of the properties that a restore sets. Unless it only reports them, it also creates missing indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    /// The default for a cluster that has data.
    Report,
    /// The default for an empty cluster, which keeps the properties that its operator has set.
    SetMissing,
    /// The effect of `--properties`.
    SetAll,
}

/// The saved properties that apply to the selected keys, and that the cluster lacks or has changed.
#[derive(Default)]
pub(super) struct Differences {
    /// Those that the restore sets. Buckets come first, so that a Redis database never inherits
    /// `strict_keys` that it overrides.
    selected: Vec<SavedProperties>,
    /// Those of the selected buckets and bucket types that the policy leaves as they are.
    kept: Vec<SavedProperties>,
    /// Those of a bucket type of which only some buckets are selected. Setting them would affect other buckets.
    inherited: Vec<SavedProperties>,
}

impl Differences {
    pub(super) fn find(
        client: &HttpClient,
        saved: &[SavedProperties],
        selection: &Selection,
        policy: Policy,
    ) -> anyhow::Result<Self> {
        let current: Vec<SavedProperties> = client.get_json(ALL_PATH)?;
        let mut found = Self::default();
        let named = selection.named_buckets();
        for saved in saved {
            let (bucket_type, bucket) = match saved.path.split('/').collect::<Vec<_>>()[..] {
                ["", "types", name, "props"] => (name, None),
                ["", "types", name, "buckets", bucket, "props"] => (name, Some(bucket)),
                _ => anyhow::bail!("the backup has properties with the invalid path {}", saved.path),
            };
            let is_selected = match &named {
                Some(named) => named.iter().any(|name| {
                    bucket.is_none_or(|bucket| bucket == encode_segment(name))
                        && selection.has_bucket(bucket_type, name)
                }),
                None => selection.has_bucket(bucket_type, bucket.unwrap_or_default().as_bytes()),
            };
            if !is_selected {
                continue;
            }
            let is_inherited = bucket.is_none() && named.is_some();
            let current = current.iter().find(|current| current.path == saved.path);
            let current = |name: &str| current.and_then(|current| current.body.props.get(name));
            let is_set = |name: &str| match policy {
                Policy::Report => false,
                Policy::SetMissing => current(name).is_none(),
                Policy::SetAll => !is_inherited,
            };
            let mut different = saved.body.props.clone();
            different.retain(|name, value| current(name) != Some(&*value));
            let (set, unset): (Map<_, _>, Map<_, _>) =
                different.into_iter().partition(|(name, _)| is_set(name));
            let unset_list = if is_inherited { &mut found.inherited } else { &mut found.kept };
            for (list, props) in [(&mut found.selected, set), (unset_list, unset)] {
                if !props.is_empty() {
                    list.push(SavedProperties { body: PropertiesBody { props }, path: saved.path.clone() });
                }
            }
        }
        found.selected.sort_by_key(|difference| !difference.path.contains("/buckets/"));
        Ok(found)
    }

    /// Returns `true` if the cluster will have other `strict_keys` than the backup after the restore.
    pub(super) fn keeps_other_strict_keys(&self) -> bool {
        self.inherited.iter().chain(&self.kept).any(has_strict_keys)
    }

    /// Prints the properties that were not set.
    pub(super) fn report(&self, policy: Policy, is_dry_run: bool) -> anyhow::Result<()> {
        for difference in self.kept.iter().map(describe) {
            print_stderr(&format!("gramme: not restored without --properties: {difference}"));
        }
        if is_dry_run {
            for difference in self.selected.iter().map(describe) {
                write_stdout(format!("dry run: set the properties of {difference}\n").as_bytes())?;
            }
        }
        if policy == Policy::SetAll && self.selected.is_empty() {
            print_stderr(
                "gramme: no selected properties differ; a named bucket of another type than `default` needs --type",
            );
        }
        for difference in self.inherited.iter().map(describe) {
            print_stderr(&format!("gramme: not restored without --type and --properties: {difference}"));
        }
        Ok(())
    }

    /// Sets the selected properties, and returns `false` if some were rejected.
    ///
    /// The keys are restored regardless, for example if the cluster is too small for a quorum or a node is down.
    pub(super) fn restore(&self, client: &HttpClient) -> anyhow::Result<bool> {
        let mut is_complete = true;
        for properties in &self.selected {
            let path = properties.path.clone();
            let body = serde_json::to_vec(&properties.body)?;
            let response =
                client.send(&HttpRequest { method: "PUT", path, body, ..HttpRequest::default() })?;
            let status = response.status;
            let description = describe(properties);
            let Err(error) =
                successful(response).with_context(|| format!("cannot set the properties of {description}"))
            else {
                write_stdout(format!("set the properties of {description}\n").as_bytes())?;
                continue;
            };
            // Without the patterns, Redis clients would not see the restored strict keys.
            ensure!(status != 400 || !has_strict_keys(properties), "{error:#}; no keys were restored");
            print_stderr(&format!("gramme: {error:#}"));
            is_complete = false;
            // The remaining properties would fail for the same reason.
            if status == 503 {
                break;
            }
        }
        Ok(is_complete)
    }
}

/// Returns the patterns of all Redis databases among `all` properties.
pub(super) fn strict_keys(all: &[SavedProperties]) -> StrictKeys {
    let mut patterns = StrictKeys::default();
    for bucket in REDIS_DATABASES.map(Some).into_iter().chain([None]) {
        let path = path(REDIS_TYPE, bucket.map(str::as_bytes));
        let saved = all.iter().find(|saved| saved.path == path);
        let scope = Scope { bucket_type: REDIS_TYPE.to_owned(), bucket: bucket.map(Into::into) };
        patterns
            .set(&scope, saved.and_then(|saved| saved.body.props.get(STRICT_KEYS)?.as_str()?.parse().ok()));
    }
    patterns
}

fn has_strict_keys(properties: &SavedProperties) -> bool {
    properties.body.props.contains_key(STRICT_KEYS)
}

/// Formats properties as their bucket or bucket type, followed by `NAME=VALUE` for each.
fn describe(properties: &SavedProperties) -> String {
    let setting = |(name, value): (&String, &Value)| format!(" {name}={value}");
    let settings: String = properties.body.props.iter().map(setting).collect();
    format!("{}:{settings}", properties.path.trim_end_matches("/props"))
}
