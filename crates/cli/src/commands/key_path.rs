//! Builds request paths from `BUCKET/KEY` arguments, and detects a forgotten `--type`.

use std::time::Duration;

use gramme_admin::backup::PropertiesBody;
use gramme_admin::index::IndexesResponse;
use gramme_admin::sanitize::encode_segment;
use gramme_config::exit::{USAGE, exit_error};
use gramme_object::{BucketType, REDIS_DATABASES, STRICT_TYPE};

use crate::cli::{BucketKey, KeyArgs, KeyName, TypeArg};
use crate::commands::keys::Listing;
use crate::http_client::{HttpClient, HttpRequest};
use crate::logging::print_stderr;

/// The timeout for looking up a name in one bucket type, in milliseconds. A command must not depend on other keys' quorums.
const LOOKUP_TIMEOUT_MS: u32 = 500;
/// The timeout for finding any key of a bucket, in milliseconds.
const SEARCH_TIMEOUT_MS: u32 = 2_000;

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

/// The result of looking up a key, or any key of a bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lookup {
    Found,
    /// The key has no value, or the user cannot mean it, because it is invalid or forbidden.
    Absent,
    /// The cluster has too much data to search in time.
    Unfinished,
    /// Replicas are unavailable. This alone must not prevent a write.
    Failed,
}

fn look_up(client: &HttpClient, bucket_type: BucketType, path: &BucketKey) -> Lookup {
    let may_be_strict = bucket_type.includes(STRICT_TYPE, path.bucket.as_bytes());
    let quorum = if may_be_strict { "" } else { "&r=1" };
    let path = format!(
        "{}?timeout={LOOKUP_TIMEOUT_MS}{quorum}",
        key_path(TypeArg { given: Some(bucket_type) }, path)
    );
    // The response then has no body.
    let headers = vec![("if-none-match", "*".to_owned())];
    match client
        .send(&HttpRequest { method: "GET", path, headers, body: Vec::new() })
        .map(|response| response.status)
    {
        Ok(200 | 300 | 304) => Lookup::Found,
        Ok(400..=404) => Lookup::Absent,
        _ => Lookup::Failed,
    }
}

/// Returns the types that do not belong to a bucket that is named without a type.
fn other_types(bucket: &str) -> impl Iterator<Item = BucketType> {
    let implied = BucketType::implied_by(bucket.as_bytes());
    BucketType::ALL.iter().copied().filter(move |other| !implied.includes(other.name(), bucket.as_bytes()))
}

fn forgotten_type_error(name: &str, other: BucketType, implied: BucketType) -> anyhow::Error {
    let message = format!(
        "{name} was found in the bucket type `{other}`, but not in `{implied}`; nothing was changed. Add --type {other} or \
         --type {implied}"
    );
    exit_error(USAGE, message)
}

/// Fails if `name` was given without a type, and has a value only in another type.
pub(crate) fn check_other_types(client: &HttpClient, name: &KeyName) -> anyhow::Result<()> {
    if is_untyped_and_absent(client, name) {
        search_other_types(client, name)?;
    }
    Ok(())
}

/// Checks the name of a key to put like [`check_other_types`]. Also fails if its bucket is in use only in another type.
pub(crate) fn check_written_name(client: &HttpClient, name: &KeyName) -> anyhow::Result<()> {
    if !is_untyped_and_absent(client, name) {
        return Ok(());
    }
    search_other_types(client, name)?;
    // The number of a database leaves no doubt, and neither does a bucket that is in use.
    let bucket = &name.path.bucket;
    if name.bucket_type() != BucketType::Default {
        return Ok(());
    }
    match look_up_bucket(client, BucketType::Default, bucket) {
        Lookup::Found => Ok(()),
        in_implied => search_other_buckets(client, bucket, in_implied),
    }
}

