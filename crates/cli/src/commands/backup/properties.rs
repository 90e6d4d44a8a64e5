//! Compares the bucket properties of a backup with those of the cluster, and restores them on request.

use anyhow::{Context, ensure};
use gramme_admin::backup::SavedProperties;
use gramme_admin::sanitize::encode_segment;
use gramme_api::STRICT_KEYS;
use serde_json::Value;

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

/// Returns the `saved` properties that apply to the selection and that the cluster lacks or has changed. Buckets come first,
/// so that a Redis database never inherits `strict_keys` that it overrides.
pub(super) fn differences(
    client: &HttpClient,
    saved: &[SavedProperties],
    selection: &Selection,
) -> anyhow::Result<Vec<SavedProperties>> {
    let current: Vec<SavedProperties> = client.get_json(ALL_PATH)?;
    let mut differences = Vec::new();
    for saved in saved {
        let is_selected = match saved.path.split('/').collect::<Vec<_>>()[..] {
            ["", "types", bucket_type, "props"] => {
                selection.has_type(bucket_type) && selection.bucket().is_none()
            }
            ["", "types", bucket_type, "buckets", bucket, "props"] => {
                selection.has_type(bucket_type)
                    && selection.bucket().is_none_or(|only| encode_segment(only) == bucket)
            }
            _ => anyhow::bail!("the backup has properties with the invalid path {}", saved.path),
        };
        let current = current.iter().find(|current| current.path == saved.path);
        let mut difference = saved.clone();
        difference
            .body
            .props
            .retain(|name, value| current.and_then(|current| current.body.props.get(name)) != Some(value));
        if is_selected && !difference.body.props.is_empty() {
            differences.push(difference);
        }
    }
    differences.sort_by_key(|difference| !difference.path.contains("/buckets/"));
    Ok(differences)
}

/// Returns `true` if the properties decide which keys of a Redis database are strict.
pub(super) fn has_strict_keys(properties: &SavedProperties) -> bool {
    properties.body.props.contains_key(STRICT_KEYS)
}

/// Formats properties as their bucket or bucket type, followed by `NAME=VALUE` for each.
pub(super) fn describe(properties: &SavedProperties) -> String {
    let setting = |(name, value): (&String, &Value)| format!(" {name}={value}");
    let settings: String = properties.body.props.iter().map(setting).collect();
    format!("{}:{settings}", properties.path.trim_end_matches("/props"))
}

/// Sets the properties, and returns `false` if some were rejected.
///
/// The keys are restored regardless, for example if the cluster is too small for a quorum or a node is down.
pub(super) fn restore(client: &HttpClient, differences: &[SavedProperties]) -> anyhow::Result<bool> {
    let mut is_complete = true;
    for properties in differences {
        let (path, body) = (properties.path.clone(), serde_json::to_vec(&properties.body)?);
        let response = client.send(&HttpRequest { method: "PUT", path, body, ..HttpRequest::default() })?;
        let (status, description) = (response.status, describe(properties));
        let Err(error) =
            successful(response).with_context(|| format!("cannot set the properties of {description}"))
        else {
            write_stdout(format!("set the properties of {description}\n").as_bytes())?;
            continue;
        };
        // Without the patterns, Redis clients would not see the restored strict keys.
        ensure!(status != 400 || !has_strict_keys(properties), "{error:#}; no keys were restored");
        if matches!(status, 401 | 403) {
            return Err(error);
        }
        print_stderr(&format!("gramme: {error:#}"));
        is_complete = false;
        // The remaining properties would fail for the same reason.
        if status == 503 {
            break;
        }
    }
    Ok(is_complete)
}
