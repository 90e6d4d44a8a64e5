//! Builds request paths from `BUCKET/KEY` arguments, and detects a forgotten `--type`.
//!
//! Every command refuses a bucket without a type if it has keys in another type than the implied one. If that search fails, a
//! change needs evidence that the implied type is in use. With `--type`, a command needs no search.

use std::time::Duration;

use gramme_admin::backup::PropertiesBody;
use gramme_admin::index::IndexesResponse;
use gramme_admin::sanitize::encode_segment;
use gramme_config::exit::{USAGE, exit_error};
use gramme_object::{BucketType, REDIS_DATABASES};

use crate::cli::{BucketKey, KeyArgs, KeyName, TypeArg};
use crate::commands::keys::Listing;
use crate::http_client::{HttpClient, HttpRequest, HttpResponse, parse_json};

/// The timeout for looking up a key, or any key of a bucket, in milliseconds.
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

/// Reads `path`. Returns `None` if it does not exist, or if the user cannot mean it, because it is invalid or forbidden.
fn look_up(
    client: &HttpClient,
    path: String,
    headers: Vec<(&'static str, String)>,
) -> anyhow::Result<Option<HttpResponse>> {
    let request = HttpRequest { method: "GET", path, headers, body: Vec::new() };
    let response = client.send_within(&request, Duration::from_millis(SEARCH_TIMEOUT_MS.into()))?;
    match response.status {
        200 | 300 | 304 => Ok(Some(response)),
        400..=404 => Ok(None),
        // The node advises a parameter that the command does not have.
        _ if response.has_error_code("search-timeout") => Err(exit_error(USAGE, "timed out")),
        _ => Err(response.error()),
    }
}

fn has_value(client: &HttpClient, bucket_type: BucketType, path: &BucketKey) -> anyhow::Result<bool> {
    // One replica proves that the implied type has the key. In any other type, a stale replica must not hide it.
    let is_implied =
        bucket_type == BucketType::Default && bucket_type == BucketType::implied_by(path.bucket.as_bytes());
    let quorum = if is_implied { "&r=1" } else { "" };
    let path = format!(
        "{}?timeout={SEARCH_TIMEOUT_MS}{quorum}",
        key_path(TypeArg { given: Some(bucket_type) }, path)
    );
    // The response then has no body.
    Ok(look_up(client, path, vec![("if-none-match", "*".to_owned())])?.is_some())
}

fn has_keys(client: &HttpClient, bucket_type: BucketType, bucket: &str) -> anyhow::Result<bool> {
    let path = TypeArg { given: Some(bucket_type) }.path(bucket);
    let path = format!("{path}/keys?keys=any&timeout={SEARCH_TIMEOUT_MS}");
    let Some(response) = look_up(client, path, Vec::new())? else { return Ok(false) };
    Ok(!parse_json::<Listing>(&response.body)?.keys.is_empty())
}

/// Returns `true` if a bucket has an index, or other properties than its type.
fn is_configured(client: &HttpClient, bucket_type: BucketType, bucket: &str) -> anyhow::Result<bool> {
    let path = TypeArg { given: Some(bucket_type) }.path(bucket);
    let Some(own) = look_up(client, format!("{path}/props"), Vec::new())? else { return Ok(false) };
    if let Some(inherited) = look_up(client, format!("/types/{bucket_type}/props"), Vec::new())? {
        let own = parse_json::<PropertiesBody>(&own.body)?.props;
        let inherited = parse_json::<PropertiesBody>(&inherited.body)?.props;
        if inherited.iter().any(|(name, value)| own.get(name).is_some_and(|own| own != value)) {
            return Ok(true);
        }
    }
    let Some(indexes) = look_up(client, format!("{path}/indexes"), Vec::new())? else { return Ok(false) };
    Ok(!parse_json::<IndexesResponse>(&indexes.body)?.indexes.is_empty())
}

/// Returns a type that `bucket` does not imply and that `matches`. Fails if there is none, and a search has failed.
fn find_other_type(
    bucket: &str,
    matches: impl Fn(BucketType) -> anyhow::Result<bool> + Sync,
) -> anyhow::Result<Option<BucketType>> {
    let implied = BucketType::implied_by(bucket.as_bytes());
    let others = BucketType::ALL.iter().filter(|other| !implied.includes(other.name(), bucket.as_bytes()));
    let matches = &matches;
    std::thread::scope(|scope| {
        let searches: Vec<_> = others.map(|&other| (other, scope.spawn(move || matches(other)))).collect();
        let mut result = Ok(None);
        for (other, search) in searches {
            match search.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                Ok(true) => return Ok(Some(other)),
                Ok(false) => {}
                Err(error) => result = Err(error),
            }
        }
        result
    })
}