/// Checks the name of a key to delete like [`check_other_types`]. Also fails if all of it names a key of Redis database 0.
///
/// For each new key of a put, that lookup would add a denial to the audit log if the user may not read the database.
pub(crate) fn check_deleted_name(client: &HttpClient, name: &KeyName) -> anyhow::Result<()> {
    if !is_untyped_and_absent(client, name) {
        return Ok(());
    }
    let in_other_types = search_other_types(client, name)?;
    let redis_key = BucketKey { bucket: REDIS_DATABASES[0].to_owned(), key: name.path.to_string() };
    let in_database = look_up(client, BucketType::Redis, &redis_key);
    if in_database == Lookup::Found {
        let message =
            format!("{name} is a key of Redis database 0; nothing was changed. Name it as {redis_key}");
        return Err(exit_error(USAGE, message));
    }
    if in_other_types == Lookup::Failed || in_database == Lookup::Failed {
        print_stderr(&format!(
            "gramme: {name} was not found in the bucket type `{}`, and the other types could not be checked; if it has \
             another type, repeat the command with --type",
            name.bucket_type()
        ));
    }
    Ok(())
}

fn is_untyped_and_absent(client: &HttpClient, name: &KeyName) -> bool {
    name.type_arg.given.is_none()
        && !name.hidden
        && look_up(client, name.bucket_type(), &name.path) == Lookup::Absent
}

/// Fails if the key is found in another type.
fn search_other_types(client: &HttpClient, name: &KeyName) -> anyhow::Result<Lookup> {
    let mut result = Lookup::Absent;
    for other in other_types(&name.path.bucket) {
        match look_up(client, other, &name.path) {
            Lookup::Found => return Err(forgotten_type_error(&name.to_string(), other, name.bucket_type())),
            Lookup::Unfinished | Lookup::Failed => result = Lookup::Failed,
            Lookup::Absent => {}
        }
    }
    Ok(result)
}

fn look_up_bucket(client: &HttpClient, bucket_type: BucketType, bucket: &str) -> Lookup {
    let path = format!(
        "{}/keys?keys=any&timeout={SEARCH_TIMEOUT_MS}",
        TypeArg { given: Some(bucket_type) }.path(bucket)
    );
    let request = HttpRequest { method: "GET", path, ..HttpRequest::default() };
    let Ok(response) = client.send_within(&request, Duration::from_millis(SEARCH_TIMEOUT_MS.into())) else {
        return Lookup::Failed;
    };
    match (response.status, serde_json::from_slice(&response.body)) {
        (200, Ok(Listing { keys })) if !keys.is_empty() => Lookup::Found,
        (200 | 400..=404, _) => Lookup::Absent,
        _ if response.has_error_code("search-timeout") => Lookup::Unfinished,
        _ => Lookup::Failed,
    }
}

/// Returns `true` if a bucket is known to have an index, or other properties than its type.
fn is_configured(client: &HttpClient, bucket_type: BucketType, bucket: &str) -> bool {
    let path = TypeArg { given: Some(bucket_type) }.path(bucket);
    let Ok(own) = client.get_json::<PropertiesBody>(&format!("{path}/props")) else { return false };
    let inherited = client.get_json::<PropertiesBody>(&format!("/types/{bucket_type}/props"));
    inherited.is_ok_and(|inherited| {
        inherited.props.iter().any(|(name, value)| own.props.get(name).is_some_and(|own| own != value))
    }) || client
        .get_json::<IndexesResponse>(&format!("{path}/indexes"))
        .is_ok_and(|found| !found.indexes.is_empty())
}

/// Fails if `bucket` was given without a type, and may be in use only in another type. Warns if it is in use in both.
pub(crate) fn check_bucket_type(client: &HttpClient, type_arg: TypeArg, bucket: &str) -> anyhow::Result<()> {
    if type_arg.given.is_some() {
        return Ok(());
    }
    search_other_buckets(client, bucket, look_up_bucket(client, type_arg.of(bucket), bucket))
}

