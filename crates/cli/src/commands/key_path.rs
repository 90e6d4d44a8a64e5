//! Builds request paths from `BUCKET/KEY` arguments, and detects a forgotten `--type`.

use gramme_admin::sanitize::encode_segment;
use gramme_config::exit::{USAGE, exit_error};
use gramme_object::BucketType;

use crate::cli::{BucketKey, KeyArgs, KeyName, TypeArg};
use crate::http_client::{HttpClient, HttpRequest};

/// The timeout for looking up a key in another bucket type, in milliseconds.
const LOOKUP_TIMEOUT_MS: u32 = 500;

pub(crate) fn explain_path(name: &KeyName) -> String {
    let [bucket, key] = [&name.path.bucket, &name.path.key].map(|part| encode_segment(part.as_bytes()));
    format!("/admin/explain/types/{}/{bucket}/{key}?hidden={}", name.bucket_type(), name.hidden)
}

fn key_path(type_arg: TypeArg, BucketKey { bucket, key }: &BucketKey) -> String {
    format!("{}/keys/{}", type_arg.path(bucket), encode_segment(key.as_bytes()))
}

/// Returns the request path for a key, including the query parameters that reads and writes share.
pub(crate) fn key_request(args: &KeyArgs) -> String {
    let path = key_path(args.name.type_arg, &args.name.path);
    let hidden = if args.name.hidden { "&hidden=true" } else { "" };
    let sloppy = args.sloppy.map(|sloppy| format!("&sloppy={sloppy}")).unwrap_or_default();
    let zones = args.zones.map(|zones| format!("&r_zones={zones}&w_zones={zones}")).unwrap_or_default();
    format!("{path}?timeout={}{hidden}{sloppy}{zones}", args.timeout)
}

/// Fails if `name`, which has no value, was given without a type and has a value in another type.
///
/// Failed lookups are ignored, because the command must not depend on the quorums of other types.
pub(crate) fn check_other_types(client: &HttpClient, name: &KeyName) -> anyhow::Result<()> {
    if name.type_arg.given.is_some() || name.bucket_type() != BucketType::Default {
        return Ok(());
    }
    for &other in BucketType::ALL.iter().filter(|other| **other != BucketType::Default) {
        let path =
            format!("{}?timeout={LOOKUP_TIMEOUT_MS}", key_path(TypeArg { given: Some(other) }, &name.path));
        let Ok(response) = client.send(&HttpRequest { method: "GET", path, ..HttpRequest::default() }) else {
            break;
        };
        if matches!(response.status, 200 | 300) {
            let message = format!(
                "{name} exists in the bucket type `{other}`, but not in `default`; nothing was changed. Add --type {other} \
                 or --type default"
            );
            return Err(exit_error(USAGE, message));
        }
    }
    Ok(())
}