/// Returns a type in which `bucket` has keys, although its name implies another one.
pub(crate) fn other_type_with_keys(client: &HttpClient, bucket: &str) -> anyhow::Result<Option<BucketType>> {
    find_other_type(bucket, |other| has_keys(client, other, bucket))
}

fn unknown_type_error(name: &str, cause: anyhow::Error) -> anyhow::Error {
    cause.context(format!(
        "cannot determine the type of {name}; nothing was changed. Add --type default, or its type if it has another. \
         The search failed"
    ))
}

/// Returns the error for a `bucket` that was given without a type, and exists in the type `other`.
pub(crate) fn forgotten_type_error(bucket: &[u8], other: &str) -> anyhow::Error {
    let implied = BucketType::implied_by(bucket);
    let message = format!(
        "the bucket '{}' exists in the bucket type `{other}`, but its name alone means the type `{implied}`; nothing was \
         changed. Add --type {other} or --type {implied}",
        String::from_utf8_lossy(bucket)
    );
    exit_error(USAGE, message)
}

/// The result of a search that has found no key of a bucket in another type.
enum Search {
    Complete,
    Failed(anyhow::Error),
}

/// Fails if `bucket` has keys in another type. If a listing fails, which is likelier than for a get, looks for `key` instead.
fn search_other_types(client: &HttpClient, bucket: &str, key: Option<&BucketKey>) -> anyhow::Result<Search> {
    let is_in_use = |other| {
        has_keys(client, other, bucket).or_else(|error| match key {
            Some(key) if has_value(client, other, key)? => Ok(true),
            _ => Err(error),
        })
    };
    match find_other_type(bucket, is_in_use) {
        Ok(Some(other)) => Err(forgotten_type_error(bucket.as_bytes(), other.name())),
        Ok(None) => Ok(Search::Complete),
        // A type would not help if no node is reachable.
        Err(error) if !client.has_response() => Err(error),
        Err(error) => Ok(Search::Failed(error)),
    }
}

fn has_type(name: &KeyName) -> bool {
    name.type_arg.given.is_some() || name.hidden
}

/// Checks the name of a key that a command reads, or changes only if it exists.
pub(crate) fn check_read_name(client: &HttpClient, name: &KeyName) -> anyhow::Result<()> {
    if has_type(name) {
        return Ok(());
    }
    search_other_types(client, &name.path.bucket, Some(&name.path)).map(drop)
}

/// Checks the name of a bucket that a command reads.
pub(crate) fn check_read_bucket(client: &HttpClient, type_arg: TypeArg, bucket: &str) -> anyhow::Result<()> {
    if type_arg.given.is_some() { Ok(()) } else { search_other_types(client, bucket, None).map(drop) }
}

/// Checks the name of a key to put.
pub(crate) fn check_written_name(client: &HttpClient, name: &KeyName) -> anyhow::Result<()> {
    if has_type(name) { Ok(()) } else { check_change(client, &name.path.bucket, Some(&name.path)) }
}

/// Checks the name of a bucket whose properties or indexes a command may change.
pub(crate) fn check_changed_bucket(
    client: &HttpClient,
    type_arg: TypeArg,
    bucket: &str,
) -> anyhow::Result<()> {
    if type_arg.given.is_some() { Ok(()) } else { check_change(client, bucket, None) }
}