fn search_other_buckets(client: &HttpClient, bucket: &str, in_implied: Lookup) -> anyhow::Result<()> {
    let implied = BucketType::implied_by(bucket.as_bytes());
    let in_others: Vec<_> = std::thread::scope(|scope| {
        let searches: Vec<_> = other_types(bucket)
            .map(|other| scope.spawn(move || look_up_bucket(client, other, bucket)))
            .collect();
        searches.into_iter().map(|search| search.join().unwrap_or(Lookup::Failed)).collect()
    });
    let is_in_use = in_implied == Lookup::Found || is_configured(client, implied, bucket);
    let mut doubt = None;
    for (other, in_other) in other_types(bucket).zip(&in_others) {
        let has_keys = *in_other == Lookup::Found;
        if has_keys && in_implied == Lookup::Found {
            doubt = Some(format!("it has keys in `{other}`"));
        } else if has_keys || (!is_in_use && is_configured(client, other, bucket)) {
            return Err(forgotten_type_error(&format!("the bucket '{bucket}'"), other, implied));
        }
    }
    // A database's number leaves no doubt.
    if !is_in_use && implied == BucketType::Default {
        if in_others.contains(&Lookup::Unfinished) {
            let message = format!(
                "the search for the type of the bucket '{bucket}' timed out; nothing was changed. Add --type {implied}, or \
                 the bucket's type if it has another"
            );
            return Err(exit_error(USAGE, message));
        }
        if in_others.contains(&Lookup::Failed) {
            doubt = Some("the other types could not be checked".to_owned());
        }
    }
    if let Some(doubt) = doubt {
        print_stderr(&format!(
            "gramme: using the bucket '{bucket}' of the type `{implied}`, but {doubt}; see --type"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;
    use crate::cli::Endpoint;

    const FOUND: &str = "200 -\r\n\r\n{\"keys\":[\"k\"]}";
    const EMPTY: &str = "200 -\r\n\r\n{\"keys\":[]}";
    const TOO_LARGE: &str = "503 -\r\n\r\n{\"error\":\"search-timeout\",\"message\":\"\"}";
    const NO_QUORUM: &str = "503 -\r\n\r\n{\"error\":\"unavailable\",\"message\":\"\"}";

    /// Returns a client of a server that gives these responses to searches in two types, and finds nothing else.
    fn client(in_default: &'static str, in_lww: &'static str) -> HttpClient {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let endpoint = Endpoint::from_address(&listener.local_addr().expect("an address").to_string());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head: String = lines.take_while(|line| !line.is_empty()).collect();
                let response = match head.split_once("/buckets/b/keys?keys=any") {
                    Some(("GET /types/default", _)) => in_default,
                    Some(("GET /types/lww", _)) => in_lww,
                    _ => "404 -\r\n\r\n",
                };
                let _ = write!(stream, "HTTP/1.0 {response}");
            }
        });
        HttpClient::new(&endpoint, Duration::from_secs(60)).expect("a client")
    }

    #[test]
    fn type_is_not_guessed_after_unfinished_search() {
        for (in_default, in_lww, advice) in [
            (TOO_LARGE, FOUND, Some("--type lww")),
            (NO_QUORUM, FOUND, Some("--type lww")),
            (TOO_LARGE, TOO_LARGE, Some("--type default")),
            (EMPTY, TOO_LARGE, Some("--type default")),
            (FOUND, TOO_LARGE, None),
            (TOO_LARGE, EMPTY, None),
            (NO_QUORUM, NO_QUORUM, None),
        ] {
            let client = client(in_default, in_lww);
            let check = |given| {
                let type_arg = TypeArg { given };
                let name = KeyName { path: "b/new".parse().expect("a name"), type_arg, hidden: false };
                [check_written_name(&client, &name), check_bucket_type(&client, type_arg, "b")]
            };
            for result in check(None) {
                match (result, advice) {
                    (Ok(()), None) => {}
                    (Err(error), Some(advice)) if error.to_string().contains(advice) => {}
                    (result, _) => panic!("{in_default:?} and {in_lww:?} gave {result:?}"),
                }
            }
            assert!(check(Some(BucketType::Default)).iter().all(Result::is_ok));
        }
    }
}
