//! Builds request paths from `BUCKET/KEY` arguments.

use gramme_admin::sanitize::encode_segment;
use gramme_config::exit::{USAGE, exit_error};

use crate::cli::KeyArgs;

/// Splits `BUCKET/KEY` and percent-encodes both parts.
fn split_bucket_key(input: &str) -> anyhow::Result<(String, String)> {
    let Some((bucket, key)) = input.split_once('/') else {
        return Err(exit_error(USAGE, format!("'{input}': expected BUCKET/KEY")));
    };
    if bucket.is_empty() || key.is_empty() {
        return Err(exit_error(USAGE, format!("'{input}': bucket and key must not be empty")));
    }
    Ok((encode_segment(bucket.as_bytes()), encode_segment(key.as_bytes())))
}

pub(crate) fn explain_path(bucket_type: &str, input: &str) -> anyhow::Result<String> {
    let (bucket, key) = split_bucket_key(input)?;
    Ok(format!("/admin/explain/types/{}/{bucket}/{key}", encode_segment(bucket_type.as_bytes())))
}

/// Returns the request path for a key, including the query parameters that reads and writes share.
pub(crate) fn key_request(args: &KeyArgs) -> anyhow::Result<String> {
    let (bucket, key) = split_bucket_key(&args.key)?;
    let bucket_type = encode_segment(args.bucket_type.as_bytes());
    let sloppy = args.sloppy.map(|sloppy| format!("&sloppy={sloppy}")).unwrap_or_default();
    let zones = args.zones.map(|zones| format!("&r_zones={zones}&w_zones={zones}")).unwrap_or_default();
    Ok(format!("/types/{bucket_type}/buckets/{bucket}/keys/{key}?timeout={}{sloppy}{zones}", args.timeout))
}