/// Checks the name of a key to delete. Also fails if all of it names a key of Redis database 0.
///
/// For each new key of a put, that lookup would add a denial to the audit log if the user may not read the database.
pub(crate) fn check_deleted_name(client: &HttpClient, name: &KeyName) -> anyhow::Result<()> {
    if has_type(name) {
        return Ok(());
    }
    let search = search_other_types(client, &name.path.bucket, Some(&name.path))?;
    if has_value(client, name.bucket_type(), &name.path).unwrap_or(false) {
        return Ok(());
    }
    let redis_key = BucketKey { bucket: REDIS_DATABASES[0].to_owned(), key: name.path.to_string() };
    match (search, has_value(client, BucketType::Redis, &redis_key)) {
        (_, Ok(true)) => {
            let message =
                format!("{name} is a key of Redis database 0; nothing was changed. Name it as {redis_key}");
            Err(exit_error(USAGE, message))
        }
        (Search::Failed(cause), _) | (_, Err(cause)) if name.bucket_type() == BucketType::Default => {
            Err(unknown_type_error(&name.to_string(), cause))
        }
        _ => Ok(()),
    }
}

/// Fails if `bucket` has keys in another type. Unless it has keys in the implied type, also fails if it has properties or
/// indexes in another one, or if nothing shows which type is meant.
fn check_change(client: &HttpClient, bucket: &str, key: Option<&BucketKey>) -> anyhow::Result<()> {
    let implied = BucketType::implied_by(bucket.as_bytes());
    let search = search_other_types(client, bucket, key)?;
    if key.is_some_and(|key| has_value(client, implied, key).unwrap_or(false))
        || has_keys(client, implied, bucket).unwrap_or(false)
    {
        return Ok(());
    }
    match (search, find_other_type(bucket, |other| is_configured(client, other, bucket))) {
        (_, Ok(Some(other))) => Err(forgotten_type_error(bucket.as_bytes(), other.name())),
        // The number of a database leaves no doubt.
        (Search::Failed(cause), _) | (_, Err(cause))
            if implied == BucketType::Default && !is_configured(client, implied, bucket).unwrap_or(false) =>
        {
            Err(unknown_type_error(&format!("the bucket '{bucket}'"), cause))
        }
        _ => Ok(()),
    }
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
                    _ if head.contains("/lww/buckets/b/keys/recent") && !head.contains("&r=1") => FOUND,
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
    fn stale_replica_does_not_hide_key_to_delete() {
        let path = "b/recent".parse().expect("a name");
        let name = KeyName { path, type_arg: TypeArg { given: None }, hidden: false };
        let error = check_deleted_name(&client(EMPTY, TOO_LARGE), &name).expect_err("a refusal");
        assert!(error.to_string().contains("--type lww"), "{error}");
    }

    #[test]
    fn type_is_not_guessed_after_unfinished_search() {
        for (in_default, in_lww, advice) in [
            (FOUND, FOUND, Some("--type lww")),
            (TOO_LARGE, FOUND, Some("--type lww")),
            (NO_QUORUM, FOUND, Some("--type lww")),
            (TOO_LARGE, TOO_LARGE, Some("--type default")),
            (EMPTY, TOO_LARGE, Some("--type default")),
            (FOUND, TOO_LARGE, None),
            (TOO_LARGE, EMPTY, None),
            (NO_QUORUM, NO_QUORUM, Some("--type default")),
            (EMPTY, "429 -\r\n\r\n", Some("--type default")),
            (EMPTY, "no response", Some("--type default")),
        ] {
            let client = client(in_default, in_lww);
            let check = |given| {
                let type_arg = TypeArg { given };
                let name = KeyName { path: "b/new".parse().expect("a name"), type_arg, hidden: false };
                [check_written_name(&client, &name), check_changed_bucket(&client, type_arg, "b")]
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
