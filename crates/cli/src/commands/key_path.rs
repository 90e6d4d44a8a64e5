//! Builds request paths from `BUCKET/KEY` arguments, and detects a forgotten `--type`.

use gramme_admin::sanitize::encode_segment;
use gramme_config::exit::{USAGE, exit_error};
use gramme_object::{BucketType, REDIS_DATABASES, STRICT_TYPE};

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

/// Returns whether a key has a value, or `None` if the lookup fails. A command must not depend on other keys' quorums.
fn exists(client: &HttpClient, bucket_type: BucketType, path: &BucketKey) -> Option<bool> {
    let may_be_strict = bucket_type.includes(STRICT_TYPE, path.bucket.as_bytes());
    let quorum = if may_be_strict { "" } else { "&r=1" };
    let path = format!(
        "{}?timeout={LOOKUP_TIMEOUT_MS}{quorum}",
        key_path(TypeArg { given: Some(bucket_type) }, path)
    );
    match client.send(&HttpRequest { method: "GET", path, ..HttpRequest::default() }).ok()?.status {
        200 | 300 => Some(true),
        404 => Some(false),
        _ => None,
    }
}

/// Fails if `name` was given without a type, and has a value only in another type.
pub(crate) fn check_other_types(client: &HttpClient, name: &KeyName) -> anyhow::Result<()> {
    let implied = name.bucket_type();
    if !is_untyped_and_absent(client, name) {
        return Ok(());
    }
    for &other in BucketType::ALL {
        if !implied.includes(other.name(), name.path.bucket.as_bytes())
            && exists(client, other, &name.path) == Some(true)
        {
            let message = format!(
                "{name} exists in the bucket type `{other}`, but not in `{implied}`; nothing was changed. Add --type {other} \
                 or --type {implied}"
            );
            return Err(exit_error(USAGE, message));
        }
    }
    Ok(())
}

/// Fails if `name` was given without a type and has no value, but all of it is the name of a key in Redis database 0.
pub(crate) fn check_redis_name(client: &HttpClient, name: &KeyName) -> anyhow::Result<()> {
    let in_database = BucketKey { bucket: REDIS_DATABASES[0].to_owned(), key: name.path.to_string() };
    if is_untyped_and_absent(client, name) && exists(client, BucketType::Redis, &in_database) == Some(true) {
        let message =
            format!("{name} is a key of Redis database 0; nothing was changed. Name it as {in_database}");
        return Err(exit_error(USAGE, message));
    }
    Ok(())
}

fn is_untyped_and_absent(client: &HttpClient, name: &KeyName) -> bool {
    name.type_arg.given.is_none()
        && !name.hidden
        && exists(client, name.bucket_type(), &name.path) == Some(false)
}
